//! A rolling upgrade and downgrade of a cluster whose tenants are placed, and move meanwhile.

use std::collections::BTreeSet;
use std::fs::File;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use consilience::{Observation, Store};

use super::{Done, Node, OLDER, both_versions, earlier_commit};
use crate::sync::cluster::contains;
use crate::{SERVE, Served, until};

const NODES: usize = 4;
const REPLICAS: usize = 3;

/// With three replicas of each, a node has more tenants than an announcement can list. The older
/// version replicates only 1,024 spaces, so it gets nearly that many.
fn tenants() -> usize {
    if earlier_commit() == OLDER {
        1_300
    } else {
        2_800
    }
}

fn name(tenant: usize) -> String {
    format!("tenant-{tenant}")
}

fn attach(node: &Node) -> Store {
    Store::options().attached().open(&node.store).unwrap()
}

/// The nodes on which a tenant is placed at first.
fn first_replicas(tenant: usize) -> BTreeSet<usize> {
    (tenant..tenant + REPLICAS)
        .map(|node| node % NODES)
        .collect()
}

/// Serves a store with its first placement, which `placement add` and `drop` override.
fn serve(node: &Node, number: usize) -> Served {
    let placed = (0..tenants()).filter(|tenant| first_replicas(*tenant).contains(&number));
    let mut command = node.command(&SERVE.join(" "));
    command.args(placed.map(|tenant| format!("--replicate={}", name(tenant))));
    let log = File::create(node.store.with_extension("log")).unwrap();
    Served::run(&mut command, log.into())
}

/// What each tenant must hold, and where.
#[derive(Clone)]
struct Expected {
    replicas: BTreeSet<usize>,
    patterns: BTreeSet<String>,
}

fn write(store: &Store, tenant: usize, pattern: &str) {
    let observation = Observation::new(pattern).text(format!("{pattern} of {tenant};"));
    store
        .space(name(tenant))
        .unwrap()
        .observe(observation)
        .unwrap();
}

/// Writes to tenants of `node` that stay in place, until `is_done` is set. Returns those tenants.
fn write_steadily(store: &Store, node: usize, pattern: &str, is_done: &AtomicBool) -> Vec<usize> {
    let mut written = Vec::new();
    for tenant in (100 + node..tenants()).step_by(NODES).cycle() {
        if is_done.load(Ordering::Relaxed) {
            break;
        }
        write(store, tenant, pattern);
        written.push(tenant);
        thread::sleep(Duration::from_millis(200));
    }
    written
}

fn assert_placed(nodes: [&Node; NODES], expected: &[Expected]) {
    for (number, node) in nodes.into_iter().enumerate() {
        let store = attach(node);
        let stored = store.spaces().unwrap().into_iter();
        let stored: BTreeSet<_> = stored.map(|space| space.to_string()).collect();
        for (tenant, Expected { replicas, patterns }) in expected.iter().enumerate() {
            let place = format!("tenant {tenant} on node {number}");
            let is_stored = stored.contains(&name(tenant));
            assert_eq!(is_stored, replicas.contains(&number), "{place}");
            if is_stored {
                let ids = store.space(name(tenant)).unwrap().inspect().ids().unwrap();
                let ids: BTreeSet<_> = ids.iter().map(ToString::to_string).collect();
                assert_eq!(&ids, patterns, "{place}");
            }
        }
    }
}

#[test]
#[ignore = "needs an earlier version"]
fn a_rolling_upgrade_and_downgrade_loses_revives_and_misplaces_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let versions = [0, 1, 2, 3].map(|node| both_versions(&folder.path().join(format!("n{node}"))));
    let mut nodes = versions.each_ref().map(|[_, earlier]| earlier);
    let wait = |node: &Node| node.ok("wait --timeout 600");

    let mut expected = Vec::new();
    let stores = nodes.map(|node| Store::open(&node.store).unwrap());
    for tenant in 0..tenants() {
        write(&stores[tenant % NODES], tenant, "first");
        expected.push(Expected {
            replicas: first_replicas(tenant),
            patterns: ["first".into()].into(),
        });
    }
    drop(stores);

    let mut servers = [0, 1, 2, 3].map(|number| Some(serve(nodes[number], number)));
    let address = servers[0].as_ref().unwrap().address();
    let ticket = nodes[0].ok(&format!("invite --address {address}"));
    for node in &nodes[1..] {
        node.ok(&format!("join {} --yes", ticket.trim()));
    }
    for node in nodes {
        wait(node);
    }

    let steps = [0, 1].map(|version| (0..NODES).map(move |number| (number, version)));
    for (round, (number, version)) in steps.into_iter().flatten().enumerate() {
        println!("node {number} gets version {version}");
        nodes[number] = &versions[number][version];
        let [next, before] = [1, NODES - 1].map(|offset| (number + offset) % NODES);
        let pattern = format!("round-{round}");
        // The node that restarts has the first two of these, and not the third.
        let tenant_of = |node: usize, kind: usize| node + NODES * (3 * round + kind);
        let (removed, erased) = (tenant_of(before, 0), tenant_of(before, 1));
        let moved = tenant_of(next, 2);

        let is_done = AtomicBool::new(false);
        let written = thread::scope(|scope| {
            let done = Done(&is_done);
            let writer =
                scope.spawn(|| write_steadily(&attach(nodes[next]), next, &pattern, &is_done));
            drop(servers[number].take());
            let store = attach(nodes[before]);
            assert!(store.space(name(removed)).unwrap().remove("first").unwrap());
            let maintenance = store.maintenance();
            maintenance
                .erase_space(name(erased), Duration::ZERO)
                .unwrap();
            servers[number] = Some(serve(nodes[number], number));

            // One tenant moves to the restarted node, and a new one signs up on it and its neighbor.
            nodes[number].ok(&format!("placement add {}", name(moved)));
            let drop = format!("placement drop {} --yes --timeout 600", name(moved));
            nodes[before].ok(&drop);
            for node in [number, next] {
                nodes[node].ok(&format!("placement add {}", name(expected.len())));
            }
            write(&attach(nodes[number]), expected.len(), &pattern);
            wait(nodes[number]);
            std::mem::drop(done);
            writer.join().unwrap()
        });

        for tenant in written {
            expected[tenant].patterns.insert(pattern.clone());
        }
        expected[removed].patterns.clear();
        expected[erased].patterns.clear();
        expected[moved].replicas.remove(&before);
        expected[moved].replicas.insert(number);
        expected.push(Expected {
            replicas: [number, next].into(),
            patterns: [pattern].into(),
        });
        for node in nodes {
            wait(node);
        }
        assert_placed(nodes, &expected);
        for node in nodes {
            let text = format!("first of {erased};");
            until("the erased text is gone", || !contains(&node.store, &text));
        }
    }
}
