//! Owns the network thread, and turns the calls of a store into requests to it.
//!
//! A node that has left its cluster runs an offline driver, which answers calls but has no port.
//! The driver of a copy that is held does not dial either.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::sync::{Arc, Mutex, Weak};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use consilience_crdt::model::SpaceName;
use consilience_crdt::model::codec::encode;
use libp2p::PeerId;
use tokio::runtime;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use super::driver::{self, Resources};
use super::error::{cannot_start, invalid};
use super::persist::Files;
use super::proto::{ClusterKey, Command, SharedTicket, Ticket};
use super::request::{Query, Reply, Request};
use super::resolver;
use super::settings::{Settings, parse_address, parse_addresses};
use crate::erasure;
use crate::keys::check_released;
use crate::process::{Decision, Local, Network, NetworkCall, decode};
use crate::spaces::SavedSpaces;
use crate::writer::{Error, ErrorKind, Result, Writer, lock};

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
    requests: Option<UnboundedSender<(Request, Reply)>>,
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
    fn execute(&self, call: NetworkCall) -> Result<Vec<u8>> {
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

    fn dispatch(&self, call: NetworkCall) -> Result<Vec<u8>> {
        let query = |query| self.request(Request::Query(query), CALL_TIMEOUT);
        let command = |command| self.request(Request::Command(command), CALL_TIMEOUT);
        let keyring = &self.files.keyring;

        match call {
            NetworkCall::PeerId => query(Query::PeerId),
            NetworkCall::Replicas => query(Query::ReplicaNames),
            NetworkCall::SpaceFilter => query(Query::SpaceFilter),
            NetworkCall::Placement => query(Query::Placement),
            NetworkCall::PlacementChanges(cursor) => query(Query::PlacementChanges(cursor)),
            NetworkCall::Addresses => query(Query::Addresses),
            NetworkCall::Invite(addresses) => {
                let ticket = query(Query::Invite(parse_addresses(&addresses)?))?;
                self.request(Request::EndPrivacy, CALL_TIMEOUT)?;
                keyring.record_invitation().map(|()| ticket)
            }
            NetworkCall::SettingsProblem => unreachable!("the store answers this call itself"),
            NetworkCall::Peers => query(Query::Peers),
            NetworkCall::ConfiguredPeers => query(Query::ConfiguredPeers),
            NetworkCall::ReplacedPeers => query(Query::ReplacedPeers),
            NetworkCall::AwaitsFirstSync => {
                Ok(encode(&self.awaits_first_sync.load(Ordering::Acquire)))
            }
            NetworkCall::StrandedSpaces => query(Query::StrandedSpaces),
            NetworkCall::KeepsLocal(space) => query(Query::KeepsLocal(space)),
            NetworkCall::Decisions => query(Query::Decisions),
            NetworkCall::Admission => query(Query::Admission),
            NetworkCall::FindPeer(text) => match parse_peer(&text) {
                Ok(id) => Ok(encode(&id.to_string())),
                Err(_) => query(Query::FindPeer(text)),
            },

            NetworkCall::MergeSharedKey(_) => self.request(Request::ReloadKey, CALL_TIMEOUT),
            NetworkCall::Leave if keyring.shared_key()?.is_some() => Err(invalid(
                "a shared store cannot leave its cluster: delete the store instead",
            )),
            NetworkCall::Leave => {
                let key = ClusterKey(keyring.key_for_leaving()?.bytes);
                let response = command(Command::Leave(key))?;
                self.set_offline(true).map(|_| response)
            }
            NetworkCall::Release => self.end_hold().map(|()| encode(&())),
            NetworkCall::AcceptKey(key) => Ok(encode(&self.accept_key(&ClusterKey(key))?)),
            NetworkCall::RotateKey => self.request(Request::RotateKey, CALL_TIMEOUT),
            NetworkCall::Forget(id) => command(Command::Forget(parse_peer(&id)?)),
            NetworkCall::Decide(id, decision) => {
                let reply = command(Command::Decide(parse_peer(&id)?, decision))?;
                if decision == Decision::Revoked {
                    self.check_member_list()?;
                }
                Ok(reply)
            }
            NetworkCall::SetAdmission(admission) => command(Command::SetAdmission(admission)),
            NetworkCall::SetZone(zone) => command(Command::SetZone(zone)),
            NetworkCall::Erased(id) => command(Command::ErasureStatus(id)),
            NetworkCall::Isolate(ids) => {
                let ids = ids.iter().map(|id| parse_peer(id));
                command(Command::Isolate(ids.collect::<Result<_>>()?))
            }

            // `Cluster::join` has checked the ticket, and merged its key.
            NetworkCall::Join(ticket, _) if keyring.shared_key()?.is_some() => {
                let SharedTicket {
                    peer, addresses, ..
                } = ticket.parse()?;
                self.request(Request::Dial(peer, addresses), CONNECT_TIMEOUT)
            }
            NetworkCall::Join(ticket, replace) => {
                let ticket: Ticket = ticket.parse()?;
                keyring.check_join(&ticket.key.family_key())?;
                let join = if replace {
                    Command::LeaveAndJoin(ticket)
                } else {
                    Command::Join(ticket)
                };
                self.request(Request::Command(join), CONNECT_TIMEOUT)
            }
            NetworkCall::JoinOffline(ticket, replace) => {
                let Ticket { key, .. } = ticket.parse()?;
                keyring.check_join(&key.family_key())?;
                command(Command::JoinOffline { key, replace })?;
                self.request(Request::EndPrivacy, CALL_TIMEOUT)
            }
            NetworkCall::Sync(address, timeout) => {
                let sync = Request::Command(Command::SyncWith(parse_address(&address)?, timeout));
                self.request(sync, timeout.saturating_add(CONNECT_TIMEOUT))
            }
            NetworkCall::WaitInSync(timeout) => {
                let wait = Request::Command(Command::WaitInSync(timeout));
                self.request(wait, timeout.saturating_add(CALL_TIMEOUT))
            }
            NetworkCall::AddSpace(space) => {
                self.request(Request::Command(Command::AddSpace(space)), STORE_TIMEOUT)
            }
            NetworkCall::SetLists(lists) => command(Command::SetLists(lists)),
            NetworkCall::PauseSpace(space) => command(Command::PauseSpace(space)),
            NetworkCall::DropSpace(space, timeout) => {
                let drop = Request::Command(Command::DropSpace(space, timeout));
                self.request(drop, timeout.saturating_add(STORE_TIMEOUT))
            }

            NetworkCall::Separate(time) => self.request(Request::Separate(time), CALL_TIMEOUT),
            NetworkCall::Share => self.share_erasures().map(|()| encode(&())),
        }
    }

    /// Sends a request to the driver, and waits for the encoded response.
    fn request(&self, request: Request, timeout: Duration) -> Result<Vec<u8>> {
        let (reply, response) = mpsc::sync_channel(1);
        lock(&self.driver)
            .requests
            .as_ref()
            .ok_or_else(stopped)?
            .send((request, reply))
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
        let list = self.request(Request::Query(Query::MemberList), CALL_TIMEOUT)?;
        if self.writer.has_damaged_log(&decode(&list)?) {
            let message = "the peer is revoked only on this node, whose log is damaged: repeat this \
                           on a healthy node, and run `consilience repair` here";
            return Err(Error::new(ErrorKind::Damaged, message));
        }
        Ok(())
    }

    /// Copies the local erasure requests to the member list. Runs on the calling thread, because it
    /// blocks on the writer.
    fn share_erasures(&self) -> Result<()> {
        let query = |query| self.request(Request::Query(query), CALL_TIMEOUT);
        let list: SpaceName = decode(&query(Query::MemberList)?)?;
        let own_id: String = decode(&query(Query::PeerId)?)?;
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
            self.request(Request::EndPrivacy, CALL_TIMEOUT)?;
        }
        Ok(())
    }

    fn saved_spaces(&self) -> Result<SavedSpaces> {
        self.files.read_spaces()
    }

    fn call(&self, call: NetworkCall) -> Result<Vec<u8>> {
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
