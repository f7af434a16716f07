//! Lists the user's own machines before they receive the key of a shared memory.

use std::path::Path;

use consilience::Store;
use consilience_memory::support::store::{
    CLUSTER_KEY_FILE, SavedPeer, default_if_offline, saved_peers,
};
use itertools::Itertools;

use crate::failure::{Result, ensure};
use crate::ui::terminal::{Streams, confirm_if_interactive, say};

/// Says which other machines get the key, and fails if the user declines.
pub fn confirm(personal: &Store, directory: &Path, is_confirmed: bool) -> Result<()> {
    let Some(machines) = describe(personal, directory)? else {
        return Ok(());
    };
    say!("{machines}");
    ensure(
        is_confirmed || confirm_if_interactive("Continue?", Streams::StdinAndStderr)?,
        "nothing was changed",
    )
}

/// Describes the other machines of the personal cluster, or returns `None` if there are none.
pub fn describe(personal: &Store, directory: &Path) -> Result<Option<String>> {
    let running = default_if_offline(personal.cluster().peers().map(Some))?;
    let names = match running {
        Some(peers) => peers.iter().map(ToString::to_string).collect(),
        None => saved_peers(directory)
            .into_iter()
            .map(name_or_id)
            .collect_vec(),
    };

    let start = "every machine of your personal cluster gets the key of this memory";
    Ok(if !names.is_empty() {
        Some(format!("{start}: {}", names.iter().sorted().join(", ")))
    } else if directory.join(CLUSTER_KEY_FILE).exists() {
        Some(format!(
            "{start}. None is known, but machines that sync only through a shared folder or a \
             remote are not listed"
        ))
    } else {
        None
    })
}

fn name_or_id(peer: SavedPeer) -> String {
    if peer.name.is_empty() {
        peer.id
    } else {
        peer.name
    }
}
