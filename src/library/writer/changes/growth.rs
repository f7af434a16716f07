//! Finds out how patterns have changed, so that a reader who knows the earlier state of a large
//! pattern need not read it again.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use consilience_crdt::model::codec::{key, read};
use consilience_crdt::model::{Event, Growth, PatternId, SpaceName};

use super::Cursor;
use crate::writer::handle::Writer;
use crate::writer::shared::View;

impl Writer {
    /// Returns the growth after `since` of those `patterns` that are large, and have changed in no
    /// other way. The caller must read the others in full, which also reports any error.
    pub fn growth<'a>(
        &self,
        space: &SpaceName,
        patterns: impl IntoIterator<Item = &'a PatternId>,
        since: Option<Cursor>,
    ) -> BTreeMap<PatternId, Growth> {
        let patterns: Vec<_> = patterns.into_iter().collect();
        match (self.space(space), since) {
            (Some(view), Some(since)) if since.is_valid(self.identity().log, &view) => self
                .read_growth(space, &view, &patterns, since)
                .unwrap_or_default(),
            _ => BTreeMap::new(),
        }
    }

    /// Returns those `patterns` that have gained nothing after `since`, as far as the log shows.
    pub fn shrunk(
        &self,
        space: &SpaceName,
        patterns: &BTreeSet<PatternId>,
        since: Option<Cursor>,
    ) -> BTreeSet<PatternId> {
        match (self.space(space), since) {
            (Some(view), Some(since)) if since.is_valid(self.identity().log, &view) => self
                .read_shrunk(&view, patterns.clone(), since)
                .unwrap_or_default(),
            _ => BTreeSet::new(),
        }
    }

    fn read_shrunk(
        &self,
        view: &View,
        mut shrunk: BTreeSet<PatternId>,
        since: Cursor,
    ) -> io::Result<BTreeSet<PatternId>> {
        let reader = self.reader();
        let mut position = since.position;
        let mut scan = reader.scan(view.number);
        while position < view.end && !shrunk.is_empty() {
            let (raw, next) = scan(position)?;
            let Some(raw) = raw else {
                position = reader.skip_others(view.number, next, view.end);
                continue;
            };
            position = next;

            // Any other record may belong to a merge or a repair, which can add to any pattern.
            let Some(encoded) = raw.event()? else {
                return Ok(BTreeSet::new());
            };
            if shrunk.contains(&encoded.pattern) {
                let event: Event = read(encoded.bytes).map_err(io::Error::other)?;
                if !event.writes.is_empty() {
                    shrunk.remove(&encoded.pattern);
                }
            }
        }
        Ok(shrunk)
    }

    fn read_growth(
        &self,
        space: &SpaceName,
        view: &View,
        patterns: &[&PatternId],
        since: Cursor,
    ) -> io::Result<BTreeMap<PatternId, Growth>> {
        let reader = self.reader();
        let mut grown = BTreeMap::new();
        for id in patterns {
            let key = key(space.as_str(), id);
            if let Some(head) = reader.head(view.number, &key)?
                && head.growing_since <= since.position
                && !view.lost.contains(&key)
            {
                let growth = Growth {
                    added: BTreeSet::new(),
                    episode_count: head.episode_count,
                    entries: head.entries,
                };
                grown.insert(head.pattern, growth);
            }
        }

        let mut position = since.position;
        let mut scan = reader.scan(view.number);
        while position < view.end && !grown.is_empty() {
            let (raw, next) = scan(position)?;
            let Some(raw) = raw else {
                position = reader.skip_others(view.number, next, view.end);
                continue;
            };
            position = next;

            if let Some(encoded) = raw.event()?
                && let Some(growth) = grown.get_mut(&encoded.pattern)
            {
                let event: Event = read(encoded.bytes).map_err(io::Error::other)?;
                growth.added.extend(event.writes.episodes);
            }
        }
        Ok(grown)
    }
}
