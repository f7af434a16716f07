//! [`Tenant`]: the reports and beliefs of one space of a host.

mod deletions;

use std::collections::{BTreeSet, BinaryHeap};
use std::fmt;
use std::sync::Arc;
use std::time::SystemTime;

use consilience_crdt::model::{EpisodeId, PatternId, SpaceName};
use twox_hash::XxHash64;

use super::caches::Caches;
use super::shared::Shared;
use crate::beliefs::{BeliefCache, BeliefSummary};
use crate::error::{ErrorKind, Result};
use crate::feed::{Report, with_suffix};
use crate::search::Keywords;
use crate::store::{BeliefHit, Observation, Space};
use crate::tombstone::Tombstones;
use crate::writer::unless_dropped;

/// The hexadecimal digits of the hash in the id of a pattern.
const SUFFIX_DIGITS: usize = 8;

/// The replicated beliefs of one tenant. Returned by [`Host::tenant`](crate::Host::tenant).
///
/// Reports and deletions wait until their changes are durable, and only erasures wait for a peer.
/// The other methods read memory, after loading the patterns that have changed since the last call.
/// They change no data, and take no lock that is held across a commit.
///
/// A read can still wait for a write to the disk in these cases:
///
/// - A large sync is being merged, and this node has written since the merge began.
/// - The read meets damage or an I/O error, which may take a rebuild of the index.
/// - The search index of a large tenant outgrows its 16 MiB of memory, and is written to a file.
/// - The read needs a page of the index that sled has evicted, and has yet to write.
///
/// A deleted episode is gone as soon as its deletion is stored here. After the erasure of its space
/// on another node, a tenant has no beliefs until a background thread has applied that.
///
/// The tenants of a host share 64 MB of memory for their beliefs. One that has not been used for
/// long is evicted, unless a report is unsaved. The next call loads its beliefs from the disk, and
/// **lists none if that fails.** Until then, the metrics keep their last counts of its beliefs and
/// conflicts.
///
/// A tenant that was dropped from this node has no beliefs, ignores reports and refuses deletions
/// until it is added again. Clones are cheap.
#[derive(Clone)]
pub struct Tenant {
    caches: Arc<Caches>,
    shared: Arc<Shared>,
}

impl fmt::Debug for Tenant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Tenant")
            .field("name", &self.name())
            .finish_non_exhaustive()
    }
}

impl Tenant {
    pub(super) fn open(name: &SpaceName, shared: Arc<Shared>) -> Result<Self> {
        let caches = shared.tenants.open(name)?;
        Ok(Self { caches, shared })
    }

    /// Returns the name of the tenant, which is that of its space.
    pub fn name(&self) -> &str {
        self.caches.space.name()
    }

    /// Stores what is new in a consolidation run, which may repeat the engine's entire state.
    ///
    /// Each pattern is [matched by its vector](crate::Feed::by_meaning). One with a new meaning is
    /// stored under its id followed by `~` and a hash of the vector, so two nodes that give one id
    /// to different meanings keep both.
    ///
    /// `episode` returns the time and the words of an episode, if the server still has it. The
    /// time keeps old episodes from restoring a removed belief. The words are ignored unless
    /// [`quote_episodes`](crate::ConnectionSettings::quote_episodes) is set.
    ///
    /// Failures are also logged and counted in the metrics. A run that could not be stored is
    /// [listed from memory and retried](crate::CachedFeed::report), unless the tenant has no space
    /// yet.
    pub fn report(
        &self,
        run: impl IntoIterator<Item = Observation, IntoIter: Clone>,
        episode: impl Fn(&str) -> Option<(SystemTime, String)>,
    ) -> Result<Report> {
        self.write(|| {
            // If the tombstones cannot be read, the report fails too, and counts that.
            let read = |_: &_, cache: &mut BeliefCache| cache.filter.tombstones();
            let tombstones = self.caches.space.with_beliefs(read).unwrap_or_default();
            let complete = |found| self.complete(found, &episode, &tombstones);
            let run = run.into_iter().map(complete);
            let report = self.caches.feed.report(run, || {});
            Ok(unless_dropped(report)?.unwrap_or_default())
        })
    }

    /// Returns the beliefs of all nodes that cite any episode, in order of id.
    ///
    /// Do not substitute the engine's own patterns for an empty result, because they include those
    /// that were removed. A new store with configured peers has no beliefs until its first sync.
    /// If the store cannot be read, this logs and counts the error, and returns the last result
    /// that is still in memory. [`try_beliefs`](Self::try_beliefs) fails in both cases.
    pub fn beliefs(&self) -> Arc<[Arc<BeliefSummary>]> {
        self.using(|caches| caches.feed.current().0.with_episodes.clone())
    }

    /// Like [`beliefs`](Self::beliefs), but an empty list means that there are none. Serve an error
    /// with HTTP status 503, and without its message, which can name a path.
    ///
    /// Fails with [`ErrorKind::Busy`] while this node does not know which beliefs were removed, as
    /// before its first sync, and with [`ErrorKind::Closed`] if the tenant was dropped from it. Any
    /// other error means that the store cannot be read, or has lost patterns of the tenant.
    pub fn try_beliefs(&self) -> Result<Arc<[Arc<BeliefSummary>]>> {
        self.using(|caches| Ok(caches.feed.complete()?.with_episodes.clone()))
    }

    /// Returns the one of [`beliefs`](Self::beliefs) that has this id, or had it before a merge.
    pub fn belief(&self, id: &str) -> Option<Arc<BeliefSummary>> {
        let beliefs = self.beliefs();
        let find = |id: &str| {
            let index = beliefs.binary_search_by(|belief| belief.id().cmp(id));
            Some(beliefs[index.ok()?].clone())
        };
        find(id).or_else(|| {
            let stored = self.read(Space::summaries).ok()?;
            find(stored.get(id)?.id())
        })
    }

    /// Returns the time of the latest report: see [`crate::FeedSnapshot::updated_at`].
    pub fn updated_at(&self) -> SystemTime {
        self.using(|caches| caches.feed.current().1)
    }

    /// Returns up to `limit` beliefs that match the words of `text`, best first. Without
    /// [quotes](crate::ConnectionSettings::quote_episodes), a belief has only the words that the
    /// engine has given it.
    ///
    /// Only the words count, and the first call indexes them in memory. A tenant with more than
    /// 1,024 patterns uses [the index of its space](crate::QueryBuilder::text) instead, in which
    /// small beliefs that share an episode raise each other's score.
    ///
    /// A failure to read the store is also logged and counted in the metrics.
    pub fn recall_text(&self, text: &str, limit: usize) -> Result<Vec<BeliefHit>> {
        let keywords = Keywords::new(text);
        let is_match =
            |belief: &BeliefSummary| is_served(belief) && !matches_only_id(&keywords, belief);
        self.read(|space| {
            let beliefs = space.inspect().belief_summaries()?;
            let Some(index) = beliefs.word_index()? else {
                let query = space.query().text(text).limit(limit);
                return query.beliefs_where(&is_match);
            };

            let mut seen = BTreeSet::new();
            let matches = index.matches(text)?.into_iter();
            let hits = matches.filter_map(|(id, score)| {
                let belief = beliefs.get(id.as_str())?;
                let is_hit = seen.insert(belief.id()) && is_match(belief);
                let belief = is_hit.then(|| belief.clone())?;
                Some(BeliefHit { belief, score })
            });
            Ok(hits.take(limit).collect())
        })
    }

    /// Returns up to `limit` beliefs whose cosine similarity to `vector` is at least `threshold`,
    /// best first. Fails if the beliefs have embeddings, but none as long as `vector`. A failure to
    /// read the store is also logged and counted in the metrics.
    pub fn recall_vector(
        &self,
        vector: &[f32],
        threshold: f32,
        limit: usize,
    ) -> Result<Vec<BeliefHit>> {
        let mut hits = self.read(|space| {
            let query = space.query().vector(vector).limit(limit);
            query.beliefs_where(&is_served)
        })?;
        hits.retain(|hit| hit.score >= threshold);
        Ok(hits)
    }

    /// Does now what the host's background thread would do for this tenant.
    #[cfg(feature = "internals")]
    #[doc(hidden)]
    pub fn catch_up(&self) {
        self.caches.feed.catch_up();
    }

    /// Evicts the tenant.
    #[cfg(feature = "internals")]
    #[doc(hidden)]
    pub fn release(&self) {
        self.caches.feed.release();
    }

    /// Runs `call`, and then charges what it has loaded to the budget of the host.
    fn using<T>(&self, call: impl FnOnce(&Caches) -> T) -> T {
        let result = call(&self.caches);
        self.shared.tenants.budget.charge(&self.caches);
        result
    }

    /// Runs a write, and leaves the rest to the upkeep if it fails.
    fn write<T>(&self, write: impl FnOnce() -> Result<T>) -> Result<T> {
        let result = self.using(|_| self.shared.write(write));
        self.shared.tenants.visit_soon(&self.caches.space.name);
        result
    }

    /// Adds the times of the episodes, a quote, and the suffix of the id.
    fn complete(
        &self,
        mut found: Observation,
        episode: &dyn Fn(&str) -> Option<(SystemTime, String)>,
        tombstones: &Tombstones,
    ) -> Observation {
        let needs_quote = self.shared.quotes_episodes && found.text.is_none();
        let is_excluded =
            |id| matches!(EpisodeId::new(id), Ok(id) if tombstones.erased.excludes(&id));
        let mut quotes = Vec::new();
        for id in &found.episodes {
            let Some((time, words)) = episode(id) else {
                continue;
            };
            found.episode_times.push((id.clone(), time));
            if needs_quote && !is_excluded(id) {
                quotes.push((time, id.clone(), words));
            }
        }
        // A removed belief returns with only its newest episodes.
        let mut quotes = BinaryHeap::from(quotes);
        let is_kept = |(_, id, _): &(_, String, _)| {
            let deleted = || self.caches.space.passive().deleted_among(vec![id.clone()]);
            !tombstones.has_deletions() || matches!(deleted(), Ok(deleted) if deleted.is_empty())
        };
        if let Some((_, id, words)) = std::iter::from_fn(|| quotes.pop()).find(is_kept) {
            found = found.quote(id, words);
        }

        // An earlier adapter's pattern was removed under the engine's own id.
        if let Some(vector) = &found.embedding
            && let Ok(id) = PatternId::new(&found.pattern)
            && !tombstones.is_removed(&id)
        {
            let hash = format!(
                "{:016x}",
                XxHash64::oneshot(0, bytemuck::cast_slice(vector))
            );
            found.pattern = with_suffix(&found.pattern, &hash[..SUFFIX_DIGITS]);
            // The label of an embedding defaults to the id.
            found.label.get_or_insert_with(|| found.pattern.clone());
        }
        found
    }

    /// Runs `read`, and logs and counts a failure of the store. Returns the default value if the
    /// space is missing or dropped.
    fn read<T: Default>(&self, read: impl FnOnce(&Space) -> Result<T>) -> Result<T> {
        let space = &self.caches.space;
        let result = match space.exists() {
            Ok(true) => unless_dropped(self.using(|_| read(space))),
            missing => missing.map(|_| None),
        };
        if let Err(error) = &result
            && error.kind() != ErrorKind::Invalid
        {
            tracing::error!(space = %space.name, %error, "cannot read the beliefs");
            space
                .store
                .count(&space.name, |counters| counters.read_failures += 1);
        }
        Ok(result?.unwrap_or_default())
    }
}

fn is_served(belief: &BeliefSummary) -> bool {
    belief.episode_count > 0
}

/// Whether a search has found a belief only by a word of its id, such as `pattern`.
fn matches_only_id(keywords: &Keywords, belief: &BeliefSummary) -> bool {
    let is_in = |text: &str| !keywords.found_in(text).is_empty();
    let mut is_in_id = false;
    for member in &belief.members {
        let id = member.id.as_str();
        let label = member.label.as_ref().map_or(id, |label| label.as_str());
        // A pattern can take over the description, and thus the label, of one with another id.
        let is_label_an_id = label == id || has_suffix(label);
        if is_in(label) && !is_label_an_id || member.texts().any(|text| is_in(text.as_str())) {
            return false;
        }
        is_in_id |= is_in(id) || is_in(label);
    }
    is_in_id
}

/// Whether `label` ends like the id of a reported pattern.
fn has_suffix(label: &str) -> bool {
    matches!(label.rsplit_once('~'), Some((_, hash))
        if hash.len() == SUFFIX_DIGITS && hash.bytes().all(|digit| digit.is_ascii_hexdigit()))
}
