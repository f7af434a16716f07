//! Replaces files atomically, and names them in messages.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use consilience::platform::{self, Visibility};

pub use crate::platform::owner::{create_files_for, creating_in};

/// Only this many bytes of another program's files are read.
const MAX_FILE_BYTES: u64 = 1024 * 1024;

/// Atomically replaces a small file, creating its directory if needed. A new file is readable only
/// by its owner.
pub(crate) fn replace(path: &Path, content: &str) -> io::Result<()> {
    if let Some(directory) = path.parent() {
        creating_in(directory, || fs::create_dir_all(directory))?;
    }
    replace_with(path, Visibility::Private, |file, _| {
        file.write_all(content.as_bytes())
    })
}

/// Atomically writes a file, through a temporary file and a rename.
///
/// An existing file keeps its permissions, and a new one gets `visibility`. `write` also receives
/// the path of the temporary file, or `None` for a device or pipe, which is written directly.
pub fn replace_with<E: From<io::Error>>(
    path: &Path,
    visibility: Visibility,
    write: impl FnOnce(&mut File, Option<PathBuf>) -> Result<(), E>,
) -> Result<(), E> {
    // If the path is a symlink, replace its target.
    let target = path.canonicalize().unwrap_or_else(|_| path.into());
    let existing = target.metadata().ok();
    let named = path.parent().unwrap_or(path).join(".");
    if existing
        .as_ref()
        .is_some_and(|existing| !existing.is_file())
    {
        return write(&mut creating_in(&named, || File::create(&target))?, None);
    }

    let directory = target
        .parent()
        .filter(|directory| !directory.as_os_str().is_empty());
    let directory = directory.unwrap_or(Path::new("."));
    // On Windows, the permissions that are copied below do not include the access control list.
    let visibility = if platform::is_private(&target).unwrap_or(false) {
        Visibility::Private
    } else {
        visibility
    };
    let mut temporary = creating_in(&named, || {
        let temporary = platform::replacement_file(directory, visibility)
            .map_err(|error| platform::with_owner(error, directory))?;
        if let Some(existing) = existing {
            temporary
                .as_file()
                .set_permissions(existing.permissions())?;
        }
        io::Result::Ok(temporary)
    })?;

    let unfinished = temporary.path().to_owned();
    let written = write(temporary.as_file_mut(), Some(unfinished));
    // After an error, this deletes the temporary file.
    creating_in(&named, || -> Result<(), E> {
        written?;
        platform::make_durable(temporary.as_file())?;
        platform::persist(temporary, &target)?;
        Ok(())
    })?;
    Ok(platform::if_supported(platform::sync_directory(directory))?)
}

/// Deletes a file that [`replace_with`] has created.
pub fn remove(path: &Path) -> io::Result<()> {
    creating_in(path, || fs::remove_file(path))
}

/// Creates a directory for its owner only, unless it exists. Does not create its parent.
pub(crate) fn ensure_private_directory(path: &Path) -> io::Result<()> {
    match platform::create_private_directory(path) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        result => result,
    }
}

/// Returns the name of a file for use in messages.
pub fn display_name(path: &Path) -> String {
    if path == Path::new("-") {
        "stdin".into()
    } else {
        path.display().to_string()
    }
}

/// Reads the start of a regular file as text.
pub(crate) fn read_small_file(path: &Path) -> Option<String> {
    // Opening a named pipe would block.
    let file = path.is_file().then(|| File::open(path))?.ok()?;
    let mut bytes = Vec::new();
    file.take(MAX_FILE_BYTES).read_to_end(&mut bytes).ok()?;
    Some(String::from_utf8_lossy(&bytes).into())
}
