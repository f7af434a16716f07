//! A tokio service: writes, follows changes, joins a cluster, and shuts down on Ctrl-C.
//!
//! Run `cargo run --example service -- FOLDER [TICKET]`. The program writes an observation every
//! five seconds, and prints the changes of all nodes as JSON. To add a second node, start it with
//! another folder and a ticket from `consilience --store FOLDER invite`. A node needs the
//! ticket only at its first start.

use std::error::Error;
use std::time::{Duration, SystemTime};

use consilience::{Config, Observation, Space, Store, Ticket, unblock};
use serde_json::json;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let mut arguments = std::env::args().skip(1);
    let folder = arguments.next().unwrap_or_else(|| "memories".into());
    let ticket = arguments.next().map(|text| text.parse()).transpose()?;

    let store = unblock(|| Store::open(folder)).await?;
    let result = tokio::select! {
        result = serve(store.clone(), ticket) => result,
        signal = tokio::signal::ctrl_c() => signal.map_err(Into::into),
    };

    // Closing waits for the calls in progress.
    unblock(move || store.close()).await;
    result
}

async fn serve(store: Store, ticket: Option<Ticket>) -> Result<(), Box<dyn Error>> {
    // One closure can make several calls.
    let space = unblock(move || {
        store.cluster().connect(Config::default())?;
        if let Some(ticket) = ticket {
            store.cluster().join(&ticket)?;
        }
        store.space("default")
    });
    let space = space.await?;

    let mut changes = space.watch(None).into_stream();
    let mut requests = tokio::time::interval(Duration::from_secs(5));
    loop {
        tokio::select! {
            change = changes.recv() => match change {
                Some(change) => println!("{}", serde_json::to_string(&change?)?),
                None => return Ok(()),
            },
            _ = requests.tick() => {
                let now = SystemTime::UNIX_EPOCH.elapsed()?.as_millis();
                let body = json!({ "pattern": "is-running", "episodes": [format!("tick-{now}")] });
                observe(space.clone(), &body.to_string()).await?;
            }
        }
    }
}

/// Stores the body of a request, as an HTTP handler would.
async fn observe(space: Space, body: &str) -> Result<(), Box<dyn Error>> {
    let observation: Observation = serde_json::from_str(body)?;
    Ok(unblock(move || space.observe(observation)).await?)
}
