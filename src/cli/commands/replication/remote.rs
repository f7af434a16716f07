//! `consilience remote`: lists, adds and removes the git repositories and shared folders through
//! which a store syncs.

use std::time::SystemTime;

use consilience::Store;
use consilience_memory::remotes::{LinkStatus, Location, Remote};
use consilience_memory::sharing::PERSONAL;
use consilience_memory::support::text::quoted;
use consilience_memory::support::time;
use serde_json::{Value, json};

use super::sync::{print_rows, remote_row, stale_rows};
use crate::failure::{Code, Result, ensure, require};
use crate::node::scope::Scope;
use crate::node::{home, remotes};
use crate::options::Cli;
use crate::stores::source::{open, open_or_create};
use crate::ui::terminal::{Streams, ask, confirm, is_interactive, say};

#[derive(clap::Subcommand)]
pub enum Action {
    /// Add a git repository or a shared folder, and sync with it
    ///
    /// With --memory, the remote carries only that memory. Otherwise it is for your own machines,
    /// and carries the personal memory and all shared ones. The command then lists what it uploads,
    /// and asks for confirmation. All files are encrypted.
    ///
    /// If a folder is for your own machines, give colleagues access only to the subdirectory
    /// shared-ID of their memory.
    Add(Add),
    /// Stop syncing with a remote. Its files are not deleted
    Remove {
        /// The URL or path, as `remote` lists it
        location: String,
    },
}

#[derive(clap::Args)]
pub struct Add {
    /// The URL of an existing git repository (including file://), or the path of a shared folder
    location: String,
    /// Keep the files on a branch of their own, for git hosts that refuse other refs. Clones of the
    /// repository then include them
    #[arg(long)]
    branch: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

pub fn remote(action: Option<Action>, cli: &Cli) -> Result<()> {
    let why = "a remote cannot be limited with --space: use `placement pause`, or a shared memory";
    require(cli.space.is_none(), Code::Usage, why)?;
    match action {
        None => list(cli),
        Some(Action::Add(options)) => add(&options, cli),
        Some(Action::Remove { location }) => remove(&location.parse()?, cli),
    }
}

fn list(cli: &Cli) -> Result<()> {
    let home = home::open(cli)?;
    let selected = remotes::selected_id(home.memories(), cli)?;
    let is_selected = |id: &str| selected.as_ref().is_none_or(|selected| selected == id);
    let remotes = home.remotes();

    let mut links = remotes.status()?;
    links.retain(|status| is_selected(status.link.memory_id()));
    print_links(&links, cli)?;
    if links.is_empty() {
        say!("no remotes yet: `{}` adds one", cli.hint("remote add URL"));
    }

    for memory in home
        .memories()
        .open_all()
        .memories
        .iter()
        .filter(|memory| is_selected(memory.id()))
    {
        for location in remotes.offers(memory)? {
            let name = memory.name();
            let add = cli.hint_for_memory(
                name,
                &format!("remote add {}", quoted(&location.to_string())),
            );
            say!(
                "a member of \"{name}\" has a remote that you do not use. If you trust it, run `{add}`"
            );
        }
    }
    Ok(())
}

/// Prints a row for each link. Errors are too long for a table, and follow it.
pub fn print_links(links: &[LinkStatus], cli: &Cli) -> Result<()> {
    cli.rows(
        "memory remote reaches summary=state last_success",
        links.iter().map(link_row),
    )?;
    if cli.json {
        return Ok(());
    }

    for LinkStatus {
        link, state, stale, ..
    } in links
    {
        for copy in stale {
            say!("warning: {}", link.describe(copy));
        }
        if let Some(error) = &state.last_error {
            say!(
                "the last sync of \"{}\" with {} failed: {error}",
                link.memory(),
                link.remote().location
            );
        }
    }
    if links.iter().any(|status| status.unsent > Some(0)) {
        say!(
            "to send the changes now, run `{}`",
            cli.hint_for_store("sync")
        );
    }
    Ok(())
}

pub fn link_row(status: &LinkStatus) -> Value {
    let LinkStatus { link, state, .. } = status;
    let remote = link.remote();
    json!({
        "memory": link.memory(),
        "remote": remote.location.to_string(),
        "kind": remote.location.folder().map_or("git", |_| "folder"),
        "reaches": if remote.memory == PERSONAL { "your machines" } else { "members" },
        "state": status.last_attempt(),
        "unsent_changes": status.unsent,
        "left_out": status.left_out,
        "stale_copies": stale_rows(&status.stale),
        "summary": status.to_string(),
        "last_success": state.last_success.and_then(in_seconds),
        "last_error": state.last_error,
    })
}

fn in_seconds(time: SystemTime) -> Option<String> {
    time::timestamp(time).map(|time| format!("{time:.0}"))
}

fn add(options: &Add, cli: &Cli) -> Result<()> {
    // Validate first, so that invalid input does not create a store.
    let location: Location = options.location.parse()?;
    location.check(options.branch)?;

    let store = if cli.shared_memory().is_some() {
        open(cli)?
    } else {
        open_or_create(cli)?
    };
    let home = home::of(&store, cli)?;
    let selected = remotes::selected_id(home.memories(), cli)?;
    let mut remote = Remote::new(selected.as_deref().unwrap_or(PERSONAL), location.clone());
    remote.carries_shared = selected.is_none();
    remote.uses_branch = options.branch;
    if remote.memory == PERSONAL {
        describe_upload(&store, &remote)?;
        ensure(
            options.yes || confirm("Upload this?")?,
            "nothing was uploaded",
        )?;
    }

    let reports = home.add_remote(&remote)?;
    print_rows(reports.iter().map(remote_row), cli)?;
    if reports.iter().any(|report| report.result.is_err()) {
        let undo = cli.hint(&format!("remote remove {}", quoted(&location.to_string())));
        say!("the remote is saved, and will be tried again. If it is wrong, run `{undo}`");
    } else if location.for_others().is_none() {
        say!("this location is not passed on in tickets or by sync: add it on each machine");
    } else if let Some(name) = cli.shared_memory() {
        let share = cli.hint_for_store(&format!("share {}", quoted(name)));
        say!("the members can see this URL. To let them use it, send them a ticket from `{share}`");
    } else {
        say!(
            "to add a machine, join there with a ticket from `{}`",
            cli.hint_for_store("invite")
        );
    }
    Ok(())
}

/// Lists what a remote of the personal memory receives.
fn describe_upload(store: &Store, remote: &Remote) -> Result<()> {
    let scope = Scope::of_peers(store)?;
    scope.report_withheld();
    let content = scope
        .describe_content()
        .unwrap_or_else(|| "nothing yet".into());
    say!(
        "this uploads your personal memory to {}, encrypted, now and from now on: {content}",
        remote.location
    );
    if remote.carries_shared && !scope.memories.is_empty() {
        say!(
            "it also uploads these shared memories, for your other machines: {}",
            scope.memories.join(", ")
        );
    }
    say!("for a repository or folder that colleagues use, pass --memory NAME instead");
    Ok(())
}

fn remove(location: &Location, cli: &Cli) -> Result<()> {
    let home = home::open(cli)?;
    let selected = remotes::selected_id(home.memories(), cli)?;
    let remotes = home.remotes();

    let name = cli.shared_memory().unwrap_or(PERSONAL);
    let remote = remotes.find(selected.as_deref().unwrap_or(PERSONAL), location)?;
    let why = format!(
        "the memory \"{name}\" has no remote {location}: pass the same --memory as to `remote add`"
    );
    remotes.remove(&remote.ok_or(why)?)?;
    say!(
        "removed {location}. The encrypted files there are kept, and no longer follow erasures from here"
    );
    if location.for_others().is_none() || remotes.of_memory(PERSONAL)?.is_empty() {
        say!("your other machines may not hear of this: remove the remote there too");
    }
    Ok(())
}

/// Offers a remote during `setup`. It suggests no URL, because the repository at hand is
/// usually a project's.
pub fn propose(may_ask: bool, cli: &Cli) -> Result<()> {
    if !home::open(cli)?.remotes().of_memory(PERSONAL)?.is_empty() {
        return Ok(());
    }

    if may_ask && is_interactive(Streams::StdinAndStderr) && !cli.json {
        say!(
            "with a private git repository or a synced folder, your machines sync even if they are \
             never online together. Use one of your own, and not a project's"
        );
        let location = ask("Git URL or folder (leave empty to skip):")?;
        if !location.is_empty() {
            match add(
                &Add {
                    location,
                    branch: false,
                    yes: false,
                },
                cli,
            ) {
                Ok(()) => return Ok(()),
                Err(failure) => say!("no remote was added: {failure}"),
            }
        }
    }
    let add = cli.hint("remote add URL");
    say!("to sync your machines through a private git repository, run `{add}`");
    Ok(())
}
