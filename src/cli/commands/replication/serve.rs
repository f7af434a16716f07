//! `consilience serve`: a long-running node.
//!
//! Opens the store, starts the network and the optional HTTP server, port mapping and shared-folder
//! sync, then reports peer state changes until a signal arrives.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, IsTerminal, Write};
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::Duration;

use consilience::{
    Config, ErrorKind, ErrorReason, PeerState, PeerStatus, PlacementState, SpaceName, SpacePolicy,
    Store, Withheld, list_spaces,
};
use consilience_memory::home::{RunOptions, ServerOptions};
use consilience_memory::router::open_port;
use consilience_memory::support::store::{default_if, default_if_offline, shared_spaces};
use consilience_memory::support::system::host_name;
use consilience_memory::web::Server;
use serde_json::json;

use super::exchange;
use crate::failure::{Code, Failure, Result};
use crate::node::scope::{Filter, SpaceOptions, report_limits};
use crate::node::{home, mcp_http};
use crate::options::{Cli, ClusterKey, Monitoring};
use crate::ui::output::Stdout;
use crate::ui::signals::on_termination;
use crate::ui::terminal::{say, warn_about_options};

#[derive(clap::Args)]
#[allow(clippy::struct_excessive_bools)] // Each is a command-line flag.
pub struct Serve {
    /// Listen on this address, for example /ip4/0.0.0.0/tcp/4747 [default: all interfaces, on the
    /// port of the previous run, or else 4747 or the next free one]
    #[arg(long, value_name = "ADDRESS")]
    listen: Vec<String>,
    /// Connect to this peer, for example node-1:4747, in addition to those that the store remembers
    #[arg(long, value_name = "ADDRESS")]
    peer: Vec<String>,
    #[command(flatten)]
    key: ClusterKey,
    #[command(flatten)]
    selection: SpaceOptions,
    /// Keep the addresses and the --no-mdns of the last server, unless these options set them. Its
    /// spaces are kept in any case
    #[arg(long)]
    keep_limits: bool,
    /// Forget the saved list of spaces, including that of `join`, and replicate all spaces that are
    /// not paused or dropped
    #[arg(long)]
    lift_limits: bool,
    /// The display name of this node [default: the replica name, or else the host name]
    #[arg(long)]
    name: Option<String>,
    /// A fixed name for this node's place in the cluster. A node that returns with an empty disk
    /// and the same name replaces its predecessor. No two nodes may have the same name
    #[arg(long, value_name = "NAME", env = "CONSILIENCE_REPLICA")]
    replica: Option<String>,
    /// The location of this node, for example a data centre or a home network. In a large cluster,
    /// most traffic stays within a zone. The setting is saved in the store
    #[arg(long)]
    zone: Option<String>,
    /// Disable peer discovery on the local network
    #[arg(long)]
    no_mdns: bool,
    /// Open a port on the router with UPnP, so that machines on other networks can reach this node.
    /// Without the cluster key, they can do nothing but connect
    ///
    /// Some routers support only permanent mappings, which stay open if the process is killed.
    #[arg(long)]
    router: bool,
    /// Also sync through this shared folder, for machines that are never online at the same time
    /// (see `exchange`). The folder gets the same spaces as peers
    ///
    /// Unlike a remote, this folder is not saved, and the health check does not cover it.
    #[arg(long, value_name = "FOLDER", conflicts_with_all = ["replicate", "no_spaces"])]
    exchange: Option<PathBuf>,
    #[arg(long, hide = true)]
    no_gossip: bool,
    #[command(flatten)]
    pub(super) monitoring: Monitoring,
}

impl Serve {
    /// The spaces to replicate. Fails if the options contradict each other or name an invalid
    /// space.
    pub fn filter(&self, cli: &Cli) -> Result<Filter> {
        self.selection.filter(cli)
    }

    pub fn keeps_limits(&self) -> bool {
        self.keep_limits
    }

    /// Warns about the network options, which only the process that has the store open can apply.
    fn warn_about_network_options(&self, cli: &Cli) {
        let has_folder = self.exchange.is_some();
        let options = [
            ("cluster_key", self.key.cluster_key.is_some() && !has_folder),
            ("listen", !self.listen.is_empty()),
            ("peer", !self.peer.is_empty()),
            ("replica", self.replica.is_some()),
            ("zone", self.zone.is_some()),
            ("lift_limits", self.lift_limits),
            ("no_mdns", self.no_mdns),
            ("no_gossip", self.no_gossip),
        ];
        let typed = options
            .into_iter()
            .filter_map(|(id, is_typed)| is_typed.then_some(id));
        let selection = self.selection.option_id(cli).filter(|_| !has_folder);
        let typed = selection.into_iter().chain(typed);
        warn_about_options(typed, "the other process keeps its own network settings");
    }
}

pub fn serve(options: Serve, cli: &Cli) -> Result<()> {
    let filter = options.filter(cli)?;
    let (signal, signals) = channel();
    // Sending fails if the command is already ending.
    on_termination(move || signal.send(()).unwrap_or_default())?;

    let folder = cli.store()?;
    let store = open_or_attach(&options, cli)?;

    let name = options.name.or(options.replica).unwrap_or_else(host_name);
    let key = options.key.cluster_key;
    let sent = |policy: SpacePolicy| match &filter {
        Filter::Only(spaces) => policy.choosing(Some(spaces.clone())),
        Filter::All if options.lift_limits => policy.choosing(None),
        Filter::All => policy,
    };
    home::check_key_file(&store, key.as_deref(), sent, cli)?;
    let mut server = ServerOptions::default();
    server.zone = options.zone;
    server.router = options.router;
    server.keeps_limits = options.keep_limits;
    server.lifts_space_limits = options.lift_limits;
    server.config = Config {
        name: name.clone(),
        listen: options.listen,
        peers: options.peer,
        cluster_key: key.clone(),
        mdns: !options.no_mdns,
        spaces: filter.to_config(),
        no_gossip: options.no_gossip,
    };
    let mut services = RunOptions::default();
    services.server = Some(server);
    services.prepares_search = true;

    // Declared after the store, so these services stop before it is closed.
    let home = home::of(&store, cli)?;
    let memories = home.served_memories();
    let mcp = mcp_http::opener(&store, memories.clone(), cli);
    // Starting the node replaces the saved limits, so whatever an option can make fail goes first.
    let http = options
        .monitoring
        .start(&store, folder, &name, memories.clone(), mcp)?;
    home.run(services)?;
    if !store.is_attached() {
        if options.keep_limits || store.cluster().saved_spaces()?.list().is_some() {
            report_limits(&store)?;
        }
        report_overrides(&store, cli)?;
    }
    let _port = options
        .router
        .then(|| open_port(&store, folder, |message| say!("{message}")))
        .transpose()?;
    let unsaved = options
        .exchange
        .map(|path| exchange::folder(&path, key, cli));
    let _exchange = exchange::start(unsaved, &store, memories, cli)?;

    print_ready(&store, http.as_ref(), cli)?;
    watch(&store, &signals, cli)
}

/// Claims and opens the store. With `--http`, attaches to a process that ignores the claim, and
/// keeps the claim only if this process is going to take over.
fn open_or_attach(options: &Serve, cli: &Cli) -> Result<Store> {
    let folder = cli.store()?;
    let mut exclusive = Store::options().claimed();
    if let Some(name) = &options.replica {
        exclusive = exclusive.replica(name);
    }
    let attached = match exclusive.open(folder) {
        Err(failure) if options.monitoring.http.is_some() => Store::options()
            .attached()
            .open(folder)
            .map_err(|_| failure)?,
        result => return Ok(result?),
    };
    options.warn_about_network_options(cli);

    // Taking over from a program that needs the store for itself would keep it from restarting.
    if attached.allows_takeover() == Ok(true) {
        say!("another process has the store open, so this one only serves HTTP until that exits");
        return Ok(Store::options()
            .claimed()
            .shared()
            .create(false)
            .open(folder)?);
    }
    say!("another process has the store open, so this one only serves HTTP");
    Ok(attached)
}

/// Tells the user where earlier `placement` commands override the list of this node.
fn report_overrides(store: &Store, cli: &Cli) -> Result<()> {
    let saved = store.cluster().saved_spaces()?;
    let listed: Option<BTreeSet<_>> = saved.list().map(BTreeSet::from_iter);
    let mut added = Vec::new();
    let mut excluded = Vec::new();
    for placement in default_if_offline(store.cluster().placement())? {
        let is_replicated = placement.state == PlacementState::Replicated;
        let is_listed = listed
            .as_ref()
            .is_none_or(|listed| listed.contains(&placement.space));
        match (is_listed, is_replicated) {
            (false, true) => added.push(placement.space),
            (true, false) => excluded.push(placement.space),
            _ => {}
        }
    }

    if !added.is_empty() {
        let added = list_spaces(added);
        say!("replicating the spaces from `placement add`: {added}");
    }
    if !excluded.is_empty() {
        let excluded = list_spaces(excluded);
        let add = cli.hint("placement add SPACE");
        say!("left out, paused or dropped, and not replicated until you run `{add}`: {excluded}");
    }
    Ok(())
}

/// Prints the addresses at which the store is served. Scripts wait for this line as a readiness
/// signal.
fn print_ready(store: &Store, http: Option<&Server>, cli: &Cli) -> Result<()> {
    let folder = cli.store()?;
    // If another process has the store open, it may not have started the network.
    let ready = json!({
        "peer_id": default_if(ErrorKind::NotConnected, store.cluster().peer_id().map(Some))?,
        "listen": default_if(ErrorKind::NotConnected, store.cluster().addresses())?,
        "store": folder,
        "control": folder.join("control.sock"),
        "http": http.map(Server::url),
    });
    if cli.json || !io::stdout().is_terminal() {
        return cli.line(&ready, &ready);
    }

    let address = ready["listen"][0].as_str().unwrap_or("-");
    let folder = folder.display();
    writeln!(Stdout, "serving {folder} at {address}")?;
    writeln!(
        Stdout,
        "to add a machine: consilience --store {folder} invite"
    )?;
    if let Some(server) = http {
        writeln!(Stdout, "cluster status: {}", server.cluster_url())?;
        writeln!(Stdout, "view and edit memories: {}", server.memories_url())?;
        if let Some(instructions) = mcp_http::instructions(server) {
            writeln!(Stdout, "{instructions}")?;
        }
    }
    Ok(())
}

/// Reports peer state changes and unsynced spaces until a signal arrives or the store fails.
fn watch(store: &Store, signals: &Receiver<()>, cli: &Cli) -> Result<()> {
    let mut last_states = BTreeMap::new();
    let mut unsynced = UnsyncedSpaces::default();
    while signals.recv_timeout(Duration::from_secs(1)) == Err(RecvTimeoutError::Timeout) {
        // Either call doubles as a liveness check: it fails if the network or writer thread has
        // exited. A timeout is tolerated, because a slow disk can delay the reply.
        let is_interactive = io::stderr().is_terminal();
        let peers = if is_interactive {
            store.cluster().peers()
        } else {
            store.cluster().peer_id().map(|_| Vec::new())
        };
        match default_if(ErrorKind::NotConnected, peers) {
            Err(error) if error.kind() == ErrorKind::Timeout => {}
            Err(error) if error.reason() == Some(ErrorReason::ProcessDisconnected) => {
                let why = "the process that had the store open has exited. This one does not take \
                           over, so that the other can be restarted";
                return Err(Failure::new(Code::Locked, why));
            }
            peers => print_changes(&peers?, &mut last_states),
        }

        // The options apply once this process has taken the store over.
        if !store.is_attached() {
            unsynced.report(store, cli)?;
        }
    }
    Ok(())
}

/// Reports, once each, the spaces that the list of a node keeps from being replicated.
#[derive(Default)]
struct UnsyncedSpaces {
    /// The spaces that were unsynced at the previous check. `placement add` creates a space just
    /// before it replicates it, so a space is reported only when two checks in a row find it.
    previous: BTreeSet<SpaceName>,
    reported: BTreeSet<SpaceName>,
}

impl UnsyncedSpaces {
    fn report(&mut self, store: &Store, cli: &Cli) -> Result<()> {
        let Some(replicated) = default_if_offline(store.cluster().space_filter())? else {
            return Ok(());
        };
        let mut unsynced = BTreeSet::from_iter(shared_spaces(store)?);
        for space in replicated.iter().chain(&self.reported) {
            unsynced.remove(space);
        }

        let mut new = Vec::from_iter(&unsynced & &self.previous);
        if !new.is_empty() {
            let policy = store.cluster().space_policy()?;
            self.reported.extend(new.iter().cloned());
            new.retain(|space| policy.withholds(space) != Some(Withheld::Paused));
        }

        let add = cli.hint("placement add SPACE");
        match &new[..] {
            [] => {}
            [space] => say!(
                "the space \"{space}\" is not replicated: this node is limited to other spaces. To \
                 share it, run `{add}`"
            ),
            spaces => say!(
                "these spaces are not replicated, because this node is limited to others: {}. \
                 To share one, run `{add}`",
                list_spaces(spaces)
            ),
        }
        self.previous = unsynced;
        Ok(())
    }
}

/// Prints a line for each peer whose state differs from its entry in `last_states`.
fn print_changes(peers: &[PeerStatus], last_states: &mut BTreeMap<String, String>) {
    for peer in peers.iter().filter(|peer| !peer.through_others) {
        let state = peer.state.to_string();
        if peer.state != PeerState::Connecting && last_states.get(&peer.id) != Some(&state) {
            say!("{peer}: {state}");
            last_states.insert(peer.id.clone(), state);
        }
    }
}
