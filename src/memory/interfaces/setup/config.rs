//! A configuration file on disk, and its backup.

use std::path::{Path, PathBuf};
use std::{fs, io};

use consilience::platform;
use serde_json::Value;

use super::document::Syntax;
use crate::error::{Context, Error, ErrorKind, Result, ensure, require};
use crate::support::files::{creating_in, remove, replace};

/// Appended to a file name for the copy that `setup --undo` restores from.
const BACKUP_SUFFIX: &str = ".before-consilience";

/// The content of a configuration file at the time it was read. A missing file reads as empty.
pub struct Config {
    path: PathBuf,
    text: String,
    settings: Value,
}

impl Config {
    /// Reads and parses a file.
    pub fn read(path: &Path) -> Result<Self> {
        ensure(path.is_file() || !path.exists(), "not a regular file")?;
        let text = read_optional(path).map_err(|error| error.to_string())?;
        Self::parse(path, text.unwrap_or_default())
    }

    /// Parses `text` in the syntax of the file at `path`.
    pub fn parse(path: &Path, text: String) -> Result<Self> {
        let settings = Syntax::of(path).parse(&text)?;
        Ok(Self {
            path: path.to_owned(),
            text,
            settings,
        })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    pub fn text(&self) -> &str {
        &self.text
    }

    /// The parsed content, which is always an object.
    pub fn settings(&self) -> &Value {
        &self.settings
    }

    /// Returns the text of the file with these settings, keeping its comments and layout.
    pub fn render(&self, settings: &Value) -> Result<String> {
        Ok(Syntax::of(&self.path).update(&self.text, settings)?)
    }

    /// Reads the backup of this file, if there is one.
    pub fn backup(&self) -> Result<Option<Self>> {
        let path = backup_path(&self.path);
        let text = read_optional(&path).context(path.display())?;
        text.map(|text| Self::parse(&self.path, text).context(path.display()))
            .transpose()
    }

    /// Fails unless both the file and its backup can be written. Leaves nothing behind.
    pub fn check_writable(&self) -> Result<()> {
        let target = match self.path.canonicalize() {
            Ok(target) => {
                // Renaming over a read-only file would succeed, although its owner protected it.
                let is_read_only = target.metadata()?.permissions().readonly();
                require(!is_read_only, ErrorKind::Io, "the file is read-only")?;
                target
            }
            Err(_) if self.path.is_symlink() => {
                return Err(Error::new(
                    ErrorKind::Io,
                    "the file is a broken symbolic link",
                ));
            }
            Err(_) => self.path.clone(),
        };
        for file in [&target, &self.path] {
            if let Some(directory) = file.ancestors().skip(1).find(|path| path.exists()) {
                creating_in(directory, || tempfile::tempfile_in(directory)).map_err(|error| {
                    let message =
                        format!("cannot write to {}: {}", directory.display(), error.kind());
                    Error::new(ErrorKind::Io, message)
                })?;
            }
        }
        Ok(())
    }

    /// Replaces the file atomically, after writing `backup` if one is given.
    pub fn write(&self, text: &str, backup: Option<&str>) -> Result<()> {
        self.remove_leftovers();
        let backup_path = backup_path(&self.path);
        if let Some(backup) = backup {
            replace(&backup_path, backup).context(backup_path.display())?;
        }
        Ok(replace(&self.path, text)?)
    }

    /// Replaces the file and deletes its backup. An empty text deletes a file that `setup` created.
    pub fn restore(&self, text: &str) -> Result<()> {
        self.remove_leftovers();
        if text != self.text {
            if text.is_empty() && !self.path.is_symlink() {
                remove(&self.path)?;
            } else {
                replace(&self.path, text)?;
            }
        }
        Ok(remove(&backup_path(&self.path))?)
    }

    /// Deletes the copies that an interrupted run has left, which can hold other servers' keys.
    fn remove_leftovers(&self) {
        let target = self.path.canonicalize();
        for directory in target
            .iter()
            .chain([&self.path])
            .filter_map(|file| file.parent())
        {
            creating_in(&self.path, || platform::remove_leftovers(directory));
        }
    }
}

pub fn backup_path(file: &Path) -> PathBuf {
    let mut name = file.as_os_str().to_owned();
    name.push(BACKUP_SUFFIX);
    name.into()
}

fn read_optional(path: &Path) -> io::Result<Option<String>> {
    match fs::read_to_string(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        text => text.map(Some),
    }
}
