//! Invariants that must hold for any untrusted input. Each public function is the body of one fuzz
//! target, and panics if an invariant is violated.

#[cfg(feature = "net")]
#[path = "fuzz/overlay.rs"]
mod overlay;
#[cfg(test)]
#[path = "fuzz/replay.rs"]
mod replay;
#[path = "fuzz/targets"]
mod targets {
    pub mod dumps;
    pub mod filters;
    pub mod remotes;
    #[cfg(feature = "net")]
    pub mod tickets;
}

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};

use consilience::storage::{Disk, Files, Log, MemoryIndex, SpaceStorage, TemporaryFiles};
use consilience_crdt::model::codec::{
    self, Assembler, Compression, HEADER, MESSAGE_MAX, Sequence, content_digest, encode,
};
use consilience_crdt::model::{
    Change, Content, Digest, Embedding, EpisodeId, Event, Label, NewDescription, Observation,
    PatternId, Ratio, ReplicaId, SpaceName, Text,
};
use consilience_crdt::replica::{Client, Error, Next, Replica, Request, Response, Server, Storage};
use consilience_sim::Random;
use serde::{Deserialize, Serialize};

pub use self::targets::dumps::dumps;
pub use self::targets::filters::filters;
pub use self::targets::remotes::remotes;
#[cfg(feature = "net")]
pub use self::targets::tickets::tickets;

/// Two replicas must converge within this many pulls in each direction.
const PULLS: usize = 8;
/// Logs with more events per actor than this are too slow to repair while fuzzing.
const EVENTS_MAX: u64 = 1 << 16;

/// Delivers each frame both as a request and as a response. The replica must handle or reject it,
/// and remain consistent.
pub fn frames(input: &[u8]) {
    for skips_checks in [false, true] {
        frames_of(skips_checks, input);
    }
}

/// With `skips_checks`, each pull has already found a difference when its first response arrives.
fn frames_of(skips_checks: bool, mut input: &[u8]) {
    let mut node = Node::with_patterns(1);
    let replica = &mut node.replicas[0];
    let mut requests = Assembler::default();
    let mut responses = Assembler::default();
    let mut client = Client::default();
    let mut server = Server::default();

    while let Some(frame) = next_frame(&mut input) {
        match requests.push::<Request>(&frame) {
            Ok(None) => {}
            Ok(Some(request)) => {
                assert_eq!(round_trip(&request, Compression::LZ4), request);
                if answer(&mut server, replica, request).is_err() {
                    server = Server::default();
                }
            }
            Err(_) => requests = Assembler::default(),
        }

        match responses.push::<Response>(&frame) {
            Ok(None) => {}
            Ok(Some(response)) => {
                assert_eq!(round_trip(&response, Compression::LZ4), response);
                if client.is_idle() {
                    let next = client.pull(replica).unwrap();
                    if skips_checks
                        && let Next::Send(requests) = next
                        && let [Request::Check { .. }] = requests[..]
                    {
                        let differs = Response::Buckets(vec![0; 8]);
                        client.receive(replica, differs).unwrap();
                    }
                }
                match client.receive(replica, response) {
                    Ok(Next::Done(_)) => replica.merge_all().unwrap(),
                    Ok(Next::Send(_) | Next::Wait) => {}
                    Err(error) => {
                        assert!(!matches!(error, Error::Storage(_)), "{error}");
                        client = Client::default();
                    }
                }
            }
            Err(_) => responses = Assembler::default(),
        }
    }

    node.check();
}

/// Treats the input as a sync stream, with its compression, batches and control messages. Requests
/// go to a replica, and all other messages to the state machine of a node. Both must handle or
/// reject each message. The body of each frame also serves as gossip on the shared topic.
#[cfg(feature = "net")]
pub fn streams(mut input: &[u8]) {
    use consilience::net::COMPRESSION;
    use consilience::net::proto::wire::StreamMessage;

    let compression = Compression {
        decompress: |block, length| {
            let bytes = (COMPRESSION.decompress)(block, length)?;
            assert!(bytes.len() <= codec::FRAME_MAX, "{} bytes", bytes.len());
            Some(bytes)
        },
        ..COMPRESSION
    };
    let mut node = Node::with_patterns(1);
    let mut overlay = overlay::Overlay::start();
    let mut assembler = Assembler::new(compression);
    let mut server = Server::default();

    while let Some(frame) = next_frame(&mut input) {
        shared_gossip(&frame[HEADER..]);
        let message = match assembler.push::<StreamMessage>(&frame) {
            Ok(Some(message)) => message,
            Ok(None) => continue,
            Err(_) => {
                assembler = Assembler::new(compression);
                continue;
            }
        };
        assert_eq!(round_trip(&message, compression), message);

        let mut requests = Vec::new();
        match message {
            StreamMessage::Hello(hello) => overlay.receive_hello(hello),
            StreamMessage::Offer(offer) => overlay.receive_offer(offer),
            StreamMessage::Control(message) => overlay.receive(message),
            StreamMessage::Request(space, request) => requests.push((space, request)),
            StreamMessage::Batch(batch) => requests = batch,
            // A poll has no content, so it serves to let time pass.
            StreamMessage::Poll => overlay.wait(1),
            // The transport answers it by itself.
            StreamMessage::Inquiry(_) => {}
        }
        for (_, request) in requests {
            if answer(&mut server, &mut node.replicas[0], request).is_err() {
                server = Server::default();
            }
        }
    }

    overlay.check();
    node.check();
}

/// Data on the shared topic must be refused, or split into a name and a message without a loss.
#[cfg(feature = "net")]
fn shared_gossip(data: &[u8]) {
    use consilience::net::gossip_message::{decode, take_space, with_space};

    let mut message = data.to_vec();
    if let Ok(space) = take_space(&mut message) {
        assert_eq!(with_space(&space, &message), data);
        drop(decode(&message));
    }
}

/// Splits off the next frame. Clamps its length to the remaining input, so that a mutation
/// elsewhere does not discard its body.
fn next_frame(input: &mut &[u8]) -> Option<Vec<u8>> {
    let (header, rest) = input.split_first_chunk::<HEADER>()?;
    let (length, version_and_flags) = header.split_first_chunk()?;
    let length = u32::from_le_bytes(*length).min(u32::try_from(rest.len()).ok()?);
    let (body, rest) = rest.split_at(usize::try_from(length).ok()?);
    *input = rest;
    Some([&length.to_le_bytes(), version_and_flags, body].concat())
}

/// Encodes and decodes a message.
fn round_trip<T: Serialize + for<'a> Deserialize<'a>>(message: &T, compression: Compression) -> T {
    let mut assembler = Assembler::new(compression);
    codec::frames_with(message, compression)
        .iter()
        .find_map(|frame| assembler.push(frame).unwrap())
        .unwrap()
}

fn answer(
    server: &mut Server,
    replica: &mut Replica<SpaceStorage>,
    request: Request,
) -> Result<(), Error> {
    let result = server.receive(replica, request);
    assert!(!matches!(result, Err(Error::Storage(_))), "{result:?}");
    result?;
    let mut size = 0;
    while let Some(response) = server.next(replica).unwrap() {
        size += encode(&response).len();
        assert!(
            size <= MESSAGE_MAX,
            "a store with a few patterns sends {size} bytes"
        );
    }
    Ok(())
}

/// Applies the events to two replicas in different orders. Both must remain consistent and
/// converge.
pub fn events(input: &[u8]) {
    let events = Sequence::<Event>::new(input)
        .map_while(Result::ok)
        .map(|mut event| {
            // The fuzzer cannot guess content digests, so compute them here.
            if let Some(named) = &mut event.writes.description {
                for content in &event.contents {
                    let digest = Some(content_digest(&event.pattern, content));
                    match content {
                        Content::Embedding(_) => named.embedding = digest,
                        Content::Text(_) => named.text = digest,
                        Content::Metadata(_) => named.metadata = digest,
                    }
                }
            }
            event
        });
    let events: Vec<Event> = events.collect();

    let mut nodes = [Node::with_patterns(1), Node::with_patterns(2)];
    let [first, second] = &mut nodes;
    let apply = |node: &mut Node, event: &Event| match node.replicas[0].apply(event) {
        Ok(_) | Err(Error::Malformed(_)) => {}
        Err(error) => panic!("{error}"),
    };

    for event in events.iter().chain(&events) {
        apply(first, event);
    }
    for event in events.iter().rev().chain(&events) {
        apply(second, event);
    }

    converge(&mut first.replicas[0], &mut second.replicas[0]);
    for node in nodes {
        node.check();
    }
}

fn converge<S: Storage, T: Storage>(first: &mut Replica<S>, second: &mut Replica<T>) {
    let is_equal = (0..PULLS).any(|_| {
        first.pull_from(second).unwrap();
        second.pull_from(first).unwrap();
        first.root().unwrap() == second.root().unwrap() && first.versions() == second.versions()
    });
    assert!(
        is_equal,
        "{:?} and {:?}",
        first.versions(),
        second.versions()
    );
}

/// Treats the input as log records. A checksum of 0 marks a record as corrupt, and all other
/// checksums are recomputed. The store must open the log or return an error, keep the records
/// before the corruption, and be repairable.
pub fn log(input: &[u8]) {
    let (files, intact) = log_files(input).unwrap();
    let opened = Node::open(&files, 1);

    let log = Log::open(Arc::new(files.clone())).unwrap();
    let mut position = 0;
    for body in intact {
        let entry = log.read(position).unwrap();
        assert_eq!(entry.body(), body);
        position = entry.next;
    }

    // A record can have a valid checksum and still be invalid.
    let Ok(mut node) = opened else { return };
    if node
        .replicas
        .iter_mut()
        .try_for_each(Replica::merge_all)
        .is_err()
    {
        return;
    }

    // Skip the repair if no space has a name (nothing to repair), if two spaces share a name (only
    // one would be repaired), or if there are too many events (each takes time).
    let names: BTreeSet<SpaceName> = node
        .disk
        .lock()
        .unwrap()
        .spaces()
        .map(|(_, name)| name.clone())
        .collect();
    let versions = node
        .replicas
        .iter()
        .flat_map(|replica| replica.versions().iter());
    let is_long = versions.map(|last| last.counter).max() > Some(EVENTS_MAX);
    if names.is_empty() || names.len() < node.replicas.len() || is_long {
        return;
    }

    let roots = node.roots();
    if node.rewrite_log().is_ok() {
        assert_eq!(node.roots(), roots);
        assert_eq!(
            node.disk.lock().unwrap().log().verify().unwrap(),
            [] as [u64; 0]
        );
        node.check();
    }
}

/// Builds a log from the input. Also returns the bodies of the records before the first corrupt
/// write.
fn log_files(mut input: &[u8]) -> std::io::Result<(TemporaryFiles, Vec<&[u8]>)> {
    const RECORD_HEADER: usize = 12;
    let files = TemporaryFiles::default();
    let mut log = Log::open(Arc::new(files.clone()))?;
    let mut damaged = Vec::new();
    let mut bodies = Vec::new();
    let mut intact = 0;

    while let Some((header, rest)) = input.split_first_chunk::<RECORD_HEADER>() {
        let [a, b, _, flags, space, _, _, _, checksum @ ..] = header;
        let continues = flags & 0x80 != 0;
        let is_start = flags & 0x20 != 0;
        let length = usize::from(u16::from_le_bytes([*a, *b])).min(rest.len());
        let (body, rest) = rest.split_at(length);
        input = rest;
        if *checksum == [0; 4] {
            damaged.push(log.end());
        }
        // Extent records and drop records have the highest space number.
        let space = match *space {
            u8::MAX => u16::MAX,
            space => space.into(),
        };
        log.append(space, is_start, body)?;
        bodies.push(body);
        if !continues {
            log.end_write();
            log.sync()?;
            if damaged.is_empty() {
                intact = bodies.len();
            }
        }
    }

    log.sync()?;
    bodies.truncate(intact);
    let mut bytes = vec![0; usize::try_from(log.end()).unwrap_or_default()];
    files.read(0, &mut bytes)?;
    for position in damaged {
        bytes[usize::try_from(position).unwrap_or_default() + RECORD_HEADER - 1] ^= 1;
    }
    files.cut(0)?;
    files.tear(&bytes);
    Ok((files, bodies))
}

/// An in-memory store with a replica for each space.
struct Node {
    files: TemporaryFiles,
    disk: Arc<Mutex<Disk>>,
    replicas: Vec<Replica<SpaceStorage>>,
}

impl Node {
    /// Opens a store from its log alone, with an empty index.
    fn open(files: &TemporaryFiles, seed: u64) -> Result<Self, Error> {
        let disk = Disk::open(Arc::new(files.clone()), Arc::new(MemoryIndex::default()))?;
        let spaces: Vec<SpaceName> = disk.spaces().map(|(_, name)| name.clone()).collect();
        let mut node = Self {
            files: files.clone(),
            disk: Arc::new(Mutex::new(disk)),
            replicas: Vec::new(),
        };
        node.disk.lock().unwrap().start_replay()?;
        spaces.iter().try_for_each(|space| node.add(space, seed))?;
        node.disk.lock().unwrap().end_replay()?;
        Ok(node)
    }

    fn add(&mut self, space: &SpaceName, seed: u64) -> Result<(), Error> {
        let storage = SpaceStorage::open(self.disk.clone(), space)?;
        let mut random = Random::new(seed);
        let random = Box::new(move || random.number());
        self.replicas.push(Replica::open(
            space.as_str(),
            ReplicaId(seed),
            storage,
            random,
        )?);
        Ok(())
    }

    /// Creates a store with one space and a few patterns.
    fn with_patterns(seed: u64) -> Self {
        let mut node = Self::open(&TemporaryFiles::default(), seed).unwrap();
        node.add(&SpaceName::new("space").unwrap(), seed).unwrap();
        let observe = |id: &str, episode: &str| {
            Change::Observe(Observation {
                pattern: PatternId::new(id).unwrap(),
                episodes: [EpisodeId::new(episode).unwrap()].into(),
                description: Some(NewDescription {
                    label: Some(Label::new(id).unwrap()),
                    embedding: Some(Embedding::f32(&[0.5]).unwrap()),
                    text: (id == "rain").then(|| Text::new("it rains").unwrap()),
                    metadata: None,
                }),
                opinion: Some((Some(Ratio::ONE), Ratio::ONE)),
                weight: None,
                at: None,
            })
        };
        let removed = Change::Remove(PatternId::new("sun").unwrap());
        for change in [
            observe("rain", "a"),
            observe("sun", "b"),
            observe("rain", "c"),
            removed,
        ] {
            node.replicas[0].write(&change, 1).unwrap();
        }
        node
    }

    fn rewrite_log(&mut self) -> Result<(), consilience_crdt::replica::Error> {
        self.replicas.iter_mut().try_for_each(Replica::merge_all)?;
        let cut = self.disk.lock().unwrap().seal_files()?;
        for replica in &mut self.replicas {
            let mut rewrite = replica.begin_rewrite(cut)?;
            replica.select_until(&mut rewrite, cut)?;
            while replica.rewrite_next(&mut rewrite)? {}
        }
        Ok(self.disk.lock().unwrap().truncate(cut)?)
    }

    fn roots(&self) -> Vec<Digest> {
        self.replicas
            .iter()
            .map(|replica| replica.root().unwrap())
            .collect()
    }

    /// Asserts that every pattern is readable, and that the log alone restores all of them.
    fn check(mut self) {
        for replica in &mut self.replicas {
            replica.merge_all().unwrap();
            for key in replica
                .keys()
                .filter(|key| !replica.lost().contains_key(key))
            {
                let stored = replica.storage().pattern(&key).unwrap().unwrap();
                replica.get(&stored.pattern).unwrap();
            }
        }

        self.disk.lock().unwrap().commit().unwrap();
        let restored = Self::open(&self.files, 3).unwrap();
        for (replica, mut restored) in self.replicas.iter().zip(restored.replicas) {
            restored.merge_all().unwrap();
            assert_eq!(restored.versions(), replica.versions());
            // A lost pattern has a random digest.
            assert!(
                restored.root().unwrap() == replica.root().unwrap() || !replica.lost().is_empty()
            );
        }
    }
}
