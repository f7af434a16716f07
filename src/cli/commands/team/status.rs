//! The part of `status` that lists the shared memories and their members.

use std::cmp::Reverse;
use std::io::Write;
use std::path::Path;

use consilience::{PeerState, PeerStatus, PlacementState, SpaceName, Store};
use consilience_memory::remotes::LinkStatus;
use consilience_memory::sharing::{Listed, Member, SharedMemories, SharedMemory};
use consilience_memory::support::store::default_if_offline;
use itertools::Itertools;
use serde_json::{Value, json};

use crate::failure::{Code, Result};
use crate::options::Cli;
use crate::stores::source::report_stray_files;
use crate::ui::output::Stdout;
use crate::ui::terminal::say;

/// The state of one shared memory.
pub struct Report {
    listed: Listed,
    /// The state without regard to remotes.
    state: State,
    /// Shown in place of `state` if the connections do not reach all members.
    by_remote: Option<State>,
    patterns: Option<usize>,
    root: Option<String>,
    members: Vec<Member>,
    /// `None` if no process runs the node.
    peers: Option<Vec<PeerStatus>>,
    own_id: String,
    addresses: Vec<String>,
    bound: Vec<String>,
    stray_files: Vec<String>,
    /// Of the remotes that reach the members, the one that is furthest behind.
    remote: Option<LinkStatus>,
}

/// The states from `Unreachable` on are ordered from worst to best.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum State {
    Detached,
    Failed(String),
    /// Its space was dropped, so it cannot be opened.
    Dropped(String),
    /// No process runs its node.
    NotServed,
    /// Its node does not replicate its space.
    Paused,
    /// Its remotes have all changes, so its members need no connection.
    RemoteSynced,
    /// One of its remotes fails, or lacks changes.
    RemoteBehind,
    NoPeers,
    Unreachable,
    Behind,
    /// In sync with some members, while others are unreachable.
    Partial,
    /// In sync this many seconds ago, according to a heartbeat that other nodes have relayed.
    WasInSync(Reverse<u64>),
    InSync,
}

/// Returns the age of a peer's state in seconds, if it was relayed and not seen first-hand.
/// Whatever shows the state must also show this.
pub fn relayed_seconds(peer: &PeerStatus) -> Option<u64> {
    let seconds = peer.seconds_since_contact().unwrap_or_default();
    peer.through_others.then_some(seconds)
}

impl State {
    fn of_peer(peer: &PeerStatus) -> Self {
        match (peer.state, relayed_seconds(peer)) {
            (PeerState::InSync, None) => Self::InSync,
            (PeerState::InSync, Some(seconds)) => Self::WasInSync(Reverse(seconds)),
            (PeerState::Behind { .. }, _) | (PeerState::Connecting, Some(_)) => Self::Behind,
            _ => Self::Unreachable,
        }
    }

    fn age(&self) -> Option<u64> {
        match self {
            Self::WasInSync(Reverse(seconds)) => Some(*seconds),
            _ => None,
        }
    }

    /// The text that follows the label.
    fn describe_age(&self) -> String {
        let describe = |seconds| format!(" as of {seconds} s ago");
        self.age().map_or_default(describe)
    }

    fn label(&self) -> &'static str {
        match self {
            Self::Detached => "detached",
            Self::Failed(_) | Self::Dropped(_) => "failed",
            Self::NotServed => "not connected",
            Self::Paused => "paused",
            Self::RemoteSynced => "synced with remote",
            Self::RemoteBehind => "not synced with remote",
            Self::NoPeers => "no peers yet",
            Self::Unreachable => "unreachable",
            Self::Behind => "syncing",
            Self::Partial => "partly in sync",
            Self::WasInSync(_) | Self::InSync => "in sync",
        }
    }
}

/// Reads the state of the shared memories of `store`, or of the one that `--memory` has selected.
/// Failures are reported, but never fail the command.
pub fn read(
    store: &Store,
    directory: Option<&Path>,
    links: &[LinkStatus],
    cli: &Cli,
) -> Vec<Report> {
    let attempt = || -> Result<_> {
        let (memories, listed) = match (&cli.memory, &cli.personal_store, directory) {
            (Some(name), Some(path), _) => {
                let personal = Store::options().shared().create(false).open(path)?;
                let memories = SharedMemories::new(&personal, path);
                let listed = memories.find(name)?;
                (memories, Vec::from_iter(listed))
            }
            (None, _, Some(directory)) => {
                let memories = SharedMemories::new(store, directory);
                let listed = memories.list()?;
                (memories, listed)
            }
            _ => return Ok(Vec::new()),
        };
        let reports = listed
            .into_iter()
            .map(|listed| Report::read(&memories, listed, links));
        Ok(reports.collect())
    };
    attempt().unwrap_or_else(|failure| {
        say!("cannot list the shared memories: {failure}");
        Vec::new()
    })
}

impl Report {
    fn read(memories: &SharedMemories, listed: Listed, links: &[LinkStatus]) -> Self {
        let own = links
            .iter()
            .filter(|status| status.link.is_own() && status.link.memory_id() == listed.id);
        let mut report = Self {
            remote: own
                .max_by_key(|status| (!status.is_synced(), status.unsent))
                .cloned(),
            listed,
            state: State::Detached,
            by_remote: None,
            patterns: None,
            root: None,
            members: Vec::new(),
            peers: None,
            own_id: String::new(),
            addresses: Vec::new(),
            bound: Vec::new(),
            stray_files: Vec::new(),
        };
        if report.listed.is_attached {
            let state = report.fill(memories);
            report.state = state.unwrap_or_else(|failure| match failure.code {
                Code::Dropped => State::Dropped(failure.message),
                _ => State::Failed(failure.message),
            });
        }
        report
    }

    fn fill(&mut self, memories: &SharedMemories) -> Result<State> {
        let memory = memories.open(&self.listed.id)?;
        self.stray_files = memory.store().maintenance().stray_files()?;
        self.patterns = Some(memory.space().len()?);
        self.root = Some(memory.space().replication().root()?.to_string());
        self.members = memory.membership()?.list().to_vec();
        let bound = memories.bound_directories(memory.id())?;
        self.bound = bound
            .iter()
            .map(|path| path.display().to_string())
            .collect();

        let cluster = memory.store().cluster();
        self.addresses = default_if_offline(cluster.addresses())?;
        let space = SpaceName::new(SharedMemory::SPACE).map_err(consilience::Error::from)?;
        let by_remote = match &self.remote {
            None => None,
            Some(_) if cluster.space_policy()?.withholds(&space).is_some() => Some(State::Paused),
            Some(remote) if remote.is_synced() => Some(State::RemoteSynced),
            Some(_) => Some(State::RemoteBehind),
        };
        let Some(peers) = default_if_offline(cluster.peers().map(Some))? else {
            self.by_remote = by_remote;
            return Ok(State::NotServed);
        };
        let is_paused = default_if_offline(cluster.placement())?
            .iter()
            .any(|placement| {
                placement.space == SharedMemory::SPACE
                    && placement.state != PlacementState::Replicated
            });
        if is_paused {
            // Peers are in sync with this node, but only in the list of members.
            return Ok(State::Paused);
        }

        // The worst of the reachable peers, so that the age is that of the oldest evidence.
        let states = peers.iter().map(State::of_peer);
        let state = match states.filter(|state| *state != State::Unreachable).min() {
            Some(state) => state,
            None if peers.is_empty() => State::NoPeers,
            None => State::Unreachable,
        };

        self.own_id = cluster.peer_id()?.into();
        self.peers = Some(peers);
        let is_missing = |member: &Member| self.state_of(member) == Some(State::Unreachable);
        let is_incomplete = state <= State::Unreachable || self.members.iter().any(is_missing);
        if is_incomplete {
            self.by_remote = by_remote;
            return Ok(state.min(State::Partial));
        }
        Ok(state)
    }

    fn summary(&self) -> &State {
        self.by_remote.as_ref().unwrap_or(&self.state)
    }

    /// Returns the state of a current member, if it is known: that of a colleague's best-connected
    /// machine, or of the worst-connected among the user's other ones.
    fn state_of(&self, member: &Member) -> Option<State> {
        let peers = self.peers.as_ref().filter(|_| !member.is_removed)?;
        if member.is_user {
            let state = |id: &String| {
                let peer = peers.iter().find(|peer| peer.id == *id);
                peer.map_or(State::Unreachable, State::of_peer)
            };
            return member
                .peers
                .iter()
                .filter(|id| **id != self.own_id)
                .map(state)
                .min();
        }

        let machines = peers.iter().filter(|peer| member.peers.contains(&peer.id));
        Some(
            machines
                .map(State::of_peer)
                .max()
                .unwrap_or(State::Unreachable),
        )
    }

    pub fn to_json(&self) -> Value {
        let member = |member: &Member| {
            let state = self.state_of(member);
            json!({
                "name": member.name,
                "id": member.id,
                "machines": member.machines,
                "you": member.is_user,
                "removed": member.is_removed,
                "state": state.as_ref().map(State::label),
                "relayed_seconds": state.as_ref().and_then(State::age),
            })
        };
        let failure = match &self.state {
            State::Failed(message) | State::Dropped(message) => Some(message),
            _ => None,
        };
        json!({
            "memory": self.listed.name,
            "id": self.listed.id,
            "store": self.listed.directory.to_string_lossy(),
            "state": self.state.label(),
            "summary": format!("{}{}", self.summary().label(), self.summary().describe_age()),
            "relayed_seconds": self.state.age(),
            "unsent_changes": self.remote.as_ref().and_then(|remote| remote.unsent),
            "failure": failure,
            "patterns": self.patterns,
            "root": self.root,
            "listen": self.addresses,
            "members": self.members.iter().map(member).collect::<Value>(),
            "bound_directories": self.bound,
        })
    }

    /// Lists the current members, for example `anna (you), bob (in sync)`.
    fn describe_members(&self) -> String {
        // Members who share a remote need no connection.
        let is_notable = |state: &State| *state != State::Unreachable || self.remote.is_none();
        let describe = |member: &Member| match self.state_of(member).filter(is_notable) {
            Some(State::Unreachable) if member.is_user => {
                format!("{} (you; another machine is unreachable)", member.name)
            }
            _ if member.is_user => format!("{} (you)", member.name),
            Some(state) => format!(
                "{} ({}){}",
                member.name,
                state.label(),
                state.describe_age()
            ),
            None => member.name.clone(),
        };
        let current = self.members.iter().filter(|member| !member.is_removed);
        current.map(describe).join(", ")
    }

    /// Says what the user can do about the state.
    fn advise(&self, cli: &Cli) {
        let name = &self.listed.name;
        match self.summary() {
            State::Detached => {
                let leave = cli.hint_for_memory(name, "leave");
                say!("you left \"{name}\" on another machine. To delete its files, run `{leave}`");
            }
            State::Failed(message) => {
                let repair = cli.hint_for_memory(name, "repair");
                say!("{message}. If its files are damaged, run `{repair}`");
            }
            State::Dropped(_) | State::Paused => {
                let add = format!("placement add {}", SharedMemory::SPACE);
                let add = cli.hint_for_memory(name, &add);
                say!("this machine does not replicate \"{name}\". To resume, run `{add}`");
            }
            State::Partial => say!(
                "an unreachable machine of \"{name}\" is offline, or has another key after a removal"
            ),
            State::Unreachable => say!(
                "no other machine of \"{name}\" is reachable. If a member has replaced the key, ask \
                 for a new ticket"
            ),
            _ => {}
        }
    }
}

/// Prints the reports as a table, after a blank line. Prints nothing if there are none.
pub fn print(reports: &[Report], cli: &Cli) -> Result<()> {
    if reports.is_empty() {
        return Ok(());
    }

    writeln!(Stdout)?;
    let rows = reports.iter().map(|report| {
        let mut row = report.to_json();
        row["members"] = report.describe_members().into();
        row
    });
    cli.rows("memory=shared_memory patterns summary=state members", rows)?;

    for report in reports {
        for directory in &report.bound {
            say!(
                "new facts in {directory} go to \"{}\" if they are about its topics",
                report.listed.name
            );
        }
        report.advise(cli);
        // The status of a selected memory has named them already.
        if cli.shared_memory().is_none() {
            report_stray_files(&report.stray_files);
        }
    }
    Ok(())
}
