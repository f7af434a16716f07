//! Commands that form a cluster, sync with it and manage its membership.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use consilience::exchange::{Exchanged, Exchanger, adopt_key};
use consilience::{Admission, Config, Decision, ErrorKind, PeerId, PlacementState, Store, Ticket};
use consilience_memory::support::store::CLUSTER_KEY_FILE;
use consilience_memory::support::system::host_name;
use consilience_memory::support::text::{bytes, quoted};
use consilience_memory::support::time;
use itertools::Itertools;
use serde_json::json;

use crate::commands::team;
use crate::failure::{Code, Context, Failure, Result, ensure, require};
use crate::node::scope::{self, Filter, Overrides, Scope, Selection};
use crate::node::ticket;
use crate::options::{Cli, ClusterKey};
use crate::stores::shared;
use crate::stores::source::{
    OTHER_PROCESS_TIMEOUT, open, open_or_create, report_local_spaces, retry,
};
use crate::ui::input;
use crate::ui::output::Stdout;
use crate::ui::terminal::{
    Streams, confirm_if_interactive, is_interactive, say, warn_about_options,
};

/// How long `join` waits for the initial sync.
const FIRST_SYNC: Duration = Duration::from_mins(1);
/// Maximum size of a ticket read from stdin, in bytes.
const TICKET_MAX: u64 = 16 * 1024;
/// Maximum number of bytes read from a key file. A key has 64 hexadecimal digits.
const KEY_FILE_MAX: u64 = 1024;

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

#[derive(clap::Args)]
pub struct Exchange {
    /// The shared folder. It must exist and may contain other files
    folder: PathBuf,
    /// A file with the cluster key of another machine of your own that already uses the folder.
    /// With colleagues, use --memory instead. The store keeps the key if it has never been
    /// connected [default: cluster.key in the store]
    #[arg(long = "cluster-key", value_name = "FILE")]
    key: Option<PathBuf>,
    /// Do not ask for confirmation before uploading this store's patterns with a new --cluster-key
    #[arg(long)]
    yes: bool,
}

/// Starts the store's network, unless another process owns the store. `spaces` is
/// [`Config::spaces`].
fn connect(
    store: Store,
    cluster_key: Option<PathBuf>,
    spaces: Option<Vec<String>>,
) -> Result<Store> {
    if !store.is_attached() {
        store.cluster().connect(Config {
            cluster_key,
            spaces,
            name: host_name(),
            ..Config::default()
        })?;
    } else if cluster_key.is_some() {
        let why = "--cluster-key has no effect, because another process has the store open";
        return Err(Failure::new(Code::Usage, why));
    }
    Ok(store)
}

/// Connects a store for a command that only manages membership.
///
/// The node replicates only the spaces from `placement add`: peers could otherwise pull the spaces
/// that `--space NAME serve` keeps from them.
fn connect_without_spaces(store: Store, cluster_key: Option<PathBuf>) -> Result<Store> {
    connect(store, cluster_key, Some(Vec::new()))
}

pub fn invite(
    address: &[String],
    rotate: bool,
    selection: &Selection,
    key: ClusterKey,
    cli: &Cli,
) -> Result<()> {
    if let Some(name) = cli.shared_memory() {
        refuse_for_shared_memory(selection, &key, cli)?;
        return team::share::invite(name, address, rotate, cli);
    }

    let requested = selection.filter(cli)?;
    let store = open(cli)?;
    let running = Filter::of_running_node(&store)?;
    let filter = running.as_ref().unwrap_or(&Filter::All);
    let scope = Scope::new(&store, filter, &Overrides::read(&store, cli)?)?;
    if running.is_some() {
        refuse_other_spaces(selection, &requested, filter, &scope, cli)?;
    }

    let store = connect_without_spaces(store, key.cluster_key)?;
    let mut ticket = ticket::create(&store, cli.store()?, address)?;
    // The first ticket has validated the addresses.
    if rotate {
        store.cluster().rotate_key()?;
        ticket = ticket::create(&store, cli.store()?, address)?;
    }
    cli.line(&json!({ "ticket": ticket.as_str() }), &ticket)?;

    say!("the ticket contains the cluster key: treat it like a password");
    describe_ticket(&store, filter, &scope)?;
    let serve = selection.serve_arguments(cli);
    if !matches!(filter, Filter::Only(_)) {
        let reason =
            format!("a ticket covers the whole store. Only `{serve}` limits what is shared");
        warn_about_options(selection.option_id(cli), &reason);
    }
    if rotate {
        say!("all other nodes must rejoin with `join --replace`");
        for name in &scope.memories {
            let rotate = cli.hint_for_memory(name, "invite --rotate");
            say!(
                "a machine that you are locking out still has the key of \"{name}\": run `{rotate}`"
            );
        }
    }

    if address.is_empty() {
        ticket::warn_about_reach(&store, cli.store()?)?;
    }
    if !store.is_attached() {
        say!(
            "run `{}` now, so that other machines can join",
            cli.hint(&serve)
        );
    }
    Ok(())
}

/// Fails if an option was given that only applies to a personal cluster.
fn refuse_for_shared_memory(selection: &Selection, key: &ClusterKey, cli: &Cli) -> Result<()> {
    let option = selection.option_id(cli);
    let Some(option) = option.or(key.cluster_key.as_ref().map(|_| "cluster_key")) else {
        return Ok(());
    };
    let why = format!(
        "--{} cannot be used with a shared memory",
        option.replace('_', "-")
    );
    Err(Failure::new(Code::Usage, why))
}

/// Fails if the running node shares more than the user asked to share.
fn refuse_other_spaces(
    selection: &Selection,
    requested: &Filter,
    running: &Filter,
    scope: &Scope,
    cli: &Cli,
) -> Result<()> {
    let Filter::Only(spaces) = requested else {
        return Ok(());
    };
    let mut others = match running {
        Filter::Only(spaces) => spaces.iter().collect_vec(),
        Filter::All | Filter::Unknown => scope.shared.iter().map(|shared| &shared.name).collect(),
    };
    others.retain(|other| !spaces.contains(other) && !other.is_local());
    if others.is_empty() {
        return Ok(());
    }

    let problem = match spaces.as_slice() {
        [] => String::new(),
        [space] => format!(", not only the space \"{space}\""),
        spaces => format!(", not only the spaces {}", spaces.iter().join(", ")),
    };
    let node = match running {
        Filter::Unknown => "the running node, which is too old to report its spaces, may replicate",
        Filter::All | Filter::Only(_) => "the running node replicates",
    };
    let message = format!(
        "a ticket covers the whole store{problem}, and {node} other spaces: {}. To share less, use \
         a separate store, run `{}`, or restart the node with `{}`. To share everything, omit --{}",
        others.iter().join(", "),
        cli.hint("placement pause SPACE"),
        cli.hint(&selection.serve_arguments(cli)),
        selection
            .option_id(cli)
            .unwrap_or_default()
            .replace('_', "-"),
    );
    Err(Failure::new(Code::Usage, message))
}

/// Tells the user what the holder of a new ticket can read and change.
fn describe_ticket(store: &Store, filter: &Filter, scope: &Scope) -> Result<()> {
    let spaces = scope::list(&scope.shared);
    match filter {
        Filter::Only(names) if names.is_empty() => {
            say!(
                "the ticket grants access to every space that any node of the cluster replicates, now or \
                 later. This node currently replicates none"
            );
        }
        Filter::Only(names) if spaces.is_empty() => {
            let names = names.iter().filter(|name| !name.is_local()).join(", ");
            say!(
                "the ticket grants access to the spaces that this node replicates, currently empty: {names}"
            );
        }
        Filter::Only(_) => {
            say!("the ticket grants access to the spaces that this node replicates: {spaces}");
        }
        _ if spaces.is_empty() && !scope.paused.is_empty() => {
            say!("the ticket grants access to the whole store, including future spaces");
        }
        _ if spaces.is_empty() => {
            say!("the ticket grants access to the whole store, which is currently empty");
        }
        _ => say!("the ticket grants access to the whole store, including future spaces: {spaces}"),
    }
    if !scope.memories.is_empty() {
        say!(
            "it also gives the new machine your shared memories: {}. It is meant for your own \
             machines: for a colleague, use `consilience share NAME`",
            scope.memories.join(", ")
        );
    }
    scope.warn_about_withheld();

    if matches!(filter, Filter::Only(_)) && !store.cluster().peers()?.is_empty() {
        say!(
            "warning: the ticket also grants access to every space that the other nodes replicate"
        );
    }
    Ok(())
}

/// Describes, in one sentence, what this store uploads once it has joined a cluster and replicates
/// all spaces that are not paused. Returns `None` if it has nothing to upload.
pub fn describe_upload(store: &Store, cli: &Cli) -> Result<Option<String>, Failure> {
    let overrides = Overrides::read(store, cli)?;
    Ok(Scope::new(store, &Filter::All, &overrides)?.describe_upload())
}

/// Runs `consilience join`: lists what the store will upload, asks for confirmation, and joins.
pub fn confirm_and_join(options: Join, cli: &Cli) -> Result<()> {
    let ticket = read_ticket(options.ticket)?;
    if ticket.shared_key().is_some() {
        refuse_for_shared_memory(&options.selection, &options.key, cli)?;
        return team::join::confirm_and_join(&ticket, options.member.as_deref(), options.yes, cli);
    }
    let is_personal = cli.shared_memory().is_none() && options.member.is_none();
    let why = "the ticket is for a personal cluster, not a shared memory: ask for one from `share`";
    require(is_personal, Code::Invalid, why)?;

    let requested = options.selection.filter(cli)?;
    let store = open_or_create(cli)?;

    let running = Filter::of_running_node(&store)?;
    if running
        .as_ref()
        .is_some_and(|running| !running.is_within(&requested))
    {
        let reason = "the running node decides which spaces it replicates";
        warn_about_options(options.selection.option_id(cli), reason);
    }
    let filter = running.unwrap_or(requested);
    let overrides = Overrides::read(&store, cli)?;
    confirm_upload(&Scope::new(&store, &filter, &overrides)?, options.yes)?;

    let store = connect(store, options.key.cluster_key, filter.to_config())?;
    let serve = options.selection.serve_arguments(cli);
    join_and_sync(&store, &ticket, options.replace, &serve, cli)?;
    report_reverted_additions(&overrides, &store, cli)
}

/// Joins a cluster with all spaces, without listing them or asking.
///
/// The caller must have shown [`describe_upload`] to the user.
pub fn join(ticket: &Ticket, replace: bool, key: ClusterKey, cli: &Cli) -> Result<()> {
    let store = connect(open_or_create(cli)?, key.cluster_key, None)?;
    join_and_sync(&store, ticket, replace, "serve", cli)
}

/// Tells the user which spaces from `placement add` the node has stopped replicating, because it
/// has left the cluster that they were added for.
fn report_reverted_additions(before: &Overrides, store: &Store, cli: &Cli) -> Result<()> {
    let remaining = Overrides::read(store, cli)?.added;
    let reverted = before
        .added
        .iter()
        .filter(|space| !remaining.contains(space));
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

/// Lists what a store is about to upload, and fails if the user declines.
fn confirm_upload(scope: &Scope, is_confirmed: bool) -> Result<()> {
    scope.warn_about_withheld();
    let Some(upload) = scope.describe_upload() else {
        return Ok(());
    };
    say!("{upload}");
    if is_interactive(Streams::StdinAndStderr) {
        say!("to share only some memories with other people, use a ticket from `share` instead");
    }

    ensure(
        is_confirmed || confirm_if_interactive("Upload this?", Streams::StdinAndStderr)?,
        "nothing was uploaded",
    )
}

/// Joins with a connected store. `serve` holds the arguments that start a node with the same
/// spaces.
fn join_and_sync(
    store: &Store,
    ticket: &Ticket,
    replace: bool,
    serve: &str,
    cli: &Cli,
) -> Result<()> {
    let joined = if replace {
        store.cluster().leave_and_join(ticket)?
    } else {
        store.cluster().join(ticket)?
    };
    shared::publish_list(store, cli.store()?);
    let row = json!({ "peer_id": joined.peer, "address": joined.address });
    cli.block("peer_id=connected_to address=at", &row)?;
    if store.is_attached() {
        return Ok(());
    }

    // Sync now. Otherwise the store would stay empty until the other machine is next online.
    let serve = cli.hint(serve);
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

pub fn wait(timeout: u64, cli: &Cli) -> Result<()> {
    let folder = cli.store()?;
    let timeout = Duration::from_secs(timeout);

    // Retry, because `serve` may still be starting.
    let limit = OTHER_PROCESS_TIMEOUT.min(timeout);
    let served = retry(limit, ErrorKind::NotFound, || {
        Store::options().attached().open(folder)
    });
    let why = "the store is not being served: run `consilience serve`";
    let served = served.map_err(|failure| match failure.code {
        Code::Negative => Failure::new(Code::Unreachable, why),
        _ => failure,
    })?;
    retry(limit, ErrorKind::NotConnected, || {
        served.cluster().wait(timeout)
    })?;
    warn_about_unreachable_replicas(&served);
    report_local_spaces(&served)
}

/// Names the spaces that a barrier could not sync, because all of their other replicas are down.
fn warn_about_unreachable_replicas(store: &Store) {
    // A node of an older version does not know where spaces are placed.
    let placements = store.cluster().placement().unwrap_or_default();
    let spaces = placements
        .iter()
        .filter(|entry| entry.state == PlacementState::Replicated)
        .filter(|entry| entry.replicas == 1 && entry.unreachable > 0)
        .map(|entry| &entry.space)
        .join(", ");
    if !spaces.is_empty() {
        say!("warning: not synced, because no other replica is reachable: {spaces}");
    }
}

pub fn sync(address: String, timeout: u64, key: ClusterKey, cli: &Cli) -> Result<()> {
    let store = connect(open_or_create(cli)?, key.cluster_key, None)?;
    shared::publish_list(&store, cli.store()?);
    let synced = store
        .cluster()
        .sync_with(address, Duration::from_secs(timeout))?;
    let row = json!({
        "peer_id": synced.peer,
        "sent_bytes": synced.traffic.sent,
        "received_bytes": synced.traffic.received,
        "up_to_date": synced.is_up_to_date,
    });
    let fields = "peer_id=peer sent_bytes=bytes_sent received_bytes=bytes_received up_to_date";
    cli.block(fields, &row)?;
    report_local_spaces(&store)?;
    ensure(synced.is_up_to_date, "")
}

pub fn exchange(options: &Exchange, cli: &Cli) -> Result<()> {
    let folder = &options.folder;
    let cluster_key = options.key.as_deref();
    // Check the directory first, so that a wrong path does not create a store.
    fs::read_dir(folder).context(folder.display())?;
    let store = open_or_create(cli)?;
    if let Some(key) = cluster_key {
        if is_key_of_other_cluster(key, cli.store()?) {
            let filter = Filter::from_option(cli.space.as_deref())?;
            let scope = Scope::new(&store, &filter, &Overrides::default())?;
            confirm_upload(&scope, options.yes)?;
        }
        adopt_key(cli.store()?, key)?;
    }

    // The personal store goes first, because it can bring new memories and keys.
    let personal = Exchanger::new(&store, folder, cluster_key, cli.space.clone());
    shared::publish_list(&store, cli.store()?);
    let personal = personal.and_then(|mut exchanger| exchanger.run());
    let personal = personal.map_err(Failure::from);
    let personal = personal.and_then(|report| print_exchange(&report, None, cli));
    let shared = exchange_shared(&store, folder, cli);
    personal.and(shared)
}

/// Exchanges each shared memory. A failure does not stop the others.
fn exchange_shared(store: &Store, folder: &Path, cli: &Cli) -> Result<()> {
    let Some(memories) = shared::covered(store, cli)?.filter(|_| cli.space.is_none()) else {
        return Ok(());
    };

    let mut opened = memories.open_all();
    for memory in &opened.memories {
        let attempt = || -> Result<_> {
            memories.register(memory)?;
            Ok(Exchanger::new(memory.store(), folder, None, None)?.run()?)
        };
        match attempt().context(format!("shared memory \"{}\"", memory.name())) {
            Ok(report) => print_exchange(&report, Some(memory.name()), cli)?,
            Err(failure) => opened.problems.push(failure.message),
        }
    }
    ensure(opened.problems.is_empty(), opened.problems.join("\n"))
}

/// Prints the outcome for the selected store, or for the shared memory with this name.
fn print_exchange(report: &Exchanged, memory: Option<&str>, cli: &Cli) -> Result<()> {
    let mut row = json!({
        "received_changes": report.received,
        "written_changes": report.written,
        "files": report.files,
        "bytes": report.bytes,
        "size": bytes(report.bytes),
        "problems": report.problems,
    });
    let fields = "received_changes=changes_received written_changes=changes_written files=files_in_the_folder size";
    let mut fields = fields.to_owned();
    if let Some(name) = memory {
        row["memory"] = name.into();
        fields.insert_str(0, "memory=shared_memory ");
        if !cli.json {
            writeln!(Stdout)?;
        }
    }
    cli.block(&fields, &row)?;
    for problem in &report.problems {
        say!("{problem}");
    }
    Ok(())
}

/// Whether a key file differs from the cluster key of a store, so that using it joins a cluster.
///
/// An unreadable file does not count, because the exchange then fails before it writes anything.
fn is_key_of_other_cluster(file: &Path, store: &Path) -> bool {
    let read = |path: &Path| {
        let text = io::read_to_string(File::open(path).ok()?.take(KEY_FILE_MAX)).ok()?;
        Some(text.trim().to_ascii_lowercase())
    };
    read(file).is_some_and(|key| Some(key) != read(&store.join(CLUSTER_KEY_FILE)))
}

/// Resolves peer names and partial ids up front, so that an unknown peer fails the command before
/// it changes anything.
fn resolve_peers(store: &Store, peers: Vec<String>) -> Result<Vec<PeerId>> {
    peers
        .into_iter()
        .map(|peer| Ok(store.cluster().find_peer(peer)?))
        .collect()
}

pub fn admit(peers: Vec<String>, admission: Option<String>, cli: &Cli) -> Result<()> {
    let store = connect_without_spaces(open(cli)?, None)?;
    for peer in resolve_peers(&store, peers)? {
        store.cluster().admit(&peer)?;
    }
    if let Some(admission) = admission {
        let is_listed = admission == "listed";
        store.cluster().set_admission(if is_listed {
            Admission::Listed
        } else {
            Admission::Open
        })?;
    }
    print_membership(&store, cli)
}

pub fn revoke(peers: Vec<String>, cli: &Cli) -> Result<()> {
    let store = connect_without_spaces(open(cli)?, None)?;
    for peer in resolve_peers(&store, peers)? {
        store.cluster().revoke(&peer)?;
    }
    print_membership(&store, cli)?;

    if !store.is_attached() {
        say!("run `consilience serve` now, so that the other nodes refuse them too");
    }
    let why = "anyone with the cluster key can rejoin under a new peer id";
    let hint = "rotate the key with `consilience invite --rotate`";
    say!("{why}: to lock a machine out, {hint}");
    Ok(())
}

pub fn forget(peers: Vec<String>, cli: &Cli) -> Result<()> {
    let store = connect_without_spaces(open(cli)?, None)?;
    for peer in resolve_peers(&store, peers)? {
        ensure(store.cluster().forget(&peer)?, format!("no peer {peer}"))?;
    }
    Ok(())
}

pub fn leave(is_confirmed: bool, cli: &Cli) -> Result<()> {
    if let Some(name) = cli.shared_memory() {
        return team::leave::leave(name, is_confirmed, cli);
    }

    let store = open(cli)?;
    let attached = shared::attached_names(&store, cli.store()?);
    if !attached.is_empty() && !is_confirmed {
        let question = "Disconnect this machine from your other ones? To leave a shared memory \
                        instead, use --memory NAME.";
        let is_confirmed = confirm_if_interactive(question, Streams::StdinAndStderr)?;
        ensure(is_confirmed, "nothing was changed")?;
    }

    let store = connect_without_spaces(store, None)?;
    store.cluster().leave()?;
    let hint = "The other nodes still list it: run `consilience forget` on them";
    say!("left the cluster and kept the local patterns. {hint}");
    for name in attached {
        let leave = cli.hint_for_memory(&name, "leave");
        say!("the shared memory \"{name}\" is still attached. To leave it too, run `{leave}`");
    }
    Ok(())
}

pub fn separate(since: Option<SystemTime>, starts: bool, cli: &Cli) -> Result<()> {
    let is_past = since.is_none_or(|since| since <= SystemTime::now());
    require(is_past, Code::Usage, "--since is in the future")?;
    let store = open(cli)?;
    if starts {
        let starts = store.maintenance().incarnations()?;
        let starts = starts.into_iter().filter_map(time::text);
        return cli.rows("started", starts.map(|start| json!({ "started": start })));
    }
    let peer = match since {
        Some(since) => store.maintenance().separate_since(since)?,
        None => store.maintenance().separate()?,
    };
    // Scripts expect an empty string, not null, if the store has no peer id yet.
    let peer = peer.map(String::from).unwrap_or_default();
    cli.block("peer_id=new_peer_id", &json!({ "peer_id": peer }))?;
    if peer.is_empty() {
        say!("this store is now an independent node. It gets a peer id when it first connects");
    }
    Ok(())
}

fn print_membership(store: &Store, cli: &Cli) -> Result<()> {
    let decisions = store.cluster().decisions()?;
    let row = |(id, decision): &(PeerId, Decision)| json!({ "peer_id": id, "decision": decision });
    cli.rows("peer_id=peer decision", decisions.iter().map(row))?;
    if decisions.is_empty() {
        say!("no peers have been explicitly admitted or revoked");
    }

    let who = match store.cluster().admission()? {
        Admission::Open => "all peers with the cluster key, except revoked ones",
        Admission::Listed => "only admitted peers",
    };
    say!("allowed to connect: {who}");
    Ok(())
}

pub fn isolate(peers: &[String], cli: &Cli) -> Result<()> {
    let peers: Vec<&str> = peers.iter().map(String::as_str).collect();
    Ok(open(cli)?.isolate(&peers)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn serve_hint_includes_the_store_unless_it_is_the_default() {
        let mut cli = Cli {
            store: Some("my store".into()),
            space: None,
            json: false,
            is_default_store: false,
            memory: None,
            personal_store: None,
        };
        assert_eq!(
            cli.hint("--space team serve"),
            "consilience --store 'my store' --space team serve"
        );

        cli.is_default_store = true;
        assert_eq!(cli.hint("serve"), "consilience serve");
    }
}
