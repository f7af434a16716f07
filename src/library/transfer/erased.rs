//! Finds the patterns of a dump that have been erased since it was written.
//!
//! Marks say which entries an erasure has removed. An erasure that has left no mark is known from
//! its request, and that of a fact from its retired id.

use std::collections::BTreeSet;
use std::sync::Arc;

use consilience_crdt::model::codec::key;
use consilience_crdt::model::{Dot, Entries, Entry, Key, Pattern, PatternId, Versions};

use crate::erasure::Erasure;
use crate::error::{Error, ErrorKind, Result};
use crate::process::Call;
use crate::store::Space;
use crate::tombstone::{Erased, Extent, Marks, Tombstone, keeps_text, source_of};

/// The erasures from one space of which a dump lacks an event.
pub struct ErasedSince {
    /// The space in the store, which need not exist.
    space: Space,
    /// The events of the space, if it is the destination. A restore may have written any other
    /// entry under a new dot, and an erasure may then have removed that.
    applied: Option<Versions>,
    /// All sentinels of the space, and those of its marks that the dump lacks.
    all: Arc<Erased>,
    marks: Marks,
    /// The keys in the requests.
    keys: BTreeSet<Key>,
    has_erased_history: bool,
    has_retired_ids: bool,
}

impl ErasedSince {
    /// `dumped` is the version vector of the dump. `applied` is that of `space`, if the dump is
    /// meant for it.
    pub fn new(
        space: Space,
        applied: Option<Versions>,
        dumped: &Versions,
        requests: &[Erasure],
    ) -> Result<Self> {
        let tombstones = readable(space.tombstone_snapshot())?;
        let all = tombstones.unwrap_or_default().erased;
        let marks = all.marks().lacked_by(dumped);
        let mut has_erased_history = marks.has(Extent::History);
        let mut keys = BTreeSet::new();
        for request in requests {
            if request.has_events_after(&space.name, dumped) && !request.covers_whole(&space.name) {
                has_erased_history |= request.is_anonymous_in(&space.name);
                keys.extend(&request.keys);
            }
        }
        let has_retired_ids = readable(space.trash().retired()?.version())? != 0;
        Ok(Self {
            space,
            applied,
            all,
            marks,
            keys,
            has_erased_history,
            has_retired_ids,
        })
    }

    /// Whether [`ErasedSince::includes`] is false for all patterns.
    pub fn is_empty(&self) -> bool {
        self.marks.is_empty() && self.keys.is_empty() && !self.has_retired_ids
    }

    /// Whether erased data may be in patterns that no erasure names.
    pub fn has_unnamed(&self) -> bool {
        self.has_erased_history
    }

    /// Whether an erasure names this id.
    pub fn names(&self, id: &PatternId) -> bool {
        self.marks.names(id) || self.keys.contains(&key(self.space.name(), id))
    }

    /// Whether the dumped pattern with these `entries` was erased.
    pub fn includes(&self, id: &PatternId, entries: &Entries) -> Result<bool> {
        let is_unknown = |dot: &Dot| match &self.applied {
            Some(applied) => applied.get(&dot.actor) < dot.counter,
            None => false,
        };
        let mut dots = entries.iter().map(|(dot, _)| dot);
        if self.marks.covers(id) {
            return Ok(dots.any(|dot| self.marks.has_erased(id, dot) || is_unknown(dot)));
        }
        Ok(self.names(id) || !dots.all(is_unknown) && self.is_erased_fact(id)?)
    }

    /// Whether a dumped tombstone is of a pattern that has been erased.
    pub fn includes_tombstone(&self, id: &PatternId, entries: &Entries) -> Result<bool> {
        let is_named = self.all.marks().names(id) || self.names(id);
        Ok(self.all.purge_tombstone(id, entries, &[]).is_some()
            || is_named && !has_trace(&self.space, id)?
            || self.is_erased_fact(id)?)
    }

    /// Whether a dumped pattern has an earlier text that an erasure of the history may have taken.
    pub fn includes_text(&self, dumped: &Pattern, entries: &Entries) -> Result<bool> {
        if !self.has_erased_history || dumped.text.is_none() {
            return Ok(false);
        }
        let is_replaced = |current: &Pattern| {
            let mut texts = dumped.texts();
            texts.any(|text| !current.texts().any(|kept| kept == text))
        };
        let Some(stored) = readable(self.space.find(&dumped.id))? else {
            return Ok(match readable(self.space.tombstone(dumped.id.as_str()))? {
                Some(kept) if keeps_text(&kept) => is_replaced(&kept),
                Some(tombstone) => self.may_be_corrected(dumped, entries, &tombstone),
                None => false,
            });
        };
        if !is_replaced(&stored) {
            return Ok(false);
        }

        // Only a page of states has the dots, which tell whether the erasure came later.
        let first = key(self.space.name(), &dumped.id);
        let (states, _) = self.space.call(|space| Call::states(space, first))?;
        let states = states.iter().take_while(|state| state.pattern == dumped.id);
        let mut dots = states.flat_map(|state| text_dots(&state.entries));
        Ok(dots.any(|dot| self.marks.has_erased_history_of(dot)))
    }

    /// Whether the text of a removed pattern may have been corrected before an erasure, judging by
    /// a tombstone without a text. A correction replaces the entry of the text, and cites an
    /// episode. A restore only does the former.
    fn may_be_corrected(&self, dumped: &Pattern, entries: &Entries, tombstone: &Pattern) -> bool {
        let removed = Vec::from_iter(tombstone.episodes.iter().filter_map(source_of));
        let is_erased = |dot: &Dot| !removed.contains(dot) && self.marks.has_erased_history_of(dot);
        text_dots(entries).any(is_erased)
            && !Tombstone::read(tombstone)
                .removed
                .is_subset(&dumped.episodes)
    }

    /// Every other removal of a fact leaves a tombstone.
    fn is_erased_fact(&self, id: &PatternId) -> Result<bool> {
        Ok(self.has_retired_ids
            && readable(self.space.trash().retired()?.contains(id.as_str()))?
            && !has_trace(&self.space, id)?)
    }
}

fn text_dots(entries: &Entries) -> impl Iterator<Item = &Dot> {
    let has_text = |entry: &Entry| entry.description.iter().any(|each| each.text.is_some());
    let with_text = entries.iter().filter(move |(_, entry)| has_text(entry));
    with_text.map(|(dot, _)| dot)
}

/// Whether a space has a pattern or a tombstone with this id, even a damaged one. An erasure leaves
/// neither.
pub fn has_trace(space: &Space, id: &PatternId) -> Result<bool> {
    let exists = |read: Result<Option<Pattern>>| match read {
        Err(error) if error.kind() == ErrorKind::Damaged => Ok(true),
        read => Ok::<_, Error>(readable(read)?.is_some()),
    };
    Ok(exists(space.find(id))? || exists(space.tombstone(id.as_str()))?)
}

/// Treats what is missing, dropped or damaged as empty, because a backup must also repair a store.
pub fn readable<T: Default>(read: Result<T>) -> Result<T> {
    match read {
        Err(error)
            if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Damaged)
                || error.is_about_a_drop() =>
        {
            Ok(T::default())
        }
        read => read,
    }
}
