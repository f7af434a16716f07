//! Summaries of beliefs, whose size does not depend on the number of episodes.
//!
//! A summary shares its members with the view of the space, which has only a sample of each large
//! pattern. `members.rs` asks the store about the other episodes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap, btree_map};
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use consilience_crdt::model::{EpisodeId, Pattern, PatternId, Quote, Text, sample_size};
use itertools::{Itertools, izip};

use super::members::{EpisodeSource, Member, Origin, cited, count_episodes};
use crate::error::Result;
use crate::platform::environment::{Limit, lowered};
use crate::search::{WordIndex, Words, searchable_text};
use crate::tombstone::Threshold;

/// The most patterns in a [`WordIndex`], which is built again whenever a word changes.
const WORD_INDEX_MAX: usize = 1024;

/// A [belief](crate::Space::current_beliefs) with a sample of its episodes.
///
/// A summary never changes, so it can show episodes and quotes that were deleted after it was read.
///
/// It serializes as an object with the keys `id`, `patterns`, `episode_count`, `sample`,
/// `confidence`, `strength`, `label`, `text`, `metadata`, `embedding` and `last_observed`. The
/// values are as in a [`PlainPattern`](crate::PlainPattern).
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct BeliefSummary {
    /// The members, combined into one pattern. It has at most 100 episodes, from the members that
    /// were observed last.
    pub pattern: Pattern,
    /// The number of all episodes.
    pub episode_count: usize,
    pub(crate) members: Vec<Member>,
    /// The episodes that a member quotes, and that the belief cites.
    quoted: BTreeSet<EpisodeId>,
    pub(super) source: Arc<dyn EpisodeSource>,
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

    /// Iterates over the ids of the patterns that form the belief.
    pub fn patterns(&self) -> impl Iterator<Item = &PatternId> {
        self.members.iter().map(|member| &member.id)
    }

    /// Iterates over the sample of at most 100 episodes, in order of id.
    pub fn sample(&self) -> impl Iterator<Item = &EpisodeId> {
        self.pattern.episodes.iter()
    }

    /// Returns all episodes.
    ///
    /// If a member has more than 256, they are read from the store. The result can then be newer
    /// than the summary, and is empty if the belief has since been removed. That read fails if the
    /// store is closed, the space was dropped, or a member is damaged. It never returns only a
    /// part.
    pub fn episodes(&self) -> Result<BTreeSet<EpisodeId>> {
        let needs_store = self.members.iter().any(|member| !member.is_whole());
        let is_read = |member: &&Member| needs_store && member.origin != Origin::Unsaved;
        let (read, in_memory): (Vec<_>, Vec<_>) = self.members.iter().partition(is_read);

        let in_memory = in_memory.iter().flat_map(|member| &member.episodes);
        let mut episodes: BTreeSet<_> = in_memory.cloned().collect();
        if needs_store {
            let ids = read.iter().map(|member| &member.id).collect_vec();
            episodes.append(&mut self.source.visible(&ids)?);
        }
        Ok(episodes)
    }

    /// Returns the text. Of a [quote](crate::Observation::quote), these are only the words.
    pub fn text(&self) -> Option<&str> {
        let text = self.pattern.text.as_ref()?.as_str();
        Some(Quote::parse(text).map_or(text, |quote| quote.words))
    }

    /// Summarizes beliefs, given their ids and members. Skips those without members.
    pub(crate) fn of_all(
        beliefs: Vec<(PatternId, Vec<Member>)>,
        source: &Arc<dyn EpisodeSource>,
    ) -> Result<Vec<Arc<Self>>> {
        let groups = beliefs.iter().map(|(_, all)| all.as_slice()).collect_vec();
        let counts = count_episodes(&groups, &**source)?;
        let quotes = groups.iter().map(|members| {
            let quoted = members.iter().flat_map(|member| member.quoted_episodes());
            (members.iter().map(|member| &**member), quoted.collect())
        });
        let quotes = cited(quotes, &**source)?;

        let summarize = |((id, members), episode_count, quoted)| {
            Some(Arc::new(Self {
                pattern: combine(id, Vec::as_slice(&members), &quoted)?,
                episode_count,
                members,
                quoted,
                source: source.clone(),
            }))
        };
        Ok(izip!(beliefs, counts, quotes)
            .filter_map(summarize)
            .collect())
    }

    /// Whether the text of a member is shown: it quotes no episode outside of the belief.
    pub(crate) fn shows(&self, text: &Text) -> bool {
        Quote::is_allowed(text, |episode| self.quoted.contains(episode))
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
            let is_shown = |text: &Text| belief.shows(text);
            for member in &belief.members {
                words.push((member.id.clone(), searchable_text(member, is_shown)));
            }
        }
        Some(words)
    }

    /// Summarizes beliefs, given their ids and members. Reuses the summaries that are unchanged.
    pub(super) fn updated<'a>(
        &self,
        beliefs: impl Iterator<Item = (&'a PatternId, Vec<Member>)>,
        source: &Arc<dyn EpisodeSource>,
    ) -> Result<Self> {
        let address = |member: &Member| Arc::as_ptr(&member.pattern);
        let mut summaries = Vec::new();
        let mut changed = Vec::new();
        for (id, members) in beliefs {
            match self.by_id.get(id) {
                Some(old)
                    if old
                        .members
                        .iter()
                        .map(address)
                        .eq(members.iter().map(address)) =>
                {
                    summaries.push(old.clone());
                }
                _ => changed.push((id.clone(), members)),
            }
        }
        summaries.extend(BeliefSummary::of_all(changed, source)?);

        let mut updated = Self::new(self.threshold);
        for summary in summaries {
            let id = &summary.pattern.id;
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
        Ok(updated)
    }
}

impl<'a> IntoIterator for &'a BeliefSummaries {
    type Item = &'a Arc<BeliefSummary>;
    type IntoIter = btree_map::Values<'a, PatternId, Arc<BeliefSummary>>;

    fn into_iter(self) -> Self::IntoIter {
        self.by_id.values()
    }
}

/// Combines the members into the pattern of a summary. Returns `None` if there are none.
fn combine(id: PatternId, members: &[Member], quoted: &BTreeSet<EpisodeId>) -> Option<Pattern> {
    let mut parts = members
        .iter()
        .map(|member| member.without_episodes())
        .collect_vec();
    for part in &mut parts {
        part.retain_quotes(|episode| quoted.contains(episode));
    }
    let mut pattern = if parts.len() == 1 {
        parts.pop()?
    } else {
        Pattern::combine(parts.iter())?
    };
    pattern.id = id;
    pattern.episodes = sample(members)?;
    Some(pattern)
}

/// Returns the highest episodes of the members that were observed last.
fn sample(members: &[Member]) -> Option<BTreeSet<EpisodeId>> {
    let size = sample_size();
    let mut members = members
        .iter()
        .sorted_by_key(|member| Reverse(member.observed_at));

    // Collecting is faster than inserting, and the first member usually fills the sample.
    let newest = &members.next()?.episodes;
    let highest = newest.iter().skip(newest.len().saturating_sub(size));
    let mut sample: BTreeSet<_> = highest.cloned().collect();
    let mut others = members.flat_map(|member| member.episodes.iter().rev());
    while sample.len() < size
        && let Some(episode) = others.next()
    {
        sample.insert(episode.clone());
    }
    Some(sample)
}
