//! Finds out how patterns have changed, so that a reader who knows the earlier state of a large
//! pattern need not read it again.

use std::collections::BTreeMap;
use std::io;

use consilience_crdt::model::codec::{key, read};
use consilience_crdt::model::{Edit, Event, PatternId, SpaceName};

use super::Cursor;
use crate::writer::handle::Writer;
use crate::writer::shared::View;

impl Writer {
    /// Returns the edits after `since` of those `patterns` that are stored in blocks, and have
    /// changed in no other way. The caller must read the others, which also reports any error.
    pub fn edits<'a>(
        &self,
        space: &SpaceName,
        patterns: impl IntoIterator<Item = &'a PatternId>,
        since: Option<Cursor>,
    ) -> BTreeMap<PatternId, Edit> {
        let Some((view, since)) = self.view_with(space, since) else {
            return BTreeMap::new();
        };
        let edits = self.read_edits(space, &view, &Vec::from_iter(patterns), since);
        edits.unwrap_or_default()
    }

    /// Returns the view of a space, if `cursor` is a position in it.
    fn view_with(&self, space: &SpaceName, cursor: Option<Cursor>) -> Option<(View, Cursor)> {
        let (view, cursor) = self.space(space).zip(cursor)?;
        cursor
            .is_valid(self.identity().log, &view)
            .then_some((view, cursor))
    }

    fn read_edits(
        &self,
        space: &SpaceName,
        view: &View,
        patterns: &[&PatternId],
        since: Cursor,
    ) -> io::Result<BTreeMap<PatternId, Edit>> {
        let mut edits = BTreeMap::new();
        for id in patterns {
            let key = key(space.as_str(), id);
            if let Some(head) = self.reader().head(view.number, &key)?
                && head.editable_since <= since.position
                && !view.lost.contains(&key)
            {
                edits.insert(head.pattern, Edit::new(head.episode_count, head.entries));
            }
        }

        if !edits.is_empty() {
            self.visit_events(view, since, |id, encoded| {
                if let Some(edit) = edits.get_mut(id) {
                    edit.add(decode(encoded)?);
                }
                Ok(())
            })?;
        }
        Ok(edits)
    }

    /// Calls `visit` with the pattern and the encoding of each event of a space after `since`.
    fn visit_events(
        &self,
        view: &View,
        since: Cursor,
        mut visit: impl FnMut(&PatternId, &[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let reader = self.reader();
        let mut position = since.position;
        let mut scan = reader.scan(view.number);
        while position < view.end {
            let (raw, next) = scan(position)?;
            let Some(raw) = raw else {
                position = reader.skip_others(view.number, next, view.end);
                continue;
            };
            position = next;

            if let Some(event) = raw.event()? {
                visit(&event.pattern, event.bytes)?;
            }
        }
        Ok(())
    }
}

fn decode(event: &[u8]) -> io::Result<Event> {
    read(event).map_err(io::Error::other)
}
