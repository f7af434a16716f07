//! The files in the directory of a log, of which a bounded number is open.
//!
//! The file that is being written stays open. The others are opened for reading on demand, and
//! closed in the same order. A reader keeps its handle for one read, so closing or deleting a file
//! does not disturb a read in progress, and a later read fails with [`io::ErrorKind::NotFound`].

use std::collections::{BTreeMap, VecDeque};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Seek};
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use consilience_crdt::replica::Position;

use crate::platform::{self, Directory};

/// A log uses at most this fraction of the process's limit on open files, which it shares with
/// other stores, sockets and the application.
const LIMIT_DIVISOR: usize = 8;
/// The most files that stay open for reading, which is 1 GiB of log.
const READERS_MAX: usize = 128;

/// The files of one log, by start position.
pub struct Segments {
    path: PathBuf,
    directory: Directory,
    /// The most files that stay open for reading.
    readers_max: usize,
    state: RwLock<State>,
}

#[derive(Default)]
struct State {
    segments: BTreeMap<Position, Segment>,
    /// The file that is open for writing.
    active: Option<Position>,
    /// The files that were opened for reading, oldest first.
    readers: VecDeque<Position>,
}

struct Segment {
    /// Out of date while the file is active.
    length: u64,
    file: Option<Arc<File>>,
}

impl Segments {
    /// Lists the files in `path`, without opening them.
    pub fn open(path: PathBuf, is_read_only: bool) -> io::Result<Self> {
        let mut state = State::default();
        let mut end = 0;
        for (start, length) in read_lengths(&path)? {
            if length > 0 || start >= end {
                end = start + length;
                state.segments.insert(start, Segment { length, file: None });
            } else if !is_read_only {
                // Left over from a failed rotation, after which the log continued in the old file.
                platform::remove_file(&path.join(file_name(start)))?;
            }
        }

        Ok(Self {
            directory: Directory::open(&path)?,
            path,
            readers_max: (platform::open_files_max() / LIMIT_DIVISOR).clamp(1, READERS_MAX),
            state: RwLock::new(state),
        })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// The start and the length of each file.
    pub fn lengths(&self) -> io::Result<BTreeMap<Position, u64>> {
        let state = self.state();
        let mut lengths = BTreeMap::new();
        for (start, segment) in &state.segments {
            let length = match &segment.file {
                Some(file) if state.active == Some(*start) => file.metadata()?.len(),
                _ => segment.length,
            };
            lengths.insert(*start, length);
        }
        Ok(lengths)
    }

    /// Like [`Segments::lengths`], but asks the file system. Leaves out the files that are gone.
    pub fn read_lengths(&self) -> io::Result<BTreeMap<Position, u64>> {
        let mut lengths = self.lengths()?;
        // The files of a directory that was moved cannot be found by their paths.
        if self.file_path(0).is_ok() {
            lengths.retain(
                |start, length| match fs::metadata(self.path.join(file_name(*start))) {
                    Ok(metadata) => {
                        *length = metadata.len();
                        true
                    }
                    Err(error) => error.kind() != io::ErrorKind::NotFound,
                },
            );
        }
        Ok(lengths)
    }

    /// The file that contains a position, open for reading, and where it starts.
    pub fn readable(&self, at: Position) -> io::Result<(Position, Arc<File>)> {
        match self.try_readable(at) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                // The process may have run out of descriptors.
                self.state_mut().close_readers(0);
                self.try_readable(at)
            }
            result => result,
        }
    }

    fn try_readable(&self, at: Position) -> io::Result<(Position, Arc<File>)> {
        let state = self.state();
        let (start, segment) = state.find(at)?;
        if let Some(file) = &segment.file {
            return Ok((start, file.clone()));
        }

        // The lock keeps the file from being deleted. On Windows, opening a deleted file that is
        // still open elsewhere would fail with another error than `NotFound`.
        let file = Arc::new(self.directory.open_file(&self.path, &file_name(start))?);
        drop(state);

        let mut state = self.state_mut();
        if let Some(segment) = state.segments.get_mut(&start)
            && segment.file.is_none()
        {
            segment.file = Some(file.clone());
            state.readers.push_back(start);
            state.close_readers(self.readers_max);
        }
        Ok((start, file))
    }

    /// The file that contains a position, open for writing, and where it starts. Only one thread
    /// may write.
    pub fn writable(&self, at: Position) -> io::Result<(Position, Arc<File>)> {
        let state = self.state();
        let (start, segment) = state.find(at)?;
        if let Some(file) = &segment.file
            && state.active == Some(start)
        {
            return Ok((start, file.clone()));
        }

        drop(state);
        let path = self.file_path(start)?;
        let file = platform::open(OpenOptions::new().read(true).write(true), &path)?;
        Ok((start, self.state_mut().activate(start, file)?))
    }

    /// Creates an empty file, and makes it the one that is open for writing. It is durable when
    /// this returns.
    pub fn create(&self, start: Position) -> io::Result<()> {
        // An earlier attempt may have left an empty file.
        let mut options = OpenOptions::new();
        options.read(true).write(true).truncate(true);
        let path = self.file_path(start)?;
        let file = platform::open_store_file(&options, &path)?;
        let created = platform::sync_file(&file)
            .and_then(|()| self.directory.sync())
            .and_then(|()| self.state_mut().activate(start, file));
        if created.is_err() {
            // Remove the file, or the next process would look in it for records that are appended
            // to the old one.
            drop(platform::remove_file(&path));
        }
        created.map(drop)
    }

    /// Deletes a file. If that fails, the file remains listed.
    pub fn delete(&self, start: Position) -> io::Result<()> {
        let path = self.file_path(start)?;
        let segment = self.state_mut().segments.remove(&start);
        match platform::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                let mut state = self.state_mut();
                if let Some(mut segment) = segment {
                    // It may have left `readers` in the meantime.
                    segment.file.take_if(|_| state.active != Some(start));
                    state.segments.insert(start, segment);
                }
                Err(error)
            }
            _ => self.directory.sync(),
        }
    }

    /// Stops listing and reading a file, and returns its path.
    pub fn forget(&self, start: Position) -> PathBuf {
        self.state_mut().segments.remove(&start);
        self.path.join(file_name(start))
    }

    /// The path of the file that begins at `start`. Fails if the directory was moved, because its
    /// old path may now hold another store.
    pub fn file_path(&self, start: Position) -> io::Result<PathBuf> {
        let current = platform::path_info(&self.path)?;
        if !self.directory.info()?.is_same_file(&current) {
            let message = format!("{} was moved while it was open", self.path.display());
            return Err(io::Error::new(io::ErrorKind::NotFound, message));
        }

        Ok(self.path.join(file_name(start)))
    }

    /// Fails if the file that is being written was deleted, or if another file or log has taken its
    /// place. A log that was only moved passes, because its writes are not lost.
    pub fn check_not_replaced(&self) -> io::Result<()> {
        // The lock keeps compaction from deleting the file.
        let state = self.state();
        let active = state
            .active
            .and_then(|at| state.segments.get_key_value(&at));
        let Some((start, Some(file))) = active.map(|(at, segment)| (*at, &segment.file)) else {
            return Ok(());
        };

        let name = file_name(start);
        let mut found = platform::path_info(&self.path.join(&name));
        if found.is_err() && !self.path.exists() {
            let moved = self.directory.open_file(&self.path, &name);
            found = moved.and_then(|file| platform::file_info(&file));
        }
        match found {
            // Not cached, because FAT and some network file systems renumber their files.
            Ok(found) if found.is_same_file(&platform::file_info(file)?) => Ok(()),
            // A lack of permissions or descriptors says nothing about the file.
            Err(error) if error.kind() != io::ErrorKind::NotFound => Ok(()),
            _ => Err(io::Error::other(format!(
                "{} was deleted or replaced: if only log files were deleted, run `consilience \
                 repair` now. Otherwise, restart the programs that use this store",
                self.path.display()
            ))),
        }
    }

    /// Copies the deleted files that are still open back to their paths. Does nothing if the
    /// directory was moved or replaced, or has a file of another log.
    pub fn restore_deleted(&self) -> io::Result<()> {
        if self.file_path(0).is_err() {
            return Ok(());
        }
        let present = read_lengths(&self.path)?;
        let mut state = self.state_mut();
        if !present.keys().all(|at| state.segments.contains_key(at)) {
            return Ok(());
        }

        for (start, segment) in &mut state.segments {
            let Some(deleted) = segment
                .file
                .as_ref()
                .filter(|_| !present.contains_key(start))
            else {
                continue;
            };
            let mut copy = tempfile::NamedTempFile::new_in(&self.path)?;
            copy.as_file()
                .set_permissions(deleted.metadata()?.permissions())?;
            // All other reads and writes name their offset.
            (&**deleted).rewind()?;
            io::copy(&mut &**deleted, &mut copy)?;
            platform::sync_file(copy.as_file())?;
            let restored = copy.persist_noclobber(self.path.join(file_name(*start)))?;
            segment.file = Some(Arc::new(restored));
            self.directory.sync()?;
        }
        Ok(())
    }

    fn state(&self) -> RwLockReadGuard<'_, State> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn state_mut(&self) -> RwLockWriteGuard<'_, State> {
        self.state.write().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn find(&self, at: Position) -> io::Result<(Position, &Segment)> {
        let (start, segment) = self.segments.range(..=at).next_back().ok_or_else(|| {
            let message = format!("position {at} is no longer in the log");
            io::Error::new(io::ErrorKind::NotFound, message)
        })?;
        Ok((*start, segment))
    }

    /// Makes `file` the active file, and closes the previous one.
    fn activate(&mut self, start: Position, file: File) -> io::Result<Arc<File>> {
        if let Some(previous) = self.active.and_then(|at| self.segments.get_mut(&at))
            && let Some(previous_file) = &previous.file
        {
            previous.length = previous_file.metadata()?.len();
            previous.file = None;
        }

        let file = Arc::new(file);
        let segment = Segment {
            length: 0,
            file: Some(file.clone()),
        };
        self.segments.insert(start, segment);
        self.readers.retain(|reader| *reader != start);
        self.active = Some(start);
        Ok(file)
    }

    /// Closes the files that were opened for reading, except for the `keep` most recent ones.
    fn close_readers(&mut self, keep: usize) {
        while self.readers.len() > keep
            && let Some(start) = self.readers.pop_front()
        {
            if let Some(segment) = self.segments.get_mut(&start) {
                segment.file = None;
            }
        }
    }
}

pub fn file_name(start: Position) -> String {
    format!("{start:020}.log")
}

/// The start and the length of each log file in `directory`.
fn read_lengths(directory: &Path) -> io::Result<BTreeMap<Position, u64>> {
    let mut lengths = BTreeMap::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let name = path
            .file_name()
            .and_then(|name| name.to_str())
            .unwrap_or_default();
        let start = name
            .strip_suffix(".log")
            .and_then(|start| start.parse().ok());
        // Require the canonical name, so that a renamed copy cannot replace the file.
        if let Some(start) = start.filter(|start| file_name(*start) == name) {
            lengths.insert(start, fs::metadata(&path)?.len());
        } else if name.contains(".log") && !name.starts_with('0') {
            // Ignore files added by file managers and file systems, but warn about copies of log
            // files, because the original may be gone. Copies whose name still starts with the log
            // position are reported by `directory/conflicted.rs`.
            let path = path.display();
            tracing::warn!("{path} is ignored: its name is not a valid log file name");
        }
    }
    Ok(lengths)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates 20 files of one byte, which is their start, and keeps at most 3 open for reading.
    fn segments(path: &Path) -> Segments {
        fs::create_dir(path).unwrap();
        let segments = Segments {
            readers_max: 3,
            ..Segments::open(path.into(), false).unwrap()
        };
        for start in 0..20 {
            segments.create(start.into()).unwrap();
            let (_, file) = segments.writable(start.into()).unwrap();
            platform::write_all_at(&file, &[start], 0).unwrap();
        }
        segments
    }

    fn first_byte(file: &File) -> Position {
        let mut byte = [0];
        platform::read_exact_at(file, &mut byte, 0).unwrap();
        byte[0].into()
    }

    #[test]
    fn all_files_are_readable_while_few_are_open() {
        let directory = tempfile::tempdir().unwrap();
        let segments = segments(&directory.path().join("log"));
        let mut handles = Vec::new();
        for at in (0..100).map(|number| number * 7 % 20) {
            let (_, file) = segments.readable(at).unwrap();
            assert_eq!(first_byte(&file), at);
            handles.push(Arc::downgrade(&file));
        }

        let open = handles.iter().filter_map(std::sync::Weak::upgrade);
        let open: std::collections::BTreeSet<_> = open.map(|file| first_byte(&file)).collect();
        assert_eq!(open.len(), 3 + 1);
        let lengths = segments.lengths().unwrap();
        assert!(lengths.into_iter().eq((0..20).map(|start| (start, 1))));
    }

    #[test]
    fn deleting_a_file_does_not_disturb_a_read_in_progress() {
        let directory = tempfile::tempdir().unwrap();
        let segments = segments(&directory.path().join("log"));
        segments.delete(0).unwrap();
        let (_, file) = segments.readable(1).unwrap();
        segments.delete(1).unwrap();

        assert_eq!(first_byte(&file), 1);
        let error = segments.readable(1).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::NotFound);
    }

    #[test]
    fn a_moved_log_does_not_read_the_files_at_its_old_path() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("log");
        let segments = segments(&path);
        // Windows refuses the move.
        if fs::rename(&path, directory.path().join("moved")).is_ok() {
            fs::create_dir(&path).unwrap();
            fs::write(path.join(file_name(5)), [99]).unwrap();
        }
        assert_eq!(first_byte(&segments.readable(5).unwrap().1), 5);
    }
}
