//! Migrates stores from disk format 0 to the current format when they are opened.
//! `migrations/v0/layout.md` describes the old layout.
//!
//! ```text
//! migration/   the new store, while it is written
//! migrated/    the new store, once it is complete and durable
//! FORMAT       replaced last, which commits the migration
//! ```
//!
//! The old files are not modified until `FORMAT` is replaced, so an interrupted migration starts
//! over. Afterwards they are deleted, or kept in `format-0` if some data could not be migrated.
//!
//! A store that cannot be written is instead converted in memory, each time that it is opened.

mod files;
mod members;
mod record;
mod rows;
mod space;

use std::fs::{self, File};
use std::io::{self, ErrorKind as Io};
use std::iter;
use std::path::{Path, PathBuf};

use consilience_crdt::model::ReplicaId;

use self::files::if_found;
use self::rows::Rows;
use super::handle::{Mode, Store};
use crate::directory::StoreDir;
use crate::error::{Error, ErrorKind, Result};
use crate::keys::NETWORK_KEY;
use crate::platform::{self, LockFile, sync_directory};
use crate::process::{Access, Local};
use crate::storage::{PanicGuard, TemporaryFiles};

/// The first line of the old `FORMAT` file. The current format has a space character instead of the
/// hyphen.
const MAGIC: &str = "consilience-store";
/// The directory of the new store while it is being written, and its name once it is complete.
const STAGING_DIR: &str = "migration";
const COMPLETED_DIR: &str = "migrated";
/// An empty file in the staging directory, which records that sled has panicked on the old files.
const PANICKED: &str = "panicked";
/// The directory that keeps the old store if some data could not be migrated.
const BACKUP_DIR: &str = "format-0";
/// The files moved into place before `FORMAT`. The last two exist only for networked stores.
const NEW_FILES: [&str; 4] = ["log", "index", members::PEERS, NETWORK_KEY];
/// The old files, other than the database directories. `CURRENT` names the active one of those.
const OLD_FILES: [&str; 7] = [
    "CURRENT",
    "CURRENT.new",
    "FORMAT.new",
    "reserve",
    "ctl.sock",
    members::OLD,
    members::OLD_KEY,
];
const DATABASE_PREFIX: &str = "gen-";

/// Migrates the store in `folder` if it is in format 0, and otherwise does nothing.
pub fn migrate(folder: &Path) -> Result<()> {
    let is_old = is_old(folder);
    if !is_old && !needs_cleanup(folder) {
        return Ok(());
    }
    let _lock = match lock(folder) {
        // Only the cleanup remains, and it can wait until the directory is writable.
        Err(_) if !is_old => return Ok(()),
        lock => lock?,
    };
    migrate_locked(folder)
}

/// Fails if the store in `folder` is in format 0. For read-only handles, which must not migrate it.
pub fn refuse(folder: &Path) -> Result<()> {
    if is_old(folder) {
        let message = format!(
            "the store in {} must be migrated from format 0; open it once for writing",
            folder.display()
        );
        return Err(Error::new(ErrorKind::ReadOnly, message));
    }
    Ok(())
}

/// Returns a read-only copy in memory, if `folder` holds an intact store in format 0.
pub fn read(folder: &Path) -> Result<Option<Store>> {
    if !is_old(folder) {
        return Ok(None);
    }
    // Locking creates the file, and no process has the store open without it.
    let has_lock_file = folder.join("LOCK").exists();
    let _lock = has_lock_file
        .then(|| crate::directory::lock(folder))
        .transpose()?;

    // sled cannot open a database without writing to it.
    let temporary = tempfile::tempdir()?;
    let private = temporary.path().join("store");
    platform::create_private_directory(&private)?;
    let copy = private.join("rows");
    copy_files(&database_dir(folder)?, &copy)?;
    let rows = Rows::open(&copy, PanicGuard::new(|| ()))?;

    let log = TemporaryFiles::default();
    let open =
        |mode| Local::with_log(log.clone()).map(|local| Store::new(Access::private(local), mode));
    if !copy_spaces(&rows, &open(Mode::ReadWrite)?)? {
        return Ok(None);
    }
    open(Mode::ReadOnly).map(Some)
}

fn migrate_locked(folder: &Path) -> Result<()> {
    // Check again, because another process may have migrated the store before we got the lock.
    if is_old(folder) {
        if cfg!(panic = "abort") && folder.join(STAGING_DIR).join(PANICKED).exists() {
            let message = format!(
                "the store of format 0 in {} is damaged, and a program whose panics abort cannot \
                 migrate it; run `consilience compact` on it once",
                folder.display()
            );
            return Err(Error::new(ErrorKind::Damaged, message));
        }

        tracing::info!("migrating {} to the current format", folder.display());
        if let Err(error) = convert(folder) {
            // The disk may be full.
            let _ = delete(&folder.join(STAGING_DIR));
            let what = format!("cannot migrate {} from format 0", folder.display());
            return Err(error.context(&what).with(" (the store is unchanged)"));
        }
        replace(folder)?;
    }
    if needs_cleanup(folder)
        && let Err(error) = clean_up(folder)
    {
        tracing::warn!(%error, "cannot delete the old files in {}", folder.display());
    }
    Ok(())
}

/// Returns `true` if `folder` holds a store in format 0, even if its `FORMAT` file is missing.
fn is_old(folder: &Path) -> bool {
    match fs::read(folder.join("FORMAT")) {
        Ok(text) => text
            .windows(MAGIC.len())
            .any(|part| part == MAGIC.as_bytes()),
        Err(error) if error.kind() == Io::NotFound => {
            // A log implies the current format, unless an interrupted migration moved it there.
            let has_log = folder.join("log").exists() && !folder.join(COMPLETED_DIR).exists();
            !has_log && database_dir(folder).is_ok_and(|rows| rows.join("db").is_file())
        }
        // The error is reported when the store is opened.
        Err(_) => false,
    }
}

/// Returns `true` if the migration is committed and only the cleanup remains.
fn needs_cleanup(folder: &Path) -> bool {
    let finished = folder.join(COMPLETED_DIR);
    finished.is_dir() && !finished.join("FORMAT").exists()
}

/// Returns the directory of the active sled database.
fn database_dir(folder: &Path) -> io::Result<PathBuf> {
    let text = fs::read_to_string(folder.join("CURRENT"))?;
    let names = text
        .lines()
        .filter(|name| name.starts_with(DATABASE_PREFIX) && !name.contains('/'));
    let mut folders = names
        .map(|name| folder.join(name))
        .filter(|path| path.is_dir());
    folders
        .next()
        .ok_or_else(|| io::Error::new(Io::InvalidData, "CURRENT is damaged"))
}

/// Locks the directory against other processes, including those of the old version.
fn lock(folder: &Path) -> Result<LockFile> {
    let (lock, is_read_only) = crate::directory::lock(folder)?;
    if is_read_only {
        let message = format!(
            "the store in {} must be migrated from format 0, but the directory is read-only; open \
             a writable copy",
            folder.display()
        );
        return Err(Error::new(ErrorKind::ReadOnly, message));
    }
    Ok(lock)
}

/// Writes the new store next to the old one.
fn convert(folder: &Path) -> Result<()> {
    let new = folder.join(STAGING_DIR);
    delete(&new)?;
    if folder.join(COMPLETED_DIR).exists() {
        // An earlier attempt was interrupted. Start over, because the old version may have written
        // to the store since.
        for name in NEW_FILES.into_iter().chain([COMPLETED_DIR]) {
            delete(&folder.join(name))?;
        }
    } else if folder.join("log").exists() {
        let what = "the directory contains files from two stores, possibly because an old backup \
                    was restored over a newer store; move `log` and `index` to another directory";
        return Err(Error::new(ErrorKind::Damaged, what));
    }

    let store_dir = StoreDir::open(&new, false)?;
    let copy = new.join("rows");
    copy_files(&database_dir(folder)?, &copy)?;
    let panic_file = new.join(PANICKED);
    let rows = Rows::open(
        &copy,
        PanicGuard::new(move || drop(fs::write(&panic_file, ""))),
    )?;

    let mut identity = store_dir.identity();
    if let Some(replica) = rows.get(b"mreplica")?.and_then(|row| row.try_into().ok()) {
        identity.replica = ReplicaId(u64::from_le_bytes(replica));
    }
    identity.is_moved = is_moved(folder)?;
    store_dir.set_identity(identity)?;
    drop(store_dir);
    let local = Local::open(StoreDir::open(&new, true)?)?;
    let store = Store::new(Access::private(local), Mode::ReadWrite);
    let is_complete = copy_spaces(&rows, &store)?;
    drop((rows, store));

    members::convert(folder, &new)?;
    delete(&copy)?;
    delete(&new.join(PANICKED))?;
    if !is_complete {
        platform::create_store_directory(&new.join(BACKUP_DIR))?;
        if_found(fs::copy(
            folder.join("FORMAT"),
            new.join(BACKUP_DIR).join("FORMAT"),
        ))?;
    }
    sync_directory(&new)?;
    platform::rename(&new, &folder.join(COMPLETED_DIR))?;
    Ok(sync_directory(folder)?)
}

/// Copies all spaces. Returns `false` if some data could not be read.
fn copy_spaces(rows: &Rows, store: &Store) -> Result<bool> {
    let (numbers, mut is_complete) = space::numbers(rows)?;
    if !is_complete {
        tracing::error!("some spaces in the old store are unreadable");
    }
    for number in numbers {
        let (name, mut replica, damaged) = space::read(rows, &number)?;
        let space = store.space(&name)?;
        space.pull_from(&mut replica)?;
        if space.replication().root()? != replica.root()? {
            let message =
                format!("space \"{name}\" is incomplete in the new store: is the disk full?");
            return Err(Error::new(ErrorKind::Storage, message));
        }
        if damaged > 0 {
            is_complete = false;
            tracing::error!(
                "space \"{name}\": {damaged} patterns are fully or partly unreadable; after the \
                 migration, peers that have them will restore them, and the old files are kept in \
                 {BACKUP_DIR}"
            );
        }
    }
    Ok(is_complete)
}

/// Returns `true` if the directory was copied after the old version last opened it.
fn is_moved(folder: &Path) -> io::Result<bool> {
    let format = folder.join("FORMAT");
    let Ok(text) = fs::read_to_string(&format) else {
        return Ok(true);
    };
    let file = platform::path_info(&format)?;
    Ok(!text.contains(&format!("\ninstance {}:{}\n", file.device, file.inode)))
}

/// Moves the new store into place, and commits the migration by replacing `FORMAT`.
fn replace(folder: &Path) -> io::Result<()> {
    let new = folder.join(COMPLETED_DIR);
    for name in NEW_FILES.into_iter().filter(|name| new.join(name).exists()) {
        platform::rename(&new.join(name), &folder.join(name))?;
    }
    sync_directory(folder)?;
    platform::rename(&new.join("FORMAT"), &folder.join("FORMAT"))?;
    sync_directory(folder)
}

/// Deletes the old files, or moves them aside if some data could not be migrated.
fn clean_up(folder: &Path) -> io::Result<()> {
    let finished = folder.join(COMPLETED_DIR);
    let kept = finished.join(BACKUP_DIR);
    for entry in fs::read_dir(folder)? {
        let name = entry?.file_name();
        let text = name.to_string_lossy();
        let is_database = text.starts_with(DATABASE_PREFIX);
        if kept.is_dir() && (is_database || text == "CURRENT") {
            platform::rename(&folder.join(&name), &kept.join(&name))?;
        } else if is_database || OLD_FILES.contains(&&*text) {
            delete(&folder.join(&name))?;
        }
    }
    if kept.is_dir() {
        // The name may be taken if a backup was restored.
        let names = (2..).map(|number| format!("{BACKUP_DIR}-{number}"));
        let mut paths = iter::once(BACKUP_DIR.into())
            .chain(names)
            .map(|name| folder.join(name));
        paths
            .find(|path| !path.exists())
            .map_or(Ok(()), |free| platform::rename(&kept, &free))?;
    }
    sync_directory(folder)?;
    // Delete this directory last, because it marks the cleanup as pending.
    delete(&finished)?;
    sync_directory(folder)
}

/// Deletes a file or directory if it exists.
fn delete(path: &Path) -> io::Result<()> {
    let is_folder = fs::symlink_metadata(path).is_ok_and(|found| found.is_dir());
    if_found(if is_folder {
        platform::remove_dir_all(path)
    } else {
        platform::remove_file(path)
    })
    .map(drop)
}

fn copy_files(from: &Path, to: &Path) -> io::Result<()> {
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let to = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_files(&entry.path(), &to)?;
        } else {
            // Unlike `fs::copy`, this gives a writable copy of a read-only file.
            io::copy(&mut File::open(entry.path())?, &mut File::create(to)?)?;
        }
    }
    Ok(())
}
