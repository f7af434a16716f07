//! The control server, which serves calls from other processes over a socket in the store's
//! directory, or a named pipe on Windows. `remote.rs` is the client.
//!
//! Each message is a 4-byte little-endian length followed by a `codec`-encoded value. The client
//! sends a [`Call`] and the server replies with a [`Response`]. Each connection has its own thread,
//! which holds a strong reference to the store only while it executes a call.
//!
//! A connection begins with the handshake [`Call::Version`]. Unless the client states this
//! process's [`VERSION`] there, all its other calls are refused.
//!
//! The socket exists from before the store is opened until after it is closed. Both can take
//! minutes, during which the handshake fails with [`in_transition`], so that others know to wait.

mod connections;

use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use consilience_crdt::model::codec::encode;
use consilience_crdt::replica::Client;
use serde::Serialize;
use serde::de::DeserializeOwned;

use self::connections::Connections;
use super::calls::{Call, Reply, VERSION, dispatch};
use super::local::{Local, Opener};
use super::request::{SHORT, decode};
use super::response::Response;
use crate::concurrency::lock;
use crate::error::{Error, ErrorKind, ErrorReason, Result};
use crate::platform::{self, FileInfo, Listener, Stream, environment};
use crate::writer::ReadMode;

pub const SOCKET: &str = "control.sock";
/// The longest message, in bytes.
const MESSAGE_MAX: u32 = 256 * 1024 * 1024;
/// On close, how long to wait for active clients to finish.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a call waits for a server to start its network. It is less than the call's timeout.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// The longest that a single call may wait for changes, in milliseconds.
const WAIT_MAX_MS: u64 = 1000;

/// The response to a handshake while the store is being opened or closed. Other versions compare
/// its kind and its message, so neither may change.
pub fn in_transition() -> Error {
    let message = "another process is opening or closing the store";
    Error::new(ErrorKind::NotFound, message)
}

/// The response to the calls of a client that has not stated this process's [`VERSION`].
///
/// Only a client that ignores the result of the handshake gets this far. Such a client hides an
/// error in the handshake itself, and after `ProcessTooOld` it would go on with default values.
fn refusal() -> Error {
    let message = format!(
        "process {} has the store open and runs a newer version of consilience: restart this \
         program with that version",
        std::process::id()
    );
    Error::locked(ErrorReason::StoreInUse, message)
}

/// The store that new connections get.
type Target = Arc<Mutex<Weak<Local>>>;

/// Passes calls to a store until it is dropped.
pub struct Service {
    target: Target,
    connections: Connections,
}

/// Accepts connections from other processes until it is dropped.
pub struct ControlServer {
    path: PathBuf,
    socket: FileInfo,
    is_stopped: Arc<AtomicBool>,
    target: Target,
    connections: Connections,
    thread: Option<JoinHandle<()>>,
}

impl ControlServer {
    /// Starts listening in the store's directory. Only the owner can connect to the socket.
    pub fn start(directory: &Path) -> io::Result<Self> {
        // The working directory may change later.
        let path = std::path::absolute(directory)?.join(SOCKET);
        // A killed process leaves a stale socket behind, which would make `bind` fail.
        drop(platform::remove_file(&path));
        let listener = Listener::bind(&path)?;
        let socket = platform::path_info(&path)?;

        let is_stopped = Arc::new(AtomicBool::new(false));
        let connections = Connections::default();
        let stopped = is_stopped.clone();
        let thread_connections = connections.clone();
        let target = Target::default();
        let thread_target = target.clone();
        let run = move || accept(listener, &stopped, &thread_target, &thread_connections);
        let thread = thread::Builder::new()
            .name("consilience-control".into())
            .spawn(environment::inherit(run))?;
        Ok(Self {
            path,
            socket,
            is_stopped,
            target,
            connections,
            thread: Some(thread),
        })
    }

    /// Starts to serve a store, which keeps this server running until it has closed.
    pub fn serve(self, local: &Arc<Local>) -> Service {
        *lock(&self.target) = Arc::downgrade(local);
        let service = Service {
            target: self.target.clone(),
            connections: self.connections.clone(),
        };
        local.control.get_or_init(|| Box::new(self));
        service
    }
}

impl Drop for ControlServer {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::SeqCst);
        // If the directory was moved, the path may now belong to another store's socket.
        if platform::path_info(&self.path).is_ok_and(|file| file.is_same_file(&self.socket)) {
            // Connect to unblock `accept`. If that fails, the thread has already exited.
            let is_awake = Stream::connect(&self.path).is_ok();
            if let Some(thread) = self.thread.take().filter(|_| is_awake) {
                drop(thread.join());
            }
            drop(platform::remove_file(&self.path));
        }
        self.connections.disconnect_idle();
    }
}

impl Service {
    /// Tells new connections that the store is closing.
    pub fn stop(&self) {
        *lock(&self.target) = Weak::new();
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        self.stop();
        let deadline = Instant::now() + DRAIN_TIMEOUT;
        while self.connections.are_in_use() && Instant::now() < deadline {
            thread::sleep(Duration::from_millis(5));
        }
        self.connections.disconnect_idle();
    }
}

fn accept(
    mut listener: Listener,
    is_stopped: &AtomicBool,
    target: &Target,
    connections: &Connections,
) {
    for number in 0.. {
        let stream = listener.accept();
        if is_stopped.load(Ordering::SeqCst) {
            return;
        }
        let Ok(mut stream) = stream else {
            // Back off: the process may be out of file descriptors.
            thread::sleep(Duration::from_millis(100));
            continue;
        };
        if let Err(refused) = connections.add(number, &stream) {
            drop(respond(&mut stream, Err(refused)));
            continue;
        }

        let local = lock(target).clone();
        let thread_connections = connections.clone();
        let serve = move || serve(stream, number, &local, &thread_connections);
        if let Err(error) = thread::Builder::new()
            .name("consilience-call".into())
            .spawn(environment::inherit(serve))
        {
            tracing::warn!(%error, "cannot spawn a thread to serve another process");
            connections.remove(number);
        }
    }
}

/// Serves one connection until it ends. The store can be closed between calls.
fn serve(mut stream: Stream, number: u64, store: &Weak<Local>, connections: &Connections) {
    let mut pull = Client::default();
    // A client that does not read its reply is disconnected.
    let _ = stream.set_write_timeout(SHORT);
    let mut client_version = None;
    loop {
        let mut call = match receive(&mut stream) {
            Ok(Call::Version(version)) => {
                // This is not the connection's first call, until which it is safe from eviction.
                client_version = Some(version);
                let reply = match store.strong_count() {
                    0 => Err(in_transition()),
                    _ => Ok(encode(&VERSION)),
                };
                let is_serving = reply.is_ok();
                if respond(&mut stream, reply).is_ok() && is_serving {
                    continue;
                }
                break;
            }
            Err(error) if !is_store_error(&error) => break,
            _ if client_version != Some(VERSION) => Err(refusal()),
            call => call.map_err(|error| Error::wrap(ErrorKind::Format, error)),
        };
        if matches!(call, Ok(Call::Network(_))) {
            wait_for_network(store);
        }
        let Some(local) = store.upgrade() else {
            break;
        };

        let wait = match &mut call {
            Ok(Call::Changes(_, _, wait)) => Some(wait),
            _ => None,
        };
        let may_wait = connections.begin_call(number, wait.is_some());
        if let Some(wait) = wait {
            // Cap the wait so that it cannot keep a closing store open. The client polls again.
            *wait = if may_wait { WAIT_MAX_MS.min(*wait) } else { 0 };
        }

        let reply = call
            .and_then(|call| dispatch(&local, &mut pull, ReadMode::MayWrite, call))
            .map(Reply::into_bytes);
        drop(local);
        if respond(&mut stream, reply).is_err() || store.strong_count() == 0 {
            break;
        }
        connections.end_call(number);
    }
    connections.remove(number);
}

/// Waits for a server to connect its store. A command that has just stepped aside for it may be in
/// the middle of a join or a sync.
fn wait_for_network(store: &Weak<Local>) {
    let deadline = Instant::now() + CONNECT_TIMEOUT;
    let is_starting = |local: Arc<Local>| local.opener == Opener::Server && !local.is_connected();
    while store.upgrade().is_some_and(is_starting) && Instant::now() < deadline {
        thread::sleep(Duration::from_millis(10));
    }
}

pub fn send<T: Serialize>(stream: &mut impl Write, message: &T) -> io::Result<()> {
    write_frame(stream, &encode(message))
}

fn respond(stream: &mut impl Write, reply: Result<Vec<u8>>) -> io::Result<()> {
    write_frame(stream, &Response(reply).into_bytes())
}

fn write_frame(stream: &mut impl Write, bytes: &[u8]) -> io::Result<()> {
    let length = u32::try_from(bytes.len())
        .ok()
        .filter(|length| *length <= MESSAGE_MAX);
    let length = length.ok_or_else(|| {
        io::Error::new(
            io::ErrorKind::InvalidInput,
            "message is longer than 256 MiB",
        )
    })?;
    stream.write_all(&length.to_le_bytes())?;
    stream.write_all(bytes)
}

/// Receives a message. If it cannot be decoded, the I/O error wraps an [`Error`].
pub fn receive<T: DeserializeOwned>(stream: &mut impl Read) -> io::Result<T> {
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let length = u32::from_le_bytes(length);
    if length > MESSAGE_MAX {
        return Err(io::ErrorKind::InvalidData.into());
    }

    // Grow the buffer as data arrives, instead of trusting the declared length.
    let mut bytes = Vec::new();
    stream.take(u64::from(length)).read_to_end(&mut bytes)?;
    if bytes.len() < length as usize {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    decode(&bytes).map_err(io::Error::other)
}

/// Whether `error` wraps an [`Error`], as opposed to a plain connection failure.
pub fn is_store_error(error: &io::Error) -> bool {
    matches!(error.get_ref(), Some(cause) if cause.is::<Error>())
}
