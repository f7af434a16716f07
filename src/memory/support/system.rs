//! The user's directories and the name of this machine.

use std::env;
use std::path::{Path, PathBuf};

use crate::platform::data_directory;
pub use consilience::platform::host_name;

/// Returns the directory of the user's default memory store: `$XDG_DATA_HOME/consilience`, or
/// `~/.local/share/consilience` if the variable is not set. Windows always uses the latter.
pub fn memory_folder() -> Option<PathBuf> {
    Some(data_directory()?.join("consilience"))
}

/// Returns `$CONSILIENCE_MODEL_DIR`, if it is set.
pub(crate) fn configured_model_directory() -> Option<PathBuf> {
    let path = env::var_os("CONSILIENCE_MODEL_DIR").filter(|path| !path.is_empty())?;
    std::path::absolute(expand_home(path.into())).ok()
}

/// Returns `consilience-model` next to the default store.
pub(crate) fn default_model_directory() -> Option<PathBuf> {
    Some(data_directory()?.join("consilience-model"))
}

/// Expands a leading `~` to the home directory, for paths that did not pass through a shell. The
/// path is left unchanged if a directory named `~` exists.
pub fn expand_home(path: PathBuf) -> PathBuf {
    let rest = path
        .strip_prefix("~")
        .ok()
        .filter(|_| !Path::new("~").exists());
    let expanded = rest.and_then(|rest| Some(env::home_dir()?.join(rest)));
    expanded.unwrap_or(path)
}
