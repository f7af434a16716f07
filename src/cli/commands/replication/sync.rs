//! `consilience sync`: syncs once, with one peer or remote, or with all that the store knows.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use crate::node::scope::{named_space, report_inherited_limits};
use consilience::{ErrorKind, PeerStatus, SpaceName, list_spaces};
use consilience_memory::home::Home;
use consilience_memory::remotes::{Location, Remotes, Report, StaleCopy};
use consilience_memory::sharing::PERSONAL;
use itertools::Itertools;
use serde_json::{Value, json};

use crate::failure::{Code, Failure, Result, ensure, require};
use crate::node::{home, remotes};
use crate::options::{Cli, ClusterKey};
use crate::stores::source::{open, open_or_create, report_local_spaces};
use crate::ui::terminal::{say, warn_about_options};

#[derive(clap::Args)]
pub struct Options {
    /// The address of a single peer, as printed by `consilience serve`, or a saved remote
    pub address: Option<String>,
    /// The saved remote that was given as the address.
    #[arg(skip)]
    pub remote: Option<Location>,
    /// How long to wait for peers, in seconds
    #[arg(long, default_value_t = 60)]
    timeout: u64,
    #[command(flatten)]
    key: ClusterKey,
}

impl Options {
    /// Turns the address into a remote, if the store in `directory` has saved it as one.
    pub fn recognize_remote(&mut self, directory: &Path) {
        let location = self.address.as_ref().and_then(|text| text.parse().ok());
        self.remote = location.filter(|location| Remotes::is_saved_in(directory, location));
        self.address.take_if(|_| self.remote.is_some());
    }
}

pub fn sync(options: Options, cli: &Cli) -> Result<()> {
    let Options {
        address,
        remote,
        timeout,
        key,
    } = options;
    match address {
        Some(address) => with_peer(&address, timeout, key, cli),
        None => with_known(remote.as_ref(), timeout, key, cli),
    }
}

fn with_peer(address: &str, timeout: u64, key: ClusterKey, cli: &Cli) -> Result<()> {
    let store = open_or_create(cli)?;
    home::with_key(&store, key, cli)?.connect()?;
    report_inherited_limits(&store, cli);
    let synced = store
        .cluster()
        .sync_with(address, Duration::from_secs(timeout))
        .inspect_err(|error| {
            if error.kind() == ErrorKind::Invalid && error.reason().is_none() {
                say!(
                    "to sync with a remote, name it as `{}` lists it",
                    cli.hint("remote")
                );
            }
        })?;
    let row = json!({
        "peer_id": synced.peer,
        "sent_bytes": synced.traffic.sent,
        "received_bytes": synced.traffic.received,
        "up_to_date": synced.is_up_to_date,
    });
    let fields = "peer_id=peer sent_bytes=bytes_sent received_bytes=bytes_received up_to_date";
    cli.block(fields, &row)?;
    report_local_spaces(&store)?;
    if synced.is_up_to_date {
        return Ok(());
    }

    let peers = store.cluster().peers().unwrap_or_default();
    let peer = peers.into_iter().find(|peer| peer.id == synced.peer);
    let cause = peer.and_then(|peer| peer.failure);
    ensure(
        false,
        cause.map_or_default(|cause| format!("not in sync with the peer: {cause}")),
    )
}

/// Syncs with one saved `remote`, or else with all remotes and peers. Fails if a remote does, or if
/// nothing at all was reachable.
fn with_known(remote: Option<&Location>, timeout: u64, key: ClusterKey, cli: &Cli) -> Result<()> {
    let home = home::with_key(&open(cli)?, key, cli)?;
    report_inherited_limits(home.store(), cli);
    let selected = remotes::selected_id(home.memories(), cli)?;
    let space = named_space(cli);
    let timeout = Duration::from_secs(timeout);
    if let Some(space) = &space {
        announce_first_copies(&home, selected.as_deref(), remote, space);
    }
    let synced = match remote {
        Some(remote) => home.sync_remote(remote, selected.as_deref(), space.as_ref())?,
        None => home.sync_sending(selected.as_deref(), space.as_ref(), timeout)?,
    };
    home.close();

    let reports = synced.remotes;
    let add = cli.hint("remote add URL");
    let why = match remote {
        Some(remote) => format!("the remote {remote} does not carry this memory"),
        None => {
            format!("there is no remote and no known peer: give a peer's address, or run `{add}`")
        }
    };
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
    report_left_out(&reports);
    let is_sent = |space| {
        let mut outcomes = reports.iter().flat_map(|report| &report.result);
        outcomes.any(|outcome| outcome.versions.contains_key(space))
    };
    if is_complete && !space.as_ref().is_some_and(is_sent) {
        let reason = "there is no remote, or this store has no such space to send";
        warn_about_options(cli.space.as_ref().map(|_| "space"), reason);
    }
    require(is_complete, Code::Unreachable, "")
}

/// Names the remotes, or the one `remote`, that are about to get `space` for the first time.
fn announce_first_copies(
    home: &Home,
    memory: Option<&str>,
    remote: Option<&Location>,
    space: &SpaceName,
) {
    let memory = memory.unwrap_or(PERSONAL);
    let store = match memory {
        PERSONAL => Ok(home.store().clone()),
        id => home
            .memories()
            .open(id)
            .map(|memory| memory.store().clone()),
    };
    // The sync reports what cannot be read.
    if space.is_local() || !store.is_ok_and(|store| store.existing_space(space).is_ok()) {
        return;
    }
    for link in home.remotes().links().unwrap_or_default() {
        let location = &link.remote().location;
        let is_selected = remote.is_none_or(|remote| remote.is_same_place(location));
        if is_selected && link.memory_id() == memory && link.lacks(space) {
            say!("the remote {location} gets the space \"{space}\" for the first time");
        }
    }
}

/// Names the spaces that the remotes of each memory have not been sent.
fn report_left_out(reports: &[Report]) {
    let mut memories = BTreeSet::new();
    for report in reports {
        if !memories.insert(report.link.memory_id()) {
            continue;
        }
        let spaces = report.left_out.iter();
        let names = list_spaces(spaces.map(|(space, why)| format!("{space} ({why})")));
        if !names.is_empty() {
            let memory = report.link.memory();
            say!("left out of the sync of \"{memory}\" with remotes: {names}");
        }
    }
}

pub fn stale_rows(copies: &[StaleCopy]) -> Value {
    let row = |copy: &StaleCopy| json!({ "space": copy.space, "undelivered_erasure": copy.has_undelivered_erasure });
    copies.iter().map(row).collect()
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
        "left_out": report.left_out.keys().collect_vec(),
        "stale_copies": stale_rows(&report.stale),
        "error": report.result.as_ref().err().map(ToString::to_string),
    })
}

fn peer_row(memory: &str, peer: &PeerStatus) -> Value {
    json!({ "memory": memory, "with": peer.to_string(), "state": "in sync", "peer_id": peer.id })
}
