//! Removes the patterns that deletions have left with nothing but what engines derived from them.
//!
//! Each process looks at all heads of a space once, and afterwards at the changed ones.

use std::collections::BTreeSet;
use std::sync::Arc;

use consilience_crdt::model::{Part, Pattern, PatternId};

use crate::deletion::continuations::StoredSeries;
use crate::error::{ErrorKind, Result};
use crate::storage::Detail;
use crate::tombstone::Erased;
use crate::writer::{Cursor, Writer};

#[derive(Default)]
pub struct Emptied {
    cursor: Option<Cursor>,
    without_episodes: BTreeSet<PatternId>,
    /// The sentinels with which all of `without_episodes` have been checked.
    checked: Option<Arc<Erased>>,
}

impl Emptied {
    pub fn remove(
        &mut self,
        series: &StoredSeries,
        erased: Arc<Erased>,
        writer: &Writer,
    ) -> Result<()> {
        let space = &series.space;
        let checked = self.checked.take();
        // A damaged log may have lost any continuation. Until the repair, reads hide the patterns.
        if erased.is_empty() || writer.has_damaged_log(space) {
            return Ok(());
        }

        let mut cursor = self.cursor;
        let changed = writer.changed_ids(space, &mut cursor)?;
        for id in &changed {
            if writer.is_without_episodes(space, id)? {
                self.without_episodes.insert(id.clone());
            } else {
                self.without_episodes.remove(id);
            }
        }
        self.cursor = cursor;

        // A continuation may have held the last episode.
        let are_checked = matches!(checked, Some(checked) if Arc::ptr_eq(&checked, &erased));
        let continuations = changed.iter().filter_map(Part::of_continuation);
        let continued: BTreeSet<_> = continuations.map(|part| part.series).collect();
        let suspects = if are_checked && continued.is_empty() {
            &self.without_episodes & &changed
        } else {
            self.without_episodes.clone()
        };
        for id in suspects {
            if erased.had_episodes_deleted(&id)
                && let Some(pattern) = writer.get_readable(space, &id)?
                && must_disappear(&pattern, &erased, series, writer)?
            {
                writer.undo_if_without_episodes(space.clone(), id)?;
            }
        }
        self.checked = Some(erased);
        Ok(())
    }
}

/// Whether deletions have [emptied](Erased::is_emptied_by_deletions) a pattern, and no later part
/// has episodes left. Only the first part has the description.
pub fn must_disappear(
    pattern: &Pattern,
    erased: &Erased,
    series: &StoredSeries,
    writer: &Writer,
) -> Result<bool> {
    if !pattern.is_whole() || !erased.is_emptied_by_deletions(pattern) {
        return Ok(false);
    }

    let is_live = |id: &PatternId| match writer.get_with(&series.space, id, Detail::Sample) {
        Ok(part) => Ok(matches!(part, Some(part) if part.episode_count() > 0)),
        // A repair may restore the episodes of a damaged part.
        Err(error) if error.kind() == ErrorKind::Damaged => Ok(true),
        Err(error) => Err(error),
    };
    let first = std::slice::from_ref(&pattern.id);
    let ends = series.ends_of(first, writer)?;
    Ok(ends.find_continuations(first, is_live)?.is_empty())
}
