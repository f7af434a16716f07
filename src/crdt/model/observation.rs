//! Plans the event for an observation by comparing it with the pattern's current entries.
//!
//! Repeating an observation writes nothing. A backdated observation never replaces newer data from
//! the same replica, and engine writes never replace manual writes.

use std::borrow::Cow;
use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::codec::content_digest;
use super::description::quote::Quote;
use super::description::{Content, Description, NewDescription, Stamp};
use super::entries::Entries;
use super::event::Entry;
use super::ids::{Digest, Dot, EpisodeId, PatternId};
use super::opinion::{Author, Opinion, Ratio};
use super::planned::{Cited, Planned, parts_of};

/// An observation backdated by more than this many milliseconds is treated as an import.
const IMPORT_AGE: u64 = 24 * 3600 * 1000;
/// An opinion at most this many milliseconds after a foreign one was dated to outrank it. Each
/// incarnation can add a millisecond.
const POSTDATED_MAX: u64 = 100;
/// An engine's time may be this many milliseconds ahead of the store's clock.
const CLOCK_SKEW: u64 = 60_000;

/// The result of a consolidation run for one pattern.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub struct Observation {
    /// The id of the observed pattern, which is created if it does not exist.
    pub pattern: PatternId,
    /// The episodes to cite, which may be none. The pattern keeps the episodes that it already has.
    pub episodes: BTreeSet<EpisodeId>,
    /// The parts of the description to write, or `None` to keep the current ones.
    pub description: Option<NewDescription>,
    /// The optional confidence, and the strength (how well the episodes agree).
    pub opinion: Option<(Option<Ratio>, Ratio)>,
    /// The evidence weight. Defaults to the number of episodes.
    pub weight: Option<u32>,
    /// The observation time in Unix milliseconds, or `None` for now. Later writes by this replica
    /// are not replaced.
    pub at: Option<u64>,
}

/// The pattern state and the author that an observation is planned against.
struct Context<'a> {
    entries: &'a Entries,
    author: Author,
    /// Whether this store wrote an opinion, as opposed to another replica or a clone with the same
    /// replica id; see `replica/clones.rs`.
    is_own: &'a dyn Fn(&Dot, &Opinion) -> bool,
    /// The newest opinion matching `is_own`.
    newest: Option<&'a Opinion>,
    /// Whether the time of the observation decides if it is newer than this store's opinion.
    is_dated: bool,
    now: u64,
}

impl Observation {
    /// Returns the observed embedding, if there is one.
    pub fn embedding(&self) -> Option<Vec<f32>> {
        Some(self.description.as_ref()?.embedding.as_ref()?.to_f32())
    }

    /// Returns the observed label, if there is one.
    pub fn label(&self) -> Option<&super::ids::Label> {
        self.description.as_ref()?.label.as_ref()
    }

    /// Drops the text if it quotes an episode that is not cited, or that `is_kept` rejects.
    pub fn retain_quote(&mut self, is_kept: impl Fn(&EpisodeId) -> bool) {
        let is_kept = |episode: &str| self.episodes.get(episode).is_some_and(&is_kept);
        if let Some(description) = &mut self.description {
            description
                .text
                .take_if(|text| !Quote::is_allowed(text, is_kept));
        }
        self.description
            .take_if(|rest| *rest == NewDescription::default());
    }

    /// Plans the writes and removals for this observation.
    ///
    /// If the observation contains nothing new, the plan is empty. Otherwise the whole observation
    /// is rewritten and replaces the same parts of older entries, so it survives intact if another
    /// replica concurrently removes those entries.
    ///
    /// A manual write ignores engine entries when deciding what is new, so that removing those
    /// entries later cannot remove manually written data. An engine only adds missing data, and
    /// only replaces descriptions written by engines.
    pub(super) fn plan(
        &self,
        digests: ContentDigests,
        entries: &Entries,
        cited: &Cited,
        author: Author,
        is_foreign: impl Fn(&Dot) -> bool,
        now: u64,
    ) -> Planned {
        let is_own = &|dot: &Dot, old: &Opinion| old.replica == author.id && !is_foreign(dot);
        let newest = entries.newest_opinion(is_own);
        let context = Context {
            entries,
            author,
            is_own,
            newest,
            is_dated: self.is_dated(entries, author, is_own, now),
            now,
        };

        let weight = self.weight.unwrap_or_else(|| self.evidence(cited, newest));
        let opinion = self.new_opinion(&context, weight);
        let (description, contents) = self.describe(&context, digests, weight, opinion).unzip();
        let is_stale = self.is_stale(opinion, &context);
        let opinion = opinion.filter(|_| !is_stale);
        let episodes = if is_stale || author.is_engine {
            self.episodes.difference(&cited.episodes).cloned().collect()
        } else {
            self.episodes.clone()
        };

        let baseline = if author.is_engine {
            Cow::Borrowed(entries)
        } else {
            entries.manual_entries()
        };
        let has_episodes = match &baseline {
            Cow::Borrowed(_) => episodes.is_subset(&cited.episodes),
            Cow::Owned(baseline) => episodes.is_subset(&baseline.episodes()),
        };
        if has_episodes
            && opinion.is_none_or(|new| Self::has_opinion(&context, new, &baseline))
            && description
                .as_ref()
                .is_none_or(|new| self.has_description(new, &baseline))
        {
            return Planned::default();
        }

        let parts = description.as_ref().map_or_default(Description::parts);
        let is_replaced = |dot: &Dot, old: &Opinion| {
            opinion.is_some() && is_own(dot, old) && author.replaces(old, now)
        };
        let removes = parts_of(entries, &episodes, is_replaced, parts);
        let writes = Entry {
            episodes,
            opinion,
            description: description.map(Box::new),
        };
        Planned {
            writes,
            removes,
            contents: contents.unwrap_or_default(),
        }
    }

    /// Returns whether the observation has a time that can be compared with this store's opinion.
    ///
    /// The opinion of a clone or a predecessor must be outranked whatever its time. An opinion that
    /// was postdated for that purpose, or by an engine's wrong clock, says nothing about the order.
    fn is_dated(
        &self,
        entries: &Entries,
        author: Author,
        is_own: &dyn Fn(&Dot, &Opinion) -> bool,
        now: u64,
    ) -> bool {
        let Some(at) = self.at else { return false };
        let own = entries.newest_opinion(is_own).map_or(0, |own| own.at);
        let foreign =
            entries.newest_opinion(|dot, old| old.replica == author.id && !is_own(dot, old));

        let is_postdated = foreign.is_some_and(|old| at.max(own) <= old.at + POSTDATED_MAX);
        let may_be_misdated = author.is_engine || author.id.has_namesakes();
        let is_in_future = may_be_misdated && own > now + CLOCK_SKEW && at <= now + CLOCK_SKEW;
        !is_postdated && !is_in_future
    }

    /// Builds the opinion to write, if any. An engine's opinion is dropped if this node already has
    /// a manual opinion.
    fn new_opinion(&self, context: &Context, weight: u32) -> Option<Opinion> {
        let Context {
            entries,
            author,
            is_own,
            newest,
            is_dated,
            now,
        } = *context;
        let (confidence, strength) = self.opinion?;
        if author.is_engine
            && (entries.manual_entries().newest_opinion(is_own).is_some()
                || entries.shows_manual_opinion_of_name(author.id))
        {
            return None;
        }

        // An observation that only sets the strength keeps the previous confidence.
        let is_inherited =
            |_: &Dot, old: &Opinion| old.replica == author.id && author.id.is_named();
        let previous = || newest.or_else(|| entries.newest_opinion(is_inherited));
        let confidence = confidence.or_else(|| previous()?.confidence);

        // An older opinion that is not removed must sort before the new opinion, even if its
        // timestamp is in the future.
        let retained = entries.newest_opinion(|dot, old| {
            old.replica == author.id && !(is_own(dot, old) && author.replaces(old, now))
        });
        let mut at = self.at.unwrap_or(now);
        if !is_dated {
            at = at.max(retained.map_or(0, Opinion::next_time));
        }
        Some(Opinion {
            replica: author.id,
            confidence,
            strength,
            weight,
            at,
        })
    }

    /// Returns whether this replica has already written a later opinion.
    fn is_stale(&self, new: Option<Opinion>, context: &Context) -> bool {
        let (Some(at), Some(old), true) = (self.at, context.newest, context.is_dated) else {
            return false;
        };
        new.map_or(at < old.at, |new| new.order() < old.order())
    }

    /// Builds the description to write, along with the content blobs that the pattern is missing.
    fn describe(
        &self,
        context: &Context,
        digests: ContentDigests,
        weight: u32,
        opinion: Option<Opinion>,
    ) -> Option<(Description, Vec<Content>)> {
        let Context {
            entries,
            author,
            now,
            ..
        } = *context;
        // Format 1 descriptions have no timestamp. It can be omitted only if the opinion carries
        // it, or if the application did not supply one.
        let may_omit_stamp = opinion.is_some() || self.at.is_none();
        let stamp = Stamp {
            at: self.at.unwrap_or(now),
            by: author.id,
        };
        // Manual descriptions always outrank those of engines.
        let weight = if author.is_engine { 0 } else { weight.max(1) };

        let (mut new, mut contents) =
            self.description
                .as_ref()?
                .to_stored(digests, weight, stamp, may_omit_stamp);
        if author.is_engine {
            new = new.only(entries.manual_entries().description_parts().complement())?;
        }
        if self.is_outdated(&new, entries, self.is_stale(opinion, context), now) {
            return None;
        }

        let known = entries.contents();
        contents.retain(|(digest, content)| {
            new.digest_of(content).is_some() && !known.contains(digest)
        });
        Some((
            new,
            contents.into_iter().map(|(_, content)| content).collect(),
        ))
    }

    /// Returns whether this replica has written a later version of any part of `new`.
    fn is_outdated(&self, new: &Description, entries: &Entries, is_stale: bool, now: u64) -> bool {
        let Some(at) = self.at else { return false };

        // A format 1 description takes the timestamp of the opinion. If the pattern has no opinion,
        // the description's age is unknown, and it is assumed to be newer than any observation
        // backdated by more than a day.
        let is_undated = entries.opinions().next().is_none()
            && entries.descriptions().any(|old| old.stamp.is_none());
        let has_later = is_stale || (is_undated && at.saturating_add(IMPORT_AGE) < now);
        let Some(stamp) = new.stamp else {
            return has_later;
        };
        let mut old = entries
            .descriptions()
            .filter_map(|old| old.only(new.parts()));
        old.any(|old| {
            old.stamp
                .map_or(has_later, |old| old.by == stamp.by && old.at > stamp.at)
        })
    }

    /// Returns the default evidence weight, a count of episodes. The application may report only
    /// new episodes or repeat all of them. An episode that is removed and reported again counts
    /// once.
    fn evidence(&self, cited: &Cited, newest: Option<&Opinion>) -> u32 {
        let count = |episodes: usize| u32::try_from(episodes).unwrap_or(u32::MAX);
        let new = count(self.episodes.difference(&cited.episodes).count());
        let total = count(cited.count_with(&self.episodes));
        let known = newest.map_or(0, |old| {
            old.weight.saturating_add(new).min(total).max(old.weight)
        });
        count(self.episodes.len()).max(known)
    }

    /// Returns whether writing `new` would be redundant. `baseline` holds the entries that count as
    /// already written.
    fn has_opinion(context: &Context, new: Opinion, baseline: &Entries) -> bool {
        let Context {
            entries,
            author,
            is_own,
            newest,
            is_dated,
            ..
        } = *context;
        // A newer timestamp only counts as a change if the application supplied it.
        let is_current = |old: &Opinion| !is_dated || new.at <= old.at;
        let is_same = |old: &Opinion| Opinion { at: new.at, ..*old } == new && is_current(old);
        let clone_opinion =
            entries.newest_opinion(|dot, old| old.replica == author.id && !is_own(dot, old));
        let is_hidden = !is_dated && clone_opinion.map(Opinion::order) > newest.map(Opinion::order);
        newest.is_some_and(is_same)
            && baseline.newest_opinion(is_own).is_some_and(is_same)
            && !is_hidden
    }

    /// Returns whether writing `new` would be redundant.
    fn has_description(&self, new: &Description, entries: &Entries) -> bool {
        let old: Vec<Description> = entries
            .descriptions()
            .filter_map(|old| old.only(new.parts()))
            .collect();
        let is_unanimous = old.iter().all(|old| old.has_same_content(new));

        // Tolerate conflicting descriptions: engines repeat their reports and would otherwise
        // overwrite each other's texts after every run. An observation with only a description is a
        // deliberate choice, so it does resolve the conflict.
        let is_choice = self.episodes.is_empty() && self.opinion.is_none();
        old.iter().any(|old| {
            // A stored manual description without evidence can have the weight 0.
            let weight = old.weight.max(new.weight.min(1));
            let outweighs = weight > new.weight && is_unanimous;
            let is_tied = weight == new.weight && (is_unanimous || !is_choice);
            old.has_same_content(new) && (outweighs || is_tied)
        })
    }
}

/// The digests of the content blobs of one change. They do not depend on the state of the pattern,
/// so any thread can compute them in advance.
#[derive(Clone, Copy, Debug, Default)]
pub struct ContentDigests {
    embedding: Option<Digest>,
    text: Option<Digest>,
    metadata: Option<Digest>,
}

impl NewDescription {
    /// Hashes the content blobs as those of `pattern`.
    pub fn digests(&self, pattern: &PatternId) -> ContentDigests {
        let [embedding, text, metadata] = self
            .contents()
            .map(|content| Some(content_digest(pattern, &content?)));
        ContentDigests {
            embedding,
            text,
            metadata,
        }
    }

    /// Returns the content blobs in the order of [`Description::contents`].
    pub(super) fn contents(&self) -> [Option<Content>; 3] {
        [
            self.embedding.clone().map(Content::Embedding),
            self.text.clone().map(Content::Text),
            self.metadata.clone().map(Content::Metadata),
        ]
    }

    /// Converts to a stored description and its content blobs, paired with their digests. If
    /// `may_omit_stamp` is set, `stamp` is left out when that lets the description use format 1.
    pub fn to_stored(
        &self,
        digests: ContentDigests,
        weight: u32,
        stamp: Stamp,
        may_omit_stamp: bool,
    ) -> (Description, Vec<(Digest, Content)>) {
        let description = Description {
            label: self.label.clone(),
            embedding: digests.embedding,
            weight,
            stamp: None,
            text: digests.text,
            metadata: digests.metadata,
        };
        let contents = description
            .contents()
            .zip(self.contents().into_iter().flatten())
            .collect();

        let is_undated =
            may_omit_stamp && description.format() == 1 && description.is_well_formed();
        (
            Description {
                stamp: (!is_undated).then_some(stamp),
                ..description
            },
            contents,
        )
    }
}
