//! Finds the profiles of a VS Code installation, each of which has its own MCP servers.

use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;

/// A directory under `profiles`.
pub struct Profile {
    pub directory: PathBuf,
    /// Whether VS Code reads the `mcp.json` of this directory. It does not if the profile was
    /// deleted, or uses the servers of the default profile.
    pub has_own_servers: bool,
}

/// Lists the profiles in the `User` directory of an installation, without the default profile.
pub fn profiles(user_directory: &Path) -> Vec<Profile> {
    let state = fs::read(user_directory.join("globalStorage/storage.json")).unwrap_or_default();
    let state: Value = serde_json::from_slice(&state).unwrap_or_default();
    let registered = state["userDataProfiles"].as_array().into_iter().flatten();
    let with_servers: Vec<&OsStr> = registered
        .filter(|profile| profile["useDefaultFlags"]["mcp"] != true)
        .filter_map(|profile| {
            // An old profile has a URI instead of the name of the directory.
            let location = &profile["location"];
            let location = location.as_str().or(location["path"].as_str())?;
            Path::new(location).file_name()
        })
        .collect();

    let entries = fs::read_dir(user_directory.join("profiles"));
    let mut profiles: Vec<Profile> = entries
        .into_iter()
        .flatten()
        .flatten()
        .map(|entry| Profile {
            directory: entry.path(),
            has_own_servers: with_servers.contains(&entry.file_name().as_os_str()),
        })
        .collect();
    profiles.sort_by(|left, right| left.directory.cmp(&right.directory));
    profiles
}
