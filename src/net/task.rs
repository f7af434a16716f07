//! The task that owns all connections. It waits for nothing but the next event.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::mpsc::SyncSender;
use std::time::{Duration, Instant, SystemTime};

use futures::StreamExt;
use libp2p::gossipsub::{self, TopicHash};
use libp2p::swarm::{ConnectionId, SwarmEvent};
use libp2p::{Multiaddr, PeerId, Swarm, identify, mdns};
use libp2p_stream::IncomingStreams;
use tokio::sync::mpsc::{self, UnboundedReceiver, WeakUnboundedSender};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, timeout};

use super::addresses;
use super::channel::Shared;
use super::cluster::Cluster;
use super::copies::{self, Copies, Leaving};
use super::dial::{Dialing, Redial, innermost};
use super::erase::Erasures;
use super::files::{Files, Saved, SavedPeer};
use super::gate::Rules;
use super::gossip::Gossip;
use super::members::Members;
use super::meter::Meter;
use super::peer::{Connection, Link, Peer};
use super::protocol::schedule::{Schedule, back_off};
use super::swarm::{self, Behaviour, BehaviourEvent, Keys};
use super::sync::{self, PROTOCOLS};
use super::{Settings, cannot_start};
use crate::engine::{Error, Writer};
use crate::model::SpaceName;

const TICK: Duration = Duration::from_millis(100);
/// After this many ticks, peers learn about each other, operators about their progress, and changes are saved
/// that no caller waits for.
const REPORT_TICKS: u32 = 10;
/// After this many ticks, spaces are created that could not be created before, and the gossip messages
/// of each peer are counted again: 10 s, as long as gossipsub remembers them.
const COUNT_TICKS: u32 = 100;
/// Reports of stream tasks that wait for this task. Longest: a list of spaces, 256 KiB.
const REPORTS_MAX: usize = 64;
/// Messages about other nodes that wait for a pull from the same peer.
const NOTES_MAX: usize = 64;
/// Peers that are remembered. When there are more, those that cannot be reached are forgotten.
const PEERS_MAX: usize = 512;
/// Addresses of routers at which peers have seen this node: one for IPv4 and one for IPv6.
const OBSERVED_MAX: usize = 2;
/// libp2p looks for nodes from each address of the machine, and each time it also answers itself at all of them.
/// With 100 addresses, that takes 5 % of a core, and with 400 all of it.
const DISCOVERY_MAX: usize = 100;
/// Starting to listen and disconnecting take a few milliseconds, if nothing is wrong.
const START: Duration = Duration::from_secs(5);
const STOP: Duration = Duration::from_secs(2);
/// After the first address, the others are reported within microseconds.
const FURTHER: Duration = Duration::from_millis(20);
/// A connected peer announces its gossip topics within this time. libp2p does not repeat lost ones.
const SUBSCRIBE: Duration = Duration::from_secs(4);
/// In a large cluster, a peer that closes a connection within this time probably has enough of them.
const SHORT: Duration = Duration::from_secs(60);
/// libp2p reports 10 times in each second that it cannot accept connections. The log says so once in this time.
const NOT_ACCEPTING: Duration = Duration::from_secs(60);
/// How long a peer is refused after malformed data, the first time and at most.
const COOLDOWN: Duration = Duration::from_secs(10);
const COOLDOWN_MAX: Duration = Duration::from_secs(3600);

/// What another thread asks the task to do.
pub type Command = Box<dyn FnOnce(&mut Task) + Send>;
/// For commands that the task gives itself.
pub type OwnCommands = WeakUnboundedSender<Command>;
/// What follows when a result is known.
pub type Then<T> = Box<dyn FnOnce(&mut Task, T) + Send>;
/// Where the answer goes. The caller may have stopped waiting.
pub type Reply<T> = SyncSender<Result<T, Error>>;

/// Continues in the task.
pub fn in_task(commands: &OwnCommands, command: impl FnOnce(&mut Task) + Send + 'static) {
    // Without a sender, the node is stopping.
    if let Some(commands) = commands.upgrade() {
        drop(commands.send(Box::new(command)));
    }
}

/// The state of the node. Most other files add methods.
pub struct Task {
    pub settings: Settings,
    pub swarm: Swarm<Behaviour>,
    pub files: Files,
    pub keys: watch::Sender<Keys>,
    pub shared: Shared,
    pub peers: BTreeMap<PeerId, Peer>,
    /// Stands for all nodes that are not among the peers.
    pub stranger: Peer,
    pub members: Members,
    pub dialing: Dialing,
    pub spaces: BTreeSet<SpaceName>,
    pub topics: BTreeMap<TopicHash, SpaceName>,
    pub schedule: Schedule,
    pub gossip: Gossip,
    /// The writer thread has copies while it creates spaces of peers.
    pub creating: Arc<()>,
    /// When the log last said that connections cannot be accepted.
    not_accepting: Option<Instant>,
    pub cluster: Cluster,
    pub copies: Copies,
    pub erasures: Erasures,
    /// What runs beside this task. Aborted when it ends.
    spawned: JoinSet<()>,
    meter: Meter,
    reports: mpsc::Receiver<Command>,
    ticks: u32,
    pub must_save: bool,
    /// The last attempt has failed, for example because the disk is full.
    has_failed_to_save: bool,
}

impl Task {
    /// Starts to listen. Must run inside a tokio runtime.
    pub async fn start(
        writer: Writer,
        files: Files,
        settings: Settings,
        commands: OwnCommands,
    ) -> Result<Self, Error> {
        let keys = watch::Sender::new(Keys { current: files.cluster_key()?, joining: None });
        let Saved { port, admission, peers, zone, forgotten } = files.saved()?;
        let members = Members::new(&keys.borrow().current, &peers, &writer);
        let rules = Rules { admission, decisions: members.decisions(), ..Rules::default() };
        let (identity, meter) = (files.identity()?, Meter::default());
        let (reporter, reports) = mpsc::channel(REPORTS_MAX);
        let shared = Shared::new(writer, commands, reporter);
        let (key, to_task) = (keys.subscribe(), shared.commands.clone());
        let swarm = swarm::build(&settings, identity, key, rules, meter.clone(), to_task)?;
        let peer = |SavedPeer { id, name, addresses, last_contact, replica, .. }| {
            (id, Peer { name, addresses, last_contact, replica, ..Peer::default() })
        };
        let addresses = settings.peers.iter().map(|a| (a.clone(), Redial::default())).collect();
        let mut task = Self {
            swarm,
            files,
            keys,
            copies: Copies::new(shared.clone()),
            shared,
            peers: peers.into_iter().map(peer).collect(),
            stranger: Peer::default(),
            members,
            dialing: Dialing { addresses, port, ..Dialing::default() },
            spaces: BTreeSet::new(),
            topics: BTreeMap::new(),
            schedule: Schedule::default(),
            gossip: Gossip::default(),
            creating: Arc::default(),
            not_accepting: None,
            cluster: Cluster::new(zone, settings.spaces.as_deref()),
            erasures: Erasures::default(),
            spawned: JoinSet::new(),
            meter,
            reports,
            ticks: 0,
            must_save: false,
            has_failed_to_save: false,
            settings,
        };
        // The writer may live longer than the network.
        let outbox = Arc::downgrade(&task.gossip.outbox);
        task.shared.writer.on_commit(move |commit| {
            if let Some(outbox) = outbox.upgrade() {
                outbox.add(&commit);
            }
        });
        task.cluster.remember_forgotten(&forgotten);
        task.accept_streams()?;
        task.open_members();
        task.shared.writer.restate_hidden();
        task.refresh_spaces();
        task.count_events();
        task.listen().await?;
        Ok(task)
    }

    pub fn spawn(&mut self, future: impl Future<Output = ()> + Send + 'static) {
        self.spawned.spawn(future);
    }

    fn accept_streams(&mut self) -> Result<(), Error> {
        let mut control = self.swarm.behaviour().streams.new_control();
        for (protocol, format) in PROTOCOLS {
            let incoming = control.accept(protocol).map_err(cannot_start)?;
            self.spawn(accept(incoming, self.shared.clone(), format));
        }
        let incoming = control.accept(copies::PROTOCOL).map_err(cannot_start)?;
        self.spawn(copies::accept(incoming, self.shared.commands.clone()));
        Ok(())
    }

    async fn listen(&mut self) -> Result<(), Error> {
        for address in addresses::to_listen(&self.settings.listen, self.dialing.port)? {
            let result = self.swarm.listen_on(address.clone());
            result.map_err(|error| addresses::cannot_listen(&address, &innermost(&error)))?;
        }
        // There is one event for each interface. Tickets need all of them.
        let mut limit = START;
        while let Ok(event) = timeout(limit, self.swarm.select_next_some()).await {
            self.on_swarm_event(event);
            limit = FURTHER;
        }
        if self.swarm.listeners().next().is_none() {
            return Err(cannot_start(format!("not listening after {START:?}")));
        }
        if self.settings.mdns {
            self.start_discovery()?;
        }
        let port = self.swarm.listeners().map(addresses::port).next().unwrap_or(0);
        if port != self.dialing.port {
            self.dialing.port = port;
            self.try_to_save();
        }
        Ok(())
    }

    pub fn id(&self) -> PeerId {
        *self.swarm.local_peer_id()
    }

    pub fn peers_with(&self, is_it: impl Fn(&PeerId, &Peer) -> bool) -> Vec<PeerId> {
        self.peers.iter().filter(|(id, peer)| is_it(id, peer)).map(|(id, _)| *id).collect()
    }

    /// Runs until there can be no more commands, or until this node has to take a new id, and then disconnects.
    pub async fn run(mut self, commands: &mut UnboundedReceiver<Command>) -> Option<Leaving> {
        let mut tick = interval(TICK);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while self.copies.leaving.is_none() {
            tokio::select! {
                command = commands.recv() => match command {
                    Some(command) => command(&mut self),
                    None => break,
                },
                () = self.gossip.changed() => self.publish(),
                event = self.swarm.select_next_some() => self.on_swarm_event(event),
                Some(report) = self.reports.recv() => {
                    report(&mut self);
                    self.continue_waits(false);
                }
                _ = tick.tick() => self.on_tick(),
            }
        }
        // Also the time of the last contact.
        self.try_to_save();
        for peer in self.swarm.connected_peers().copied().collect::<Vec<_>>() {
            self.disconnect(peer);
        }
        let closing = async {
            while self.swarm.connected_peers().next().is_some() {
                self.swarm.select_next_some().await;
            }
        };
        if timeout(STOP, closing).await.is_err() {
            tracing::debug!("some connections did not close in time");
        }
        self.copies.leaving
    }

    fn on_tick(&mut self) {
        self.ticks = self.ticks.wrapping_add(1);
        self.end_late_dials();
        if self.keys.borrow().joining.is_none() {
            self.dial_due();
        }
        self.continue_waits(true);
        if self.ticks.is_multiple_of(REPORT_TICKS) {
            self.reconnect_unsubscribed();
            self.gossip.bytes = 0;
            self.close_connections();
            self.update_hello();
            self.count_events();
            if self.keys.borrow().joining.is_none() {
                self.keep_connections();
            }
            self.erase();
            self.log_progress();
            if self.must_save {
                self.try_to_save();
            }
        }
        if self.ticks.is_multiple_of(COUNT_TICKS) {
            self.must_save |= self.has_failed_to_save;
            self.peers.values_mut().for_each(|peer| peer.gossip_messages = 0);
            self.create_spaces();
            self.open_members();
            self.send_signs();
            self.adapt_discovery();
        }
    }

    fn on_swarm_event(&mut self, event: SwarmEvent<BehaviourEvent>) {
        match event {
            SwarmEvent::Behaviour(event) => self.on_protocol_event(event),
            SwarmEvent::ConnectionEstablished { peer_id, connection_id, endpoint, .. } => {
                let counter = self.meter.take(&endpoint);
                let counter = counter.filter(|one| self.keys.borrow().contain(&one.key));
                let Some(counter) = counter else {
                    self.swarm.close_connection(connection_id);
                    return;
                };
                let connection = Connection {
                    counter,
                    remote: addresses::without_peer(endpoint.get_remote_address()),
                    is_dialed: endpoint.is_dialer(),
                    since: Instant::now(),
                    received: 0,
                    last_heard: Instant::now(),
                };
                self.make_room();
                let peer = self.peers.entry(peer_id).or_default();
                peer.connections.insert(connection_id, connection);
            }
            SwarmEvent::ConnectionClosed { peer_id, connection_id, cause, .. } => {
                let why = "the peer closed the connection; it may not admit this node, or have too \
                           many connections";
                // A peer that answers with a refusal still works.
                self.dialing.to_check.remove(&peer_id);
                self.dialed(connection_id, Err(why.into()));
                let why = cause.map_or("disconnected".into(), |error| innermost(&error));
                self.closed(peer_id, connection_id, why);
            }
            SwarmEvent::OutgoingConnectionError { connection_id, error, .. } => {
                self.dial_failed(connection_id, &error);
            }
            SwarmEvent::IncomingConnectionError { send_back_addr, error, .. } => {
                tracing::debug!(address = %send_back_addr, %error, "refused a connection");
            }
            SwarmEvent::NewExternalAddrCandidate { address } => {
                if self.swarm.listeners().any(|own| *own == address) {
                    return;
                }
                addresses::remember(&mut self.dialing.observed, [address]);
                // Older ones may belong to others now.
                self.dialing.observed.truncate(OBSERVED_MAX);
                self.announce();
            }
            SwarmEvent::ExpiredListenAddr { .. } => self.announce(),
            SwarmEvent::NewListenAddr { .. } => {
                self.announce();
                // The network has changed, so peers may be reachable again.
                let peers = self.peers.values_mut().map(|peer| &mut peer.redial);
                let all = peers.chain(self.dialing.addresses.values_mut());
                all.for_each(|redial| redial.at = Instant::now());
            }
            SwarmEvent::ListenerError { error, .. }
                if self.not_accepting.is_none_or(|at| at.elapsed() > NOT_ACCEPTING) =>
            {
                tracing::warn!(%error, "cannot accept connections");
                self.not_accepting = Some(Instant::now());
            }
            SwarmEvent::ListenerClosed { addresses, reason, .. } => {
                tracing::error!(?addresses, ?reason, "stopped listening");
            }
            _ => {}
        }
    }

    fn on_protocol_event(&mut self, event: BehaviourEvent) {
        match event {
            BehaviourEvent::Identify(identify::Event::Received {
                connection_id: connection,
                peer_id,
                info,
            }) => self.accepted(peer_id, connection, &info),
            BehaviourEvent::Mdns(mdns::Event::Discovered(found))
            | BehaviourEvent::MdnsV6(mdns::Event::Discovered(found)) => {
                for (_, address) in found {
                    self.dialing.addresses.entry(address).or_default();
                }
                if self.dialing.addresses.len() > PEERS_MAX {
                    self.stop_discovery();
                }
            }
            BehaviourEvent::Mdns(mdns::Event::Expired(expired))
            | BehaviourEvent::MdnsV6(mdns::Event::Expired(expired)) => {
                let is_gone = |address: &_| expired.iter().any(|(_, gone)| gone == address);
                let configured = &self.settings.peers;
                self.dialing.addresses.retain(|a, _| configured.contains(a) || !is_gone(a));
            }
            BehaviourEvent::Gossip(gossipsub::Event::Message {
                propagation_source,
                message_id,
                message,
            }) => self.on_gossip(propagation_source, &message_id, &message),
            BehaviourEvent::Gossip(gossipsub::Event::GossipsubNotSupported { peer_id }) => {
                if let Some(peer) = self.peers.get_mut(&peer_id) {
                    peer.has_no_gossip = true;
                }
            }
            _ => {}
        }
    }

    pub fn announced(&self) -> Vec<Multiaddr> {
        let listeners: Vec<_> = self.swarm.listeners().cloned().collect();
        addresses::announced(&self.dialing.observed, &listeners)
    }

    /// Changes the addresses that this node announces to its peers. By default, libp2p sends all of them,
    /// but refuses a message of more than 4 KiB.
    fn announce(&mut self) {
        let new = self.announced();
        let old: Vec<_> = self.swarm.external_addresses().cloned().collect();
        for address in old.iter().filter(|address| !new.contains(address)) {
            self.swarm.remove_external_address(address);
        }
        self.dialing.announced.clone_from(&new);
        new.into_iter().for_each(|address| self.swarm.add_external_address(address));
    }

    /// Looks for nodes on the local network, and for copies of this one.
    fn start_discovery(&mut self) -> Result<(), Error> {
        let count = self.swarm.listeners().count();
        if count > DISCOVERY_MAX {
            tracing::warn!(count, "too many addresses to look for nodes on the local network");
            return Ok(());
        }
        // A copy that starts later asks, too.
        let mdns = swarm::mdns(PeerId::random(), &[], false, true).map_err(cannot_start)?;
        let copies = copies::discover(self.id(), mdns, self.shared.commands.clone());
        self.spawn(copies);
        self.discover(false).map_err(cannot_start)
    }

    fn discover(&mut self, is_rare: bool) -> io::Result<()> {
        let listeners: Vec<_> = self.swarm.listeners().cloned().collect();
        let mdns = |is_v6| swarm::mdns(self.id(), &listeners, is_v6, is_rare);
        let (v4, v6) = (mdns(false)?, mdns(true)?);
        let behaviour = self.swarm.behaviour_mut();
        (behaviour.mdns, behaviour.mdns_v6) = (Some(v4).into(), Some(v6).into());
        self.dialing.looks_rarely = is_rare;
        Ok(())
    }

    /// In a large cluster, nodes look for others less often.
    fn adapt_discovery(&mut self) {
        let is_rare = !self.is_small();
        if self.swarm.behaviour().mdns.is_enabled()
            && is_rare != self.dialing.looks_rarely
            && let Err(error) = self.discover(is_rare)
        {
            tracing::warn!(%error, "cannot look for nodes on the local network");
        }
    }

    /// libp2p remembers everything that anyone on the local network announces, and searches it each time.
    fn stop_discovery(&mut self) {
        tracing::error!(
            "more than {PEERS_MAX} addresses are announced on the local network; no longer looking for nodes \
             there"
        );
        self.swarm.behaviour_mut().mdns = None.into();
        self.swarm.behaviour_mut().mdns_v6 = None.into();
        self.dialing.addresses.retain(|address, _| self.settings.peers.contains(address));
    }

    /// The peer has accepted a connection, and has reported where it listens.
    fn accepted(&mut self, id: PeerId, connection: ConnectionId, info: &identify::Info) {
        if self.rules().check(&id).is_err() {
            return; // It was rejected before this message arrived.
        }
        let Some(peer) = self.peers.get_mut(&id) else { return };
        let Some(Connection { remote, is_dialed, .. }) = peer.connections.get(&connection) else {
            return;
        };
        let addresses = addresses::of_peer(remote, *is_dialed, &info.listen_addrs);
        let is_new =
            addresses::remember(&mut peer.addresses, addresses) || peer.last_contact.is_none();
        peer.last_contact = Some(SystemTime::now());
        peer.failure = None;
        peer.redial = Redial::default();
        if peer.link.is_none() {
            let ((orders, inbox), (notes, outbox)) = (mpsc::channel(1), mpsc::channel(NOTES_MAX));
            let control = self.swarm.behaviour().streams.new_control();
            let mut task = JoinSet::new();
            task.spawn(sync::pull(self.shared.clone(), id, control, inbox, outbox));
            let (has_notes, surplus_since, since) = (false, None, Instant::now());
            peer.link = Some(Link { orders, notes, has_notes, surplus_since, _task: task, since });
            tracing::info!(peer = %id, "connected");
            // The first message to the peer must name all spaces, also one that is a moment old.
            self.refresh_spaces();
            self.greet(id);
        }
        if is_new {
            // At once, so that both nodes find each other again if they are killed now.
            self.try_to_save();
        }
        self.dialed(connection, Ok(id));
    }

    fn closed(&mut self, id: PeerId, connection: ConnectionId, why: String) {
        let is_small = self.is_small();
        let Some(peer) = self.peers.get_mut(&id) else { return };
        if let Some(connection) = peer.connections.remove(&connection) {
            peer.traffic = peer.traffic + connection.counter.traffic();
        }
        if !peer.connections.is_empty() {
            return;
        }
        self.cluster.waits.lost_answers(&id);
        if peer.link.is_some() {
            tracing::info!(peer = %id, %why, "disconnected");
        }
        let is_short = peer.link.as_ref().is_none_or(|link| link.since.elapsed() < SHORT);
        peer.refusals = if is_short && !is_small { peer.refusals + 1 } else { 0 };
        if !is_small && peer.link.as_ref().is_some_and(|link| link.surplus_since.is_none()) {
            self.dialing.to_check.insert(id);
        }
        peer.disconnected();
        peer.failure.get_or_insert(why);
        // Both ends dial again. With jitter, one of them is first.
        let pause = back_off(1 + 2 * peer.refusals.min(4), random());
        peer.redial.at = peer.redial.at.max(Instant::now() + pause);
        if !peer.is_known() && self.rules().is_usual(&id) {
            // It has refused this node, which may not even belong to its cluster.
            self.peers.remove(&id);
        }
        self.schedule.set(id, &BTreeSet::new(), Instant::now());
        self.must_save = true;
    }

    pub fn disconnect(&mut self, peer: PeerId) {
        // An error means that it is disconnected already.
        let _ = self.swarm.disconnect_peer_id(peer);
    }

    /// Another peer has reported where a peer can be reached.
    pub fn found(&mut self, id: PeerId, addresses: impl IntoIterator<Item = Multiaddr>) {
        if id == self.id() {
            return self.look_for_copy(addresses);
        }
        if !self.peers.contains_key(&id) && !self.make_room() {
            return;
        }
        let peer = self.peers.entry(id).or_default();
        // What a connected peer reports itself is newer. The address that worked last stays first.
        let first = peer.addresses.first().cloned();
        if peer.link.is_none()
            && addresses::remember(&mut peer.addresses, first.into_iter().chain(addresses))
        {
            peer.redial.at = Instant::now();
            self.must_save = true;
        }
    }

    /// Forgets a peer that cannot be reached, if there are too many. Returns whether there is room.
    fn make_room(&mut self) -> bool {
        let rules = self.rules();
        // The list of members has a limit of its own.
        if self.peers.len().saturating_sub(rules.decisions.len()) < PEERS_MAX {
            return true;
        }
        let unused = self.peers_with(|id, p| p.connections.is_empty() && rules.is_usual(id));
        let oldest = unused.iter().min_by_key(|id| self.peers[id].last_contact);
        oldest.is_some_and(|id| self.peers.remove(id).is_some())
    }

    /// Disconnects a peer that has sent malformed data. It must wait, longer each time.
    pub fn reject(&mut self, id: PeerId, why: &str) {
        let now = Instant::now();
        let cooldowns = &self.rules().cooldowns;
        if cooldowns.get(&id).is_some_and(|end| *end > now) {
            return; // This was sent before the connection closed.
        }
        let peer = self.peers.entry(id).or_default();
        let cooldown = COOLDOWN_MAX.min(COOLDOWN * (1 << peer.offences.min(16)));
        peer.offences += 1;
        peer.failure = Some(format!("rejected for {cooldown:?}: {why}"));
        tracing::warn!(peer = %id, ?cooldown, "rejected a peer: {why}");
        self.change_rules(|rules| {
            rules.cooldowns.retain(|_, end| *end > now);
            rules.cooldowns.insert(id, now + cooldown);
        });
    }

    /// Keeps one working connection to each peer. Pings on a second one would double the idle traffic.
    fn close_connections(&mut self) {
        let own = self.id();
        for (id, peer) in &mut self.peers {
            for connection in peer.silent().into_iter().chain(peer.redundant(*id > own)) {
                tracing::debug!(peer = %id, "closing a silent or redundant connection");
                self.swarm.close_connection(connection);
            }
        }
    }

    /// libp2p announces topics only on the first connection to a peer. After a restart, that can be
    /// an old one. Then only a new connection helps.
    fn reconnect_unsubscribed(&mut self) {
        let Some(gossip) = self.swarm.behaviour().gossip.as_ref() else { return };
        let subscribed = gossip.all_peers().filter(|(_, topics)| !topics.is_empty());
        let subscribed: BTreeSet<PeerId> = subscribed.map(|(id, _)| *id).collect();
        let is_lost = |id: &PeerId, peer: &Peer| {
            let is_old = peer.link.as_ref().is_some_and(|link| link.since.elapsed() > SUBSCRIBE);
            is_old && !peer.has_no_gossip && !peer.spaces.is_empty() && !subscribed.contains(id)
        };
        for id in self.peers_with(is_lost) {
            tracing::debug!(peer = %id, "connecting again, because the peer announces no topic");
            self.disconnect(id);
        }
    }

    pub fn save(&mut self) -> Result<(), Error> {
        self.must_save = false;
        let rules = self.rules();
        let peers = self.peers.iter().map(|(id, peer)| SavedPeer {
            id: *id,
            name: peer.name.clone(),
            addresses: peer.addresses.clone(),
            last_contact: peer.last_contact,
            decision: rules.decisions.get(id).copied(),
            listed_in: self.members.listed_in(id),
            replica: peer.replica,
        });
        self.files.save(&Saved {
            port: self.dialing.port,
            admission: rules.admission,
            peers: peers.collect(),
            zone: self.cluster.zone.clone(),
            forgotten: self.cluster.forgotten(),
        })
    }

    /// As [`Task::save`], but goes on after an error, and tries again later.
    pub fn try_to_save(&mut self) {
        let result = self.save();
        let had_failed = std::mem::replace(&mut self.has_failed_to_save, result.is_err());
        if let Err(error) = result
            && !had_failed
        {
            tracing::warn!(%error, "cannot remember the peers");
        }
    }
}

/// Passes on new streams at once. libp2p drops them if two wait. After this returns, peers that speak only this protocol
/// need an upgrade, because they know only disk formats up to this one.
async fn accept(mut incoming: IncomingStreams, shared: Shared, format: u32) {
    while shared.writer.format() <= format
        && let Some((peer, stream)) = incoming.next().await
    {
        // The peer tries again if there is no room.
        let report = move |task: &mut Task| task.opened(peer, stream, format);
        let _ = shared.reports.try_send(Box::new(report));
    }
}

/// A random number, for jitter only.
pub fn random() -> u32 {
    getrandom::u32().unwrap_or_default()
}

/// A random number below `end`, for a choice only.
pub fn random_below(end: usize) -> usize {
    random() as usize % end.max(1)
}
