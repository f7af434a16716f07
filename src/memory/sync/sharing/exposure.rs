//! Tells the user what other nodes receive from a store, or go on receiving.

use std::path::Path;

use consilience::{Config, SpaceStatus, Store, list_spaces};
use itertools::Itertools;

use super::memories::SharedMemories;

/// Describes an upload of `spaces`, and of the keys of the shared `memories`. `rest` describes
/// anything else. Returns `None` if nothing is uploaded.
pub fn describe_upload(
    spaces: &[SpaceStatus],
    memories: &[String],
    rest: Option<&str>,
) -> Option<String> {
    let mut parts = Vec::new();
    if !spaces.is_empty() {
        parts.push(describe_spaces(spaces));
    }
    if !memories.is_empty() {
        let names = memories.join(", ");
        parts.push(format!("the keys of your shared memories ({names})"));
    }
    parts.extend(rest.map(Into::into));

    (!parts.is_empty()).then(|| parts.join(", and "))
}

/// Lists spaces with their sizes, for example `default (3 patterns), team (1 pattern)`. The list is
/// complete, so that the user can consent to a change of these spaces.
pub fn describe_spaces(spaces: &[SpaceStatus]) -> String {
    spaces.iter().map(describe_space).join(", ")
}

/// Like [`describe_spaces`] for the first few spaces, and counts the rest.
pub fn summarize_spaces(spaces: &[SpaceStatus]) -> String {
    list_spaces(spaces.iter().map(describe_space))
}

fn describe_space(space: &SpaceStatus) -> String {
    match space.patterns {
        0 if space.events == 0 => format!("{} (empty)", space.name),
        // Removed patterns that can still be restored are replicated with their texts.
        0 => format!("{} (only removed patterns)", space.name),
        1 => format!("{} (1 pattern)", space.name),
        count => format!("{} ({count} patterns)", space.name),
    }
}

/// Returns a warning if a node with `config` would not get the new keys of the store's shared
/// memories from the user's other machines, and so would keep syncing with a removed member.
pub fn missed_keys_warning(
    store: &Store,
    directory: &Path,
    config: &Config,
) -> Option<&'static str> {
    let saved = store.cluster().saved_spaces().unwrap_or_default();
    if config.spaces.is_none() && saved.list().is_none() {
        return None;
    }

    let memories = SharedMemories::new(store, directory).list().ok()?;
    memories.iter().any(|memory| memory.is_attached).then_some(
        "with limited spaces, this machine does not learn that your other machines have removed a \
         member of a shared memory. Join with each new ticket here too",
    )
}
