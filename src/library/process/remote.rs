//! The client side of the control socket, which sends calls to the process that has the store open
//! (the lock holder). `control.rs` is the server. Each connection begins with a handshake, which
//! fails unless both processes have the same [`VERSION`].
//!
//! A connection that closes without a response is inconclusive: the lock holder may have exited,
//! may be closing the store, or may have hit its connection limit. Only the store's lock shows who
//! has it open.

use std::io::{self, ErrorKind as Io, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::calls::{Call, VERSION};
use super::control::{SOCKET, in_transition, is_store_error, receive, send};
use super::lock_holder;
use super::request::decode;
use super::response::Response;
use crate::concurrency::lock;
use crate::error::{Error, ErrorKind, ErrorReason, Result};
use crate::platform::Stream;

/// After this long without progress, check whether the lock holder is suspended.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A pool of connections to the process that has the store open.
pub struct Remote {
    directory: PathBuf,
    idle: Mutex<Vec<Stream>>,
    is_lost: AtomicBool,
}

impl Remote {
    /// Connects to the lock holder of the store in `directory` and performs the handshake.
    pub fn connect(directory: &Path) -> Result<Self> {
        // A closing lock holder still accepts connections, so only a handshake shows that it is
        // serving.
        let stream = handshake(directory).map_err(|error| {
            error.downcast().unwrap_or_else(|error| {
                let message = format!(
                    "no process has the store in {} open ({error})",
                    directory.display()
                );
                Error::from_io(ErrorKind::NotFound, message, error)
            })
        })?;
        Ok(Self {
            directory: directory.into(),
            idle: vec![stream].into(),
            is_lost: false.into(),
        })
    }

    /// Creates a handle whose lock holder is unknown.
    pub fn lost(directory: &Path) -> Self {
        Self {
            directory: directory.into(),
            idle: Mutex::default(),
            is_lost: AtomicBool::new(true),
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
            Err(Ok(error)) if error == in_transition() => disconnected(io::Error::other(error)),
            Err(Ok(error)) if error.suspended_process().is_none() => return Err(error),
            Err(Ok(error)) => error,
            Err(Err(error)) => disconnected(error),
        };
        self.is_lost.store(true, Ordering::Relaxed);
        Err(error)
    }

    /// Returns a connection to the pool. It must have no outstanding response.
    pub fn release(&self, stream: Stream) {
        lock(&self.idle).push(stream);
    }

    fn call_pooled(&self, call: &Call) -> io::Result<(Response, Stream)> {
        let pooled = lock(&self.idle).pop();
        match pooled.map(|stream| exchange(stream, &self.directory, call)) {
            Some(Ok(response)) => Ok(response),
            Some(Err(error)) if is_store_error(&error) => Err(error),
            // The lock holder may have evicted the idle connection, so try a new one.
            _ => exchange(handshake(&self.directory)?, &self.directory, call),
        }
    }
}

fn disconnected(cause: io::Error) -> Error {
    let message = format!("the process that has the store open closed the connection ({cause})");
    Error::locked(ErrorReason::ProcessDisconnected, message).with_source(cause)
}

/// Opens a connection on which the lock holder has stated this process's [`VERSION`]. If the lock
/// holder responds with anything else, the I/O error wraps an [`Error`].
fn handshake(directory: &Path) -> io::Result<Stream> {
    let call = Call::version(VERSION).call;
    let (Response(reply), stream) = exchange(open_connection(directory)?, directory, &call)?;
    match reply.and_then(|bytes| decode(&bytes)) {
        Ok(VERSION) => Ok(stream),
        Ok(version) => Err(io::Error::other(other_version(directory, version))),
        Err(error) => Err(io::Error::other(error)),
    }
}

/// The error for a lock holder with another `version`. It asks to restart the older process.
fn other_version(directory: &Path, version: u32) -> Error {
    let holder = match lock_holder::pid(directory) {
        Some(pid) => format!("process {pid}"),
        None => "another process".into(),
    };
    let (age, outdated) = if version < VERSION {
        ("an older", "that process with this version")
    } else {
        ("a newer", "this program with that version")
    };
    let message = format!(
        "{holder} has the store in {} open and runs {age} version of consilience: restart \
         {outdated}",
        directory.display()
    );
    Error::locked(ErrorReason::ProcessTooOld, message)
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

    use super::*;
    use crate::process::Local;
    use crate::process::control::ControlServer;

    /// Answers the handshake of each connection with the next of `versions`, and closes the
    /// connection at its first call.
    fn serve_handshakes(directory: &Path, versions: Vec<Result<u32>>) {
        let mut listener = crate::platform::Listener::bind(&directory.join(SOCKET)).unwrap();
        thread::spawn(move || {
            for version in versions {
                let mut stream = listener.accept().unwrap();
                assert!(matches!(receive(&mut stream), Ok(Call::Version(VERSION))));
                send(&mut stream, &version.map(|version| encode(&version))).unwrap();
                drop(receive::<Call>(&mut stream));
            }
        });
    }

    #[test]
    fn a_lock_holder_of_another_version_is_refused_and_the_older_process_is_named() {
        let directory = tempfile::tempdir().unwrap();
        serve_handshakes(directory.path(), vec![Ok(VERSION - 1), Ok(VERSION + 1)]);
        for advice in ["restart that process", "restart this program"] {
            let error = Remote::connect(directory.path()).err().unwrap();
            assert_eq!(error.reason(), Some(ErrorReason::ProcessTooOld));
            assert!(error.to_string().contains(advice), "{error}");
        }
    }

    #[test]
    fn a_successor_of_another_version_gets_no_call() {
        let directory = tempfile::tempdir().unwrap();
        serve_handshakes(directory.path(), vec![Ok(VERSION), Ok(VERSION - 1)]);
        let remote = Remote::connect(directory.path()).unwrap();
        let error = remote.call(&mut None, &Call::Compact).unwrap_err();
        assert_eq!(error.reason(), Some(ErrorReason::ProcessTooOld));
    }

    #[test]
    fn a_lock_holder_that_disconnects_or_is_closing_is_lost() {
        for second in [Ok(VERSION), Err(in_transition())] {
            let directory = tempfile::tempdir().unwrap();
            serve_handshakes(directory.path(), vec![Ok(VERSION), second]);
            let remote = Remote::connect(directory.path()).unwrap();
            let error = remote.call(&mut None, &Call::Compact).unwrap_err();
            assert_eq!(error.reason(), Some(ErrorReason::ProcessDisconnected));
            assert!(remote.is_lost());
        }
    }

    #[test]
    fn a_client_is_refused_unless_it_has_stated_this_version() {
        let directory = tempfile::tempdir().unwrap();
        let local = Arc::new(Local::in_memory().unwrap());
        let server = ControlServer::start(directory.path()).unwrap();
        let _service = server.serve(&local);

        for version in [None, Some(VERSION - 1), Some(VERSION + 1), Some(VERSION)] {
            let mut stream = open_connection(directory.path()).unwrap();
            if let Some(version) = version {
                send(&mut stream, &Call::Version(version)).unwrap();
                let Response(reply) = receive(&mut stream).unwrap();
                assert_eq!(decode(&reply.unwrap()), Ok(VERSION));
            }

            let [unknown, known] = ["Unknown", "Spaces"].map(|call| {
                send(&mut stream, &call).unwrap();
                receive::<Response>(&mut stream).unwrap().0
            });
            if version == Some(VERSION) {
                assert_eq!(unknown.unwrap_err().kind(), ErrorKind::Format);
                known.unwrap();
            } else {
                assert_eq!(unknown, known);
                let error = known.unwrap_err();
                assert_eq!(error.reason(), Some(ErrorReason::StoreInUse));
                assert!(
                    error.to_string().contains("restart this program"),
                    "{error}"
                );
            }
        }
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
