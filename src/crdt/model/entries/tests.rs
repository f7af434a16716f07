//! Cases that random histories rarely reach. `tests/replication` checks the laws of the merge.

use super::Entries;
use crate::model::event::Entry;
use crate::model::ids::{Actor, Dot, EpisodeId, ReplicaId};
use crate::model::opinion::{Opinion, Ratio};

/// Entries of one actor, by their counters and episodes.
fn citing(entries: &[(u64, &str)]) -> Entries {
    let entry = |&(counter, episodes): &(u64, &str)| {
        let episodes = episodes
            .split_whitespace()
            .map(|id| EpisodeId::new(id).unwrap());
        let entry = Entry {
            episodes: episodes.collect(),
            ..Entry::default()
        };
        (
            Dot {
                actor: Actor(1),
                counter,
            },
            entry,
        )
    };
    entries.iter().map(entry).collect()
}

/// Opinions without a confidence, by their actors, authors and times.
fn opinions(opinions: &[(Actor, ReplicaId, u64)]) -> Entries {
    let entry = |(&(actor, replica, at), counter)| {
        let opinion = Some(Opinion {
            replica,
            confidence: None,
            strength: Ratio::ONE,
            weight: 1,
            at,
        });
        (
            Dot { actor, counter },
            Entry {
                opinion,
                ..Entry::default()
            },
        )
    };
    opinions.iter().zip(1..).map(entry).collect()
}

#[test]
fn a_merge_takes_neither_a_removed_entry_nor_an_empty_one() {
    let mut own = Entries::default();
    own.merge(
        &citing(&[(1, "a"), (2, ""), (3, "c")]),
        |dot| dot.counter == 1,
        |_| true,
    );
    assert_eq!(own, citing(&[(3, "c")]));
}

#[test]
fn a_union_and_a_further_chunk_only_add() {
    let mut own = citing(&[(1, "a")]);
    own.union(&citing(&[(1, "b"), (2, ""), (3, "c")]));
    own.extend(citing(&[(4, "d")]));
    assert_eq!(own, citing(&[(1, "a b"), (3, "c"), (4, "d")]));
}

#[test]
fn only_the_newest_opinion_of_a_named_replica_can_be_its_manual_one() {
    let manual = Actor(1);
    let engine = manual.engine_actor();
    let named = ReplicaId::from_name("server");
    let other = ReplicaId(2);
    let shows = |of, held: &[_]| opinions(held).shows_manual_opinion_of_name(of);

    assert!(shows(
        named,
        &[(engine, named, 1), (manual, named, 2), (engine, other, 3)]
    ));
    assert!(!shows(named, &[(manual, named, 1), (engine, named, 2)]));
    assert!(!shows(named, &[(manual, other, 1)]));
    assert!(!shows(other, &[(manual, other, 1)]));
}

#[test]
fn the_estimated_size_adds_up_over_entries_and_the_bytes_of_their_episodes() {
    let size = |entries| citing(entries).memory_size();
    assert_eq!(size(&[(1, "abc")]), size(&[(1, "a")]) + 2);
    assert_eq!(size(&[(1, "a"), (2, "b")]), 2 * size(&[(1, "a")]));
    assert!(size(&[(1, "a"), (2, "b")]) > size(&[(1, "a b")]));
}
