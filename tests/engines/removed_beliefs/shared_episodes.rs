//! Erasing a pattern whose episodes other patterns cite too. Those keep exactly what was visible.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use consilience::Observation;
use consilience_sim::Random;

use super::{NONE, Node};
use crate::support::seeds;

/// Each pair of patterns has one meaning.
const PATTERNS: [&str; 6] = ["rain", "showers", "wind", "gusts", "snow", "sleet"];

fn citing(id: &str, episodes: impl IntoIterator<Item = usize>) -> Observation {
    let position = PATTERNS.iter().position(|other| *other == id).unwrap();
    let mut embedding = [0.0; 4];
    embedding[position / 2] = 1.0;
    embedding[3] = [0.0, 0.2][position % 2];
    Observation::new(id)
        .episodes(episodes.into_iter().map(|number| number.to_string()))
        .embedding(id, &embedding)
}

impl Node {
    fn erase(&self, id: &str) {
        self.space.erase_any([id], Duration::ZERO).unwrap();
    }

    /// Unlike a pull, this works after an erasure has compacted the other node's log.
    fn load_from(&self, other: &Self) {
        for space in [&other.space, &other.tombstones] {
            let mut dump = Vec::new();
            space.dump(&mut dump).unwrap();
            self.store.load(&mut &dump[..], Some(space.name())).unwrap();
        }
    }

    /// Imitates stored sentinels that lack one kind of marker.
    fn delete_markers(&self, kind: &str) {
        for sentinel in self.tombstones.snapshot().unwrap().values() {
            let mut markers = sentinel.episodes.clone();
            markers.retain(|id| id.as_str().starts_with(&format!("\0{kind}-")));
            self.tombstones.retract(&sentinel.id, &markers).unwrap();
        }
    }

    fn receive_from_offline_engine(&self, report: Observation) {
        let offline = Node::new(true);
        offline.report([report]);
        self.pull(&offline);
    }

    /// Returns each visible episode, with the patterns that may be the ones to show it.
    fn citations(&self) -> Vec<(String, BTreeSet<String>)> {
        let mut citations = Vec::new();
        for group in self.space.inspect().groups(1.0).unwrap() {
            let members: BTreeSet<_> = group.members.iter().map(ToString::to_string).collect();
            for episode in &group.pattern.episodes {
                citations.push((episode.to_string(), members.clone()));
            }
        }
        citations
    }
}

#[test]
fn a_pattern_that_shares_one_erased_episode_gains_no_other() {
    let node = Node::new(true);
    node.report([citing("rain", [1, 2]), citing("wind", [1])]);
    node.erase("rain");

    node.receive_from_offline_engine(citing("wind", [1, 2]));
    assert_eq!(node.beliefs(), [1]);
}

#[test]
fn a_hidden_episode_does_not_cost_a_pattern_its_visible_ones() {
    let node = Node::new(true);
    node.report([citing("rain", [1]), citing("snow", [2])]);
    node.erase("rain");
    node.receive_from_offline_engine(citing("wind", [1, 2]));

    node.erase("snow");
    assert_eq!(node.beliefs(), [1]);
}

#[test]
fn erasing_a_removed_pattern_does_not_reveal_a_suppressed_copy() {
    let node = Node::new(true);
    node.report([citing("rain", [1, 2])]);
    node.space.remove("rain").unwrap();
    node.receive_from_offline_engine(citing("showers", [1, 2]));
    assert_eq!(node.beliefs(), NONE);

    node.erase("rain");
    assert_eq!(node.beliefs(), NONE);
}

#[test]
fn erasing_a_pattern_does_not_reveal_its_retracted_episode_in_a_copy() {
    let node = Node::new(true);
    node.report([citing("rain", [1, 2])]);
    node.space.retract("rain", ["1"]).unwrap();
    node.receive_from_offline_engine(citing("showers", [1, 2]));

    node.erase("rain");
    assert_eq!(node.beliefs(), [1]);
}

#[test]
fn an_exemption_without_episodes_holds_and_the_next_erasure_narrows_it() {
    let node = Node::new(true);
    node.report([
        citing("rain", [1]),
        citing("wind", [1]),
        citing("snow", [2]),
    ]);
    node.erase("rain");
    // In the other order, the pattern would be exempt from nothing in between.
    node.delete_markers("narrowed");
    node.delete_markers("shared");
    assert_eq!(node.beliefs(), [1, 1]);

    node.erase("snow");
    node.receive_from_offline_engine(citing("wind", [1, 2]));
    assert_eq!(node.beliefs(), [1]);
}

#[test]
fn the_leftovers_of_an_ended_exemption_do_not_return_with_the_next_one() {
    let node = Node::new(true);
    node.report([
        citing("rain", [1]),
        citing("wind", [1, 2]),
        citing("snow", [2]),
    ]);
    node.erase("rain");
    node.delete_markers("exempt");

    node.erase("snow");
    assert_eq!(node.beliefs(), [1]);
}

#[test]
fn concurrent_erasures_do_not_exempt_each_others_patterns() {
    let [a, b] = [(); 2].map(|()| Node::new(true));
    a.report([citing("rain", [1]), citing("wind", [1])]);
    b.pull(&a);
    a.erase("rain");
    b.erase("wind");
    a.load_from(&b);

    a.receive_from_offline_engine(citing("rain", [1]));
    a.receive_from_offline_engine(citing("wind", [1]));
    assert_eq!(a.beliefs(), NONE);
}

/// What one user has done and seen.
#[derive(Default)]
struct Model {
    /// The episodes that were removed or retracted from each pattern.
    taken: BTreeMap<&'static str, BTreeSet<String>>,
    /// The patterns that may show each erased episode.
    exempt: BTreeMap<String, BTreeSet<String>>,
}

impl Model {
    fn erase(&mut self, node: &Node, id: &str) {
        let before = node.citations();
        let stored = node.space.snapshot().unwrap();
        node.erase(id);

        for episode in self.taken.remove(id).unwrap_or_default() {
            let showing = before.iter().filter(|(other, _)| *other == episode);
            let patterns: Vec<_> = showing.flat_map(|(_, patterns)| patterns.clone()).collect();
            let exempt = self.exempt.entry(episode.clone()).or_default();
            // An earlier erasure's exemption lasts while the pattern does not cite the episode.
            exempt.retain(|other| {
                let pattern = stored.get(other.as_str());
                pattern.is_none_or(|pattern| !pattern.episodes.contains(episode.as_str()))
            });
            exempt.extend(patterns);
        }
        for patterns in self.exempt.values_mut() {
            patterns.remove(id);
        }

        // The erased tombstone may have held the new evidence against another one.
        let suppressed = node.space.trash().suppressed().unwrap();

        let topic = |id: &str| Some(PATTERNS.iter().position(|other| *other == id)? / 2);
        // A feed also derives ids, whose topic is unknown.
        let has_other_topic = |other: &str| topic(other).is_some() && topic(other) != topic(id);
        let after = node.citations();
        for (episode, patterns) in before.iter().filter(|(_, ids)| !ids.contains(id)) {
            if !suppressed.is_empty() && !patterns.iter().all(|other| has_other_topic(other)) {
                continue;
            }
            let is_kept = after
                .iter()
                .any(|(other, ids)| other == episode && !ids.is_disjoint(patterns));
            assert!(is_kept, "erasing {id} took {episode} from {patterns:?}");
        }
    }

    fn check(&self, node: &Node) {
        let mut visible = BTreeSet::new();
        for (episode, patterns) in node.citations() {
            if let Some(exempt) = self.exempt.get(&episode) {
                assert!(
                    !exempt.is_disjoint(&patterns),
                    "{patterns:?} shows the erased episode {episode}"
                );
            }
            visible.insert(episode);
        }

        let beliefs = node.space.current_beliefs().unwrap();
        let believed = beliefs.iter().flat_map(|belief| &belief.pattern.episodes);
        assert_eq!(visible, believed.map(ToString::to_string).collect());
    }
}

fn simulate(seed: u64) {
    let mut random = Random::new(seed);
    let is_by_meaning = random.percent(75);
    let nodes = [(); 3].map(|()| Node::new(is_by_meaning));
    let user = &nodes[0];
    let mut model = Model::default();

    for step in 0..80 {
        let id = random.pick(&PATTERNS);
        let pattern = user.space.get(id).unwrap();
        let cited = pattern.iter().flat_map(|pattern| &pattern.episodes);
        let cited: Vec<_> = cited.map(ToString::to_string).collect();
        let taken = model.taken.entry(id).or_default();
        match random.below(16) {
            0 => {
                taken.extend(cited);
                model.erase(user, id);
            }
            1 => {
                taken.extend(cited);
                user.space.remove(id).unwrap();
            }
            2 if !cited.is_empty() => {
                let episode = &cited[random.below(cited.len())];
                taken.insert(episode.clone());
                user.space.retract(id, [episode]).unwrap();
            }
            3..=5 => user.load_from(&nodes[1 + random.below(2)]),
            6 => nodes[1 + random.below(2)].load_from(user),
            _ => {
                let episodes = [(); 2].map(|()| step / 6 + random.below(6));
                nodes[random.below(3)].report([citing(id, episodes)]);
            }
        }
        model.check(user);
    }

    for other in [1, 2, 1] {
        user.load_from(&nodes[other]);
        nodes[other].load_from(user);
    }
    for node in &nodes {
        model.check(node);
        assert_eq!(node.citations(), user.citations());
    }
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn erased_episodes_stay_only_where_they_were_visible() {
    for seed in seeds(4, 200) {
        simulate(seed);
    }
}
