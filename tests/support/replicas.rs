//! Deterministic replicas in memory, builders of changes, and the cost of a pull.

use consilience_crdt::model::codec::frames;
use consilience_crdt::model::{
    Change, Embedding, EpisodeId, Label, Metadata, NewDescription, Observation, PatternId, Ratio,
    ReplicaId, Text,
};
use consilience_crdt::replica::{Client, Memory, Next, Outcome, Replica, Response, Server};

use super::Random;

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

/// Returns a random change to one of three patterns.
pub fn random_change(random: &mut Random) -> Change {
    let id = format!("p{}", random.below(3));
    let ids = ["a", "b", "c", "d"];
    let first = random.pick(&ids);
    let second = random.pick(&ids);
    match random.below(13) {
        10 => describe(&id, 1, text(random.pick(&["x", "y"]))),
        11 => describe(&id, 1, label(random.pick(&["x", "y"]))),
        12 => describe(&id, 1, vector(&[1.0, random.pick(&[0.0, 1.0])])),
        0..=4 => {
            let embedding = [1.0, random.pick(&[0.0, 1.0, 2.0])];
            observe(&id, &[first, second], random.pick(&["x", "y"]), &embedding)
        }
        5 => Change::CiteMissing(pattern(&id), episodes(&[first, second])),
        6 | 7 => Change::Retract(pattern(&id), episodes(&[first])),
        _ => Change::Remove(pattern(&id)),
    }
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
#[derive(Default)]
pub struct Link {
    pub client: Client,
    pub server: Server,
}

impl Link {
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
