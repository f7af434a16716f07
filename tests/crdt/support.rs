//! Helpers of these tests. They share most with the tests of the library, which need all of them.
#![allow(dead_code)]

#[path = "../support/random.rs"]
mod random;
#[path = "../support/replicas.rs"]
mod replicas;
#[path = "../support/seeds.rs"]
mod seeds;

use consilience_crdt::model::{Actor, Change, Event};
use consilience_crdt::replica::{Memory, Replica};

pub use self::random::Random;
pub use self::replicas::*;
pub use self::seeds::seeds;

/// Creates a replica that has applied one event from each of `writers` actors.
pub fn with_past_writers(id: u64, writers: u64) -> Replica<Memory> {
    let mut replica = replica(id);
    let mut event: Event = self::replica(99)
        .write(&Change::CiteMissing(pattern("old"), episodes(&["e"])), 1)
        .unwrap()
        .remove(0);
    for writer in 0..writers {
        event.dot.actor = Actor(writer.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        event.pattern = pattern(&format!("old-{}", writer % 1000));
        replica.apply(&event).unwrap();
    }
    replica
}
