//! Commands about other nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::{self, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, SystemTime};

use consilience::exchange::{Exchanger, adopt_key};
use consilience::{Admission, Config, Decision, ErrorKind, PeerState, PeerStatus, Store};
use serde_json::{Value, json};

use super::arguments::ClusterKey;
use super::http::Monitoring;
use super::output::{Stdout, bytes};
use super::router::{address_file, is_private, open_port};
use super::signals::on_end;
use super::since;
use super::source::{
    OTHER_PROCESS, Source, is_emptied, open, open_or_create, retry, say_what_stays, shared_spaces,
};
use super::{Cli, Code, Context, Failure, Result, ensure, input};

/// How long `join` waits for the patterns of the others.
const FIRST_SYNC: Duration = Duration::from_secs(60);
/// The longest ticket that is read from stdin, in bytes.
const TICKET_MAX: u64 = 16 * 1024;

#[derive(clap::Args)]
pub struct Serve {
    /// Listen on this address, for example /ip4/0.0.0.0/tcp/4747 [default: all interfaces, port 4747
    /// or the next free one]
    #[arg(long, value_name = "ADDRESS")]
    listen: Vec<String>,
    /// Connect to this peer, in addition to those that the store remembers
    #[arg(long, value_name = "ADDRESS")]
    peer: Vec<String>,
    #[command(flatten)]
    key: ClusterKey,
    /// The name of this node, for people [default: the host name]
    #[arg(long)]
    name: Option<String>,
    /// Where this node is, for example a data centre or a home network. In a large cluster, most traffic stays within a
    /// zone. The store remembers it
    #[arg(long)]
    zone: Option<String>,
    /// Do not look for peers on the local network
    #[arg(long)]
    no_mdns: bool,
    /// Ask the router to let machines in other networks reach this one (UPnP). Only those with the cluster key can do
    /// more than connect
    #[arg(long)]
    router: bool,
    /// Also sync through this shared folder, with machines that are never on at the same time: see `exchange`
    #[arg(long, value_name = "FOLDER")]
    exchange: Option<PathBuf>,
    #[arg(long, hide = true)]
    no_gossip: bool,
    #[command(flatten)]
    monitoring: Monitoring,
}

pub fn serve(options: Serve, cli: &Cli) -> Result<()> {
    let (signal, signals) = channel();
    // Sending fails if the command is already ending.
    on_end(move || signal.send(()).unwrap_or_default())?;
    let folder = cli.store()?.to_owned();
    let store = match retry(OTHER_PROCESS, ErrorKind::Locked, || Store::open(&folder)) {
        Err(failure) if options.monitoring.is_on() => {
            let store = Store::attach(&folder).map_err(|_| failure)?;
            say!("another process has the store open, so this one only serves HTTP");
            store
        }
        store => store?,
    };
    let name = options.name.unwrap_or_else(host_name);
    let key = options.key.cluster_key.clone();
    let config = Config {
        name: name.clone(),
        listen: options.listen,
        peers: options.peer,
        cluster_key: options.key.cluster_key,
        mdns: !options.no_mdns,
        spaces: cli.space.clone().map(|space| vec![space]),
        no_gossip: options.no_gossip,
    };
    if !store.is_attached() {
        store.connect(config)?;
        options.zone.map_or(Ok(()), |zone| store.set_zone(zone))?;
    }
    // Stops before the store is closed.
    let http = options.monitoring.start(&store, &folder, &name)?;
    let _port = options.router.then(|| open_port(&store, &folder)).transpose()?;
    let start = |folder: PathBuf| {
        let exchanger = Exchanger::new(&store, &folder, key.as_deref(), cli.space.clone())?;
        exchanger.start(|problem| say!("{problem}"))
    };
    let _exchange = options.exchange.map(start).transpose()?;
    let ready = json!({
        "peer_id": if_connected(store.peer_id().map(Some))?,
        "listen": if_connected(store.addresses())?,
        "store": folder,
        "control": folder.join("control.sock"),
        "http": http.as_ref().map(|server| &server.url),
    });
    if io::stdout().is_terminal() && !cli.json {
        let (address, folder) = (ready["listen"][0].as_str().unwrap_or("-"), folder.display());
        writeln!(Stdout, "serving {folder} at {address}")?;
        writeln!(Stdout, "to add a machine: consilience --store {folder} invite")?;
        if let Some(server) = &http {
            writeln!(Stdout, "to see the cluster: {}", server.url)?;
            writeln!(Stdout, "to see and change what is remembered: {}", server.memories)?;
        }
    } else {
        writeln!(Stdout, "{ready}")?;
    }
    let (mut known, mut unsynced) = (BTreeMap::new(), BTreeSet::new());
    loop {
        match signals.recv_timeout(Duration::from_secs(1)) {
            Err(RecvTimeoutError::Timeout) => {}
            _ => return Ok(()),
        }
        // Fails if the thread of the network or the one that writes has ended. On a slow disk, the
        // answer can be late.
        let is_watched = io::stderr().is_terminal();
        let peers = if is_watched { store.peers() } else { store.peer_id().map(|_| Vec::new()) };
        match if_connected(peers) {
            Err(error) if error.kind() == ErrorKind::Timeout => {}
            peers => print_changes(&peers?, &mut known),
        }
        if let Some(only) = &cli.space {
            for space in shared_spaces(&store)? {
                if space != **only && unsynced.insert(space.clone()) {
                    say!(
                        "the space \"{space}\" stays on this node: `serve --space {only}` syncs only that one"
                    );
                }
            }
        }
    }
}

/// Prints a line when the state of a peer changes. `known` has the last one of each.
fn print_changes(peers: &[PeerStatus], known: &mut BTreeMap<String, String>) {
    for peer in peers.iter().filter(|peer| !peer.through_others) {
        let state = peer.state.to_string();
        if peer.state != PeerState::Connecting && known.get(&peer.id) != Some(&state) {
            say!("{peer}: {state}");
            known.insert(peer.id.clone(), state);
        }
    }
}

/// Nothing, if the process that has the store open does not connect it.
fn if_connected<T: Default>(
    result: std::result::Result<T, consilience::Error>,
) -> std::result::Result<T, consilience::Error> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotConnected => Ok(T::default()),
        result => result,
    }
}

/// What this machine is called.
pub fn host_name() -> String {
    let name = fs::read_to_string("/etc/hostname").unwrap_or_default();
    name.trim().into()
}

/// Connects a store to its cluster, if no other process does that.
fn connect(store: Store, cluster_key: Option<PathBuf>) -> Result<Store> {
    if !store.is_attached() {
        store.connect(Config { cluster_key, name: host_name(), ..Config::default() })?;
    } else if cluster_key.is_some() {
        let why = "--cluster-key has no effect, because another process has the store open";
        return Err(Failure::new(Code::Usage, why));
    }
    Ok(store)
}

pub fn invite(address: &[String], rotate: bool, key: ClusterKey, cli: &Cli) -> Result<()> {
    let store = connect(open(cli)?, key.cluster_key)?;
    let router = fs::read_to_string(address_file(cli.store()?)).ok();
    let mut all = address.to_vec();
    if let Some(router) = router.clone().filter(|_| address.is_empty()) {
        all.push(router);
        all.extend(store.addresses()?.into_iter().filter(|address| !is_local(address)));
    }
    let addresses: Vec<&str> = all.iter().map(String::as_str).collect();
    if rotate {
        // If an address is wrong, this fails before anything has changed.
        store.invite(&addresses)?;
        store.rotate_key()?;
    }
    let ticket = store.invite(&addresses)?;
    cli.line(&json!({ "ticket": ticket }), &ticket)?;
    say!("the ticket contains the cluster key: send it like a password");
    if rotate {
        say!("all other nodes have to join again, with `join --replace`");
    }
    // An assistant connects its memory only with the first ticket.
    let own = store.addresses()?;
    let is_near = |address: &String| {
        let ip = address.split('/').nth(2).and_then(|ip| ip.parse().ok());
        is_local(address) || address.starts_with("/ip6/f") || ip.is_some_and(is_private)
    };
    if address.is_empty() && own.iter().all(|address| is_local(address)) {
        say!(
            "other machines cannot use this ticket, because this store listens only for this one: \
             connect the machine to a network, check `serve --listen`, or name an address with \
             --address"
        );
    } else if address.is_empty() && router.is_none() && own.iter().all(is_near) {
        say!(
            "only machines in the same network can use this ticket. For others, run `serve --router` first"
        );
    }
    if !store.is_attached() {
        say!("run `consilience serve` now, so that other machines can join");
    }
    Ok(())
}

/// Whether only this machine can reach the address. Docker gives every machine the last one.
fn is_local(address: &str) -> bool {
    ["/ip4/127.", "/ip6/::1/", "/ip6/fe80:", "/ip4/172.17.0.1/"]
        .iter()
        .any(|start| address.starts_with(start))
}

pub fn join(mut ticket: String, replace: bool, key: ClusterKey, cli: &Cli) -> Result<()> {
    if ticket == "-" {
        ticket = input::read_text(Path::new("-"), TICKET_MAX)?;
    }
    let store = connect(open_or_create(cli)?, key.cluster_key)?;
    let joined = if replace { store.leave_and_join(ticket)? } else { store.join(ticket)? };
    let row = json!({ "peer_id": joined.peer, "address": joined.address });
    cli.block("peer_id=connected_to address=at", &row)?;
    if !store.is_attached() {
        // Otherwise the store would be empty until the other machine is on again.
        match store.wait_in_sync(FIRST_SYNC) {
            Ok(()) => say!(
                "both have the same patterns. To stay in sync, run an assistant or `consilience serve`"
            ),
            Err(error) => {
                say!("not all patterns are here yet: {error}. Run `consilience serve` to go on");
            }
        }
    }
    Ok(())
}

pub fn status(source: &Source, cli: &Cli) -> Result<()> {
    let store = source.open(cli)?;
    let status = store.status()?;
    let peers = store.peers();
    let is_connected = peers.is_ok();
    let peers = peers.unwrap_or_default();
    // As far as this node knows.
    let own = (store.peer_id().unwrap_or_default(), Decision::Revoked);
    let is_revoked = store.decisions().is_ok_and(|all| all.contains(&own));
    let spaces: Vec<Value> = status
        .spaces
        .iter()
        .filter(|space| cli.json || !is_emptied(space))
        .map(|space| {
            json!({
                "space": space.name,
                "patterns": space.patterns,
                "events": space.events,
                "lost": space.lost,
                "forks": space.forks,
                "replicated": !space.name.is_local(),
                "root": space.root.to_string(),
            })
        })
        .collect();
    if cli.json {
        let status = json!({
            "store": status.folder,
            "replica": status.replica,
            "read_only": status.is_read_only,
            "log_bytes": status.log_bytes,
            "write_failure": status.write_failure,
            "connected": is_connected,
            "revoked": is_revoked,
            "spaces": spaces,
            "peers": peers.iter().map(peer_row).collect::<Vec<_>>(),
        });
        writeln!(Stdout, "{status}")?;
        return Ok(());
    }
    let is_on_disk = status.folder.is_some();
    if let Some(folder) = status.folder {
        let access = if status.is_read_only { ", can only be read" } else { "" };
        writeln!(Stdout, "store {}, {}{access}\n", folder.display(), bytes(status.log_bytes))?;
    }
    if let Some(failure) = status.write_failure {
        say!("the last write has failed: {failure}");
    }
    let is_empty = spaces.is_empty();
    cli.rows("space patterns lost root", spaces)?;
    say_what_stays(&store)?;
    if is_empty {
        writeln!(Stdout, "no patterns yet: `consilience observe` adds one")?;
    }
    writeln!(Stdout)?;
    let hint = match (is_connected, store.is_attached(), is_on_disk) {
        (true, ..) => "no peers yet: `consilience invite` prints a ticket for another machine",
        (_, true, _) => "not connected: the process that has the store open does not sync it",
        (.., true) => "not connected: `consilience serve` keeps the store in sync with its peers",
        _ => "",
    };
    if !peers.is_empty() {
        show_peers(peers, cli)?;
    } else if !hint.is_empty() {
        writeln!(Stdout, "{hint}")?;
    }
    if is_revoked {
        say!(
            "this node has been revoked, so its peers refuse it: run `consilience admit {}` on one of them",
            own.0
        );
    }
    Ok(())
}

pub fn peers(cli: &Cli) -> Result<()> {
    show_peers(open(cli)?.peers()?, cli)
}

/// A peer for programs.
fn peer_row(peer: &PeerStatus) -> Value {
    serde_json::from_str(&peer.to_json()).expect("this is JSON")
}

fn show_peers(mut peers: Vec<PeerStatus>, cli: &Cli) -> Result<()> {
    peers.sort_by(|a, b| a.name.cmp(&b.name));
    let row = |peer: &PeerStatus| {
        let mut row = peer_row(peer);
        if !cli.json {
            row["name"] = json!(peer.to_string());
            row["sent_bytes"] = json!(bytes(peer.traffic.sent));
            row["received_bytes"] = json!(bytes(peer.traffic.received));
            let mut state = match peer.state {
                PeerState::Behind { events: 1 } => "behind by 1 event".into(),
                PeerState::Behind { events } => format!("behind by {events} events"),
                PeerState::Unreachable { since: Some(since) } => {
                    format!("unreachable for {} s", since.elapsed().unwrap_or_default().as_secs())
                }
                // The spaces of nodes that do not have the same ones cannot be compared.
                PeerState::Connecting if peer.through_others => "alive".into(),
                state => state.to_string(),
            };
            if peer.through_others {
                let seconds = peer.seconds_since_contact().unwrap_or_default();
                state = format!("{state} {seconds} s ago");
            }
            row["state"] = json!(state);
        }
        row
    };
    let zone = if peers.iter().any(|peer| !peer.zone.is_empty()) { " zone" } else { "" };
    let fields = format!("name=peer{zone} state address sent_bytes=sent received_bytes=received");
    cli.rows(&fields, peers.iter().map(row))?;
    for peer in peers {
        if let Some(failure) = peer.failure.as_ref().filter(|_| !cli.json) {
            say!("{peer}: {failure}");
        }
    }
    Ok(())
}

pub fn wait(timeout: u64, cli: &Cli) -> Result<()> {
    let (folder, timeout) = (cli.store()?, Duration::from_secs(timeout));
    // `serve` may only just have started.
    let limit = OTHER_PROCESS.min(timeout);
    let served = retry(limit, ErrorKind::NotFound, || Store::attach(folder));
    let why = "the store is not being served: run `consilience serve`";
    let served = served.map_err(|failure| match failure.code {
        Code::Negative => Failure::new(Code::Unreachable, why),
        _ => failure,
    })?;
    retry(limit, ErrorKind::NotConnected, || served.wait_in_sync(timeout))?;
    say_what_stays(&served)?;
    Ok(())
}

pub fn sync(address: String, timeout: u64, key: ClusterKey, cli: &Cli) -> Result<()> {
    let store = connect(open_or_create(cli)?, key.cluster_key)?;
    let synced = store.sync_with(address, Duration::from_secs(timeout))?;
    let row = json!({
        "peer_id": synced.peer,
        "sent_bytes": synced.traffic.sent,
        "received_bytes": synced.traffic.received,
        "up_to_date": synced.is_up_to_date,
    });
    let fields = "peer_id=peer sent_bytes=bytes_sent received_bytes=bytes_received up_to_date";
    cli.block(fields, &row)?;
    say_what_stays(&store)?;
    ensure(synced.is_up_to_date, "")
}

/// Syncs through a folder that machines share in some other way.
pub fn exchange(folder: &Path, cluster_key: Option<&Path>, cli: &Cli) -> Result<()> {
    // Before a store is created.
    fs::read_dir(folder).context(folder.display())?;
    let store = open_or_create(cli)?;
    if let Some(key) = cluster_key {
        adopt_key(cli.store()?, key)?;
    }
    let done = Exchanger::new(&store, folder, cluster_key, cli.space.clone())?.run()?;
    let row = json!({
        "received_changes": done.received,
        "written_changes": done.written,
        "files": done.files,
        "bytes": done.bytes,
        "size": bytes(done.bytes),
        "problems": done.problems,
    });
    let fields = "received_changes=changes_received written_changes=changes_written files=files_in_the_folder size";
    cli.block(fields, &row)?;
    done.problems.iter().for_each(|problem| say!("{problem}"));
    Ok(())
}

/// The ids of all these peers. Fails before anything has changed.
fn find(store: &Store, peers: Vec<String>) -> Result<Vec<String>> {
    peers.into_iter().map(|peer| Ok(store.find_peer(peer)?)).collect()
}

pub fn admit(peers: Vec<String>, admission: Option<String>, cli: &Cli) -> Result<()> {
    let store = connect(open(cli)?, None)?;
    find(&store, peers)?.into_iter().try_for_each(|peer| store.admit(peer))?;
    if let Some(admission) = admission {
        let is_listed = admission == "listed";
        store.set_admission(if is_listed { Admission::Listed } else { Admission::Open })?;
    }
    members(&store, cli)
}

pub fn revoke(peers: Vec<String>, cli: &Cli) -> Result<()> {
    let store = connect(open(cli)?, None)?;
    find(&store, peers)?.into_iter().try_for_each(|peer| store.revoke(peer))?;
    members(&store, cli)?;
    if !store.is_attached() {
        say!("run `consilience serve` now, so that the other nodes refuse them too");
    }
    say!(
        "someone who has the cluster key can return under another id: to exclude a machine for certain, \
         replace the key with `consilience invite --rotate`"
    );
    Ok(())
}

pub fn forget(peers: Vec<String>, cli: &Cli) -> Result<()> {
    let store = connect(open(cli)?, None)?;
    let forget = |peer| ensure(store.forget(&peer)?, format!("no peer {peer}"));
    find(&store, peers)?.into_iter().try_for_each(forget)
}

pub fn leave(cli: &Cli) -> Result<()> {
    let store = connect(open(cli)?, None)?;
    store.leave()?;
    say!(
        "this store has no peers any more, and keeps its patterns. The others still list it: run \
         `consilience forget` there"
    );
    Ok(())
}

pub fn separate(since: Option<SystemTime>, starts: bool, cli: &Cli) -> Result<()> {
    if since.is_some_and(|since| since > SystemTime::now()) {
        return Err(Failure::new(Code::Usage, "--since is in the future"));
    }
    let store = open(cli)?;
    if starts {
        let starts = store.starts()?.into_iter().filter_map(since::text);
        return cli.rows("started", starts.map(|start| json!({ "started": start })));
    }
    let peer = since.map_or_else(|| store.separate(), |since| store.separate_since(since))?;
    cli.block("peer_id=new_peer_id", &json!({ "peer_id": peer }))?;
    if peer.is_empty() {
        say!("this store is a node of its own now. It gets a peer id when it is connected");
    }
    Ok(())
}

fn members(store: &Store, cli: &Cli) -> Result<()> {
    let decisions = store.decisions()?;
    let rows =
        decisions.iter().map(|(peer, decision)| json!({ "peer_id": peer, "decision": decision }));
    cli.rows("peer_id=peer decision", rows)?;
    if decisions.is_empty() {
        say!("no peer has been admitted or revoked by its id");
    }
    let who = match store.admission()? {
        Admission::Open => "all peers with the cluster key, except revoked ones",
        Admission::Listed => "only admitted peers",
    };
    say!("who may connect: {who}");
    Ok(())
}

pub fn isolate(peers: &[String], cli: &Cli) -> Result<()> {
    let peers: Vec<&str> = peers.iter().map(String::as_str).collect();
    Ok(open(cli)?.isolate(&peers)?)
}
