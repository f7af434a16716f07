//! Removed patterns stay removed, even though engines on all nodes keep reporting them.

use std::collections::{BTreeMap, BTreeSet};

use consilience::tombstone::{Tombstone, space_of};
use consilience::{EpisodeId, Feed, Observation, Space, Store};
use consilience_sim::Random;

use crate::support::{pull, seeds};

const NODES: usize = 3;
const BELIEFS: usize = 3;

/// Returns the space "s" and the space that holds its tombstones.
fn spaces(store: &Store) -> [Space; 2] {
    let space = store.space("s").unwrap();
    let removed = store.space(space_of(&"s".try_into().unwrap())).unwrap();
    [space, removed]
}

fn rain(id: &str, episodes: &[&str]) -> Observation {
    Observation::new(id)
        .episodes(episodes)
        .embedding("rain", &[1.0, 0.5])
}

fn ids(space: &Space) -> Vec<String> {
    space
        .inspect()
        .ids()
        .unwrap()
        .iter()
        .map(ToString::to_string)
        .collect()
}

/// Syncs the space "s" and its tombstones in both directions, by exchanging dumps.
pub fn sync(a: &Store, b: &Store) {
    for (from, to) in [(a, b), (b, a)] {
        for space in spaces(from) {
            let mut dump = Vec::new();
            space.dump(&mut dump).unwrap();
            to.load(&mut &*dump, None).unwrap();
        }
    }
}

#[test]
fn an_engine_on_another_node_does_not_restore_a_removed_pattern() {
    let stores = [Store::in_memory().unwrap(), Store::in_memory().unwrap()];
    let [here, there] = stores.each_ref().map(|store| store.space("s").unwrap());
    let feeds = [&here, &there].map(|space| space.feed("engine").unwrap());
    assert_eq!(
        feeds[0]
            .report([rain("p", &["1", "2", "3"])])
            .unwrap()
            .changed,
        1
    );
    here.remove("p").unwrap();
    sync(&stores[0], &stores[1]);

    // Suppressed: the same evidence, even under another id or with a few new episodes.
    for again in [
        rain("p", &["1", "2"]),
        rain("p", &["1", "2", "3", "4", "5", "6"]),
        rain("q", &["2", "3", "4"]),
        rain("p", &[]).confidence(0.5),
    ] {
        assert_eq!(feeds[1].report([again]).unwrap().changed, 0);
    }

    // Accepted: a different meaning, or no shared evidence.
    let sun = Observation::new("sun")
        .episodes(["1", "2"])
        .embedding("sun", &[-0.5, 1.0]);
    assert_eq!(
        feeds[1].report([sun, rain("r", &["7"])]).unwrap().changed,
        2
    );

    // Accepted: most of the evidence is new.
    let episodes = ["1", "2", "3", "4", "5", "6", "7"];
    assert_eq!(feeds[1].report([rain("p", &episodes)]).unwrap().changed, 1);
    let visible = there.get("p").unwrap().unwrap().episodes;
    assert_eq!(
        visible.iter().map(EpisodeId::as_str).collect::<Vec<_>>(),
        ["4", "5", "6", "7"]
    );
}

/// Another node writes the pattern before it receives the removal.
#[test]
fn a_late_removal_removes_only_automatic_writes() {
    for has_text in [false, true] {
        let stores = [Store::in_memory().unwrap(), Store::in_memory().unwrap()];
        let spaces = stores.each_ref().map(|store| store.space("s").unwrap());
        let feeds = spaces.each_ref().map(|space| space.feed("engine").unwrap());
        for feed in &feeds {
            assert_eq!(feed.report([rain("p", &["1", "2"])]).unwrap().changed, 1);
        }
        spaces[0].remove("p").unwrap();
        if has_text {
            spaces[1]
                .observe(Observation::new("p").text("Loves the rain."))
                .unwrap();
        }

        sync(&stores[0], &stores[1]);
        assert_eq!(ids(&spaces[0]), ["p"]);
        for feed in &feeds {
            assert_eq!(feed.report([rain("p", &["1", "2"])]).unwrap().changed, 0);
            sync(&stores[0], &stores[1]);
        }
        assert_eq!(
            spaces.each_ref().map(Space::len).map(Result::unwrap),
            [usize::from(has_text); 2]
        );
    }
}

#[test]
fn an_application_can_restore_a_removed_pattern() {
    let bring_back: [fn(&Store, &Space, &[u8]); 4] = [
        |_, space, _| space.observe(rain("p", &["1"])).unwrap(),
        |_, space, _| space.cite("p", ["1"]).unwrap(),
        |_, space, _| {
            space
                .queue(rain("p", &["1"]))
                .and_then(|()| space.flush())
                .unwrap();
        },
        |store, _, mut backup| drop(store.restore(&mut backup, None).unwrap()),
    ];

    for bring_back in bring_back {
        let store = Store::in_memory().unwrap();
        let [space, removed] = spaces(&store);
        let feed = space.feed("engine").unwrap();
        assert_eq!(feed.report([rain("p", &["1", "2"])]).unwrap().changed, 1);
        let mut backup = Vec::new();
        store.dump(&mut backup).unwrap();

        space.remove("p").unwrap();
        assert_eq!(
            feed.report([rain("p", &["1", "2", "3"])]).unwrap().changed,
            0
        );
        assert_eq!(ids(&removed), ["p"]);

        bring_back(&store, &space, &backup);
        assert_eq!(
            feed.report([rain("p", &["1", "2", "3"])]).unwrap().changed,
            1
        );
        let pattern = space.get("p").unwrap().unwrap();
        assert_eq!(
            (pattern.episodes.len(), pattern.label.unwrap().as_str()),
            (3, "rain")
        );

        // A later removal takes effect again.
        space.remove("p").unwrap();
        assert_eq!(
            feed.report([rain("p", &["1", "2", "3"])]).unwrap().changed,
            0
        );
        assert!(space.is_empty().unwrap());
    }
}

/// Manual writes and restores survive, in whichever order tombstones and patterns arrive.
#[test]
fn engines_do_not_remove_manual_writes() {
    let stores = [Store::in_memory().unwrap(), Store::in_memory().unwrap()];
    let spaces = stores.each_ref().map(|store| store.space("s").unwrap());
    let feeds = spaces.each_ref().map(|space| space.feed("engine").unwrap());
    let report = || feeds[1].report([rain("p", &["1", "2"])]).unwrap().changed;
    assert_eq!(
        feeds[0].report([rain("p", &["1", "2"])]).unwrap().changed,
        1
    );
    sync(&stores[0], &stores[1]);

    // Both nodes remove the pattern, and then one writes it again.
    assert!(spaces.iter().all(|space| space.remove("p").unwrap()));
    spaces[0]
        .observe(rain("p", &["1"]).confidence(1.0))
        .unwrap();

    // The pattern arrives before the tombstones. Reports to a manually written pattern are not
    // suppressed.
    pull(&spaces[1], &spaces[0]);
    assert_eq!(report(), 1);
    sync(&stores[0], &stores[1]);
    assert_eq!(report(), 0);
    for space in &spaces {
        let pattern = space.get("p").unwrap().unwrap();
        assert_eq!(
            (pattern.episodes.len(), pattern.confidence.unwrap().mean),
            (2, 1.0)
        );
    }
}

#[test]
fn a_removal_during_a_report_applies_to_the_next_report() {
    let space = Store::in_memory().unwrap().space("s").unwrap();
    let feed = space.feed("engine").unwrap();
    assert_eq!(
        feed.report([rain("p", &["1", "2", "3"])]).unwrap().changed,
        1
    );
    let more = || rain("p", &["1", "2", "3", "4"]);
    let during = [Some(more()), None].into_iter().map(|observation| {
        observation.unwrap_or_else(|| {
            space.remove("p").unwrap();
            rain("q", &["9"])
        })
    });
    let _ = feed.report(during).unwrap();
    assert_eq!(feed.report([more()]).unwrap().changed, 0);
    assert_eq!(ids(&space), ["q"]);
}

#[test]
fn a_backup_includes_tombstones() {
    let store = Store::in_memory().unwrap();
    let restored = Store::in_memory().unwrap();
    let [space, _] = spaces(&store);
    assert_eq!(
        space
            .feed("engine")
            .unwrap()
            .report([rain("p", &["1", "2"])])
            .unwrap()
            .changed,
        1
    );
    space.remove("p").unwrap();
    let mut backup = Vec::new();
    store.dump(&mut backup).unwrap();

    let loaded = restored.load(&mut &*backup, None).unwrap();
    // The tombstone space is hidden from applications.
    let names: Vec<&str> = loaded.iter().map(|loaded| loaded.space.as_str()).collect();
    assert_eq!(names, [".feed/s/engine", "s"]);
    assert_eq!(restored.spaces().unwrap(), names);
    assert_eq!(restored.status().unwrap().spaces.len(), 2);
    let feed = restored.space("s").unwrap().feed("another").unwrap();
    assert_eq!(
        feed.report([rain("p", &["1", "2", "3"])]).unwrap().changed,
        0
    );
}

#[test]
fn removing_from_a_space_without_a_feed_leaves_no_tombstone() {
    let store = Store::in_memory().unwrap();
    let space = store.space("s").unwrap();
    space.observe(rain("p", &["1"])).unwrap();
    space.remove("p").unwrap();
    let mut dump = Vec::new();
    store.dump(&mut dump).unwrap();
    assert!(!String::from_utf8(dump).unwrap().contains("removed"));
}

/// An engine that collects episodes and reports all its patterns on each run. Like Engram's, it may
/// derive a pattern's id from its episodes, and then also keeps the earlier patterns.
struct Engine {
    feed: Feed,
    has_new_ids: bool,
    episodes: [Vec<String>; BELIEFS],
    known: BTreeMap<String, Observation>,
}

impl Engine {
    fn learn(&mut self, belief: usize, episode: String) {
        let episodes = &mut self.episodes[belief];
        if !episodes.contains(&episode) {
            episodes.push(episode);
        }
        let id = if self.has_new_ids {
            episodes.concat()
        } else {
            belief.to_string()
        };
        let mut vector = [0.1; BELIEFS];
        vector[belief] = 1.0;
        let observation = Observation::new(&id)
            .episodes(episodes)
            .embedding("found", &vector);
        self.known.insert(id, observation);
    }

    fn report(&self) -> usize {
        let report = self.feed.report(self.known.values().cloned()).unwrap();
        assert_eq!(report.refused, []);
        report.changed
    }
}

/// The manually written texts that have not been replaced or removed.
#[derive(Default)]
struct Texts(BTreeSet<String>);

impl Texts {
    fn of(space: &Space, id: &str) -> Vec<String> {
        let pattern = space.get(id).unwrap();
        let texts = pattern
            .iter()
            .flat_map(|pattern| pattern.text.iter().chain(&pattern.other_texts));
        texts.map(ToString::to_string).collect()
    }

    fn replace(&mut self, space: &Space, id: &str) {
        let old = Self::of(space, id);
        self.0.retain(|text| !old.contains(text));
    }
}

fn simulate(seed: u64) {
    let mut random = Random::new(seed);
    let mut below = move |count: usize| usize::try_from(random.number() % count as u64).unwrap();
    let stores: [Store; NODES] = std::array::from_fn(|_| Store::in_memory().unwrap());
    let mut engines = stores.each_ref().map(|store| Engine {
        feed: store.space("s").unwrap().feed("engine").unwrap(),
        has_new_ids: below(2) == 0,
        episodes: Default::default(),
        known: BTreeMap::new(),
    });
    let mut texts = Texts::default();

    for step in 0..50 {
        let node = below(NODES);
        let [space, _] = spaces(&stores[node]);
        let existing = ids(&space);
        match below(10) {
            // Different engines can find the same episodes.
            0..2 => engines[node].learn(below(BELIEFS), format!("e{};", below(8))),
            2..5 => drop(engines[node].report()),
            5..7 if !existing.is_empty() => {
                let id = &existing[below(existing.len())];
                texts.replace(&space, id);
                space.remove(id).unwrap();
            }
            7 if !existing.is_empty() && below(3) == 0 => {
                let id = &existing[below(existing.len())];
                let text = format!("text {step}");
                texts.replace(&space, id);
                space.observe(Observation::new(id).text(&text)).unwrap();
                texts.0.insert(text);
            }
            _ => sync(&stores[node], &stores[(node + 1) % NODES]),
        }
    }

    // Sync all nodes and repeat the same reports until nothing changes.
    let mut rounds = 0;
    loop {
        for _ in 0..2 {
            for node in 0..NODES {
                sync(&stores[node], &stores[(node + 1) % NODES]);
            }
        }
        let roots = || {
            stores
                .each_ref()
                .map(|store| spaces(store).map(|s| s.replication().root().unwrap()))
        };
        let before = roots();
        assert!(
            before.iter().all(|root| *root == before[0]),
            "seed {seed}: nodes differ"
        );
        let changed: usize = engines.iter().map(Engine::report).sum();
        if changed == 0 && roots() == before {
            break;
        }
        rounds += 1;
        assert!(
            rounds < 5,
            "seed {seed}: engines do not reach a fixed point"
        );
    }

    let [space, removed] = spaces(&stores[0]);
    let mut surviving_texts = BTreeSet::new();
    for id in ids(&space) {
        let written = Texts::of(&space, &id);
        let tombstone = removed
            .get(&id)
            .unwrap()
            .map(|pattern| Tombstone::read(&pattern));
        let tombstone = tombstone.filter(Tombstone::is_active);
        let is_back = tombstone.is_some_and(|tombstone| {
            let shown = space.get(&id).unwrap().unwrap().episodes;
            shown.difference(&tombstone.removed).count() <= tombstone.removed.len()
        });
        assert!(
            !is_back || !written.is_empty(),
            "seed {seed}: {id} was resurrected after its removal"
        );
        surviving_texts.extend(written);
    }
    assert_eq!(
        texts.0, surviving_texts,
        "seed {seed}: the manual writes differ"
    );
}

/// Engines are offline while users remove patterns on other nodes, and vice versa.
#[test]
#[ignore = "slow"]
fn removed_patterns_stay_removed_in_random_clusters() {
    for seed in seeds(20, 20) {
        simulate(seed);
    }
}

/// A forgotten pattern can be restored with its text. Once the pattern is written again, the
/// tombstone keeps none of that text.
#[test]
fn a_forgotten_pattern_can_be_restored() {
    let stores = [Store::in_memory().unwrap(), Store::in_memory().unwrap()];
    let [here, there] = stores.each_ref().map(|store| store.space("s").unwrap());
    let tea = Observation::new("tea")
        .episodes(["1"])
        .label("Anna")
        .text("Likes tea.");
    let tea = tea.confidence(0.5);
    let walk = Observation::new("walk").vector(&[0.1, 0.7, -0.2]);
    here.observe_all([
        tea,
        walk,
        rain("rain", &["2"]),
        Observation::new("plain").episodes(["3"]),
    ])
    .unwrap();
    let before: Vec<_> = here.iter().map(|pattern| pattern.unwrap()).collect();

    here.remove("plain").unwrap();
    assert!(here.trash().list().unwrap().is_empty() && !here.trash().was_removed("plain").unwrap());
    assert_eq!(
        here.trash()
            .put(["tea", "rain", "walk", "unknown"], "Ben on laptop")
            .unwrap(),
        3
    );
    assert_eq!(here.trash().put(["tea"], "again").unwrap(), 0);

    sync(&stores[0], &stores[1]);
    let forgotten = there.trash().list().unwrap();
    let texts = forgotten.iter().map(|entry| {
        (
            entry.pattern.id.as_str(),
            entry.pattern.text.as_ref().map(AsRef::as_ref),
        )
    });
    let texts: Vec<_> = texts.collect();
    assert_eq!(
        texts,
        [("rain", None), ("tea", Some("Likes tea.")), ("walk", None)]
    );
    assert!(
        forgotten
            .iter()
            .all(|entry| entry.by == "Ben on laptop" && entry.at.elapsed().is_ok())
    );
    assert!(
        there.trash().was_removed("tea").unwrap() && !there.trash().was_removed("unknown").unwrap()
    );

    assert!(
        ["tea", "rain", "walk"]
            .iter()
            .all(|id| there.trash().restore(id).unwrap())
    );
    assert!(!there.trash().restore("tea").unwrap());

    sync(&stores[1], &stores[0]);
    for old in before.iter().filter(|old| old.id != "plain") {
        let new = here.get(&old.id).unwrap().unwrap();
        assert_eq!(
            (&new.label, &new.text, &new.episodes),
            (&old.label, &old.text, &old.episodes)
        );
        assert_eq!(
            (new.confidence, &new.embedding),
            (old.confidence, &old.embedding)
        );
    }

    // `remove` keeps no text in the tombstone, even if an earlier `forget` did.
    here.remove("tea").unwrap();
    assert_eq!(here.trash().list().unwrap(), []);
    let tombstone = spaces(&stores[0])[1].get("tea").unwrap().unwrap();
    assert_eq!((tombstone.text, tombstone.label), (None, None));
}

/// A concurrent correction on another node takes precedence over the forgotten text.
#[test]
fn restoring_does_not_overwrite_a_concurrent_correction() {
    let stores = [Store::in_memory().unwrap(), Store::in_memory().unwrap()];
    let [here, there] = stores.each_ref().map(|store| store.space("s").unwrap());
    here.observe(
        Observation::new("dentist")
            .episodes(["1"])
            .text("Is Dr. Frank."),
    )
    .unwrap();
    sync(&stores[0], &stores[1]);

    here.trash().put(["dentist"], "Ben").unwrap();
    there
        .observe(
            Observation::new("dentist")
                .episodes(["2"])
                .text("Is Dr. Maier."),
        )
        .unwrap();

    sync(&stores[0], &stores[1]);
    for space in [&here, &there] {
        assert_eq!(space.trash().list().unwrap(), []);
        space.trash().restore("dentist").unwrap();
        assert_eq!(
            space.get("dentist").unwrap().unwrap().text.unwrap(),
            "Is Dr. Maier."
        );
    }
}

#[test]
fn a_report_does_not_change_a_forgotten_pattern() {
    let space = Store::in_memory().unwrap().space("s").unwrap();
    let walk = || {
        Observation::new("walk")
            .episodes(["1"])
            .vector(&[0.1, 0.7, -0.2])
    };
    space.observe(walk()).unwrap();
    space.trash().put(["walk"], "Ben").unwrap();
    assert_eq!(
        space
            .feed("engine")
            .unwrap()
            .report([walk().label("walks")])
            .unwrap()
            .changed,
        0
    );
    assert!(space.trash().restore("walk").unwrap());
    let back = space.get("walk").unwrap().unwrap();
    assert_eq!(
        (back.label, back.embedding),
        (None, Some(vec![0.1, 0.7, -0.2]))
    );
}

#[test]
fn restoring_returns_nothing_from_an_earlier_removal_of_the_same_id() {
    let space = Store::in_memory().unwrap().space("s").unwrap();
    space.observe(rain("p", &["1", "2"])).unwrap();
    space.trash().put(["p"], "Ben").unwrap();
    let second = Observation::new("p")
        .episodes(["2", "3"])
        .text("Likes tea.");
    space.observe(second).unwrap();
    let before = space.get("p").unwrap().unwrap();

    space.trash().put(["p"], "Ben").unwrap();
    let listed = space.trash().list().unwrap().remove(0).pattern;
    assert!(space.trash().restore("p").unwrap());
    for pattern in [listed, space.get("p").unwrap().unwrap()] {
        assert_eq!(pattern.episodes, before.episodes);
        assert_eq!(pattern.text, before.text);
        assert_eq!((pattern.label, pattern.embedding), (None, None));
    }

    // An episode of the first pattern is restored once the pattern has it again.
    space.cite("p", ["1"]).unwrap();
    space.trash().put(["p"], "Ben").unwrap();
    assert!(space.trash().restore("p").unwrap());
    assert_eq!(space.get("p").unwrap().unwrap().episodes.len(), 3);
}

#[test]
fn restoring_keeps_a_label_that_equals_the_placeholder() {
    let space = Store::in_memory().unwrap().space("s").unwrap();
    for label in [Some("removed"), None] {
        let mut observation = Observation::new("p").text("Likes tea.");
        if let Some(label) = label {
            observation = observation.label(label);
        }
        space.observe(observation).unwrap();
        space.trash().put(["p"], "Ben").unwrap();
        assert!(space.trash().restore("p").unwrap());

        let restored = space.get("p").unwrap().unwrap();
        assert_eq!(restored.label.as_ref().map(AsRef::as_ref), label);
        space.remove("p").unwrap();
    }
}
