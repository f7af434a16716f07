//! Summaries of beliefs, whose size does not depend on the number of episodes.
//!
//! A summary shares its members with the view of the space. When a member changes, only that member
//! is compared with its earlier state, and continuations keep each member small.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap, btree_map};
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use consilience_crdt::model::{EpisodeId, Part, Pattern, PatternId, Quote, Text};
use itertools::{Either, Itertools};

use crate::platform::environment::{Limit, lowered};
use crate::search::{WordIndex, Words, searchable_text};
use crate::tombstone::Threshold;

/// The most episodes in the pattern of a summary.
const SAMPLE_SIZE: usize = 100;
/// The most patterns in a [`WordIndex`], which is built again whenever a word changes.
const WORD_INDEX_MAX: usize = 1024;

/// A [belief](crate::Space::current_beliefs) with a sample of its episodes.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct BeliefSummary {
    /// The members, combined into one pattern. It has at most 100 episodes, from the members that
    /// were observed last.
    pub pattern: Pattern,
    /// The number of all episodes.
    pub episode_count: usize,
    /// Large ones may be packed.
    pub(crate) members: Vec<Arc<Pattern>>,
    /// All episodes, if a member is packed and an application has asked for them.
    unpacked: OnceLock<Vec<EpisodeId>>,
}

/// The summaries of all beliefs in a space, returned by
/// [`Inspector::belief_summaries`](crate::Inspector::belief_summaries).
#[derive(Clone, Default, Debug)]
pub struct BeliefSummaries {
    by_id: BTreeMap<PatternId, Arc<BeliefSummary>>,
    by_member: HashMap<PatternId, Arc<BeliefSummary>>,
    /// The threshold at which the patterns were grouped.
    pub(crate) threshold: Threshold,
    /// Built by the first search by text. The next summaries keep it if they have the same words,
    /// so a word leaves the index together with its text.
    word_index: OnceLock<Arc<WordIndex>>,
}

impl BeliefSummary {
    /// The id of the belief, which can change when it merges with another one.
    pub fn id(&self) -> &str {
        self.pattern.id.as_str()
    }

    /// The embedding, which is empty if the belief has none.
    pub fn embedding(&self) -> &[f32] {
        self.pattern.embedding.as_deref().unwrap_or_default()
    }

    /// The mean confidence of all nodes, weighted by their evidence, or 0 if none has set one.
    pub fn confidence(&self) -> f64 {
        self.pattern.confidence.unwrap_or_default().mean
    }

    /// The highest strength of any node, or 0 if none has set one.
    pub fn strength(&self) -> f64 {
        self.pattern.strength.unwrap_or_default().max
    }

    /// When any node last observed the belief, or the Unix epoch if that is unknown.
    pub fn observed_at(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_millis(self.pattern.observed_at.unwrap_or(0))
    }

    /// Iterates over the sample of at most 100 episodes, in order of id.
    pub fn sample(&self) -> impl Iterator<Item = &EpisodeId> {
        self.pattern.episodes.iter()
    }

    /// Iterates over all episodes in order of id. For a large belief, the first call decodes them
    /// all. They then take about 70 bytes each, for as long as the summary exists.
    pub fn episodes(&self) -> impl Iterator<Item = &EpisodeId> {
        if self.members.iter().all(|member| member.is_whole()) {
            return Either::Left(
                self.members
                    .iter()
                    .map(|member| &member.episodes)
                    .kmerge()
                    .dedup(),
            );
        }
        Either::Right(
            self.unpacked
                .get_or_init(|| self.stream_episodes().collect())
                .iter(),
        )
    }

    /// Like [`Self::episodes`], but decodes them one at a time.
    pub(crate) fn stream_episodes(&self) -> impl Iterator<Item = EpisodeId> {
        all_episodes(&self.members)
    }

    /// Returns the text. Of a [quote](crate::Observation::quote), these are only the words.
    pub fn text(&self) -> Option<&str> {
        let text = self.pattern.text.as_ref()?.as_str();
        Some(Quote::parse(text).map_or(text, |quote| quote.words))
    }

    /// Returns `None` if there are no members. `earlier` is any other summary, ideally a similar
    /// one.
    pub(crate) fn new(
        id: &PatternId,
        members: Vec<Arc<Pattern>>,
        earlier: Option<&Self>,
    ) -> Option<Self> {
        let mut parts: Vec<_> = members
            .iter()
            .map(|member| member.without_episodes())
            .collect();
        for part in &mut parts {
            part.retain_quotes(|episode| cites(&members, episode));
        }
        let mut pattern = if parts.len() == 1 {
            parts.pop()?
        } else {
            Pattern::combine(parts.iter())?
        };
        pattern.id = id.clone();
        pattern.episodes = sample(&members, earlier)?;

        let episode_count = match (&members[..], earlier) {
            ([only], _) => only.episode_count(),
            (_, Some(earlier)) if earlier.members.len() == members.len() => {
                earlier.recount(&members)
            }
            _ => all_episodes(&members).count(),
        };
        debug_assert_eq!(pattern.episodes.len(), episode_count.min(SAMPLE_SIZE));
        Some(Self {
            pattern,
            episode_count,
            members,
            unpacked: OnceLock::new(),
        })
    }

    /// Counts the episodes after replacing each member with the one at its index in `new`.
    fn recount(&self, new: &[Arc<Pattern>]) -> usize {
        let mut count = self.episode_count;
        for (index, (before, after)) in self.members.iter().zip(new).enumerate() {
            if Arc::ptr_eq(before, after) {
                continue;
            }
            let is_elsewhere = |episode: &EpisodeId| {
                cites(&new[..index], episode.as_str())
                    || cites(&self.members[index + 1..], episode.as_str())
            };
            let added = after.episodes_not_in(before);
            count += added.iter().filter(|id| !is_elsewhere(id)).count();
            if after.episode_count() < before.episode_count() + added.len() {
                let removed = before.episodes_not_in(after);
                count -= removed.iter().filter(|id| !is_elsewhere(id)).count();
            }
        }
        count
    }

    pub(crate) fn cites(&self, episode: &str) -> bool {
        cites(&self.members, episode)
    }

    /// The number of members that share an episode with an earlier one. Skips continuations.
    pub(crate) fn overlapping_members(&self) -> usize {
        let citations: usize = self
            .members
            .iter()
            .map(|member| member.episode_count())
            .sum();
        if citations == self.episode_count {
            return 0;
        }

        let mut first_parts = self.members.clone();
        first_parts.retain(|member| Part::of_continuation(&member.id).is_none());
        let overlaps = |(index, member): &(usize, &Arc<Pattern>)| {
            let mut earlier = first_parts[..*index].iter();
            earlier.any(|other| member.any_episode(|episode| other.cites(episode)))
        };
        first_parts.iter().enumerate().filter(overlaps).count()
    }
}

impl BeliefSummaries {
    pub(super) fn new(threshold: Threshold) -> Self {
        Self {
            threshold,
            ..Self::default()
        }
    }

    /// Returns the belief that has this id, or contains the pattern with this id.
    pub fn get(&self, pattern: &str) -> Option<&Arc<BeliefSummary>> {
        self.by_id
            .get(pattern)
            .or_else(|| self.by_member.get(pattern))
    }

    /// Iterates over the beliefs in order of id.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<BeliefSummary>> {
        self.by_id.values()
    }

    /// The number of beliefs.
    pub fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Returns `true` if there are no beliefs.
    pub fn is_empty(&self) -> bool {
        self.by_id.is_empty()
    }

    /// Returns an index of the words that the beliefs show, or `None` if they have too many members.
    pub(crate) fn word_index(&self) -> io::Result<Option<&WordIndex>> {
        if self.word_index.get().is_none()
            && let Some(words) = self.words()
        {
            let index = Arc::new(WordIndex::new(words)?);
            self.word_index.get_or_init(|| index);
        }
        Ok(self.word_index.get().map(Arc::as_ref))
    }

    /// Returns the words of each member, without the quotes of episodes outside its belief.
    fn words(&self) -> Option<Vec<Words>> {
        let members = self.by_id.len() + self.by_member.len();
        if members > lowered(Limit::WordIndex).unwrap_or(WORD_INDEX_MAX) {
            return None;
        }

        let mut words = Vec::with_capacity(members);
        for belief in self.iter() {
            let is_shown = |text: &Text| Quote::is_allowed(text, |id| belief.cites(id));
            for member in &belief.members {
                words.push((member.id.clone(), searchable_text(member, is_shown)));
            }
        }
        Some(words)
    }

    /// Summarizes beliefs, given their ids and members. Reuses the summaries that are unchanged.
    pub(super) fn updated<'a>(
        &self,
        beliefs: impl Iterator<Item = (&'a PatternId, Vec<Arc<Pattern>>)>,
    ) -> Self {
        let mut updated = Self::new(self.threshold);
        for (id, members) in beliefs {
            let is_unchanged = |old: &BeliefSummary| {
                old.members
                    .iter()
                    .map(Arc::as_ptr)
                    .eq(members.iter().map(Arc::as_ptr))
            };
            let summary = match self.by_id.get(id) {
                Some(old) if is_unchanged(old) => Some(old.clone()),
                old => BeliefSummary::new(id, members, old.map(Arc::as_ref)).map(Arc::new),
            };
            let Some(summary) = summary else {
                continue;
            };

            for member in summary.members.iter().filter(|member| member.id != *id) {
                updated.by_member.insert(member.id.clone(), summary.clone());
            }
            updated.by_id.insert(id.clone(), summary);
        }

        if let Some(index) = self.word_index.get()
            && updated.words().as_deref() == Some(index.words())
        {
            updated.word_index = self.word_index.clone();
        }
        updated
    }
}

impl<'a> IntoIterator for &'a BeliefSummaries {
    type Item = &'a Arc<BeliefSummary>;
    type IntoIter = btree_map::Values<'a, PatternId, Arc<BeliefSummary>>;

    fn into_iter(self) -> Self::IntoIter {
        self.by_id.values()
    }
}

/// Returns the highest episodes of the members that were observed last.
fn sample(
    members: &[Arc<Pattern>],
    earlier: Option<&BeliefSummary>,
) -> Option<BTreeSet<EpisodeId>> {
    let mut members = newest_first(members);
    let newest = members.next()?;
    if let Some(earlier) = earlier
        && let Some(before) = newest_first(&earlier.members).next()
        && before.episode_count() >= SAMPLE_SIZE
        && let Some(added) = newest.added_to_highest(before, SAMPLE_SIZE)
    {
        earlier.pattern.prefetch_episodes();
        let mut sample = earlier.pattern.episodes.clone();
        sample.extend(added);
        while sample.len() > SAMPLE_SIZE {
            sample.pop_first();
        }
        return Some(sample);
    }

    // Collecting is faster than inserting, and the first member usually fills the sample.
    let mut sample: BTreeSet<_> = newest.episodes_descending().take(SAMPLE_SIZE).collect();
    let mut others = members.flat_map(|member| member.episodes_descending());
    while sample.len() < SAMPLE_SIZE
        && let Some(episode) = others.next()
    {
        sample.insert(episode);
    }
    Some(sample)
}

fn newest_first(members: &[Arc<Pattern>]) -> impl Iterator<Item = &Arc<Pattern>> {
    members
        .iter()
        .sorted_by_key(|member| Reverse(member.observed_at))
}

fn all_episodes(members: &[Arc<Pattern>]) -> impl Iterator<Item = EpisodeId> {
    members
        .iter()
        .map(|member| member.episodes_ascending())
        .kmerge()
        .dedup()
}

fn cites(members: &[Arc<Pattern>], episode: &str) -> bool {
    members.iter().any(|member| member.cites(episode))
}
