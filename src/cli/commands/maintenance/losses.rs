//! The last step of `repair`: what to do about the patterns that are still lost.

use std::collections::BTreeSet;

use consilience::exchange::last_exchange;
use consilience::{Damage, Decision, Store};
use consilience_memory::remotes::{Link, Remotes};
use consilience_memory::support::store::saved_peers;
use itertools::Itertools;

use crate::failure::{Result, ensure};
use crate::options::Cli;
use crate::stores::selected::command;
use crate::ui::terminal::say;

/// Marks the lost data as removed if the user accepts that, and fails otherwise.
pub fn settle(store: &Store, damage: &Damage, accept_loss: bool, cli: &Cli) -> Result<()> {
    let spaces: BTreeSet<_> = damage.lost.iter().map(|(space, _)| space).collect();

    let unheard = unheard_sources(store, cli)?;
    if !unheard.is_empty() {
        say!(
            "warning: since the damage, this node has not heard from {}. Accepting the loss now can \
             delete what only they hold, and bring back what they have removed",
            unheard.iter().join(", ")
        );
    }

    let hint = format!(
        "restore the lost patterns from a peer or a backup. If neither has them, run `{}`, \
         which can remove the lost data on all nodes",
        command("repair --accept-loss", cli)
    );
    ensure(accept_loss, hint)?;
    for space in spaces {
        store.maintenance().accept_loss(space)?;
    }
    say!("marked the lost data as removed. A pattern keeps whatever could still be read");
    Ok(())
}

/// Names the peers and remotes that may have some of what is lost. If the losses cannot be
/// read, none of them counts as having answered.
fn unheard_sources(store: &Store, cli: &Cli) -> Result<Vec<String>> {
    let directory = cli.store()?;
    let losses = store.maintenance().losses().ok();
    let mut names = Vec::new();

    for peer in saved_peers(directory) {
        let is_heard = matches!(&losses, Some(losses) if losses.has_heard_peer(&peer.id));
        if !is_heard && peer.decision != Some(Decision::Revoked) {
            let name = if peer.name.is_empty() {
                peer.id
            } else {
                peer.name
            };
            names.push(format!("the peer {name}"));
        }
    }

    let has_heard = |folder| matches!(&losses, Some(losses) if losses.has_heard_folder(folder));
    // A damaged list of remotes must not stop the repair, which reports that file too.
    let links = Remotes::of_store(store, directory, None)
        .links()
        .unwrap_or_default();
    let folders: Vec<_> = links.iter().map(Link::exchange_directory).collect();
    for (link, folder) in links.iter().zip(&folders) {
        if !has_heard(Some(folder)) {
            names.push(format!("the remote {}", link.remote().location));
        }
    }
    let has_saved_folder = links
        .iter()
        .any(|link| link.remote().location.folder().is_some());
    if last_exchange(directory).is_some() && !has_saved_folder && !has_heard(None) {
        names.push("the folder of `exchange`".into());
    }
    Ok(names)
}
