//! The CRDT state of one pattern.
//!
//! The state changes by applying an event or by merging another replica's state. After an entry is
//! written, both operations only ever shrink it, so two copies of an entry merge by intersection.
//! Empty entries are dropped: the version vector records that they existed.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::description::{Description, DescriptionParts};
use super::event::{Entry, Event};
use super::ids::{Actor, Digest, Dot, EpisodeId, ReplicaId};
use super::opinion::{Opinion, newest_opinions};

/// Estimated bytes of memory per entry, excluding its episodes.
const ENTRY_BYTES: usize = 330;

/// Estimates the bytes of memory that an episode adds to an entry.
fn episode_bytes(episode: &EpisodeId) -> usize {
    40 + episode.as_str().len()
}

/// The live entries of one pattern, keyed by the dot of the event that wrote each.
///
/// Together with a version vector, this is a state-based CRDT. If only one of two replicas has an
/// entry, the other's version vector shows whether it removed the entry or never received it.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Entries(BTreeMap<Dot, Entry>);

impl Entries {
    /// Applies an event. The caller must have checked that it is the next event in order.
    pub fn apply(&mut self, event: &Event) {
        self.apply_removals(event);
        self.insert(event.dot.clone(), event.writes.clone());
    }

    /// Applies only the removals of an event.
    pub fn apply_removals(&mut self, event: &Event) {
        for (dot, removed) in &event.removes {
            if let Some(entry) = self.0.get_mut(dot) {
                entry.remove(&removed.parts);
                if entry.is_empty() {
                    self.0.remove(dot);
                }
            }
        }
    }

    /// Returns the number of episodes in each entry of an engine that has any.
    pub fn engine_citations(&self) -> Vec<(Dot, usize)> {
        let citing = self
            .iter()
            .filter(|(dot, entry)| dot.actor.is_engine() && !entry.episodes.is_empty());
        citing
            .map(|(dot, entry)| (dot.clone(), entry.episodes.len()))
            .collect()
    }

    /// Adds an entry, unless it is empty.
    pub fn insert(&mut self, dot: Dot, entry: Entry) {
        if !entry.is_empty() {
            self.0.insert(dot, entry);
        }
    }

    /// Adds one or more episodes to an entry, which is created if it is missing.
    pub fn add_episodes(&mut self, dot: Dot, new: impl IntoIterator<Item = EpisodeId>) {
        let episodes = &mut self.0.entry(dot).or_default().episodes;
        if episodes.is_empty() {
            // Collecting sorted ids is faster than inserting them.
            *episodes = new.into_iter().collect();
        } else {
            episodes.extend(new);
        }
        debug_assert!(!episodes.is_empty());
    }

    /// Merges another replica's state. `applied_here` and `applied_by_peer` report whether the
    /// respective replica has applied the event with a given dot.
    ///
    /// The merge is commutative, associative, idempotent and infallible.
    pub fn merge(
        &mut self,
        theirs: &Self,
        applied_here: impl Fn(&Dot) -> bool,
        applied_by_peer: impl Fn(&Dot) -> bool,
    ) {
        self.0.retain(|dot, entry| match theirs.0.get(dot) {
            Some(their_entry) => {
                entry.intersect(their_entry);
                !entry.is_empty()
            }
            None => !applied_by_peer(dot),
        });

        for (dot, entry) in &theirs.0 {
            if !applied_here(dot) && !entry.is_empty() {
                self.0.insert(dot.clone(), entry.clone());
            }
        }
    }

    /// Drops from a peer's state the parts that the replica with the state `own` has removed.
    /// Merging the rest into `own` has the same result.
    ///
    /// An entry that `own` has stays even if nothing is left of it, because its absence would not
    /// count as a removal if the peer's log is damaged.
    pub fn drop_removed(&mut self, own: &Self, applied_here: impl Fn(&Dot) -> bool) {
        self.0.retain(|dot, entry| match own.0.get(dot) {
            Some(own_entry) => {
                entry.intersect(own_entry);
                true
            }
            None => !applied_here(dot),
        });
    }

    /// Takes the union of both states. Only for repairing corruption, because it resurrects parts
    /// that one side has removed.
    pub fn union(&mut self, theirs: &Self) {
        for (dot, entry) in theirs.iter().filter(|(_, entry)| !entry.is_empty()) {
            self.0.entry(dot.clone()).or_default().union(entry);
        }
    }

    /// Drops the references to the content blobs that `is_present` rejects, and keeps the rest of
    /// each entry. Only for accepting a loss, because no event records the change.
    pub fn drop_missing_contents(&mut self, is_present: impl Fn(&Digest) -> bool) {
        self.0.retain(|_, entry| {
            if let Some(description) = entry.description.take() {
                entry.description = description.only_present(&is_present).map(Box::new);
            }
            !entry.is_empty()
        });
    }

    /// Splits the entries into those written by `actor` and the rest.
    pub fn split(self, actor: Actor) -> (Self, Self) {
        let (own, others) = self.0.into_iter().partition(|(dot, _)| dot.actor == actor);
        (Self(own), Self(others))
    }

    /// Adds the entries from another chunk of the same state.
    pub fn extend(&mut self, piece: Self) {
        self.0.extend(piece.0);
    }

    /// Returns the number of entries, which is the number of events whose writes still remain in
    /// whole or in part.
    pub fn len(&self) -> usize {
        self.0.len()
    }

    /// Returns whether there are no entries, in which case the pattern does not exist.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns what remains of the entry that the event `dot` wrote. Returns `None` if the event
    /// wrote nothing here, has not been applied, or has had its entry removed.
    pub fn get(&self, dot: &Dot) -> Option<&Entry> {
        self.0.get(dot)
    }

    /// The entries, ordered by dot.
    pub fn iter(&self) -> impl Iterator<Item = (&Dot, &Entry)> {
        self.0.iter()
    }

    /// Returns the union of the episodes of all entries, as a new set.
    pub fn episodes(&self) -> BTreeSet<EpisodeId> {
        let episodes = self.0.values().flat_map(|entry| &entry.episodes);
        episodes.cloned().collect()
    }

    /// Like [`Entries::episodes`], but consumes the entries to avoid a copy.
    pub fn into_episodes(self) -> BTreeSet<EpisodeId> {
        let mut sets = self.0.into_values().map(|entry| entry.episodes);
        if sets.len() == 1 {
            return sets.next().unwrap_or_default();
        }
        sets.flatten().collect()
    }

    /// Returns only the manually written entries, excluding those of engines.
    pub(super) fn manual_entries(&self) -> Cow<'_, Self> {
        self.written_by(|actor| !actor.is_engine())
    }

    pub(super) fn written_by(&self, accept: impl Fn(Actor) -> bool) -> Cow<'_, Self> {
        if self.0.keys().all(|dot| accept(dot.actor)) {
            return Cow::Borrowed(self);
        }
        let accepted = self.0.iter().filter(|(dot, _)| accept(dot.actor));
        Cow::Owned(
            accepted
                .map(|(dot, entry)| (dot.clone(), entry.clone()))
                .collect(),
        )
    }

    /// Iterates over all opinions, including superseded ones.
    pub fn opinions(&self) -> impl Iterator<Item = &Opinion> {
        self.0.values().filter_map(|entry| entry.opinion.as_ref())
    }

    /// Returns the entries that have the newest opinion of a replica, without their other parts.
    #[must_use]
    pub fn current_opinions(&self) -> Self {
        let newest = newest_opinions(self.opinions());
        let current = self.iter().filter_map(|(dot, entry)| {
            let opinion = entry.opinion.filter(|old| newest[&old.replica] == *old)?;
            let entry = Entry {
                opinion: Some(opinion),
                ..Entry::default()
            };
            Some((dot.clone(), entry))
        });
        current.collect()
    }

    /// Returns the newest opinion matching `accept`. All matches must have the same author.
    pub fn newest_opinion(&self, accept: impl Fn(&Dot, &Opinion) -> bool) -> Option<&Opinion> {
        let opinions = self
            .iter()
            .filter_map(|(dot, entry)| Some((dot, entry.opinion.as_ref()?)));
        let accepted = opinions.filter(|(dot, opinion)| accept(dot, opinion));
        accepted
            .map(|(_, opinion)| opinion)
            .max_by_key(|opinion| opinion.order())
    }

    /// Returns whether `replica` comes from a replica name, and its newest opinion is manual. An
    /// engine must not hide such an opinion, even if a predecessor of its node has written it.
    pub fn shows_manual_opinion_of_name(&self, replica: ReplicaId) -> bool {
        let newest = |is_engine: bool| {
            self.newest_opinion(|dot, old| {
                old.replica == replica && dot.actor.is_engine() == is_engine
            })
            .map(Opinion::order)
        };
        replica.is_named() && newest(false) > newest(true)
    }

    /// Returns the part of each entry in `backup` that is missing here. Skips superseded opinions,
    /// and the opinions and description parts that have a current counterpart.
    #[must_use]
    pub fn entries_to_restore(&self, backup: &Self) -> Self {
        let mut opinions = newest_opinions(backup.opinions());
        for current in self.opinions() {
            opinions.remove(&current.replica);
        }
        let parts = self.description_parts().complement();
        let episodes = self.episodes();

        let mut missing = Self::default();
        for (dot, entry) in backup.iter() {
            let description = entry.description.as_ref().and_then(|old| old.only(parts));
            let part = Entry {
                episodes: &entry.episodes - &episodes,
                opinion: entry
                    .opinion
                    .filter(|old| opinions.get(&old.replica) == Some(old)),
                description: description.map(Box::new),
            };
            missing.insert(dot.clone(), part);
        }
        missing
    }

    /// Returns the description parts present in at least one entry.
    pub(super) fn description_parts(&self) -> DescriptionParts {
        self.descriptions()
            .map(Description::parts)
            .fold(DescriptionParts::NONE, DescriptionParts::or)
    }

    /// Returns whether any entry refers to a text. A label does not count as a text.
    pub fn has_text(&self) -> bool {
        self.descriptions().any(|each| each.text.is_some())
    }

    /// Iterates over the descriptions of all entries, in the order of their dots rather than by
    /// rank.
    pub fn descriptions(&self) -> impl Iterator<Item = &Description> {
        self.0
            .values()
            .filter_map(|entry| entry.description.as_deref())
    }

    /// Returns the digests of all referenced content blobs.
    pub fn contents(&self) -> BTreeSet<Digest> {
        // `collect` would allocate and sort a vector first.
        let mut digests = BTreeSet::new();
        digests.extend(self.descriptions().flat_map(Description::contents));
        digests
    }

    /// Estimates the memory of these entries in bytes.
    pub fn memory_size(&self) -> usize {
        let episodes = self.0.values().flat_map(|entry| &entry.episodes);
        self.0.len() * ENTRY_BYTES + episodes.map(episode_bytes).sum::<usize>()
    }
}

impl FromIterator<(Dot, Entry)> for Entries {
    fn from_iter<I: IntoIterator<Item = (Dot, Entry)>>(entries: I) -> Self {
        Self(entries.into_iter().collect())
    }
}

#[cfg(test)]
mod tests;
