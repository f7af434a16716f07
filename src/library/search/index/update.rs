//! Brings a search index up to date, and saves it when that is worth the cost.
//!
//! A small backlog of changes is applied to the index, and a large one is replaced by a rebuild.
//! Both pass their documents through a [`Sorter`], so memory use does not grow with their number.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;
use std::time::Duration;

use consilience_crdt::model::{PatternId, SpaceName, large_episodes};

use super::files::delete_index;
use super::runs::{Runs, Sorter};
use super::scan::{Batch, read_all, read_by_id};
use super::{SearchIndex, Unsaved};
use crate::error::Result;
use crate::storage::{SortedWriter, search_index_path};
use crate::writer::{Cursor, Writer};

/// The memory limit for unsaved rows, in bytes. Unit tests use a small one, so that they spill.
const MEMORY_MAX: usize = if cfg!(test) { 1 << 18 } else { 16 << 20 };
/// The memory limit for sorting. The allocator keeps about as much again from outgrown arrays.
const SORT_BYTES: usize = MEMORY_MAX / 2;
/// An index with more unsaved changes than this is saved at the next opportunity. The threshold
/// grows with the size of the space, because saving takes longer.
const SAVE_THRESHOLD: usize = 200;
/// While a space is in use, its index is only saved at this multiple of the threshold.
const SAVE_FACTOR_IN_USE: usize = 20;
/// This many changes are always applied without a rebuild, and so are the changes in this many
/// bytes of the log.
const BACKLOG_CHANGES: usize = 4096;
const BACKLOG_BYTES: u64 = 16 << 20;
/// A rebuild indexes about this many patterns in the time that it takes to apply one change.
const PATTERNS_PER_CHANGE: usize = 8;
/// Scanning this many bytes of the log takes about as long as indexing one pattern.
const LOG_BYTES_PER_PATTERN: u64 = 1024;
/// The share of a build's time that is spent before the merge.
const SCAN_SHARE: f32 = 0.85;

/// Why an index is updated.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Occasion {
    /// The space is being searched or written.
    InUse,
    /// A server's request is searching the space, and should not touch the disk.
    Serving,
    /// The space has not changed for a while.
    Idle,
    /// The index is about to leave memory, which must not wait for a rebuild.
    Closing,
}

/// One update of the index of a space.
pub struct Update<'a> {
    pub writer: &'a Writer,
    pub space: &'a SpaceName,
    /// The directory of the index files, if there is one.
    pub directory: Option<&'a Path>,
    pub occasion: Occasion,
    /// Whether searches need the index. If so, it stays in memory when it cannot be saved, however
    /// large it is.
    pub is_needed: bool,
    /// Receives the fraction that is done. Cancels the update by returning an error of the kind
    /// [`io::ErrorKind::Interrupted`].
    pub report: &'a dyn Fn(f32) -> io::Result<()>,
}

/// Returns the cursor after the last change of `space`.
pub fn end_of(writer: &Writer, space: &SpaceName) -> Result<Cursor> {
    Ok(writer.changes(space, None, Duration::ZERO)?.cursor)
}

impl Occasion {
    /// Whether `index` has enough unsaved changes to be saved on this occasion.
    pub fn should_save(self, index: &SearchIndex) -> bool {
        let factor = match self {
            Self::Serving => return index.unsaved.bytes > MEMORY_MAX,
            Self::InUse => SAVE_FACTOR_IN_USE,
            Self::Idle | Self::Closing => 1,
        };
        index.unsaved.changes > factor * (SAVE_THRESHOLD + index.count / 100)
            || index.unsaved.bytes > MEMORY_MAX
    }
}

impl Update<'_> {
    /// Moves `index` towards `end`. Call it again if the index does not reach `end` afterwards.
    /// After an error, the index must be discarded.
    pub fn run(&self, index: &mut SearchIndex, end: Cursor) -> Result<()> {
        // Windows could not delete the index directory while it has an open temporary file.
        let store_directory = self.directory.and_then(Path::parent);
        let mut sorter = Sorter::new(store_directory.map(Into::into), SORT_BYTES);
        let mut add = |index: &mut SearchIndex, batch: Batch| {
            for document in &batch.documents {
                index.add(document, &mut sorter)?;
            }
            Ok((self.report)(SCAN_SHARE * batch.fraction)?)
        };

        if let Some((mut ids, cursor)) = self.backlog(index, end)? {
            index.unsaved.changes += ids.len();
            let still_valid = self.still_large(index, &ids)?;
            ids.retain(|id| !still_valid.contains(id));
            for id in &ids {
                (self.report)(0.0)?;
                index.remove(id)?;
            }
            read_by_id(self.writer, self.space, &ids, |batch| add(index, batch))?;
            index.cursor = Some(cursor);
        } else if self.occasion == Occasion::Closing {
            return Ok(());
        } else {
            *index = SearchIndex::default();
            let cursor = end_of(self.writer, self.space)?;
            read_all(self.writer, self.space, |batch| add(index, batch))?;
            index.unsaved.changes = index.count;
            index.cursor = Some(cursor);
        }

        self.store(index, &sorter.finish())
    }

    /// Returns the patterns that changed between the index and `end`, and the cursor after them.
    /// Returns `None` if they are unknown, or if a rebuild is cheaper.
    fn backlog(
        &self,
        index: &SearchIndex,
        end: Cursor,
    ) -> Result<Option<(Vec<PatternId>, Cursor)>> {
        let Some(mut cursor) = index.cursor.filter(|_| !index.needs_rebuild()) else {
            return Ok(None);
        };

        let rebuild_cost = match self.occasion {
            Occasion::InUse | Occasion::Serving | Occasion::Idle => index.count,
            Occasion::Closing => 0,
        };
        let changes_max = BACKLOG_CHANGES + rebuild_cost / PATTERNS_PER_CHANGE;
        let bytes_max = BACKLOG_BYTES + rebuild_cost as u64 * LOG_BYTES_PER_PATTERN;

        // Decide before reading the log, where one record of a catch-up can name every pattern.
        let view = self.writer.existing(self.space)?;
        let bytes = view.unchanged_since.saturating_sub(cursor.position());
        let readable = view.patterns.saturating_sub(view.lost.len());
        if bytes > bytes_max || readable.saturating_sub(index.count) > changes_max {
            return Ok(None);
        }

        let mut ids = BTreeSet::new();
        while !cursor.reaches(end) {
            (self.report)(0.0)?;
            let view = self.writer.existing(self.space)?;
            let changes = self.writer.next_changes(&view, Some(cursor))?;
            let Some(patterns) = changes.patterns else {
                return Ok(None);
            };
            ids.extend(patterns);
            if ids.len() > changes_max {
                return Ok(None);
            }
            if changes.cursor == cursor {
                break;
            }
            cursor = changes.cursor;
        }
        Ok(Some((ids.into_iter().collect(), cursor)))
    }

    /// Returns the patterns among `changed` that were and still are large, and have kept their
    /// description. The index has none of their episodes, so their documents are still valid.
    fn still_large(
        &self,
        index: &SearchIndex,
        changed: &[PatternId],
    ) -> Result<BTreeSet<PatternId>> {
        let large = index.large()?;
        let mut still_large = BTreeSet::new();
        if large.is_empty() {
            return Ok(still_large);
        }
        for (id, edit) in self.writer.edits(self.space, changed, index.cursor) {
            if edit.episode_count > large_episodes()
                && matches!(index.document(&id)?, Some(number) if large.binary_search(&number).is_ok())
            {
                still_large.insert(id);
            }
        }
        Ok(still_large)
    }

    /// Completes `index` with `runs`, in a new file or in memory.
    fn store(&self, index: &mut SearchIndex, runs: &Runs) -> Result<()> {
        let should_save = runs.is_large || self.occasion.should_save(index);
        let (true, Some(directory), Some(cursor)) = (should_save, self.directory, index.cursor)
        else {
            return Ok(index.keep_in_memory(runs)?);
        };

        index.load_vectors()?;
        let saved = match self.save(index, runs, directory, cursor) {
            // Opening or rebuilding the pattern index deletes temporary files.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                self.save(index, runs, directory, cursor)
            }
            saved => saved,
        };
        let Err(error) = saved else {
            return Ok(());
        };

        tracing::debug!(%error, "cannot write the search index");
        match error.kind() {
            io::ErrorKind::Interrupted | io::ErrorKind::InvalidData => Err(error.into()),
            // The log was compacted during the build, so the result is already obsolete.
            io::ErrorKind::NotFound if runs.is_large && self.is_compacted(cursor)? => {
                *index = SearchIndex::default();
                Ok(())
            }
            _ if runs.is_large && !self.is_needed => Err(error.into()),
            _ => {
                index.keep_in_memory(runs)?;
                // Retry once a threshold is reached again.
                index.unsaved = Unsaved::default();
                Ok(())
            }
        }
    }

    /// Whether compaction has deleted the part of the log that `cursor` points to.
    fn is_compacted(&self, cursor: Cursor) -> Result<bool> {
        let is_missing = self.writer.reader().fingerprint(cursor.position()).is_err();
        Ok(is_missing && end_of(self.writer, self.space)? != cursor)
    }

    /// Saves an index that is current up to `cursor`. Leaves no file if the space has been dropped,
    /// or any pattern has been erased, since then.
    fn save(
        &self,
        index: &mut SearchIndex,
        runs: &Runs,
        directory: &Path,
        cursor: Cursor,
    ) -> io::Result<()> {
        // The order matters. An erasure deletes the log up to its end, and then the derived files.
        // So either the fingerprint fails, or the temporary file is deleted with them.
        let file = SortedWriter::new(directory)?;
        let fingerprint = self.writer.reader().fingerprint(cursor.position())?;

        let path = search_index_path(directory, self.space);
        let report = |fraction| (self.report)(SCAN_SHARE + (1.0 - SCAN_SHARE) * fraction);
        let saved = index.save(runs, file, &path, &fingerprint, report);

        // A drop that starts after this check deletes the file itself.
        let is_same_replica = self.writer.generation(self.space).is_ok()
            && self
                .writer
                .space(self.space)
                .is_some_and(|view| view.valid_from <= cursor.position());
        if !is_same_replica {
            delete_index(self.directory, self.space);
        }
        saved
    }
}

#[cfg(test)]
mod tests {
    use std::cell::{Cell, RefCell};
    use std::fs;
    use std::path::PathBuf;
    use std::sync::mpsc::channel;

    use consilience_crdt::model::codec::{digest, key};

    use super::*;
    use crate::{Observation, Space, Store};

    /// Enough for several key ranges and many runs.
    const PATTERNS: usize = 10_000;

    struct Fixture {
        space: Space,
        name: SpaceName,
        writer: Writer,
        index_directory: PathBuf,
        _directory: tempfile::TempDir,
    }

    fn note(number: usize, word: &str) -> Observation {
        Observation::new(format!("p-{number}"))
            .episodes([format!("e{}", number % 500)])
            .text(format!("{word} w{} {}", number % 7, number % 1000))
    }

    impl Fixture {
        fn new(patterns: usize) -> Self {
            let directory = tempfile::tempdir().unwrap();
            let store = Store::open(directory.path()).unwrap();
            let space = store.space("s").unwrap();
            let notes = (0..patterns).map(|number| note(number, "first"));
            space.observe_all(notes).unwrap();
            Self {
                space,
                name: SpaceName::new("s").unwrap(),
                writer: store.local().unwrap().writer.clone(),
                index_directory: directory.path().join("index"),
                _directory: directory,
            }
        }

        fn update(
            &self,
            index: &mut SearchIndex,
            directory: Option<&Path>,
            report: &dyn Fn(f32) -> io::Result<()>,
        ) -> Result<()> {
            let update = Update {
                writer: &self.writer,
                space: &self.name,
                directory,
                occasion: Occasion::InUse,
                is_needed: true,
                report,
            };
            update.run(index, end_of(&self.writer, &self.name)?)
        }

        /// Builds an index, and calls `interrupt` once, when the progress first exceeds `fraction`.
        fn build_interrupted(&self, fraction: f32, interrupt: impl FnOnce()) -> Result<()> {
            let interrupt = Cell::new(Some(interrupt));
            let report = |done| {
                if done > fraction
                    && let Some(interrupt) = interrupt.take()
                {
                    interrupt();
                }
                Ok(())
            };
            let directory = Some(self.index_directory.as_path());
            let result = self.update(&mut SearchIndex::default(), directory, &report);
            assert!(interrupt.take().is_none());
            result
        }

        fn path(&self) -> PathBuf {
            search_index_path(&self.index_directory, &self.name)
        }

        /// Compares lookups by word and by episode with a scan of the space.
        fn check(&self, index: &SearchIndex) {
            let mut patterns: Vec<_> = self.space.iter().map(Result::unwrap).collect();
            patterns.sort_by(|a, b| a.id.cmp(&b.id));
            assert_eq!(index.count, patterns.len());

            for word in ["first", "second", "w3"] {
                let matches = index.top_matches(word, usize::MAX, None, None).unwrap();
                let found: BTreeSet<_> = matches.iter().map(|(id, _)| id).collect();
                let expected = patterns
                    .iter()
                    .filter(|pattern| pattern.text.as_ref().unwrap().as_str().contains(word));
                assert!(expected.map(|pattern| &pattern.id).eq(found), "{word}");
            }

            let citing = index.with_episode(digest(b"e7")).unwrap();
            patterns.retain(|pattern| pattern.episodes.iter().any(|id| id.as_str() == "e7"));
            let expected = patterns.into_iter().map(|pattern| pattern.id);
            assert!(expected.eq(index.sorted_ids(citing).unwrap()));
        }
    }

    #[test]
    #[ignore = "slow"]
    fn an_index_matches_the_space_whether_or_not_it_can_be_saved() {
        let fixture = Fixture::new(PATTERNS);
        let unwritable = fixture.index_directory.join("missing/index");
        let mut indexes = [Some(&fixture.index_directory), Some(&unwritable), None]
            .map(|directory| (SearchIndex::default(), directory.map(PathBuf::as_path)));

        // A build, changes that stay in memory, changes that spill, and changes that cause a
        // rebuild.
        for (round, changes) in [0, 20, 2000, 6000].into_iter().enumerate() {
            let notes = (0..changes).map(|number| note(3 * number + round, "second"));
            fixture.space.observe_all(notes).unwrap();
            assert!(
                fixture
                    .space
                    .remove(format!("p-{}", 7 + 500 * round))
                    .unwrap()
            );

            for (index, directory) in &mut indexes {
                fixture.update(index, *directory, &|_| Ok(())).unwrap();
                fixture.check(index);
                let is_rebuilt = index.lengths.len() == index.count;
                assert_eq!(is_rebuilt, matches!(changes, 0 | 6000));
            }
        }
        fixture.check(&SearchIndex::open(&fixture.path(), &fixture.writer.reader()).unwrap());
    }

    #[test]
    fn a_build_without_a_directory_is_kept_despite_concurrent_writes() {
        let fixture = Fixture::new(2000);
        let missing = fixture.index_directory.join("missing");
        let writes = Cell::new(0);
        let write = |_| {
            writes.set(writes.get() + 1);
            let episode = format!("new-{}", writes.get());
            fixture.space.cite("p-0", [episode]).unwrap();
            Ok(())
        };

        let mut index = SearchIndex::default();
        fixture.update(&mut index, Some(&missing), &write).unwrap();
        fixture.check(&index);
    }

    #[test]
    #[ignore = "slow"]
    fn a_build_numbers_documents_in_key_order_and_reports_rising_progress() {
        let fixture = Fixture::new(PATTERNS);
        let mut index = SearchIndex::default();
        let fractions = RefCell::new(Vec::new());
        let report = |fraction| {
            fractions.borrow_mut().push(fraction);
            Ok(())
        };
        let directory = Some(fixture.index_directory.as_path());
        fixture.update(&mut index, directory, &report).unwrap();

        let fractions = fractions.into_inner();
        assert!(fractions.is_sorted() && fractions[0] < 0.1);
        assert!((0.95..=1.0).contains(fractions.last().unwrap()));
        let numbers = (0..).take(PATTERNS);
        let keys = numbers.map(|number| key("s", &index.pattern(number).unwrap().unwrap()));
        assert!(keys.is_sorted_by(|a, b| a < b));
    }

    #[test]
    #[ignore = "slow"]
    fn a_build_does_not_save_a_pattern_that_is_erased_concurrently() {
        // Before and after the file is created.
        for fraction in [SCAN_SHARE - 0.001, SCAN_SHARE + 0.001] {
            let fixture = Fixture::new(2000);
            fixture.space.observe(note(0, "waterfall")).unwrap();
            let erase = || {
                fixture.space.remove("p-0").unwrap();
                fixture.writer.compact().unwrap();
            };
            fixture.build_interrupted(fraction, erase).unwrap();

            for entry in fs::read_dir(&fixture.index_directory).unwrap() {
                let bytes = fs::read(entry.unwrap().path()).unwrap_or_default();
                assert!(!bytes.windows(9).any(|part| part == b"waterfall"));
            }
        }
    }

    #[test]
    #[ignore = "slow, but part of .ci/run"]
    fn a_build_does_not_recreate_the_file_of_a_dropped_space() {
        for is_added_again in [false, true] {
            let fixture = Fixture::new(2000);
            let drop_space = || {
                let Fixture { writer, name, .. } = &fixture;
                let (sender, results) = channel();
                let done = move |result: Result<()>| sender.send(result).unwrap();
                writer.begin_drop(name.clone(), drop);
                writer.finish_drop(name.clone(), done.clone());
                results.recv().unwrap().unwrap();
                if is_added_again {
                    writer.add_space(name.clone(), done);
                    results.recv().unwrap().unwrap();
                }
            };
            fixture
                .build_interrupted(SCAN_SHARE + 0.001, drop_space)
                .unwrap();
            assert!(!fixture.path().exists());
        }
    }
}
