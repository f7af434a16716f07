//! Reads a pattern from the index, as a whole or in part.

use std::collections::BTreeSet;
use std::io;

use consilience_crdt::model::codec::entries_digest;
use consilience_crdt::model::{Actor, Dot, Entries, EpisodeId, SpaceName, sample_size};
use consilience_crdt::replica::{Excerpt, Leaf, Stored};

use super::block::{EncodedBlocks, Pair, decode_block};
use super::edit::Editor;
use super::head::{Head, Row};
use super::rows::PatternRows;
use super::sample::Sample;
use crate::tombstone::ANY_EVIDENCE;

/// Looking up an episode costs about as much as reading this many in sequence.
const EPISODES_PER_LOOKUP: usize = 8;
/// This many lookups are cheap in a pattern of any size.
const CHEAP_LOOKUPS: usize = 16;

/// How much of a large pattern a reader needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Detail {
    /// Everything but the episodes.
    Head,
    /// Also the episodes, and whether each was cited manually or by an engine. The episodes of each
    /// kind are pooled in one entry, which is faster and resolves to the same
    /// [`Pattern`](crate::Pattern).
    Episodes,
    /// Like `Head` for more than [`large_episodes`](consilience_crdt::model::large_episodes), and
    /// otherwise like `Episodes`.
    FewEpisodes,
    /// Only the [highest](sample_size) episodes of a pattern that
    /// [can be sampled](consilience_crdt::model::Pattern::sample), and otherwise like `Episodes`.
    Sample,
    /// The exact entries.
    Entries,
}

/// A copy of the head and the blocks of a large pattern.
pub struct LargePattern {
    head: Head,
    blocks: EncodedBlocks,
}

impl PatternRows<'_> {
    /// Reads a small pattern, or the head of a large one.
    pub fn row(&self) -> io::Result<Option<Row>> {
        self.space.decode(&self.row_key(), Row::decode)
    }

    pub fn leaf(&self) -> io::Result<Option<Leaf>> {
        self.space.decode(&self.row_key(), Row::decode_leaf)
    }

    /// Reads the whole pattern.
    pub fn stored(&self) -> io::Result<Option<Stored>> {
        match self.row()? {
            Some(Row::Head(head)) => self.with_blocks(head)?.into_stored().map(Some),
            Some(Row::Small(stored)) => Ok(Some(stored)),
            None => Ok(None),
        }
    }

    /// See [`Storage::excerpt`](consilience_crdt::replica::Storage::excerpt). The result also has
    /// the [flags](crate::tombstone::is_flag) of a tombstone, and its highest episode if
    /// [`ANY_EVIDENCE`] is sought.
    pub fn excerpt(
        &self,
        name: &SpaceName,
        sought: &BTreeSet<EpisodeId>,
    ) -> io::Result<Option<Excerpt>> {
        let mut head = match self.row()? {
            Some(Row::Head(head)) if !sought.is_empty() => head,
            row => return Ok(row.map(Row::into_excerpt)),
        };
        if sought.len() > CHEAP_LOOKUPS.max(head.episode_count / EPISODES_PER_LOOKUP) {
            return self.with_blocks(head)?.decode(Detail::Entries).map(Some);
        }

        let mut highest = None;
        if sought.contains(ANY_EVIDENCE) {
            highest = self.highest(&head, 1)?.and_then(|mut only| only.pop_last());
        }
        let mut editor = Editor::new(*self, name, head.clone())?;
        let mut pairs = editor.flags().to_vec();
        for episode in sought.iter().chain(&highest) {
            pairs.extend(editor.pairs_of(episode)?.into_iter().map(|(_, pair)| pair));
        }

        head.citing.extend(pairs.iter().map(|(_, dot)| dot.clone()));
        add_pairs(&mut head.entries, pairs);
        Ok(Some(head.into_excerpt()))
    }

    /// Returns the pattern with only its highest episodes, as if one engine had cited them, and
    /// a user too if any citation is manual. Returns `None` if the stored sample is too small.
    pub fn sampled(&self, head: &Head) -> io::Result<Option<Excerpt>> {
        debug_assert!(head.can_be_sampled());
        let Some(highest) = self.highest(head, sample_size())? else {
            return Ok(None);
        };
        let dot = |actor| Dot { actor, counter: 0 };
        let mut excerpt = head.clone().into_excerpt();
        if head.manual_pairs > 0 {
            let any = highest.last().cloned();
            excerpt.entries.add_episodes(dot(Actor(0)), any);
        }
        let engine = Actor(0).engine_actor();
        excerpt.entries.add_episodes(dot(engine), highest);
        Ok(Some(excerpt))
    }

    /// Returns up to `count` of the highest episodes, or `None` if the sample has too few.
    fn highest(&self, head: &Head, count: usize) -> io::Result<Option<BTreeSet<EpisodeId>>> {
        let sample = Sample::read(self, &head.sample)?;
        if sample.is_depleted(count) {
            return Ok(None);
        }

        let mut episodes = sample.episodes;
        let open = decode_block(&head.open)?.into_iter();
        episodes.extend(open.map(|(id, _)| id).filter(|id| head.sample.include(id)));
        while episodes.len() > count {
            episodes.pop_first();
        }
        Ok(Some(episodes))
    }

    /// Copies the blocks that belong to `head`, without decoding or verifying them.
    pub fn with_blocks(&self, head: Head) -> io::Result<LargePattern> {
        let blocks = self.blocks()?;
        Ok(LargePattern { head, blocks })
    }
}

impl LargePattern {
    /// Verifies the blocks, and adds their episodes to the entries of the head.
    pub fn decode(self, detail: Detail) -> io::Result<Excerpt> {
        let mut pairs = self.head.pairs(&self.blocks)?;
        if detail != Detail::Entries {
            let mut pools = [None, None];
            for (_, dot) in &mut pairs {
                let pool = &mut pools[usize::from(dot.actor.is_engine())];
                *dot = pool.get_or_insert_with(|| dot.clone()).clone();
            }
        }

        let mut excerpt = self.head.into_excerpt();
        add_pairs(&mut excerpt.entries, pairs);
        excerpt.omitted = None;
        Ok(excerpt)
    }

    /// Like [`LargePattern::decode`] for the exact entries, and hashes them if necessary.
    pub fn into_stored(self) -> io::Result<Stored> {
        let digest = self.head.digest;
        let whole = self.decode(Detail::Entries)?;
        Ok(Stored {
            digest: digest.unwrap_or_else(|| entries_digest(&whole.entries)),
            pattern: whole.pattern,
            entries: whole.entries,
            contents: whole.contents,
        })
    }
}

/// Adds each episode to the entry with its dot.
pub fn add_pairs(entries: &mut Entries, mut pairs: Vec<Pair>) {
    // The sort is stable, so the episodes of an event stay sorted.
    pairs.sort_by(|(_, a), (_, b)| a.cmp(b));
    let mut pairs = pairs.into_iter().peekable();
    while let Some((_, dot)) = pairs.peek().cloned() {
        let next = || Some(pairs.next_if(|(_, other)| *other == dot)?.0);
        entries.add_episodes(dot.clone(), std::iter::from_fn(next));
    }
}
