//! The Automerge node: one document with a map per pattern. Changes are appended to a file and
//! synced over TCP.

use std::fs::File;
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use automerge::sync::{Message, State, SyncDoc};
use automerge::transaction::Transactable;
use automerge::{AutoCommit, ObjType, ROOT, ReadDoc, Value};

use crate::node::Node;
use crate::pattern::{Pattern, Patterns};

pub struct AutomergeNode {
    shared: Arc<Shared>,
    last_expected: Option<Pattern>,
}

struct Shared {
    replica: Mutex<Replica>,
    /// Notified when the peer has sent something.
    received: Condvar,
}

struct Replica {
    document: AutoCommit,
    file: File,
    peer: Option<(TcpStream, State)>,
}

impl Replica {
    /// Makes new changes durable, then sends the peer the changes that it is missing.
    fn publish(&mut self) -> Result<()> {
        let changes = self.document.save_incremental();
        if !changes.is_empty() {
            self.file.write_all(&changes)?;
            self.file.sync_data()?;
        }
        if let Some((stream, state)) = &mut self.peer
            && let Some(message) = self.document.sync().generate_sync_message(state)
        {
            let message = message.encode();
            let length = u32::try_from(message.len())?.to_le_bytes();
            stream.write_all(&[&length, &message[..]].concat())?;
        }
        Ok(())
    }

    fn write(&mut self, pattern: Pattern) -> Result<()> {
        let document = &mut self.document;
        let map = match document.get(ROOT, &pattern.id)? {
            Some((Value::Object(_), map)) => map,
            _ => document.put_object(ROOT, &pattern.id, ObjType::Map)?,
        };
        let episodes = match document.get(&map, "episodes")? {
            Some((Value::Object(_), episodes)) => episodes,
            _ => document.put_object(&map, "episodes", ObjType::Map)?,
        };
        for episode in pattern.episodes {
            document.put(&episodes, episode, true)?;
        }
        document.put(&map, "label", pattern.label)?;
        let embedding: Vec<u8> = pattern
            .embedding
            .iter()
            .flat_map(|v| v.to_le_bytes())
            .collect();
        Ok(document.put(&map, "embedding", embedding)?)
    }

    fn read(&self, id: &str) -> Result<Option<Pattern>> {
        let document = &self.document;
        let Some((_, map)) = document.get(ROOT, id)? else {
            return Ok(None);
        };
        let (_, episodes) = document.get(&map, "episodes")?.context("no episodes")?;
        let (label, _) = document.get(&map, "label")?.context("no label")?;
        let (embedding, _) = document.get(&map, "embedding")?.context("no embedding")?;
        let bytes = embedding.as_bytes().context("not bytes")?;
        let (values, _) = bytes.as_chunks();
        Ok(Some(Pattern {
            id: id.into(),
            label: label.as_str().context("not a string")?.into(),
            episodes: document.keys(&episodes).collect(),
            embedding: values
                .iter()
                .map(|value| f32::from_le_bytes(*value))
                .collect(),
        }))
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Replica> {
        self.replica.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn connect(&self, stream: &TcpStream) -> Result<()> {
        stream.set_nodelay(true)?;
        self.lock().peer = Some((stream.try_clone()?, State::new()));
        Ok(())
    }

    /// Handles the peer's sync messages until the connection closes.
    fn receive(&self, mut stream: TcpStream) -> Result<()> {
        let mut length = [0; 4];
        while stream.read_exact(&mut length).is_ok() {
            let mut message = vec![0; u32::from_le_bytes(length) as usize];
            stream.read_exact(&mut message)?;
            let message = Message::decode(&message)?;
            let mut replica = self.lock();
            let Replica { document, peer, .. } = &mut *replica;
            let (_, state) = peer.as_mut().context("not connected")?;
            document.sync().receive_sync_message(state, message)?;
            replica.publish()?;
            self.received.notify_all();
        }
        Ok(())
    }
}

impl AutomergeNode {
    pub fn open(folder: &Path) -> Result<Self> {
        let file = File::create(folder.join("patterns.automerge"))?;
        let replica = Replica {
            document: AutoCommit::new(),
            file,
            peer: None,
        };
        let shared = Arc::new(Shared {
            replica: replica.into(),
            received: Condvar::new(),
        });
        Ok(Self {
            shared,
            last_expected: None,
        })
    }

    fn in_background(&self, run: impl FnOnce(&Shared) -> Result<()> + Send + 'static) {
        let shared = self.shared.clone();
        thread::spawn(move || {
            if let Err(error) = run(&shared) {
                eprintln!("automerge: {error}");
            }
        });
    }
}

impl Node for AutomergeNode {
    fn write(&mut self, batch: Vec<Pattern>) -> Result<()> {
        let mut replica = self.shared.lock();
        batch
            .into_iter()
            .try_for_each(|pattern| replica.write(pattern))?;
        replica.publish()
    }

    fn invite(&mut self) -> Result<String> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let address = listener.local_addr()?.to_string();
        self.in_background(move |shared| {
            let (stream, _) = listener.accept()?;
            shared.connect(&stream)?;
            shared.receive(stream)
        });
        Ok(address)
    }

    fn join(&mut self, invitation: &str) -> Result<()> {
        let stream = TcpStream::connect(invitation)?;
        self.shared.connect(&stream)?;
        // Only one side starts the sync. Otherwise the document would be sent twice.
        self.shared.lock().publish()?;
        self.in_background(move |shared| shared.receive(stream));
        Ok(())
    }

    /// Automerge applies a writer's changes in order, so waiting for the last pattern is enough.
    fn expect(&mut self, patterns: &Patterns) -> Result<()> {
        self.last_expected = patterns.iter().last();
        Ok(())
    }

    fn wait(&mut self, limit: Duration) -> Result<()> {
        let last = self.last_expected.take();
        let is_missing = |replica: &mut Replica| {
            let found = last.as_ref().map(|last| replica.read(&last.id));
            !matches!(found, Some(Ok(found)) if found == last)
        };
        let waited = self
            .shared
            .received
            .wait_timeout_while(self.shared.lock(), limit, is_missing);
        let is_late = waited.unwrap_or_else(PoisonError::into_inner).1.timed_out();
        ensure!(!is_late, "timed out");
        Ok(())
    }

    fn read(&mut self, id: &str) -> Result<Option<Pattern>> {
        self.shared.lock().read(id)
    }
}
