//! What commands other than `remote` and `sync` do with remotes: show them in tickets, accept
//! them from tickets, and tell the user what has not reached them.

use std::path::Path;
use std::sync::Arc;

use consilience::{Space, SpaceName, Store, Ticket};
use consilience_memory::remotes::{Link, Location, Remotes};
use consilience_memory::sharing::{PERSONAL, SharedMemories, SharedMemory};
use consilience_memory::support::store::saved_peers;
use consilience_memory::support::text::quoted;

use super::home;
use crate::failure::{Result, ensure};
use crate::options::Cli;
use crate::ui::terminal::{confirm, say};

/// Returns the remotes of the store in `directory`, and of its shared memories unless `--memory`
/// has selected one.
pub fn covered(store: &Store, directory: &Path, cli: &Cli) -> Remotes {
    let shared = || Arc::new(SharedMemories::new(store, directory));
    Remotes::of_store(store, directory, cli.memory.is_none().then(shared))
}

/// Returns the id of the memory in `--memory`, if the option was given.
pub fn selected_id(memories: &SharedMemories, cli: &Cli) -> Result<Option<String>> {
    Ok(match cli.shared_memory() {
        Some(name) => Some(memories.open(name)?.id().into()),
        None => cli.memory.as_ref().map(|_| PERSONAL.into()),
    })
}

/// Names the remote in a new ticket for the personal or a `shared` memory, or says why there is none.
pub fn explain_ticket(
    ticket: &Ticket,
    remotes: &Remotes,
    shared: Option<&SharedMemory>,
) -> Result<()> {
    let memory = shared.map_or(PERSONAL, SharedMemory::id);
    if let Some(location) = ticket.remote() {
        say!(
            "the ticket includes the remote {location}. Whoever joins needs to be able to push there"
        );
    } else if let Some(remote) = remotes.of_memory(memory)?.first() {
        let location = remote.location.to_string();
        let advice = match shared {
            Some(memory) => format!(
                "After joining, each new member runs `consilience --memory {} remote add {}`",
                quoted(memory.name()),
                quoted(&location)
            ),
            None => format!(
                "Join a new machine while this one runs a server or an assistant, and then add \
                 {location} with `remote add`"
            ),
        };
        say!("a ticket carries only an https://, ssh:// or user@host:path remote. {advice}");
    }
    Ok(())
}

/// Shows the remote of a ticket, unless the user has accepted it before, and fails if they decline.
/// Unlike an upload, this needs `--yes` in scripts. Does not create the store.
pub fn confirm_ticket(ticket: &Ticket, is_confirmed: bool, cli: &Cli) -> Result<()> {
    let Some(location) = Location::of_ticket(ticket)? else {
        return Ok(());
    };
    let memory = ticket.shared_key().map_or(PERSONAL.into(), |key| key.id());
    if let Some(home) = home::existing(cli)?
        && home.remotes().find(&memory, &location)?.is_some()
    {
        return Ok(());
    }

    say!(
        "the ticket names the git repository {location}. Your machines will fetch from it and push \
         to it with your git credentials"
    );
    ensure(
        is_confirmed || confirm("Use this repository?")?,
        "nothing was changed",
    )
}

/// After a write to the store in `directory`, says that nothing is running to pass it on.
pub fn explain_local_write(store: &Store, directory: &Path, cli: &Cli) {
    let has_others = || {
        matches!(store.cluster().shared_key(), Ok(Some(_)))
            || !saved_peers(directory).is_empty()
            || !links(store, directory).is_empty()
    };
    if !store.is_attached() && has_others() {
        let sync = cli.hint_for_store("sync");
        say!("the fact is still local: it syncs when an assistant or `{sync}` runs");
    }
}

/// After an erasure in `space`, says that the next sync takes it to the remotes, if it does.
pub fn explain_erasure(space: &Space, directory: &Path, cli: &Cli) {
    let store = space.store();
    let is_withheld = match (store.cluster().space_policy(), SpaceName::new(space.name())) {
        (Ok(policy), Ok(name)) => policy.withholds(&name).is_some(),
        _ => false,
    };
    if !is_withheld && !links(store, directory).is_empty() {
        let sync = cli.hint("sync");
        say!(
            "the remotes and their local caches keep encrypted copies until the next sync: run \
             `{sync}` now. Other machines erase the data when they sync"
        );
    }
}

/// A list that cannot be read must not fail a write. `status` and `sync` report it.
pub fn links(store: &Store, directory: &Path) -> Vec<Link> {
    Remotes::of_store(store, directory, None)
        .links()
        .unwrap_or_default()
}
