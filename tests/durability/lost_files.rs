//! Deletes, empties or outdates each file and directory of a store, which then syncs with a healthy
//! one. The list of paths comes from a real store, so it includes any new kind of file.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::panic::catch_unwind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use consilience::exchange::Exchanger;
use consilience::{Admission, Channel, Config, Error, Observation, Store};
use itertools::iproduct;
use tempfile::TempDir;

use crate::support::files::{copy_path, delete_path, log_files, paths_in, use_small_log_files};
use crate::support::sample;

const TIMEOUT: Duration = Duration::from_secs(20);
/// The earlier copies of the store that will be damaged, oldest first.
const COPIES: [&str; 3] = ["copy-1", "copy-2", "copy-3"];

#[derive(Clone, Copy, PartialEq, Debug)]
enum Fault {
    Deleted,
    Emptied,
    Outdated,
}

#[derive(Clone, Copy, PartialEq, Debug)]
enum Transport {
    Network,
    Folder,
}

#[derive(Debug)]
struct Case {
    path: PathBuf,
    fault: Fault,
    keeps_index: bool,
    is_running: bool,
    transport: Transport,
}

/// The text and the episodes of each readable pattern.
type Patterns = BTreeMap<String, (Option<String>, Vec<String>)>;

fn patterns(store: &Store, space: &str) -> Patterns {
    let Ok(space) = store.existing_space(space) else {
        return Patterns::new();
    };
    let rows = space.iter().flatten().map(|pattern| {
        let text = pattern.text.as_ref().map(ToString::to_string);
        let episodes = pattern.episodes.iter().map(ToString::to_string).collect();
        (pattern.id.to_string(), (text, episodes))
    });
    rows.collect()
}

fn write(store: &Store, space: &str, id: &str) -> Result<(), Error> {
    let note = Observation::new(id)
        .text(format!("{id:.<1000}"))
        .episodes(["common", &format!("of-{id}")]);
    store.space(space)?.observe(note).map(drop)
}

fn connect(store: &Store) -> Result<(), Error> {
    store.cluster().connect(Config {
        listen: vec!["/ip4/127.0.0.1/tcp/0".into()],
        ..Config::default()
    })
}

/// Syncs like a saved remote, which leaves out paused spaces.
fn exchange(store: &Store, root: &Path) -> Result<(), Error> {
    let saved = store.cluster().saved_spaces()?;
    let mut exchanger = Exchanger::new(store, &root.join("folder"), None, None)?;
    exchanger.set_filter(Some(Box::new(move |space| {
        saved.allows(space, Channel::Remote, None)
    })));
    exchanger.run().map(drop)
}

fn sync(damaged: &Store, healthy: &Store, root: &Path, transport: Transport) -> Result<(), Error> {
    if transport == Transport::Folder {
        let mut result = Ok(());
        for _ in 0..3 {
            result = exchange(damaged, root);
            exchange(healthy, root).unwrap();
        }
        return result;
    }

    connect(healthy).unwrap();
    connect(damaged)?;
    let address = &healthy.cluster().addresses().unwrap()[0];
    damaged.cluster().sync_with(address, TIMEOUT).map(drop)
}

/// Two stores and their shared folder, which each case copies.
struct Template {
    root: TempDir,
    paths: BTreeSet<PathBuf>,
    /// What both stores have. The one that will be damaged also has the pattern `unsent`.
    synced: Patterns,
}

impl Template {
    fn new() -> Self {
        use_small_log_files();
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        fs::create_dir(root.join("folder")).unwrap();
        let healthy = Store::open(root.join("healthy")).unwrap();
        connect(&healthy).unwrap();

        for (round, copy) in COPIES.into_iter().enumerate() {
            let store = Store::open(root.join("damaged")).unwrap();
            connect(&store).unwrap();
            for number in 0..5 {
                write(&store, "notes", &format!("p{round}{number}")).unwrap();
            }
            if round == 0 {
                let ticket = healthy.cluster().invite(&[]).unwrap();
                store.cluster().join(&ticket).unwrap();
                let peer = healthy.cluster().peer_id().unwrap();
                store.cluster().admit(&peer).unwrap();
                write(&store, "paused", "public").unwrap();
                store.cluster().add_space("paused").unwrap();
                store.maintenance().compact().unwrap();
            } else {
                let notes = store.space("notes").unwrap();
                notes.remove(format!("p0{round}")).unwrap();
                let deleted = [format!("of-p0{}", round + 2)];
                let maintenance = store.maintenance();
                maintenance.retract_episodes("notes", deleted).unwrap();
                notes.query().text("p00").run().unwrap();

                let cluster = store.cluster();

                cluster.set_admission(Admission::Listed).unwrap();
                cluster.pause_space("paused").unwrap();
                write(&store, "paused", "private").unwrap();
            }
            sync(&store, &healthy, root, Transport::Network).unwrap();
            sync(&store, &healthy, root, Transport::Folder).unwrap();
            store.close();
            copy_path(&root.join("damaged"), &root.join(copy));
        }

        let synced = patterns(&healthy, "notes");
        assert_eq!(synced.len(), 13);
        healthy.close();
        let store = Store::open(root.join("damaged")).unwrap();
        write(&store, "notes", "unsent").unwrap();
        // The text of this pattern is in the oldest file.
        let unsent = Observation::new("p00").confidence(0.5);
        store.space("notes").unwrap().observe(unsent).unwrap();
        let mut paths = paths_in(&root.join("damaged"));
        store.close();
        paths.extend(paths_in(&root.join("damaged")));
        assert!(log_files(&root.join("damaged")).len() >= 3);
        Self {
            root: directory,
            paths,
            synced,
        }
    }

    fn older_copy(&self, path: &Path) -> Option<PathBuf> {
        let copies = COPIES.map(|copy| self.root.path().join(copy).join(path));
        copies.into_iter().find(|copy| copy.exists())
    }

    fn cases(&self, transport: Transport) -> Vec<Case> {
        let faults = [Fault::Deleted, Fault::Emptied, Fault::Outdated];
        iproduct!(&self.paths, faults, [true, false], [true, false])
            .filter(|(path, fault, ..)| {
                *fault != Fault::Outdated || self.older_copy(path).is_some()
            })
            .filter(|(path, _, keeps_index, _)| *keeps_index || !path.starts_with("index"))
            .map(|(path, fault, keeps_index, is_running)| Case {
                path: path.clone(),
                fault,
                keeps_index,
                is_running,
                transport,
            })
            .collect()
    }

    fn damage(&self, store: &Path, case: &Case) {
        let path = store.join(&case.path);
        let is_directory = path.is_dir();
        // A file is changed in place, as by `cp`.
        if case.fault == Fault::Deleted || !path.is_file() {
            delete_path(&path);
        }
        match case.fault {
            Fault::Deleted => {}
            Fault::Emptied if is_directory => fs::create_dir_all(&path).unwrap(),
            Fault::Emptied => fs::write(&path, "").unwrap(),
            Fault::Outdated => copy_path(&self.older_copy(&case.path).unwrap(), &path),
        }
        if !case.keeps_index {
            delete_path(&store.join("index"));
        }
    }

    fn run_all(&self, cases: &[Case]) {
        let has_failed = |case: &&Case| {
            println!("{case:?}");
            catch_unwind(|| self.run(case)).is_err()
        };
        let failed: Vec<_> = cases.iter().filter(has_failed).collect();
        assert!(
            failed.is_empty(),
            "{} of {} cases: {failed:?}",
            failed.len(),
            cases.len()
        );
    }

    fn run(&self, case: &Case) {
        let root = tempfile::tempdir().unwrap();
        for name in ["damaged", "healthy", "folder"] {
            copy_path(&self.root.path().join(name), &root.path().join(name));
        }
        let directory = root.path().join("damaged");
        let store = Store::open(&directory).unwrap();
        let healthy = Store::open(root.path().join("healthy")).unwrap();
        store.cluster().release().unwrap();
        healthy.cluster().release().unwrap();
        let mut run = Run {
            case,
            root: root.path(),
            healthy,
            synced: self.synced.clone(),
            acknowledged: patterns(&store, "notes").into_keys().collect(),
            has_complained: false,
        };
        if case.path == Path::new("log") && case.fault == Fault::Outdated {
            // A complete earlier log is a restored backup, which has no later writes.
            run.acknowledged.remove("unsent");
        }

        if case.is_running {
            connect(&store).unwrap();
            assert!(store.maintenance().verify().unwrap().is_empty());
            self.damage(&directory, case);
            assert!(Store::open(&directory).is_err(), "the store is open twice");
            run.work(&store, "while-running");
            store.close();
        } else {
            store.close();
            self.damage(&directory, case);
        }

        let store = Store::open(&directory).unwrap_or_else(|error| {
            assert!(error.to_string().contains("repair"), "{error}");
            consilience::Maintenance::repair_directory(&directory).unwrap();
            Store::open(&directory).unwrap()
        });
        if case.path == Path::new("FORMAT") && case.fault == Fault::Outdated {
            // The store looks like a restored one.
            store.cluster().release().unwrap();
        }
        run.work(&store, "after-restart");
        run.repair(&store);
    }
}

struct Run<'a> {
    case: &'a Case,
    root: &'a Path,
    healthy: Store,
    /// What the healthy store has had so far.
    synced: Patterns,
    acknowledged: BTreeSet<String>,
    /// Whether the damaged store has reported damage.
    has_complained: bool,
}

impl Run<'_> {
    /// Writes, compacts and syncs.
    fn work(&mut self, store: &Store, id: &str) {
        let is_intact = matches!(store.maintenance().verify(), Ok(damage) if damage.is_empty());
        self.has_complained |= !is_intact;
        match write(store, "notes", id) {
            Ok(()) => drop(self.acknowledged.insert(id.into())),
            Err(error) => assert!(!is_intact, "verify has passed, but: {error}"),
        }
        if let Err(error) = store.maintenance().compact() {
            assert!(!is_intact, "verify has passed, but: {error}");
        }

        let is_synced = self.sync(store);
        if !self.has_complained {
            let own = patterns(store, "notes");
            assert_eq!(
                own.keys().cloned().collect::<BTreeSet<_>>(),
                self.acknowledged
            );
            assert!(!is_synced || own == self.synced, "the stores differ");
        }
    }

    /// Follows the runbook, after which both stores must be intact and equal.
    fn repair(&mut self, store: &Store) {
        if !self.has_complained {
            return;
        }
        store.maintenance().repair().unwrap();
        let damaged = store;
        let healthy = &self.healthy.clone();
        for (store, other) in [(damaged, healthy), (healthy, damaged)] {
            self.sync(damaged);
            if self.case.transport == Transport::Folder {
                // The stores were connected once, but now only share the folder.
                delete_path(&store.directory().unwrap().join("peers.json"));
            } else {
                // Each store asks for its lost data. The sync fails while changes are refused.
                if let Err(error) = sync(store, other, self.root, Transport::Network) {
                    println!("  {error}");
                }
            }
            for (space, _) in store.maintenance().repair().unwrap().lost {
                store.maintenance().accept_loss(space).unwrap();
            }
        }

        assert!(self.sync(store));
        assert!(patterns(store, "notes") == self.synced, "the stores differ");
        for store in [store, &self.healthy] {
            let damage = store.maintenance().verify().unwrap();
            assert!(damage.is_empty(), "{damage:?}");
        }
    }

    /// Syncs, and checks the healthy store. Returns `false` if the damaged one reports an error.
    fn sync(&mut self, store: &Store) -> bool {
        let result = sync(store, &self.healthy, self.root, self.case.transport);
        let current = patterns(&self.healthy, "notes");
        for (id, pattern) in &self.synced {
            assert!(current.get(id) == Some(pattern), "{id} has changed");
        }
        for id in current.keys() {
            assert!(
                id == "unsent" || self.acknowledged.contains(id),
                "{id} has returned"
            );
        }
        self.synced = current;

        let paused: Vec<_> = patterns(&self.healthy, "paused").into_keys().collect();
        assert_eq!(paused, ["public"]);
        assert_ne!(store.cluster().admission(), Ok(Admission::Open));
        result.inspect_err(|error| println!("  {error}")).is_ok()
    }
}

#[test]
fn a_deleted_log_file_or_list_of_spaces_harms_no_other_node() {
    let template = Template::new();
    let mut cases = template.cases(Transport::Folder);
    cases.retain(|case| {
        (case.path.starts_with("log") || case.path == Path::new("spaces.json"))
            && (case.fault, case.keeps_index, case.is_running) == (Fault::Deleted, false, false)
    });
    template.run_all(&cases);
}

#[test]
#[ignore = "slow"]
fn no_damaged_path_harms_a_peer_on_the_network() {
    let template = Template::new();
    template.run_all(&sample(template.cases(Transport::Network)));
}

#[test]
#[ignore = "slow"]
fn no_damaged_path_harms_a_node_that_shares_a_folder() {
    let template = Template::new();
    template.run_all(&sample(template.cases(Transport::Folder)));
}
