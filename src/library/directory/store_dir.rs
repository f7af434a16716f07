//! The directory of a store: its format version, lock and identity.
//!
//! A store keeps its replica id when it is moved, copied or restored from a backup.
//! When two clones meet, one of them takes a new id: see `replica/clones.rs`.
//!
//! ```text
//! FORMAT     format version, ids and a checksum; two copies, 4,096 bytes apart
//! LOCK       locked while the store is open; has the PID, unless the process is short-lived
//! log/       all records: see `storage/log.rs`
//! log.stray/ files that a restore has left in `log/`: see `storage/strays.rs`
//! index/     sled, the index checkpoint and caches; can be deleted while the store is closed
//! ```
//!
//! `control.rs`, `keys/hold.rs` and `net/persist.rs` add files of their own.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind as Io, Write};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use consilience_crdt::model::ReplicaId;
use consilience_crdt::model::codec::digest;
use serde::{Deserialize, Serialize};

use crate::concurrency::lock as lock_state;
use crate::error::{Error, ErrorKind, ErrorReason, Result};
use crate::platform::{self, FileInfo, Lock, LockFile, Visibility, boot_id, environment};
use crate::storage::{Files, LogDirectory, check_log_directory, has_unknown_records};
use crate::writer::{Identity, milliseconds, random};

/// The disk format of every store that has been written to. `migrations/` describes the formats.
const FORMAT: u32 = 5;
const MAGIC: &str = "consilience store";
/// The size of each of the two copies in `FORMAT`. A damaged sector destroys only one of them.
const COPY_SIZE: usize = 4096;

/// How many of the most recent incarnations are kept.
const INCARNATIONS_MAX: usize = 16;
/// The bits that follow the time in the id of the first incarnation under a replica name.
const RANDOM_BITS: u32 = 20;

/// The directory of an open store. The lock is held until this is dropped.
pub struct StoreDir {
    directory: PathBuf,
    /// Keeps other processes out if `LOCK` is deleted. Released first, so the next holder gets
    /// both.
    _log_lock: Option<LockFile>,
    lock: LockFile,
    state: Mutex<State>,
    is_read_only: bool,
}

/// The contents of the `FORMAT` file.
#[derive(Clone)]
struct State {
    identity: Identity,
    format: u32,
    /// The line `patterns`, which only format 4 has.
    pattern_format: Option<String>,
    incarnations: Vec<Incarnation>,
    /// The machine's boot id when the store was last opened.
    boot: String,
}

/// What the identity of the `FORMAT` file says about the directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Origin {
    /// This is the file that was written.
    InPlace,
    /// Only the inode differs. Either the file system has renumbered its files, or this is a copy
    /// whose creation time is unknown or was preserved.
    Unknown,
    /// The file was created at another time.
    Copied,
}

impl Origin {
    /// Compares two results of [`file_id`]. Systems without creation times report 0.
    fn of(stored: &str, current: &str) -> Self {
        let (Some((stored_inode, stored_created)), Some((inode, created))) =
            (stored.split_once(':'), current.split_once(':'))
        else {
            return Self::Unknown;
        };

        if stored_created != created && stored_created != "0" && created != "0" {
            Self::Copied
        } else if stored_inode == inode {
            Self::InPlace
        } else {
            Self::Unknown
        }
    }
}

impl State {
    /// The state of a store that has just been given `identity`.
    fn new(identity: Identity) -> Self {
        // Stores with one replica name share no incarnation, so their first ones order them.
        let number = if identity.replica.is_named() {
            milliseconds(environment::now()) << RANDOM_BITS | identity.log >> (64 - RANDOM_BITS)
        } else {
            identity.log
        };
        let first = Incarnation { at: 0, number };
        Self {
            identity,
            format: FORMAT,
            pattern_format: None,
            incarnations: vec![first],
            boot: boot_id(),
        }
    }

    /// Returns the state after reopening. `is_in_place` is false if the store was moved, copied or
    /// restored. That, or a reboot, begins a new incarnation.
    fn reopened(mut self, is_in_place: bool) -> Result<Self> {
        let last_boot = std::mem::replace(&mut self.boot, boot_id());
        // The line with the boot id is optional.
        if !is_in_place || (last_boot != self.boot && !last_boot.is_empty()) {
            // The clock may have been set back.
            let last = self.incarnations.last().map_or(0, |start| start.at + 1);
            let at = milliseconds(environment::now()).max(last);
            self.incarnations.push(Incarnation {
                at,
                number: random()?,
            });
            self.incarnations
                .drain(..self.incarnations.len().saturating_sub(INCARNATIONS_MAX));
        }
        if !is_in_place {
            self.identity = Identity {
                log: random()?,
                is_moved: true,
                ..self.identity
            };
        }
        Ok(self)
    }
}

/// An incarnation, which begins with the first use of a store after it was moved or copied, or
/// after a reboot. Clones diverge in their lists of incarnations.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Incarnation {
    /// Milliseconds since the Unix epoch, or 0 for the first incarnation.
    pub at: u64,
    /// A random id for the incarnation.
    pub number: u64,
}

impl Incarnation {
    /// Orders the incarnations of all stores with one replica name by their start.
    #[cfg(feature = "exchange")]
    pub fn order_under_name(&self) -> (u64, u64) {
        match self.at {
            0 => (self.number >> RANDOM_BITS, self.number),
            at => (at, self.number),
        }
    }
}

impl StoreDir {
    /// Opens and locks the directory. A missing store is created, unless `must_exist` is set.
    pub fn open(directory: &Path, must_exist: bool) -> Result<Self> {
        Self::open_with(directory, must_exist, || (), || Ok(()))
    }

    /// Like [`StoreDir::open`]. Calls `on_locked` as soon as an existing store is locked, because
    /// the log of a copy has to be checked after that. Calls `on_copy` if the store is writable
    /// and [a copy](is_copy), before it stops looking like one.
    pub fn open_with(
        directory: &Path,
        must_exist: bool,
        on_locked: impl FnOnce(),
        on_copy: impl FnOnce() -> io::Result<()>,
    ) -> Result<Self> {
        let context = |error: io::Error| {
            Error::from(error).context(&format!("cannot open {}", directory.display()))
        };
        if read_format(directory)?.is_none() {
            if !must_exist && is_unused(directory).map_err(context)? {
                create_directory(directory).map_err(context)?;
            } else if read_format(directory)?.is_none() {
                // The second read covers a store that another process has just created.
                return Err(no_store(directory));
            }
        }

        let (lock, is_read_only) = lock(directory)?;
        // Read again under the lock, since another process may have created the store.
        let stored = read_format(directory)?;
        if stored.is_none() {
            create_log(directory).map_err(context)?;
        }
        let log_lock = lock_log(directory, is_read_only)?;
        if stored.is_some() && !is_read_only {
            on_locked();
            platform::remove_leftovers(directory);
        }

        let is_in_place = stored
            .as_ref()
            .is_some_and(|(_, origin)| *origin == Origin::InPlace || is_read_only);
        let must_save = stored
            .as_ref()
            .is_some_and(|(old, _)| old.boot != boot_id() && !is_read_only);

        if stored.is_some() && !is_in_place {
            // Opening the log checks this too, but only after `FORMAT` and sled have been written.
            check_log_directory(&directory.join("log")).map_err(context)?;
        }
        if matches!(stored, Some((_, Origin::Copied))) && !is_read_only {
            on_copy().map_err(context)?;
        }

        let state = match stored {
            Some((state, _)) => state.reopened(is_in_place)?,
            None => State::new(Identity::new()?),
        };

        // The working directory may change later.
        let directory = std::path::absolute(directory).map_err(context)?;
        let store_dir = Self {
            directory,
            lock,
            _log_lock: log_lock,
            state: Mutex::new(state),
            is_read_only,
        };

        let saved = if !is_in_place || must_save {
            store_dir.write(|_| {})
        } else {
            Ok(())
        };
        // Ignore a failure to save a new boot id, for example on a full disk, because the next
        // process detects the reboot again.
        if is_in_place {
            Ok(store_dir)
        } else {
            saved.map(|()| store_dir).map_err(context)
        }
    }

    pub fn identity(&self) -> Identity {
        lock_state(&self.state).identity
    }

    /// The most recent incarnations, oldest first.
    pub fn incarnations(&self) -> Vec<Incarnation> {
        lock_state(&self.state).incarnations.clone()
    }

    /// Whether [`StoreDir::upgrade_format`] has nothing to do.
    pub fn has_current_format(&self) -> bool {
        lock_state(&self.state).format == FORMAT
    }

    /// Durably moves the store to the current format. Call it before the log is written, and not
    /// earlier, so that looking into a copy does not keep a rollback from using it.
    pub fn upgrade_format(&self) -> io::Result<()> {
        if self.has_current_format() {
            return Ok(());
        }
        self.write(|state| {
            state.format = FORMAT;
            state.pattern_format = None;
        })
        .map_err(|error| {
            let message = format!("cannot move the store to disk format {FORMAT}: {error}");
            io::Error::new(error.kind(), message)
        })
    }

    pub fn folder(&self) -> &Path {
        &self.directory
    }

    pub fn is_read_only(&self) -> bool {
        self.is_read_only
    }

    /// Writes this process's PID to the lock file, for diagnostics. Short-lived processes skip this
    /// to save a write.
    pub fn record_pid(&self) {
        if !self.is_read_only {
            // Best effort: the disk may be full.
            let _ = write!(&*self.lock, "{}", std::process::id());
        }
    }

    /// Persists a new identity and resets the list of incarnations.
    pub fn set_identity(&self, identity: Identity) -> io::Result<()> {
        self.write(|state| *state = State::new(identity))
    }

    /// Persists the replica id and the incarnations of another store, as if this were its copy.
    pub fn succeed(&self, replica: ReplicaId, incarnations: Vec<Incarnation>) -> Result<()> {
        let mut new = lock_state(&self.state).clone();
        new.identity.replica = replica;
        new.incarnations = incarnations;
        let new = new.reopened(false)?;
        Ok(self.write(|state| {
            state.identity = new.identity;
            state.incarnations = new.incarnations;
        })?)
    }

    /// Gives `FORMAT` a new inode, so that an earlier copy of the store is recognized as a copy
    /// even if it is later written over the files in place.
    pub fn outdate_copies(&self) -> io::Result<()> {
        match read_format(&self.directory) {
            Ok(Some((stored, Origin::InPlace))) if stored.identity.log == self.identity().log => {
                self.write(|_| {})
            }
            // The file has been damaged or replaced, which the next process must still see.
            _ => Ok(()),
        }
    }

    fn write(&self, change: impl FnOnce(&mut State)) -> io::Result<()> {
        let mut state = lock_state(&self.state);
        let mut new = state.clone();
        change(&mut new);
        write_format(&self.directory, &new)?;
        *state = new;
        Ok(())
    }
}

fn write_format(directory: &Path, state: &State) -> io::Result<()> {
    let State {
        identity,
        format,
        pattern_format,
        incarnations,
        boot,
    } = state;
    let format = match pattern_format {
        Some(patterns) => format!("{format}\npatterns {patterns}"),
        None => format.to_string(),
    };
    let Identity {
        replica: ReplicaId(replica),
        log,
        is_moved,
    } = identity;
    let moved = if *is_moved { "moved true\n" } else { "" };
    let start = |start: &Incarnation| format!("start {} {:016x}\n", start.at, start.number);
    let incarnations: String = incarnations.iter().map(start).collect();
    replace_file(
        &directory.join("FORMAT"),
        false,
        Visibility::Store,
        |file| {
            let fields = format!(
                "{MAGIC}\nformat {format}\nreplica {replica:016x}\nlog {log:016x}\n{moved}{incarnations}boot {boot}\nfile {}\n",
                file_id(file)
            );
            let checksum = checksum(&fields);
            let copy = format!("{fields}check {checksum}\n");
            let padding = "\n".repeat(COPY_SIZE - copy.len());
            format!("{copy}{padding}").repeat(2).into()
        },
    )
}

/// Whether the store in `directory` has certainly been copied or restored since a process last
/// opened it for writing.
pub fn is_copy(directory: &Path) -> bool {
    matches!(read_format(directory), Ok(Some((_, Origin::Copied))))
}

/// Recreates a damaged or missing `FORMAT` file, with a new identity and the current format. That
/// skips no upgrade: see `storage/upgrade.rs`. Fails if the log is in a later format.
pub fn repair(directory: &Path) -> Result<()> {
    match read_format(directory) {
        Ok(None) if !has_log(directory) => return Err(no_store(directory)),
        Err(error) if error.kind() != ErrorKind::Damaged => return Err(error),
        Ok(Some(_)) => return Ok(()),
        Ok(None) | Err(_) => {}
    }

    let (_lock, is_read_only) = lock(directory)?;
    if is_read_only {
        return Err(read_only(directory));
    }

    if has_unknown_records(&directory.join("log"))? {
        let message = format!(
            "the log in {} has records in a format newer than {FORMAT}: repair the store with the \
             version that wrote it",
            directory.display()
        );
        return Err(Error::new(ErrorKind::Format, message));
    }
    Ok(write_format(directory, &State::new(Identity::new()?))?)
}

/// Atomically replaces a file: after a crash, it has either the old or the new content. With
/// `is_new`, fails if the file exists.
///
/// `content` receives the identity of the new file.
pub fn replace_file(
    path: &Path,
    is_new: bool,
    visibility: Visibility,
    content: impl FnOnce(&FileInfo) -> Vec<u8>,
) -> io::Result<()> {
    let directory = parent(path);
    let mut file = platform::replacement_file(directory, visibility)?;

    let content = content(&platform::file_info(file.as_file())?);
    file.write_all(&content)?;
    platform::sync_file(file.as_file())?;

    if is_new {
        platform::persist_new(file, path)?;
    } else {
        platform::persist(file, path)?;
    }
    platform::sync_directory(directory)
}

/// Creates an empty log. It precedes `FORMAT`, so that a store without log files has lost them.
fn create_log(directory: &Path) -> io::Result<()> {
    let log = LogDirectory::open(&directory.join("log"))?;
    if log.list()?.is_empty() {
        log.create(0)?;
    }
    Ok(())
}

/// Whether `path` is a directory with no more than [`create_log`] puts there.
fn is_new_log(path: &Path) -> bool {
    let is_new = |file: fs::DirEntry| {
        file.path().extension() == Some("log".as_ref())
            && matches!(file.metadata(), Ok(file) if file.len() == 0)
    };
    fs::read_dir(path).is_ok_and(|mut files| files.all(|file| file.is_ok_and(is_new)))
}

/// Whether the directory contains log files.
fn has_log(directory: &Path) -> bool {
    let mut files = fs::read_dir(directory.join("log"))
        .into_iter()
        .flatten()
        .flatten();
    files.any(|file| {
        file.path()
            .extension()
            .is_some_and(|extension| extension == "log")
    })
}

pub fn read_only(directory: &Path) -> Error {
    let message = format!("{} is read-only", directory.display());
    with_denial(Error::new(ErrorKind::ReadOnly, message), directory)
}

/// Adds the file of a store that this account may not use to an error, if there is such a file.
pub fn with_denial(error: Error, directory: &Path) -> Error {
    // This reaches the files of sled.
    const DEPTH: u32 = 3;
    match platform::explain_denial(directory, DEPTH) {
        Some(why) => error.with(&format!(": {why}")),
        None => error,
    }
}

/// Builds an error that explains why `directory` contains no store.
pub fn no_store(directory: &Path) -> Error {
    let what = match is_unused(directory) {
        _ if directory.is_file() => "expected a directory, found a file",
        _ if !directory.is_dir() => "the directory does not exist",
        Ok(true) => "the directory is empty",
        _ if has_log(directory) => "the FORMAT file is missing: run `consilience repair`",
        _ => "the directory contains only unrelated files",
    };
    Error::new(
        ErrorKind::NoStore,
        format!("no store in {}: {what}", directory.display()),
    )
}

/// Whether the directory is missing, or contains only leftovers of an interrupted creation.
fn is_unused(directory: &Path) -> io::Result<bool> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == Io::NotFound => return Ok(true),
        entries => entries?,
    };
    for entry in entries {
        let name = entry?.file_name();
        let is_temporary = name.to_string_lossy().starts_with(".tmp");
        // A freshly formatted volume contains `lost+found`.
        if name == "log" && is_new_log(&directory.join(&name)) {
            continue;
        }
        if !is_temporary
            && !matches!(
                name.to_str(),
                Some("LOCK" | "CLAIM" | "FORMAT.new" | "lost+found")
            )
        {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Creates the directory and its ancestors, and syncs each so that it survives a power failure.
fn create_directory(directory: &Path) -> io::Result<()> {
    if directory.is_dir() {
        return Ok(());
    }
    create_directory(parent(directory))?;
    // Only the owner may read the store.
    match platform::create_private_directory(directory) {
        Err(error) if error.kind() != Io::AlreadyExists => return Err(error),
        _ => {}
    }
    platform::sync_directory(parent(directory))
}

fn parent(path: &Path) -> &Path {
    path.parent()
        .filter(|directory| *directory != Path::new(""))
        .unwrap_or(Path::new("."))
}

/// Locks the store for this process. Returns the locked file and whether the store is read-only.
pub fn lock(directory: &Path) -> Result<(LockFile, bool)> {
    let path = directory.join("LOCK");
    let mut options = OpenOptions::new();
    options.read(true).write(true);
    let (file, is_read_only) = match platform::open_store_file(&options, &path) {
        Err(error) if matches!(error.kind(), Io::PermissionDenied | Io::ReadOnlyFilesystem) => {
            // A read-only copy may have no `LOCK` file.
            let file = File::open(&path).or_else(|_| File::open(directory.join("FORMAT")));
            match file {
                Err(missing) if missing.kind() == Io::NotFound => {
                    let context = format!("cannot create a store in {}", directory.display());
                    return Err(Error::from(error).context(&context));
                }
                file => (file?, true),
            }
        }
        file => (file?, false),
    };

    // Read-only processes can share the lock.
    let kind = if is_read_only {
        Lock::Shared
    } else {
        Lock::Exclusive
    };
    let file = LockFile::new(file);
    if !file.try_lock(kind)? {
        let process = match io::read_to_string(&*file)?.trim() {
            "" => "another process".into(),
            id => format!("process {id}"),
        };
        let message = format!("the store in {} is open in {process}", directory.display());
        return Err(Error::locked(ErrorReason::StoreInUse, message));
    }

    if !is_read_only && file.metadata().is_ok_and(|file| file.len() > 0) {
        // Clear the PID of the previous lock holder.
        let _ = file.set_len(0);
    }
    Ok((file, is_read_only))
}

/// Locks the directory of the log, where the system and the file system support that.
fn lock_log(directory: &Path, is_read_only: bool) -> Result<Option<LockFile>> {
    let Some(file) = File::open(directory.join("log"))
        .ok()
        .filter(|_| !is_read_only)
    else {
        return Ok(None);
    };
    let file = LockFile::new(file);
    if matches!(file.try_lock(Lock::Exclusive), Ok(false)) {
        let message = format!(
            "the store in {} is open in another process",
            directory.display()
        );
        return Err(Error::locked(ErrorReason::StoreInUse, message));
    }
    Ok(Some(file))
}

/// Parses `FORMAT`, or returns `None` if it is missing.
fn read_format(directory: &Path) -> Result<Option<(State, Origin)>> {
    let path = directory.join("FORMAT");
    let (copies, file) = match read_copies(&path) {
        Err(error) if matches!(error.kind(), Io::NotFound | Io::NotADirectory) => return Ok(None),
        copies => copies?,
    };

    let fields = copies
        .iter()
        .map(|half| String::from_utf8_lossy(half))
        .find(|half| {
            let end = half.rfind("check ").unwrap_or(0);
            half.starts_with(MAGIC)
                && half[end..].trim_end() == format!("check {}", checksum(&half[..end]))
        });
    let damaged = || {
        let message = format!("{} is damaged: run `consilience repair`", path.display());
        Error::new(ErrorKind::Damaged, message)
    };
    let fields = fields.ok_or_else(damaged)?;
    let field = |name: &str| {
        let mut lines = fields.lines().filter_map(|line| line.split_once(' '));
        lines
            .find(|(key, _)| *key == name)
            .map(|(_, value)| value)
            .ok_or_else(damaged)
    };

    let format = field("format")?;
    let Ok(format @ 1..=FORMAT) = format.parse() else {
        let directory = directory.display();
        let message = format!(
            "the store in {directory} has format {format}, but this version of consilience supports \
             formats up to {FORMAT}: use the version that wrote it"
        );
        return Err(Error::new(ErrorKind::Format, message));
    };

    let number = |name| u64::from_str_radix(field(name)?, 16).map_err(|_| damaged());
    let replica = ReplicaId(number("replica")?);
    let log = number("log")?;
    let identity = Identity {
        replica,
        log,
        is_moved: field("moved").is_ok(),
    };
    let mut state = State {
        format,
        pattern_format: field("patterns").ok().map(Into::into),
        boot: field("boot").unwrap_or_default().into(),
        ..State::new(identity)
    };

    let incarnations = fields.lines().filter_map(|line| {
        let (at, number) = line.strip_prefix("start ")?.split_once(' ')?;
        Some(Incarnation {
            at: at.parse().ok()?,
            number: u64::from_str_radix(number, 16).ok()?,
        })
    });
    let incarnations: Vec<Incarnation> = incarnations.collect();
    if !incarnations.is_empty() {
        state.incarnations = incarnations;
    }
    Ok(Some((state, Origin::of(field("file")?, &file_id(&file)))))
}

/// Reads both copies in `FORMAT`, and the identity of the same file, which another process may be
/// replacing. An unreadable copy is returned as empty.
fn read_copies(path: &Path) -> io::Result<([Vec<u8>; 2], FileInfo)> {
    let file = platform::open(OpenOptions::new().read(true), path)?;
    let half = file.metadata()?.len() / 2;
    let read = |start| {
        let mut bytes = vec![0; usize::try_from(half).unwrap_or(0).min(COPY_SIZE)];
        platform::read_exact_at(&file, &mut bytes, start).map_or_default(|()| bytes)
    };
    Ok(([read(0), read(half)], platform::file_info(&file)?))
}

fn checksum(fields: &str) -> String {
    format!("{:?}", digest(fields.as_bytes()))
}

/// Identifies a file by inode and creation time, which differ in a copy. The device number is
/// omitted because it can change on reboot.
fn file_id(file: &FileInfo) -> String {
    format!("{}:{}", file.inode, file.created)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_two_different_creation_times_prove_a_copy() {
        for (stored, current, origin) in [
            ("7:100", "7:100", Origin::InPlace),
            ("7:100", "7:0", Origin::InPlace),
            ("7:0", "7:100", Origin::InPlace),
            ("7:100", "7:101", Origin::Copied),
            ("7:100", "8:101", Origin::Copied),
            ("7:100", "8:100", Origin::Unknown),
            ("7:0", "8:100", Origin::Unknown),
            ("7:0", "8:0", Origin::Unknown),
            ("", "7:100", Origin::Unknown),
        ] {
            assert_eq!(Origin::of(stored, current), origin, "{stored}, {current}");
        }
    }

    #[test]
    fn an_inherited_file_does_not_keep_the_store_locked() {
        let directory = tempfile::tempdir().unwrap();
        let (held, _) = lock(directory.path()).unwrap();
        let _inherited = held.try_clone().unwrap();
        assert!(lock(directory.path()).is_err());

        drop(held);
        lock(directory.path()).unwrap();
    }

    fn format_file(directory: &Path) -> PathBuf {
        directory.join("FORMAT")
    }

    #[test]
    fn a_moved_store_is_the_same_replica_with_a_new_log() {
        let directory = tempfile::tempdir().unwrap();
        let original = directory.path().join("a");
        let copy = directory.path().join("b");
        let first = StoreDir::open(&original, false).unwrap();
        let error = StoreDir::open(&original, false).err().unwrap();
        assert_eq!(error.kind(), ErrorKind::Locked);
        let identity = first.identity();
        drop(first);
        assert_eq!(
            StoreDir::open(&original, true).unwrap().identity(),
            identity
        );
        fs::create_dir(&copy).unwrap();
        fs::copy(format_file(&original), format_file(&copy)).unwrap();
        let moved = StoreDir::open(&copy, true).unwrap().identity();
        assert_eq!(moved.replica, identity.replica);
        assert_ne!(moved.log, identity.log);
        assert_eq!(StoreDir::open(&copy, true).unwrap().identity(), moved);
    }

    #[test]
    #[ignore = "slow"]
    fn the_format_file_survives_a_bit_flip() {
        let directory = tempfile::tempdir().unwrap();
        let identity = StoreDir::open(directory.path(), false).unwrap().identity();
        let path = format_file(directory.path());
        let whole = fs::read(&path).unwrap();
        // Empty lines follow the text.
        for bit in (0..8 * whole.len())
            .step_by(7)
            .filter(|bit| bit / 8 % COPY_SIZE < 200)
        {
            let mut bytes = whole.clone();
            bytes[bit / 8] ^= 1 << (bit % 8);
            fs::write(&path, bytes).unwrap();
            assert_eq!(
                StoreDir::open(directory.path(), true).unwrap().identity(),
                identity,
                "bit {bit}"
            );
        }
    }

    #[test]
    #[cfg(feature = "internals")]
    fn repair_refuses_a_log_of_a_later_version() {
        use crate::storage::{Log, LogDirectory};

        let directory = tempfile::tempdir().unwrap();
        let files = LogDirectory::open(&directory.path().join("log")).unwrap();
        let mut log = Log::open(std::sync::Arc::new(files)).unwrap();
        log.append(
            0,
            false,
            &consilience_crdt::model::codec::encode(&"LaterRecord"),
        )
        .unwrap();
        log.end_write();
        log.sync().unwrap();

        assert_eq!(
            repair(directory.path()).unwrap_err().kind(),
            ErrorKind::Format
        );
        assert!(!format_file(directory.path()).exists());
    }

    #[test]
    fn newer_formats_and_unrelated_directories_are_rejected() {
        let directory = tempfile::tempdir().unwrap();
        drop(StoreDir::open(directory.path(), false).unwrap());
        let text = "consilience store\nformat 9\n";
        let text = format!("{text}check {}\n", checksum(text)).repeat(2);
        fs::write(format_file(directory.path()), text).unwrap();
        let error = StoreDir::open(directory.path(), false).err().unwrap();
        assert_eq!(error.kind(), ErrorKind::Format);
        assert!(error.to_string().contains("format 9"), "{error}");
        let foreign = tempfile::tempdir().unwrap();
        fs::write(foreign.path().join("letter.txt"), "hello").unwrap();
        let error = StoreDir::open(foreign.path(), false).err().unwrap();
        assert_eq!(error.kind(), ErrorKind::NoStore);
    }
}
