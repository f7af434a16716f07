//! [`Marks`]: the permanent record of which patterns were erased, and up to which events.
//!
//! A request to erase expires, and that of a fact names no pattern. Each erasure therefore leaves a
//! **mark**: a sentinel with the salted digests of the ids, and the version vector of the space on
//! the erasing node. The erasure has removed exactly those entries of the patterns that the vector
//! covers, so a mark says nothing about concurrent or later writes, or about an unrelated store.
//!
//! A vector can have thousands of actors. A mark holds only what has advanced since its **parent**,
//! an earlier mark.
//!
//! A mark is written before anything else of its erasure, and is **completed** in the commit that
//! removes the patterns.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::{iter, ptr};

use consilience_crdt::model::{
    Actor, Change, Digest, Dot, EpisodeId, Invalid, PatternId, Planned, Versions,
};
use consilience_crdt::replica::{self, ErasedPatterns};
use crdts::{CmRDT, CvRDT};
use itertools::Itertools;
use serde::{Deserialize, Serialize};

use crate::tombstone::content::UPDATE_SIZE;
use crate::tombstone::marker::{Marker, nonce_text, salted, to_episodes};

/// The start of the id of a mark, which a random number follows.
pub const MARK_PREFIX: &str = "\0erased-mark";

/// The id of a sentinel that exists while a tombstone space is there only for its marks. Removals
/// then leave no tombstones, unless an engine has written to the space.
pub const UNTRACKED: &str = "\0erased-untracked";

/// Returns the update that creates the sentinel [`UNTRACKED`].
pub fn untracked() -> Result<Change, Invalid> {
    let flag = [Marker::HasMarks.to_episode()?].into();
    Ok(Change::CiteMissing(PatternId::new(UNTRACKED)?, flag))
}

/// What an erasure covers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum Extent {
    /// The named patterns.
    #[default]
    Patterns,
    /// The named patterns, and whatever was removed from any pattern of the space.
    History,
    /// Everything that the space has held. The mark names no pattern.
    Space,
}

/// A mark that this node is writing.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct NewMark {
    /// A random number.
    pub nonce: u64,
    pub extent: Extent,
    /// Whether the patterns have been removed.
    pub is_complete: bool,
}

impl NewMark {
    /// Returns the update that records when and in which cluster a whole space was erased.
    pub fn of_space_at(self, time: u64, cluster: Option<u64>) -> Change {
        let markers = iter::once(Marker::SpaceErasedAt(time)).chain(cluster.map(Marker::Cluster));
        let id = mark_id(&nonce_text(self.nonce));
        Change::CiteMissing(id, to_episodes(markers).collect())
    }
}

/// One decoded mark.
#[derive(Default)]
pub struct Mark {
    extent: Extent,
    salt: String,
    ids: BTreeSet<Digest>,
    parent: Option<PatternId>,
    /// The part of the version vector that has advanced since the parent.
    advanced: Versions,
    /// The time and the cluster of the erasure of a whole space.
    time: Option<u64>,
    cluster: Option<u64>,
    is_complete: bool,
}

impl Mark {
    /// Decodes a sentinel. Returns `None` unless it is a mark.
    pub fn decode(id: &PatternId, markers: &BTreeSet<EpisodeId>) -> Option<Self> {
        id.as_str().strip_prefix(MARK_PREFIX)?;
        let mut mark = Self::default();
        for marker in markers.iter().filter_map(Marker::parse) {
            match marker {
                Marker::Salt(salt) => mark.salt = salt.into(),
                Marker::Marked(id) => mark.ids.extend([id]),
                Marker::Parent(nonce) => mark.parent = Some(mark_id(nonce)),
                Marker::Seen(actor, counter) => {
                    mark.advanced.apply(crdts::Dot::new(actor, counter));
                }
                Marker::OfHistory => mark.extent = Extent::History,
                Marker::OfSpace => mark.extent = Extent::Space,
                Marker::SpaceErasedAt(time) => mark.time = Some(time),
                Marker::Cluster(id) => mark.cluster = Some(id),
                Marker::Complete => mark.is_complete = true,
                _ => {}
            }
        }
        Some(mark)
    }

    fn covers(&self, id: &PatternId) -> bool {
        self.extent == Extent::Space || self.ids.contains(&salted(&self.salt, id))
    }
}

fn mark_id(nonce: &str) -> PatternId {
    // Peers can send anything, and no mark has the bare prefix as its id.
    PatternId::new(&format!("{MARK_PREFIX}{nonce}"))
        .or_else(|_| PatternId::new(MARK_PREFIX))
        .expect("the prefix is short")
}

/// The marks of one space, or a selection of them.
#[derive(Clone, Default)]
pub struct Marks {
    /// Includes the marks that are not selected, which may be parents.
    all: BTreeMap<PatternId, Arc<Mark>>,
    /// The selected marks by their salt, and then by each of their digests.
    by_id: BTreeMap<String, BTreeMap<Digest, Vec<Arc<Mark>>>>,
    /// The selected marks that cover more than they name.
    wide: Vec<Arc<Mark>>,
}

impl Marks {
    /// Decodes the marks among some sentinels.
    pub fn read(sentinels: impl IntoIterator<Item = (PatternId, BTreeSet<EpisodeId>)>) -> Self {
        let decode = |(id, markers)| Mark::decode(&id, &markers).map(|mark| (id, mark));
        Self::default().updated(sentinels.into_iter().filter_map(decode))
    }

    pub(super) fn updated(&self, changed: impl IntoIterator<Item = (PatternId, Mark)>) -> Self {
        let mut all = self.all.clone();
        all.extend(changed.into_iter().map(|(id, mark)| (id, Arc::new(mark))));
        let unselected = Self {
            all,
            ..Self::default()
        };
        unselected.select(|_| true)
    }

    fn select(&self, is_selected: impl Fn(&Mark) -> bool) -> Self {
        let mut selection = Self {
            all: self.all.clone(),
            ..Self::default()
        };
        for mark in self.all.values().filter(|mark| is_selected(mark)) {
            let by_id = selection.by_id.entry(mark.salt.clone()).or_default();
            for id in &mark.ids {
                by_id.entry(*id).or_default().push(mark.clone());
            }
            if mark.extent != Extent::Patterns {
                selection.wide.push(mark.clone());
            }
        }
        selection
    }

    /// Selects the complete marks of which a replica at `versions` lacks an event.
    #[must_use]
    pub fn lacked_by(&self, versions: &Versions) -> Self {
        let mut known = BTreeMap::<*const Mark, bool>::new();
        for mark in self.all.values() {
            let lineage = self.lineage(mark);
            let unknown = lineage.take_while(|mark| !known.contains_key(&ptr::from_ref(*mark)));
            for mark in Vec::from_iter(unknown).into_iter().rev() {
                let parent = self.lineage(mark).nth(1).map(ptr::from_ref);
                let mut dots = mark.advanced.iter();
                let is_lacked = parent.and_then(|parent| known.get(&parent)) == Some(&true)
                    || dots.any(|dot| versions.get(dot.actor) < dot.counter);
                known.insert(mark, is_lacked);
            }
        }
        self.select(|mark| mark.is_complete && known[&ptr::from_ref(mark)])
    }

    /// Whether an erasure of the whole space has seen an actor of the replica at `versions`.
    pub fn has_erased_space_of(&self, versions: &Versions) -> bool {
        let marks = self.wide.iter().filter(|mark| mark.extent == Extent::Space);
        let mut actors = marks
            .flat_map(|mark| self.lineage(mark))
            .flat_map(|mark| mark.advanced.dots.keys());
        actors.any(|actor| versions.get(actor) > 0)
    }

    /// Whether the erasure of the whole space at `time` has seen one of these `actors`, or took
    /// place in one of these `clusters`. Returns `None` if that erasure has no mark.
    pub fn is_related(&self, time: u64, actors: &[Actor], clusters: &[u64]) -> Option<bool> {
        let mark = self.wide.iter().find(|mark| mark.time == Some(time))?;
        let seen = self.seen(mark);
        let is_in_cluster = matches!(mark.cluster, Some(id) if clusters.contains(&id));
        Some(is_in_cluster || actors.iter().any(|actor| seen.get(actor) > 0))
    }

    /// Whether no mark is selected.
    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Whether a mark has an extent other than [`Extent::Patterns`].
    pub fn has(&self, extent: Extent) -> bool {
        self.wide.iter().any(|mark| mark.extent == extent)
    }

    /// Whether a mark names this id.
    pub fn names(&self, id: &PatternId) -> bool {
        self.naming(id).next().is_some()
    }

    /// Whether a mark names this id, or is of the whole space.
    pub fn covers(&self, id: &PatternId) -> bool {
        self.covering(id).next().is_some()
    }

    /// Whether an erasure has removed the entry with this dot from a pattern.
    pub fn has_erased(&self, id: &PatternId, dot: &Dot) -> bool {
        let mut marks = self.covering(id);
        marks.any(|mark| mark.is_complete && self.has_seen(mark, dot))
    }

    /// Like [`Marks::has_erased`], but includes the erasures that have only begun.
    pub fn is_erasing(&self, id: &PatternId, dot: &Dot) -> bool {
        self.covering(id).any(|mark| self.has_seen(mark, dot))
    }

    /// Whether an erasure of the history came after the event with this dot.
    pub fn has_erased_history_of(&self, dot: &Dot) -> bool {
        let mut marks = self.wide.iter();
        marks.any(|mark| mark.extent == Extent::History && self.has_seen(mark, dot))
    }

    /// Returns the events that any erasure has seen.
    pub fn seen_by_any(&self) -> Versions {
        let mut seen = Versions::default();
        for mark in self.all.values() {
            seen.merge(mark.advanced.clone());
        }
        seen
    }

    /// Returns what a repair of the space must not restore.
    pub fn for_repair(&self) -> impl Iterator<Item = replica::Erased> {
        let complete = self.all.values().filter(|mark| mark.is_complete);
        complete.cloned().map(|mark| {
            let seen = self.seen(&mark).dots.into_iter();
            replica::Erased {
                events: Vec::from_iter(seen.map(|(actor, counter)| Dot { actor, counter })),
                patterns: ErasedPatterns::Selected(Arc::new(move |id| mark.covers(id))),
            }
        })
    }

    /// Plans the events that begin or extend a mark, and returns them with its id. `versions` are
    /// those of the space. Plans are not subject to the limit on episodes.
    pub fn plan<'a>(
        &self,
        new: NewMark,
        ids: impl Iterator<Item = &'a PatternId>,
        versions: &Versions,
    ) -> (PatternId, Vec<Planned>) {
        let nonce = nonce_text(new.nonce);
        let id = mark_id(&nonce);
        let mut markers = Vec::new();
        let begun = self.all.get(&id);
        let salt = match (begun, self.all.values().next()) {
            (Some(mark), _) | (None, Some(mark)) => &mark.salt,
            (None, None) => &nonce,
        };

        let mut known = begun.map_or_default(|mark| self.seen(mark));
        if begun.is_none() {
            markers.push(Marker::Salt(salt));
            markers.extend(match new.extent {
                Extent::Patterns => None,
                Extent::History => Some(Marker::OfHistory),
                Extent::Space => Some(Marker::OfSpace),
            });
            if let Some((parent, seen)) = self.parent_for(versions) {
                markers.push(Marker::Parent(&parent.as_str()[MARK_PREFIX.len()..]));
                known = seen;
            }
        }

        let digests = ids.map(|id| salted(salt, id));
        let is_new = |digest: &Digest| begun.is_none_or(|mark| !mark.ids.contains(digest));
        markers.extend(digests.filter(is_new).map(Marker::Marked));
        let dots = versions.iter();
        let advanced = dots.filter(|dot| dot.counter > known.get(dot.actor));
        markers.extend(advanced.map(|dot| Marker::Seen(*dot.actor, dot.counter)));
        markers.extend(new.is_complete.then_some(Marker::Complete));

        let mut plans = Vec::new();
        for chunk in &to_episodes(markers).chunks(UPDATE_SIZE) {
            let mut plan = Planned::default();
            plan.writes.episodes = chunk.collect();
            plans.push(plan);
        }
        (id, plans)
    }

    /// Returns a mark without children whose version vector is part of `versions`, and that vector.
    /// The vector of an incomplete mark may still grow.
    fn parent_for(&self, versions: &Versions) -> Option<(&PatternId, Versions)> {
        let parents: BTreeSet<_> = self.all.values().flat_map(|mark| &mark.parent).collect();
        let marks = self.all.iter();
        marks
            .filter(|(id, mark)| mark.is_complete && !parents.contains(id))
            .map(|(id, mark)| (id, self.seen(mark)))
            .filter(|(_, seen)| seen <= versions)
            .max_by_key(|(_, seen)| seen.dots.len())
    }

    fn naming(&self, id: &PatternId) -> impl Iterator<Item = &Arc<Mark>> {
        let with_salt = self.by_id.iter().filter(|(_, by_id)| !by_id.is_empty());
        with_salt
            .filter_map(move |(salt, by_id)| by_id.get(&salted(salt, id)))
            .flatten()
    }

    fn covering(&self, id: &PatternId) -> impl Iterator<Item = &Arc<Mark>> {
        let of_space = self.wide.iter().filter(|mark| mark.extent == Extent::Space);
        self.naming(id).chain(of_space)
    }

    /// Iterates over a mark and its ancestors. Ends even if a peer has sent a cycle.
    fn lineage<'a>(&'a self, mark: &'a Mark) -> impl Iterator<Item = &'a Mark> {
        let parent = |mark: &&'a Mark| Some(&**self.all.get(mark.parent.as_ref()?)?);
        iter::successors(Some(mark), parent).take(self.all.len())
    }

    fn has_seen(&self, mark: &Mark, dot: &Dot) -> bool {
        let mut lineage = self.lineage(mark);
        lineage.any(|mark| dot.counter <= mark.advanced.get(&dot.actor))
    }

    fn seen(&self, mark: &Mark) -> Versions {
        let mut seen = Versions::default();
        for mark in self.lineage(mark) {
            seen.merge(mark.advanced.clone());
        }
        seen
    }
}

#[cfg(test)]
mod tests {
    use fastrand::Rng;

    use super::*;

    #[test]
    fn a_mark_covers_exactly_what_its_node_had_and_repeats_no_unchanged_actor() {
        for seed in 0..100 {
            let mut random = Rng::with_seed(seed);
            let mut nodes = [Versions::default(), Versions::default()];
            let mut stored = Vec::new();
            let mut erasures = Vec::new();
            for nonce in 0..12 {
                let node = random.usize(..2);
                if random.bool() {
                    nodes[node].merge(nodes[1 - node].clone());
                }
                let next = nodes[node].inc(Actor(random.u64(..6)));
                nodes[node].apply(next);

                let id = PatternId::new(&nonce.to_string()).unwrap();
                let new = NewMark {
                    nonce,
                    extent: Extent::Patterns,
                    is_complete: true,
                };
                let marks = Marks::read(stored.clone());
                let (mark, mut plans) = marks.plan(new, iter::once(&id), &nodes[node]);
                stored.push((mark, plans.remove(0).writes.episodes));
                erasures.push((id, nodes[node].clone()));
            }

            let marks = Marks::read(stored);
            for ((id, versions), actor, counter) in itertools::iproduct!(&erasures, 0..6, 1..8) {
                let actor = Actor(actor);
                let is_seen = counter <= versions.get(&actor);
                assert_eq!(marks.has_erased(id, &Dot { actor, counter }), is_seen);
                assert!(!marks.lacked_by(versions).names(id));
            }
            let written = marks.all.values().map(|mark| mark.advanced.dots.len());
            let whole = erasures.iter().map(|(_, versions)| versions.dots.len());
            assert!(written.sum::<usize>() < whole.sum());
        }
    }
}
