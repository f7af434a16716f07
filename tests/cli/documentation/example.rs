use consilience::{Config, Error, Observation, Store};
use std::time::Duration;

fn main() -> Result<(), Error> {
    let (a, b) = (Store::open("a")?, Store::open("b")?);

    // Both nodes write the pattern "tea" while offline. Each write is durable when it returns.
    let on_a = Observation::new("tea").episodes(["ep-1", "ep-2"]);
    let on_b = Observation::new("tea").episodes(["ep-2", "ep-3"]);
    a.space("default")?.observe(on_a.confidence(0.9))?;
    b.space("default")?.observe(on_b.confidence(0.5))?;

    // They connect over libp2p, and sync.
    let mut config = Config::default();
    config.listen.push("/ip4/127.0.0.1/tcp/0".into());
    a.cluster().connect(config.clone())?;
    config.name = "b".into();
    b.cluster().connect(config)?;
    b.cluster().join(&a.cluster().invite(&[])?)?;
    b.cluster().wait(Duration::from_secs(30))?;
    Ok(())
}
