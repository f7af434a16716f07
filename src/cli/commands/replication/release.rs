//! `consilience join --accept-key` without a file: releases a store that was copied or restored.

use std::path::Path;

use consilience::{Decision, Store, check_released};
use consilience_memory::remotes::Link;
use consilience_memory::sharing::PERSONAL;
use consilience_memory::support::store::saved_peers;

use crate::failure::{Result, ensure};
use crate::node::{home, remotes};
use crate::options::Cli;
use crate::ui::terminal::{confirm, say};

/// Lists what each held memory will sync with, asks for confirmation, and releases them. Covers the
/// store and its shared memories, unless `--memory` has selected one.
pub fn confirm_and_release(is_confirmed: bool, cli: &Cli) -> Result<()> {
    let home = home::open(cli)?;
    let links = remotes::covered(home.store(), home.directory(), cli).links()?;

    let mut held = Vec::new();
    if check_released(home.directory()).is_err() {
        let key = home.store().cluster().shared_key()?;
        let id = key.map_or_else(|| PERSONAL.into(), |key| key.id());
        say!(
            "the store in {} will sync with:",
            home.directory().display()
        );
        describe(home.store(), home.directory(), &id, &links)?;
        held.push(home.store().clone());
    }
    if let Some(memories) = home.served_memories() {
        let opened = memories.open_all();
        for problem in &opened.problems {
            say!("{problem}");
        }
        for memory in opened.memories {
            if check_released(memory.directory()).is_err() {
                say!("the shared memory \"{}\" will sync with:", memory.name());
                describe(memory.store(), memory.directory(), memory.id(), &links)?;
                held.push(memory.store().clone());
            }
        }
    }
    if held.is_empty() {
        say!("nothing is held, so there is nothing to release");
        return Ok(());
    }

    say!(
        "they receive all that was written or removed in this copy. So does any machine that was \
         locked out after the copy was made: in that case, join with a new ticket instead"
    );
    ensure(
        is_confirmed || confirm("Release this copy?")?,
        "nothing was released",
    )?;
    for store in held {
        store.cluster().release()?;
    }
    say!("released");
    Ok(())
}

/// Prints the peers and remotes of the memory with this id, and the erasures that they will get.
fn describe(store: &Store, directory: &Path, id: &str, links: &[Link]) -> Result<()> {
    for peer in saved_peers(directory) {
        if peer.decision != Some(Decision::Revoked) {
            say!("  the peer {} ({})", peer.name, peer.id);
        }
    }
    for link in links.iter().filter(|link| link.memory_id() == id) {
        say!("  the remote {}", link.remote().location);
    }
    say!("  any other node that has its key");

    let erasures = store.erasures()?.len();
    if erasures > 0 {
        say!("  erasures of the last 90 days, which they will carry out too: {erasures}");
    }
    Ok(())
}
