//! `consilience join`: joins a cluster through the issuer of a ticket, or else through its remote.

use std::path::Path;
use std::time::Duration;

use consilience::{ErrorReason, Joined, SavedSpaces, Store, Ticket};
use consilience_memory::remotes::Location;
use consilience_memory::sharing::PERSONAL;
use consilience_memory::support::text::quoted;
use itertools::Itertools;
use serde_json::json;

use super::cluster::{change_cluster, connect, refuse_for_shared_memory};
use crate::commands::team;
use crate::failure::{Code, Result, require};
use crate::node::remotes;
use crate::node::scope::{Filter, Scope, Selection, saved_spaces};
use crate::options::{Cli, ClusterKey};
use crate::stores::shared;
use crate::stores::source::open_or_create;
use crate::ui::input;
use crate::ui::terminal::{say, warn_about_options};

/// How long `join` waits for the initial sync.
const FIRST_SYNC: Duration = Duration::from_mins(1);
/// Maximum size of a ticket read from stdin, in bytes.
const TICKET_MAX: u64 = 16 * 1024;

#[derive(clap::Args)]
pub struct Join {
    /// The ticket printed by `consilience invite` or `share`, or - to read it from stdin
    ticket: String,
    /// Leave the store's current cluster. Its patterns are kept
    #[arg(long)]
    replace: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
    /// Your name in a shared memory, as its other members see it [default: your login name]
    #[arg(long = "as", value_name = "PERSON")]
    member: Option<String>,
    #[command(flatten)]
    selection: Selection,
    #[command(flatten)]
    key: ClusterKey,
}

/// Describes, in one sentence, what this store uploads once it has joined a cluster. Returns `None`
/// if it has nothing to upload.
pub fn describe_upload(store: &Store) -> Result<Option<String>> {
    Ok(Scope::new(store, &Filter::All, &saved_spaces(store)?)?.describe_upload())
}

/// Runs `consilience join`: lists what the store will upload, asks for confirmation, and joins.
pub fn confirm_and_join(options: Join, cli: &Cli) -> Result<()> {
    let mut ticket = read_ticket(options.ticket)?;
    if ticket.shared_key().is_some() {
        refuse_for_shared_memory(&options.selection, &options.key, cli)?;
        return team::join::confirm_and_join(&ticket, options.member.as_deref(), options.yes, cli);
    }
    let is_personal = cli.shared_memory().is_none() && options.member.is_none();
    let why = "the ticket is for a personal cluster, not a shared memory: ask for one from `share`";
    require(is_personal, Code::Invalid, why)?;

    let requested = options.selection.filter(cli)?;
    if options.key.cluster_key.is_some() && ticket.remote().is_some() {
        say!("warning: the ticket's remote is not used, because remotes ignore --cluster-key");
        ticket = ticket.with_remote(None);
    }
    remotes::confirm_ticket(&ticket, options.yes, cli)?;
    let store = open_or_create(cli)?;

    let running = Filter::of_running_node(&store)?.unwrap_or(Filter::All);
    let before = saved_spaces(&store)?;
    let mut saved = before.clone();
    if let Filter::Only(spaces) = &requested {
        let is_saved = supports_choice(&store, &before)?;
        if is_saved {
            saved.chosen = Some(spaces.clone());
        }
        let follows_choice = is_saved && matches!(running, Filter::All);
        if !follows_choice && !running.is_within(&requested) {
            let reason = "the running node decides which spaces it replicates";
            warn_about_options(options.selection.option_id(cli), reason);
        }
    }
    Scope::new(&store, &running, &saved)?.confirm_upload(options.yes)?;

    // The choice must be in force before the first connection.
    let is_changed = saved != before;
    if is_changed {
        store.cluster().choose_spaces(saved.chosen.as_deref())?;
    }
    let joined = connect(store.clone(), options.key.cluster_key, None)
        .and_then(|store| enter_cluster(&store, &ticket, options.replace, cli));
    if is_changed && joined.is_err() {
        store.cluster().choose_spaces(before.chosen.as_deref())?;
    }
    sync_first(&store, &ticket, joined?.as_ref(), cli)?;
    report_reverted_additions(&before, &store, cli)
}

/// Returns whether the process that has the store open can save a choice of spaces. Finds out by
/// saving the current one again.
fn supports_choice(store: &Store, saved: &SavedSpaces) -> Result<bool> {
    match store.cluster().choose_spaces(saved.chosen.as_deref()) {
        Err(error) if error.reason() == Some(ErrorReason::ProcessTooOld) => Ok(false),
        result => Ok(result.map(|()| true)?),
    }
}

/// Joins a cluster without asking.
///
/// The caller must have shown [`describe_upload`], and called [`remotes::confirm_ticket`].
pub fn join(ticket: &Ticket, cli: &Cli) -> Result<()> {
    let store = connect(open_or_create(cli)?, None, None)?;
    let joined = enter_cluster(&store, ticket, false, cli)?;
    sync_first(&store, ticket, joined.as_ref(), cli)
}

/// Tells the user which spaces from `placement add` the node has stopped replicating, because it
/// has left the cluster that they were added for.
fn report_reverted_additions(before: &SavedSpaces, store: &Store, cli: &Cli) -> Result<()> {
    let remaining = saved_spaces(store)?.added;
    let reverted = before
        .added
        .iter()
        .filter(|space| !remaining.contains(*space));
    let reverted = reverted.map(|space| quoted(space.as_str())).join(" ");
    if !reverted.is_empty() {
        let add = cli.hint(&format!("placement add {reverted}"));
        say!(
            "warning: leaving a cluster undoes `placement add`. To replicate the same spaces in \
             this one, run `{add}`"
        );
    }
    Ok(())
}

/// Parses the argument, or the content of stdin if the argument is `-`.
pub fn read_ticket(argument: String) -> Result<Ticket> {
    let text = if argument == "-" {
        input::read_text(Path::new("-"), TICKET_MAX)?
    } else {
        argument
    };
    Ok(text.parse()?)
}

/// Gives a connected store the key of the ticket. Returns `None` if the issuer is offline.
fn enter_cluster(
    store: &Store,
    ticket: &Ticket,
    replace: bool,
    cli: &Cli,
) -> Result<Option<Joined>> {
    let joined = change_cluster(store, cli, |remotes| remotes.join(ticket, replace))?;
    if let (None, Some(location)) = (&joined, ticket.remote()) {
        say!("the machine that made the ticket is not reachable, so joining through {location}");
    }
    Ok(joined)
}

/// Prints the result of a join, and syncs with the ticket's remote and issuer.
fn sync_first(store: &Store, ticket: &Ticket, joined: Option<&Joined>, cli: &Cli) -> Result<()> {
    shared::publish_list(store, cli.store()?);
    let row = json!({
        "peer_id": joined.map(|joined| &joined.peer),
        "address": joined.map(|joined| &joined.address),
        "remote": ticket.remote(),
    });
    cli.block(
        joined.map_or("remote", |_| "peer_id=connected_to address=at"),
        &row,
    )?;

    if let Some(location) = Location::of_ticket(ticket)? {
        let remotes = remotes::all(store, cli)?;
        remotes.accept(PERSONAL, &location)?;
        let reports = remotes::sync(&remotes, None)?;
        let sync = cli.hint("sync");
        if reports.iter().any(|report| report.result.is_err()) {
            say!(
                "joined, but the initial sync is incomplete. Fix the problem above, and run `{sync}`"
            );
        } else if joined.is_none() {
            say!("joined and synced. To stay in sync, run an assistant or `{sync}`");
        }
    }
    if store.is_attached() || joined.is_none() {
        return Ok(());
    }

    // Sync now. Otherwise the store would stay empty until the other machine is next online.
    let serve = cli.hint("serve");
    if let Err(error) = store.cluster().wait(FIRST_SYNC) {
        say!("the initial sync is incomplete: {error}. Run `{serve}` to continue");
        return Ok(());
    }

    match store.cluster().space_filter()?.as_deref() {
        None => say!(
            "both nodes have the same patterns in the spaces that both replicate. To stay in sync, \
             run an assistant or `{serve}`"
        ),
        Some([]) => {
            let add = cli.hint("placement add SPACE");
            say!("joined without any spaces. Run `{serve}`, and then `{add}`");
        }
        Some([space]) => {
            say!("synced only the space \"{space}\". To keep it in sync, run `{serve}`");
        }
        Some(spaces) => {
            let spaces = spaces.iter().join(", ");
            say!("synced only the spaces {spaces}. To keep them in sync, run `{serve}`");
        }
    }
    Ok(())
}
