//! Finds what engines have added to large patterns, so that a reader who knows the earlier state of
//! such a pattern need not read it again.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use super::Cursor;
use crate::model::codec::{key, read};
use crate::model::{Event, Growth, PatternId, SpaceName};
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
