//! Plans a change against the part of a large pattern that the change can affect.
//!
//! The rules of planning are not repeated here. An excerpt has all opinions and descriptions, and
//! the episodes that the change names. It cannot show whether an entry has further episodes, so
//! the plan lists the parts that it removes instead of removing whole entries. Both have the same
//! effect if nothing else remains of the entry.

use std::collections::BTreeSet;

use super::change::Change;
use super::entries::Entries;
use super::ids::{Dot, EpisodeId};
use super::invalid::Invalid;
use super::observation::ContentDigests;
use super::opinion::Author;
use super::planned::{Cited, Planned};

/// Describes the episodes that an excerpt of a pattern may have left out.
#[derive(Clone, Debug)]
pub struct Omitted {
    /// The number of distinct episodes in the whole pattern.
    pub episode_count: usize,
    /// The entries of the excerpt that may have further episodes.
    pub incomplete: BTreeSet<Dot>,
}

impl Omitted {
    /// Adds an episode that is not among the `named` ones to each incomplete entry of `excerpt`. It
    /// stands in for the omitted ones, so that no plan removes such an entry as a whole.
    pub fn stand_in(self, excerpt: &mut Entries, named: &BTreeSet<EpisodeId>) {
        let placeholder = (0..=named.len())
            .filter_map(|number| EpisodeId::new(&number.to_string()).ok())
            .find(|episode| !named.contains(episode))
            .expect("there are more candidates than named episodes");
        for dot in self.incomplete {
            excerpt.add_episodes(dot, [placeholder.clone()]);
        }
    }
}

impl Change {
    /// The only episodes on which the plan for this change depends, or `None` if it needs all.
    pub fn named_episodes(&self) -> Option<&BTreeSet<EpisodeId>> {
        static NONE: BTreeSet<EpisodeId> = BTreeSet::new();
        match self {
            Self::Observe(observation) | Self::ReplaceEmbedding(observation) => {
                Some(&observation.episodes)
            }
            Self::CiteMissing(_, episodes)
            | Self::CiteAgain(_, episodes)
            | Self::Retract(_, episodes) => Some(episodes),
            Self::Withdraw(_) => Some(&NONE),
            Self::Remove(_) | Self::Undo(..) => None,
        }
    }

    /// Returns a plan with the same effect as that of [`Change::plan`], given an excerpt with the
    /// [named episodes](Change::named_episodes).
    pub fn plan_against_excerpt(
        &self,
        digests: ContentDigests,
        mut excerpt: Entries,
        omitted: Omitted,
        author: Author,
        is_foreign: impl Fn(&Dot) -> bool,
        now: u64,
    ) -> Result<Option<Planned>, Invalid> {
        let cited = Cited {
            episodes: excerpt.episodes(),
            count: omitted.episode_count,
        };

        let named = self.named_episodes().expect("the change has an excerpt");
        omitted.stand_in(&mut excerpt, named);
        self.plan_against(digests, &excerpt, &cited, author, is_foreign, now)
    }
}
