//! The event loop, which feeds the state machine and performs its outputs.
//!
//! The loop waits only for the next event. Store jobs and streams run elsewhere, and report back as
//! inputs. The one exception is saving the network's own small files.

use std::collections::{BTreeMap, VecDeque};
use std::mem;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{SyncSender, TrySendError};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, SystemTime};

use consilience_crdt::model::ReplicaId;
use libp2p::{Multiaddr, PeerId};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::{MissedTickBehavior, interval, sleep};

use super::error::cannot_start;
use super::jobs::Jobs;
use super::log_filter::LogFilter;
use super::persist::Files;
use super::proto::links::address::{is_dialable, remember};
use super::proto::{
    CallId, ClusterKey, Command, Input, Now, Output, Response, Setup, SharedTicket, SpaceState,
    State, StoredSpaces, TICK, Ticket,
};
use super::repairs::Repairs;
use super::settings::{Settings, parse_addresses};
use super::transport::{
    DEFAULT_PORT, Ports, Separation, Transport, available, unsupported_address,
};
use crate::error::Result;
use crate::process::Local;
use crate::spaces::ServerLimits;
use crate::writer::{JournalCursor, Own, Writer};

/// How long a clone waits after it has failed to take new ids, for example on a full disk.
const SEPARATION_RETRY: Duration = Duration::from_secs(10);

/// What another thread wants the driver to do. It must not block.
pub type Request = Box<dyn FnOnce(&mut Driver) + Send>;
/// Receives the result of a request. The caller may have stopped waiting for it.
pub type Reply<T> = SyncSender<Result<T>>;

/// The state that is kept when the driver restarts.
pub struct Resources {
    pub store: Weak<Local>,
    pub writer: Writer,
    pub files: Files,
    pub settings: Settings,
    /// See [`State::awaits_first_sync`]. Reads of beliefs need it while the driver is saving a
    /// file, so it is published on each tick and before each reply.
    pub awaits_first_sync: Arc<AtomicBool>,
}

/// Runs the network until `requests` closes, and restarts it whenever this node separates from a
/// clone by taking a new replica id and, if the two share one, a new peer id. A node
/// with a replica name restarts again to take the name back, once that clone has stopped.
///
/// `ready` receives the result of the first start.
pub async fn run(
    resources: &Resources,
    mut requests: UnboundedReceiver<Request>,
    ready: &SyncSender<Result<()>>,
) {
    let mut log_filter = LogFilter::default();
    log_filter.update();
    while !requests.is_closed() {
        let driver = match Box::pin(Driver::start(resources)).await {
            Ok(driver) => driver,
            Err(error) => {
                if let Err(TrySendError::Disconnected(Err(error))) = ready.try_send(Err(error)) {
                    tracing::error!(%error, "cannot restart the network");
                }
                return;
            }
        };
        let _ = ready.try_send(Ok(()));
        // Peers must not be greeted before it is known which spaces are unused. If the writer has
        // exited, every call reports that.
        let _ = resources.writer.commits();

        let Some(restart) = Box::pin(driver.run(&mut requests, &mut log_filter)).await else {
            return;
        };
        // Requests that arrive now wait for the next driver.
        if let Err(error) = change_ids(resources, restart) {
            tracing::error!(%error, "a clone of this store was in use, but taking new ids failed");
            sleep(SEPARATION_RETRY).await;
        }
    }
}

/// Applies the `saved` limits to whatever `settings` leave open.
fn with_limits(settings: &Settings, saved: &ServerLimits) -> Result<Settings> {
    let mut settings = settings.clone();
    settings.mdns &= !saved.no_mdns;
    if settings.listen.is_empty() && !settings.is_offline {
        let inherited = parse_addresses(&saved.listen)
            .map_err(|error| error.context("cannot apply the limits of the last server"))?;
        settings.listen = available(&inherited);
    }
    Ok(settings)
}

/// Why the driver must restart with other ids.
enum Restart {
    Separate(Box<Separation>),
    RetakeName(ReplicaId),
}

fn change_ids(resources: &Resources, restart: Restart) -> Result<()> {
    let Some(store) = resources.store.upgrade() else {
        // The store is closing.
        return Ok(());
    };
    let separation = match restart {
        Restart::Separate(separation) => separation,
        Restart::RetakeName(replica) => return store.take_name(replica),
    };
    store.separate(separation.other, separation.own)?;

    // Change the peer id last. If the process crashes before this point, the clones still share a
    // peer id, so they detect each other again.
    if let Some(identity) = separation.identity {
        resources.files.set_identity(&identity)?;
    }
    tracing::warn!("a clone of this store is in use, so this node has taken new ids");
    Ok(())
}

pub struct Driver {
    state: State,
    transport: Transport,
    jobs: Jobs,
    repairs: Repairs,
    files: Files,
    writer: Writer,
    /// The state machine knows the changes to the store's spaces up to here.
    cursor: JournalCursor,
    /// The callers of unanswered commands.
    replies: BTreeMap<CallId, Reply<Response>>,
    next_call: u64,
    /// The id of this node's replica name, while a clone has it.
    yielded_name: Option<ReplicaId>,
    restart: Option<Restart>,
    /// Whether the store is marked as one that has never used the network.
    is_private: bool,
    awaits_first_sync: Arc<AtomicBool>,
}

impl Driver {
    /// Returns once the node is listening.
    async fn start(resources: &Resources) -> Result<Self> {
        let Resources {
            writer,
            files,
            settings,
            ..
        } = resources;
        let is_private = files.mark_if_private();
        let key = ClusterKey(files.keyring.start()?.bytes);
        let mut saved = files.saved()?;
        files.copy_policy();
        // A node that restarts with these settings must not undo a later change of the lists.
        if let Some((old, new)) = &settings.unsaved_lists
            && saved.spaces.lists() == *old
        {
            saved.spaces.set_lists(new.clone());
        }
        saved.spaces.limits = settings.limits_after(&saved.spaces.limits);
        let settings = &with_limits(settings, &saved.spaces.limits)?;
        let spaces = saved.spaces.clone();
        saved.zone = settings.zone.clone().unwrap_or(saved.zone);
        if settings.is_offline || (settings.peers.is_empty() && !settings.keeps_saved_peers) {
            saved.configured.clear();
        }
        let ports = Ports {
            saved: saved.port,
            first: files
                .keyring
                .shared_key()?
                .map_or(DEFAULT_PORT, |key| key.default_port()),
        };
        let identity = files.identity()?;
        let id = identity.public().to_peer_id();

        let directory = files.keyring.directory().map(Into::into);
        // The transport subscribes to commits, so no space that is created later goes unnoticed.
        let transport = Transport::new(settings, identity, key.clone(), writer.clone(), directory)?;
        let mut cursor = JournalCursor::default();
        let setup = Setup {
            id,
            replica: writer.id(),
            name: settings.name.clone(),
            key,
            entry_points: settings.peers.clone(),
            space_filter: settings.spaces.clone(),
            stored_spaces: changed_spaces(writer, &mut cursor),
            saved,
            seed: getrandom::u64().map_err(cannot_start)?,
            disabled: None,
        };
        let (state, outputs) = State::start(setup, now());

        let named = resources
            .store
            .upgrade()
            .and_then(|store| store.named_replica());
        let mut driver = Self {
            state,
            transport,
            jobs: Jobs::new(writer.clone(), id),
            repairs: Repairs::new(writer.clone(), files.keyring.directory().map(Into::into)),
            files: files.clone(),
            writer: writer.clone(),
            cursor,
            replies: BTreeMap::new(),
            next_call: 0,
            yielded_name: named.filter(|replica| *replica != writer.id()),
            restart: None,
            is_private,
            awaits_first_sync: resources.awaits_first_sync.clone(),
        };
        driver.perform_all(outputs);

        let inputs = driver
            .transport
            .listen(settings, ports, &driver.state)
            .await?;
        if !settings.is_temporary {
            driver.end_privacy();
        }
        // A node must also start on a full disk.
        if settings.limits.is_some()
            && let Err(error) = files.save_spaces(&spaces)
        {
            tracing::warn!(%error, "cannot save this node's limits for other programs yet");
            // The state machine repeats a save that has failed.
            driver.handle(Input::Saved(None, Err(error)));
        }
        driver.handle_all(inputs);
        driver.publish_first_sync();
        Ok(driver)
    }

    /// Runs until `requests` closes or this node must take new ids, and then disconnects.
    async fn run(
        mut self,
        requests: &mut UnboundedReceiver<Request>,
        log_filter: &mut LogFilter,
    ) -> Option<Restart> {
        self.update_spaces();
        let mut ticks = interval(TICK);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        while self.restart.is_none() {
            tokio::select! {
                request = requests.recv() => match request {
                    Some(request) => self.on_request(request),
                    None => break,
                },
                inputs = self.transport.next_inputs(&self.state) => {
                    self.handle_all(inputs);
                    let separation = self.transport.take_separation();
                    self.restart = separation.map(Box::new).map(Restart::Separate);
                }
                result = self.jobs.next_result() => self.handle_all([Input::JobDone(result)]),
                _ = ticks.tick() => {
                    log_filter.update();
                    self.update_traffic();
                    let heard = self.repairs.on_tick(&self.state, &self.transport, now());
                    self.handle_all(heard.into_iter().chain([Input::Tick]));
                    self.publish_first_sync();
                    if let Some(name) = self.yielded_name && self.state.is_released(name, now()) {
                        self.restart = Some(Restart::RetakeName(name));
                    }
                }
            }
        }

        // A single sync can end before the first round.
        self.repairs.run(&self.state, &self.transport, now());
        let outputs = self.state.stop(now());
        self.perform_all(outputs);
        self.transport.disconnect_all().await;
        self.restart
    }

    fn publish_first_sync(&mut self) {
        let is_awaited = self.state.awaits_first_sync(now());
        self.awaits_first_sync.store(is_awaited, Ordering::Release);
    }

    fn update_traffic(&mut self) {
        let inputs = self.transport.traffic();
        self.handle_all(inputs);
    }

    fn update_spaces(&mut self) {
        let changes = changed_spaces(&self.writer, &mut self.cursor);
        if !changes.is_empty() {
            self.handle(Input::StoredSpaces(changes));
        }
    }

    fn handle_all(&mut self, inputs: impl IntoIterator<Item = Input>) {
        for input in inputs {
            self.update_spaces();
            self.handle(input);
        }
    }

    fn handle(&mut self, input: Input) {
        let peer = match &input {
            Input::Connected(connected) => Some(connected.peer),
            _ => None,
        };
        let outputs = self.state.handle(input, now());
        // The mark goes before any data does.
        if peer.is_some_and(|peer| self.state.is_connected(&peer)) {
            self.end_privacy();
        }
        self.perform_all(outputs);
    }

    /// Records that the store is a member of its cluster.
    pub fn end_privacy(&mut self) {
        if mem::take(&mut self.is_private) {
            self.files.clear_mark();
        }
    }

    /// Performs outputs in order. Synchronous results are fed back into the state machine, and the
    /// outputs that they produce are queued.
    fn perform_all(&mut self, outputs: Vec<Output>) {
        let mut queue = VecDeque::from(outputs);
        while let Some(output) = queue.pop_front() {
            if let Some(result) = self.perform(output) {
                queue.extend(self.state.handle(result, now()));
            }
        }
    }

    /// Performs one output. Returns its result as an input if it is available synchronously.
    fn perform(&mut self, output: Output) -> Option<Input> {
        match output {
            Output::Network(action) => self.transport.perform(action),
            Output::Store(job) => self.jobs.start(job).map(Input::JobDone),
            Output::Save(call, saved) => Some(Input::Saved(call, self.files.save(&saved))),
            Output::SaveKey(call, key) => {
                let old = self.state.cluster_key().family_key();
                let result = self.files.keyring.replace(&old, &key.family_key());
                if result.is_ok() {
                    self.end_privacy();
                }
                Some(Input::Saved(Some(call), result))
            }
            Output::Reply(call, result) => {
                self.publish_first_sync();
                // After a sync, the caller may accept a loss without waiting for the next round.
                let heard = match result {
                    Ok(Response::Synced(_)) => {
                        self.repairs.run(&self.state, &self.transport, now())
                    }
                    _ => None,
                };
                if let Some(reply) = self.replies.remove(&call) {
                    let _ = reply.send(result);
                }
                heard
            }
        }
    }

    fn on_request(&mut self, request: Request) {
        self.update_spaces();
        self.update_traffic();
        self.publish_first_sync();
        request(self);
    }

    pub fn state(&self) -> &State {
        &self.state
    }

    /// Returns the addresses on which the node listens.
    pub fn addresses(&self) -> Vec<String> {
        self.transport.addresses()
    }

    /// Switches to a successor of the current key, which is an ordinary one.
    pub fn rotate_key(&mut self, reply: Reply<Response>) {
        match self.files.keyring.successor_of(self.state.cluster_key().0) {
            Ok(key) => self.execute(Command::RotateKey(ClusterKey(key)), reply),
            Err(error) => drop(reply.send(Err(error))),
        }
    }

    /// Switches to the key in the store's key file, if that has changed.
    pub fn reload_key(&mut self, reply: Reply<Response>) {
        match self.files.keyring.start().map(|key| ClusterKey(key.bytes)) {
            Ok(key) if key != *self.state.cluster_key() => {
                self.execute(Command::RotateKey(key), reply);
            }
            unchanged => drop(reply.send(unchanged.map(|_| Response::Done))),
        }
    }

    /// Connects to a node of this cluster, with the current key.
    pub fn dial(&mut self, peer: PeerId, addresses: Vec<Multiaddr>, reply: Reply<Response>) {
        let ticket = Ticket {
            key: self.state.cluster_key().clone(),
            peer,
            addresses,
        };
        self.execute(Command::Join(ticket), reply);
    }

    /// Restarts the network with new ids, as a clone that was made at this time, in milliseconds
    /// since the Unix epoch.
    pub fn separate(&mut self, cloned_at: Option<u64>) {
        let separation = Separation::unilateral(self.writer.id(), cloned_at.map(Own::Since));
        self.restart = Some(Restart::Separate(separation.into()));
    }

    /// Passes a command to the state machine, which may answer much later.
    pub fn execute(&mut self, command: Command, reply: Reply<Response>) {
        let call = CallId(self.next_call);
        self.next_call += 1;
        self.replies.insert(call, reply);
        self.handle_all([Input::Command(call, command)]);
    }

    /// Creates a ticket with these addresses, or with the announced ones if there are none.
    pub fn ticket(&self, chosen: Vec<Multiaddr>) -> Result<String> {
        if let Some(address) = chosen.iter().find(|address| !is_dialable(address)) {
            return Err(unsupported_address(address));
        }

        let mut addresses = Vec::new();
        if chosen.is_empty() {
            addresses = self.transport.best_addresses();
        } else {
            remember(&mut addresses, chosen);
        }

        let peer = self.state.id();
        if let Some(key) = self.files.keyring.shared_key()? {
            return Ok(SharedTicket {
                key,
                peer,
                addresses,
            }
            .to_string());
        }
        let key = self.state.cluster_key().clone();
        Ok(Ticket {
            key,
            peer,
            addresses,
        }
        .to_string())
    }
}

fn changed_spaces(writer: &Writer, cursor: &mut JournalCursor) -> StoredSpaces {
    let with_state = |space| {
        let state = match writer.space(&space) {
            _ if writer.is_dropped(&space) => SpaceState::Dropped,
            None => SpaceState::Missing,
            Some(view) if view.is_unused => SpaceState::Blank,
            Some(_) => SpaceState::Used,
        };
        (space, state)
    };
    let changed = writer.changed_spaces(cursor);
    changed.into_iter().map(with_state).collect()
}

pub fn now() -> Now {
    Now {
        instant: Instant::now(),
        wall: SystemTime::now(),
    }
}
