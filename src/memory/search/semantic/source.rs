//! Where a model is installed from, and the progress of copying it.

use std::path::{Path, PathBuf};

use crate::support::system::expand_home;

/// Where [`ModelDirectory::install`](super::ModelDirectory::install) gets an ONNX sentence model.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum ModelSource {
    /// `Xenova/all-MiniLM-L6-v2` on Hugging Face: 24 MB, for English. Its revision and checksums
    /// are fixed.
    #[default]
    Default,
    /// The latest revision of the public repository `OWNER/NAME` on Hugging Face. The name of the
    /// default model means [`ModelSource::Default`].
    Repository(String),
    /// A local copy of such a repository.
    Directory(PathBuf),
}

impl ModelSource {
    /// Interprets what a user has typed: an existing directory, or else the name of a repository.
    pub fn parse(argument: &Path) -> Self {
        let path = expand_home(argument.into());
        if path.is_dir() {
            Self::Directory(path)
        } else {
            Self::Repository(argument.to_string_lossy().into())
        }
    }
}

/// A step of [`ModelDirectory::install`](super::ModelDirectory::install), which copies one file
/// after the other.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum InstallProgress<'a> {
    /// The copy of a file starts.
    #[non_exhaustive]
    Started {
        /// The path of the file in the repository.
        file: &'a str,
        /// The size in bytes, if it is known in advance.
        size: Option<u64>,
    },
    /// This many bytes of the current file have been copied.
    Copied(u64),
    /// The current file is complete.
    Finished,
}
