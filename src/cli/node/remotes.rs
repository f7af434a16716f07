//! What commands other than `remote` and `sync` do with remotes: put them into tickets, accept
//! them from tickets, and tell the user what has not reached them.

use std::path::Path;
use std::sync::Arc;

use consilience::{SavedSpaces, Store, Ticket};
use consilience_memory::remotes::{Link, Location, Remotes, Report};
use consilience_memory::sharing::{PERSONAL, SharedMemories};
use consilience_memory::support::store::saved_peers;

use crate::failure::{Code, Result, ensure};
use crate::options::Cli;
use crate::stores::source::open;
use crate::ui::output::progress;
use crate::ui::terminal::{confirm, say};

/// Returns the remotes of the personal store and of all its shared memories.
pub fn all(personal: &Store, cli: &Cli) -> Result<Remotes> {
    Ok(Remotes::new(Arc::new(SharedMemories::new(
        personal,
        cli.store()?,
    ))))
}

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

/// Syncs the memory with this id, or all memories, and prints the problems.
pub fn sync(remotes: &Remotes, memory: Option<&str>) -> Result<Vec<Report>> {
    show_sync(|| remotes.sync(memory))
}

/// Runs `sync` with a progress indicator, and prints its problems.
pub fn show_sync(
    sync: impl FnOnce() -> consilience_memory::Result<Vec<Report>>,
) -> Result<Vec<Report>> {
    let indicator = progress("syncing", None);
    let reports = sync()?;
    drop(indicator);
    for problem in reports.iter().flat_map(Report::problems) {
        say!("{problem}");
    }
    Ok(reports)
}

/// Adds a remote of a memory to its ticket, or says why none can be added.
pub fn add_to_ticket(ticket: Ticket, remotes: &Remotes, memory: &str) -> Result<Ticket> {
    if let Some(location) = remotes.for_ticket(memory)? {
        say!(
            "the ticket includes the remote {location}. Whoever joins needs to be able to push there"
        );
        return Ok(ticket.with_remote(Some(&location.to_string())));
    }

    if let Some(remote) = remotes.of_memory(memory)?.first() {
        say!(
            "a ticket carries only an https://, ssh:// or user@host:path remote. Join while this \
             machine runs `serve` or an assistant, and then add {} with `remote add`",
            remote.location
        );
    }
    Ok(ticket)
}

/// Shows the remote of a ticket, unless the user has accepted it before, and fails if they decline.
/// Unlike an upload, this needs `--yes` in scripts. Does not create the store.
pub fn confirm_ticket(ticket: &Ticket, is_confirmed: bool, cli: &Cli) -> Result<()> {
    let Some(location) = Location::of_ticket(ticket)? else {
        return Ok(());
    };
    let memory = ticket.shared_key().map_or(PERSONAL.into(), |key| key.id());
    match open(cli) {
        Ok(store) if all(&store, cli)?.find(&memory, &location)?.is_some() => return Ok(()),
        Err(failure) if failure.code != Code::NoStore => return Err(failure),
        _ => {}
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

/// After an erasure in the store in `directory`, says that its remotes still hold the data.
pub fn explain_erasure(store: &Store, directory: &Path, cli: &Cli) {
    if !links(store, directory).is_empty() {
        let sync = cli.hint("sync");
        say!(
            "the remotes and their local caches keep encrypted copies until the next sync: run \
             `{sync}` now. Other machines erase the data when they sync"
        );
        let is_limited = |saved: SavedSpaces| saved.chosen.is_some() || !saved.paused.is_empty();
        let cluster = store.cluster();
        if cluster.saved_spaces().is_ok_and(is_limited)
            || store.is_attached() && matches!(cluster.space_filter(), Ok(Some(_)))
        {
            say!(
                "warning: this machine does not sync all spaces. The erasure of a paused or \
                 excluded space reaches the remotes only after `placement add`"
            );
        }
    }
}

/// A list that cannot be read must not fail a write. `status` and `sync` report it.
fn links(store: &Store, directory: &Path) -> Vec<Link> {
    Remotes::of_store(store, directory, None)
        .links()
        .unwrap_or_default()
}
