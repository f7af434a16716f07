//! `consilience join`: joins a cluster through the issuer of a ticket, or else through its remote.

use std::path::{Path, PathBuf};

use consilience::{SpaceName, Store, Ticket, list_spaces};
use consilience_memory::home::{JoinOptions, JoinedCluster};
use consilience_memory::sharing::PERSONAL;
use consilience_memory::support::text::quoted;
use itertools::Itertools;
use serde_json::json;

use super::cluster::{explain_former_remotes, refuse_for_shared_memory};
use super::release;
use crate::commands::team;
use crate::failure::{Code, Failure, Result, require};
use crate::node::scope::{Filter, Scope, SpaceOptions, report_inherited_limits, serve_again};
use crate::node::{home, remotes};
use crate::options::{Cli, ClusterKey};
use crate::stores::source::{open, open_or_create};
use crate::ui::input;
use crate::ui::terminal::{Streams, ask, is_interactive, say, warn_about_options};

/// Maximum size of a ticket read from stdin, in bytes.
const TICKET_MAX: u64 = 16 * 1024;

#[derive(clap::Args)]
pub struct Join {
    /// The ticket printed by `consilience invite` or `share`, - to read it from stdin, or the path
    /// of a copy of another machine's cluster.key. If it is omitted, the command asks for it, which
    /// keeps the key out of the list of processes and the history of the shell
    ticket: Option<String>,
    /// Let a store that was copied or restored sync again, with the keys that it has. With FILE,
    /// let a server take the key in its key file instead, which it refuses as replaced or as that
    /// of another cluster. This readmits every node that has the key. A server may be running
    #[arg(long, value_name = "FILE")]
    #[allow(clippy::option_option)] // The value of the option is optional.
    #[arg(conflicts_with_all = ["ticket", "replace", "member", "SpaceOptions", "cluster_key"])]
    accept_key: Option<Option<PathBuf>>,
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
    selection: SpaceOptions,
    #[command(flatten)]
    key: ClusterKey,
}

/// Describes, in one sentence, what joining with `ticket` shares, and returns whether even a script
/// must agree to that. Returns `None` if nothing is shared. Does not create the store.
pub fn describe_upload(ticket: &Ticket, cli: &Cli) -> Result<Option<(String, bool)>> {
    let Some(home) = home::existing(cli)? else {
        return Ok(None);
    };
    if ticket.shared_key().is_some() {
        return Ok(home
            .other_machines()?
            .as_deref()
            .map(|names| (team::machines::describe(names), false)));
    }

    let mut policy = home.store().cluster().space_policy()?;
    if let Some(spaces) = chosen_spaces(cli)? {
        policy = policy.choosing(Some(spaces));
    }
    let scope = Scope::new(home.store(), &policy)?;
    let needs_consent = scope.needs_consent(ticket)?;
    Ok(scope
        .describe_upload()
        .map(|upload| (upload, needs_consent)))
}

/// The spaces to which `--space` limits a join.
fn chosen_spaces(cli: &Cli) -> Result<Option<Vec<SpaceName>>> {
    Ok(match Filter::from_option(cli.space.as_deref())? {
        Filter::All => None,
        Filter::Only(spaces) => Some(spaces),
    })
}

/// Runs `consilience join`: lists what the store will upload, asks for confirmation, and joins.
pub fn confirm_and_join(options: Join, cli: &Cli) -> Result<()> {
    if let Some(file) = &options.accept_key {
        let reason = "the server decides which spaces it replicates";
        warn_about_options(options.selection.option_id(cli), reason);
        return match file {
            Some(file) => accept_key(file, options.yes, cli),
            None => release::confirm_and_release(options.yes, cli),
        };
    }
    let ticket = match options.ticket.map_or_else(ask_for_ticket, Ok)? {
        path if path != "-" && Path::new(&path).is_file() => Ticket::from_key_file(path.as_ref())?,
        text => read_ticket(text)?,
    };
    if ticket.shared_key().is_some() {
        refuse_for_shared_memory(&options.selection, &options.key, cli)?;
        return team::join::confirm_and_join(&ticket, options.member.as_deref(), options.yes, cli);
    }
    let is_personal = cli.shared_memory().is_none() && options.member.is_none();
    let why = "the ticket is for a personal cluster, not a shared memory: ask for one from `share`";
    require(is_personal, Code::Invalid, why)?;

    let requested = options.selection.filter(cli)?;
    remotes::confirm_ticket(&ticket, options.yes, cli)?;
    let store = open_or_create(cli)?;
    report_inherited_limits(&store, cli);

    let mut policy = store.cluster().space_policy()?;
    let mut settings = JoinOptions::default();
    settings.replace = options.replace;
    if let Filter::Only(spaces) = &requested {
        settings.spaces = Some(spaces.clone());
        policy = policy.choosing(Some(spaces.clone()));
    }

    let confirm = || Scope::new(&store, &policy)?.confirm_upload(&ticket, options.yes);
    let joined = home::with_key(&store, options.key, cli)?.join(&ticket, &settings, confirm)?;
    print_joined(&store, &ticket, &joined, cli)
}

fn ask_for_ticket() -> Result<String> {
    let why = "cannot ask for the ticket without a terminal: pass it, or - to read it from stdin";
    require(is_interactive(Streams::StdinAndStderr), Code::Usage, why)?;
    ask("Ticket:")
}

fn accept_key(file: &Path, is_confirmed: bool, cli: &Cli) -> Result<()> {
    let why = "--accept-key cannot be used with a shared memory";
    require(cli.shared_memory().is_none(), Code::Usage, why)?;
    let store = open(cli)?;
    Scope::of_peers(&store)?.confirm_upload(&Ticket::from_key_file(file)?, is_confirmed)?;

    if store.cluster().accept_key(file)? {
        say!("the running node now uses the key");
    } else {
        say!("the node takes the key when its network next starts with that key file");
    }
    Ok(())
}

/// Joins a cluster or a shared memory without asking.
///
/// The caller must have shown [`describe_upload`], and called [`remotes::confirm_ticket`].
pub fn join(ticket: &Ticket, member: Option<&str>, cli: &Cli) -> Result<()> {
    let home = home::of(&open_or_create(cli)?, cli)?;
    if ticket.shared_key().is_some() {
        let joined = home.join_shared::<Failure>(ticket, member, |_| Ok(()))?;
        return team::join::print_joined(&home, ticket, &joined, cli);
    }
    let mut options = JoinOptions::default();
    options.spaces = chosen_spaces(cli)?;
    let joined = home.join::<Failure>(ticket, &options, || Ok(()))?;
    print_joined(home.store(), ticket, &joined, cli)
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

fn print_joined(store: &Store, ticket: &Ticket, joined: &JoinedCluster, cli: &Cli) -> Result<()> {
    explain_former_remotes(&joined.former_remotes);
    let spaces = joined.former_spaces.iter();
    let spaces = spaces.map(|space| quoted(space.as_str())).join(" ");
    if !spaces.is_empty() {
        let add = cli.hint(&format!("placement add {spaces}"));
        say!(
            "warning: leaving a cluster undoes `placement add`. To replicate the same spaces in \
             this one, run `{add}`"
        );
    }

    let issuer = joined.issuer.as_ref();
    let mut remote = ticket.remote();
    let personal = joined
        .remotes
        .iter()
        .filter(|report| report.link.memory_id() == PERSONAL);
    if issuer.is_none()
        && ticket.issuer().is_some()
        && let Some(used) = personal.min_by_key(|report| report.result.is_err())
    {
        let location = remote.get_or_insert_with(|| used.link.remote().location.to_string());
        say!("the machine that made the ticket is not reachable, so joining through {location}");
    }
    let row = json!({
        "peer_id": issuer.map(|issuer| &issuer.peer),
        "address": issuer.map(|issuer| &issuer.address),
        "remote": remote,
    });
    let fields = issuer.map_or("remote", |_| "peer_id=connected_to address=at");
    if cli.json || ticket.issuer().is_some() {
        cli.block(fields, &row)?;
    }

    let sync = cli.hint("sync");
    let serve = cli.hint(&serve_again(store));
    if joined.remotes.iter().any(|report| report.result.is_err()) {
        say!("joined, but the initial sync is incomplete. Fix the problem above, and run `{sync}`");
    } else if issuer.is_none() && joined.remotes.is_empty() {
        let add = cli.hint("remote add FOLDER");
        say!("the store has taken the key. To sync, run `{add}`");
    } else if issuer.is_none() {
        say!("joined and synced. To stay in sync, run an assistant or `{sync}`");
    }
    let Some(first_sync) = &joined.first_sync else {
        return Ok(());
    };
    if let Err(error) = first_sync {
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
            let spaces = list_spaces(spaces);
            say!("synced only the spaces {spaces}. To keep them in sync, run `{serve}`");
        }
    }
    Ok(())
}
