//! A removal holds whenever beliefs are read, whatever engines wrote before they learned of it.
//! Also covers beliefs and tombstones that reach the episode limit.

mod continued;
mod lasting;
mod remainders;
mod retention;
mod shared_episodes;
mod without_embedding;

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use consilience::{Feed, Observation, Space, Store};
use consilience_crdt::model::EPISODES_MAX;
use consilience_sim::Random;

use crate::support::{pull, seeds};

struct Node {
    store: Store,
    space: Space,
    tombstones: Space,
    feed: Feed,
}

impl Node {
    fn new(is_by_meaning: bool) -> Self {
        Self::in_store(Store::in_memory().unwrap(), is_by_meaning)
    }

    fn in_store(store: Store, is_by_meaning: bool) -> Self {
        let space = store.space("s").unwrap();
        let mut feed = space.feed("engine").unwrap();
        if is_by_meaning {
            feed = feed.by_meaning().unwrap();
        }
        Self {
            tombstones: space.replication().tombstones().unwrap().unwrap(),
            store,
            space,
            feed,
        }
    }

    /// Returns the number of changed patterns.
    fn report(&self, observations: impl IntoIterator<Item = Observation>) -> usize {
        let report = self.feed.report(observations).unwrap();
        assert!(report.refused.is_empty(), "{report:?}");
        report.changed
    }

    fn pull(&self, other: &Self) {
        pull(&self.space, &other.space);
        pull(&self.tombstones, &other.tombstones);
    }

    fn sync(&self, other: &Self) {
        self.pull(other);
        other.pull(self);
    }

    /// Returns the number of episodes of each belief, which both ways of grouping must agree on.
    fn beliefs(&self) -> Vec<usize> {
        let beliefs = self.space.current_beliefs().unwrap();
        let mut counts: Vec<_> = beliefs
            .iter()
            .map(|belief| belief.pattern.episodes.len())
            .collect();
        counts.sort_unstable_by(|a, b| b.cmp(a));

        let groups = self.space.inspect().groups(0.85).unwrap();
        let grouped = groups.iter().map(|group| group.pattern.episodes.len());
        assert_eq!(grouped.collect::<Vec<_>>(), counts);
        counts
    }

    /// Returns the numbers of old and new episodes of each suppressed pattern.
    fn suppressed(&self) -> Vec<[usize; 2]> {
        let suppressed = self.space.trash().suppressed().unwrap();
        suppressed
            .iter()
            .map(|pattern| [pattern.removed, pattern.episodes.len()])
            .collect()
    }

    fn versions(&self) -> [consilience::Versions; 2] {
        [&self.space, &self.tombstones].map(|space| space.replication().versions().unwrap())
    }
}

const NONE: [usize; 0] = [];

fn rain(id: &str, episodes: Range<usize>) -> Observation {
    Observation::new(id)
        .episodes(episodes.map(|number| number.to_string()))
        .embedding("rain", &[1.0, 0.5])
        .confidence(0.5)
}

/// Node `a` removes a belief of 9 episodes while `b` is offline and writes 11 others to `id`.
fn removal_while_offline(is_by_meaning: bool, id: &str) -> [Node; 2] {
    let a = Node::new(is_by_meaning);
    let b = Node::new(is_by_meaning);
    a.report([rain("p", 0..9)]);
    assert!(a.space.remove("p").unwrap());
    b.report([rain(id, 100..111)]);
    [a, b]
}

#[test]
fn evidence_from_before_a_node_knew_of_a_removal_is_not_new() {
    for (is_by_meaning, id) in [(true, "q"), (true, "p"), (false, "p")] {
        let [a, b] = removal_while_offline(is_by_meaning, id);
        assert_eq!(b.beliefs(), [11]);
        a.sync(&b);
        for node in [&a, &b] {
            assert_eq!(node.beliefs(), NONE);
            assert_eq!(node.suppressed(), [[9, 0]]);
            assert_eq!(node.space.get(id).unwrap().unwrap().episodes.len(), 11);
        }

        for node in [&a, &b, &a, &b] {
            assert_eq!(node.report([rain(id, 100..111)]), 0);
            assert_eq!(node.beliefs(), NONE);
            a.sync(&b);
        }
        assert!(a.space.is_empty().unwrap());
        assert_eq!(a.suppressed(), [[20, 0]]);

        b.report([rain(id, 100..131)]);
        assert_eq!((b.beliefs(), b.suppressed()), (vec![], vec![[20, 20]]));
        b.report([rain(id, 100..132)]);
        a.sync(&b);
        for node in [&a, &b] {
            assert_eq!((node.beliefs(), node.suppressed()), (vec![21], vec![]));
        }
    }
}

#[test]
fn beliefs_change_when_only_a_tombstone_arrives() {
    let [a, b] = removal_while_offline(true, "q");
    let before = b.space.current_beliefs().unwrap();
    pull(&b.tombstones, &a.tombstones);
    let after = b.space.current_beliefs().unwrap();
    assert_eq!((before.len(), after.len()), (1, 0));
    assert!(after.get("q").is_none());
    assert!(Arc::ptr_eq(&after, &b.space.current_beliefs().unwrap()));
}

#[test]
fn a_store_without_a_feed_applies_tombstones() {
    let [a, b] = removal_while_offline(true, "q");
    a.pull(&b);
    let store = Store::in_memory().unwrap();
    let space = store.space("s").unwrap();
    pull(&space, &a.space);
    assert_eq!(space.current_beliefs().unwrap().len(), 1);

    pull(&store.space(a.tombstones.name()).unwrap(), &a.tombstones);
    assert!(space.current_beliefs().unwrap().is_empty());
    assert_eq!(
        space.replication().root().unwrap(),
        a.space.replication().root().unwrap()
    );
}

#[test]
fn a_hidden_belief_can_be_restored_before_any_engine_runs() {
    let [a, b] = removal_while_offline(true, "q");
    a.sync(&b);
    assert!(a.space.trash().restore("p").unwrap());
    assert_eq!((a.beliefs(), a.suppressed()), (vec![20], vec![]));
}

#[test]
fn manual_writes_are_not_hidden() {
    let [a, b] = removal_while_offline(true, "q");
    b.space.cite("q", ["manual"]).unwrap();
    a.sync(&b);
    assert_eq!((a.beliefs(), a.suppressed()), (vec![12], vec![]));

    // A manual confidence does not deactivate the tombstone, but it stays visible.
    let [a, b] = removal_while_offline(true, "q");
    let opinion = Observation::new("q").confidence(1.0);
    b.space.observe(opinion).unwrap();
    a.sync(&b);
    let beliefs = a.space.current_beliefs().unwrap();
    let pattern = &beliefs.get("q").unwrap().pattern;
    assert!(pattern.episodes.is_empty() && pattern.confidence.unwrap().max > 0.9);
}

#[test]
fn a_retracted_episode_is_hidden_unless_it_was_cited_manually() {
    for id in ["p", "q"] {
        let [a, b] = [true; 2].map(Node::new);
        a.report([rain("p", 0..3)]);
        a.space.retract("p", ["0", "1"]).unwrap();
        b.report([rain(id, 0..4)]);
        a.pull(&b);
        assert_eq!(a.beliefs(), [2]);

        b.space.cite(id, ["1"]).unwrap();
        a.pull(&b);
        let beliefs = a.space.current_beliefs().unwrap();
        let episodes = &beliefs.get(id).unwrap().pattern.episodes;
        assert_eq!(Vec::from_iter(episodes), ["1", "2", "3"]);
        assert!(a.space.get(id).unwrap().unwrap().episodes.contains("0"));
    }
}

#[test]
fn a_belief_that_has_returned_is_kept_if_it_arrives_before_its_evidence() {
    let [a, b] = [true; 2].map(Node::new);
    a.report([rain("p", 0..3)]);
    a.space.remove("p").unwrap();
    b.pull(&a);
    a.report([rain("q", 10..14)]);

    pull(&b.space, &a.space);
    b.report([]);
    a.sync(&b);
    for node in [&a, &b] {
        assert_eq!((node.beliefs(), node.suppressed()), (vec![4], vec![]));
    }
}

#[test]
fn evidence_after_a_return_counts_against_old_evidence_that_arrives_late() {
    let [a, b] = removal_while_offline(true, "q");
    b.pull(&a);
    b.report([]);
    a.report([rain("r", 200..210)]);
    a.report([rain("s", 210..230)]);
    a.sync(&b);
    assert_eq!(a.beliefs(), [30]);
}

#[test]
fn a_pattern_that_returns_under_another_id_is_no_longer_listed() {
    for is_by_meaning in [false, true] {
        let node = Node::new(is_by_meaning);
        node.report([rain("p", 0..2)]);
        node.space.trash().put(["p"], "Ben").unwrap();
        node.report([rain("q", 0..3)]);
        assert_eq!(node.suppressed(), [[2, 1]]);

        for _ in 0..2 {
            node.report([rain("q", 0..5)]);
            assert_eq!(node.space.inspect().ids().unwrap(), ["q"]);
        }
        assert_eq!(node.suppressed(), [] as [[usize; 2]; 0]);
    }
}

#[test]
fn kept_text_stays_in_the_trash_until_its_own_id_returns() {
    for is_by_meaning in [false, true] {
        for id in ["p", "q"] {
            let node = Node::new(is_by_meaning);
            let trash = node.space.trash();
            node.report([rain("p", 0..2).text("Likes rain.")]);
            trash.put(["p"], "Ben").unwrap();
            node.report([rain(id, 0..5)]);
            assert_eq!(node.beliefs(), [3]);
            assert_eq!(trash.list().unwrap().len(), usize::from(id == "q"));

            if id == "q" {
                assert!(trash.restore("p").unwrap());
                let restored = node.space.get("p").unwrap().unwrap();
                assert_eq!(restored.text.unwrap(), "Likes rain.");
                assert_eq!(trash.list().unwrap(), []);
            }
        }
    }
}

#[test]
fn kept_text_can_be_restored_over_a_hidden_pattern_after_a_return_under_another_id() {
    let [a, b] = [false; 2].map(Node::new);
    a.report([rain("p", 0..2).text("Likes rain.")]);
    a.space.trash().put(["p"], "Ben").unwrap();
    a.report([rain("q", 0..5)]);
    b.report([rain("p", 0..1)]);
    a.pull(&b);

    assert_eq!(a.space.trash().list().unwrap().len(), 1);
    assert!(a.space.trash().restore("p").unwrap());
    let restored = a.space.get("p").unwrap().unwrap();
    assert_eq!(restored.text.unwrap(), "Likes rain.");
}

#[test]
fn evidence_from_before_a_node_knew_of_a_second_removal_is_not_new() {
    for (is_by_meaning, id) in [(true, "q"), (true, "p"), (false, "p")] {
        let [a, b] = [is_by_meaning; 2].map(Node::new);
        a.report([rain("p", 0..3)]);
        a.space.remove("p").unwrap();
        a.report([rain(id, 10..14)]);
        a.sync(&b);
        assert_eq!(b.beliefs(), [4]);

        assert!(a.space.remove(id).unwrap());
        b.report([rain(id, 100..111)]);
        assert_eq!(b.beliefs(), [15]);
        for node in [&a, &b, &a, &b] {
            a.sync(&b);
            assert_eq!((a.beliefs(), b.beliefs()), (vec![], vec![]), "{id}");
            assert_eq!(node.report([rain(id, 100..111)]), 0);
        }

        // There are now 3 + 4 + 11 old episodes.
        b.report([rain(id, 100..129)]);
        assert_eq!(b.beliefs(), NONE);
        b.report([rain(id, 100..130)]);
        a.sync(&b);
        assert_eq!((a.beliefs(), b.beliefs()), (vec![19], vec![19]), "{id}");
    }
}

#[test]
fn an_earlier_report_does_not_make_a_node_undo_a_pattern_that_has_returned() {
    let [a, b] = [false; 2].map(Node::new);
    b.report([rain("p", 0..3)]);
    a.pull(&b);
    a.space.remove("p").unwrap();
    b.pull(&a);
    a.report([rain("p", 10..14)]);

    pull(&b.space, &a.space);
    b.report([]);
    b.report([rain("p", 0..3)]);
    a.sync(&b);
    for node in [&a, &b] {
        assert_eq!((node.beliefs(), node.suppressed()), (vec![4], vec![]));
    }
}

#[test]
fn the_evidence_of_a_duplicate_does_not_recreate_a_removed_pattern() {
    let [a, b] = [true; 2].map(Node::new);
    a.report([rain("p", 0..1)]);
    a.space.remove("p").unwrap();
    b.pull(&a);
    a.report([rain("p", 10..13)]);
    b.report([rain("q", 100..120)]);
    a.sync(&b);
    assert_eq!(a.beliefs(), [23]);

    assert!(a.space.remove("p").unwrap());
    a.report([]);
    assert_eq!(a.space.inspect().ids().unwrap(), ["q"]);
    assert_eq!((a.beliefs(), a.suppressed()), (vec![20], vec![]));
}

#[test]
fn removing_a_hidden_pattern_does_not_reveal_another() {
    let [a, b] = removal_while_offline(true, "q");
    let c = Node::new(true);
    c.report([rain("p", 0..2)]);
    a.pull(&b);
    a.pull(&c);
    assert_eq!(a.beliefs(), NONE);

    assert!(a.space.remove("p").unwrap());
    assert_eq!(a.beliefs(), NONE);
}

#[test]
fn a_write_that_races_with_the_undo_of_a_duplicate_is_hidden() {
    let [a, b] = removal_while_offline(true, "q");
    let c = Node::new(true);
    c.report([rain("r", 200..202)]);
    a.pull(&c);
    a.report([]);
    c.report([rain("r", 200..203)]);

    c.pull(&a);
    let still_stored = c.space.get("r").unwrap().unwrap();
    assert!(still_stored.embedding.is_none());
    assert_eq!(c.beliefs(), NONE);

    b.pull(&c);
    assert_eq!(b.beliefs(), NONE);
    c.report([]);
    assert_eq!(c.space.get("r").unwrap(), None);
}

/// A tombstone without `tracked` does not record the evidence that has ended its removal.
#[test]
fn an_untracked_tombstone_counts_the_episodes_of_the_pattern() {
    for (count, is_visible) in [(9, false), (10, true)] {
        let [a, b] = [true; 2].map(Node::new);
        a.report([rain("p", 0..9)]);
        a.space.remove("p").unwrap();
        assert!(a.tombstones.retract("p", ["\0tracked"]).unwrap());
        b.report([rain("q", 100..100 + count)]);
        a.sync(&b);
        assert_eq!(a.beliefs().len(), usize::from(is_visible));

        assert_eq!(b.report([rain("r", 200..201)]), usize::from(is_visible));
        assert_eq!(b.beliefs().pop(), is_visible.then_some(11));
    }
}

/// Three nodes run and sync at random, and one of them removes the belief. Wherever the tombstone
/// is, the belief is only shown if it is outweighed by evidence from nodes that had the tombstone.
fn simulate(seed: u64) {
    let mut random = Random::new(seed);
    let nodes = [true; 3].map(Node::new);
    let has_tombstone = |node: &Node| node.tombstones.len().unwrap() > 1;
    let mut memories = [0, 1000, 2000].map(|start| start..start);
    let mut informed = BTreeSet::new();
    let mut removed = 0;

    for step in 0..60 {
        let number = random.below(nodes.len());
        let node = &nodes[number];
        let other = &nodes[(number + 1 + random.below(2)) % nodes.len()];
        let beliefs = node.space.current_beliefs().unwrap();
        match (random.below(6), beliefs.iter().next()) {
            (0, Some(belief)) if step > 10 && removed == 0 => {
                removed = belief.pattern.episodes.len();
                node.space.remove_all(&belief.members).unwrap();
            }
            (1, _) => node.pull(other),
            (2, _) => pull(&node.tombstones, &other.tombstones),
            _ => {
                let memory = &mut memories[number];
                informed.extend(has_tombstone(node).then_some(memory.end));
                memory.end += 1;
                node.report([rain(&format!("{memory:?}"), memory.clone())]);
            }
        }

        for node in nodes.iter().filter(|node| has_tombstone(node)) {
            assert!(
                node.beliefs().is_empty() || informed.len() > removed,
                "seed {seed}, step {step}: the removed belief is shown"
            );
        }
    }

    // Enough new evidence brings it back everywhere.
    for node in [1, 2, 1].map(|number| &nodes[number]) {
        nodes[0].sync(node);
    }
    nodes[0].report([rain("new", 5000..5100)]);
    for node in &nodes[1..] {
        node.pull(&nodes[0]);
        assert_eq!(node.beliefs(), nodes[0].beliefs(), "seed {seed}");
        assert!(
            node.beliefs()[0] >= 100 && node.suppressed().is_empty(),
            "seed {seed}"
        );
    }
}

#[test]
fn a_removal_holds_at_all_times_in_random_clusters() {
    for seed in seeds(2, 12) {
        simulate(seed);
    }
}

#[test]
#[ignore = "slow"]
fn a_full_belief_keeps_updating_its_confidence_and_time() {
    for is_by_meaning in [false, true] {
        let node = Node::new(is_by_meaning);
        node.report([rain("p", 0..EPISODES_MAX - 2)]);
        let later = SystemTime::now() + Duration::from_secs(60);
        let overflow = EPISODES_MAX - 2..EPISODES_MAX + 3;
        assert!(node.report([rain("p", overflow.clone())]) > 0);

        let run = || [rain("p", overflow.clone()).confidence(0.9).at(later)];
        assert_eq!(node.report(run()), 1);
        let beliefs = node.space.current_beliefs().unwrap();
        let pattern = &beliefs.get("p").unwrap().pattern;
        let expected = if is_by_meaning {
            overflow.end
        } else {
            EPISODES_MAX
        };
        assert_eq!(pattern.episodes.len(), expected);
        assert!(pattern.confidence.unwrap().mean > 0.89);
        assert!(pattern.last_observed().unwrap() > later - Duration::from_secs(1));

        let versions = node.versions();
        assert_eq!(node.report(run()), 0);
        assert_eq!(node.versions(), versions);
    }
}

#[test]
#[ignore = "slow"]
fn a_full_belief_stays_removed_and_can_be_restored() {
    let node = Node::new(true);
    node.space.observe(rain("p", 0..EPISODES_MAX)).unwrap();
    assert!(node.space.remove("p").unwrap());

    let run = || [rain("q", EPISODES_MAX..EPISODES_MAX + 200)];
    assert_eq!(node.report(run()), 0);
    let versions = node.versions();
    assert_eq!(node.report(run()), 0);
    assert_eq!(node.versions(), versions);
    assert!(node.space.is_empty().unwrap());

    assert!(node.space.trash().restore("p").unwrap());
    node.report([rain("p", 0..EPISODES_MAX + 200)]);
    assert_eq!(node.beliefs(), [EPISODES_MAX + 200]);
}

#[test]
fn reading_beliefs_stays_on_the_fast_open_path() {
    let directory = tempfile::tempdir().unwrap();
    let open = || Store::open(directory.path()).unwrap().space("s").unwrap();
    open().observe(rain("p", 0..1)).unwrap();

    // A process writes its PID to the lock file when it leaves the fast open path. A slow process
    // leaves it anyway, so one success is enough.
    let stays_on_fast_path = |_| {
        let space = open();
        assert_eq!(space.current_beliefs().unwrap().len(), 1);
        let lock = std::fs::metadata(directory.path().join("LOCK")).unwrap();
        lock.len() == 0
    };
    assert!((0..20).any(stays_on_fast_path));
}

#[test]
fn a_restored_tombstone_does_not_return_the_old_evidence_of_another_removal() {
    let [a, b, c, d] = [true; 4].map(Node::new);
    a.report([rain("p", 0..2)]);
    assert!(a.space.remove("p").unwrap());
    b.pull(&a);
    a.report([rain("p", 0..1)]);
    b.report([rain("p", 0..2)]);
    c.report([rain("q", 0..2)]);
    assert!(c.space.remove("q").unwrap());

    // `d` removes the restored pattern before it hears of the restore, which therefore stays.
    assert!(a.space.trash().restore("p").unwrap());
    pull(&d.space, &a.space);
    assert!(d.space.remove("p").unwrap());
    for other in [&a, &b, &d] {
        c.pull(other);
    }
    assert_eq!(c.beliefs(), NONE);

    c.report([rain("q", 10..15)]);
    assert_eq!(c.report([rain("q", 10..15)]), 0);
    assert_eq!(c.beliefs(), [5]);
}

#[test]
fn a_hidden_pattern_returns_under_its_own_id() {
    let [a, b] = removal_while_offline(true, "q");
    a.pull(&b);
    assert_eq!(a.beliefs(), NONE);

    a.report([rain("q", 200..230)]);
    assert_eq!(a.beliefs(), [41]);
    assert_eq!(a.space.len().unwrap(), 1);
}
