//! The catalog of a space: a flat table with the entity, dates and text of each pattern.
//!
//! A hook is a new process that has to know all entities and projects, and cannot afford to read
//! every pattern. The catalog is therefore saved in the space's cache directory, in a form that
//! loads without parsing, and is brought up to date from the change feed on each use.
//!
//! It is derived data, which an erasure deletes. It only selects patterns: the facts that are shown
//! are read from the store.

mod file;
mod outline;
mod table;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use consilience::{Change, Space, lock};

pub use self::outline::{EntityOutline, Outline};
pub use self::table::{
    ContentKey, Entry, Table, content_key, group_by_key, group_entries, read_fact, statement_key,
};
use crate::error::Result;

/// The table is saved once the next process would have to repeat this many changes, or this much
/// work, most of which can be skipping the changes of other spaces.
const UNSAVED_CHANGES_MAX: usize = 100;
const UNSAVED_WORK_MAX: Duration = Duration::from_millis(50);
/// The most changed patterns that are held in memory at a time.
const BATCH_MAX: usize = 4096;

/// Keeps the [`Table`] of one space up to date.
pub struct Catalog {
    space: Space,
    state: Mutex<Option<State>>,
}

struct State {
    table: Arc<Table>,
    unsaved_changes: usize,
    unsaved_work: Duration,
    /// Whether a file was loaded or saved. If it disappears, it is written again.
    had_file: bool,
}

impl Catalog {
    /// Reads nothing yet.
    pub fn new(space: Space) -> Self {
        Self {
            space,
            state: Mutex::default(),
        }
    }

    pub fn space(&self) -> &Space {
        &self.space
    }

    /// Returns a table with all earlier writes. It is the same `Arc` until the store changes.
    pub fn current(&self) -> Result<Arc<Table>> {
        let mut slot = lock(&self.state);
        // An error leaves the slot empty, because the table may be half updated.
        let mut state = slot.take().map_or_else(|| self.load(), Ok)?;
        state.catch_up()?;

        let should_save = state.unsaved_changes >= UNSAVED_CHANGES_MAX
            || state.unsaved_work >= UNSAVED_WORK_MAX
            || state.had_file && !file::exists(&self.space);
        if should_save {
            // This order keeps a concurrent erasure from missing the file.
            let unfinished = file::create(&self.space);
            state.catch_up()?;
            Arc::make_mut(&mut state.table).compact();
            let saved = unfinished.and_then(|unfinished| file::save(&state.table, unfinished));
            let saved =
                saved.inspect_err(|error| tracing::debug!(%error, "cannot save the catalog"));
            state = State::new(state.table, saved.is_ok());
        }
        Ok(slot.insert(state).table.clone())
    }

    fn load(&self) -> Result<State> {
        if let Ok(table) = file::load(&self.space) {
            let mut state = State::new(table.into(), true);
            state.catch_up()?;
            // A file that has survived a restore of the log can have a cursor that looks valid.
            // The latest write is then missing from the log. Counting the patterns would open the
            // full index.
            let is_stored = |entry: Entry| {
                Ok(entry
                    .read()?
                    .is_some_and(|pattern| content_key(&pattern) == entry.key()))
            };
            let latest = state.table.statements().max_by_key(|entry| entry.recency());
            if latest.map_or(Result::<_>::Ok(true), is_stored)? {
                return Ok(state);
            }
        }
        Ok(State::new(Table::new(self.space.clone()).into(), false))
    }
}

impl State {
    fn new(table: Arc<Table>, had_file: bool) -> Self {
        Self {
            table,
            unsaved_changes: 0,
            unsaved_work: Duration::ZERO,
            had_file,
        }
    }

    fn catch_up(&mut self) -> Result<()> {
        let end = self.table.space.cursor()?;
        if self.table.cursor == Some(end) {
            return Ok(());
        }

        let start = Instant::now();
        let table = Arc::make_mut(&mut self.table);
        let mut watch = table.space.watch(table.cursor);
        let mut batch = BTreeMap::new();
        while !watch.cursor().is_some_and(|cursor| cursor.reaches(end))
            || watch.cursor() == table.cursor
        {
            let is_listing = watch.cursor().is_none();
            match watch.next_within(Duration::ZERO)? {
                None => break,
                Some(Change::Reset) => {
                    batch.clear();
                    *table = Table::new(table.space.clone());
                }
                // After a reset, each pattern is listed once, so it replaces no row.
                Some(Change::Updated(pattern)) if is_listing && watch.cursor().is_none() => {
                    table.push(&pattern);
                }
                Some(Change::Updated(pattern)) => {
                    batch.insert(pattern.id.clone(), Some(pattern));
                }
                Some(Change::Removed(id)) => drop(batch.insert(id, None)),
            }
            self.unsaved_changes += 1;
            if batch.len() == BATCH_MAX {
                table.apply(&std::mem::take(&mut batch));
            }
        }

        table.apply(&batch);
        table.cursor = watch.cursor();
        self.unsaved_work += start.elapsed();
        Ok(())
    }
}
