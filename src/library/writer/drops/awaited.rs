//! Remembers which tombstones a dropped space had, so that feeds wait for them after the space has
//! been added again. Without them, an engine's next report would show the removed beliefs.
//!
//! A hidden local space has one pattern for each such space, with an episode `ACTOR-COUNTER` for
//! each row of the tombstones' version vector.

use consilience_crdt::model::{Actor, Change, EPISODES_MAX, EpisodeId, PatternId, SpaceName};
use consilience_crdt::replica::VersionRow;

use crate::error::Result;
use crate::tombstone::space_of;
use crate::writer::handle::Writer;
use crate::writer::reads::ReadMode;
use crate::writer::restrictions::awaited_space;
use crate::writer::thread::job::OWN_COMMIT;
use crate::writer::thread::{WriterThread, is_blank};

/// The most rows that one drop records. A space can be dropped again while it waits.
const ROWS_MAX: usize = EPISODES_MAX / 4;

impl Writer {
    /// Returns whether a space is missing tombstone events from before it was dropped.
    pub fn awaits_tombstones(&self, space: SpaceName, mode: ReadMode) -> Result<bool> {
        let records = awaited_space()?;
        if self.space(&records).is_none() {
            return Ok(false);
        }
        let Some(record) = self.get_readable(&records, &PatternId::new(space.as_str())?)? else {
            return Ok(false);
        };

        self.commits()?;
        // The events are no longer published if another thread has just deleted the last record.
        let Some(applied) = self.existing(&space_of(&space))?.applied else {
            return Ok(false);
        };
        let mut rows = record.episodes.iter().filter_map(parse_row);
        // A fork renames the events of an actor, so they cannot be awaited.
        let has_all = rows.all(|(actor, events)| {
            applied.versions.get(&actor) >= events || applied.forks.contains(&actor)
        });
        if has_all && mode == ReadMode::MayWrite {
            // The disk may be full. The next call then compares again.
            let _ = self.wait(OWN_COMMIT, move |writer| {
                writer.replica(&space)?;
                writer.stop_awaiting(&space)
            });
        }
        Ok(!has_all)
    }
}

impl WriterThread {
    /// Records the version vector of the tombstones of a space that is about to be dropped, unless
    /// they record no removal.
    pub(super) fn await_tombstones(
        &mut self,
        space: &SpaceName,
        rows: &[VersionRow],
    ) -> Result<()> {
        if self.replicas.get(&space_of(space)).is_none_or(is_blank) {
            return Ok(());
        }

        let row = |row: &VersionRow| EpisodeId::new(&format!("{}-{}", row.actor.0, row.events));
        let rows = rows
            .iter()
            .take(ROWS_MAX)
            .map(row)
            .collect::<Result<_, _>>()?;
        let records = awaited_space()?;
        self.create_space(&records)?;
        self.write(
            &records,
            &[(
                Change::CiteMissing(PatternId::new(space.as_str())?, rows),
                0,
            )],
        )
        .map(drop)
    }

    pub(super) fn stop_awaiting(&mut self, space: &SpaceName) -> Result<()> {
        let records = awaited_space()?;
        if self.replicas.contains_key(&records) {
            self.write(
                &records,
                &[(Change::Remove(PatternId::new(space.as_str())?), 0)],
            )?;
        }
        Ok(())
    }
}

fn parse_row(row: &EpisodeId) -> Option<(Actor, u64)> {
    let (actor, events) = row.as_str().split_once('-')?;
    Some((Actor(actor.parse().ok()?), events.parse().ok()?))
}
