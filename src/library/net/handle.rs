//! Owns the network thread, and turns the calls of a store into requests to it.
//!
//! A node that has left its cluster runs an offline driver, which answers calls but has no port.
//! The driver of a copy that is held does not dial either.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, Weak};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use libp2p::PeerId;
use tokio::runtime;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use super::driver::{self, Driver, Reply, Request, Resources, now};
use super::error::{cannot_start, invalid};
use super::persist::Files;
use super::proto::{ClusterKey, Command, Response, SharedTicket, State, Ticket};
use super::resolver;
use super::settings::{Settings, parse_address, parse_addresses};
use crate::concurrency::lock;
use crate::erasure;
use crate::error::{Error, ErrorKind, Result};
use crate::keys::check_released;
use crate::process::{Decision, Local, Network, NetworkCall, NetworkReply};
use crate::spaces::SavedSpaces;
use crate::writer::Writer;

/// The driver answers most requests at once, unless the machine is overloaded.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for requests that dial. The dial itself gives up after 15 s.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// The timeout for requests that wait for the writer thread, which may be rewriting the log.
const STORE_TIMEOUT: Duration = Duration::from_secs(3600);

/// A running network. Dropping it closes all connections and stops the thread.
pub struct Handle {
    /// Locked while one driver replaces another, so that calls wait for the new one.
    driver: Mutex<DriverThread>,
    store: Weak<Local>,
    writer: Writer,
    files: Files,
    settings: Settings,
    awaits_first_sync: Arc<AtomicBool>,
}

/// The thread that runs a driver. The default value is a stopped one.
#[derive(Default)]
struct DriverThread {
    /// `None` once the network is stopping. Unbounded, but callers wait for their responses.
    requests: Option<UnboundedSender<Request>>,
    thread: Option<JoinHandle<()>>,
    is_offline: bool,
    is_held: bool,
}

impl Handle {
    /// Starts the network, and returns once it is listening.
    pub fn start(
        store: Weak<Local>,
        writer: Writer,
        files: Files,
        settings: Settings,
    ) -> Result<Self> {
        let is_offline = settings.is_offline;
        let handle = Self {
            driver: Mutex::default(),
            store,
            writer,
            files,
            settings,
            awaits_first_sync: Arc::default(),
        };
        *lock(&handle.driver) = handle.spawn(is_offline)?;
        Ok(handle)
    }

    fn spawn(&self, is_offline: bool) -> Result<DriverThread> {
        let (sender, requests) = unbounded_channel();
        let (ready, started) = mpsc::sync_channel(1);
        let mut settings = self.settings.clone();
        let is_held = self.check_released().is_err();
        settings.is_offline = is_offline;
        settings.is_held = is_held;
        if is_offline {
            settings.peers.clear();
        }
        resolver::start(&settings.peers, &sender.downgrade()).map_err(cannot_start)?;
        let resources = Resources {
            store: self.store.clone(),
            writer: self.writer.clone(),
            files: self.files.clone(),
            awaits_first_sync: self.awaits_first_sync.clone(),
            settings,
        };

        let runtime = runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(cannot_start)?;
        let thread = thread::Builder::new()
            .name("consilience-net".into())
            .spawn(move || runtime.block_on(driver::run(&resources, requests, &ready)))
            .map_err(cannot_start)?;
        started.recv().map_err(|_| stopped())??;

        Ok(DriverThread {
            requests: Some(sender),
            thread: Some(thread),
            is_offline,
            is_held,
        })
    }

    fn check_released(&self) -> Result<()> {
        self.files
            .keyring
            .directory()
            .map_or(Ok(()), check_released)
    }

    /// Replaces a driver that has started before the store was released.
    fn end_hold(&self) -> Result<()> {
        let mut driver = lock(&self.driver);
        if driver.is_held {
            let is_offline = driver.is_offline;
            self.restart(&mut driver, is_offline)?;
        }
        Ok(())
    }

    /// Closes or opens the port by replacing the driver. Returns whether that was necessary.
    fn set_offline(&self, is_offline: bool) -> Result<bool> {
        let mut driver = lock(&self.driver);
        Ok(driver.is_offline != is_offline && self.restart(&mut driver, is_offline)?)
    }

    /// Replaces the driver. Returns `false` if the network has stopped.
    fn restart(&self, driver: &mut DriverThread, is_offline: bool) -> Result<bool> {
        if driver.requests.is_none() {
            return Ok(false);
        }

        // The old driver saves the state that the new one reads.
        *driver = DriverThread::default();
        match self.spawn(is_offline) {
            Ok(new) => *driver = new,
            Err(error) => {
                // Another program may have taken the port.
                *driver = self.spawn(true)?;
                return Err(error);
            }
        }
        Ok(true)
    }

    /// Accepts `key`, and restarts the driver if the key file holds it. Returns whether it does.
    fn accept_key(&self, key: &ClusterKey) -> Result<bool> {
        let keyring = &self.files.keyring;
        let key = key.family_key();
        keyring.accept(&key)?;
        if keyring.read_key_file() != Ok(key) {
            return Ok(false);
        }
        // If the key cannot be saved, the present driver goes on.
        keyring.start()?;
        self.restart(&mut lock(&self.driver), false)
    }

    /// Executes a call. For a store that is in no cluster, an invitation or a join opens the port
    /// unless it fails.
    fn execute(&self, call: NetworkCall) -> Result<NetworkReply> {
        if call.needs_release() {
            self.check_released()?;
        }
        if !call.enters_cluster() {
            return self.dispatch(call);
        }

        let was_offline = self.set_offline(false)?;
        let result = self.dispatch(call);
        let is_temporary = self.settings.is_temporary;
        if was_offline && self.files.keyring.has_left()?
            || result.is_err() && is_temporary && self.files.is_private()
        {
            self.set_offline(true)?;
        }
        result
    }

    fn dispatch(&self, call: NetworkCall) -> Result<NetworkReply> {
        use {NetworkCall as C, NetworkReply as R};

        let command = |command| self.command(command, CALL_TIMEOUT).map(drop);
        let slow_command = |command, timeout| self.command(command, timeout).map(drop);
        Ok(match call {
            C::PeerId => R::PeerId(self.query(|state| state.id().to_string())?),
            C::Replicas => R::Replicas(self.query(State::replica_names)?),
            C::SpaceFilter => R::SpaceFilter(self.query(State::space_filter)?),
            C::Placement => R::Placement(self.query(|state| state.placement(now()))?),
            C::PlacementChanges(cursor) => {
                R::PlacementChanges(self.query(move |it| it.placement_changes(cursor, now()))?)
            }
            C::Addresses => R::Addresses(self.run(|driver| driver.addresses())?),
            C::SettingsProblem => unreachable!("the store answers this call itself"),
            C::Peers => R::Peers(self.query(|state| state.peers(now()))?),
            C::ConfiguredPeers => R::ConfiguredPeers(self.query(|it| it.configured_peers(now()))?),
            C::ReplacedPeers => R::ReplacedPeers(self.query(State::replaced_peers)?),
            C::AwaitsFirstSync => {
                R::AwaitsFirstSync(self.awaits_first_sync.load(Ordering::Acquire))
            }
            C::StrandedSpaces => R::StrandedSpaces(self.query(State::stranded_spaces)?),
            C::KeepsLocal(space) => {
                R::KeepsLocal(self.query(move |state| state.keeps_local(&space, now()))?)
            }
            C::Decisions => R::Decisions(self.query(decisions)?),
            C::Admission => R::Admission(self.query(|state| state.rules().admission)?),
            C::FindPeer(text) => R::FindPeer(match parse_peer(&text) {
                Ok(id) => id.to_string(),
                Err(_) => self.query(move |state| state.find_peer(&text))??,
            }),

            C::Invite(addresses) => R::Invite(self.invite(&addresses)?),
            C::Join(ticket, replace) => self.join(&ticket, replace)?,
            C::JoinOffline(ticket, replace) => R::JoinOffline(self.join_offline(&ticket, replace)?),
            C::Leave => R::Leave(self.leave()?),
            C::Release => R::Release(self.end_hold()?),
            C::AcceptKey(key) => R::AcceptKey(self.accept_key(&ClusterKey(key))?),
            C::RotateKey => R::RotateKey(self.request(CALL_TIMEOUT, Driver::rotate_key).map(drop)?),
            C::MergeSharedKey(_) => {
                R::MergeSharedKey(self.request(CALL_TIMEOUT, Driver::reload_key).map(drop)?)
            }
            C::Separate(time) => R::Separate(self.run(move |driver| driver.separate(time))?),
            C::Share => R::Share(self.share_erasures()?),
            C::Decide(id, decision) => R::Decide(self.decide(&id, decision)?),
            C::SetAdmission(it) => R::SetAdmission(command(Command::SetAdmission(it))?),
            C::SetZone(zone) => R::SetZone(command(Command::SetZone(zone))?),
            C::Isolate(ids) => {
                let ids = ids.iter().map(|id| parse_peer(id));
                R::Isolate(command(Command::Isolate(ids.collect::<Result<_>>()?))?)
            }
            C::Forget(id) => reply(self.command(Command::Forget(parse_peer(&id)?), CALL_TIMEOUT)?),
            C::Erased(id) => reply(self.command(Command::ErasureStatus(id), CALL_TIMEOUT)?),
            C::Sync(address, timeout) => {
                let sync = Command::SyncWith(parse_address(&address)?, timeout);
                reply(self.command(sync, timeout.saturating_add(CONNECT_TIMEOUT))?)
            }
            C::WaitInSync(timeout) => {
                let limit = timeout.saturating_add(CALL_TIMEOUT);
                R::WaitInSync(slow_command(Command::WaitInSync(timeout), limit)?)
            }
            C::AddSpace(it) => R::AddSpace(slow_command(Command::AddSpace(it), STORE_TIMEOUT)?),
            C::SetLists(lists) => R::SetLists(command(Command::SetLists(lists))?),
            C::PauseSpace(space) => R::PauseSpace(command(Command::PauseSpace(space))?),
            C::DropSpace(space, timeout) => {
                let limit = timeout.saturating_add(STORE_TIMEOUT);
                R::DropSpace(slow_command(Command::DropSpace(space, timeout), limit)?)
            }
        })
    }

    fn invite(&self, addresses: &[String]) -> Result<String> {
        let addresses = parse_addresses(addresses)?;
        let ticket = self.run(|driver| driver.ticket(addresses))??;
        self.run(Driver::end_privacy)?;
        self.files.keyring.record_invitation().map(|()| ticket)
    }

    fn join(&self, ticket: &str, replace: bool) -> Result<NetworkReply> {
        // `Cluster::join` has checked the ticket of a shared store, and merged its key.
        if self.files.keyring.shared_key()?.is_some() {
            let SharedTicket {
                peer, addresses, ..
            } = ticket.parse()?;
            let dial = move |driver: &mut Driver, reply| driver.dial(peer, addresses, reply);
            return self.request(CONNECT_TIMEOUT, dial).map(reply);
        }

        let ticket: Ticket = ticket.parse()?;
        self.files.keyring.check_join(&ticket.key.family_key())?;
        let join = if replace {
            Command::LeaveAndJoin(ticket)
        } else {
            Command::Join(ticket)
        };
        self.command(join, CONNECT_TIMEOUT).map(reply)
    }

    fn join_offline(&self, ticket: &str, replace: bool) -> Result<()> {
        let Ticket { key, .. } = ticket.parse()?;
        self.files.keyring.check_join(&key.family_key())?;
        self.command(Command::JoinOffline { key, replace }, CALL_TIMEOUT)?;
        self.run(Driver::end_privacy)
    }

    fn leave(&self) -> Result<()> {
        let keyring = &self.files.keyring;
        if keyring.shared_key()?.is_some() {
            let message = "a shared store cannot leave its cluster: delete the store instead";
            return Err(invalid(message));
        }
        let key = ClusterKey(keyring.key_for_leaving()?.bytes);
        self.command(Command::Leave(key), CALL_TIMEOUT)?;
        self.set_offline(true).map(drop)
    }

    fn decide(&self, peer: &str, decision: Decision) -> Result<()> {
        self.command(Command::Decide(parse_peer(peer)?, decision), CALL_TIMEOUT)?;
        if decision == Decision::Revoked {
            self.check_member_list()?;
        }
        Ok(())
    }

    /// Reads the state machine, on the network thread.
    fn query<T: Send + 'static>(
        &self,
        read: impl FnOnce(&State) -> T + Send + 'static,
    ) -> Result<T> {
        self.run(|driver| read(driver.state()))
    }

    /// Runs a function that returns at once, on the network thread.
    fn run<T: Send + 'static>(
        &self,
        run: impl FnOnce(&mut Driver) -> T + Send + 'static,
    ) -> Result<T> {
        self.request(CALL_TIMEOUT, |driver, reply| {
            let _ = reply.send(Ok(run(driver)));
        })
    }

    /// Waits until the state machine has answered a command.
    fn command(&self, command: Command, timeout: Duration) -> Result<Response> {
        self.request(timeout, |driver, reply| driver.execute(command, reply))
    }

    /// Runs `start` on the network thread, and waits for the reply.
    fn request<T: Send + 'static>(
        &self,
        timeout: Duration,
        start: impl FnOnce(&mut Driver, Reply<T>) + Send + 'static,
    ) -> Result<T> {
        let (reply, response) = mpsc::sync_channel(1);
        lock(&self.driver)
            .requests
            .as_ref()
            .ok_or_else(stopped)?
            .send(Box::new(|driver| start(driver, reply)))
            .map_err(|_| stopped())?;

        match response.recv_timeout(timeout) {
            Ok(result) => result,
            Err(RecvTimeoutError::Timeout) => {
                let message = format!("timed out after {timeout:?} waiting for the network task");
                Err(Error::new(ErrorKind::Timeout, message))
            }
            Err(RecvTimeoutError::Disconnected) => Err(stopped()),
        }
    }

    /// Fails if healthy nodes may refuse the changes to this node's member list.
    fn check_member_list(&self) -> Result<()> {
        let list = self.query(|state| state.cluster_key().member_list())?;
        if self.writer.has_damaged_log(&list) {
            let message = "the peer is revoked only on this node, whose log is damaged: repeat this \
                           on a healthy node, and run `consilience repair` here";
            return Err(Error::new(ErrorKind::Damaged, message));
        }
        Ok(())
    }

    /// Copies the local erasure requests to the member list. Runs on the calling thread, because it
    /// blocks on the writer.
    fn share_erasures(&self) -> Result<()> {
        let list = self.query(|state| state.cluster_key().member_list())?;
        let own_id = self.query(|state| state.id().to_string())?;
        erasure::share(&mut &self.writer, &list, &own_id)
    }
}

impl Network for Handle {
    fn end(&self) {
        // The driver stops when the channel closes.
        lock(&self.driver).requests = None;
    }

    fn listen(&self, is_temporary: bool) -> Result<()> {
        self.set_offline(false)?;
        if !is_temporary {
            self.run(Driver::end_privacy)?;
        }
        Ok(())
    }

    fn saved_spaces(&self) -> Result<SavedSpaces> {
        self.files.read_spaces()
    }

    fn call(&self, call: NetworkCall) -> Result<NetworkReply> {
        match self.execute(call.clone()) {
            // A driver that restarts, for example to take new ids, drops all open requests.
            Err(error) if error.is_store_closed() => self.execute(call),
            result => result,
        }
    }
}

impl Drop for DriverThread {
    fn drop(&mut self) {
        self.requests = None;

        // The network thread itself can hold the last reference to the store.
        if let Some(thread) = self.thread.take()
            && thread.thread().id() != thread::current().id()
        {
            // A panic has already been reported.
            let _ = thread.join();
        }
    }
}

/// Converts the response to a command that has a result.
fn reply(response: Response) -> NetworkReply {
    match response {
        Response::Forgot(was_known) => NetworkReply::Forget(was_known),
        Response::Joined(joined) => NetworkReply::Join(joined),
        Response::Synced(synced) => NetworkReply::Sync(synced),
        Response::Erased(nodes) => NetworkReply::Erased(nodes),
        Response::Done => unreachable!("the command has a result"),
    }
}

fn decisions(state: &State) -> Vec<(String, Decision)> {
    let decisions = state.rules().decisions.iter();
    decisions.map(|(id, it)| (id.to_string(), *it)).collect()
}

/// Parses a peer id, or an address that ends in one.
fn parse_peer(text: &str) -> Result<PeerId> {
    let id = text.rsplit('/').next().unwrap_or(text);
    id.parse()
        .map_err(|_| invalid(format!("\"{id}\" is not a peer id like 12D3KooW…")))
}

fn stopped() -> Error {
    let message = "the network thread has crashed: see the log, and restart the process";
    Error::new(ErrorKind::Closed, message)
}
