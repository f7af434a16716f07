//! One node loses a record of its log, and the operator follows the runbook in a mixed cluster.

use std::fs;

use super::{Node, both_versions, connect, in_both_orders};
use crate::operations::damage;
use crate::{Served, json, until};

/// Lets `damaged` lose the pattern `precious`, which `peer` has, and keep an unsent one.
fn lose_a_synced_write(damaged: &Node, peer: &Node) {
    damaged.ok("observe tea --text text-of-tea");
    damaged.ok("observe precious --text text-of-precious");
    let served = connect(peer, damaged);
    until("the peer has the patterns", || peer.has("precious"));
    drop(served);

    damaged.ok("cite unsent ep-1");
    damage(&damaged.store, "text-of-precious");
    fs::remove_dir_all(damaged.store.join("index")).unwrap();
    assert!(!damaged.run("repair").status.success());
}

/// Lets `node` sync with a server. That fails while a quarantine lasts.
fn sync(node: &Node, with: &Served) {
    node.run(&format!("sync {} --timeout 3", with.address()));
}

fn assert_converges(nodes: &[&Node]) {
    for node in nodes {
        until("the node is whole", || {
            node.run("verify").status.success() && node.run("wait --timeout 3").status.success()
        });
    }
    let root = |node: &Node| json(&node.ok("--json root"))["root"].clone();
    for node in nodes {
        assert_eq!(node.patterns("ls"), ["precious", "tea", "unsent"]);
        assert_eq!(root(node), root(nodes[0]));
    }
}

#[test]
#[ignore = "needs an earlier version"]
fn the_runbook_works_whichever_version_is_damaged() {
    in_both_orders(|damaged, healthy| {
        lose_a_synced_write(damaged, healthy);
        let served = [damaged.serve(), healthy.serve()];
        sync(damaged, &served[1]);
        until("the pattern is restored", || damaged.has("precious"));
        damaged.ok("repair --accept-loss");
        sync(damaged, &served[1]);
        assert_converges(&[damaged, healthy]);
    });
}

#[test]
#[ignore = "needs an earlier version"]
fn a_loss_that_an_earlier_version_has_adopted_ends_and_spreads_no_further() {
    for is_upgraded in [false, true] {
        let folder = tempfile::tempdir().unwrap();
        let versions = |name| both_versions(&folder.path().join(name));
        let [damaged, damaged_earlier] = versions("damaged");
        let [upgraded, adopter] = versions("adopter");
        let [healthy, _] = versions("healthy");
        drop(connect(&adopter, &healthy));

        // The adopter is away, so it lacks the lost write.
        lose_a_synced_write(&damaged_earlier, &healthy);
        let served = [damaged_earlier.serve(), adopter.serve()];
        sync(&adopter, &served[0]);
        until("the loss is adopted", || adopter.has("unsent"));
        drop(served);
        assert!(!adopter.run("verify").status.success());

        let adopter = if is_upgraded {
            // This version replays the adoption.
            fs::remove_dir_all(upgraded.store.join("index")).unwrap();
            &upgraded
        } else {
            &adopter
        };
        let served = [healthy.serve(), adopter.serve()];
        sync(&healthy, &served[1]);
        healthy.ok("verify");
        assert!(healthy.has("precious") && !healthy.has("unsent"));

        let _damaged = damaged.serve();
        sync(&damaged, &served[0]);
        sync(&damaged, &served[1]);
        until("the pattern is restored", || damaged.has("precious"));
        damaged.ok("repair --accept-loss");
        sync(&damaged, &served[0]);
        assert_converges(&[&damaged, adopter, &healthy]);
    }
}

#[test]
#[ignore = "needs an earlier version"]
fn an_earlier_version_reads_a_doubt_that_this_one_has_narrowed() {
    let folder = tempfile::tempdir().unwrap();
    let [current, earlier] = both_versions(&folder.path().join("damaged"));
    let [peer, _] = both_versions(&folder.path().join("peer"));
    lose_a_synced_write(&current, &peer);
    let served = [current.serve(), peer.serve()];
    sync(&current, &served[1]);
    drop(served);

    for _ in ["from the index", "from the log"] {
        let verdict = json(&String::from_utf8(earlier.run("--json verify").stdout).unwrap());
        assert_eq!(verdict["damaged_records"], 0);
        assert_ne!(verdict["lost"].as_array().unwrap().len(), 0);
        for id in ["precious", "tea", "unsent"] {
            earlier.ok(&format!("get {id}"));
        }
        fs::remove_dir_all(earlier.store.join("index")).unwrap();
    }
}

#[test]
#[ignore = "needs an earlier version"]
fn a_text_whose_loss_an_earlier_version_has_adopted_costs_no_other_write() {
    let folder = tempfile::tempdir().unwrap();
    let versions = |name| both_versions(&folder.path().join(name));
    let [damaged, _] = versions("damaged");
    let [upgraded, adopter] = versions("adopter");
    let [healthy, _] = versions("healthy");
    damaged.ok("cite tea first");
    for node in [&adopter, &healthy] {
        let _served = connect(&damaged, node);
        until("the pattern has arrived", || node.has("tea"));
    }

    damaged.ok("observe tea --text text-of-tea");
    let served = damaged.serve();
    damage(&damaged.store, "text-of-tea");
    assert!(!damaged.run("repair").status.success());
    sync(&adopter, &served);
    assert!(!adopter.run("verify").status.success());
    drop(served);

    // After a compaction, only a catch-up can deliver a write.
    for (node, name) in [(&damaged, "a"), (&adopter, "b"), (&healthy, "c")] {
        node.ok(&format!("observe tea {name}"));
        node.run("compact");
    }
    let sync_all = |nodes: &[&Node; 3]| {
        let served = nodes.map(Node::serve);
        for (node, peer) in [(0, 1), (1, 2), (2, 0), (1, 0)] {
            sync(nodes[node], &served[peer]);
        }
        served
    };
    drop(sync_all(&[&damaged, &adopter, &healthy]));

    let nodes = [&damaged, &upgraded, &healthy];
    let _served = sync_all(&nodes);
    for node in [&upgraded, &damaged, &healthy] {
        node.ok("repair --accept-loss");
    }
    for node in nodes {
        until("every episode is everywhere", || {
            node.run("repair --accept-loss");
            let output = node.run("--json get tea");
            output.status.success()
                && json(&String::from_utf8(output.stdout).unwrap())["episodes"]
                    == serde_json::json!(["a", "b", "c", "first"])
        });
    }
}
