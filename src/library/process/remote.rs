//! The client side of the control socket, which sends calls to the process that has the store open
//! (the lock holder). `control.rs` is the server, and `compat.rs` converts calls for a lock holder
//! of an earlier version.
//!
//! A connection that closes without a response is inconclusive: the lock holder may have exited,
//! may be closing the store, or may have hit its connection limit. Only the store's lock shows who
//! has it open.

pub(super) mod compat;

use std::io::{self, ErrorKind as Io, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use self::compat::Capability;
use super::calls::{Call, VERSION};
use super::control::{SOCKET, is_store_error, receive, send};
use super::lock_holder;
use super::request::decode;
use super::response::Response;
use crate::platform::Stream;
use crate::writer::{Error, ErrorKind, ErrorReason, Result, lock};

/// After this long without progress, check whether the lock holder is suspended.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The first version that responds to an unknown call. Earlier ones close the connection.
const REJECTS_UNKNOWN_CALLS: u32 = 6;

/// A pool of connections to the process that has the store open.
pub struct Remote {
    directory: PathBuf,
    idle: Mutex<Vec<Stream>>,
    is_lost: AtomicBool,
    /// The latest capability that the lock holder has shown.
    confirmed: Mutex<Option<Capability>>,
}

impl Remote {
    /// Connects to the lock holder of the store in `directory` and performs the handshake.
    pub fn connect(directory: &Path) -> Result<Self> {
        // A closing lock holder still accepts connections, so only a handshake shows that it is
        // serving.
        let (Response(reply), stream) = handshake(directory).map_err(|error| {
            error.downcast().unwrap_or_else(|error| {
                let message = format!(
                    "no process has the store in {} open ({error})",
                    directory.display()
                );
                Error::from_io(ErrorKind::NotFound, message, error)
            })
        })?;
        reply?;
        Ok(Self {
            directory: directory.into(),
            idle: vec![stream].into(),
            is_lost: false.into(),
            confirmed: Mutex::default(),
        })
    }

    /// Creates a handle whose lock holder is unknown.
    pub fn lost(directory: &Path) -> Self {
        Self {
            directory: directory.into(),
            idle: Mutex::default(),
            is_lost: AtomicBool::new(true),
            confirmed: Mutex::default(),
        }
    }

    pub fn folder(&self) -> &Path {
        &self.directory
    }

    /// Whether a call got no response, in which case the store may have a new lock holder or none.
    pub fn is_lost(&self) -> bool {
        self.is_lost.load(Ordering::Relaxed)
    }

    /// Performs a call on `stream`, or on a pooled or new connection if `stream` is `None`. The
    /// connection that delivered the response is left in `stream`. Returns the encoded result.
    pub fn call(&self, stream: &mut Option<Stream>, call: &Call) -> Result<Vec<u8>> {
        let converted = compat::form_for_earlier_versions(call);
        let call = converted.as_ref().unwrap_or(call);
        let response = match stream.take() {
            Some(stream) => exchange(stream, &self.directory, call),
            None => self.call_pooled(call),
        };
        let error = match response.map_err(io::Error::downcast::<Error>) {
            Ok((Response(reply), used)) => {
                *stream = Some(used);
                match reply {
                    // The lock holder has closed the store, but this handle is still open.
                    Err(error) if error.is_store_closed() => error,
                    reply => return reply,
                }
            }
            Err(Ok(error)) if error.suspended_process().is_none() => return Err(error),
            Err(Ok(error)) => error,
            Err(Err(error)) => {
                let message = format!(
                    "the process that has the store open closed the connection ({error}); if this \
                     happens again, it may be running an older version of consilience: restart it \
                     (its PID is in the store's LOCK file)"
                );
                let reason = if self.drops_unknown_calls() {
                    ErrorReason::ProcessTooOld
                } else {
                    ErrorReason::ProcessDisconnected
                };
                Error::locked(reason, message).with_source(error)
            }
        };
        self.is_lost.store(true, Ordering::Relaxed);
        Err(error)
    }

    /// Fails unless the lock holder has `capability`. A refusal is not cached, because it asks the
    /// user to restart that process.
    pub fn require(&self, stream: &mut Option<Stream>, capability: Capability) -> Result<()> {
        if *lock(&self.confirmed) < Some(capability) {
            self.call(stream, &capability.witness())?;
            *lock(&self.confirmed) = Some(capability);
        }
        Ok(())
    }

    /// Returns a connection to the pool. It must have no outstanding response.
    pub fn release(&self, stream: Stream) {
        lock(&self.idle).push(stream);
    }

    /// Whether the lock holder is still serving, and is of a version that closes the connection
    /// after an unknown call.
    fn drops_unknown_calls(&self) -> bool {
        let Ok((Response(Ok(reply)), _)) = handshake(&self.directory) else {
            return false;
        };
        decode::<u32>(&reply).is_ok_and(|version| version < REJECTS_UNKNOWN_CALLS)
    }

    fn call_pooled(&self, call: &Call) -> io::Result<(Response, Stream)> {
        let pooled = lock(&self.idle).pop();
        match pooled.map(|stream| exchange(stream, &self.directory, call)) {
            Some(Ok(response)) => Ok(response),
            Some(Err(error)) if is_store_error(&error) => Err(error),
            // The lock holder may have evicted the idle connection, so try a new one.
            _ => {
                // Another process may answer it.
                *lock(&self.confirmed) = None;
                exchange(open_connection(&self.directory)?, &self.directory, call)
            }
        }
    }
}

/// Asks the lock holder for its version, on a new connection.
fn handshake(directory: &Path) -> io::Result<(Response, Stream)> {
    exchange(
        open_connection(directory)?,
        directory,
        &Call::version(VERSION).call,
    )
}

/// Opens a new connection to the lock holder of the store in `directory`.
fn open_connection(directory: &Path) -> io::Result<Stream> {
    // Linux queues a few thousand connections for a suspended process. Once the backlog is full,
    // `connect` blocks until the process resumes.
    lock_holder::check_without_locking(directory).map_err(io::Error::other)?;
    let mut stream = Stream::connect(&directory.join(SOCKET))?;
    stream.set_read_timeout(POLL_INTERVAL)?;
    stream.set_write_timeout(POLL_INTERVAL)?;
    Ok(stream)
}

/// Sends a call and waits for the response. Returns the connection for reuse.
fn exchange(mut stream: Stream, directory: &Path, call: &Call) -> io::Result<(Response, Stream)> {
    let mut retrying = RetryingStream {
        stream: &mut stream,
        directory,
        timeout: call.timeout(),
    };
    let reply = match send(&mut retrying, call) {
        Err(error) if error.kind() == Io::InvalidInput => {
            let message = format!(
                "the request is too large to send to the process that has the store open; split \
                 it, or stop that process ({error})"
            );
            Response(Err(Error::from_io(ErrorKind::Invalid, message, error)))
        }
        Err(error) if is_store_error(&error) => return Err(error),
        // A lock holder that refuses the connection replies without reading the call, so try to
        // read a response even if sending failed.
        sent => receive(&mut retrying).map_err(|error| sent.err().unwrap_or(error))?,
    };
    Ok((reply, stream))
}

/// A stream adapter that retries on socket timeouts, and fails early if the lock holder is
/// suspended.
struct RetryingStream<'a> {
    stream: &'a mut Stream,
    directory: &'a Path,
    /// How long the lock holder may stay silent.
    timeout: Duration,
}

impl RetryingStream<'_> {
    /// Retries `attempt`, which blocks for at most [`POLL_INTERVAL`], until it completes.
    fn wait(
        &mut self,
        mut attempt: impl FnMut(&mut Stream) -> io::Result<usize>,
    ) -> io::Result<usize> {
        let start = Instant::now();
        loop {
            match attempt(self.stream) {
                Err(error) if matches!(error.kind(), Io::WouldBlock | Io::TimedOut) => {}
                result => return result,
            }
            lock_holder::check(self.directory).map_err(io::Error::other)?;
            if start.elapsed() >= self.timeout {
                let message = "the process that has the store open is not responding";
                let error = Error::locked(ErrorReason::ProcessUnresponsive, message);
                return Err(io::Error::other(error));
            }
        }
    }
}

impl Read for RetryingStream<'_> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        self.wait(|stream| stream.read(bytes))
    }
}

impl Write for RetryingStream<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.wait(|stream| stream.write(bytes))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::thread;

    use consilience_crdt::model::codec::encode;
    use serde::Serialize;

    use super::*;
    use crate::process::Local;
    use crate::process::control::ControlServer;

    /// Reports `version` in the handshake, and closes the connection after any call but `Spaces`.
    fn serve_and_disconnect(directory: &Path, version: u32) {
        let mut listener = crate::platform::Listener::bind(&directory.join(SOCKET)).unwrap();
        thread::spawn(move || {
            while let Ok(mut stream) = listener.accept() {
                while let Ok(call) = receive(&mut stream) {
                    let reply: Result<Vec<u8>> = match call {
                        Call::Version(_) => Ok(encode(&version)),
                        Call::Spaces => Ok(encode(&["default"])),
                        _ => break,
                    };
                    send(&mut stream, &reply).unwrap();
                }
            }
        });
    }

    #[test]
    fn a_call_unknown_to_an_older_server_suggests_a_restart() {
        let directory = tempfile::tempdir().unwrap();
        serve_and_disconnect(directory.path(), 5);
        let remote = Remote::connect(directory.path()).unwrap();
        let spaces = remote.call(&mut None, &Call::Spaces).unwrap();
        assert_eq!(decode::<Vec<String>>(&spaces).unwrap(), ["default"]);
        assert!(!remote.is_lost());
        let error = remote.call(&mut None, &Call::Compact).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Locked);
        assert_eq!(error.reason(), Some(ErrorReason::ProcessTooOld));
        assert!(error.to_string().contains("restart it"), "{error}");
        // The next call is a new attempt.
        assert!(remote.is_lost() && remote.call(&mut None, &Call::Spaces).is_ok());
    }

    #[test]
    fn a_disconnect_by_a_current_server_is_not_blamed_on_its_version() {
        let directory = tempfile::tempdir().unwrap();
        serve_and_disconnect(directory.path(), VERSION);
        let remote = Remote::connect(directory.path()).unwrap();
        let error = remote.call(&mut None, &Call::Compact).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Locked);
        assert_eq!(error.reason(), Some(ErrorReason::ProcessDisconnected));
    }

    #[test]
    fn an_unknown_call_returns_an_error_and_keeps_the_connection() {
        #[derive(Serialize)]
        enum Later {
            Unknown(u8),
        }
        let directory = tempfile::tempdir().unwrap();
        let local = Local::in_memory().unwrap();
        let local = Arc::new(local);
        let _server = ControlServer::start(directory.path())
            .unwrap()
            .serve(&local);
        let mut stream = open_connection(directory.path()).unwrap();
        send(&mut stream, &Later::Unknown(1)).unwrap();
        let error = receive::<Response>(&mut stream).unwrap().0.unwrap_err();
        assert_eq!(error.reason(), Some(ErrorReason::ProcessTooOld));
        assert!(
            error.to_string().contains("restart that process"),
            "{error}"
        );
        send(&mut stream, &Call::Version(VERSION)).unwrap();
        assert_eq!(
            decode::<u32>(&receive::<Response>(&mut stream).unwrap().0.unwrap()),
            Ok(VERSION)
        );
    }

    #[test]
    fn a_truncated_response_counts_as_a_lost_connection() {
        let directory = tempfile::tempdir().unwrap();
        let mut listener = crate::platform::Listener::bind(&directory.path().join(SOCKET)).unwrap();
        thread::spawn(move || {
            let mut stream = listener.accept().unwrap();
            receive::<Call>(&mut stream).unwrap();
            stream.write_all(&[100, 0, 0, 0, 1]).unwrap();
        });
        let remote = Remote {
            is_lost: AtomicBool::new(false),
            ..Remote::lost(directory.path())
        };
        let error = remote.call(&mut None, &Call::Spaces).unwrap_err();
        assert!(
            error.kind() == ErrorKind::Locked && remote.is_lost(),
            "{error}"
        );
    }
}
