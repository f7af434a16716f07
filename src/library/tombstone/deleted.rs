//! Deleted episodes, which nothing in their space may cite or quote.
//!
//! An erased episode only binds engines, and spares the other patterns that already show it. A
//! deleted one is erased too, and is also retracted from every pattern and tombstone, whoever wrote
//! it there and when. `writer/deletions.rs` does that.

use std::collections::BTreeSet;

use consilience_crdt::model::{
    Change, Entries, EpisodeId, Invalid, Pattern, PatternId, Planned, Quote, Text, Versions,
};
use itertools::Itertools;

use super::content::UPDATE_SIZE;
use super::erased::{Erased, markers_max};
use super::marker::salt::Salt;
use super::marker::{
    ERASED_PREFIX, EpisodeDigest, Marker, Unsalted, id_digest, is_marker, placeholder, to_episodes,
};

/// The deletions and erasures of a whole space, as one small sentinel summarizes them.
#[derive(Clone, Default)]
pub struct ErasedHeader {
    /// Whether any episode was deleted.
    pub has_deletions: bool,
    /// Whether any erasure has left a mark.
    pub has_marks: bool,
    /// The times of the latest erasures of the whole space. Several are concurrent.
    times: BTreeSet<u64>,
}

impl ErasedHeader {
    /// The id of the sentinel, with which those of all sentinels of erased episodes start.
    pub const ID: &str = ERASED_PREFIX;

    /// Decodes the sentinel, which may not exist.
    pub fn read(sentinel: Option<&Pattern>) -> Self {
        sentinel.map_or_default(|sentinel| Self::from_markers(&sentinel.episodes))
    }

    /// Decodes the episodes of the sentinel.
    pub fn from_markers(markers: &BTreeSet<EpisodeId>) -> Self {
        let mut header = Self::default();
        for marker in markers.iter().filter_map(Marker::parse) {
            match marker {
                Marker::HasDeletions => header.has_deletions = true,
                Marker::HasMarks => header.has_marks = true,
                Marker::SpaceErasedAt(time) => header.times.extend([time]),
                _ => {}
            }
        }
        header
    }

    /// Returns the update that sets [`ErasedHeader::has_marks`].
    pub fn announce_marks() -> Result<Change, Invalid> {
        let flag = [Marker::HasMarks.to_episode()?].into();
        Ok(Change::CiteMissing(PatternId::new(Self::ID)?, flag))
    }

    /// When the whole space was last erased, by the clock of the erasing node.
    pub fn erased_at(&self) -> Option<u64> {
        self.times.last().copied()
    }

    /// The times of all concurrent erasures of the whole space, latest first.
    pub fn erasure_times(&self) -> impl Iterator<Item = u64> {
        self.times.iter().rev().copied()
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

/// The ways in which a pattern or a tombstone names episodes.
pub struct Mentions {
    episodes: Vec<EpisodeId>,
    /// The texts that are quotes, each with its episode.
    quotes: Vec<(String, Text)>,
    is_tombstone: bool,
    /// Whether the pattern is large, in which case some of its episodes may be left out.
    pub are_of_large_pattern: bool,
}

impl Mentions {
    /// Takes some episodes and texts of a pattern, which must not be a sentinel.
    pub fn new(episodes: Vec<EpisodeId>, texts: Vec<Text>, is_tombstone: bool) -> Self {
        let quote = |text: Text| Some((Quote::parse(&text)?.episode, text));
        Self {
            episodes,
            quotes: texts.into_iter().filter_map(quote).collect(),
            is_tombstone,
            are_of_large_pattern: false,
        }
    }

    /// Iterates over the episodes that are cited, quoted, or recorded as reported.
    pub fn named(&self) -> impl Iterator<Item = &str> + Clone {
        let episodes = self.episodes.iter();
        let cited = episodes.filter_map(|episode| self.named_by(episode));
        cited.chain(self.quoted())
    }

    /// Iterates over the quoted episodes.
    pub fn quoted(&self) -> impl Iterator<Item = &str> + Clone {
        self.quotes.iter().map(|(episode, _)| episode.as_str())
    }

    /// Iterates over the markers that record a report, each with the reported episode.
    pub fn reported(&self) -> impl Iterator<Item = (&EpisodeId, &str)> {
        let markers = self.episodes.iter();
        let markers = markers.filter(|episode| self.is_tombstone && is_marker(episode));
        markers.filter_map(|marker| Some((marker, self.named_by(marker)?)))
    }

    /// Returns what must be removed from the pattern, if anything.
    pub fn retraction(&self, is_deleted: impl Fn(&str) -> bool) -> Option<Retraction> {
        let mut found = Retraction::default();
        for episode in &self.episodes {
            if !self.named_by(episode).is_some_and(&is_deleted) {
                continue;
            }
            found.episodes.insert(episode.clone());
            if self.is_tombstone && !is_marker(episode) {
                let placeholder = placeholder(id_digest(episode));
                let not_restored = Marker::Earlier(id_digest(&placeholder));
                found.placeholders.extend(not_restored.to_episode());
                found.placeholders.insert(placeholder);
            }
        }

        let quotes = self.quotes.iter();
        let quotes = quotes.filter(|(episode, _)| is_deleted(episode));
        found.texts = quotes.map(|(_, text)| text.clone()).collect();
        (!found.episodes.is_empty() || !found.texts.is_empty()).then_some(found)
    }

    fn named_by<'a>(&self, episode: &'a EpisodeId) -> Option<&'a str> {
        match self.is_tombstone.then(|| Marker::parse(episode)).flatten() {
            Some(Marker::Reported(reported)) => Some(reported),
            Some(_) => None,
            None => Some(episode.as_str()),
        }
    }
}

/// Returns the digest in a marker that records a deletion.
pub fn deleted_digest(marker: &EpisodeId) -> Option<EpisodeDigest> {
    match Marker::parse(marker)? {
        Marker::Deletion(digest) => Some(digest),
        _ => None,
    }
}

/// Returns the updates that delete `episodes`. Their markers fill up the `sentinels`, which come
/// with their sizes, and then new ones. So only the last sentinel changes, and a node that catches
/// up fetches no other. `nonce` is a random number.
pub fn deletion_updates<'a, 's>(
    episodes: impl Iterator<Item = &'a str>,
    salt: Salt,
    sentinels: impl Iterator<Item = (&'s PatternId, &'s usize)>,
    nonce: u64,
) -> Result<Vec<Change>, Invalid> {
    let flag = [Marker::HasDeletions.to_episode()?].into();
    let mut updates = vec![Change::CiteMissing(PatternId::new(ErasedHeader::ID)?, flag)];

    let mut markers = episodes.map(|episode| salt.marker(episode)).peekable();
    let stored = sentinels.map(|(id, size)| (id.clone(), *size));
    let new = (0..).map(|offset| (salt.sentinel(nonce.wrapping_add(offset)), 0));
    for (id, size) in stored.chain(new) {
        if markers.peek().is_none() {
            break;
        }
        let fitting = markers.by_ref().take(markers_max().saturating_sub(size));
        for chunk in &fitting.chunks(UPDATE_SIZE) {
            updates.push(Change::CiteMissing(id.clone(), chunk.collect()));
        }
    }
    Ok(updates)
}

impl Erased {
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
            && !pattern.sources.is_described_manually()
            && self.had_episodes_deleted(&pattern.id)
    }
}
