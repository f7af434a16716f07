//! Searches files for canaries, and checks the guarantees of an erasure.

use std::collections::BTreeSet;
use std::io;

use consilience::erasure::{self, ErasureIo, RETENTION_SECS};
use consilience_crdt::model::PatternId;
use consilience_crdt::model::codec::encode;
use consilience_crdt::replica::{Record, Storage};
use serde::Serialize;

use super::node::Node;
use super::{Canary, HOUR_SECS, History, PATTERNS, Result, SPACES, member_list, space};
use crate::cluster::pattern;
use crate::disk::Disk;
use crate::folder::Content;

/// The start of a canary, which is followed by four digits. The prefix is long enough not to occur
/// by chance. It is hashed with the events, so another text could change what a seed tests.
const PREFIX: &str = "marker:";
/// The rounds of syncing after which all nodes must be done.
const ROUNDS: usize = 6;

pub fn format_canary(canary: Canary) -> String {
    format!("{PREFIX}{canary:04}")
}

/// Returns the canaries in the encoding of a value.
pub fn canaries_in(value: &impl Serialize) -> BTreeSet<Canary> {
    canaries_in_bytes(&encode(value))
}

fn canaries_in_bytes(bytes: &[u8]) -> BTreeSet<Canary> {
    let parse = |window: &[u8]| {
        let digits = window.strip_prefix(PREFIX.as_bytes())?;
        str::from_utf8(digits).ok()?.parse().ok()
    };
    bytes.windows(PREFIX.len() + 4).filter_map(parse).collect()
}

/// Returns the canaries in a log. Staged states never reach the index unless they are merged, so
/// `with_staged` is false for what derived files can have.
pub fn canaries_in_log(disk: &Disk, with_staged: bool) -> io::Result<BTreeSet<Canary>> {
    let mut canaries = BTreeSet::new();
    for position in disk.log_start()..disk.log_end() {
        let (record, _) = disk.read(position)?;
        if with_staged || !matches!(*record, Record::Fetched(_) | Record::Contents(..)) {
            canaries.extend(canaries_in(&*record));
        }
    }
    Ok(canaries)
}

fn canaries_in_files(node: &Node) -> io::Result<BTreeSet<Canary>> {
    let mut canaries = node.derived.clone();
    let replicas = node.replicas.iter().filter(|(space, _)| !space.is_local());
    let dropped = node.dropped.iter().map(|(_, disk)| disk);
    for disk in replicas
        .map(|(_, replica)| replica.storage())
        .chain(dropped)
    {
        canaries.extend(canaries_in_log(disk, true)?);
    }
    Ok(canaries)
}

impl History {
    /// Checks that an idle node has nothing that is covered by a request whose events it has
    /// applied, or whose space it does not have.
    pub(super) fn check_node(&mut self, number: usize) -> Result<()> {
        let node = &mut self.nodes[number];
        let known: BTreeSet<PatternId> = erasure::current(node)?
            .into_iter()
            .map(|request| request.id)
            .collect();

        let canaries = canaries_in_files(node)?;
        for expected in self.erasures.iter().filter(|e| known.contains(&e.id)) {
            let is_applied = match node.replicas.get(&expected.space) {
                Some(replica) => replica.has_events(&expected.events)?,
                None => true,
            };
            if is_applied && let Some(canary) = expected.canaries.intersection(&canaries).next() {
                return Err(format!("node {number} has the erased canary {canary}").into());
            }
        }
        Ok(())
    }

    /// Brings all nodes back, lets them sync in one way, and checks the result.
    pub(super) fn check_final_state(&mut self) -> Result<()> {
        self.pulls.clear();
        for node in &mut self.nodes {
            node.is_offline = false;
            node.share()?;
            node.use_key(self.key);
        }

        let uses_network = self.random.percent(60);
        self.sync_all(uses_network)?;
        self.check_converged()?;
        if uses_network {
            self.check_member_list()?;
            self.check_later_writes()?;
        }

        // The second period covers the files that nodes replace after the first.
        for _ in 0..2 {
            self.pass_time(8 * 24 * HOUR_SECS);
            self.sync_all(false)?;
        }
        self.check_folder()?;
        if uses_network {
            self.check_expiry()?;
        }
        Ok(())
    }

    fn sync_all(&mut self, uses_network: bool) -> Result<()> {
        let mut previous = Vec::new();
        for _ in 0..ROUNDS {
            for node in 0..self.nodes.len() {
                if uses_network {
                    self.connect(node, 0)?;
                    self.connect(0, node)?;
                } else {
                    self.exchange(node, false)?;
                }
                self.idle(node)?;
            }

            let replicas = self.nodes.iter().flat_map(|node| node.replicas.values());
            let mut state: Vec<_> = replicas
                .map(|replica| replica.storage().log_end())
                .collect();
            state.extend(self.folder.iter().map(|file| file.shared.header.number));
            if state == previous {
                return Ok(());
            }
            previous = state;
        }
        Err("the nodes keep writing".into())
    }

    /// Checks that every erasure has reached every node, and that nothing else is gone.
    fn check_converged(&mut self) -> Result<()> {
        for (number, node) in self.nodes.iter().enumerate() {
            let canaries = canaries_in_files(node)?;
            for (space, replica) in node.replicas.iter().filter(|(space, _)| !space.is_local()) {
                if replica.root()? != self.nodes[0].replicas[space].root()? {
                    return Err(format!("node {number} did not converge in {space}").into());
                }

                let erasures = self.erasures.iter().filter(|e| e.space == *space);
                let mut erased = erasures.flat_map(|expected| &expected.canaries);
                if let Some(canary) = erased.find(|canary| canaries.contains(canary)) {
                    return Err(format!("node {number} never erases canary {canary}").into());
                }

                let mut live = BTreeSet::new();
                for key in replica.keys() {
                    live.extend(canaries_in(&replica.state(&key)?));
                }
                for (canary, written_to) in &self.surviving {
                    if written_to == space && !live.contains(canary) {
                        return Err(format!("node {number} has lost canary {canary}").into());
                    }
                }
            }
        }
        if self.nodes[0]
            .replicas
            .values()
            .any(|replica| !replica.forks().is_empty())
        {
            self.totals.count("histories with a fork");
        }
        Ok(())
    }

    /// Checks that the list stays short, and that all nodes have all requests.
    fn check_member_list(&mut self) -> Result<()> {
        let list = &self.nodes[0].replicas[&member_list(self.key)];
        let has_notice = |id: &PatternId| list.has(&list.key(id));
        let notices = self.erasures.iter().filter(|e| has_notice(&e.id)).count();
        if notices > Node::NOTICES_MAX {
            return Err(format!("the member list has {notices} notices").into());
        }
        if notices < self.erasures.len() {
            self.totals.count("histories with archived requests");
        }

        for (number, node) in self.nodes.iter_mut().enumerate() {
            if erasure::current(node)?.len() != self.erasures.len() {
                return Err(format!("node {number} is missing a request").into());
            }
        }
        Ok(())
    }

    /// Checks that writing the erased patterns again causes no rewrite, even through catch-ups.
    fn check_later_writes(&mut self) -> Result<()> {
        let before = self.rewrites();
        for _ in 0..4 {
            let space = space(self.random.below(SPACES));
            let pattern = pattern(self.random.below(PATTERNS));
            self.write(0, &space, pattern.clone())?;
            self.write(0, &space, pattern)?;
            if self.random.percent(30) {
                self.nodes[0].truncate(&space)?;
            }
        }

        self.sync_all(true)?;
        if self.rewrites() != before {
            return Err("a later write has caused a rewrite".into());
        }
        Ok(())
    }

    /// Checks that requests expire without a rewrite, and then leave no notice behind.
    fn check_expiry(&mut self) -> Result<()> {
        let before = self.rewrites();
        let requests = erasure::current(&mut self.nodes[0])?;
        let Some(oldest) = requests.iter().map(|request| request.at).min() else {
            return Ok(());
        };

        for pause in [oldest + RETENTION_SECS + 1 - self.now, RETENTION_SECS] {
            self.pass_time(pause);
            self.sync_all(true)?;
        }
        let list = &self.nodes[0].replicas[&member_list(self.key)];
        if requests
            .iter()
            .any(|request| list.has(&list.key(&request.id)))
        {
            return Err("the member list has an expired notice".into());
        }
        if self.rewrites() != before {
            return Err("an expiry has caused a rewrite".into());
        }
        Ok(())
    }

    fn rewrites(&self) -> usize {
        self.nodes.iter().map(|node| node.rewrites).sum()
    }

    fn check_folder(&self) -> Result<()> {
        let mut canaries = BTreeSet::new();
        for file in &self.folder {
            match &*file.shared.file {
                Content::Changes(batches) => canaries.extend(canaries_in_bytes(&batches.concat())),
                Content::Dump(dump) => canaries.extend(canaries_in(&dump.states)),
            }
        }

        let mut erased = self.erasures.iter().flat_map(|expected| &expected.canaries);
        match erased.find(|canary| canaries.contains(canary)) {
            Some(canary) => Err(format!("the folder has the erased canary {canary}").into()),
            None => Ok(()),
        }
    }
}
