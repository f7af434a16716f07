//! Syncs once, with every peer and remote that the stores know.

use std::path::Path;
use std::thread::{self, JoinHandle, sleep};
use std::time::{Duration, Instant};

use consilience::{PeerStatus, SpaceName, Store};

use super::handle::{Home, POLL_INTERVAL, connect_unless_attached};
use crate::error::Result;
use crate::support::store::{default_if_offline, is_connected, saved_peers};
use crate::support::system::host_name;
use crate::sync::remotes::{Location, Remote, Report};
use crate::sync::sharing::PERSONAL;
use crate::sync::sharing::dialer::Dialer;

/// A peer that has not answered after this long counts as offline.
const DIAL_TIME: Duration = Duration::from_secs(3);

/// The result of [`Home::sync`].
#[derive(Debug)]
#[non_exhaustive]
pub struct SyncReport {
    /// The name of each memory that knows other nodes, with those that it has synced with.
    pub peers: Vec<(String, Result<Vec<PeerStatus>>)>,
    /// The syncs with remotes.
    pub remotes: Vec<Report>,
}

impl Home {
    /// Runs [`add_and_sync`](crate::sync::remotes::Remotes::add_and_sync), and returns the reports
    /// of the new remote.
    pub fn add_remote(&self, remote: &Remote) -> Result<Vec<Report>> {
        // The first remote creates the cluster.
        self.store().cluster().record_name(&host_name());
        let mut reports = self.reporting(|remotes| remotes.add_and_sync(remote))?;
        reports.retain(|report| report.link.remote() == remote);
        Ok(reports)
    }

    /// Syncs the memory with this id, or all memories, with their remotes and reachable peers.
    /// `timeout` limits each wait for peers. A failure does not stop the other syncs.
    pub fn sync(&self, memory: Option<&str>, timeout: Duration) -> Result<SyncReport> {
        self.sync_sending(memory, None, timeout)
    }

    /// Like [`Home::sync`], but also sends `space` to the remotes, even if it is paused or
    /// excluded. It belongs to the selected memory, or else to the personal one. Changes no limit.
    pub fn sync_sending(
        &self,
        memory: Option<&str>,
        space: Option<&SpaceName>,
        timeout: Duration,
    ) -> Result<SyncReport> {
        let sync_remotes = || {
            self.reporting(|remotes| {
                let remotes = remotes.sending_once(memory.unwrap_or(PERSONAL), space.cloned());
                remotes.sync(memory)
            })
        };
        let is_selected = |id: &str| memory.is_none_or(|selected| selected == id);

        // The personal memory goes first, because it can bring new memories, keys and remotes.
        let mut nodes = Vec::new();
        if is_selected(PERSONAL) && knows_peers(self.store(), self.directory())? {
            self.connect()?;
            let node = Node::dial(self.store(), None)?;
            // The second round reports a failure.
            let _ = node.sync(timeout);
            nodes.push((PERSONAL.into(), Ok(node)));
        }
        let mut remotes = sync_remotes()?;

        for listed in self.memories().list()? {
            if listed.is_attached && is_selected(&listed.id) {
                let node = self.dial_members(&listed.id).transpose();
                nodes.extend(node.map(|node| (listed.name, node)));
            }
        }
        let sync = |(name, node): (_, Result<Node>)| (name, node.and_then(|n| n.sync(timeout)));
        let peers: Vec<_> = nodes.into_iter().map(sync).collect();

        let mut reached = peers.iter().flat_map(|(_, result)| result).flatten();
        if reached.next().is_some() && remotes.iter().all(|report| report.result.is_ok()) {
            // Pass on what the peers have brought.
            let mut again = sync_remotes()?;
            again.retain(|report| !matches!(&report.result, Ok(outcome) if outcome.written == 0));
            remotes.extend(again);
        }
        Ok(SyncReport { peers, remotes })
    }

    /// Like [`Home::sync_sending`], with only the saved remote at `location`, and with no peer.
    pub fn sync_remote(
        &self,
        location: &Location,
        memory: Option<&str>,
        space: Option<&SpaceName>,
    ) -> Result<SyncReport> {
        let remotes = self.reporting(|remotes| {
            let remotes = remotes.sending_once(memory.unwrap_or(PERSONAL), space.cloned());
            remotes.sync_with(location, memory)
        })?;
        let peers = Vec::new();
        Ok(SyncReport { peers, remotes })
    }

    /// Returns `None`, and opens no port, if the memory knows no other node.
    fn dial_members(&self, id: &str) -> Result<Option<Node>> {
        let memory = self.open_shared(id)?;
        let dialer = Dialer::new(self.memories(), &memory)?;
        if dialer.unreached_contacts()?.is_empty()
            && !knows_peers(memory.store(), memory.directory())?
        {
            return Ok(None);
        }

        connect_unless_attached(memory.store(), self.store())?;
        Node::dial(memory.store(), Some(dialer)).map(Some)
    }
}

fn knows_peers(store: &Store, directory: &Path) -> Result<bool> {
    let running = default_if_offline(store.cluster().peers())?;
    Ok(!running.is_empty() || !saved_peers(directory).is_empty())
}

/// The node of one memory, in this process or in the one that has its store open.
struct Node {
    store: Store,
    deadline: Instant,
    /// The thread that dials the contacts. Closing the store ends it.
    dialer: Option<JoinHandle<()>>,
}

impl Node {
    fn dial(store: &Store, dialer: Option<Dialer>) -> Result<Self> {
        let start = |dialer: Dialer| thread::Builder::new().spawn(move || dialer.dial());
        Ok(Self {
            store: store.clone(),
            deadline: Instant::now() + DIAL_TIME,
            dialer: dialer.map(start).transpose()?,
        })
    }

    /// Syncs with the peers that are reachable, and returns them.
    fn sync(&self, timeout: Duration) -> Result<Vec<PeerStatus>> {
        let cluster = self.store.cluster();
        cluster.check_released()?;
        let is_settled = |peer: &PeerStatus| is_connected(peer.state) || peer.failure.is_some();
        let mut peers = loop {
            let has_dialed = self.dialer.iter().all(JoinHandle::is_finished);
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
