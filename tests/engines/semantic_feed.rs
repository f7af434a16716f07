//! Tests feeds that match by meaning: engines report the same belief under a new id each time,
//! while users edit the same beliefs manually.

use std::collections::{BTreeMap, BTreeSet};

use consilience::tombstone::Tombstone;
use consilience::{CurrentBelief, Feed, Observation, Pattern, Space, Store};
use consilience_sim::Random;

use super::tombstones::sync;
use crate::support::seeds;

const TOPICS: usize = 5;
const DAYS: usize = 7;
const RUNS: usize = 4;

/// Returns a noisy embedding for a topic. The cosine similarity is about 0.95 within a topic and
/// about 0.1 between topics.
fn topic_embedding(topic: usize, random: &mut Random) -> Vec<f32> {
    let noise = |random: &mut Random| f32::from(u8::try_from(random.below(200)).unwrap()) / 1_000.0;
    let mut vector: Vec<f32> = (0..2 * TOPICS).map(|_| noise(random) - 0.1).collect();
    vector[topic] = 1.0;
    vector
}

/// A consolidation engine that cites 3 to 5 of the episodes it remembers per topic, and derives
/// each pattern's id from them.
struct Engine {
    store: Store,
    space: Space,
    feed: Feed,
    memory: [BTreeSet<String>; TOPICS],
}

impl Engine {
    fn new() -> Self {
        let store = Store::in_memory().unwrap();
        let space = store.space("s").unwrap();
        let feed = space.feed("engine").unwrap().by_meaning().unwrap();
        Self {
            store,
            space,
            feed,
            memory: Default::default(),
        }
    }

    fn run(&mut self, random: &mut Random, reported: &mut [BTreeSet<String>; TOPICS]) -> usize {
        let mut observations = Vec::new();
        for (topic, episodes) in self.memory.iter().enumerate() {
            let mut episodes: Vec<&String> = episodes.iter().collect();
            let count = (3 + random.below(3)).min(episodes.len());
            if episodes.len() < 3 {
                continue;
            }
            let cited: Vec<&String> = (0..count)
                .map(|_| episodes.swap_remove(random.below(episodes.len())))
                .collect();
            reported[topic].extend(cited.iter().map(ToString::to_string));
            let id = cited
                .iter()
                .map(|id| id.as_str())
                .collect::<Vec<_>>()
                .join("+");
            let observation = Observation::new(&id).episodes(&cited).confidence(0.5);
            observations.push(observation.embedding(&id, &topic_embedding(topic, random)));
        }

        let report = self.feed.report(observations).unwrap();
        assert!(report.refused.is_empty(), "{report:?}");
        report.changed
    }

    fn beliefs(&self) -> Vec<CurrentBelief> {
        self.space
            .current_beliefs()
            .unwrap()
            .iter()
            .cloned()
            .collect()
    }
}

/// Returns the topic of a pattern's embedding.
fn topic(pattern: &Pattern) -> usize {
    let values = pattern.embedding.iter().flatten().enumerate();
    values.max_by(|a, b| a.1.total_cmp(b.1)).unwrap().0
}

fn episodes(pattern: &Pattern) -> BTreeSet<String> {
    pattern.episodes.iter().map(ToString::to_string).collect()
}

#[test]
fn nodes_that_learn_independently_for_a_week_converge_on_the_same_beliefs() {
    let mut random = Random::new(1);
    let mut nodes = [Engine::new(), Engine::new()];
    let mut reported: [BTreeSet<String>; TOPICS] = Default::default();

    for day in 0..DAYS {
        for run in 0..RUNS {
            for (number, node) in nodes.iter_mut().enumerate() {
                for (topic, episodes) in node.memory.iter_mut().enumerate() {
                    episodes.insert(format!("{topic}-{number}-{day}-{run}"));
                }
                node.run(&mut random, &mut reported);
            }
            // The nodes are disconnected for two days.
            if !(2..4).contains(&day) {
                sync(&nodes[0].store, &nodes[1].store);
            }
        }
        // Both engines restart and lose their memory.
        for node in &mut nodes {
            node.memory = Default::default();
        }
    }

    sync(&nodes[0].store, &nodes[1].store);
    let beliefs = nodes[0].beliefs();
    assert_eq!(beliefs, nodes[1].beliefs());
    assert_eq!(beliefs.len(), TOPICS);
    for belief in &beliefs {
        assert_eq!(episodes(&belief.pattern), reported[topic(&belief.pattern)]);
        let other_beliefs = nodes[1].space.current_beliefs().unwrap();
        assert!(
            belief
                .members
                .iter()
                .all(|id| *other_beliefs.get(id.as_str()).unwrap() == *belief)
        );
    }
    assert!(
        nodes[0].space.len().unwrap() <= 2 * TOPICS,
        "{:?}",
        nodes[0].space.inspect().ids()
    );
}

/// The manual edits made to a topic.
#[derive(Default)]
struct ManualEdits {
    /// The episodes that were known when the topic was removed.
    old: BTreeSet<String>,
    /// The episodes that were reported before the last removal had reached both nodes, or `None`
    /// if it has not yet.
    before_sync: Option<BTreeSet<String>>,
    /// Whether the topic was removed and has not been written manually since.
    is_removed: bool,
    retracted: BTreeSet<String>,
    text: Option<String>,
}

/// Returns the patterns in `space` that belong to the topic `wanted`.
fn patterns_of_topic(space: &Space, wanted: usize) -> Vec<Pattern> {
    let patterns = space.iter().map(Result::unwrap);
    patterns
        .filter(|pattern| pattern.embedding.is_some() && topic(pattern) == wanted)
        .collect()
}

/// Returns the episodes that the tombstones of the topic `wanted` count as old.
fn old_evidence(space: &Space, wanted: usize) -> BTreeSet<String> {
    let tombstones = space.replication().tombstones().unwrap().unwrap();
    patterns_of_topic(&tombstones, wanted)
        .iter()
        .flat_map(|tombstone| Tombstone::read(tombstone).removed)
        .map(|episode| episode.to_string())
        .collect()
}

/// Users remove, correct and retract on one node, before the other node's engine learns of it.
#[allow(clippy::too_many_lines)] // one scenario, in order
fn simulate_manual_edits(seed: u64) {
    let mut random = Random::new(seed);
    let mut nodes = [Engine::new(), Engine::new()];
    let mut reported: [BTreeSet<String>; TOPICS] = Default::default();
    let mut edits: BTreeMap<usize, ManualEdits> = BTreeMap::new();

    for day in 0..DAYS {
        let is_offline = random.below(3) == 0;
        for run in 0..RUNS {
            for (number, node) in nodes.iter_mut().enumerate() {
                for (topic, episodes) in node.memory.iter_mut().enumerate() {
                    episodes.insert(format!("{topic}-{number}-{day}-{run}"));
                }
                node.run(&mut random, &mut reported);
            }
            if !is_offline {
                sync(&nodes[0].store, &nodes[1].store);
                for (topic, edits) in &mut edits {
                    edits
                        .before_sync
                        .get_or_insert_with(|| reported[*topic].clone());
                }
            }
        }

        // Each topic is edited on only one node, so that the latest edit is well defined.
        let wanted = random.below(TOPICS);
        let space = &nodes[wanted % 2].space;
        let patterns = patterns_of_topic(space, wanted);
        let edits = edits.entry(wanted).or_default();
        let Some(first) = patterns.first() else {
            continue;
        };
        match random.below(3) {
            0 => {
                let known_episodes = patterns.iter().flat_map(episodes);
                assert_eq!(
                    space
                        .remove_all(patterns.iter().map(|pattern| &pattern.id))
                        .unwrap(),
                    patterns.len()
                );
                edits.old.extend(known_episodes);
                edits.before_sync = None;
                edits.is_removed = true;
                edits.text = None;
            }
            1 => {
                let retracted = episodes(first).into_iter().next().unwrap();
                for pattern in &patterns {
                    space.retract(&pattern.id, [&retracted]).unwrap();
                }
                edits.retracted.insert(retracted);
            }
            _ => {
                let text = format!("Corrected on day {day}.");
                space
                    .observe(Observation::new(&first.id).text(&text))
                    .unwrap();
                edits.is_removed = false;
                edits.text = Some(text);
            }
        }
        if random.below(2) == 0 {
            for node in &mut nodes {
                node.memory = Default::default();
            }
        }
    }

    for round in 0.. {
        sync(&nodes[0].store, &nodes[1].store);
        for node in &mut nodes {
            node.memory = Default::default();
        }
        let changed = nodes.each_mut().map(|node| {
            let root = node.space.replication().root().unwrap();
            node.run(&mut random, &mut reported);
            node.space.replication().root().unwrap() != root
        });
        if changed == [false; 2] {
            break;
        }
        assert!(round < 5, "seed {seed}: engines do not reach a fixed point");
    }

    assert_eq!(nodes[0].beliefs(), nodes[1].beliefs(), "seed {seed}");
    assert_eq!(
        nodes[0].space.trash().suppressed().unwrap(),
        nodes[1].space.trash().suppressed().unwrap()
    );

    for (topic, reported) in reported.iter().enumerate() {
        let patterns = patterns_of_topic(&nodes[0].space, topic);
        let shown: BTreeSet<String> = patterns.iter().flat_map(episodes).collect();
        let no_edits = ManualEdits::default();
        let edits = edits.get(&topic).unwrap_or(&no_edits);
        let context = format!("seed {seed}, topic {topic}, {} episodes shown", shown.len());
        assert!(
            shown.is_disjoint(&edits.retracted),
            "{context}: a retracted episode was resurrected"
        );
        if let Some(text) = &edits.text {
            let has_text =
                |pattern: &Pattern| pattern.text.as_ref().is_some_and(|shown| *shown == **text);
            assert!(
                patterns.iter().any(has_text),
                "{context}: a correction was lost"
            );
        }

        // The episodes that the other node wrote before it received a removal are old evidence too.
        let old = old_evidence(&nodes[0].space, topic);
        assert!(old.is_superset(&edits.old), "{context}");
        assert!(
            old.is_subset(edits.before_sync.as_ref().unwrap_or(reported)),
            "{context}: new evidence was counted as old"
        );

        let mut new = reported.clone();
        new.retain(|episode| !old.contains(episode) && !edits.retracted.contains(episode));
        if shown.is_empty() {
            assert!(
                edits.is_removed && new.len() <= old.len(),
                "{context}: {new:?} is suppressed"
            );
            let suppressed = nodes[0].space.trash().suppressed().unwrap();
            let suppressed = suppressed
                .iter()
                .flat_map(|suppressed| &suppressed.episodes)
                .map(ToString::to_string);
            new = &new - &suppressed.collect();
        } else {
            assert!(
                !edits.is_removed || new.len() > old.len(),
                "{context}: a removed pattern was resurrected"
            );
            new = &new - &shown;
        }
        assert!(new.is_empty(), "{context}: {new:?} is missing");
    }
}

#[test]
#[ignore = "slow"]
fn manual_edits_survive_engine_reports() {
    for seed in seeds(12, 12) {
        simulate_manual_edits(seed);
    }
}

fn rain(id: &str, episodes: &[&str]) -> Observation {
    Observation::new(id)
        .episodes(episodes)
        .embedding("rain", &[1.0, 0.5])
        .confidence(0.5)
}

#[test]
fn an_engine_adds_to_manually_written_patterns() {
    let space = Store::in_memory().unwrap().space("s").unwrap();
    let feed = space.feed("engine").unwrap();
    space
        .observe(rain("p", &["1", "2"]).text("Walks after rain."))
        .unwrap();
    let more = rain("p", &["1", "2", "3"])
        .text("Something else.")
        .confidence(0.9);
    assert_eq!(feed.report([more]).unwrap().changed, 1);
    let shown = || space.get("p").unwrap().unwrap();
    assert_eq!(
        (shown().episodes.len(), shown().text.unwrap().as_str()),
        (3, "Walks after rain.")
    );
    assert!(!shown().is_conflict);

    // A manual correction is kept even if the engine reports a new text.
    space
        .observe(Observation::new("p").text("Runs after rain."))
        .unwrap();
    let _ = feed
        .report([rain("p", &["1"]).text("Yet something else.")])
        .unwrap();
    assert_eq!(shown().text.unwrap().as_str(), "Runs after rain.");
}

/// One user confirms an engine's pattern while another user concurrently removes it.
#[test]
fn a_manual_confirmation_survives_a_concurrent_removal() {
    let stores = [Store::in_memory().unwrap(), Store::in_memory().unwrap()];
    let spaces = stores.each_ref().map(|store| store.space("s").unwrap());
    let feed = spaces[0].feed("engine").unwrap();
    assert_eq!(feed.report([rain("p", &["1", "2"])]).unwrap().changed, 1);
    sync(&stores[0], &stores[1]);

    spaces[0].cite("p", ["1"]).unwrap();
    let root = spaces[0].replication().root().unwrap();
    spaces[0].cite_missing("p", ["1"]).unwrap();
    assert_eq!(spaces[0].replication().root().unwrap(), root, "nothing new");

    assert!(spaces[1].remove("p").unwrap());
    sync(&stores[0], &stores[1]);
    for space in &spaces {
        assert_eq!(
            episodes(&space.get("p").unwrap().unwrap()),
            ["1".to_owned()].into()
        );
    }

    // The pattern survived, so the engine can add to it.
    assert_eq!(
        feed.report([rain("p", &["1", "2", "3"])]).unwrap().changed,
        1
    );
}

#[test]
fn a_retracted_episode_does_not_come_back_under_another_id() {
    let nodes = [Engine::new(), Engine::new()];
    assert_eq!(
        nodes[0]
            .feed
            .report([rain("p", &["1", "2", "3"])])
            .unwrap()
            .changed,
        1
    );
    // The second engine finds the same belief before the nodes have synced.
    assert_eq!(
        nodes[1]
            .feed
            .report([rain("q", &["1", "2", "4"])])
            .unwrap()
            .changed,
        1
    );

    assert!(nodes[0].space.retract("p", ["1"]).unwrap());
    sync(&nodes[0].store, &nodes[1].store);
    let _ = nodes[1].feed.report([rain("r", &["1", "5"])]).unwrap();
    sync(&nodes[0].store, &nodes[1].store);

    for node in &nodes {
        let [belief] = &node.beliefs()[..] else {
            panic!("{:?}", node.beliefs())
        };
        assert_eq!(
            episodes(&belief.pattern),
            ["2", "3", "4", "5"].map(String::from).into()
        );
        assert_eq!(belief.members.len(), 2);
    }
}

#[test]
fn a_similar_pattern_keeps_only_the_retracted_episodes_that_it_already_cited() {
    for order in [["shared", "private"], ["private", "shared"]] {
        let [user, offline] = [Engine::new(), Engine::new()];
        let _ = offline.feed.report([rain("q", &["shared"])]).unwrap();
        let _ = user.feed.report([rain("p", &order)]).unwrap();
        let versions = user.space.replication().versions().unwrap();
        let events = offline.space.replication().events_since(&versions).unwrap();
        user.space.replication().apply(&events).unwrap();

        for episode in order {
            assert!(user.space.retract("p", [episode]).unwrap());
        }
        let _ = offline.feed.report([rain("q", &["private"])]).unwrap();
        sync(&user.store, &offline.store);

        let expected = BTreeSet::from(["shared".to_owned()]);
        for node in [&user, &offline] {
            assert_eq!(episodes(&node.beliefs()[0].pattern), expected, "{order:?}");
            let _ = node.feed.report([]).unwrap();
            assert_eq!(episodes(&node.space.get("q").unwrap().unwrap()), expected);
        }
    }
}

/// A very large retraction records its survivors without their citations.
#[test]
fn a_survivor_keeps_its_episodes_if_a_second_retraction_records_no_citations() {
    let [user, other] = [Engine::new(), Engine::new()];
    let _ = other.feed.report([rain("q", &["1"])]).unwrap();
    let _ = user.feed.report([rain("p", &["1"])]).unwrap();
    assert!(user.space.retract("p", ["1"]).unwrap());

    let many: Vec<String> = (0..16_384).map(|number| number.to_string()).collect();
    user.space.cite("p", &many).unwrap();
    sync(&user.store, &other.store);
    assert!(user.space.retract("p", &many).unwrap());

    let _ = user.feed.report([]).unwrap();
    let survivor = user.space.get("q").unwrap().unwrap();
    assert_eq!(episodes(&survivor), ["1".to_owned()].into());
}

#[test]
fn any_engine_retracts_the_writes_of_an_engine_that_is_gone() {
    let nodes = [Engine::new(), Engine::new()];
    assert_eq!(
        nodes[0]
            .feed
            .report([rain("p", &["1", "2", "3"])])
            .unwrap()
            .changed,
        1
    );
    assert_eq!(
        nodes[1]
            .feed
            .report([rain("q", &["4", "5"])])
            .unwrap()
            .changed,
        1
    );

    assert!(nodes[0].space.remove("p").unwrap());
    sync(&nodes[0].store, &nodes[1].store);
    assert_eq!(nodes[0].space.len().unwrap(), 1);
    // The second node never runs again.
    assert_eq!(nodes[0].feed.report([]).unwrap().changed, 0);
    assert!(nodes[0].space.is_empty().unwrap());

    let suppressed = nodes[0].space.trash().suppressed().unwrap();
    assert_eq!(
        (
            suppressed.len(),
            suppressed[0].pattern.as_str(),
            suppressed[0].removed
        ),
        (1, "p", 5)
    );
    assert_eq!(suppressed[0].label.as_ref().unwrap(), &"rain");

    assert!(
        nodes[0].space.trash().restore("p").unwrap()
            && !nodes[0].space.trash().restore("p").unwrap()
    );
    assert_eq!(nodes[0].space.get("p").unwrap().unwrap().episodes.len(), 5);
    assert_eq!(
        nodes[0].feed.report([rain("r", &["6"])]).unwrap().changed,
        1
    );
    assert_eq!(nodes[0].space.get("p").unwrap().unwrap().episodes.len(), 6);
    assert_eq!(nodes[0].space.trash().suppressed().unwrap(), []);
}

#[test]
fn a_similar_pattern_that_was_not_removed_is_kept() {
    let node = Engine::new();
    let at = |id: &str, angle: f32, episodes: &[&str]| {
        Observation::new(id)
            .episodes(episodes)
            .embedding(id, &[angle.cos(), angle.sin()])
    };
    // An embedding between "rain" and "snow" is similar to both.
    node.space.observe_all([at("walks", 0.0, &["9"])]).unwrap();
    node.space.remove("walks").unwrap();
    assert_eq!(
        node.feed
            .report([at("rain", 0.0, &["1", "2", "3", "4", "5"])])
            .unwrap()
            .changed,
        1
    );
    assert_eq!(
        node.feed
            .report([at("snow", 0.6, &["6", "7"])])
            .unwrap()
            .changed,
        1
    );
    assert_eq!(
        node.feed
            .report([at("sleet", 0.4, &["8"])])
            .unwrap()
            .changed,
        1
    );
    assert_eq!(node.space.get("snow").unwrap().unwrap().episodes.len(), 3);

    assert!(node.space.remove("rain").unwrap());
    for (angle, is_suppressed) in [(0.1, true), (0.5, false)] {
        let report = node
            .feed
            .report([at("again", angle, &[&format!("{angle}")])])
            .unwrap();
        assert_eq!(report.changed == 0, is_suppressed, "{angle}");
    }
    assert_eq!(node.space.inspect().ids().unwrap(), ["snow"]);
}

/// `Space::current_beliefs` uses each node's newest opinion, whichever member pattern it is on.
#[test]
fn a_belief_has_the_newest_opinion_of_each_node() {
    let nodes = [Store::in_memory().unwrap(), Store::in_memory().unwrap()];
    let spaces = nodes.each_ref().map(|store| store.space("s").unwrap());
    spaces[0]
        .observe(rain("p", &["1"]).confidence(1.0).weight(1))
        .unwrap();
    spaces[1]
        .observe(rain("q", &["2"]).confidence(0.2).weight(1))
        .unwrap();
    std::thread::sleep(std::time::Duration::from_millis(5));
    spaces[0]
        .observe(
            rain("r", &["3"])
                .confidence(0.4)
                .weight(3)
                .label("Walks after rain"),
        )
        .unwrap();
    spaces[0].cite("without an embedding", ["1"]).unwrap();

    sync(&nodes[0], &nodes[1]);
    for space in &spaces {
        let beliefs = space.current_beliefs().unwrap();
        assert_eq!(beliefs.len(), 2);
        let belief = beliefs.get("q").unwrap();
        let confidence = belief.pattern.confidence.unwrap();
        assert!((confidence.mean - 0.35).abs() < 1e-8, "{confidence:?}");
        assert!((confidence.max - 0.4).abs() < 1e-8, "{confidence:?}");
        assert_eq!(belief.pattern.label.as_ref().unwrap(), &"Walks after rain");
        assert_eq!(
            (belief.members.len(), belief.pattern.episodes.len()),
            (3, 3)
        );
        let overlaps = space.inspect().overlaps().unwrap();
        assert_eq!(
            (
                overlaps.same_meaning,
                overlaps.same_pattern,
                overlaps.other_meaning
            ),
            (0, 0, 0)
        );
    }
}

/// Covers removed patterns that have no embedding or no episodes, with both kinds of feed.
#[test]
fn patterns_without_an_embedding_or_episodes_stay_removed() {
    for is_by_meaning in [false, true] {
        let space = Store::in_memory().unwrap().space("s").unwrap();
        let mut feed = space.feed("engine").unwrap();
        if is_by_meaning {
            feed = feed.by_meaning().unwrap();
        }
        let observations = [Observation::new("p").episodes(["1", "2"]), rain("q", &[])];
        assert_eq!(feed.report(observations.clone()).unwrap().changed, 2);
        assert_eq!(space.remove_all(["p", "q"]).unwrap(), 2);
        for _ in 0..2 {
            assert_eq!(
                feed.report(observations.clone()).unwrap().changed,
                0,
                "by meaning: {is_by_meaning}"
            );
        }
        assert!(space.is_empty().unwrap());
        assert_eq!(feed.report([rain("q", &["3"])]).unwrap().changed, 1);
    }
}

/// A removal made before the first feed by meaning did not check for similar patterns, so it must
/// not apply to them later.
#[test]
fn an_earlier_removal_does_not_suppress_similar_patterns() {
    let space = Store::in_memory().unwrap().space("s").unwrap();
    let feed = space.feed("engine").unwrap();
    let snow = Observation::new("snow")
        .episodes(["8", "9"])
        .embedding("snow", &[1.0, 0.6]);
    assert_eq!(
        feed.report([rain("rain", &["1", "2", "3", "4"]), snow])
            .unwrap()
            .changed,
        2
    );
    space.remove("rain").unwrap();
    let feed = feed.by_meaning().unwrap();
    assert_eq!(feed.report([]).unwrap().changed, 0);
    assert_eq!(space.inspect().ids().unwrap(), ["snow"]);
}

#[test]
fn a_manually_recreated_pattern_inherits_nothing_from_the_removed_one() {
    let space = Store::in_memory().unwrap().space("s").unwrap();
    let feed = space.feed("engine").unwrap();
    assert_eq!(feed.report([rain("note", &["1", "2"])]).unwrap().changed, 1);
    space.remove("note").unwrap();
    space
        .observe(Observation::new("note").text("Works at a bank."))
        .unwrap();
    assert_eq!(feed.report([]).unwrap().changed, 0);
    assert!(space.get("note").unwrap().unwrap().embedding.is_none());
}

#[test]
fn engines_do_not_overwrite_a_manual_confidence() {
    let space = Store::in_memory().unwrap().space("s").unwrap();
    let feed = space.feed("engine").unwrap();
    let shown = || space.get("p").unwrap().unwrap().confidence.unwrap().mean;
    let _ = feed.report([rain("p", &["1"])]).unwrap();
    space
        .observe(Observation::new("p").episodes(["1"]).confidence(1.0))
        .unwrap();
    let _ = feed
        .report([rain("p", &["1", "2"]).confidence(0.25)])
        .unwrap();
    assert!((shown() - 1.0).abs() < 1e-9);
    assert!(space.withdraw("p").unwrap());
    let _ = feed
        .report([rain("p", &["1", "2"]).confidence(0.75)])
        .unwrap();
    assert!((shown() - 0.75).abs() < 1e-9);
}

#[test]
fn retracted_episodes_are_not_restored() {
    let node = Engine::new();
    assert_eq!(
        node.feed
            .report([rain("p", &["1", "2", "3"])])
            .unwrap()
            .changed,
        1
    );
    assert!(node.space.retract("p", ["1"]).unwrap() && node.space.remove("p").unwrap());
    assert_eq!(
        node.feed.report([rain("q", &["1", "4"])]).unwrap().changed,
        0
    );
    assert!(node.space.trash().restore("p").unwrap());
    let shown = node.space.get("p").unwrap().unwrap();
    assert_eq!(episodes(&shown), ["2", "3", "4"].map(String::from).into());
}

/// Removes one of two patterns with the same embedding as a duplicate.
#[test]
fn new_evidence_goes_to_a_duplicate_that_was_kept() {
    let node = Engine::new();
    for id in ["p", "q"] {
        node.space.observe(rain(id, &[id]).int8()).unwrap();
    }
    assert!(node.space.remove("q").unwrap());
    assert_eq!(node.feed.report([rain("r", &["1"])]).unwrap().changed, 1);
    assert_eq!(node.space.get("p").unwrap().unwrap().episodes.len(), 2);
}
