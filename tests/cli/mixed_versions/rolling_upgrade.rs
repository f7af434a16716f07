//! Upgrades a cluster one node at a time, while every node that runs is written to.

use std::fs;
use std::path::Path;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use super::{Contents, Done, Node, both_versions, citation, stop, tenant, write_samples};
use crate::remotes::Repository;
use crate::sync::cluster::contains;
use crate::{Served, until};

const NODES: usize = 3;

/// How the nodes reach each other.
enum Route {
    Peers,
    /// The path of a folder or the URL of a repository. The nodes never connect.
    Remote(String),
}

impl Route {
    /// Serves all nodes, and waits until they have the patterns of the first.
    fn form_cluster(&self, nodes: [&Node; NODES]) -> [Served; NODES] {
        let first = nodes[0];
        let servers = nodes.map(Node::serve);
        for node in &nodes[1..] {
            match self {
                Self::Peers => node.join(first, &servers[0]),
                Self::Remote(_) => {
                    let key = first.store.join("cluster.key");
                    node.ok(&format!("join {} --yes", key.display()));
                }
            }
        }
        if let Self::Remote(remote) = self {
            for node in nodes {
                node.ok(&format!("remote add {remote} --yes"));
            }
        }
        let initial = first.contents();
        self.sync_until("the cluster has formed", &nodes, |node| {
            node.contents() == initial
        });
        servers
    }

    /// Syncs until `condition` holds on each of `nodes`.
    fn sync_until(&self, what: &str, nodes: &[&Node], condition: impl Fn(&Node) -> bool) {
        until(what, || {
            if let Self::Remote(remote) = self {
                // A server would check its remote only minutes later.
                for node in nodes {
                    node.ok(&format!("sync {remote}"));
                }
            }
            nodes.iter().all(|node| condition(node))
        });
    }
}

/// Cites an episode in one tenant after another until `is_done` is set, and returns each
/// acknowledged tenant and episode. Locking `machine` pauses the writes.
fn write_steadily(
    machine: &Mutex<&Node>,
    name: usize,
    tenants: usize,
    is_done: &AtomicBool,
) -> Vec<(String, String)> {
    let mut written = Vec::new();
    while !is_done.load(Ordering::Relaxed) {
        let count = written.len();
        let (space, episode) = (tenant(count * 37 % tenants), format!("{name}-{count}"));
        let line = format!("--space {space} cite belief {episode}");
        machine.lock().unwrap().ok(&line);
        written.push((space, episode));
        thread::sleep(Duration::from_millis(200));
    }
    written
}

fn upgrade_under_writes(folder: &Path, route: &Route, tenants: usize) {
    let versions = [0, 1, 2].map(|number| both_versions(&folder.join(format!("n{number}"))));
    let mut nodes = versions.each_ref().map(|[_, earlier]| earlier);

    let first = nodes[0];
    write_samples(first, "a");
    first.load((0..tenants).map(|number| citation(&tenant(number), "belief", "first")));
    let mut expected: Contents = first.contents();
    for round in 0..NODES {
        first.ok(&format!("--space default cite removed-{round} ep-1"));
        first.ok(&format!(
            "--space leaving-{round} observe door --text secret-of-{round}"
        ));
    }

    let servers = route.form_cluster(nodes);

    let machines = nodes.map(Mutex::new);
    let is_done = AtomicBool::new(false);
    let (written, _servers) = thread::scope(|scope| {
        let done = Done(&is_done);
        let writers = [0, 1, 2].map(|number| {
            let (machine, is_done) = (&machines[number], &is_done);
            scope.spawn(move || write_steadily(machine, number, tenants, is_done))
        });

        let mut upgraded = Vec::new();
        for (round, served) in servers.into_iter().enumerate() {
            println!("upgrading node {round}");
            let mut machine = machines[round].lock().unwrap();
            // The second node crashes, so its upgrade starts with a recovery.
            if round == 1 {
                served.kill();
            } else {
                stop(served);
            }

            // The node has a write that no other has. It misses a removal, and an erasure that
            // rewrites the logs, so it needs a catch-up.
            let pattern = format!("round-{round}");
            machine.ok(&format!("--space default cite {pattern} unsent"));
            let other = nodes[(round + 1) % NODES];
            other.ok(&format!("--space default remove removed-{round}"));
            // The exit code says that the stopped node has not confirmed the erasure.
            other.run(&format!(
                "--space leaving-{round} erase --all --yes --timeout 1"
            ));

            nodes[round] = &versions[round][0];
            *machine = nodes[round];
            upgraded.push(machine.serve());
            drop(machine);

            // Each mix of versions has to sync, and not only the upgraded cluster.
            for (number, node) in nodes.iter().enumerate() {
                node.ok(&format!("--space default cite {pattern} from-{number}"));
            }
            let key = ("default".to_owned(), pattern);
            let episodes = ["from-0", "from-1", "from-2", "unsent"].map(String::from);
            expected.insert(key.clone(), episodes.into());
            route.sync_until("every node has the changes of the round", &nodes, |node| {
                let contents = node.contents();
                contents.get(&key) == expected.get(&key)
                    && !contents.contains_key(&("default".into(), format!("removed-{round}")))
                    && !contains(&node.store, &format!("secret-of-{round}"))
            });
        }

        drop(done);
        (writers.map(|writer| writer.join().unwrap()), upgraded)
    });

    for (space, episode) in written.into_iter().flatten() {
        let episodes = expected.get_mut(&(space, "belief".into())).unwrap();
        episodes.push(episode);
        episodes.sort();
    }
    route.sync_until("the nodes are equal", &nodes, |node| {
        node.roots() == nodes[0].roots()
    });
    for node in nodes {
        assert_eq!(node.contents(), expected);
        node.ok("verify");
        let has_peers = !node.ok("--json peers").is_empty();
        assert_eq!(has_peers, matches!(route, Route::Peers));
    }
}

#[test]
#[ignore = "needs an earlier version"]
fn a_rolling_upgrade_of_peers_loses_and_revives_nothing() {
    let folder = tempfile::tempdir().unwrap();
    // More spaces than a node has topics for.
    upgrade_under_writes(folder.path(), &Route::Peers, 300);
}

#[test]
#[ignore = "needs an earlier version"]
fn a_rolling_upgrade_through_a_folder_loses_and_revives_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let shared = folder.path().join("shared");
    fs::create_dir(&shared).unwrap();
    let route = Route::Remote(shared.display().to_string());
    upgrade_under_writes(folder.path(), &route, 5);
}

#[test]
#[ignore = "needs an earlier version"]
fn a_rolling_upgrade_through_git_loses_and_revives_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let route = Route::Remote(Repository::create(folder.path(), "memory").url());
    upgrade_under_writes(folder.path(), &route, 5);
}
