//! A pattern on which many nodes have an opinion.

use consilience::{Observation, Store};
use consilience_crdt::model::codec::encode;
use consilience_crdt::model::{self, Change, PatternId, Ratio, ReplicaId};
use consilience_crdt::replica::{Memory, Replica};

use crate::{allocated, assert_growth, exclusive};

/// A write rewrites the head of the pattern, which has the opinions of all nodes.
#[test]
#[ignore = "slow, but part of .ci/run"]
fn writing_an_opinion_is_at_most_linear_in_the_nodes() {
    let _guard = exclusive();
    assert_growth(100, 10, |nodes| {
        let change = Change::Observe(model::Observation {
            pattern: PatternId::new("p").unwrap(),
            episodes: [].into(),
            description: None,
            opinion: Some((Some(Ratio::ONE), Ratio::ONE)),
            weight: None,
            at: None,
        });
        let mut events = Vec::new();
        for node in 1..=nodes as u64 {
            let random = Box::new(move || node);
            let mut replica =
                Replica::open("s", ReplicaId(node), Memory::default(), random).unwrap();
            events.extend(replica.write(&change, 0).unwrap().iter().flat_map(encode));
        }
        let space = Store::in_memory().unwrap().space("s").unwrap();
        space.replication().apply(&events).unwrap();

        let write = |confidence| {
            space
                .observe(Observation::new("p").confidence(confidence))
                .unwrap();
        };
        let costs = [0.1, 0.2, 0.3].map(|confidence| allocated(|| write(confidence)));
        assert!(space.withdraw("p").unwrap() && !space.withdraw("p").unwrap());
        costs.into_iter().min().unwrap()
    });
}
