//! Feeds that match patterns by embedding similarity, for engines whose pattern ids are not stable.
//! Two patterns have the "same meaning" if their cosine similarity reaches the belief threshold.
//!
//! Each observation is assigned to the nearest pattern with the same meaning, or becomes a new
//! pattern. Observations assigned to the same pattern are merged, and the result is diffed against
//! the stored pattern so that only new information is written.
//!
//! Separated nodes can give one id to different meanings. The pattern is then grouped by the
//! embedding with the lowest digest, and the other meaning becomes a pattern of its own when an
//! engine next reports it.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use consilience_crdt::model::codec::{digest, encode};
use consilience_crdt::model::{
    self, Change, Digest, NewDescription, Opinion, Part, Pattern, PatternId, Quote, ReplicaId,
    Snapshot,
};

use super::founders::found;
use super::matches::Matches;
use super::remainders::{Assigned, Remainders};
use super::run::{BATCH_SIZE, Report, Run, State};
use super::series::Series;
use crate::beliefs::{BeliefFilter, EpisodeSource, Groups, cited};
use crate::error::Result;
use crate::platform::environment;
use crate::similarity::Neighbor;
use crate::store::Observation;
use crate::tombstone::{Admission, EpisodeTimes, Evidence, TombstoneIndex};
use crate::writer::milliseconds;

type IgnoredFields = BTreeSet<&'static str>;
/// An observation with its [`Matches::key`].
type Keyed = (Option<Digest>, model::Observation);

impl Run<'_> {
    /// Writes what the observations add to the patterns with the same meaning. Returns the names of
    /// the fields that were ignored.
    pub fn report_by_meaning(
        &mut self,
        observations: &mut dyn Iterator<Item = Observation>,
    ) -> Result<IgnoredFields> {
        self.cap_weights()?;

        let space = &self.spaces.patterns;
        let tombstone_index = &mut self.state.tombstones;
        let matches = &mut self.state.matches;
        let founders = &mut self.state.founders;
        founders.update(space, tombstone_index)?;
        let mut outdated = BTreeSet::new();
        let known = space.with_beliefs(|patterns, cache| {
            let leaders = founders.outdated(patterns, &cache.groups).into_keys();
            outdated.extend(leaders.flat_map(|leader| cache.groups.members(&leader)));
            matches.take_valid(tombstone_index, |id| {
                cache.filter.get(patterns, id)?.meaning()
            })
        })?;

        let Validated {
            repeated,
            mut checked,
            times,
        } = Validated::new(observations, &known, &outdated, &mut self.report)?;
        tombstone_index.put_backlog_first(&mut checked);
        let mut ignored = IgnoredFields::new();
        let own_replica = space.store.incarnations()?.replica;
        let storing = Arc::new(());
        let mut replacing = Assigned::new();
        let erasures = self.filter;
        let mut offer = |target: &PatternId, new: &model::Observation| {
            if outdated.contains(target)
                && !new.episodes.is_empty()
                && new.embedding().is_some()
                && !erasures.is_some_and(|filter| filter.has_lost_episodes(new.pattern.as_str()))
            {
                replacing
                    .entry(target.clone())
                    .or_insert_with(|| new.clone());
            }
        };
        let source = space.episode_source();
        let (changes, has_new_meanings) = space.with_beliefs(|patterns, belief_cache| {
            let related = belief_cache.filter.related(patterns, tombstone_index);
            let mut assignments = Assignments {
                patterns,
                filter: &belief_cache.filter,
                evidence: Evidence::new(related, times),
                tombstone_index,
                by_pattern: BTreeMap::new(),
                returning: BTreeMap::new(),
                ignored: &mut ignored,
                matches,
                offer: &mut offer,
            };
            assignments.add_repeated(repeated);
            let unassigned = assignments.assign_by_id(checked, &belief_cache.groups);
            let dirty_leaders = assignments.assign_by_search(unassigned, &mut belief_cache.groups);
            if !dirty_leaders.is_empty() {
                belief_cache.storing = Arc::downgrade(&storing);
            }
            belief_cache.dirty_leaders.extend(dirty_leaders);

            // The groups already contain the new patterns, but some may get no write, and the store
            // may reject others. The next update of the cache drops those that were not stored.
            let assigned = assignments.by_pattern.keys();
            let new = assigned.filter(|id| !patterns.contains_key(*id));
            belief_cache.changed.extend(new.cloned());

            let changes = assignments.changes(own_replica, &belief_cache.groups, &*source)?;
            let mut written = changes.iter().map(Change::pattern);
            belief_cache.changed.extend(written.clone().cloned());
            let may_gain_meaning = |id| patterns.get(id).is_none_or(|old| old.embedding.is_none());
            let has_new_meanings = written.any(may_gain_meaning);
            Result::<_>::Ok((changes, has_new_meanings))
        })??;

        // Readers hide a pattern that returns until its tombstone records the new evidence.
        let has_tombstone_updates = self.flush_tombstone_updates()?;
        let mut changes = changes.into_iter().peekable();
        while changes.peek().is_some() {
            self.apply_changes(changes.by_ref().take(BATCH_SIZE).collect())?;
        }
        drop(storing);

        // A pattern that returns, or comes under a tombstone, gets the episodes and the embedding
        // that its tombstones have kept. Otherwise they would be missing until the next report.
        let mut tombstones = self.state.tombstones.all().iter();
        let holds_evidence = tombstones.any(|entry| !entry.record.reported.is_empty());
        if holds_evidence && (has_tombstone_updates || has_new_meanings) {
            self.reconcile()?;
        }
        self.replace_embeddings(&replacing)?;
        Ok(ignored)
    }

    /// Replaces the embeddings that have lost their founders: see `founders.rs`.
    fn replace_embeddings(&mut self, observations: &Assigned) -> Result<()> {
        if observations.is_empty() {
            return Ok(());
        }
        let State {
            founders,
            tombstones,
            ..
        } = &*self.state;
        let changes = self.spaces.patterns.with_beliefs(|patterns, cache| {
            founders.replacements(observations, patterns, cache, tombstones)
        })?;
        self.apply_changes(changes).map(drop)
    }
}

/// The valid observations of one report.
struct Validated<'a> {
    /// Those that the last report has matched, each with its pattern.
    repeated: Vec<(Keyed, &'a PatternId)>,
    /// All others.
    checked: Vec<Keyed>,
    times: EpisodeTimes,
}

impl<'a> Validated<'a> {
    /// Skips the embeddings with a `known` match, unless they may replace that of an `outdated`
    /// pattern. Lists invalid observations in `report`.
    fn new(
        observations: &mut dyn Iterator<Item = Observation>,
        known: &'a HashMap<Digest, PatternId>,
        outdated: &BTreeSet<PatternId>,
        report: &mut Report,
    ) -> Result<Self> {
        let mut checked = Vec::new();
        let mut repeated = Vec::new();
        let mut times = EpisodeTimes::new();
        for mut observation in observations {
            let key = Matches::key(&observation);
            let target = key.and_then(|key| known.get(&key));
            match target {
                Some(target) if outdated.contains(target) => {}
                Some(_) => observation.embedding = None,
                None => times.extend(observation.take_episode_times()),
            }
            let id = observation.pattern.clone();
            match (observation.validate(), target) {
                (Ok(observation), Some(target)) => repeated.push(((key, observation), target)),
                (Ok(observation), None) => checked.push((key, observation)),
                (Err(error), _) => report.refuse(id, error)?,
            }
        }

        Ok(Self {
            repeated,
            checked,
            times,
        })
    }
}

/// The observations of one report, merged by the pattern to which they are assigned.
struct Assignments<'a> {
    patterns: &'a Snapshot,
    filter: &'a BeliefFilter,
    tombstone_index: &'a mut TombstoneIndex,
    evidence: Evidence,
    by_pattern: Assigned,
    /// Like [`BeliefFilter::returned_against`], for the patterns that return with this report.
    returning: BTreeMap<PatternId, Vec<PatternId>>,
    ignored: &'a mut IgnoredFields,
    matches: &'a mut Matches,
    /// Sees each admitted observation with its pattern, before it is merged with others.
    offer: &'a mut dyn FnMut(&PatternId, &model::Observation),
}

impl Assignments<'_> {
    fn add_repeated(&mut self, repeated: Vec<(Keyed, &PatternId)>) {
        for ((key, observation), target) in repeated {
            // If the pattern has just been removed, the next report matches again.
            if self.remember(key, target) {
                self.add(target.clone(), observation);
            }
        }
    }

    /// Assigns the observations that have no embedding, or are stored under the reported id.
    /// Returns the others.
    fn assign_by_id(&mut self, observations: Vec<Keyed>, groups: &Groups) -> Vec<Keyed> {
        let mut unassigned = Vec::new();
        for (key, observation) in observations {
            let Some(embedding) = observation.embedding() else {
                self.assign(None, observation, &[], &[]);
                continue;
            };
            let id = &observation.pattern;
            if self.tombstone_index.active_position(id).is_none()
                && self.filter.returned_against(id).is_empty()
                && groups.contains(id, &embedding)
            {
                self.remember(key, id);
                self.add(observation.pattern.clone(), observation);
            } else {
                unassigned.push((key, observation));
            }
        }
        unassigned
    }

    /// Assigns each observation to its nearest pattern, or adds a new one to `groups`. Returns the
    /// leaders of the groups that have changed.
    fn assign_by_search(
        &mut self,
        observations: Vec<Keyed>,
        groups: &mut Groups,
    ) -> Vec<PatternId> {
        let mut dirty_leaders = Vec::new();
        let mut unassigned: Vec<_> = observations.into_iter().map(Some).collect();
        for batch in unassigned.chunks_mut(BATCH_SIZE) {
            let embeddings: Vec<_> = batch
                .iter()
                .flatten()
                .filter_map(|(_, observation)| observation.embedding())
                .collect();
            let queries = embeddings.iter().map(Vec::as_slice);
            dirty_leaders.extend(groups.match_or_insert(queries, |at, near| {
                let (key, observation) = batch[at].take()?;
                self.assign(key, observation, &embeddings[at], near)
            }));
        }
        dirty_leaders
    }

    /// Saves a match for the next report. Returns `false` unless the target is stored and visible.
    fn remember(&mut self, key: Option<Digest>, target: &PatternId) -> bool {
        let stored = self.filter.get(self.patterns, target);
        let Some((key, meaning)) = key.zip(stored.and_then(|stored| stored.meaning())) else {
            return false;
        };
        self.matches.insert(key, target, meaning);
        true
    }

    /// Assigns an observation to a pattern, unless a tombstone suppresses it. Returns the id if
    /// this creates a new pattern with an embedding.
    fn assign(
        &mut self,
        key: Option<Digest>,
        mut new: model::Observation,
        embedding: &[f32],
        near: &[Neighbor],
    ) -> Option<PatternId> {
        let nearest = near.first();
        let returned_against = |id: &PatternId| match self.returning.get(id) {
            Some(tombstones) => tombstones.as_slice(),
            None => self.filter.returned_against(id),
        };
        let index = &mut *self.tombstone_index;
        let tombstones =
            index.applicable_by_meaning(&new.pattern, embedding, nearest, returned_against);
        let label = new
            .label()
            .filter(|label| label.as_str() != new.pattern.as_str());
        let target = nearest.map_or(&new.pattern, |(_, id)| id);
        let has_returned = !returned_against(target).is_empty();
        let admission = index.admit(&tombstones, &mut self.evidence, &new, label, has_returned);
        let id_of = |position: &usize| index.all()[*position].pattern.id.clone();
        let against =
            matches!(admission, Admission::Only(_)).then(|| tombstones.iter().map(id_of).collect());
        match admission {
            Admission::All => {}
            Admission::Only(episodes) => new.episodes = episodes,
            Admission::Nothing => return None,
        }

        if embedding.is_empty() || nearest.is_some() {
            let id = nearest.map_or(&new.pattern, |(_, id)| id).clone();
            if tombstones.is_empty() {
                self.remember(key, &id);
            }
            self.add(id, new);
            return None;
        }

        let mut id = new.pattern.clone();
        // The stored pattern may be this one, hidden only until this report lets it return.
        let is_other = |stored: &Arc<Pattern>| {
            stored.embedding.is_some() && (against.is_none() || stored.meaning() != Some(embedding))
        };
        if self.patterns.get(&id).is_some_and(is_other) || self.by_pattern.contains_key(&id) {
            // The id is taken by a pattern with a different meaning, so derive a new one.
            let suffix = digest(&encode(&new.description)).to_string();
            id = PatternId::new(&with_suffix(id.as_str(), &suffix[..8])).ok()?;
        }
        self.returning
            .extend(against.map(|against| (id.clone(), against)));
        self.add(id.clone(), new);
        Some(id)
    }

    /// Merges an observation into the pattern `id`, keeping the opinion with the most weight and
    /// the latest time.
    fn add(&mut self, id: PatternId, mut new: model::Observation) {
        (self.offer)(&id, &new);
        new.weight
            .get_or_insert(u32::try_from(new.episodes.len()).unwrap_or(u32::MAX));
        // A label that repeats the engine's id says nothing about a pattern that is described.
        let is_described = self
            .patterns
            .get(&id)
            .is_some_and(|stored| stored.embedding.is_some())
            || self
                .by_pattern
                .get(&id)
                .is_some_and(|merged| merged.description.is_some());
        if let Some(description) = new.description.as_mut().filter(|_| is_described) {
            description
                .label
                .take_if(|label| label.as_str() == new.pattern.as_str());
        }

        let merged = self
            .by_pattern
            .get(&id)
            .and_then(|merged| merged.description.as_ref());
        let needs_text = merged.is_none_or(|merged| merged.text.is_none());
        let meaning = self.patterns.get(&id).and_then(|stored| stored.meaning());
        let tombstones = &*self.tombstone_index;
        new.retain_quote(|episode| needs_text && !tombstones.is_retracted(episode, &id, meaning));

        new.pattern = id.clone();
        match self.by_pattern.entry(id) {
            Entry::Vacant(entry) => drop(entry.insert(new)),
            Entry::Occupied(mut entry) => {
                let merged = entry.get_mut();
                // `append` would rebuild the whole set for each observation.
                merged.episodes.extend(new.episodes);
                let is_better = (new.weight, new.opinion) > (merged.weight, merged.opinion);
                if new.opinion.is_some() && (is_better || merged.opinion.is_none()) {
                    merged.opinion = new.opinion;
                    merged.weight = new.weight;
                }
                // An observation without a time is current.
                merged.at = merged.at.zip(new.at).map(|(old, new)| old.max(new));
                if let Some(new) = new.description {
                    let merged = merged.description.get_or_insert_default();
                    let new = missing_fields(new, merged, self.ignored);
                    merged.label = merged.label.take().or(new.label);
                    merged.text = merged.text.take().or(new.text);
                    merged.metadata = merged.metadata.take().or(new.metadata);
                }
            }
        }
    }

    /// Diffs the observations against the stored patterns. `own` is this store's replica id.
    fn changes(
        mut self,
        own: ReplicaId,
        groups: &Groups,
        source: &dyn EpisodeSource,
    ) -> Result<Vec<Change>> {
        let remainders = Remainders {
            patterns: self.patterns,
            filter: self.filter,
            tombstones: self.tombstone_index,
            groups,
        };
        remainders.heal(&mut self.by_pattern);

        let now = milliseconds(environment::now());
        let reported: BTreeSet<_> = self
            .by_pattern
            .keys()
            .map(|id| Part::of(id).series)
            .collect();
        let queries = self.by_pattern.iter().map(|(id, new)| {
            let mut sought = new.episodes.clone();
            sought.extend(
                self.patterns
                    .get(id)
                    .map_or_default(|stored| stored.quoted_episodes()),
            );
            (Series::find(self.patterns, id).parts(), sought)
        });
        let cited = cited(queries, source)?;

        let mut changes = Vec::new();
        for ((id, mut new), cited) in self.by_pattern.into_iter().zip(cited) {
            let stored = self.patterns.get(&id);
            let reported_embedding = new.embedding();
            let embedding = stored
                .and_then(|stored| stored.meaning())
                .or(reported_embedding.as_deref());
            let series = Series::find(self.patterns, &id);
            let had_episodes = !new.episodes.is_empty();
            new.episodes.retain(|episode| {
                !cited.contains(episode)
                    && !self.tombstone_index.is_retracted(episode, &id, embedding)
            });
            // A deletion or an erasure may have undone this pattern, and would after every report.
            let is_erased = || self.tombstone_index.erased().marks().names(&id);
            if stored.is_none() && new.episodes.is_empty() && (had_episodes || is_erased()) {
                continue;
            }
            if let Some(stored) = stored {
                let old = series.opinion_of(own);
                let is_known = old.is_some_and(|old| {
                    Some(old.weight) >= new.weight
                        && Some((old.confidence, old.strength)) == new.opinion
                });

                // A belief counts a replica's newest opinion on any member. That may be the opinion
                // of a predecessor, on a member to which this node never reports.
                let counted = own
                    .is_named()
                    .then(|| counted_opinion(self.patterns, groups, &id, own));
                let counted = counted.flatten();
                let is_hidden = counted.is_some_and(|(part, counted)| {
                    !reported.contains(&part.series)
                        && Some((counted.confidence, counted.strength)) != new.opinion
                });
                // Only the opinion records when episodes were last added.
                let has_grown = !new.episodes.is_empty();
                new.opinion = new.opinion.filter(|_| !is_known || is_hidden || has_grown);
                if let (Some((_, counted)), Some(_)) = (counted, new.opinion) {
                    new.at = Some(new.at.unwrap_or(now).max(counted.next_time()));
                }
                new.weight = new.weight.max(old.map(|old| old.weight));
                if stored.embedding.is_some() {
                    let is_cited = |id: &str| cited.contains(id);
                    let text = stored
                        .texts()
                        .find(|text| Quote::is_allowed(text, is_cited));
                    let existing = NewDescription {
                        label: stored.label.clone(),
                        text: text.cloned(),
                        metadata: stored.metadata.clone(),
                        ..NewDescription::default()
                    };
                    let missing = new
                        .description
                        .map(|new| missing_fields(new, &existing, self.ignored));
                    new.description =
                        missing.filter(|missing| *missing != NewDescription::default());
                }
            }

            // An engine cites only missing episodes, which would leave the embedding no founders.
            let shown = self.filter.get(self.patterns, &id);
            let first_embedding = new
                .description
                .as_ref()
                .and_then(|new| new.embedding.as_ref());
            let founding = shown
                .zip(first_embedding)
                .filter(|(shown, _)| new.episodes.is_empty() && !shown.episodes.is_empty())
                .map(|(shown, embedding)| found(shown, embedding));

            let mut divided = series.divide(new, embedding, self.tombstone_index);
            divided.retain(|new| {
                !new.episodes.is_empty() || new.opinion.is_some() || new.description.is_some()
            });
            changes.extend(divided.into_iter().map(Change::Observe));
            changes.extend(founding);
        }
        Ok(changes)
    }
}

/// Appends up to 15 bytes to an id, which is shortened to make room for them.
pub fn with_suffix(id: &str, suffix: &str) -> String {
    // An id has up to 256 bytes, and a character up to four.
    const PREFIX_CHARS: usize = 60;
    let prefix: String = id.chars().take(PREFIX_CHARS).collect();
    format!("{prefix}~{suffix}")
}

/// Returns the newest opinion of `replica` in the belief of the pattern `id`, and where it is.
fn counted_opinion<'a>(
    patterns: &'a Snapshot,
    groups: &Groups,
    id: &PatternId,
    replica: ReplicaId,
) -> Option<(Part, &'a Opinion)> {
    let members = groups.members(groups.leader(id)?);
    let opinions = members.iter().filter_map(|id| {
        let mut opinions = patterns.get(id)?.sources.opinions.iter();
        Some((Part::of(id), opinions.find(|old| old.replica == replica)?))
    });
    opinions.max_by_key(|(_, opinion)| opinion.order())
}

/// Returns the label, text and metadata of `new` that `existing` lacks, and adds those that differ
/// to `ignored`. If they replaced the existing values, observations with the same meaning would
/// overwrite each other in every run.
fn missing_fields(
    new: NewDescription,
    existing: &NewDescription,
    ignored: &mut IgnoredFields,
) -> NewDescription {
    fn if_missing<T: PartialEq>(
        new: Option<T>,
        existing: Option<&T>,
        name: &'static str,
        ignored: &mut IgnoredFields,
    ) -> Option<T> {
        if new
            .as_ref()
            .zip(existing)
            .is_some_and(|(new, old)| new != old)
        {
            ignored.insert(name);
        }
        new.filter(|_| existing.is_none())
    }

    let NewDescription {
        label,
        text,
        metadata,
        ..
    } = existing;
    // Any quote is as good as another.
    let new_text = new
        .text
        .filter(|new| text.is_none() || Quote::parse(new).is_none());
    NewDescription {
        label: if_missing(new.label, label.as_ref(), "label (already set)", ignored),
        text: if_missing(new_text, text.as_ref(), "text (already set)", ignored),
        metadata: if_missing(
            new.metadata,
            metadata.as_ref(),
            "metadata (already set)",
            ignored,
        ),
        ..NewDescription::default()
    }
}
