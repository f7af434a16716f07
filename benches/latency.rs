//! Measures replication latency: the time until a write is durable and readable on another node.
//! Run it with `cargo bench -p benches --bench latency`.

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::thread::sleep;
use std::time::{Duration, Instant};

use consilience::{Change, Config, Observation, Store};

const WRITES: u32 = 500;
/// The pause between writes, which lets the other node publish. An idle disk responds more slowly.
const PAUSE: Duration = Duration::from_millis(10);

fn median(mut times: Vec<Duration>) -> f64 {
    times.sort();
    times[times.len() / 2].as_secs_f64() * 1e3
}

/// Returns the median milliseconds for an `fdatasync` after appending 4 KB, as in a small write.
fn sync_time(folder: &Path) -> f64 {
    let mut file = File::create(folder.join("file")).expect("a writable disk");
    let sync = |_| {
        file.write_all(&[7; 4096]).expect("enough space");
        let start = Instant::now();
        file.sync_data().expect("a working disk");
        let elapsed = start.elapsed();
        sleep(PAUSE);
        elapsed
    };
    median((0..WRITES).map(sync).collect())
}

fn main() {
    let folder = tempfile::tempdir().expect("a writable disk");
    let [a, b] = ["a", "b"].map(|name| {
        let store = Store::open(folder.path().join(name)).expect("an empty folder");
        let listen = vec!["/ip4/127.0.0.1/tcp/0".into()];
        store
            .cluster()
            .connect(Config {
                listen,
                ..Config::default()
            })
            .expect("a free port");
        store
    });
    let [from, to] = [&a, &b].map(|store| store.space("default").expect("a new space"));
    b.cluster()
        .join(&a.cluster().invite(&[]).expect("a ticket"))
        .expect("a connection");
    from.observe(Observation::new("first").episodes(["e"]))
        .expect("enough space");
    b.cluster()
        .wait(Duration::from_secs(60))
        .expect("a connected peer");

    let mut changes = to.watch(Some(to.cursor().expect("an open store")));
    let mut total = Vec::new();
    let mut local = Vec::new();
    for number in 0..WRITES {
        let observation = Observation::new(format!("pattern-{number}"))
            .episodes(["ep-1", "ep-2"])
            .embedding("a small pattern", &[0.5; 384]);
        let start = Instant::now();
        from.observe(observation).expect("enough space");
        local.push(start.elapsed());
        let change = changes
            .next_within(Duration::from_secs(60))
            .expect("an open store");
        assert!(
            matches!(change, Some(Change::Updated(_))),
            "the write did not arrive"
        );
        total.push(start.elapsed());
        sleep(PAUSE);
    }

    let total = median(total);
    let local = median(local);
    let sync = sync_time(folder.path());
    println!("medians of {WRITES} writes:");
    println!("durable locally              {local:.2} ms");
    println!("readable on the other node   {total:.2} ms");
    println!("one fdatasync                {sync:.2} ms");
    println!(
        "minus two fdatasync calls    {:.2} ms (goal: 1 ms)",
        total - 2.0 * sync
    );
}
