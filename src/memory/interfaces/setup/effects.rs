//! The side effects of a configuration edit.

use std::path::PathBuf;

/// The consequences of an edit that its diff does not show.
#[derive(Default)]
pub struct Effects {
    /// Files of the official memory server to import before the edit is written.
    pub imports: Vec<PathBuf>,
    /// Messages for the user, such as why an entry is kept.
    pub messages: Vec<String>,
    pub replaces_official: bool,
    pub updates_entry: bool,
    /// Whether an entry for another store, or a customized hook, was left unchanged.
    pub keeps_entry: bool,
}
