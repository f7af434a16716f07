//! Computes the rows that a change to a pattern writes, for the caller to stage.
//!
//! An event names the pairs that it adds to and removes from a large pattern. Everything else, such
//! as a merge or a snapshot, replaces the whole pattern, and its pairs are compared with the old.

use std::collections::{BTreeSet, HashSet};
use std::io;

use consilience_crdt::model::codec::encoded_length;
use consilience_crdt::model::{
    DescriptionParts, Digest, Dot, Entry, EpisodeId, Event, Parts, Removed, Size, SpaceName,
};
use consilience_crdt::replica::{InPlace, Places, Position, Stored};

use super::block::{IN_ROW, Pair};
use super::edit::Editor;
use super::head::{Head, Row, listed_episodes};
use super::rows::PatternRows;
use super::table::{Record, Table, owner_of};
use crate::storage::contents::locate_contents;
use crate::storage::index::Update;
use crate::storage::index::rows::damaged;
use crate::storage::log::Log;

/// What a change to a pattern needs besides the index.
#[derive(Clone, Copy)]
pub struct Context<'a> {
    pub name: &'a SpaceName,
    pub log: &'a Log,
    /// Without a table, no pattern of the space has any rows but its own.
    pub has_table: bool,
}

impl PatternRows<'_> {
    /// Replaces the whole pattern, or removes it. Returns the episodes that its blocks have gained.
    pub fn replace(
        &self,
        new: Option<&Stored>,
        context: Context<'_>,
        updates: &mut Vec<Update>,
    ) -> io::Result<Vec<EpisodeId>> {
        let (old_head, old_small) = match context.has_table.then(|| self.row()) {
            Some(Ok(Some(Row::Head(head)))) => (Some(head), None),
            Some(Ok(Some(Row::Small(small)))) => (None, Some(small)),
            Some(Err(error)) => return Err(error),
            Some(Ok(None)) | None => (None, None),
        };
        let pattern_min = self.space.limits().pattern_min;
        let large = new.filter(|new| new.entries.memory_size() >= pattern_min);
        let small = new.filter(|_| large.is_none());
        let listed = [old_small.as_ref(), small].map(listed_episodes);

        let head = old_head.or_else(|| Some(Head::empty(&large?.pattern)));
        let mut row = small.map(Row::encode_small);
        let mut gained = Vec::new();
        if let Some(head) = head {
            let [removed, added] = self.changed_pairs(&head, large)?;
            let mut editor = Editor::new(*self, context.name, head)?;
            for pair in &removed {
                editor.remove(pair)?;
            }
            self.relist(editor.table(), &listed)?;
            for pair in added {
                gained.push(pair.0.clone());
                editor.add(pair)?;
            }

            let mut head = editor.finish(updates)?;
            if let Some(large) = large {
                head.describe(large);
                head.editable_since = context.log.end();
                locate_contents(context.log, &mut head.contents);
                row = Some(head.encode());
            }
        } else if listed[0] != listed[1] {
            let mut table = Table::new(self.space, context.name);
            self.relist(&mut table, &listed)?;
            table.finish(updates)?;
        }

        updates.push(self.row_update(row));
        Ok(gained)
    }

    /// Replaces the records of the `old` episodes of a small pattern with those of the `new`.
    fn relist(
        &self,
        table: &mut Table<'_>,
        [old, new]: &[BTreeSet<&EpisodeId>; 2],
    ) -> io::Result<()> {
        let owner = owner_of(&self.key);
        for episode in old.difference(new) {
            table.remove(Record::new(&table.digest(episode), owner, IN_ROW))?;
        }
        for episode in new.difference(old) {
            table.insert(Record::new(&table.digest(episode), owner, IN_ROW))?;
        }
        Ok(())
    }

    /// Returns the pairs to remove from a large pattern and those to add, to get those of `new`.
    fn changed_pairs(&self, head: &Head, new: Option<&Stored>) -> io::Result<[Vec<Pair>; 2]> {
        if matches!(new, Some(new) if head.digest == Some(new.digest)) {
            return Ok(Default::default());
        }

        let old = head.pairs(&self.blocks()?)?;
        let mut removed: HashSet<_> = old.iter().map(|(episode, dot)| (episode, dot)).collect();
        let mut added = Vec::new();
        for (dot, entry) in new.iter().flat_map(|new| new.entries.iter()) {
            let missing = entry
                .episodes
                .iter()
                .filter(|id| !removed.remove(&(*id, dot)));
            added.extend(missing.map(|episode| (episode.clone(), dot.clone())));
        }
        let removed = old.iter().filter(|(id, dot)| removed.contains(&(id, dot)));
        Ok([removed.cloned().collect(), added])
    }

    /// See [`Storage::apply_in_place`](consilience_crdt::replica::Storage::apply_in_place).
    pub fn apply_in_place(
        &self,
        event: &Event,
        contents: &Places,
        context: Context<'_>,
        updates: &mut Vec<Update>,
    ) -> io::Result<InPlace> {
        let mut head = match self.row()? {
            Some(Row::Head(head)) => head,
            Some(Row::Small(stored)) => return Ok(InPlace::Small(Some(stored))),
            None => return Ok(InPlace::Small(None)),
        };
        let Some(removed) = removed_pairs(event, &head) else {
            return Ok(InPlace::NeedsWholePattern);
        };

        let mut changed = Vec::new();
        if !removed.is_empty() || !event.writes.episodes.is_empty() {
            let mut editor = Editor::new(*self, context.name, head)?;
            for pair in &removed {
                editor.remove(pair)?;
            }
            for episode in &event.writes.episodes {
                editor.add((episode.clone(), event.dot.clone()))?;
            }
            head = editor.finish(&mut changed)?;
        }

        let mut contents = contents.clone();
        locate_contents(context.log, &mut contents);
        update_head(&mut head, event, &contents, context.log.end());
        if head.episode_count == 0 && head.entries.is_empty() {
            return Ok(InPlace::NeedsWholePattern);
        }
        updates.append(&mut changed);
        updates.push(self.row_update(Some(head.encode())));
        Ok(InPlace::Applied(head.leaf()))
    }

    /// Returns the digest and the size of the pattern. If they have to be computed, saves them in
    /// the head.
    pub fn digest(&self, updates: &mut Vec<Update>) -> io::Result<(Digest, Size)> {
        let mut head = match self.row()? {
            Some(Row::Head(head)) => head,
            Some(Row::Small(stored)) => return Ok((stored.digest, stored.size())),
            None => return Err(damaged("the head of a large pattern is missing")),
        };
        if let Some(digest) = head.digest {
            return Ok((digest, head.size()));
        }

        let stored = self.with_blocks(head.clone())?.into_stored()?;
        head.describe(&stored);
        updates.push(self.row_update(Some(head.encode())));
        Ok((stored.digest, head.size()))
    }

    pub(super) fn row_update(&self, row: Option<Vec<u8>>) -> Update {
        (self.row_key().into(), row.map(Into::into))
    }
}

/// Returns the pairs that an event removes, or `None` if it removes episodes without naming them.
fn removed_pairs(event: &Event, head: &Head) -> Option<Vec<Pair>> {
    let mut pairs = Vec::new();
    for (dot, removed) in &event.removes {
        match &removed.parts {
            Parts::Some { episodes, .. } => {
                pairs.extend(episodes.iter().map(|id| (id.clone(), dot.clone())));
            }
            Parts::All if head.entries.get(dot).is_some() && !head.citing.contains(dot) => {}
            Parts::All => return None,
        }
    }
    Some(pairs)
}

/// Applies the part of an event that concerns no block.
fn update_head(head: &mut Head, event: &Event, contents: &Places, now: Position) {
    if changes_description(event, head) {
        head.editable_since = now;
    }
    head.digest = None;

    head.entries.apply_removals(event);
    head.citing.retain(|dot| head.entries.get(dot).is_some());
    head.add_entry(&event.dot, &event.writes);
    if !event.writes.episodes.is_empty() {
        head.episode_bytes += encoded_length(&(&event.dot, Entry::default()));
    }

    let referenced = head.entries.contents();
    head.contents.extend(contents);
    head.contents
        .retain(|digest, _| referenced.contains(digest));
}

/// Whether an event writes a description, or may remove a part of one.
fn changes_description(event: &Event, head: &Head) -> bool {
    let removes_description = |(dot, removed): (&Dot, &Removed)| match removed.parts {
        Parts::All => head
            .entries
            .get(dot)
            .is_none_or(|entry| entry.description.is_some()),
        Parts::Some { description, .. } => description != DescriptionParts::NONE,
    };
    event.writes.description.is_some() || event.removes.iter().any(removes_description)
}
