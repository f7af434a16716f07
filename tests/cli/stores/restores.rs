//! Restores the backup of a random history in every way, and repeats its reports and imports.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use consilience::{ConnectionSettings, Host, Observation, Space, Store};
use consilience_memory::{Pins, text};
use consilience_sim::Random;

use super::clones::copy_folder;
use crate::ok;
use crate::seeds::seeds;

const TENANT: &str = "tenant";
const TOPICS: usize = 3;
const FACTS: [&str; 4] = ["Likes tea", "Owes money", "Has asthma", "Owns a boat"];
/// The options of `load`. Those with `--space` run once for each space.
const WAYS: [&[&str]; 5] = [
    &[],
    &["--restore"],
    &["--space"],
    &["--restore", "--space"],
    &["--restore", "--overwrite", "--yes", "--space"],
];

/// The episodes that the engines know, with their topics and times.
type Episodes = BTreeMap<String, (usize, SystemTime)>;

fn host(store: Store) -> Host {
    let mut settings = ConnectionSettings::default();
    settings.quote_episodes = true;
    Host::new(store, &settings).unwrap()
}

/// `engine` is part of the ids, so that two engines report one meaning as two patterns.
fn report(host: &Host, engine: &str, episodes: &Episodes) {
    let run = (0..TOPICS).filter_map(|topic| {
        let ids = episodes.iter().filter(|(_, (of, _))| *of == topic);
        let ids: Vec<_> = ids.map(|(id, _)| id).collect();
        let mut vector = [0.0; TOPICS];
        vector[topic] = 1.0;
        let found = Observation::new(format!("{engine}-{topic}")).vector(&vector);
        (!ids.is_empty()).then(|| found.episodes(ids).confidence(0.5))
    });
    let episode = |id: &str| Some((episodes[id].1, format!("words of {id}")));
    let report = host.tenant(TENANT).unwrap().report(run, episode).unwrap();
    assert_eq!(report.refused, []);
}

fn sync(to: &Store, from: &Store) {
    let mut backup = Vec::new();
    from.dump(&mut backup).unwrap();
    to.load(&mut &backup[..], None).unwrap();
}

/// The members and the episodes of each belief.
fn beliefs(space: &Space) -> Vec<(Vec<String>, BTreeSet<String>)> {
    let beliefs = space.current_beliefs().unwrap();
    let describe = beliefs.iter().map(|belief| {
        let members = belief.members.iter().map(ToString::to_string);
        let episodes = belief.pattern.episodes.iter().map(ToString::to_string);
        (members.collect(), episodes.collect())
    });
    describe.collect()
}

/// The visible contents of a store.
#[derive(PartialEq, Debug)]
struct View {
    beliefs: BTreeSet<BTreeSet<String>>,
    facts: BTreeSet<String>,
    trash: BTreeSet<String>,
    pins: BTreeSet<String>,
}

impl View {
    fn of(directory: &Path) -> Self {
        let store = Store::open(directory).unwrap();
        let [tenant, default] = [TENANT, "default"].map(|name| store.space(name).unwrap());
        let facts: Vec<_> = default.iter().map(Result::unwrap).collect();
        let pins = Pins::read(&store).unwrap();
        let pinned = facts
            .iter()
            .filter(|fact| pins.contains(&default, fact).unwrap());
        let trash = [&tenant, &default].map(|space| space.trash().list().unwrap());
        let trash = trash.iter().flatten();
        Self {
            beliefs: beliefs(&tenant)
                .into_iter()
                .map(|(_, episodes)| episodes)
                .collect(),
            facts: facts.iter().map(|fact| text(fact).into()).collect(),
            trash: trash
                .map(|each| format!("{} {:?}", each.pattern.id, each.pattern.text))
                .collect(),
            pins: pinned.map(|fact| text(fact).into()).collect(),
        }
    }

    fn items(&self) -> BTreeSet<&String> {
        self.beliefs.iter().flatten().chain(&self.facts).collect()
    }
}

struct History {
    random: Random,
    notes: PathBuf,
    episodes: Episodes,
    /// The episodes and the facts that were deleted in any way.
    deleted: BTreeSet<String>,
}

impl History {
    fn import(&self, store: &Path) {
        ok(store, &["mcp", "--import", self.notes.to_str().unwrap()]);
    }

    fn repeat(&self, store: &Path) {
        report(&host(Store::open(store).unwrap()), "a", &self.episodes);
        self.import(store);
    }

    fn write_facts(&mut self, store: &Path) {
        self.import(store);
        for fact in FACTS {
            let opened = Store::open(store).unwrap();
            let facts = opened.space("default").unwrap().snapshot().unwrap();
            opened.close();
            let id = facts
                .values()
                .find(|each| text(each) == fact)
                .unwrap()
                .id
                .as_str();
            if self.random.percent(50) {
                ok(store, &["pin", id]);
            }
            match self.random.below(4) {
                0 => ok(store, &["remove", id]),
                1 => ok(store, &["erase", id, "--yes"]),
                _ => continue,
            };
            self.deleted.insert(fact.into());
        }
    }

    fn learn(&mut self, topic: usize, count: usize) {
        for _ in 0..count {
            let id = format!("ep-{:02}", self.episodes.len());
            self.episodes.insert(id, (topic, SystemTime::now()));
            // A removal within the same millisecond would leave the order of the two open.
            std::thread::sleep(Duration::from_millis(2));
        }
    }

    fn write_beliefs(&mut self, directory: &Path) {
        let server = host(Store::open(directory).unwrap());
        let space = server.store().space(TENANT).unwrap();
        for topic in 0..TOPICS {
            self.learn(topic, 2);
        }
        report(&server, "a", &self.episodes);

        // Its writes arrive last, and are hidden where they repeat what was deleted.
        let offline = host(Store::in_memory().unwrap());
        if self.random.percent(70) {
            report(&offline, self.random.pick(&["a", "b"]), &self.episodes);
        }

        for _ in 0..self.random.between(2, 7) {
            let current = beliefs(&space);
            let action = self.random.below(9);
            if action >= 6 || current.is_empty() {
                let [topic, count] = [TOPICS, 5].map(|limit| self.random.below(limit));
                println!("  learn {count} about {topic}");
                self.learn(topic, count);
                report(&server, "a", &self.episodes);
                continue;
            }

            let (members, mut episodes) = current[self.random.below(current.len())].clone();
            if action >= 4 {
                episodes = episodes.into_iter().take(1).collect();
            }
            println!("  action {action} on {members:?}, {episodes:?}");
            match action {
                0 => _ = space.remove_all(&members).unwrap(),
                1 => _ = space.trash().put(&members, "ada").unwrap(),
                2 => _ = space.trash().remove_forever(&members).unwrap(),
                3 => _ = space.erase(&members, Duration::ZERO).unwrap(),
                4 => members
                    .iter()
                    .for_each(|id| _ = space.retract(id, &episodes).unwrap()),
                _ => _ = server.tenant(TENANT).unwrap().forget(&episodes).unwrap(),
            }
            self.deleted.extend(episodes);
        }
        sync(server.store(), offline.store());
    }

    /// Removes some beliefs and facts after the backup.
    fn make_mistakes(&mut self, directory: &Path) {
        let store = Store::open(directory).unwrap();
        for name in [TENANT, "default"] {
            let space = store.space(name).unwrap();
            for (members, _) in beliefs(&space) {
                if self.random.percent(50) {
                    println!("  mistake: {members:?}");
                    space.trash().put(members, "ben").unwrap();
                }
            }
        }
    }
}

fn load(store: &Path, backup: &Path, way: &[&str]) {
    let command = [&["load", backup.to_str().unwrap()], way].concat();
    if way.last() != Some(&"--space") {
        ok(store, &command);
        return;
    }
    for space in [TENANT, "default"] {
        ok(store, &[&command[..], &[space]].concat());
    }
}

#[test]
#[ignore = "slow"]
fn no_way_of_restoring_revives_what_was_deleted_before_the_backup() {
    for seed in seeds(6, 100) {
        let root = tempfile::tempdir().unwrap();
        let path = |name: &str| root.path().join(name);
        let [original, control, backup] = ["original", "control", "backup"].map(path);
        let mut history = History {
            random: Random::new(seed),
            notes: path("notes.md"),
            episodes: Episodes::new(),
            deleted: BTreeSet::new(),
        };
        fs::write(
            &history.notes,
            format!("# Notes\n- {}\n", FACTS.join("\n- ")),
        )
        .unwrap();
        history.write_facts(&original);
        history.write_beliefs(&original);
        ok(
            &original,
            &["dump", "--all", "-o", backup.to_str().unwrap()],
        );

        // The control has no mistakes and no restore.
        let saved = View::of(&original);
        copy_folder(&original, &control);
        history.repeat(&control);
        let repeated = View::of(&control);
        // The old episodes of an offline engine show again once their belief has returned.
        history
            .deleted
            .retain(|item| !saved.beliefs.iter().any(|belief| belief.contains(item)));

        for (number, way) in WAYS.into_iter().enumerate() {
            println!("  load {way:?}");
            let is_restore = way.contains(&"--restore");
            let [own, new] = ["own", "new"].map(|name| path(&format!("{name}-{number}")));
            let assert_same = |expected: &View| {
                let mut view = View::of(&new);
                if !is_restore {
                    view.pins.clone_from(&expected.pins);
                }
                assert_eq!(view, *expected);
            };
            load(&new, &backup, way);
            assert_same(&saved);
            history.repeat(&new);
            assert_same(&repeated);

            copy_folder(&original, &own);
            history.make_mistakes(&own);
            load(&own, &backup, way);
            history.repeat(&own);
            let view = View::of(&own);
            assert!(
                !is_restore || view.items().is_superset(&saved.items()),
                "{view:?}"
            );
            for view in [&view, &repeated] {
                let mut revived = view.items();
                revived.retain(|item| history.deleted.contains(*item));
                assert!(revived.is_empty(), "{revived:?}");
            }
        }
    }
}
