//! Upgrades stores whose spaces the earlier version has limited, and compares what they send.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use super::{Node, both_versions, citation, stop};
use crate::{Served, until};

const SPACES: [&str; 4] = ["diary", "notes", "plans", "team"];

/// Stands for the key of a shared memory among the names of spaces.
const KEY: &str = "key";

/// What has reached the peer, the reader of the saved remote, and the reader of the other folder.
type Arrived = [BTreeSet<String>; 3];

/// The other machines of the cluster, which keep the earlier version. Each uses one channel.
struct Receivers {
    nodes: [Node; 3],
    served: Served,
    remote: PathBuf,
    unsaved: PathBuf,
}

impl Receivers {
    fn new(folder: &Path) -> Self {
        let nodes = ["peer", "remote-reader", "folder-reader"].map(|name| {
            let [_, earlier] = both_versions(&folder.join(name));
            earlier
        });
        let served = nodes[0].serve();
        let key = nodes[0].store.join("cluster.key");
        for reader in &nodes[1..] {
            reader.ok(&format!("join {} --yes", key.display()));
        }

        let [remote, unsaved] = ["remote", "unsaved"].map(|name| folder.join(name));
        for path in [&remote, &unsaved] {
            fs::create_dir(path).unwrap();
        }
        Self {
            nodes,
            served,
            remote,
            unsaved,
        }
    }

    /// Has `laptop` write to every space, create a shared memory, and sync through every channel.
    /// Returns the spaces in which the receivers have gained any pattern.
    fn round(&self, laptop: &Node, name: &str) -> Arrived {
        let before = self.nodes.each_ref().map(Node::contents);
        laptop.load(SPACES.map(|space| citation(space, name, "ep-1")));
        let memory = format!("family-{name}");
        laptop.ok(&format!("share {memory} --as ada --yes"));

        laptop.ok("sync");
        laptop.ok(&format!("exchange {}", self.unsaved.display()));
        self.nodes[1].ok(&format!("exchange {}", self.remote.display()));
        self.nodes[2].ok(&format!("exchange {}", self.unsaved.display()));

        [0, 1, 2].map(|channel| {
            let node = &self.nodes[channel];
            let mut gained = node.contents();
            gained.retain(|pattern, _| !before[channel].contains_key(pattern));
            let mut arrived: BTreeSet<_> = gained.into_keys().map(|(space, _)| space).collect();
            if node.ok("status").contains(&memory) {
                arrived.insert(KEY.into());
            }
            arrived
        })
    }
}

/// Joins with `join_options`, lets `limit` add further limits, and upgrades. Asserts that the store
/// then sends exactly `expected` through each channel, and nothing that it did not send before.
/// Returns what it sent before.
fn upgrade(join_options: &str, limit: fn(&Node), expected: &[&str]) -> Arrived {
    let folder = tempfile::tempdir().unwrap();
    let receivers = Receivers::new(folder.path());
    let [current, earlier] = both_versions(&folder.path().join("laptop"));
    stop(earlier.serve());
    let invite = format!("invite --address {}", receivers.served.address());
    let ticket = receivers.nodes[0].ok(&invite);
    earlier.ok(format!("join {} --yes {join_options}", ticket.trim()).trim());
    earlier.load(SPACES.map(|space| citation(space, "first", "ep-1")));
    limit(&earlier);
    earlier.ok(&format!("remote add {} --yes", receivers.remote.display()));

    let before = receivers.round(&earlier, "before");
    let expected: BTreeSet<_> = expected.iter().map(ToString::to_string).collect();
    let everywhere = [expected.clone(), expected.clone(), expected];
    assert_eq!(receivers.round(&current, "upgraded"), everywhere);
    for (after, before) in everywhere.iter().zip(&before) {
        assert!(after.is_subset(before), "{after:?}, but {before:?} before");
    }

    // The earlier version lifted a server's list here.
    let _served = current.serve();
    until("the server is in sync", || {
        current.run("wait").status.success()
    });
    assert_eq!(receivers.round(&current, "served"), everywhere);
    before
}

fn serve_team_and_plans(node: &Node) {
    stop(node.serve_with(["--replicate=team".into(), "--replicate=plans".into()]));
}

#[test]
#[ignore = "needs an earlier version"]
fn an_upgrade_keeps_the_choice_of_a_join() {
    let options = "--replicate team --replicate notes";
    upgrade(options, |_| (), &["notes", "team"]);
}

#[test]
#[ignore = "needs an earlier version"]
fn an_upgrade_keeps_the_list_of_a_server() {
    upgrade("", serve_team_and_plans, &["plans", "team"]);
}

#[test]
#[ignore = "needs an earlier version"]
fn an_upgrade_keeps_only_the_spaces_that_are_in_both_lists() {
    let options = "--replicate team --replicate notes";
    upgrade(options, serve_team_and_plans, &["team"]);
}

#[test]
#[ignore = "needs an earlier version"]
fn an_upgrade_keeps_a_pause() {
    let pause = |node: &Node| {
        let served = node.serve();
        node.ok("placement pause diary");
        stop(served);
    };
    upgrade("", pause, &[KEY, "notes", "plans", "team"]);
}

#[test]
#[ignore = "needs an earlier version"]
fn a_store_without_limits_sends_as_much_after_its_upgrade() {
    let everything = ["diary", KEY, "notes", "plans", "team"];
    for before in upgrade("", |_| (), &everything) {
        assert_eq!(Vec::from_iter(before), everything);
    }
}

#[test]
#[ignore = "needs an earlier version"]
fn the_earlier_version_loads_a_backup_that_marks_withheld_spaces() {
    let folder = tempfile::tempdir().unwrap();
    let [current, earlier] = super::one_of_each(folder.path());
    current.load(SPACES.map(|space| citation(space, "first", "ep-1")));
    serve_team_and_plans(&current);

    let file = folder.path().join("backup.jsonl");
    current.ok(&format!("dump --all --output {}", file.display()));
    assert!(fs::read_to_string(&file).unwrap().contains("withheld"));
    earlier.ok(&format!("load {}", file.display()));
    assert_eq!(earlier.contents(), current.contents());
}
