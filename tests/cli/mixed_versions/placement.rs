//! A rolling upgrade of a cluster whose tenants are placed, and move meanwhile.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use super::{Done, Node, both_versions, tenant};
use crate::sync::cluster::contains;
use crate::{Served, until};

const NODES: usize = 4;
const REPLICAS: usize = 3;

/// With three replicas of each, a node has more tenants than an announcement can list.
const TENANTS: usize = 2_800;

/// The nodes on which a tenant is placed at first.
fn first_replicas(tenant: usize) -> BTreeSet<usize> {
    (tenant..tenant + REPLICAS)
        .map(|node| node % NODES)
        .collect()
}

/// Serves a store with its first placement, which `placement add` and `drop` override.
fn serve(node: &Node, number: usize) -> Served {
    let placed = (0..TENANTS).filter(|placed| first_replicas(*placed).contains(&number));
    node.serve_with(placed.map(|placed| format!("--replicate={}", tenant(placed))))
}

/// What each tenant must hold, and where.
struct Expected {
    replicas: BTreeSet<usize>,
    patterns: BTreeSet<String>,
}

fn write(node: &Node, number: usize, pattern: &str) {
    node.ok(&format!("--space {} cite {pattern} ep-1", tenant(number)));
}

/// Writes to tenants of `node` that stay in place, until `is_done` is set. Returns those tenants.
fn write_steadily(node: &Node, number: usize, pattern: &str, is_done: &AtomicBool) -> Vec<usize> {
    let mut written = Vec::new();
    for tenant in (100 + number..TENANTS).step_by(NODES).cycle() {
        if is_done.load(Ordering::Relaxed) {
            break;
        }
        write(node, tenant, pattern);
        written.push(tenant);
        thread::sleep(Duration::from_millis(200));
    }
    written
}

fn assert_placed(nodes: [&Node; NODES], expected: &[Expected]) {
    for (number, node) in nodes.into_iter().enumerate() {
        let spaces = node.roots();
        let mut placed = BTreeSet::new();
        for (index, Expected { replicas, patterns }) in expected.iter().enumerate() {
            let is_stored = spaces.contains_key(&tenant(index));
            let place = format!("tenant {index} on node {number}");
            assert_eq!(is_stored, replicas.contains(&number), "{place}");
            if is_stored {
                placed.extend(patterns.iter().map(|id| (tenant(index), id.clone())));
            }
        }
        let stored: BTreeSet<_> = node.contents().into_keys().collect();
        let differences: Vec<_> = stored.symmetric_difference(&placed).collect();
        assert!(differences.is_empty(), "node {number}: {differences:?}");
    }
}

#[test]
#[ignore = "needs an earlier version"]
fn a_rolling_upgrade_loses_revives_and_misplaces_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let versions = [0, 1, 2, 3].map(|node| both_versions(&folder.path().join(format!("n{node}"))));
    let mut nodes = versions.each_ref().map(|[_, earlier]| earlier);
    let wait = |node: &Node| node.ok("wait --timeout 600");

    for (number, node) in nodes.into_iter().enumerate() {
        node.load((number..TENANTS).step_by(NODES).map(|number| {
            let text = format!("first of {number};");
            serde_json::json!({ "space": tenant(number), "pattern": "first", "text": text })
        }));
    }
    let at_first = |tenant| Expected {
        replicas: first_replicas(tenant),
        patterns: ["first".into()].into(),
    };
    let mut expected: Vec<_> = (0..TENANTS).map(at_first).collect();

    let mut servers = [0, 1, 2, 3].map(|number| Some(serve(nodes[number], number)));
    for node in &nodes[1..] {
        node.join(nodes[0], servers[0].as_ref().unwrap());
    }
    for node in nodes {
        wait(node);
    }

    for number in 0..NODES {
        println!("upgrading node {number}");
        nodes[number] = &versions[number][0];
        let [next, before] = [1, NODES - 1].map(|offset| (number + offset) % NODES);
        let pattern = format!("round-{number}");
        // The node that restarts has the first two of these, and not the third.
        let tenant_of = |node: usize, kind: usize| node + NODES * (3 * number + kind);
        let (removed, erased) = (tenant_of(before, 0), tenant_of(before, 1));
        let moved = tenant_of(next, 2);

        let is_done = AtomicBool::new(false);
        let written = thread::scope(|scope| {
            let done = Done(&is_done);
            let writer = scope.spawn(|| write_steadily(nodes[next], next, &pattern, &is_done));
            servers[number] = None;
            nodes[before].ok(&format!("--space {} remove first", tenant(removed)));
            // The exit code says that the stopped node has not confirmed the erasure.
            let erase = format!("--space {} erase --all --yes --timeout 1", tenant(erased));
            nodes[before].run(&erase);
            servers[number] = Some(serve(nodes[number], number));

            // One tenant moves to the restarted node, and a new one signs up on it and its neighbor.
            nodes[number].ok(&format!("placement add {}", tenant(moved)));
            let hand_off = format!("placement drop {} --yes --timeout 600", tenant(moved));
            nodes[before].ok(&hand_off);
            for node in [number, next] {
                nodes[node].ok(&format!("placement add {}", tenant(expected.len())));
            }
            write(nodes[number], expected.len(), &pattern);
            wait(nodes[number]);
            drop(done);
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
