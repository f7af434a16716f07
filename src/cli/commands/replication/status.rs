//! The `status` and `peers` commands.

use std::collections::BTreeMap;
use std::io::Write;
use std::path::Path;

use crate::node::scope::{report_inherited_limits, serve_again};
use consilience::{
    ConfiguredPeer, ConfiguredState, Decision, ErrorKind, PeerId, PeerState, PeerStatus,
    PlacementState, SpaceName, SpacePlacement, SpaceStatus, Status, Store,
};
use consilience_memory::inspect::short_id;
use consilience_memory::remotes::{LinkStatus, Overdue};
use consilience_memory::sharing::PERSONAL;
use consilience_memory::support::store::{
    default_if, default_if_offline, is_connected, saved_peers,
};
use consilience_memory::support::text::bytes;
use serde_json::{Value, json};

use super::remote::{link_row, print_links};
use crate::commands::patterns::conflicts;
use crate::commands::team;
use crate::failure::Result;
use crate::node::remotes;
use crate::options::Cli;
use crate::stores::source::{Source, is_emptied, open, report_local_spaces, report_stray_files};
use crate::ui::output::Stdout;
use crate::ui::terminal::say;

/// All that `status` shows.
struct Report {
    status: Status,
    /// `None` if no node is running, or it cannot be asked.
    peers: Option<Vec<PeerStatus>>,
    has_peers_failed: bool,
    revoked_id: Option<PeerId>,
    configured: Vec<ConfiguredPeer>,
    placements: BTreeMap<SpaceName, SpacePlacement>,
    links: Vec<LinkStatus>,
    overdue: Vec<Overdue>,
    shared: Vec<team::status::Report>,
}

pub fn status(source: &Source, cli: &Cli) -> Result<()> {
    let store = source.open(cli)?;
    let report = Report::read(&store, cli)?;
    if cli.json {
        return cli.line(&report.to_json(&store, cli)?, "");
    }

    report.print_spaces(&store, cli)?;
    report.print_peers(&store, cli)?;
    report_inherited_limits(&store, cli);
    team::status::print(&report.shared, cli)?;
    if !report.shared.is_empty() {
        // The table already shows a memory that cannot be read.
        let _ = conflicts::report_shared(&store, &source.select(cli));
    }

    if !report.links.is_empty() {
        writeln!(Stdout)?;
        print_links(&report.links, cli)?;
    }
    for overdue in report.overdue {
        say!("warning: {overdue}");
    }
    Ok(())
}

impl Report {
    fn read(store: &Store, cli: &Cli) -> Result<Self> {
        let status = store.status()?;
        let peers_result = default_if(ErrorKind::NotConnected, store.cluster().peers().map(Some));
        let peers = default_if_offline(peers_result.clone())?;
        if let Err(error) = &peers_result {
            say!("cannot show the peers: {error}");
        }

        let mut revoked_id = None;
        let mut placements = BTreeMap::new();
        if peers.is_some() {
            revoked_id = own_id_if_revoked(store)?;
            for placement in default_if_offline(store.cluster().placement())? {
                placements.insert(placement.space.clone(), placement);
            }
        }

        let (links, overdue) = read_remotes(store, status.folder.as_deref(), cli);
        Ok(Self {
            configured: default_if_offline(store.cluster().configured_peers())?,
            shared: team::status::read(store, status.folder.as_deref(), &links, cli),
            has_peers_failed: peers_result.is_err(),
            status,
            peers,
            revoked_id,
            placements,
            links,
            overdue,
        })
    }

    fn to_json(&self, store: &Store, cli: &Cli) -> Result<Value> {
        let Self { status, shared, .. } = self;
        let row = |space: &SpaceStatus| space_row(space, self.placements.get(&space.name), cli);
        Ok(json!({
            "store": status.folder,
            "replica": status.replica,
            "read_only": status.is_read_only,
            "log_bytes": status.log_bytes,
            "write_failure": status.write_failure,
            "damage": store.maintenance().known_damage()?,
            "stray_files": store.maintenance().stray_files()?,
            "connected": self.peers.is_some(),
            "revoked": self.revoked_id.is_some(),
            "limits": store.cluster().saved_spaces().ok().map(|saved| saved.limits),
            "spaces": status.spaces.iter().map(row).collect::<Value>(),
            "peers": self.peers.iter().flatten().map(peer_row).collect::<Value>(),
            "configured_peers": self.configured.iter().map(configured_row).collect::<Value>(),
            "shared_memories": shared.iter().map(team::status::Report::to_json).collect::<Value>(),
            "remotes": self.links.iter().map(link_row).collect::<Value>(),
            "overdue": self.overdue.iter().map(overdue_row).collect::<Value>(),
        }))
    }

    fn print_spaces(&self, store: &Store, cli: &Cli) -> Result<()> {
        let status = &self.status;
        if let Some(folder) = &status.folder {
            let access = if status.is_read_only {
                ", read-only"
            } else {
                ""
            };
            let size = bytes(status.log_bytes);
            let (folder, writer) = (folder.display(), short_id(&status.replica));
            writeln!(
                Stdout,
                "store {folder}, {size}{access}, writes as {writer}\n"
            )?;
        }
        report_failures(store, status.write_failure.as_deref())?;

        let is_internal =
            |space: &SpaceStatus| space.name.feed_target().is_some() && space.lost == 0;
        let mut spaces = status
            .spaces
            .iter()
            .filter(|space| !is_emptied(space) && !is_internal(space));
        // Scripts may select columns by position, so the optional one comes last.
        let fields = if self.placements.is_empty() {
            "space patterns lost root"
        } else {
            "space patterns lost root replicas"
        };
        let row = |space: &SpaceStatus| space_row(space, self.placements.get(&space.name), cli);
        cli.rows(fields, spaces.clone().map(row))?;
        report_local_spaces(store)?;
        if spaces.next().is_none() {
            writeln!(Stdout, "no patterns yet: `consilience observe` adds one")?;
        }
        Ok(())
    }

    fn print_peers(&self, store: &Store, cli: &Cli) -> Result<()> {
        let directory = self.status.folder.as_deref();
        match &self.peers {
            Some(peers) if !peers.is_empty() || self.configured.iter().any(is_unanswered) => {
                writeln!(Stdout)?;
                show_peers(peers.clone(), self.configured.clone(), cli)?;
            }
            // A dump has no directory and cannot be served.
            _ if directory.is_none() || self.has_peers_failed => {}
            _ if relies_on_remotes(directory, &self.links, cli) => {}
            peers => writeln!(Stdout, "\n{}", why_no_peers(peers.is_some(), store))?,
        }
        if let Some(id) = &self.revoked_id {
            let hint = format!("run `consilience admit {id}` on one of them");
            say!("this node has been revoked, so its peers refuse it: {hint}");
        }
        Ok(())
    }
}

fn report_failures(store: &Store, write_failure: Option<&str>) -> Result<()> {
    if let Some(failure) = write_failure {
        say!("the last write failed: {failure}");
    }
    for problem in store.maintenance().known_damage()? {
        say!("{problem}");
    }
    report_stray_files(&store.maintenance().stray_files()?);
    Ok(())
}

/// A failure is reported, but does not fail the command. A dump has no directory.
fn read_remotes(
    store: &Store,
    directory: Option<&Path>,
    cli: &Cli,
) -> (Vec<LinkStatus>, Vec<Overdue>) {
    let read = directory.map(|directory| {
        let remotes = remotes::covered(store, directory, cli);
        remotes
            .status()
            .and_then(|links| Ok((links, remotes.overdue()?)))
    });
    if let Some(Err(error)) = &read {
        say!("cannot list the remotes: {error}");
    }
    read.and_then(Result::ok).unwrap_or_default()
}

fn overdue_row(overdue: &Overdue) -> Value {
    json!({
        "memory": overdue.memory,
        "remote": overdue.remote.as_ref().map(ToString::to_string),
        "days": overdue.days,
        "reason": overdue.reason,
    })
}

/// Returns this node's peer id if it knows that it has been revoked.
fn own_id_if_revoked(store: &Store) -> Result<Option<PeerId>> {
    let own_id = default_if_offline(store.cluster().peer_id().map(Some))?;
    let decisions = default_if_offline(store.cluster().decisions())?;
    Ok(own_id.filter(|id| decisions.contains(&(id.clone(), Decision::Revoked))))
}

/// Whether the store in `directory` needs no connection: it has a remote, or only its shared
/// memories have other machines.
fn relies_on_remotes(directory: Option<&Path>, links: &[LinkStatus], cli: &Cli) -> bool {
    let (Some(directory), Some(first)) = (directory, links.first()) else {
        return false;
    };
    match cli.shared_memory() {
        Some(_) => first.link.is_own(),
        None => first.link.memory_id() == PERSONAL || saved_peers(directory).is_empty(),
    }
}

fn why_no_peers(is_connected: bool, store: &Store) -> String {
    match (is_connected, store.is_attached()) {
        (true, _) => {
            "no peers yet: `consilience invite` prints a ticket for another machine".into()
        }
        (_, true) => "not connected: the process that has the store open does not sync it".into(),
        _ => format!(
            "not connected: `consilience {}` keeps the store in sync with its peers",
            serve_again(store)
        ),
    }
}

/// `placement` is `None` for a local space, and if no node reports it.
fn space_row(space: &SpaceStatus, placement: Option<&SpacePlacement>, cli: &Cli) -> Value {
    let state = placement.map(|placement| placement.state);
    let replicas = if cli.json {
        json!(placement.map(|placement| placement.replicas))
    } else {
        json!(placement.map(describe_replicas))
    };
    json!({
        "space": space.name,
        "patterns": space.patterns,
        "events": space.events,
        "lost": space.lost,
        "forks": space.forks,
        "replicated": !space.name.is_local() && state != Some(PlacementState::NotReplicated),
        "root": space.root.to_string(),
        "placement": state.map(|state| state.to_string()),
        "replicas": replicas,
        "unreachable_replicas": placement.map(|placement| placement.unreachable),
        "unknown_replicas": placement.map(|placement| placement.unknown),
    })
}

/// Formats the number of replicas for the table, for example `2 (+1 unreachable)`.
fn describe_replicas(placement: &SpacePlacement) -> String {
    let mut notes = Vec::new();
    if placement.unreachable > 0 {
        notes.push(format!("+{} unreachable", placement.unreachable));
    }
    if placement.unknown > 0 {
        notes.push(format!("up to {} more", placement.unknown));
    }
    if placement.state != PlacementState::Replicated {
        notes.push(format!("{} here", placement.state));
    }

    if notes.is_empty() {
        placement.replicas.to_string()
    } else {
        format!("{} ({})", placement.replicas, notes.join(", "))
    }
}

pub fn peers(cli: &Cli) -> Result<()> {
    let store = open(cli)?;
    let cluster = store.cluster();
    show_peers(cluster.peers()?, cluster.configured_peers()?, cli)
}

fn configured_row(entry: &ConfiguredPeer) -> Value {
    let age = entry
        .last_answer
        .map(|time| time.elapsed().unwrap_or_default());
    json!({
        "address": entry.address,
        "state": entry.state.to_string(),
        "peer_id": entry.peer,
        "last_contact_seconds": age.map(|age| age.as_secs()),
        "failure": entry.failure,
    })
}

fn is_unanswered(entry: &ConfiguredPeer) -> bool {
    matches!(
        entry.state,
        ConfiguredState::NeverReached | ConfiguredState::Unreachable
    )
}

fn explain_unanswered(entries: &[ConfiguredPeer]) {
    for entry in entries {
        let why = entry.failure.as_deref().unwrap_or("no answer yet");
        say!("configured peer {}, {}: {why}", entry.address, entry.state);
    }
}

/// Converts a peer's status to JSON.
fn peer_row(peer: &PeerStatus) -> Value {
    serde_json::from_str(&peer.to_json()).expect("`to_json` returns valid JSON")
}

fn show_peers(
    mut peers: Vec<PeerStatus>,
    mut configured: Vec<ConfiguredPeer>,
    cli: &Cli,
) -> Result<()> {
    peers.sort_by(|a, b| a.name.cmp(&b.name));
    let has_row = |id: &String| peers.iter().any(|peer| peer.id == *id);
    configured.retain(|entry| is_unanswered(entry) && !entry.peer.iter().any(has_row));
    if cli.json {
        // Scripts expect a peer id in every row.
        explain_unanswered(&configured);
        return cli.rows("", peers.iter().map(peer_row));
    }

    // A node that cannot be dialed may still sync through a connected peer. Heartbeats that confirm
    // this can take a minute to arrive.
    let has_relay = peers
        .iter()
        .any(|peer| !peer.through_others && is_connected(peer.state));
    let may_be_relayed =
        |peer: &PeerStatus| has_relay && peer.state == PeerState::Unreachable { since: None };
    let rows = peers.iter().map(|peer| {
        let state = if may_be_relayed(peer) {
            "never reached directly".into()
        } else {
            state(peer)
        };
        json!({
            "peer": peer.to_string(),
            "zone": peer.zone,
            "state": state,
            "address": peer.address,
            "sent": bytes(peer.traffic.sent),
            "received": bytes(peer.traffic.received),
            "by_gossip": peer.arrivals.gossip_events,
            "by_pull": peer.arrivals.pull_events,
            "by_repair": peer.arrivals.catch_up_patterns,
        })
    });
    let rows = rows.chain(configured.iter().map(configured_row));
    let zone = if peers.iter().any(|peer| !peer.zone.is_empty()) {
        " zone"
    } else {
        ""
    };
    let fields = format!("peer{zone} state address sent received by_gossip by_pull by_repair");
    cli.rows(&fields, rows)?;

    for peer in &peers {
        if let Some(failure) = &peer.failure {
            say!("{peer}: {failure}");
        }
    }
    explain_unanswered(&configured);
    if peers.iter().any(may_be_relayed) {
        say!(
            "a direct connection is not required: two nodes can also sync through a third that both can reach"
        );
    }
    Ok(())
}

/// Formats the state of a peer for the table.
fn state(peer: &PeerStatus) -> String {
    let state = match peer.state {
        PeerState::Behind { events: 1 } => "behind by 1 event".into(),
        PeerState::Behind { events } => format!("behind by {events} events"),
        PeerState::Unreachable { since: Some(since) } => {
            format!(
                "unreachable for {} s",
                since.elapsed().unwrap_or_default().as_secs()
            )
        }
        // Nodes that replicate different sets of spaces cannot be compared.
        PeerState::Connecting if peer.through_others => "alive".into(),
        state => state.to_string(),
    };
    match team::status::relayed_seconds(peer) {
        Some(seconds) => format!("{state} {seconds} s ago"),
        None => state,
    }
}
