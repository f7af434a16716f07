//! Incremental leader clustering of patterns into beliefs.
//!
//! Patterns are ranked by the hash of their id. A pattern leads a belief if no earlier leader is
//! within the similarity threshold; otherwise it joins the most similar earlier leader. The
//! clustering therefore depends only on the current ids and embeddings, not on the order of updates
//! or on the amount of evidence.
//!
//! Of several similar concurrent embeddings, the one with the lowest digest is used, because their
//! mean would shift as their weights change.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};

use consilience_crdt::model::{Part, PatternId};

use super::matrix::EmbeddingMatrix;
use crate::similarity::{Neighbor, quantize};
use crate::tombstone::Threshold;

/// The number of rows per batched neighbor query.
const BATCH_SIZE: usize = 64;
/// If more than one in this many patterns needs a leader, reclustering all of them is cheaper than
/// updating incrementally.
const REBUILD_RATIO: usize = 8;

/// The assignment of patterns to beliefs.
pub struct Groups {
    threshold: Threshold,
    /// The number of dimensions and the matrix row of each pattern.
    locations: HashMap<PatternId, (usize, usize)>,
    /// One clustering per number of dimensions, since other embeddings are not comparable.
    by_dimensions: BTreeMap<usize, Clustering>,
}

/// The clustering of all embeddings with the same number of dimensions.
struct Clustering {
    matrix: EmbeddingMatrix,
    members: Vec<Option<Member>>,
    free: Vec<usize>,
}

/// The pattern of a row.
struct Member {
    id: PatternId,
    /// The hash of the id. Lower ranks come first. A continuation directly follows the pattern that
    /// it continues, so it joins the same belief and never changes the id of one.
    rank: Part,
    /// The row of this pattern's leader: its own row if it leads, or `None` while unassigned.
    leader: Option<usize>,
    /// The rows of this pattern's followers, if it is a leader.
    followers: BTreeSet<usize>,
}

/// Pending updates for one number of dimensions.
#[derive(Default)]
struct Changes<'a> {
    /// Rows whose leader is gone.
    orphans: Vec<usize>,
    new: Vec<(&'a PatternId, &'a [f32])>,
}

/// Rows that need a leader, in rank order.
type Queue = BTreeSet<(Part, usize)>;

impl Groups {
    /// Creates an empty clustering. Its threshold cannot change.
    pub fn new(threshold: Threshold) -> Self {
        Self {
            threshold,
            locations: HashMap::new(),
            by_dimensions: BTreeMap::new(),
        }
    }

    /// Sets the embeddings of the given patterns; `None` removes a pattern. Returns the leaders of
    /// the beliefs whose membership may have changed.
    pub fn set(&mut self, changes: &[(PatternId, Option<&[f32]>)]) -> BTreeSet<PatternId> {
        let mut dirty_leaders = BTreeSet::new();
        let mut by_dimensions = BTreeMap::<_, Changes>::new();
        for (id, embedding) in changes {
            if embedding.is_some_and(|new| self.contains(id, new)) {
                continue;
            }
            if let Some((old, row)) = self.locations.remove(id)
                && let Some(clustering) = self.by_dimensions.get_mut(&old)
            {
                by_dimensions
                    .entry(old)
                    .or_default()
                    .orphans
                    .extend(clustering.leave(row, &mut dirty_leaders));
                clustering.clear(row);
            }
            if let Some(embedding) = embedding {
                by_dimensions
                    .entry(embedding.len())
                    .or_default()
                    .new
                    .push((id, *embedding));
            }
        }

        for (dimensions, Changes { orphans, new }) in by_dimensions {
            let clustering = self.by_dimensions.entry(dimensions);
            let clustering = clustering
                .or_insert_with(|| Clustering::new(dimensions, self.threshold, Vec::new()));
            let count = orphans.len() + new.len();
            if count > BATCH_SIZE && REBUILD_RATIO * count > clustering.members.len() {
                dirty_leaders.extend(clustering.leaders());
                *clustering =
                    Clustering::new(dimensions, self.threshold, clustering.patterns_with(new));
                dirty_leaders.extend(clustering.leaders());
                self.locations.extend(
                    clustering
                        .ids()
                        .map(|(row, id)| (id.clone(), (dimensions, row))),
                );
                continue;
            }

            let mut queue: Queue = orphans
                .into_iter()
                .filter_map(|row| clustering.queue_entry(row))
                .collect();
            for (id, embedding) in new {
                let row = clustering.add(embedding);
                clustering.members[row] = Some(Member::new(id.clone()));
                self.locations.insert(id.clone(), (dimensions, row));
                queue.extend(clustering.queue_entry(row));
            }
            clustering.assign_leaders(queue, BTreeMap::new(), &mut dirty_leaders);
        }
        dirty_leaders
    }

    /// Whether `id` is present with this embedding, compared after quantization.
    pub fn contains(&self, id: &PatternId, embedding: &[f32]) -> bool {
        self.location(id)
            .is_some_and(|(clustering, row)| clustering.matrix.row(row) == quantize(embedding))
    }

    /// Returns the leader of the belief that contains `id`.
    pub fn leader(&self, id: &PatternId) -> Option<&PatternId> {
        let (clustering, row) = self.location(id)?;
        clustering.id(clustering.leader(row)?)
    }

    /// Returns the members of the belief led by `leader`, starting with the leader. The result is
    /// empty if `leader` is not a leader.
    pub fn members(&self, leader: &PatternId) -> Vec<PatternId> {
        let location = self
            .location(leader)
            .filter(|(clustering, row)| clustering.leads(*row));
        let Some((clustering, row)) = location else {
            return Vec::new();
        };
        let followers = clustering.members[row]
            .iter()
            .flat_map(|leader| &leader.followers);
        let mut followers: Vec<usize> = followers.copied().collect();
        followers.sort_by_key(|other| clustering.rank(*other));
        [row]
            .into_iter()
            .chain(followers)
            .filter_map(|row| clustering.id(row).cloned())
            .collect()
    }

    fn location(&self, id: &PatternId) -> Option<(&Clustering, usize)> {
        let (dimensions, row) = self.locations.get(id)?;
        Some((self.by_dimensions.get(dimensions)?, *row))
    }

    /// Calls `accept` with the index of each embedding and its neighbors, most similar first. A
    /// pattern precedes its continuations.
    ///
    /// If `accept` returns an id, the embedding is inserted as a new pattern and can be a neighbor
    /// of later embeddings. Returns the leaders of the beliefs that changed.
    pub fn match_or_insert<'a>(
        &mut self,
        embeddings: impl IntoIterator<Item = &'a [f32]>,
        mut accept: impl FnMut(usize, &[Neighbor]) -> Option<PatternId>,
    ) -> BTreeSet<PatternId> {
        self.match_or_insert_dyn(&mut embeddings.into_iter(), &mut accept)
    }

    /// The body of [`Groups::match_or_insert`], which is compiled only once.
    fn match_or_insert_dyn(
        &mut self,
        embeddings: &mut dyn Iterator<Item = &[f32]>,
        accept: &mut dyn FnMut(usize, &[Neighbor]) -> Option<PatternId>,
    ) -> BTreeSet<PatternId> {
        let mut dirty_leaders = BTreeSet::new();
        let mut by_dimensions = BTreeMap::<usize, Vec<_>>::new();
        for (index, embedding) in embeddings.enumerate() {
            by_dimensions
                .entry(embedding.len())
                .or_default()
                .push((index, embedding));
        }

        for (dimensions, group) in by_dimensions {
            let clustering = self.by_dimensions.entry(dimensions);
            let clustering = clustering
                .or_insert_with(|| Clustering::new(dimensions, self.threshold, Vec::new()));
            for batch in group.chunks(BATCH_SIZE) {
                let added: Vec<usize> = batch
                    .iter()
                    .map(|(_, embedding)| clustering.add(embedding))
                    .collect();
                let near = clustering.matrix.near(&added);
                for (((index, _), row), mut near) in batch.iter().zip(added).zip(near) {
                    near.retain(|(_, other)| clustering.members[*other].is_some());
                    let with_id = |(similarity, other): &(i32, usize)| {
                        Some((*similarity, clustering.id(*other)?.clone()))
                    };
                    let mut neighbors: Vec<Neighbor> = near.iter().filter_map(with_id).collect();
                    neighbors.sort_by_cached_key(|(similarity, id)| {
                        (Reverse(*similarity), Part::of_continuation(id), id.clone())
                    });
                    let Some(id) = accept(*index, &neighbors) else {
                        clustering.clear(row);
                        continue;
                    };
                    self.locations.insert(id.clone(), (dimensions, row));
                    clustering.members[row] = Some(Member::new(id));
                    let queue = Queue::from_iter(clustering.queue_entry(row));
                    clustering.assign_leaders(queue, [(row, near)].into(), &mut dirty_leaders);
                }
            }
        }
        dirty_leaders
    }
}

impl Member {
    fn new(id: PatternId) -> Self {
        let rank = Part::of(&id);
        Self {
            id,
            rank,
            leader: None,
            followers: BTreeSet::new(),
        }
    }
}

impl Clustering {
    /// Clusters `patterns` from scratch. Their embeddings must come from [`quantize`].
    fn new(dimensions: usize, threshold: Threshold, mut patterns: Vec<(Member, Vec<i16>)>) -> Self {
        patterns.sort_by_key(|(member, _)| member.rank);
        let quantized = patterns
            .iter()
            .flat_map(|(_, quantized)| quantized)
            .copied()
            .collect();
        let matrix = EmbeddingMatrix::new(dimensions, quantized, threshold.cosine());
        let members = patterns
            .into_iter()
            .map(|(member, _)| Some(member))
            .collect();
        let mut clustering = Self {
            matrix,
            members,
            free: Vec::new(),
        };
        for (row, leader) in clustering.matrix.leaders().into_iter().enumerate() {
            clustering.join(row, leader);
        }
        clustering
    }

    /// Returns the existing patterns followed by `new`, as input for [`Clustering::new`].
    fn patterns_with(&self, new: Vec<(&PatternId, &[f32])>) -> Vec<(Member, Vec<i16>)> {
        let old = self
            .ids()
            .map(|(row, id)| (id, self.matrix.row(row).to_vec()));
        let new = new
            .into_iter()
            .map(|(id, embedding)| (id, quantize(embedding)));
        old.chain(new)
            .map(|(id, quantized)| (Member::new(id.clone()), quantized))
            .collect()
    }

    /// Iterates over the occupied rows.
    fn ids(&self) -> impl Iterator<Item = (usize, &PatternId)> {
        (0..self.members.len()).filter_map(|row| Some((row, self.id(row)?)))
    }

    fn leaders(&self) -> impl Iterator<Item = PatternId> {
        self.ids()
            .filter(|(row, _)| self.leads(*row))
            .map(|(_, id)| id.clone())
    }

    /// Allocates a row for `embedding`, without assigning a pattern to it yet.
    fn add(&mut self, embedding: &[f32]) -> usize {
        let row = self.free.pop().unwrap_or(self.members.len());
        if row == self.members.len() {
            self.members.push(None);
        }
        self.matrix.set(row, Some(embedding));
        row
    }

    fn clear(&mut self, row: usize) {
        self.matrix.set(row, None);
        self.members[row] = None;
        self.free.push(row);
    }

    fn id(&self, row: usize) -> Option<&PatternId> {
        Some(&self.members[row].as_ref()?.id)
    }

    fn rank(&self, row: usize) -> Option<Part> {
        Some(self.members[row].as_ref()?.rank)
    }

    fn leader(&self, row: usize) -> Option<usize> {
        self.members[row].as_ref()?.leader
    }

    fn leads(&self, row: usize) -> bool {
        self.leader(row) == Some(row)
    }

    /// Returns the [`Queue`] entry for `row`, or `None` if the row is free.
    fn queue_entry(&self, row: usize) -> Option<(Part, usize)> {
        Some((self.rank(row)?, row))
    }

    fn join(&mut self, row: usize, leader: usize) {
        if let Some(member) = &mut self.members[row] {
            member.leader = Some(leader);
        }
        if let Some(leader) = self.members[leader].as_mut().filter(|_| leader != row) {
            leader.followers.insert(row);
        }
    }

    /// Removes `row` from its belief. Returns its former followers, which need a new leader.
    fn leave(&mut self, row: usize, dirty_leaders: &mut BTreeSet<PatternId>) -> BTreeSet<usize> {
        let Some(member) = &mut self.members[row] else {
            return BTreeSet::new();
        };
        let leader = member.leader.take();
        let followers = std::mem::take(&mut member.followers);

        if let Some(leader) = leader.and_then(|leader| self.members[leader].as_mut()) {
            leader.followers.remove(&row);
            dirty_leaders.insert(leader.id.clone());
        }
        for other in &followers {
            if let Some(other) = &mut self.members[*other] {
                other.leader = None;
            }
        }
        followers
    }

    /// Assigns a leader to each queued row. `near` caches neighbors that are already computed.
    fn assign_leaders(
        &mut self,
        mut queue: Queue,
        mut near: BTreeMap<usize, Vec<(i32, usize)>>,
        dirty_leaders: &mut BTreeSet<PatternId>,
    ) {
        while let Some((rank, row)) = queue.pop_first() {
            if !near.contains_key(&row) {
                // Compute the neighbors of the next queued rows in the same batch.
                let next = queue
                    .iter()
                    .map(|next| next.1)
                    .filter(|next| !near.contains_key(next));
                let next: Vec<usize> = [row].into_iter().chain(next).take(BATCH_SIZE).collect();
                near.extend(next.iter().copied().zip(self.matrix.near(&next)));
            }

            let similar = near.remove(&row).unwrap_or_default().into_iter();
            let (before, after): (Vec<_>, _) =
                similar.partition(|(_, other)| self.rank(*other) < Some(rank));
            // The most similar leader wins, and the lowest rank breaks ties.
            let preference = |clustering: &Self, similarity, leader| {
                (similarity, Reverse(clustering.rank(leader)))
            };
            let leaders = before.into_iter().filter(|(_, other)| self.leads(*other));
            let best =
                leaders.max_by_key(|(similarity, other)| preference(self, *similarity, *other));
            let leader = best.map_or(row, |(_, leader)| leader);
            self.join(row, leader);
            dirty_leaders.extend(self.id(leader).cloned());

            if leader != row {
                continue;
            }
            // This row is a new leader, so later neighbors may have to join it.
            for (similarity, other) in after {
                let Some(old) = self.leader(other) else {
                    continue;
                };
                if old == other {
                    let orphans = self.leave(other, dirty_leaders).into_iter().chain([other]);
                    queue.extend(orphans.filter_map(|row| self.queue_entry(row)));
                } else if preference(self, similarity, row)
                    > preference(self, self.matrix.similarity(old, other), old)
                {
                    self.leave(other, dirty_leaders);
                    self.join(other, row);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::similarity::similarity;

    /// A linear congruential generator. `value` returns numbers from -1 to 1.
    struct Random(u64);

    impl Random {
        fn number(&mut self) -> u64 {
            self.0 = self
                .0
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            self.0 >> 33
        }

        #[allow(clippy::cast_precision_loss)]
        fn value(&mut self) -> f32 {
            self.number() as f32 / (1_u64 << 30) as f32 - 1.0
        }
    }

    fn leaders(groups: &Groups, ids: impl Iterator<Item = PatternId>) -> Vec<Option<PatternId>> {
        ids.map(|id| groups.leader(&id).cloned()).collect()
    }

    /// After each change, incremental clustering agrees with clustering from scratch.
    #[test]
    #[ignore = "slow"]
    fn beliefs_do_not_depend_on_the_order_of_changes() {
        for cosine in [0.5, 0.85, 0.9] {
            compare_with_clustering_from_scratch(Threshold::new(cosine).unwrap());
        }
    }

    fn compare_with_clustering_from_scratch(threshold: Threshold) {
        let mut random = Random(1);
        let topics: Vec<Vec<f32>> = (0..12)
            .map(|_| (0..24).map(|_| 0.8 + random.value()).collect())
            .collect();
        let mut groups = Groups::new(threshold);
        let mut embeddings = BTreeMap::<PatternId, Vec<f32>>::new();
        let mut largest = 0;
        for step in 0..600 {
            let topic = usize::try_from(random.number()).unwrap() % topics.len();
            let embedding: Vec<f32> = topics[topic]
                .iter()
                .map(|value| value + 0.45 * random.value())
                .collect();
            let new = PatternId::new(&format!("pattern {step}")).unwrap();
            let existing = usize::try_from(random.number()).unwrap() % embeddings.len().max(1);
            let existing = embeddings.keys().nth(existing).cloned();
            match (random.number() % 10, existing) {
                (0..2, Some(id)) => {
                    groups.set(&[(id.clone(), None)]);
                    embeddings.remove(&id);
                }
                (2..4, Some(id)) => {
                    groups.set(&[(id.clone(), Some(&embedding))]);
                    embeddings.insert(id, embedding);
                }
                (4..7, _) => {
                    groups.match_or_insert([embedding.as_slice()], |_, near| {
                        let like = |other: &Vec<f32>| {
                            similarity(&quantize(&embedding), &quantize(other), threshold.cosine())
                        };
                        let same = embeddings.values().filter_map(like);
                        assert_eq!(near.len(), same.count());
                        Some(new.clone())
                    });
                    embeddings.insert(new, embedding);
                }
                _ => {
                    groups.set(&[(new.clone(), Some(&embedding))]);
                    embeddings.insert(new, embedding);
                }
            }
            let mut from_scratch = Groups::new(threshold);
            let patterns: Vec<_> = embeddings
                .iter()
                .map(|(id, embedding)| (id.clone(), Some(embedding.as_slice())))
                .collect();
            from_scratch.set(&patterns);
            let ids = || embeddings.keys().cloned();
            assert_eq!(
                leaders(&groups, ids()),
                leaders(&from_scratch, ids()),
                "after step {step}"
            );
            for id in ids() {
                let members = groups.members(&id);
                assert!(
                    members
                        .iter()
                        .all(|member| groups.leader(member) == Some(&id))
                );
                largest = largest.max(members.len());
            }
        }
        assert!(largest > 10, "{largest}");
    }
}
