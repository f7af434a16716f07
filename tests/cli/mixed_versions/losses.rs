//! One node loses a record of its log, and the operator follows the runbook in a mixed cluster.

use std::fs;

use super::{Node, connect, in_both_orders};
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
