//! Commands that form a cluster, sync with it and manage its membership.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use consilience::exchange::{Exchanged, Exchanger, adopt_key};
use consilience::{
    Admission, Config, Decision, ErrorKind, PeerId, PlacementState, SavedSpaces, Store,
};
use consilience_memory::remotes::{Remote, Remotes};
use consilience_memory::router::create_ticket;
use consilience_memory::sharing::PERSONAL;
use consilience_memory::support::store::CLUSTER_KEY_FILE;
use consilience_memory::support::system::host_name;
use consilience_memory::support::text::bytes;
use consilience_memory::support::time;
use itertools::Itertools;
use serde_json::json;

use crate::commands::team;
use crate::failure::{Code, Context, Failure, Result, ensure, require};
use crate::node::scope::{self, Filter, Scope, Selection, saved_spaces};
use crate::node::{remotes, ticket};
use crate::options::{Cli, ClusterKey};
use crate::stores::shared;
use crate::stores::source::{
    OTHER_PROCESS_TIMEOUT, open, open_or_create, report_local_spaces, retry,
};
use crate::ui::output::Stdout;
use crate::ui::terminal::{Streams, confirm_if_interactive, say, warn_about_options};

/// Maximum number of bytes read from a key file. A key has 64 hexadecimal digits.
const KEY_FILE_MAX: u64 = 1024;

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
pub fn connect(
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
    let scope = Scope::new(&store, filter, &saved_spaces(&store)?)?;
    if running.is_some() {
        refuse_other_spaces(selection, &requested, filter, &scope, cli)?;
    }

    if rotate {
        // Files under the old key are never read after the rotation.
        remotes::sync(&remotes::all(&store, cli)?, Some(PERSONAL))?;
    }

    let store = connect_without_spaces(store, key.cluster_key)?;
    let mut ticket = create_ticket(&store, cli.store()?, address)?;
    // The first ticket has validated the addresses.
    if rotate {
        store.cluster().rotate_key()?;
        ticket = create_ticket(&store, cli.store()?, address)?;
    }
    // Remotes use the store's own key.
    if store.cluster().has_key_of(&ticket)? {
        ticket = remotes::add_to_ticket(ticket, &remotes::all(&store, cli)?, PERSONAL)?;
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

    if address.is_empty() && ticket.remote().is_none() {
        ticket::warn_about_reach(&store, cli.store()?)?;
    }
    if !store.is_attached() && ticket.remote().is_none() {
        say!(
            "run `{}` now, so that other machines can join",
            cli.hint(&serve)
        );
    }

    if !remotes::all(&store, cli)?.of_memory(PERSONAL)?.is_empty() {
        // The node of this command replicates no spaces, which would also limit the remotes.
        store.close();
        remotes::sync(&remotes::all(&open(cli)?, cli)?, None)?;
    }
    Ok(())
}

/// Fails if an option was given that only applies to a personal cluster.
pub fn refuse_for_shared_memory(selection: &Selection, key: &ClusterKey, cli: &Cli) -> Result<()> {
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

pub fn exchange(options: &Exchange, cli: &Cli) -> Result<()> {
    let folder = &options.folder;
    let cluster_key = options.key.as_deref();
    // Check the directory first, so that a wrong path does not create a store.
    fs::read_dir(folder).context(folder.display())?;
    let store = open_or_create(cli)?;
    if let Some(key) = cluster_key {
        if is_key_of_other_cluster(key, cli.store()?) {
            let filter = Filter::from_option(cli.space.as_deref())?;
            let mut saved = SavedSpaces::default();
            if cli.space.is_none() {
                saved = store.cluster().saved_spaces()?;
                // A pause does not apply to an exchange.
                saved.paused.clear();
            }
            let scope = Scope::new(&store, &filter, &saved)?;
            scope.confirm_upload(options.yes)?;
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
    change_cluster(&store, cli, |remotes| {
        remotes.change_cluster(None, || Ok(store.cluster().leave()?))
    })?;
    if saved_spaces(&store)?.chosen.is_some() {
        store.cluster().choose_spaces(None)?;
        say!("the store is no longer limited to the spaces that `join` had saved");
    }
    let hint = "The other nodes still list it: run `consilience forget` on them";
    say!("left the cluster and kept the local patterns. {hint}");
    for name in attached {
        let leave = cli.hint_for_memory(&name, "leave");
        say!("the shared memory \"{name}\" is still attached. To leave it too, run `{leave}`");
    }
    Ok(())
}

/// Runs `change`, which moves the store to another cluster, and names the remotes that stay behind.
pub fn change_cluster<T>(
    store: &Store,
    cli: &Cli,
    change: impl FnOnce(&Remotes) -> consilience_memory::Result<T>,
) -> Result<T> {
    let remotes = remotes::all(store, cli)?;
    let before = remotes.of_memory(PERSONAL)?;
    let result = change(&remotes)?;
    for Remote { location, .. } in before {
        if remotes.find(PERSONAL, &location)?.is_none() {
            say!("this machine no longer syncs with {location}, which stays with the old cluster");
        }
    }
    Ok(result)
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
