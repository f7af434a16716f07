//! Deleted episodes, which nothing in their space may cite or quote.
//!
//! An erased episode only binds engines, and spares the other patterns that already show it. A
//! deleted one is erased too, and is also retracted from every pattern and tombstone, whoever wrote
//! it there and when. `deletion/retractor.rs` does that.

use std::collections::BTreeSet;

use consilience_crdt::model::{
    Change, Entries, EpisodeId, Invalid, Pattern, PatternId, Planned, Quote, Text, Versions,
};
use itertools::Itertools;

use super::content::UPDATE_SIZE;
use super::erased::Erased;
use super::marker::{
    ERASED_PREFIX, Marker, Unsalted, id_digest, is_marker, is_sentinel, placeholder, to_episodes,
};

/// The deletions and erasures of a whole space, as one small sentinel summarizes them.
#[derive(Clone, Default)]
pub struct ErasedHeader {
    /// Whether any episode was deleted.
    pub has_deletions: bool,
    /// The times of the latest erasures of the whole space. Several are concurrent.
    times: BTreeSet<u64>,
}

impl ErasedHeader {
    /// The id of the sentinel, with which those of all sentinels of erased episodes start.
    pub const ID: &str = ERASED_PREFIX;

    /// Decodes the sentinel, which may not exist.
    pub fn read(sentinel: Option<&Pattern>) -> Self {
        let mut header = Self::default();
        let episodes = sentinel.iter().flat_map(|sentinel| &sentinel.episodes);
        for marker in episodes.filter_map(Marker::parse) {
            match marker {
                Marker::HasDeletions => header.has_deletions = true,
                Marker::SpaceErasedAt(time) => header.times.extend([time]),
                _ => {}
            }
        }
        header
    }

    /// When the whole space was last erased, by the clock of the erasing node.
    pub fn erased_at(&self) -> Option<u64> {
        self.times.last().copied()
    }

    /// Whether the sentinel with these entries records an erasure of the whole space that a replica
    /// of the tombstones at `versions` has not seen.
    pub fn has_erasure_after(entries: &Entries, versions: &Versions) -> bool {
        let unseen = entries
            .iter()
            .filter(|(dot, _)| versions.get(&dot.actor) < dot.counter);
        let episodes = unseen.flat_map(|(_, entry)| &entry.episodes);
        let mut markers = episodes.filter_map(Marker::parse);
        markers.any(|marker| matches!(marker, Marker::SpaceErasedAt(_)))
    }

    /// Returns the updates that replace that time, even if a wrong clock has put it after `now`.
    pub fn erase_space(&self, now: u64) -> Result<[Change; 2], Invalid> {
        let id = PatternId::new(Self::ID)?;
        let others = self.times.iter().copied().filter(|time| *time != now);
        Ok([
            Change::CiteMissing(
                id.clone(),
                [Marker::SpaceErasedAt(now).to_episode()?].into(),
            ),
            Change::Retract(id, to_episodes(others.map(Marker::SpaceErasedAt)).collect()),
        ])
    }
}

/// The parts of a pattern or a tombstone that come from deleted episodes.
#[derive(Default)]
pub struct Retraction {
    /// The episodes and markers to remove.
    pub episodes: BTreeSet<EpisodeId>,
    /// The quotes to remove.
    pub texts: Vec<Text>,
    /// What takes the place of a tombstone's old evidence. With less of it, the removed pattern
    /// would return sooner.
    pub placeholders: BTreeSet<EpisodeId>,
}

impl Retraction {
    /// Returns the episodes and markers that [`Retraction::plans`] looks for in the entries.
    pub fn sought(&self) -> BTreeSet<EpisodeId> {
        let mut sought = self.episodes.clone();
        if !self.placeholders.is_empty() {
            sought.extend(Marker::Tracked.to_episode());
        }
        sought
    }

    /// Plans the events that apply the retraction to the pattern `id`, which has these `entries`.
    ///
    /// The placeholders come first, so that no node sees less old evidence in between. They are not
    /// subject to the episode limit, because a full tombstone must keep its verdict.
    /// Each event repeats a marker, as in [`cite_old_evidence`](super::content::cite_old_evidence).
    pub fn plans(&self, id: &PatternId, entries: &Entries) -> Vec<Planned> {
        let removal = Planned::retract(id, entries, &self.episodes, &self.texts);
        if removal.removes.is_empty() {
            return Vec::new();
        }

        let mut plans = Vec::new();
        let tracked = to_episodes([Marker::Tracked]).find(|marker| {
            entries
                .iter()
                .any(|(_, entry)| entry.episodes.contains(marker))
        });
        for chunk in &self.placeholders.iter().chunks(UPDATE_SIZE - 1) {
            let mut plan = Planned::default();
            plan.writes.episodes = chunk.chain(&tracked).cloned().collect();
            plans.push(plan);
        }
        plans.push(removal);
        plans
    }
}

/// The deletions that a reader has yet to apply to its copy of a space.
pub struct NewDeletions {
    erased: Erased,
    is_tombstone: bool,
    /// The episodes and markers that the deletions affect, unless some are known only as digests.
    sought: Option<BTreeSet<EpisodeId>>,
}

impl NewDeletions {
    /// `names` must be the ids of all the episodes that are deleted in `erased`.
    pub fn new(erased: Erased, names: Option<BTreeSet<EpisodeId>>, is_tombstone: bool) -> Self {
        let mut sought = names;
        if let Some(sought) = sought.as_mut().filter(|_| is_tombstone) {
            let reported = sought.iter().map(|id| Marker::Reported(id.as_str()));
            let reported: Vec<_> = to_episodes(reported).collect();
            sought.extend(reported);
        }
        Self {
            erased,
            is_tombstone,
            sought,
        }
    }

    /// Returns the episodes and markers to look for, or `None` if each one has to be hashed.
    pub fn sought(&self) -> Option<&BTreeSet<EpisodeId>> {
        self.sought.as_ref()
    }

    /// Whether a pattern has anything to [redact](Erased::redact), as far as it is in memory.
    /// Ignores the episodes that are known to be `retracted` since the pattern was read.
    pub fn affect(&self, pattern: &Pattern, retracted: Option<&BTreeSet<EpisodeId>>) -> bool {
        if self.is_tombstone && is_sentinel(&pattern.id) {
            return false;
        }
        if pattern
            .texts()
            .any(|text| self.erased.is_deleted_quote(text))
        {
            return true;
        }

        let remains = |id: &EpisodeId| retracted.is_none_or(|retracted| !retracted.contains(id));
        match &self.sought {
            Some(sought) => sought.intersection(&pattern.episodes).any(remains),
            None => pattern
                .episodes
                .iter()
                .any(|id| self.erased.is_deleted_in(id.as_str(), self.is_tombstone) && remains(id)),
        }
    }
}

impl Erased {
    /// Returns the updates that delete `episodes`. `nonce` is a random number.
    pub fn delete(
        &self,
        episodes: &BTreeSet<EpisodeId>,
        nonce: u64,
    ) -> Result<Vec<Change>, Invalid> {
        let markers = episodes.iter().map(|id| Unsalted::Deleted(id.as_str()));
        let markers: Vec<_> = markers.collect();
        let mut updates = self.append(&markers, nonce)?;
        let flag = Marker::HasDeletions.to_episode()?;
        updates.push(Change::CiteMissing(
            PatternId::new(ErasedHeader::ID)?,
            [flag].into(),
        ));
        Ok(updates)
    }

    /// Returns the updates that record that these patterns are about to lose deleted episodes.
    pub fn record_episode_deletions<'a>(
        &self,
        patterns: impl Iterator<Item = &'a PatternId>,
        nonce: u64,
    ) -> Result<Vec<Change>, Invalid> {
        let mut markers = Vec::new();
        for id in patterns.filter(|id| !self.had_episodes_deleted(id)) {
            markers.push(Unsalted::Id(Marker::EpisodesDeleted, id.as_str()));
        }
        self.append(&markers, nonce)
    }

    /// Returns the updates that record that these patterns are about to lose their embedding.
    pub fn record_lost_embeddings<'a>(
        &self,
        patterns: impl Iterator<Item = &'a PatternId>,
        nonce: u64,
    ) -> Result<Vec<Change>, Invalid> {
        let markers = patterns.map(|id| Unsalted::Id(Marker::EmbeddingErased, id.as_str()));
        self.append(&markers.collect_vec(), nonce)
    }

    /// Whether a pattern has only automatic writes and has lost its embedding. An engine's
    /// concurrent write leaves such a pattern behind after an erasure, or after deletions have
    /// emptied the pattern. So does an accepted loss.
    pub fn is_automatic_without_embedding(&self, pattern: &Pattern) -> bool {
        !pattern.sources.has_manual_writes && self.has_lost_embedding(pattern)
    }

    /// Whether an erasure, a deletion or an accepted loss has left a pattern without an embedding.
    pub fn has_lost_embedding(&self, pattern: &Pattern) -> bool {
        if pattern.embedding.is_some() {
            return false;
        }

        let is_emptied = pattern.label.is_none()
            && pattern.metadata.is_none()
            && pattern.texts().all(|text| Quote::parse(text).is_some());
        if is_emptied {
            return self.had_episodes_deleted(&pattern.id)
                || self.had_embedding_erased(&pattern.id);
        }
        // Damage leaves the rest of the description. A pattern with manual writes does not count,
        // because a user may have written it again after an erasure.
        !pattern.sources.has_manual_writes && self.had_embedding_erased(&pattern.id)
    }

    /// Whether deletions have left a pattern with nothing but what engines derived from them. No
    /// single node may have retracted the last episode, and some patterns never had one.
    pub fn is_emptied_by_deletions(&self, pattern: &Pattern) -> bool {
        pattern.episode_count() == 0
            && !pattern.sources.has_manual_writes
            && (pattern.sources.is_redacted || self.had_episodes_deleted(&pattern.id))
    }

    /// Returns what must be removed from a pattern, if anything.
    pub fn retraction<'a>(
        &self,
        id: &PatternId,
        episodes: &BTreeSet<EpisodeId>,
        texts: impl Iterator<Item = &'a Text>,
        is_tombstone: bool,
    ) -> Option<Retraction> {
        if is_tombstone && is_sentinel(id) {
            return None;
        }

        let mut found = Retraction {
            episodes: self.deleted_among(episodes, is_tombstone),
            ..Retraction::default()
        };
        for old in found
            .episodes
            .iter()
            .filter(|id| is_tombstone && !is_marker(id))
        {
            let placeholder = placeholder(id_digest(old));
            let not_restored = Marker::Earlier(id_digest(&placeholder));
            found.placeholders.extend(not_restored.to_episode());
            found.placeholders.insert(placeholder);
        }
        found.texts = texts
            .filter(|text| self.is_deleted_quote(text))
            .cloned()
            .collect();
        (!found.episodes.is_empty() || !found.texts.is_empty()).then_some(found)
    }

    /// Whether an episode of a pattern or of a tombstone is deleted, or names one that is.
    fn is_deleted_in(&self, episode: &str, is_tombstone: bool) -> bool {
        match Marker::parse_text(episode).filter(|_| is_tombstone) {
            Some(Marker::Reported(reported)) => self.is_deleted(reported),
            Some(_) => false,
            None => self.is_deleted(episode),
        }
    }

    /// Applies the [retraction](Self::retraction) to a pattern that was read. Returns whether it
    /// quoted a deleted episode.
    pub fn redact(&self, pattern: &mut Pattern, is_tombstone: bool) -> bool {
        let found = self.retraction(
            &pattern.id,
            &pattern.episodes,
            pattern.texts(),
            is_tombstone,
        );
        let Some(found) = found else {
            return false;
        };

        pattern.episodes.retain(|id| !found.episodes.contains(id));
        pattern.episodes.extend(found.placeholders);
        if let Some(manual) = &mut pattern.sources.manual_episodes {
            manual.retain(|id| !found.episodes.contains(id));
        }
        pattern.retain_quotes(|episode| !self.is_deleted(episode));
        pattern.sources.is_redacted = true;
        !found.texts.is_empty()
    }

    /// Returns those `episodes` of a pattern or of a tombstone that have to be retracted.
    pub fn deleted_among(
        &self,
        episodes: &BTreeSet<EpisodeId>,
        is_tombstone: bool,
    ) -> BTreeSet<EpisodeId> {
        let is_deleted = |id: &&EpisodeId| self.is_deleted_in(id.as_str(), is_tombstone);
        episodes.iter().filter(is_deleted).cloned().collect()
    }

    /// Whether `text` quotes a deleted episode.
    pub fn is_deleted_quote(&self, text: &Text) -> bool {
        Quote::parse(text).is_some_and(|quote| self.is_deleted(&quote.episode))
    }
}
