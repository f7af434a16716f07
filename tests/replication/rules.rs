//! For each convergence rule, a short history that fails when the rule is disabled.

use consilience_crdt::replica::{Rule, without};
use consilience_sim::Keep::{Batches, Nothing};
use consilience_sim::Step::{
    self, CloneNode, Crash, Gossip, Lose, Merge, Observe, Pull, Remove, Resume, Retract, Suspend,
    SyncOffline, Truncate,
};
use consilience_sim::{Network, Plan, run};

/// Cites episode 0.
const A: u8 = 1;
/// Cites episode 1.
const B: u8 = 2;

/// Sets a low confidence.
const OPINION: u8 = 16;
/// Sets a text.
const TEXT: u8 = 128;

/// Every message takes 1 ms. After the last step, all nodes pull from each other.
fn assert_needed(rule: Rule, steps: &[(u64, Step)]) {
    let plan = Plan {
        seed: 0,
        nodes: 3,
        network: Network::MANUAL,
        steps: steps.to_vec(),
    };
    assert_eq!(
        run(&plan).err(),
        None,
        "the history fails with all rules enabled"
    );
    let failure = without(Some(rule), || run(&plan).err());
    assert!(failure.is_some(), "the history passes without {rule:?}");
}

#[test]
fn events_must_be_applied_in_order() {
    // Node 0 receives the second event only.
    assert_needed(
        Rule::InOrder,
        &[
            (
                0,
                Observe {
                    node: 1,
                    pattern: 0,
                    contents: A,
                },
            ),
            (
                0,
                Observe {
                    node: 1,
                    pattern: 1,
                    contents: A,
                },
            ),
            (
                0,
                Gossip {
                    node: 1,
                    peer: 0,
                    back: 0,
                },
            ),
        ],
    );
}

#[test]
fn a_removal_must_wait_for_its_causal_dependencies() {
    // Node 0 receives a removal before the event that it removes.
    assert_needed(
        Rule::Causal,
        &[
            (
                0,
                Observe {
                    node: 1,
                    pattern: 0,
                    contents: A,
                },
            ),
            (0, Pull { node: 2, peer: 1 }),
            (
                9,
                Remove {
                    node: 2,
                    pattern: 0,
                },
            ),
            (
                0,
                Gossip {
                    node: 2,
                    peer: 0,
                    back: 0,
                },
            ),
        ],
    );
}

#[test]
fn a_catch_up_must_refetch_patterns_changed_on_the_peer() {
    // Node 1 changes the pattern after node 0 has fetched it.
    assert_needed(
        Rule::ChangedThere,
        &[
            (
                0,
                Observe {
                    node: 1,
                    pattern: 0,
                    contents: A,
                },
            ),
            (
                0,
                Truncate {
                    node: 1,
                    percent: 100,
                },
            ),
            (0, Pull { node: 0, peer: 1 }),
            (
                8,
                Observe {
                    node: 1,
                    pattern: 0,
                    contents: B,
                },
            ),
            (19, Merge { node: 0 }),
        ],
    );
}

#[test]
fn a_catch_up_must_refetch_patterns_changed_locally() {
    // Node 0 has removed what node 2 observed. Node 1 compares trees with node 0, and only then
    // receives the observation.
    assert_needed(
        Rule::ChangedHere,
        &[
            (
                0,
                Observe {
                    node: 2,
                    pattern: 0,
                    contents: A,
                },
            ),
            (0, Pull { node: 0, peer: 2 }),
            (
                9,
                Remove {
                    node: 0,
                    pattern: 0,
                },
            ),
            (
                0,
                Truncate {
                    node: 0,
                    percent: 100,
                },
            ),
            (0, Pull { node: 1, peer: 0 }),
            (
                6,
                Gossip {
                    node: 2,
                    peer: 1,
                    back: 0,
                },
            ),
        ],
    );
}

#[test]
fn events_must_wait_for_a_merge() {
    // As above, but the observation arrives while node 1 merges another pattern.
    assert_needed(
        Rule::Pause,
        &[
            (
                0,
                Observe {
                    node: 2,
                    pattern: 0,
                    contents: A,
                },
            ),
            (0, Pull { node: 0, peer: 2 }),
            (
                9,
                Remove {
                    node: 0,
                    pattern: 0,
                },
            ),
            (
                0,
                Observe {
                    node: 0,
                    pattern: 1,
                    contents: A,
                },
            ),
            (
                0,
                Truncate {
                    node: 0,
                    percent: 100,
                },
            ),
            (0, Pull { node: 1, peer: 0 }),
            (
                19,
                Gossip {
                    node: 2,
                    peer: 1,
                    back: 0,
                },
            ),
        ],
    );
}

#[test]
fn a_merge_must_store_its_progress() {
    // Node 1 merges one of two patterns, removes both, and crashes.
    assert_needed(
        Rule::Progress,
        &[
            (
                0,
                Observe {
                    node: 0,
                    pattern: 0,
                    contents: A,
                },
            ),
            (
                0,
                Observe {
                    node: 0,
                    pattern: 1,
                    contents: A,
                },
            ),
            (
                0,
                Truncate {
                    node: 0,
                    percent: 100,
                },
            ),
            (0, Pull { node: 1, peer: 0 }),
            (19, Merge { node: 1 }),
            (
                0,
                Remove {
                    node: 1,
                    pattern: 0,
                },
            ),
            (
                0,
                Remove {
                    node: 1,
                    pattern: 1,
                },
            ),
            (
                0,
                Crash {
                    node: 1,
                    keep: Batches(99),
                    ms: 0,
                },
            ),
        ],
    );
}

#[test]
fn the_index_must_store_its_position() {
    // After a crash, node 1 still has the newest state but does not know that it is current.
    assert_needed(
        Rule::Position,
        &[
            (
                0,
                Observe {
                    node: 1,
                    pattern: 0,
                    contents: A,
                },
            ),
            (
                0,
                Truncate {
                    node: 1,
                    percent: 100,
                },
            ),
            (
                0,
                Observe {
                    node: 0,
                    pattern: 0,
                    contents: B,
                },
            ),
            (
                0,
                Truncate {
                    node: 0,
                    percent: 100,
                },
            ),
            (0, Pull { node: 1, peer: 0 }),
            (19, Merge { node: 1 }),
            (
                0,
                Crash {
                    node: 1,
                    keep: Batches(99),
                    ms: 0,
                },
            ),
        ],
    );
}

#[test]
fn a_replay_must_complete_a_merge_first() {
    // Node 0 removes a pattern after it has merged it. Then it restores both from its log.
    assert_needed(
        Rule::MergeFirst,
        &[
            (
                0,
                Observe {
                    node: 1,
                    pattern: 0,
                    contents: A,
                },
            ),
            (
                0,
                Truncate {
                    node: 1,
                    percent: 100,
                },
            ),
            (0, Pull { node: 0, peer: 1 }),
            (19, Merge { node: 0 }),
            (
                0,
                Remove {
                    node: 0,
                    pattern: 0,
                },
            ),
            (
                0,
                Crash {
                    node: 0,
                    keep: Nothing,
                    ms: 0,
                },
            ),
        ],
    );
}

#[test]
fn compaction_must_snapshot_patterns_first() {
    // The pattern's only record is truncated from the log, and the index is lost.
    assert_needed(
        Rule::Snapshot,
        &[
            (
                0,
                Observe {
                    node: 0,
                    pattern: 0,
                    contents: A,
                },
            ),
            (
                0,
                Truncate {
                    node: 0,
                    percent: 100,
                },
            ),
            (
                0,
                Crash {
                    node: 0,
                    keep: Nothing,
                    ms: 0,
                },
            ),
        ],
    );
}

#[test]
fn an_equal_digest_must_restore_a_lost_pattern() {
    // The peers have exactly the state that node 1 has lost, so the trees are equal.
    assert_needed(
        Rule::Digest,
        &[
            (
                0,
                Observe {
                    node: 1,
                    pattern: 0,
                    contents: TEXT,
                },
            ),
            (
                0,
                Lose {
                    node: 1,
                    pattern: 0,
                },
            ),
        ],
    );
}

#[test]
fn events_in_older_files_must_be_translated_after_a_fork() {
    // Node 2 resumes as node 0. The files contain the writes of both under one actor.
    assert_needed(
        Rule::TranslateDots,
        &[
            (
                0,
                Observe {
                    node: 0,
                    pattern: 1,
                    contents: A,
                },
            ),
            (
                9,
                SyncOffline {
                    through_dumps: false,
                },
            ),
            (0, Suspend { node: 0 }),
            (0, Resume { node: 2 }),
            (
                0,
                Observe {
                    node: 0,
                    pattern: 1,
                    contents: A | OPINION,
                },
            ),
            (
                0,
                Observe {
                    node: 2,
                    pattern: 1,
                    contents: A | OPINION,
                },
            ),
            (
                9,
                SyncOffline {
                    through_dumps: false,
                },
            ),
        ],
    );
}

#[test]
fn files_must_carry_the_hash_of_the_newest_event_of_each_actor() {
    // Node 0 is rolled back, and then writes as many events as it had written before.
    assert_needed(
        Rule::Hashes,
        &[
            (
                0,
                Observe {
                    node: 0,
                    pattern: 0,
                    contents: A,
                },
            ),
            (9, Suspend { node: 0 }),
            (
                0,
                Observe {
                    node: 0,
                    pattern: 1,
                    contents: A,
                },
            ),
            (
                9,
                SyncOffline {
                    through_dumps: false,
                },
            ),
            (0, Resume { node: 0 }),
            (
                0,
                Observe {
                    node: 0,
                    pattern: 1,
                    contents: B,
                },
            ),
            (
                9,
                SyncOffline {
                    through_dumps: false,
                },
            ),
        ],
    );
}

#[test]
fn files_must_name_the_forked_actors() {
    // Node 2 resumes as node 0. Node 1 receives only their final state.
    assert_needed(
        Rule::Forks,
        &[
            (
                9,
                Observe {
                    node: 0,
                    pattern: 1,
                    contents: A | OPINION,
                },
            ),
            (0, Suspend { node: 0 }),
            (0, Resume { node: 2 }),
            (
                0,
                Observe {
                    node: 2,
                    pattern: 0,
                    contents: B,
                },
            ),
            (
                0,
                Observe {
                    node: 0,
                    pattern: 0,
                    contents: A,
                },
            ),
            (
                0,
                SyncOffline {
                    through_dumps: true,
                },
            ),
        ],
    );
}

#[test]
fn opinions_from_before_cloning_must_be_hidden_not_replaced() {
    // Node 3 is a clone of node 0, and writes an opinion before they meet.
    assert_needed(
        Rule::Hide,
        &[
            (
                0,
                Observe {
                    node: 0,
                    pattern: 0,
                    contents: OPINION,
                },
            ),
            (9, CloneNode { node: 0 }),
            (
                9,
                Observe {
                    node: 3,
                    pattern: 0,
                    contents: OPINION | A,
                },
            ),
        ],
    );
}

const fn cite(node: usize, pattern: usize, contents: u8) -> Step {
    Observe {
        node,
        pattern,
        contents,
    }
}

#[test]
fn the_digest_of_a_version_vector_must_cover_the_hashes() {
    // Node 2 resumes as node 0, and both write their second event.
    assert_needed(
        Rule::DigestHashes,
        &[
            (0, cite(0, 0, A)),
            (0, Suspend { node: 0 }),
            (0, Resume { node: 2 }),
            (0, cite(0, 1, A)),
            (0, cite(2, 1, B)),
        ],
    );
}

#[test]
fn an_abridged_state_must_be_verified() {
    // Node 0 has the entry, and misses the retraction of one of its episodes.
    assert_needed(
        Rule::VerifyAbridged,
        &[
            (0, cite(1, 0, A | B)),
            (0, Pull { node: 0, peer: 1 }),
            (
                9,
                Retract {
                    node: 1,
                    pattern: 0,
                    episode: 0,
                },
            ),
            (
                0,
                Truncate {
                    node: 1,
                    percent: 100,
                },
            ),
            (0, Pull { node: 0, peer: 1 }),
            (29, Merge { node: 0 }),
        ],
    );
}

#[test]
fn a_write_during_a_merge_must_carry_its_contents() {
    // Node 0 writes the first embedding again, while it merges the removal of that embedding.
    const EMBEDDING: u8 = 64;
    assert_needed(
        Rule::AttachContents,
        &[
            (0, cite(1, 0, EMBEDDING | A)),
            (0, Pull { node: 0, peer: 1 }),
            (9, cite(1, 0, EMBEDDING | B)),
            (
                0,
                Truncate {
                    node: 1,
                    percent: 100,
                },
            ),
            (0, Pull { node: 0, peer: 1 }),
            (29, cite(0, 0, EMBEDDING | 4)),
            (
                0,
                Crash {
                    node: 0,
                    keep: Nothing,
                    ms: 0,
                },
            ),
        ],
    );
}
