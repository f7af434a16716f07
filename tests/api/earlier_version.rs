//! Imitates a process of an earlier version that has a store open.

use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use consilience::platform::{Listener, Stream};
use consilience::{ErrorKind, Store};
use consilience_crdt::model::codec::encode;
use tempfile::TempDir;

const SOCKET: &str = "control.sock";
/// The reply of earlier versions to a call that they cannot decode.
const UNKNOWN_CALL: &str = "the process that has the store open runs an older version of \
    consilience, which does not support this: restart that process (its PID is in the store's LOCK \
    file)";

/// A proxy for the control socket of an open store that rejects some calls as unknown.
pub struct EarlierVersion {
    directory: TempDir,
    rejected: Arc<AtomicUsize>,
}

impl EarlierVersion {
    pub fn start(store: &Path, unknown_calls: &'static [&str]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let mut listener = Listener::bind(&directory.path().join(SOCKET)).unwrap();
        let socket = store.join(SOCKET);
        let rejected = Arc::<AtomicUsize>::default();

        let counter = rejected.clone();
        thread::spawn(move || {
            while let Ok(client) = listener.accept() {
                let server = Stream::connect(&socket).unwrap();
                let counter = counter.clone();
                thread::spawn(move || relay(client, server, unknown_calls, &counter));
            }
        });
        Self {
            directory,
            rejected,
        }
    }

    pub fn attach(&self) -> Store {
        let options = Store::options().attached();
        options.open(self.directory.path()).unwrap()
    }

    pub fn rejected_calls(&self) -> usize {
        self.rejected.load(Ordering::Relaxed)
    }
}

fn relay(
    mut client: Stream,
    mut server: Stream,
    unknown_calls: &[&str],
    rejected: &AtomicUsize,
) -> io::Result<()> {
    loop {
        // A call with arguments is a map with one entry, whose key is the name of the call.
        let call = receive(&mut client)?;
        let is_unknown = |name| call == encode(name) || call[1..].starts_with(&encode(name));
        let reply = if unknown_calls.iter().any(is_unknown) {
            rejected.fetch_add(1, Ordering::Relaxed);
            encode(&Err::<(), _>((ErrorKind::Locked, UNKNOWN_CALL)))
        } else {
            send(&mut server, &call)?;
            receive(&mut server)?
        };
        send(&mut client, &reply)?;
    }
}

fn send(stream: &mut Stream, message: &[u8]) -> io::Result<()> {
    stream.write_all(&u32::try_from(message.len()).unwrap().to_le_bytes())?;
    stream.write_all(message)
}

fn receive(stream: &mut Stream) -> io::Result<Vec<u8>> {
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let mut message = vec![0; u32::from_le_bytes(length) as usize];
    stream.read_exact(&mut message)?;
    Ok(message)
}
