//! The last step of `repair`: what to do about the patterns that are still lost.

use std::collections::BTreeSet;

use consilience::exchange::last_exchange;
use consilience::{Damage, SpaceName, Store};
use consilience_memory::remotes::{Link, Remotes};
use itertools::Itertools;

use crate::failure::{Result, ensure};
use crate::options::Cli;
use crate::stores::selected::command;
use crate::ui::terminal::{confirm, say};

/// The spaces with losses, by whether another node may have the lost data.
#[derive(Default)]
struct Standing {
    /// The spaces that all peers and remotes have answered for.
    acceptable: Vec<SpaceName>,
    /// The peers and remotes that have yet to answer for the other spaces.
    unheard: BTreeSet<String>,
    /// Whether a folder that is no saved remote has yet to answer for an acceptable space.
    has_unheard_folder: bool,
}

/// Marks the lost data as removed if the user accepts that, and fails if any remains.
pub fn settle(
    store: &Store,
    damage: &Damage,
    accept_loss: bool,
    yes: bool,
    cli: &Cli,
) -> Result<()> {
    let spaces = damage.lost.iter().map(|(space, _)| space).collect();
    let standing = Standing::read(store, spaces, cli)?;
    if standing.has_unheard_folder {
        say!(
            "warning: since the damage, this node has not heard from the folder of `exchange`. \
             Accepting the loss can delete what only that holds"
        );
    }

    if accept_loss && !standing.acceptable.is_empty() {
        let question = "Accept the loss without that folder?";
        let is_confirmed = !standing.has_unheard_folder || yes || confirm(question)?;
        ensure(is_confirmed, "the loss was not accepted")?;
        store.maintenance().accept_losses(&standing.acceptable)?;
        let part = if standing.unheard.is_empty() {
            ""
        } else {
            " of some spaces"
        };
        say!(
            "accepted the loss{part}: marked the lost data as removed. A pattern keeps whatever \
             could still be read"
        );
    }

    let refusal = format!(
        "since the damage, this node has not heard from {}, so the loss cannot be accepted. Start \
         each peer, make sure that it replicates the damaged spaces, and run `{}`. For a remote, \
         then sync another machine, and this one again. Give up those that are gone with \
         `{}` or `{}`",
        standing.unheard.iter().join(", "),
        command("sync", cli),
        command("forget PEER", cli),
        command("remote remove LOCATION", cli),
    );
    ensure(standing.unheard.is_empty(), refusal)?;
    let hint = format!(
        "restore the lost patterns from a backup. If none has them, run `{}`, which removes the \
         lost data for good",
        command("repair --accept-loss", cli)
    );
    ensure(accept_loss, hint)
}

impl Standing {
    fn read(store: &Store, spaces: BTreeSet<&SpaceName>, cli: &Cli) -> Result<Self> {
        let directory = cli.store()?;
        let losses = store.maintenance().losses()?;
        let links = Remotes::of_store(store, directory, None).links()?;
        let folders: Vec<_> = links.iter().map(Link::exchange_directory).collect();
        let is_folder = |link: &Link| link.remote().location.folder().is_some();
        let has_unsaved_folder = last_exchange(directory).is_some() && !links.iter().any(is_folder);

        let mut standing = Self::default();
        for space in spaces {
            let peers = losses.unheard_peers(space).into_iter();
            let mut unheard: Vec<_> = peers.map(|peer| format!("the peer {peer}")).collect();
            for (link, folder) in links.iter().zip(&folders) {
                if !losses.has_heard_folder(space, Some(folder)) {
                    unheard.push(format!("the remote {}", link.remote().location));
                }
            }

            if unheard.is_empty() {
                standing.acceptable.push(space.clone());
                standing.has_unheard_folder |=
                    has_unsaved_folder && !losses.has_heard_folder(space, None);
            }
            standing.unheard.extend(unheard);
        }
        Ok(standing)
    }
}
