//! Tells a file that was deleted from one whose disk is not mounted.

use std::path::Path;
use std::{fs, io};

/// What is at the path of a file that was imported earlier.
#[derive(Clone, Copy, PartialEq)]
pub enum Presence<'a> {
    /// The file exists, or cannot be examined.
    Present,
    /// The file is behind a broken link, or its mount point is missing.
    Unmounted,
    /// The nearest directory above the file is empty, as a mount point is without its disk.
    InEmpty(&'a Path),
    Gone,
}

impl<'a> Presence<'a> {
    /// `mount` is the [`mount_point`] that the file had when it was last imported.
    pub fn of(file: &'a Path, mount: Option<&Path>) -> Self {
        match file.symlink_metadata().map_err(|error| error.kind()) {
            Err(io::ErrorKind::NotFound) => {}
            Err(io::ErrorKind::NotADirectory) => return Self::Gone,
            _ => return Self::Present,
        }

        for ancestor in file.ancestors() {
            match fs::read_dir(ancestor).map(|mut entries| entries.next()) {
                Ok(None) => return Self::InEmpty(ancestor),
                Ok(Some(_)) => return Self::Gone,
                Err(_) if ancestor.is_symlink() || Some(ancestor) == mount => break,
                Err(_) => {}
            }
        }
        Self::Unmounted
    }
}

/// Returns the top directory of the file system that has `file`, unless that is the root.
#[cfg(unix)]
pub fn mount_point(file: &Path) -> Option<&Path> {
    use std::os::unix::fs::MetadataExt;

    let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
    let own = device(file.parent()?);
    let directories = file.ancestors().skip(1);
    let top = directories.take_while(|path| device(path) == own).last()?;
    top.parent().map(|_| top)
}

/// Elsewhere, a volume is a drive or a link, whose absence [`Presence::of`] notices by itself.
#[cfg(not(unix))]
pub fn mount_point(_file: &Path) -> Option<&Path> {
    None
}
