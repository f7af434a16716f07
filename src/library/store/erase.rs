//! Erasing patterns from the disks of all nodes.
//!
//! An erasure removes the patterns, rewrites the local files, and asks every other node to rewrite
//! its files once it has applied the removals. `erasure.rs` has the protocol.

use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::{Duration, Instant};

use consilience_crdt::model::codec::key;
use consilience_crdt::model::{self, Change, EpisodeId, PatternId, SpaceName};

use super::handle::Store;
use super::space::{Space, parse_ids, timestamped};
use super::transport::Versions;
use crate::erasure::{ALL_PATTERNS, Erasure, KEYS_MAX, PATTERNS_MAX, REMOVAL_BATCH};
use crate::error::{Error, ErrorKind, ErrorReason, Result};
use crate::keys::Keyring;
use crate::platform::environment;
use crate::process::ErasedNode;
use crate::process::{Call, NetworkCall};
use crate::tombstone::{
    Erased, ErasedHeader, Extent, NewMark, SharedEpisodes, Tombstone, is_sentinel,
};
use crate::writer::{Removed, milliseconds, random};

/// How often [`Space::erase`] polls for nodes that have finished.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a node gets to connect before it counts as away. This one may have only just started.
const DIAL_TIME: Duration = Duration::from_secs(1);
/// How often [`Space::erase_all`] starts, if writes keep arriving.
const ATTEMPTS_MAX: usize = 3;

/// Methods for passing erase requests to other nodes over a custom transport.
#[doc(hidden)]
impl Store {
    /// Returns the erase requests of the last 90 days from any node. Every node should receive
    /// them.
    pub fn erasures(&self) -> Result<Vec<Erasure>> {
        self.call(&Call::erasures())
    }

    /// Adds erase requests from other nodes. Ignores duplicates, and requests too old to be listed
    /// by [`Store::erasures`].
    pub fn add_erasures(&self, requests: Vec<Erasure>) -> Result<()> {
        self.call(&Call::add_erasures(requests))
    }

    /// Carries out the erase requests whose removals this node has applied. Returns `true` if any
    /// request is still pending. The store also does this by itself, in the background.
    ///
    /// Rewriting the files is expensive, so after a rewrite, calls do nothing for ten times as long
    /// as it took.
    pub fn erase_due(&self) -> Result<bool> {
        self.call(&Call::erase_due())
    }
}

impl Space {
    /// Removes patterns and erases them from the disks of all nodes, for example because they
    /// contain a password.
    ///
    /// A node whose log has a record of the patterns rewrites the log, which drops the
    /// [history](crate::Inspector::history) of all its patterns. If engines write to the space, so
    /// does a node whose log has any removal from that space. Every node rebuilds its indexes.
    ///
    /// The local erasure always runs to completion. The call then waits up to `timeout` for the
    /// other connected nodes. Offline nodes erase the patterns when they reconnect. Returns the
    /// known nodes, or only this node if the store has never been connected or the space is not
    /// replicated. On a copy that has not been [released](crate::Cluster::release), the call fails
    /// and changes nothing.
    ///
    /// If this node has no [trace](crate::Inspector::has_traces) of an id, the call does all of
    /// this and then fails with [`ErrorKind::NotFound`], because the id or the space may be wrong.
    /// Repeating an erasure that has found its patterns succeeds.
    ///
    /// If another node wrote to a pattern manually and concurrently with the removal, the pattern
    /// reappears with that write and the call returns immediately; check with [`Space::get`].
    /// Backups are not erased, but a [restore](Store::restore) leaves the patterns out.
    ///
    /// The space keeps salted hashes of the patterns' ids for good. If it has had a feed, it also
    /// keeps those of their episodes, which engines never add to a pattern again. Other episodes
    /// can still rebuild the meaning: see [`Trash::remove_forever`](crate::Trash::remove_forever),
    /// which an erasure ends.
    pub fn erase<P: AsRef<str>>(
        &self,
        patterns: impl IntoIterator<Item = P>,
        timeout: Duration,
    ) -> Result<Vec<ErasedNode>> {
        let (ids, miss) = self.inspect().find_to_erase(patterns)?;
        let nodes = self.erase_any(ids, timeout)?;
        miss.map_or(Ok(nodes), Err)
    }

    /// Like [`Space::erase`], but takes the ids literally and accepts unknown ones.
    #[doc(hidden)]
    pub fn erase_any<P: AsRef<str>>(
        &self,
        patterns: impl IntoIterator<Item = P>,
        timeout: Duration,
    ) -> Result<Vec<ErasedNode>> {
        let ids = self.with_continuations(parse_ids(patterns)?)?;
        if ids.is_empty() {
            return Ok(Vec::new());
        }
        self.erase_extent(&ids, Extent::Patterns, timeout)
    }

    /// Like [`Space::erase_any`], but also erases everything that was removed from the other
    /// patterns of the space, such as the old text of a corrected one. `patterns` may be empty, and
    /// their number is not limited.
    ///
    /// The request does not name the patterns, because their keys are unsalted hashes of their ids.
    /// Every node that has the space therefore drops its history.
    #[doc(hidden)]
    pub fn erase_with_history<P: AsRef<str>>(
        &self,
        patterns: impl IntoIterator<Item = P>,
        timeout: Duration,
    ) -> Result<Vec<ErasedNode>> {
        let ids = self.with_continuations(parse_ids(patterns)?)?;
        self.erase_extent(&ids, Extent::History, timeout)
    }

    /// See [`Maintenance::erase_space`](crate::Maintenance::erase_space).
    pub(super) fn erase_all(&self, timeout: Duration) -> Result<Vec<ErasedNode>> {
        self.store.cluster().check_released()?;
        let is_vacant = || self.call(Call::is_vacant);
        if is_vacant()? && self.replication().versions()? == Versions::default() {
            let message = format!(
                "space \"{}\" has never held anything on this node",
                self.name
            );
            return Err(Error::new(ErrorKind::NotFound, message));
        }

        let mut nodes = Vec::new();
        let mut remaining = timeout;
        for _ in 0..ATTEMPTS_MAX {
            self.remove_everything()?;
            let versions = self.versions_with_tombstones()?;
            let keys =
                Erasure::keys_for_whole(&self.name, versions.iter().map(|(_, each)| &each.0));
            let mut erasure = Erasure::new(keys)?;
            for (space, versions) in &versions {
                erasure.add_events(space, &model::Versions::default(), &versions.0);
            }
            let requests = self.submit(erasure)?;

            let start = Instant::now();
            let was_vacant = is_vacant()?;
            let is_outdated = || Ok(!was_vacant || self.versions_with_tombstones()? != versions);
            nodes = self.wait_for_nodes(&requests, remaining, is_outdated)?;
            if !is_outdated()? {
                return Ok(nodes);
            }
            remaining = remaining.saturating_sub(start.elapsed());
        }

        // Any node may have received what is left here.
        for node in &mut nodes {
            node.is_done = false;
        }
        Ok(nodes)
    }

    /// See [`Maintenance::erase_episodes`](crate::Maintenance::erase_episodes). Also returns
    /// whether the space cited any of the episodes, or had deleted one before.
    pub(crate) fn erase_episodes(
        &self,
        episodes: BTreeSet<EpisodeId>,
        timeout: Duration,
    ) -> Result<(Vec<ErasedNode>, bool)> {
        self.store.cluster().check_released()?;
        self.store.space(&self.name)?;
        let tombstones = self.tombstone_index()?;
        let is_recorded = |entry: &Tombstone| {
            !entry.removed.is_disjoint(&episodes) || !entry.reported.is_disjoint(&episodes)
        };
        let names = episodes.iter().map(ToString::to_string).collect();
        let is_known = episodes.iter().any(|id| tombstones.erased().contains(id))
            || tombstones
                .all()
                .iter()
                .any(|each| is_recorded(&each.record))
            || !self.deleted_among(names)?.is_empty();

        let before = self.replication().versions()?;
        let maintenance = self.store.maintenance();
        maintenance.retract_episodes(&self.name, episodes)?;
        let was_cited = self.replication().versions()? != before;
        Ok((self.erase_deleted(timeout)?, is_known || was_cited))
    }

    /// Erases the bytes of the episodes that were deleted so far.
    fn erase_deleted(&self, timeout: Duration) -> Result<Vec<ErasedNode>> {
        let mut erasure = Erasure::new(Erasure::keys_for_deleted(&self.name))?;
        for (space, versions) in self.versions_with_tombstones()? {
            erasure.add_events(&space, &model::Versions::default(), &versions.0);
        }
        let requests = self.carry_out(erasure);
        let requests = requests
            .map_err(|error| error.context("the episodes are deleted, but not erased yet"))?;
        self.wait_for_nodes(&requests, timeout, || Ok(false))
    }

    /// Removes all patterns and tombstones.
    fn remove_everything(&self) -> Result<()> {
        let (mark, _) = self.begin_mark(&BTreeSet::new(), Extent::Space)?;
        let tombstones = self.tombstone_space();
        tombstones.call(Call::create_space)?;

        let mut ids = BTreeSet::from_iter(self.readable().inspect().ids()?);
        let removed = tombstones.readable().inspect().ids()?;
        ids.extend(removed.into_iter().filter(|id| !is_sentinel(id)));
        // The erasure also binds the engines that have yet to make their first report.
        self.record_erased_episodes(&ids)?;

        // The time also covers the episodes that no pattern and no tombstone has recorded.
        let header = ErasedHeader::read(tombstones.find(ErasedHeader::ID)?.as_ref());
        let now = milliseconds(environment::now());
        let cluster = Keyring::of(self.store.access().folder().as_deref()).cluster_id();
        let origin = mark.map(|mark| mark.of_space_at(now, cluster));
        let updates = origin.into_iter().chain(header.erase_space(now)?);
        tombstones.change_all(timestamped(updates))?;

        self.remove_with_tombstones(&ids, REMOVAL_BATCH, None)?;
        self.complete_mark(mark)
    }

    /// Begins the mark of an erasure. Returns the value that completes it, and whether the space
    /// tracks removals. The store's own spaces get no marks.
    fn begin_mark(
        &self,
        ids: &BTreeSet<PatternId>,
        extent: Extent,
    ) -> Result<(Option<NewMark>, bool)> {
        if self.name.is_internal() {
            return Ok((None, false));
        }
        let mut mark = NewMark {
            nonce: random()?,
            extent,
            is_complete: false,
        };
        // The removals add any further ids.
        let ids = ids.iter().take(PATTERNS_MAX).cloned().collect();
        let is_tracked = self.call(|space| Call::mark(space, mark, ids))?;
        mark.is_complete = true;
        Ok((Some(mark), is_tracked))
    }

    /// Completes a mark that no removal has completed.
    fn complete_mark(&self, mark: Option<NewMark>) -> Result<()> {
        match mark {
            Some(mark) => self
                .call(|space| Call::mark(space, mark, Vec::new()))
                .map(drop),
            None => Ok(()),
        }
    }

    /// Removes patterns and their tombstones, and counts both. Each batch is one commit, so an
    /// interrupted erasure leaves no active tombstone, which would suppress later evidence.
    fn remove_with_tombstones(
        &self,
        ids: &BTreeSet<PatternId>,
        batch: usize,
        mark: Option<NewMark>,
    ) -> Result<Removed> {
        let mut totals = [0; 2];
        for ids in Vec::from_iter(ids).chunks(batch) {
            let removals = timestamped(ids.iter().copied().cloned().map(Change::Remove));
            let counts = self.call(|space| Call::remove_with_tombstones(space, removals, mark))?;
            totals = [totals[0] + counts[0], totals[1] + counts[1]];
        }
        Ok(totals)
    }

    fn versions_with_tombstones(&self) -> Result<Vec<(SpaceName, Versions)>> {
        let tombstones = self.replication().tombstones()?;
        let spaces = [self].into_iter().chain(&tombstones);
        spaces
            .map(|space| Ok((space.name.clone(), space.replication().versions()?)))
            .collect()
    }

    fn erase_extent(
        &self,
        ids: &BTreeSet<PatternId>,
        extent: Extent,
        timeout: Duration,
    ) -> Result<Vec<ErasedNode>> {
        self.store.cluster().check_released()?;
        if extent == Extent::Patterns && ids.len() > PATTERNS_MAX {
            let message = format!(
                "cannot erase {} patterns at once (at most {PATTERNS_MAX} allowed)",
                ids.len()
            );
            return Err(Error::new(ErrorKind::Invalid, message));
        }

        let (mark, is_tracked) = self.begin_mark(ids, extent)?;
        let has_episodes = is_tracked && self.record_erased_episodes(ids)?;
        if ids.is_empty() {
            self.complete_mark(mark)?;
        }
        let mut erasure = self.remove_to_erase(ids, extent, mark)?;
        if extent == Extent::History {
            erasure.keys = vec![ALL_PATTERNS];
        } else if has_episodes
            && erasure.keys.len() < KEYS_MAX
            && self.replication().versions()?.has_engine_writes()
        {
            // Another engine may have quoted them under another id, which only a log still shows.
            erasure.keys.insert(0, ALL_PATTERNS);
        }

        let requests = self.submit(erasure)?;
        self.wait_for_nodes(&requests, timeout, || self.has_any(ids))
    }

    /// Whether the log of the tombstones is damaged, so that healthy nodes do not merge them.
    fn has_damaged_tombstones(&self) -> Result<bool> {
        self.tombstone_space().call(Call::has_damaged_log)
    }

    /// Fails if healthy nodes may refuse the records of what this node has just deleted.
    pub(crate) fn check_removals_leave(&self) -> Result<()> {
        if !self.has_damaged_tombstones()? {
            return Ok(());
        }
        let why = "its log is damaged, so repeat the deletion on a healthy node";
        Err(Error::deleted_only_here(ErrorKind::Damaged, why))
    }

    /// Waits until the connected nodes have completed the requests, or until `has_reappeared` finds
    /// that a concurrent write has brought a pattern back.
    fn wait_for_nodes(
        &self,
        requests: &[String],
        timeout: Duration,
        has_reappeared: impl Fn() -> Result<bool>,
    ) -> Result<Vec<ErasedNode>> {
        if self.call(Call::has_damaged_log)? || self.has_damaged_tombstones()? {
            let message = format!(
                "space \"{}\" has lost patterns, so this erasure may stay on this node or be undone: \
                 repeat it on a healthy node, or finish `consilience repair` here and erase again",
                self.name
            );
            let error = Error::new(ErrorKind::Damaged, message);
            return Err(error.with_reason(ErrorReason::DeletedOnlyHere));
        }
        let strays = self.store.maintenance().stray_files()?;
        if let Some(first) = strays.first() {
            tracing::warn!(
                "the erasure is unfinished until the stray log files are deleted, such as {first}"
            );
        }
        if requests.is_empty() {
            return Ok(vec![ErasedNode {
                is_done: strays.is_empty(),
                ..ErasedNode::only()
            }]);
        }

        let start = Instant::now();
        let deadline = start.checked_add(timeout);
        loop {
            let nodes = self
                .progress(requests)
                .map_err(|error| match error.kind() {
                    ErrorKind::NotConnected => error
                        .context("erased only on this node")
                        .with_reason(ErrorReason::DeletedOnlyHere),
                    _ => error,
                })?;
            let is_away = |node: &ErasedNode| !node.is_connected && start.elapsed() >= DIAL_TIME;
            // This node is the first. With stray files, waiting for it would not help.
            let mut awaited = nodes.iter().skip(usize::from(!strays.is_empty()));
            let is_complete = awaited.all(|node| node.is_done || is_away(node));
            let timed_out = deadline.is_some_and(|deadline| Instant::now() >= deadline);
            if is_complete || timed_out || has_reappeared()? {
                return Ok(nodes);
            }
            sleep(POLL_INTERVAL);
        }
    }

    /// Keeps feeds from storing the episodes of these patterns and of their tombstones again.
    /// Returns whether there are any.
    fn record_erased_episodes(&self, ids: &BTreeSet<PatternId>) -> Result<bool> {
        let tombstones = self.tombstone_space();
        let index = self.tombstone_index()?;
        let mut episodes = BTreeSet::new();
        let mut with_erased_embedding = Vec::new();
        for id in ids {
            let mut has_embedding = false;
            match self.find(id) {
                Ok(Some(pattern)) => {
                    has_embedding = pattern.embedding.is_some();
                    episodes.extend(pattern.episodes);
                }
                Err(error) if error.kind() != ErrorKind::Damaged => return Err(error),
                _ => {}
            }
            if let Some(position) = index.position(id) {
                let tombstone = &index.all()[position];
                has_embedding |= tombstone.pattern.embedding.is_some();
                episodes.extend(tombstone.record.episodes_to_erase());
            }
            if has_embedding && index.is_by_meaning() {
                with_erased_embedding.push(id);
            }
        }
        if episodes.is_empty() {
            return Ok(false);
        }

        let others = self.shared_episodes(index.erased(), ids, &episodes)?;
        // A whole batch could be too large for another process.
        for update in
            index
                .erased()
                .updates(ids, &episodes, &others, &with_erased_embedding, random()?)?
        {
            tombstones.change(update)?;
        }
        Ok(true)
    }

    /// Finds what other patterns share with `ids`, whose `episodes` are about to be erased.
    fn shared_episodes(
        &self,
        erased: &Erased,
        ids: &BTreeSet<PatternId>,
        episodes: &BTreeSet<EpisodeId>,
    ) -> Result<Vec<SharedEpisodes>> {
        let mut others = Vec::new();
        for pattern in &self.readable() {
            let pattern = pattern?;
            if !ids.contains(&pattern.id) && erased.needs_exemption(&pattern, episodes) {
                others.push(pattern);
            }
        }
        if others.is_empty() {
            return Ok(Vec::new());
        }

        // The user cannot have chosen to keep an episode that is hidden.
        let overrides = self.overrides(&others)?;
        let shared = others.into_iter().map(|pattern| {
            let shown = match overrides.get(&pattern.id) {
                Some(replacement) => replacement.as_deref(),
                None => Some(&pattern),
            };
            erased.shared(&pattern, shown, episodes)
        });
        Ok(shared.collect())
    }

    /// Removes patterns and their tombstones. Returns a request with their keys and those events.
    fn remove_to_erase(
        &self,
        ids: &BTreeSet<PatternId>,
        extent: Extent,
        mark: Option<NewMark>,
    ) -> Result<Erasure> {
        let mut earlier = self.versions_with_tombstones()?.into_iter();
        // A feed may have started a continuation since `ids` were listed.
        let current = self.with_continuations(ids.clone())?;
        let counts = self.remove_with_tombstones(&current, PATTERNS_MAX, mark)?;

        let mut erasure = Erasure::new(Vec::new())?;
        for ((space, after), removed) in self.versions_with_tombstones()?.into_iter().zip(counts) {
            let before = match earlier.next() {
                Some((_, before)) if removed == ids.len() && extent == Extent::Patterns => before,
                // The events of earlier removals are unknown, so a request that covers any depends
                // on this node's whole version vector.
                _ => Versions::default(),
            };
            erasure.add_events(&space, &before.0, &after.0);
            erasure
                .keys
                .extend(ids.iter().map(|id| key(space.as_str(), id)));
        }
        Ok(erasure)
    }

    /// Carries out a request on this node. Returns the ids under which other nodes receive it,
    /// which is none if the store has never been connected or the space is not replicated.
    fn submit(&self, erasure: Erasure) -> Result<Vec<String>> {
        self.carry_out(erasure)
            .map_err(|error| error.context("the patterns are removed, but not erased yet"))
    }

    fn carry_out(&self, mut erasure: Erasure) -> Result<Vec<String>> {
        let store = &self.store;
        // The settings are replicated, under a name like that of a tombstone space.
        if self.name.is_local() && !self.name.is_of_removed() {
            store.call(&Call::erase_private(erasure))?;
            return Ok(Vec::new());
        }

        let others = erasure.split_off_excess()?;
        store.check_mode()?;
        store.access().erase(erasure, others)
    }

    /// Lists the known nodes. A node is done if it has completed all of these requests.
    fn progress(&self, requests: &[String]) -> Result<Vec<ErasedNode>> {
        let mut nodes: Vec<ErasedNode> = Vec::new();
        let mut unfinished = BTreeSet::new();
        for request in requests {
            nodes = self.store.network(&NetworkCall::erased(request.clone()))?;
            let waiting = nodes.iter().filter(|node| !node.is_done);
            unfinished.extend(waiting.map(|node| node.id.clone()));
        }
        for node in &mut nodes {
            node.is_done = !unfinished.contains(&node.id);
        }
        Ok(nodes)
    }

    fn has_any(&self, ids: &BTreeSet<PatternId>) -> Result<bool> {
        for id in ids {
            match self.find(id) {
                Ok(None) => {}
                Err(error) if error.kind() != ErrorKind::Damaged => return Err(error),
                _ => return Ok(true),
            }
        }
        Ok(false)
    }
}
