//! Shared test helpers: deterministic replicas, change builders, and measuring the cost of a pull.

pub mod child;
pub mod contains;
pub mod files;
pub mod mount;
mod samples;
mod seeds;

use std::fs::File;
use std::io::BufReader;
use std::path::Path;
use std::sync::Arc;

use consilience::model::codec::frames;
use consilience::model::{
    Actor, Change, Embedding, EpisodeId, Event, Label, Metadata, NewDescription, Observation,
    PatternId, Ratio, ReplicaId, Text,
};
use consilience::replica::{Client, Memory, Next, Outcome, Protocol, Replica, Response, Server};
use consilience::sim::Random;
use consilience::storage::{Files, Index};
use consilience::writer::{Identity, IndexSource, Writer};
use consilience::{Space, Store};

use self::samples::data;
pub use self::seeds::{has_default_seeds, is_soak, seeds, size, variable};

pub const IDENTITY: Identity = Identity {
    replica: ReplicaId(1),
    log: 1,
    is_moved: false,
};

/// Creates an empty replica whose id is also its random seed.
pub fn replica(id: u64) -> Replica<Memory> {
    replica_of("space", id)
}

/// Like [`replica`], for any space.
pub fn replica_of(space: &str, id: u64) -> Replica<Memory> {
    let mut random = Random::new(id);
    let random = Box::new(move || random.number());
    Replica::open(space, ReplicaId(id), Memory::default(), random).unwrap()
}

/// Simulates a second process that resumes from a memory snapshot of `replica`.
pub fn resume(replica: &Replica<Memory>, seed: u64) -> Replica<Memory> {
    let mut random = Random::new(seed);
    replica.clone_process(Box::new(move || random.number()))
}

/// Opens a copy of the replica's storage in a new process, under the replica id `id`.
pub fn copy(replica: &Replica<Memory>, id: u64) -> Replica<Memory> {
    let mut random = Random::new(id);
    let random = Box::new(move || random.number());
    Replica::open("space", ReplicaId(id), replica.storage().clone(), random).unwrap()
}

/// Starts a writer thread on the given log and index.
pub fn writer(log: impl Files + 'static, index: impl Index + 'static) -> Writer {
    Writer::open(
        Arc::new(log),
        IndexSource::Open(Arc::new(index)),
        IDENTITY,
        0,
    )
    .unwrap()
}

/// Returns all `cases` at full size, and otherwise every seventh.
pub fn sample<T>(cases: impl IntoIterator<Item = T>) -> Vec<T> {
    cases.into_iter().step_by(size(7, 1)).collect()
}

pub fn pattern(id: &str) -> PatternId {
    PatternId::new(id).unwrap()
}

pub fn episodes(ids: &[&str]) -> std::collections::BTreeSet<EpisodeId> {
    ids.iter().map(|id| EpisodeId::new(id).unwrap()).collect()
}

/// Observes a pattern with episodes, a label, an embedding and an opinion.
pub fn observe(id: &str, ids: &[&str], label: &str, embedding: &[f32]) -> Change {
    Change::Observe(Observation {
        pattern: pattern(id),
        episodes: episodes(ids),
        description: Some(NewDescription {
            label: Some(Label::new(label).unwrap()),
            embedding: Some(Embedding::f32(embedding).unwrap()),
            ..NewDescription::default()
        }),
        opinion: Some((Ratio::new(0.75).ok(), Ratio::ONE)),
        weight: None,
        at: None,
    })
}

/// Returns an observation that sets only a description, backed by `weight` units of evidence.
pub fn describe(id: &str, weight: u32, description: NewDescription) -> Change {
    Change::Observe(Observation {
        pattern: pattern(id),
        episodes: episodes(&[]),
        description: Some(description),
        opinion: None,
        weight: Some(weight),
        at: None,
    })
}

/// Returns a description with only a text.
pub fn text(text: &str) -> NewDescription {
    NewDescription {
        text: Some(Text::new(text).unwrap()),
        ..NewDescription::default()
    }
}

/// Returns a description with only a label.
pub fn label(label: &str) -> NewDescription {
    NewDescription {
        label: Some(Label::new(label).unwrap()),
        ..NewDescription::default()
    }
}

/// Returns a description with only metadata.
pub fn metadata(json: &str) -> NewDescription {
    let metadata = Some(Metadata::from_json(json).unwrap());
    NewDescription {
        metadata,
        ..NewDescription::default()
    }
}

/// Returns a description with only an embedding.
pub fn vector(vector: &[f32]) -> NewDescription {
    let embedding = Some(Embedding::f32(vector).unwrap());
    NewDescription {
        embedding,
        ..NewDescription::default()
    }
}

/// Creates a replica that has applied one event from each of `writers` actors.
pub fn with_past_writers(id: u64, writers: u64) -> Replica<Memory> {
    let mut replica = replica(id);
    let mut event: Event = self::replica(99)
        .write(&Change::Cite(pattern("old"), episodes(&["e"])), 1)
        .unwrap()
        .remove(0);
    for writer in 0..writers {
        event.dot.actor = Actor(writer.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        event.pattern = pattern(&format!("old-{}", writer % 1000));
        replica.apply(&event).unwrap();
    }
    replica
}

/// Sends `to` the events that it is missing, as a custom transport would.
pub fn pull(to: &Space, from: &Space) {
    while to.replication().versions().unwrap() != from.replication().versions().unwrap() {
        let events = from
            .replication()
            .events_since(&to.replication().versions().unwrap())
            .unwrap();
        if events.is_empty() {
            return;
        }
        to.replication().apply(&events).unwrap();
    }
}

/// Returns two spaces with patterns learned from the same texts, before any sync.
pub fn two_nodes() -> [Space; 2] {
    let folder = tempfile::tempdir().unwrap();
    data(folder.path()).map(|file| {
        let store = Store::in_memory().unwrap();
        let mut file = BufReader::new(File::open(file).unwrap());
        store.load_observations(&mut file, None).unwrap();
        store.space("kjv").unwrap()
    })
}

/// Returns the cosine similarity of two vectors.
pub fn cosine(a: &[f32], b: &[f32]) -> f64 {
    let dot = |a: &[f32], b: &[f32]| -> f64 {
        a.iter()
            .zip(b)
            .map(|(a, b)| f64::from(*a) * f64::from(*b))
            .sum()
    };
    dot(a, b) / (dot(a, a) * dot(b, b)).sqrt()
}

/// The bytes and round trips of a pull.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Cost {
    pub sent: usize,
    pub received: usize,
    pub round_trips: usize,
}

impl Cost {
    pub fn bytes(self) -> usize {
        self.sent + self.received
    }
}

/// Delivers the client's pending requests to `peer`, and returns its next response.
pub fn ask(server: &mut Server, peer: &mut Replica<Memory>, next: Next) -> Response {
    if let Next::Send(requests) = next {
        for request in requests {
            server.receive(peer, request).unwrap();
        }
    }
    server.next(peer).unwrap().unwrap()
}

/// The client and server ends of a connection.
pub struct Link {
    pub client: Client,
    pub server: Server,
}

impl Default for Link {
    fn default() -> Self {
        Self::new(Protocol::V9)
    }
}

impl Link {
    pub fn new(protocol: Protocol) -> Self {
        Self {
            client: Client::new(protocol),
            server: Server::default(),
        }
    }

    /// Pulls everything from a peer, and counts the bytes of all frames.
    pub fn pull(
        &mut self,
        to: &mut Replica<Memory>,
        from: &mut Replica<Memory>,
    ) -> (Outcome, Cost) {
        let bytes = |frames: Vec<Vec<u8>>| frames.iter().map(Vec::len).sum::<usize>();
        let mut cost = Cost::default();
        let mut next = self.client.pull(to).unwrap();
        loop {
            match next {
                Next::Send(requests) => {
                    cost.round_trips += 1;
                    for request in requests {
                        cost.sent += bytes(frames(&request));
                        self.server.receive(from, request).unwrap();
                    }
                }
                Next::Wait => {}
                Next::Done(outcome) => {
                    to.merge_all().unwrap();
                    return (outcome, cost);
                }
            }

            let response = self.server.next(from).unwrap().unwrap();
            cost.received += bytes(frames(&response));
            next = self.client.receive(to, response).unwrap();
        }
    }
}

/// Compares `text` with a golden file. `CONSILIENCE_GOLDEN=write` updates the file instead.
pub fn assert_golden(name: &str, text: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/golden")
        .join(name);
    if std::env::var("CONSILIENCE_GOLDEN").is_ok_and(|value| value == "write") {
        std::fs::write(&path, text).unwrap();
    }

    let expected = std::fs::read_to_string(&path).unwrap_or_default();
    assert_eq!(
        text,
        expected,
        "{} differs; if the change is intended, run with CONSILIENCE_GOLDEN=write",
        path.display()
    );
}

/// Returns the tenant of a space, in a host without peers that quotes episodes.
#[cfg(feature = "net")]
pub fn tenant(space: &Space) -> consilience::Tenant {
    let mut settings = consilience::ConnectionSettings::default();
    settings.quote_episodes = true;
    let host = consilience::Host::new(space.store().clone(), &settings).unwrap();
    host.tenant(space.name()).unwrap()
}
