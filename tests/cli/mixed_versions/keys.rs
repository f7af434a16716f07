//! Upgrades stores that the earlier version has served with the key in a key file.

use std::fs;
use std::path::{Path, PathBuf};

use super::{Node, both_versions, stop};
use crate::{Served, until};

/// A server of the earlier version, whose key is in a file.
struct Office {
    node: Node,
    served: Served,
    key_file: PathBuf,
}

impl Office {
    fn start(folder: &Path) -> Self {
        let [_, node] = both_versions(&folder.join("office"));
        let key_file = folder.join("office.key");
        let served = node.serve_with([format!("--cluster-key={}", key_file.display())]);
        Self {
            node,
            served,
            key_file,
        }
    }

    fn options(&self) -> [String; 2] {
        [
            format!("--cluster-key={}", self.key_file.display()),
            format!("--peer={}", self.served.address()),
        ]
    }

    /// Serves `node` with the office's key file until the office has received a new pattern.
    fn receive(&self, node: &Node, pattern: &str) {
        node.ok(&format!("cite {pattern} ep-1"));
        let served = node.serve_with(self.options());
        until("the write arrives", || self.node.has(pattern));
        stop(served);
    }
}

#[test]
#[ignore = "needs an earlier version"]
fn an_upgraded_server_keeps_its_key_despite_a_stray_key_and_a_mistyped_file() {
    let folder = tempfile::tempdir().unwrap();
    let office = Office::start(folder.path());
    let [current, earlier] = both_versions(&folder.path().join("server"));
    office.receive(&earlier, "before");
    earlier.ok("remember Likes tea");
    earlier.ok("invite");

    let mistyped = folder.path().join("ofice.key");
    let refused = current.run(&format!("sync --cluster-key={}", mistyped.display()));
    assert!(!refused.status.success() && !mistyped.exists());

    office.receive(&current, "after");
    let adopted = fs::read(current.store.join("cluster.key")).unwrap();
    assert_eq!(adopted, fs::read(&office.key_file).unwrap());
}

#[test]
#[ignore = "needs an earlier version"]
fn an_upgraded_store_that_is_in_two_clusters_leaves_one_only_after_a_yes() {
    let folder = tempfile::tempdir().unwrap();
    let office = Office::start(folder.path());
    let [current, earlier] = both_versions(&folder.path().join("laptop"));
    office.receive(&earlier, "before");

    let [_, home] = both_versions(&folder.path().join("home"));
    let served = home.serve();
    let ticket = home.ok(&format!("invite --address {}", served.address()));
    earlier.ok(&format!("join {} --yes --replace", ticket.trim()));
    earlier.ok("remember Likes tea");
    let key = || fs::read(current.store.join("cluster.key")).unwrap();
    let key_of_home = key();

    let key_file = office.key_file.display();
    let address = office.served.address();
    let refused = current.run(&format!("sync {address} --cluster-key={key_file}"));
    assert_eq!(refused.status.code(), Some(2), "{refused:?}");
    assert_eq!(key(), key_of_home);

    current.ok(&format!("join --accept-key {key_file} --yes"));
    office.receive(&current, "after");
}
