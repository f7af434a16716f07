//! Reads and writes private files, without locks or checksums.

use std::path::Path;
use std::{fs, io};

use serde::Serialize;

use crate::error::{Context, Result};
use crate::support::files::{ensure_private_directory, replace};

/// Creates a directory that only its owner can access, unless it exists. Its parent must exist.
pub fn ensure_directory(path: &Path) -> Result<()> {
    ensure_private_directory(path).context(path.display())
}

/// Atomically replaces a file, which only its owner can read.
pub fn write_json(path: &Path, value: &impl Serialize) -> Result<()> {
    replace(path, &to_json(value)?).context(path.display())
}

pub fn to_json(value: &impl Serialize) -> io::Result<String> {
    Ok(serde_json::to_string_pretty(value)?)
}

pub fn read_if_present(path: &Path) -> Result<Option<Vec<u8>>> {
    use io::ErrorKind::{NotADirectory, NotFound};
    match fs::read(path) {
        Err(error) if matches!(error.kind(), NotFound | NotADirectory) => Ok(None),
        content => content.map(Some).context(path.display()),
    }
}
