//! `consilience sync`: syncs once, with one peer or with everything that the store knows.

use std::time::Duration;

use crate::node::scope::report_inherited_limits;
use consilience::PeerStatus;
use consilience_memory::remotes::Report;
use serde_json::{Value, json};

use crate::failure::{Code, Failure, Result, ensure, require};
use crate::node::{home, remotes};
use crate::options::{Cli, ClusterKey};
use crate::stores::source::{open, open_or_create, report_local_spaces};
use crate::ui::terminal::say;

pub fn sync(address: Option<String>, timeout: u64, key: ClusterKey, cli: &Cli) -> Result<()> {
    match address {
        Some(address) => with_peer(address, timeout, key, cli),
        None => with_all(timeout, key, cli),
    }
}

fn with_peer(address: String, timeout: u64, key: ClusterKey, cli: &Cli) -> Result<()> {
    let store = open_or_create(cli)?;
    home::with_key(&store, key, cli)?.connect()?;
    report_inherited_limits(&store, cli);
    let synced = store
        .cluster()
        .sync_with(address, Duration::from_secs(timeout))?;
    let row = json!({
        "peer_id": synced.peer,
        "sent_bytes": synced.traffic.sent,
        "received_bytes": synced.traffic.received,
        "up_to_date": synced.is_up_to_date,
    });
    let fields = "peer_id=peer sent_bytes=bytes_sent received_bytes=bytes_received up_to_date";
    cli.block(fields, &row)?;
    report_local_spaces(&store)?;
    ensure(synced.is_up_to_date, "")
}

/// Runs `sync` without an address. Fails if a remote does, or if nothing at all was reachable.
fn with_all(timeout: u64, key: ClusterKey, cli: &Cli) -> Result<()> {
    let home = home::with_key(&open(cli)?, key, cli)?;
    report_inherited_limits(home.store(), cli);
    let selected = remotes::selected_id(home.memories(), cli)?;
    let synced = home.sync(selected.as_deref(), Duration::from_secs(timeout))?;
    home.close();

    let reports = synced.remotes;
    let add = cli.hint("remote add URL");
    let why =
        format!("there is no remote and no known peer: give a peer's address, or run `{add}`");
    let is_alone = synced.peers.is_empty() && reports.is_empty();
    require(!is_alone, Code::Usage, why)?;

    let mut is_complete = true;
    let mut rows = Vec::new();
    for (name, peers) in synced.peers {
        let is_own = |report: &Report| report.link.memory() == name && report.link.is_own();
        match peers.map_err(Failure::from) {
            Ok(peers) if peers.is_empty() && !reports.iter().any(is_own) => {
                say!(
                    "no other machine of \"{name}\" is reachable, and it has no remote of its own"
                );
            }
            Ok(peers) => rows.extend(peers.iter().map(|peer| peer_row(&name, peer))),
            Err(failure) => {
                say!("cannot sync \"{name}\" with its peers: {failure}");
                is_complete = false;
            }
        }
    }
    rows.extend(reports.iter().map(remote_row));
    is_complete &= !rows.is_empty() && reports.iter().all(|report| report.result.is_ok());
    print_rows(rows, cli)?;
    require(is_complete, Code::Unreachable, "")
}

pub fn print_rows(rows: impl IntoIterator<Item = Value>, cli: &Cli) -> Result<()> {
    cli.rows(
        "memory with state received_changes=received written_changes=sent",
        rows,
    )
}

pub fn remote_row(report: &Report) -> Value {
    let outcome = report.result.as_ref().ok();
    json!({
        "memory": report.link.memory(),
        "with": report.link.remote().location.to_string(),
        "state": outcome.map_or("failed", |_| "in sync"),
        "received_changes": outcome.map(|outcome| outcome.received),
        "written_changes": outcome.map(|outcome| outcome.written),
        "error": report.result.as_ref().err().map(ToString::to_string),
    })
}

fn peer_row(memory: &str, peer: &PeerStatus) -> Value {
    json!({ "memory": memory, "with": peer.to_string(), "state": "in sync", "peer_id": peer.id })
}
