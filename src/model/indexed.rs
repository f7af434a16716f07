//! The entries of a large pattern, indexed so that a change costs the same as in a small one.
//!
//! The rules of planning are not repeated here. The indexes select the part of the pattern that a
//! change can affect, and the change is planned against that part alone.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use itertools::{EitherOrBoth, Itertools};

use super::change::Change;
use super::description::Content;
use super::entries::{ENTRY_BYTES, Entries, episode_bytes};
use super::event::{Entry, Event, Parts};
use super::ids::{Actor, Digest, Dot, EpisodeId, PatternId, ReplicaId};
use super::invalid::{EPISODES_MAX, Invalid};
use super::observation::ContentDigests;
use super::opinion::Author;
use super::pattern::Pattern;
use super::planned::{Cited, Planned};

/// Estimated bytes of memory per element of [`Citations::pairs`].
const CITATION_BYTES: usize = 56;
/// Sorts before every other dot.
const LOWEST_DOT: Dot = Dot {
    actor: Actor(0),
    counter: 0,
};

/// [`Entries`] with indexes of their episodes, opinions and descriptions.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct IndexedEntries {
    entries: Entries,
    citations: Citations,
    /// The author and the dot of each opinion.
    opinions: BTreeSet<(ReplicaId, Dot)>,
    with_description: BTreeSet<Dot>,
}

/// Which entries hold which episodes.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Citations {
    pairs: BTreeSet<(EpisodeId, Dot)>,
    /// The number of distinct episodes.
    count: usize,
    /// The sum of [`episode_bytes`] over all pairs.
    bytes: usize,
}

impl IndexedEntries {
    pub fn new(entries: Entries) -> Self {
        let opinions = entries
            .iter()
            .filter_map(|(dot, entry)| Some((entry.opinion?.replica, dot.clone())));
        let described = entries
            .iter()
            .filter(|(_, entry)| entry.description.is_some());
        Self {
            citations: Citations::new(&entries),
            opinions: opinions.collect(),
            with_description: described.map(|(dot, _)| dot.clone()).collect(),
            entries,
        }
    }

    pub fn entries(&self) -> &Entries {
        &self.entries
    }

    /// Estimates the memory of the entries and their indexes in bytes.
    pub fn memory_size(&self) -> usize {
        let Citations { pairs, bytes, .. } = &self.citations;
        self.entries.len() * ENTRY_BYTES + pairs.len() * CITATION_BYTES + bytes
    }

    /// Like [`Entries::contents`], but visits only the entries with a description.
    pub fn contents(&self) -> BTreeSet<Digest> {
        let described = self
            .with_description
            .iter()
            .filter_map(|dot| self.entries.get(dot));
        described.flat_map(Entry::contents).collect()
    }

    /// Like [`Pattern::read`], but neither copies the entries nor sorts their episodes.
    /// `earlier` can be any set. The more it resembles the episodes, the less is copied.
    pub(crate) fn read<E>(
        &self,
        id: PatternId,
        earlier: BTreeSet<EpisodeId>,
        content: impl FnMut(&Digest) -> Result<Option<Content>, E>,
    ) -> Result<Pattern, E> {
        let mut pattern = Pattern::read_without_episodes(id, &self.entries, content)?;
        pattern.episodes = self.citations.episodes(earlier);
        Ok(pattern)
    }

    /// Like [`Entries::apply`].
    pub fn apply(&mut self, event: &Event) {
        for (dot, removed) in &event.removes {
            let episodes = match (&removed.parts, self.entries.get(dot)) {
                (_, None) => continue,
                (Parts::All, Some(entry)) => &entry.episodes,
                (Parts::Some { episodes, .. }, _) => episodes,
            };
            for episode in episodes {
                self.citations.remove(episode, dot);
            }
        }
        for episode in &event.writes.episodes {
            self.citations.insert(episode, &event.dot);
        }

        let changed = event.removes.keys().chain([&event.dot]);
        for dot in changed.clone() {
            if let Some(opinion) = self.entries.get(dot).and_then(|entry| entry.opinion) {
                self.opinions.remove(&(opinion.replica, dot.clone()));
            }
            self.with_description.remove(dot);
        }
        self.entries.apply(event);
        for dot in changed {
            let Some(entry) = self.entries.get(dot) else {
                continue;
            };
            if let Some(opinion) = entry.opinion {
                self.opinions.insert((opinion.replica, dot.clone()));
            }
            if entry.description.is_some() {
                self.with_description.insert(dot.clone());
            }
        }
    }

    /// Returns the same as [`Change::plan`], without visiting episodes that the change leaves
    /// alone.
    pub fn plan(
        &self,
        change: &Change,
        digests: ContentDigests,
        author: Author,
        is_foreign: impl Fn(&Dot) -> bool,
        now: u64,
    ) -> Result<Option<Planned>, Invalid> {
        let affected = match change {
            Change::Observe(observation) => {
                // Of the opinions of other replicas, a plan only asks whether there are any.
                let any_opinion = self.opinions.first().map(|(_, dot)| dot);
                let described = observation
                    .description
                    .iter()
                    .flat_map(|_| &self.with_description);
                let dots = self
                    .opinions_of(author.id)
                    .chain(any_opinion)
                    .chain(described);
                self.select(dots, &observation.episodes)
            }
            Change::Cite(_, episodes) | Change::Retract(_, episodes) => self.select([], episodes),
            Change::Withdraw(_) => self.select(self.opinions_of(author.id), &BTreeSet::new()),
            Change::Undo(_, dots) if !dots.is_empty() => self.select(dots, &BTreeSet::new()),
            Change::Undo(..) | Change::Remove(_) => {
                return change.plan(digests, &self.entries, author, is_foreign, now);
            }
        };

        let cited = Cited {
            episodes: affected.episodes(),
            count: self.citations.count,
        };
        change.plan_against(digests, &affected, &cited, author, is_foreign, now)
    }

    /// The dots of the entries with an opinion of `replica`.
    fn opinions_of(&self, replica: ReplicaId) -> impl Iterator<Item = &Dot> {
        let opinions = self.opinions.range((replica, LOWEST_DOT)..);
        opinions
            .take_while(move |(author, _)| *author == replica)
            .map(|(_, dot)| dot)
    }

    /// Copies all descriptions, and at least the first episode at or after each of
    /// `sought`. That shows whether the pattern cites an episode, or any with a prefix.
    ///
    /// Copies everything if adding `sought` would nearly fill the pattern, so checks of its
    /// capacity have the same result for the copy.
    pub fn excerpt(&self, sought: &BTreeSet<EpisodeId>) -> Entries {
        /// The most capacity that any such check reserves.
        const RESERVE: usize = 128;
        if self.citations.count + sought.len() + RESERVE > EPISODES_MAX {
            return self.entries.clone();
        }

        let found = sought
            .iter()
            .filter_map(|episode| self.citations.starting_at(episode).next());
        let found = found.map(|(episode, _)| episode.clone()).collect();
        self.select(&self.with_description, &found)
    }

    /// Copies the entries with these dots, and the entries that hold one of the `named` episodes.
    /// Of its other episodes, a copy keeps one, so that a plan does not remove the whole entry.
    fn select<'a>(
        &'a self,
        dots: impl IntoIterator<Item = &'a Dot>,
        named: &'a BTreeSet<EpisodeId>,
    ) -> Entries {
        let mut selected: BTreeMap<&Dot, BTreeSet<EpisodeId>> =
            dots.into_iter().map(|dot| (dot, BTreeSet::new())).collect();
        for episode in named {
            for dot in self.citations.dots(episode) {
                selected.entry(dot).or_default().insert(episode.clone());
            }
        }

        let copies = selected.into_iter().filter_map(|(dot, mut episodes)| {
            let entry = self.entries.get(dot)?;
            let other = entry.episodes.iter().find(|other| !named.contains(*other));
            episodes.extend(other.cloned());
            let copy = Entry {
                episodes,
                opinion: entry.opinion,
                description: entry.description.clone(),
            };
            Some((dot.clone(), copy))
        });
        copies.collect()
    }
}

impl Citations {
    fn new(entries: &Entries) -> Self {
        let pairs = entries.iter().flat_map(|(dot, entry)| {
            let episodes = entry.episodes.iter();
            episodes.map(move |episode| (episode.clone(), dot.clone()))
        });
        let pairs: BTreeSet<_> = pairs.collect();
        let episodes = pairs.iter().map(|(episode, _)| episode);
        Self {
            count: episodes.clone().dedup().count(),
            bytes: episodes.map(episode_bytes).sum(),
            pairs,
        }
    }

    /// Returns all episodes, by correcting an earlier set of them.
    fn episodes(&self, mut earlier: BTreeSet<EpisodeId>) -> BTreeSet<EpisodeId> {
        let current = self.pairs.iter().map(|(episode, _)| episode);
        // Copies of an id share its text. Reading each text would be a cache miss, so a set whose
        // ids were decoded separately is replaced.
        let is_copy = |old: &EpisodeId, new: &EpisodeId| std::ptr::eq(old.as_str(), new.as_str());
        match earlier.first().zip(self.pairs.first()) {
            Some((old, (new, _))) if is_copy(old, new) => {}
            _ => return current.cloned().collect(),
        }

        let compare = |old: &&EpisodeId, new: &&EpisodeId| {
            if is_copy(old, new) {
                Ordering::Equal
            } else {
                old.cmp(new)
            }
        };
        let (mut removed, mut added) = (Vec::new(), Vec::new());
        for pair in earlier.iter().merge_join_by(current, compare) {
            match pair {
                EitherOrBoth::Left(old) => removed.push(old.clone()),
                EitherOrBoth::Right(new) => added.push(new.clone()),
                EitherOrBoth::Both(..) => {}
            }
        }

        for episode in &removed {
            earlier.remove(episode);
        }
        earlier.extend(added);
        earlier
    }

    /// The pairs from those of `episode` on.
    fn starting_at(
        &self,
        episode: &EpisodeId,
    ) -> impl Iterator<Item = &(EpisodeId, Dot)> + use<'_> {
        self.pairs.range((episode.clone(), LOWEST_DOT)..)
    }

    /// The dots of the entries that hold an episode.
    fn dots<'a>(&'a self, episode: &'a EpisodeId) -> impl Iterator<Item = &'a Dot> {
        self.starting_at(episode)
            .take_while(move |(other, _)| other == episode)
            .map(|(_, dot)| dot)
    }

    fn contains(&self, episode: &EpisodeId) -> bool {
        self.dots(episode).next().is_some()
    }

    fn insert(&mut self, episode: &EpisodeId, dot: &Dot) {
        self.count += usize::from(!self.contains(episode));
        if self.pairs.insert((episode.clone(), dot.clone())) {
            self.bytes += episode_bytes(episode);
        }
    }

    fn remove(&mut self, episode: &EpisodeId, dot: &Dot) {
        if self.pairs.remove(&(episode.clone(), dot.clone())) {
            self.bytes -= episode_bytes(episode);
            self.count -= usize::from(!self.contains(episode));
        }
    }
}
