//! `consilience sync`: syncs once, with one peer or with everything that the store knows.

use std::path::Path;
use std::sync::Arc;
use std::thread::{self, JoinHandle, sleep};
use std::time::{Duration, Instant};

use consilience::{PeerStatus, Store, Ticket};
use consilience_memory::remotes::{Remotes, Report};
use consilience_memory::sharing::{PERSONAL, SharedMemories};
use consilience_memory::support::store::{default_if_offline, is_connected, saved_peers};
use serde_json::{Value, json};

use super::cluster::connect;
use crate::failure::{Code, Result, ensure, require};
use crate::node::remotes;
use crate::options::{Cli, ClusterKey};
use crate::stores::shared;
use crate::stores::source::{open, open_or_create, report_local_spaces};
use crate::ui::terminal::say;

/// A peer that has not answered after this long counts as offline.
const DIAL_TIME: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

pub fn sync(address: Option<String>, timeout: u64, key: ClusterKey, cli: &Cli) -> Result<()> {
    match address {
        Some(address) => with_peer(address, timeout, key, cli),
        None => with_all(timeout, key, cli),
    }
}

fn with_peer(address: String, timeout: u64, key: ClusterKey, cli: &Cli) -> Result<()> {
    let store = connect(open_or_create(cli)?, key.cluster_key, None)?;
    shared::publish_list(&store, cli.store()?);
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
    let store = open(cli)?;
    let memories = Arc::new(SharedMemories::new(&store, cli.store()?));
    let selected = remotes::selected_id(&memories, cli)?;
    let timeout = Duration::from_secs(timeout);
    let remotes = Remotes::new(memories.clone());
    // Reading the lists publishes them under the current key.
    remotes.links()?;

    // The personal memory goes first, because it can bring new memories, keys and remotes.
    let mut nodes = Vec::new();
    if cli.shared_memory().is_none() {
        nodes.extend(Node::start(
            PERSONAL,
            &store,
            cli.store()?,
            Vec::new(),
            key,
        )?);
    }
    for node in &nodes {
        // The second round reports a failure.
        let _ = node.sync(timeout);
    }
    let mut reports = remotes::sync(&remotes, selected.as_deref())?;

    let mut is_complete = true;
    for listed in memories.list()? {
        if listed.is_attached && selected.as_ref().is_none_or(|id| *id == listed.id) {
            match Node::start_shared(&memories, &listed.id) {
                Ok(node) => nodes.extend(node),
                Err(failure) => {
                    say!("{failure}");
                    is_complete = false;
                }
            }
        }
    }
    let mut rows = Vec::new();
    for node in &nodes {
        let has_remote = reports
            .iter()
            .any(|report| report.link.memory() == node.memory && report.link.is_own());
        match node.sync(timeout) {
            Ok(peers) if peers.is_empty() && !has_remote => {
                say!(
                    "no other machine of \"{}\" is reachable, and it has no remote of its own",
                    node.memory
                );
            }
            Ok(peers) => rows.extend(peers.iter().map(|peer| peer_row(&node.memory, peer))),
            Err(failure) => {
                say!("cannot sync \"{}\" with its peers: {failure}", node.memory);
                is_complete = false;
            }
        }
    }
    if !rows.is_empty() && reports.iter().all(|report| report.result.is_ok()) {
        // Pass on what the peers have brought.
        let again = remotes::sync(&remotes, selected.as_deref())?.into_iter();
        reports.extend(again.filter(|report| {
            !report
                .result
                .as_ref()
                .is_ok_and(|outcome| outcome.written == 0)
        }));
    }
    memories.close();

    let add = cli.hint("remote add URL");
    let why =
        format!("there is no remote and no known peer: give a peer's address, or run `{add}`");
    require(
        !(is_complete && nodes.is_empty() && reports.is_empty()),
        Code::Usage,
        why,
    )?;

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

/// The node of one memory, in this process or in the one that has its store open.
struct Node {
    memory: String,
    store: Store,
    deadline: Instant,
    /// The thread that dials the contacts. Closing the store ends it.
    dialer: JoinHandle<()>,
}

impl Node {
    /// Returns `None`, and opens no port, if the memory knows no other node.
    fn start(
        memory: &str,
        store: &Store,
        directory: &Path,
        contacts: Vec<Ticket>,
        key: ClusterKey,
    ) -> Result<Option<Self>> {
        let running_peers = default_if_offline(store.cluster().peers())?;
        if running_peers.is_empty() && saved_peers(directory).is_empty() && contacts.is_empty() {
            return Ok(None);
        }

        let store = connect(store.clone(), key.cluster_key, None)?;
        let dialer = store.clone();
        // A node joins one contact at a time, and learns of the others from that one.
        let dial = move || {
            contacts
                .iter()
                .find(|contact| dialer.cluster().join(contact).is_ok());
        };
        Ok(Some(Self {
            memory: memory.into(),
            store,
            deadline: Instant::now() + DIAL_TIME,
            dialer: thread::Builder::new().spawn(dial)?,
        }))
    }

    fn start_shared(memories: &SharedMemories, id: &str) -> Result<Option<Self>> {
        let memory = memories.open(id)?;
        let former = memory.membership()?.former_peers();
        let mut contacts = memories.contacts(&memory)?;
        contacts.retain(|ticket| ticket.issuer().is_some_and(|peer| !former.contains(&peer)));

        memories.register(&memory)?;
        let key = ClusterKey { cluster_key: None };
        Self::start(
            memory.name(),
            memory.store(),
            memory.directory(),
            contacts,
            key,
        )
    }

    /// Syncs with the peers that are reachable, and returns them.
    fn sync(&self, timeout: Duration) -> Result<Vec<PeerStatus>> {
        let cluster = self.store.cluster();
        let is_settled = |peer: &PeerStatus| is_connected(peer.state) || peer.failure.is_some();
        let mut peers = loop {
            let has_dialed = self.dialer.is_finished();
            let peers = cluster.peers()?;
            if has_dialed && peers.iter().all(is_settled) || Instant::now() >= self.deadline {
                break peers;
            }
            sleep(POLL_INTERVAL);
        };

        peers.retain(|peer| is_connected(peer.state) && !peer.through_others);
        if !peers.is_empty() {
            cluster.wait(timeout)?;
        }
        Ok(peers)
    }
}
