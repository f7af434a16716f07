//! Tests for stores that sync only through a shared folder, such as Syncthing, Dropbox, a USB stick
//! or a network drive.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, SystemTime};

use consilience::{Observation, Store};
use serde_json::{Value, json as value};
use tempfile::TempDir;

use super::cluster::contains;
use crate::seeds::seeds;
use crate::{Served, fails, json, ok, run, until};

const DAY: Duration = Duration::from_hours(24);

/// Several stores with the same cluster key, and a shared folder that all of them can access.
struct Machines {
    _root: TempDir,
    shared: PathBuf,
    stores: Vec<PathBuf>,
}

impl Machines {
    fn new(count: usize) -> Self {
        let root = tempfile::tempdir().unwrap();
        let shared = root.path().join("shared");
        fs::create_dir(&shared).unwrap();
        let stores: Vec<PathBuf> = (0..count)
            .map(|number| root.path().join(format!("store-{number}")))
            .collect();
        let key = root.path().join("key");
        fs::write(&key, "07".repeat(32)).unwrap();
        for store in &stores {
            let empty = root.path().join("empty");
            fs::create_dir_all(&empty).unwrap();
            exchange_with(store, &empty, &["--cluster-key", key.to_str().unwrap()]);
        }
        Self {
            _root: root,
            shared,
            stores,
        }
    }

    fn exchange(&self, store: usize) -> Value {
        exchange(&self.stores[store], &self.shared)
    }

    fn files(&self) -> Vec<PathBuf> {
        files(&self.shared)
    }

    fn size(&self) -> u64 {
        self.files()
            .iter()
            .map(|file| file.metadata().unwrap().len())
            .sum()
    }

    /// Backdates every file in the shared folder.
    fn backdate(&self, by: Duration) {
        for file in self.files() {
            let file = File::options().append(true).open(file).unwrap();
            file.set_modified(SystemTime::now() - by).unwrap();
        }
    }

    fn assert_converged(&self) {
        let roots: BTreeSet<String> = self.stores.iter().map(|store| root(store)).collect();
        assert_eq!(roots.len(), 1, "{roots:?}");
    }
}

fn files(folder: &Path) -> Vec<PathBuf> {
    let files = fs::read_dir(folder)
        .unwrap()
        .map(|file| file.unwrap().path());
    // Key announcements have no extension.
    let mut files: Vec<PathBuf> = files.filter(|file| file.extension().is_some()).collect();
    files.sort();
    files
}

fn exchange_with(store: &Path, folder: &Path, args: &[&str]) -> Value {
    let args = [&["exchange", folder.to_str().unwrap(), "--json"], args].concat();
    json(&ok(store, &args))
}

fn exchange(store: &Path, folder: &Path) -> Value {
    exchange_with(store, folder, &[])
}

fn root(store: &Path) -> String {
    ok(store, &["root", "--json"])
}

#[test]
#[ignore = "slow"]
fn two_stores_converge_through_a_shared_folder_alone() {
    let machines = Machines::new(2);
    let [a, b] = &machines.stores[..] else {
        unreachable!()
    };
    ok(
        a,
        &[
            "observe",
            "tea",
            "e-1",
            "--text",
            "Grüner Tee 🍵, שלום, 日本語",
        ],
    );
    ok(a, &["observe", "rain", "e-2", "--embedding", "1,2,3"]);
    ok(b, &["observe", "rain", "e-3", "--confidence", "0.5"]);
    assert_eq!(machines.exchange(0)["written_changes"], 2);
    let done = machines.exchange(1);
    assert_eq!(
        (&done["received_changes"], &done["written_changes"]),
        (&2.into(), &1.into())
    );
    assert_eq!(machines.exchange(0)["received_changes"], 1);
    machines.assert_converged();
    assert_eq!(
        json(&ok(b, &["get", "tea", "--json"]))["text"],
        "Grüner Tee 🍵, שלום, 日本語"
    );
    let before = machines.files();
    let done = machines.exchange(1);
    assert_eq!(
        (&done["received_changes"], &done["written_changes"]),
        (&0.into(), &0.into())
    );
    assert_eq!(machines.files(), before, "nothing new was written");
    // Both stores change the same pattern, and one of them removes it.
    ok(a, &["remove", "tea"]);
    ok(a, &["remove", "rain"]);
    ok(b, &["observe", "rain", "e-4", "--embedding", "1,2,3"]);
    for store in [0, 1, 0] {
        machines.exchange(store);
    }
    machines.assert_converged();
    assert_eq!(
        json(&ok(a, &["ls", "--json"]))["episodes"],
        json(r#"["e-4"]"#)
    );
}

#[test]
fn the_files_reveal_nothing_without_the_key() {
    let machines = Machines::new(1);
    let store = &machines.stores[0];
    let secrets = [
        "secret-pattern",
        "secret-episode",
        "secret text",
        "secret-space",
    ];
    let [pattern, episode, text, space] = secrets;
    ok(
        store,
        &[
            "observe", pattern, episode, "--text", text, "--space", space,
        ],
    );
    machines.exchange(0);
    for file in machines.files() {
        let name = file.to_string_lossy().into_owned();
        let content = fs::read(&file).unwrap();
        for secret in secrets.iter().copied().chain(["versions", "since"]) {
            let is_shown = content
                .windows(secret.len())
                .any(|part| part == secret.as_bytes());
            assert!(!is_shown && !name.contains(secret), "{secret}");
        }
    }
    let other = machines.stores[0].with_extension("other");
    ok(&other, &["observe", "p", "e"]);
    let before = machines.files();
    let message = fails(&other, 14, &["exchange", machines.shared.to_str().unwrap()]);
    assert!(
        message.contains("another cluster key") && message.contains("--cluster-key"),
        "{message}"
    );
    assert_eq!(machines.files(), before);
    let key = store.join("cluster.key");
    let wrong = machines.files()[0].clone();
    let shared = machines.shared.to_str().unwrap();
    fails(
        &other,
        14,
        &["exchange", shared, "--cluster-key", wrong.to_str().unwrap()],
    );
    let done = exchange_with(
        &other,
        &machines.shared,
        &["--cluster-key", key.to_str().unwrap()],
    );
    assert_eq!(done["received_changes"], 1);
}

/// Spaces whose names start with a dot stay local, but an engine on another node must still not
/// restore a removed pattern.
#[test]
fn engines_do_not_restore_patterns_removed_through_a_shared_folder() {
    let machines = Machines::new(2);
    let rain = || {
        Observation::new("rain")
            .episodes(["1", "2"])
            .embedding("rain", &[1.0, 2.0])
    };
    let report = |store: usize| {
        let store = Store::open(&machines.stores[store]).unwrap();
        let _ = store
            .space("default")
            .unwrap()
            .feed("engine")
            .unwrap()
            .report([rain()])
            .unwrap();
        store.space(".own").unwrap().cite("p", ["e"]).unwrap();
    };
    report(0);
    ok(
        &machines.stores[0],
        &["remove", "rain", "--space", "default"],
    );
    machines.exchange(0);
    machines.exchange(1);
    report(1);
    assert_eq!(
        ok(&machines.stores[1], &["ls", "--space", "default", "--json"]),
        ""
    );
    let third = machines.stores[0].with_extension("new");
    let key = machines.stores[0].join("cluster.key");
    machines.exchange(1);
    exchange_with(
        &third,
        &machines.shared,
        &["--cluster-key", key.to_str().unwrap()],
    );
    assert!(!ok(&third, &["status", "--json"]).contains(".own"));
}

#[test]
fn one_space_can_be_exchanged_alone() {
    let machines = Machines::new(2);
    ok(
        &machines.stores[0],
        &["observe", "p", "e", "--space", "work"],
    );
    ok(
        &machines.stores[0],
        &["observe", "p", "e", "--space", "home"],
    );
    exchange_with(&machines.stores[0], &machines.shared, &["--space", "work"]);
    assert_eq!(machines.exchange(1)["received_changes"], 1);
    ok(&machines.stores[1], &["get", "p", "--space", "work"]);
}

/// A small xorshift pseudorandom number generator.
struct Random(u64);

impl Random {
    fn below(&mut self, limit: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        usize::try_from(self.0 % limit as u64).unwrap()
    }
}

/// Simulates a file sync tool such as Syncthing: each machine has its own copy of the shared
/// folder, and changes arrive late, partially or twice.
struct FileSyncTool {
    folder: PathBuf,
    /// Every file that has ever been in the shared folder.
    ever: BTreeSet<String>,
    /// The files that each machine has received or sent.
    seen: BTreeMap<PathBuf, BTreeSet<String>>,
}

impl FileSyncTool {
    fn sync(&mut self, local: &Path, random: &mut Random, is_reliable: bool) {
        let names = |folder: &Path| -> BTreeSet<String> {
            files(folder)
                .iter()
                .map(|f| f.file_name().unwrap().to_str().unwrap().into())
                .collect()
        };
        let seen = self.seen.entry(local.to_owned()).or_default();
        let here = names(local);
        let there = names(&self.folder);
        for name in seen.clone() {
            if !here.contains(&name) && there.contains(&name) {
                fs::remove_file(self.folder.join(&name)).unwrap();
            }
            if here.contains(&name) && !there.contains(&name) {
                fs::remove_file(local.join(&name)).unwrap();
            }
        }
        for name in here.difference(&self.ever.clone()) {
            fs::copy(local.join(name), self.folder.join(name)).unwrap();
            self.ever.insert(name.clone());
            seen.insert(name.clone());
        }
        for name in names(&self.folder).difference(&seen.clone()) {
            let content = fs::read(self.folder.join(name)).unwrap();
            let part = &content[..random.below(content.len())];
            match if is_reliable { 9 } else { random.below(10) } {
                0 | 1 => continue,
                2 => {
                    fs::write(local.join(name), part).unwrap();
                    continue;
                }
                3 => {
                    let copy = name.replace(".consilience", ".sync-conflict-1-A.consilience");
                    fs::write(local.join(copy), &content).unwrap();
                }
                4 => {
                    let copy = name.replace(".consilience", " (conflicted copy).consilience");
                    fs::write(local.join(copy), part).unwrap();
                }
                _ => {}
            }
            fs::write(local.join(name), &content).unwrap();
            seen.insert(name.clone());
        }
    }
}

#[test]
#[ignore = "slow"]
fn late_partial_and_duplicate_files_are_harmless() {
    for seed in seeds(1, 1) {
        let machines = Machines::new(3);
        let mut random = Random(seed.wrapping_mul(0x9e37_79b9));
        let ever = BTreeSet::new();
        let seen = BTreeMap::new();
        let mut cloud = FileSyncTool {
            folder: machines.shared.clone(),
            ever,
            seen,
        };
        let folders: Vec<PathBuf> = machines
            .stores
            .iter()
            .map(|store| store.with_extension("folder"))
            .collect();
        for folder in &folders {
            fs::create_dir(folder).unwrap();
        }
        for step in 0..60 {
            let at = random.below(3);
            let store = &machines.stores[at];
            let folder = &folders[at];
            let pattern = format!("p-{}", random.below(6));
            let episode = format!("e-{step}");
            match random.below(10) {
                0..=2 => drop(ok(
                    store,
                    &["observe", &pattern, &episode, "--embedding", "1,2,3"],
                )),
                3 => drop(ok(
                    store,
                    &["observe", &pattern, "--text", "שלום, 日本語, Grüße"],
                )),
                4 | 5 => drop(run(store, &["remove", &pattern])),
                6 if random.below(4) == 0 => drop(ok(store, &["compact"])),
                7 => cloud.sync(folder, &mut random, false),
                _ => drop(exchange(store, folder)),
            }
        }
        for _ in 0..4 {
            for (store, folder) in machines.stores.iter().zip(&folders) {
                cloud.sync(folder, &mut random, true);
                exchange(store, folder);
                cloud.sync(folder, &mut random, true);
            }
        }
        machines.assert_converged();
        // A new machine gets all data from the shared folder alone.
        let new = machines.stores[0].with_extension("new");
        let key = machines.stores[0].join("cluster.key");
        exchange_with(&new, &folders[0], &["--cluster-key", key.to_str().unwrap()]);
        assert_eq!(root(&new), root(&machines.stores[0]));
    }
}

#[test]
#[ignore = "slow"]
fn a_node_catches_up_after_a_long_time_offline() {
    let machines = Machines::new(3);
    let [a, b, _] = &machines.stores[..] else {
        unreachable!()
    };
    ok(a, &["observe", "old", "e"]);
    ok(b, &["observe", "other", "e"]);
    for store in [0, 1, 0] {
        machines.exchange(store);
    }
    for number in 0..10 {
        ok(
            a,
            &[
                "observe",
                "rain",
                &format!("e-{number}"),
                "--embedding",
                "1,2,3",
            ],
        );
        ok(a, &["compact"]);
        machines.exchange(0);
        machines.backdate(DAY);
    }
    ok(a, &["remove", "old"]);
    ok(a, &["compact"]);
    machines.exchange(0);
    ok(b, &["observe", "other", "e-2"]);
    for store in [1, 2, 0] {
        machines.exchange(store);
    }
    machines.assert_converged();
    assert_eq!(ok(b, &["ls", "--json"]).lines().count(), 2);
    machines.backdate(DAY);
    machines.exchange(0);
    assert!(machines.files().len() < 8, "{:?}", machines.files());
}

/// Builds a file of observations with embeddings, for `load`.
fn samples(count: usize) -> String {
    let mut random = Random(7);
    let line = |at: usize| {
        let embedding: Vec<usize> = (0..128).map(|_| random.below(1_000_000)).collect();
        let pattern = format!("pattern-{at}");
        value!({ "pattern": pattern, "episodes": ["e"], "confidence": 0.5, "embedding": embedding })
            .to_string()
    };
    (0..count).map(line).collect::<Vec<String>>().join("\n")
}

#[test]
#[ignore = "slow"]
fn ten_nodes_share_one_copy_of_the_patterns() {
    let machines = Machines::new(10);
    let file = machines.shared.with_extension("jsonl");
    fs::write(&file, samples(1_000)).unwrap();
    let first = &machines.stores[0];
    ok(
        first,
        &["load", "--as-observations", file.to_str().unwrap()],
    );
    let dump = machines.shared.with_extension("dump");
    ok(first, &["dump", "--output", dump.to_str().unwrap()]);
    machines.exchange(0);
    let alone = machines.size();
    for store in 1..10 {
        // Half of the stores already have all the data.
        if store % 2 == 0 {
            ok(&machines.stores[store], &["load", dump.to_str().unwrap()]);
        }
        machines.exchange(store);
    }
    assert_eq!(machines.size(), alone);
    machines.assert_converged();
    ok(&machines.stores[3], &["observe", "new", "e"]);
    machines.exchange(3);
    assert!(
        machines.size() <= alone + 8192,
        "{alone} bytes became {}",
        machines.size()
    );
    for round in 0..20 {
        let store = round % 10;
        ok(
            &machines.stores[store],
            &["observe", "new", &format!("e-{round}")],
        );
        machines.exchange(store);
        machines.backdate(DAY / 2);
    }
    for store in 0..10 {
        machines.exchange(store);
    }
    machines.assert_converged();
    println!(
        "{alone} bytes became {} in {} files",
        machines.size(),
        machines.files().len()
    );
    assert!(machines.size() <= alone + 20_000 && machines.files().len() <= 10);
}

/// A node that has the content of a deleted or damaged file writes it again.
#[test]
fn deleted_or_damaged_files_are_written_again() {
    let machines = Machines::new(2);
    let store = &machines.stores[0];
    ok(store, &["observe", "old", "e"]);
    machines.exchange(0);
    let snapshot = machines.files().remove(0);
    ok(store, &["observe", "new", "e"]);
    machines.exchange(0);
    assert_eq!(machines.files().len(), 2);
    fs::remove_file(&snapshot).unwrap();
    let done = machines.exchange(1);
    assert_eq!(done["received_changes"], 0);
    assert!(
        done["problems"][0]
            .as_str()
            .unwrap()
            .contains("have not arrived yet"),
        "{done}"
    );
    machines.backdate(DAY);
    machines.exchange(0);
    assert_eq!(machines.exchange(1)["received_changes"], 2);
    machines.assert_converged();
}

/// This happens when a USB stick is unplugged too early, for example. On such a drive, macOS also
/// writes a companion file next to each file.
#[test]
fn incomplete_and_foreign_files_delay_nothing() {
    let machines = Machines::new(2);
    let [a, b] = &machines.stores[..] else {
        unreachable!()
    };
    ok(a, &["observe", "p", "e"]);
    machines.exchange(0);
    let file = machines.files().remove(0);
    let content = fs::read(&file).unwrap();
    let beside = format!("._{}", file.file_name().unwrap().to_str().unwrap());
    fs::write(machines.shared.join(beside), "Mac OS X").unwrap();
    assert_eq!(machines.exchange(1)["problems"], value!([]));
    fs::write(&file, &content[..content.len() / 2]).unwrap();
    ok(b, &["observe", "q", "e"]);
    let done = machines.exchange(1);
    assert!(
        done["problems"][0].as_str().unwrap().contains("incomplete"),
        "{done}"
    );
    assert_eq!(done["written_changes"], 2);
    assert_eq!(machines.exchange(0)["received_changes"], 1);
    machines.assert_converged();
}

/// The file sync tool may have been stopped for a while.
#[test]
#[ignore = "slow"]
fn old_files_stay_until_another_machine_has_them() {
    let machines = Machines::new(2);
    let [a, b] = &machines.stores[..] else {
        unreachable!()
    };
    for number in 0..4 {
        ok(a, &["observe", "p", &format!("e-{number}")]);
        machines.exchange(0);
        machines.backdate(Duration::from_secs(4000));
    }
    assert_eq!(machines.files().len(), 4);
    machines.exchange(1);
    // After several changes, the earlier ones are merged into the same file.
    for number in 5..8 {
        ok(b, &["observe", "p", &format!("e-{number}")]);
    }
    machines.exchange(1);
    machines.exchange(0);
    assert!(machines.files().len() < 4, "{:?}", machines.files());
    machines.assert_converged();
}

#[test]
#[ignore = "slow"]
fn erasure_requests_propagate_through_the_folder() {
    let machines = Machines::new(2);
    let [a, b] = &machines.stores[..] else {
        unreachable!()
    };
    ok(
        a,
        &["observe", "door", "e-1", "--text", "The code is 4711."],
    );
    ok(b, &["observe", "tea", "e-1"]);
    for store in [0, 1, 0] {
        machines.exchange(store);
    }
    assert!(contains(a, "is 4711") && contains(b, "is 4711"));
    let before = machines.files();
    ok(a, &["erase", "door"]);
    for store in [0, 1, 0] {
        machines.exchange(store);
    }
    assert!(!contains(a, "is 4711") && !contains(b, "is 4711"));
    assert!(
        machines.files().iter().all(|file| !before.contains(file)),
        "{before:?}"
    );
    machines.assert_converged();
    // A new machine gets the remaining data, even if it joins much later.
    let new = a.with_extension("new");
    let key = a.join("cluster.key");
    exchange_with(
        &new,
        &machines.shared,
        &["--cluster-key", key.to_str().unwrap()],
    );
    assert_eq!(root(&new), root(a));
    let files = machines.files();
    for store in [0, 1, 0] {
        machines.exchange(store);
    }
    assert_eq!(machines.files(), files, "nothing more is written");
}

fn opinions(store: &Path) -> Vec<f64> {
    let dump = ok(store, &["dump", "--space", "default"]);
    let events = dump
        .lines()
        .filter_map(|line| json(line)["events"].as_array().cloned());
    let stated = events
        .flatten()
        .filter_map(|event| event["opinion"]["confidence"].as_f64());
    let mut stated: Vec<f64> = stated.collect();
    stated.sort_by(f64::total_cmp);
    stated
}

fn copy(from: &Path, to: &Path) {
    let copied = std::process::Command::new("cp")
        .arg("-r")
        .args([from, to])
        .status();
    assert!(copied.unwrap().success());
    crate::stores::clones::release(to);
}

#[test]
fn a_clone_deletes_no_opinion_of_the_original() {
    let machines = Machines::new(1);
    let a = &machines.stores[0];
    let b = &machines.stores[0].with_extension("copy");
    ok(a, &["observe", "p", "e-1", "--confidence", "0.9"]);
    copy(a, b);
    ok(b, &["observe", "p", "e-2", "--confidence", "0.2"]);
    ok(b, &["observe", "p", "e-3", "--confidence", "0.1"]);
    for store in [b, a, b] {
        exchange(store, &machines.shared);
    }
    assert_eq!(opinions(a), [0.1, 0.9]);
    // This store has never used the network, so it has no peer id.
    let new = json(&ok(b, &["separate", "--json"]));
    assert_eq!(new["peer_id"], "");
    assert!(!b.join("network.key").exists());
    for store in [b, a] {
        exchange(store, &machines.shared);
    }
    let pattern = json(&ok(a, &["get", "p", "--json"]));
    assert_eq!(pattern["highest_confidence"], 0.9, "{pattern}");
    assert_eq!(opinions(a), opinions(b));
}

#[test]
fn clones_become_distinct_nodes_through_a_shared_folder() {
    let machines = Machines::new(1);
    let a = &machines.stores[0];
    let b = &machines.stores[0].with_extension("copy");
    ok(a, &["observe", "p", "e-1", "--confidence", "0.5"]);
    copy(a, b);
    ok(b, &["observe", "p", "e-2", "--confidence", "0.2"]);
    ok(a, &["observe", "p", "e-3", "--confidence", "0.8"]);
    exchange(a, &machines.shared);
    let replica = |store| json(&ok(store, &["status", "--json"]))["replica"].clone();
    let before = replica(a);
    let done = exchange(b, &machines.shared);
    assert!(
        done["problems"][0]
            .as_str()
            .unwrap()
            .contains("a copy of this store"),
        "{done}"
    );
    for store in [a, b] {
        exchange(store, &machines.shared);
    }
    assert!(replica(a) == before && replica(b) != before);
    for store in [a, b] {
        let pattern = json(&ok(store, &["get", "p", "--json"]));
        assert_eq!(pattern["highest_confidence"], 0.8, "{pattern}");
        assert_eq!(opinions(store), [0.2, 0.8]);
    }
    assert_eq!(exchange(b, &machines.shared)["problems"], value!([]));
}

#[test]
#[ignore = "slow"]
fn a_damaged_snapshot_is_replaced() {
    let machines = Machines::new(2);
    let file = machines.shared.with_extension("jsonl");
    fs::write(&file, samples(500)).unwrap();
    ok(
        &machines.stores[0],
        &["load", "--as-observations", file.to_str().unwrap()],
    );
    machines.exchange(0);
    let snapshot = machines.files().remove(0);
    let mut content = fs::read(&snapshot).unwrap();
    let middle = content.len() / 2;
    content[middle] ^= 1;
    fs::write(&snapshot, content).unwrap();
    for store in [1, 0, 1] {
        machines.exchange(store);
    }
    machines.assert_converged();
    assert_eq!(
        ok(&machines.stores[1], &["ls", "--json"]).lines().count(),
        500
    );
}

/// The changes refer to an embedding that both stores have removed and that is in neither log, so
/// one store requests a snapshot.
#[test]
#[ignore = "slow"]
fn changes_that_refer_to_a_missing_embedding_still_arrive() {
    let machines = Machines::new(2);
    let [a, b] = &machines.stores[..] else {
        unreachable!()
    };
    ok(a, &["observe", "p", "e-1", "--embedding", "1,2,3"]);
    machines.exchange(0);
    machines.exchange(1);
    ok(b, &["remove", "p"]);
    ok(b, &["compact"]);
    ok(a, &["observe", "p", "e-2", "--embedding", "1,2,3"]);
    ok(a, &["remove", "p"]);
    ok(a, &["observe", "q", "e-3"]);
    machines.exchange(0);
    let done = machines.exchange(1);
    assert!(
        done["problems"][0]
            .as_str()
            .unwrap()
            .contains("cannot be applied"),
        "{done}"
    );
    for store in [0, 1, 0] {
        machines.exchange(store);
    }
    machines.assert_converged();
    ok(b, &["get", "q"]);
}

#[test]
#[ignore = "slow"]
fn serve_exchanges_while_it_runs() {
    let machines = Machines::new(2);
    let [a, b] = &machines.stores[..] else {
        unreachable!()
    };
    let shared = machines.shared.to_str().unwrap();
    let moved = machines.shared.with_extension("moved");
    fs::rename(&machines.shared, &moved).unwrap();
    let _served = [a, b].map(|store| Served::start(store, &["--exchange", shared]));
    let log = || fs::read_to_string(a.with_extension("log")).unwrap();
    until("the missing folder is reported", || {
        log().contains("No such file")
    });
    // Wait for the process to retry.
    sleep(Duration::from_millis(2500));
    fs::rename(&moved, &machines.shared).unwrap();
    ok(a, &["observe", "p", "1"]);
    until("the change arrives", || {
        run(b, &["get", "p"]).status.success()
    });
    ok(b, &["remove", "p"]);
    until("the removal arrives", || {
        !run(a, &["get", "p"]).status.success()
    });
    // Another process can sync the same store with the shared folder.
    machines.exchange(0);
    machines.assert_converged();
    assert_eq!(log().matches("No such file").count(), 1, "{}", log());
}

#[test]
fn a_missing_folder_is_not_created() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    let missing = folder.path().join("missing");
    let message = fails(&store, 3, &["exchange", missing.to_str().unwrap()]);
    assert!(message.contains("missing: No such file"), "{message}");
    assert!(!store.exists() && !missing.exists());
}
