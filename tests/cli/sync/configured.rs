//! What commands report about the peers in a node's configuration.

use std::io::copy;
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::thread::spawn;

use serde_json::Value;

use crate::{Served, fails, json, ok, run, signal, until};

fn serve(store: &Path, args: &[&str]) -> Served {
    let key = store.with_file_name("cluster.key");
    let key = ["--cluster-key", key.to_str().unwrap()];
    Served::start(store, &[&key, args].concat())
}

fn configured(store: &Path) -> Value {
    json(&ok(store, &["status", "--json"]))["configured_peers"].clone()
}

fn port(served: &Served) -> u16 {
    served.address().split('/').nth(4).unwrap().parse().unwrap()
}

/// Forwards each connection to the next of its backends.
struct Balancer {
    address: String,
    backends: Arc<Mutex<Vec<u16>>>,
}

impl Balancer {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let backends = Arc::<Mutex<Vec<u16>>>::default();
        let shared = backends.clone();
        spawn(move || {
            for (turn, client) in listener.incoming().flatten().enumerate() {
                let backend = shared.lock().unwrap().iter().copied().cycle().nth(turn);
                let Some(Ok(server)) = backend.map(|port| TcpStream::connect(("127.0.0.1", port)))
                else {
                    continue;
                };
                for ends in [[&client, &server], [&server, &client]] {
                    let [mut from, mut to] = ends.map(|end| end.try_clone().unwrap());
                    spawn(move || {
                        let _ = copy(&mut from, &mut to);
                        let _ = to.shutdown(Shutdown::Both);
                    });
                }
            }
        });
        Self { address, backends }
    }

    fn route_to(&self, nodes: &[&Served]) {
        *self.backends.lock().unwrap() = nodes.iter().copied().map(port).collect();
    }
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn an_erasure_is_unfinished_until_each_configured_peer_has_answered() {
    let folder = tempfile::tempdir().unwrap();
    let [a, b] = ["a", "b"].map(|name| folder.path().join(name));
    let balancer = Balancer::start();
    let options = ["--peer", balancer.address.as_str()];
    let erase = ["--space", "acme", "erase", "--all", "--yes"];
    ok(&a, &["--space", "acme", "cite", "p", "e"]);

    let served = serve(&a, &options);
    until("a dial has failed", || {
        configured(&a)[0]["failure"].is_string()
    });
    assert_eq!(configured(&a)[0]["state"], "never reached");
    assert!(ok(&a, &["peers"]).contains("never reached"));
    fails(&a, 1, &erase);

    // Commands know the configuration of a stopped server too.
    served.kill();
    ok(&a, &["admit"]);
    assert!(!run(&a, &["sync", "/ip4/127.0.0.1/tcp/9"]).status.success());
    fails(&a, 1, &erase);

    let other = serve(&b, &[]);
    balancer.route_to(&[&other]);
    let served = serve(&a, &options);
    until("the peer answers", || {
        configured(&a)[0]["state"] == "reached"
    });
    assert_eq!(configured(&a)[0]["peer_id"], other.ready["peer_id"]);
    until("the erasure finishes", || run(&a, &erase).status.success());

    drop((served, other));
    let _served = serve(&a, &options);
    assert_eq!(configured(&a)[0]["state"], "unreachable");
}

#[test]
fn a_peer_that_is_no_longer_configured_does_not_hold_up_an_erasure() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("a");
    ok(&store, &["cite", "p", "e"]);
    serve(&store, &["--peer", "127.0.0.1:9"]).kill();

    let _served = serve(&store, &[]);
    ok(&store, &["erase", "p"]);
}

#[test]
#[ignore = "slow"]
fn an_address_that_always_leads_back_is_the_node_itself_once_it_has_joined() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("a");
    let balancer = Balancer::start();
    let served = serve(&store, &["--peer", &balancer.address]);
    balancer.route_to(&[&served]);

    ok(&store, &["cite", "p", "e"]);
    std::thread::sleep(std::time::Duration::from_secs(18));
    assert_eq!(configured(&store)[0]["state"], "never reached");

    let _other = serve(&folder.path().join("b"), &["--peer", served.address()]);
    until("it is recognized", || {
        configured(&store)[0]["state"] == "this node"
    });
    ok(&store, &["erase", "p"]);
}

#[test]
#[ignore = "slow"]
fn pairs_that_have_met_behind_one_balanced_address_form_one_cluster() {
    let folder = tempfile::tempdir().unwrap();
    let stores = ["a", "b", "c", "d"].map(|name| folder.path().join(name));
    let count = |store: &PathBuf| ok(store, &["peers"]).matches("in sync").count();

    let balancers = [Balancer::start(), Balancer::start()];
    let nodes = [0, 1, 2, 3].map(|i| serve(&stores[i], &["--peer", &balancers[i / 2].address]));
    // With two backends in turn, each node could keep reaching only itself.
    balancers[0].route_to(&[&nodes[0]]);
    balancers[1].route_to(&[&nodes[2]]);
    for store in &stores {
        until("a pair has met", || count(store) == 1);
    }

    for balancer in &balancers {
        balancer.route_to(&nodes.each_ref());
    }
    until("all have met", || {
        stores.iter().all(|store| count(store) == 3)
    });
}

#[test]
fn a_silent_peer_that_is_missing_a_write_is_not_in_sync() {
    let folder = tempfile::tempdir().unwrap();
    let [a, b] = ["a", "b"].map(|name| folder.path().join(name));
    ok(&a, &["cite", "p", "1"]);
    let first = serve(&a, &[]);
    let second = serve(&b, &["--peer", first.address()]);
    ok(&a, &["wait"]);

    signal(&second.process, "-STOP");
    ok(&a, &["cite", "p", "2"]);
    assert!(!run(&a, &["wait", "--timeout", "2"]).status.success());
    let peers = ok(&a, &["peers"]);
    assert!(!peers.contains("in sync"), "{peers}");
}
