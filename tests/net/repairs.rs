//! A repair ends by itself if peers have everything, and a loss is accepted only after all known
//! peers have answered.

use consilience::Error;
use tempfile::TempDir;

use super::*;

fn write_text(node: &Node, id: &str) {
    let observation = Observation::new(id).text(format!("text of {id}"));
    node.space("x").unwrap().observe(observation).unwrap();
}

/// Stops a node, lets it write `unsent` if given, and damages its record of `precious`.
fn lose(node: &Node, folder: &TempDir, unsent: Option<&str>, keeps_index: bool) {
    node.close();
    if let Some(id) = unsent {
        let offline = Node(Store::open(folder).unwrap());
        write_text(&offline, id);
        offline.close();
    }
    for file in fs::read_dir(folder.path().join("log")).unwrap() {
        let path = file.unwrap().path();
        let mut bytes = fs::read(&path).unwrap();
        let text = b"text of precious";
        while let Some(at) = bytes.windows(text.len()).position(|each| each == text) {
            bytes[at] ^= 1;
        }
        if path.extension().is_some_and(|extension| extension == "log") {
            fs::write(path, bytes).unwrap();
        }
    }
    if !keeps_index {
        fs::remove_dir_all(folder.path().join("index")).unwrap();
    }
}

/// Returns a node on disk that has synced `precious` and a later pattern with `peer`.
fn synced_with(peer: &Node) -> (TempDir, Node) {
    let folder = tempfile::tempdir().unwrap();
    let node = open(folder.path());
    node.join(peer);
    write_text(&node, "precious");
    write_text(&node, "later");
    node.cluster().wait(LIMIT).unwrap();
    (folder, node)
}

fn accept(node: &Node) -> Result<(), Error> {
    let maintenance = node.maintenance();
    let lost = maintenance.repair().unwrap().lost;
    let spaces: Vec<_> = lost.into_iter().map(|(space, _)| space).collect();
    assert!(!spaces.is_empty(), "nothing is lost");
    maintenance.accept_losses(&spaces)
}

fn named(name: &str) -> Node {
    new(Config {
        name: name.into(),
        ..config()
    })
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_running_node_repairs_itself() {
    for keeps_index in [false, true] {
        let peer = new(config());
        let (folder, node) = synced_with(&peer);
        write_text(&node, "secret");
        let space = node.space("x").unwrap();
        space.erase(["secret"], LIMIT).unwrap();
        node.cluster().wait(LIMIT).unwrap();
        lose(&node, &folder, None, keeps_index);

        let node = open(folder.path());
        let space = node.space("x").unwrap();
        until("the pattern is back", || space.get("precious").is_ok());
        assert!(node.has("x", "precious"));
        until("the damaged records are gone", || {
            let spaces = node.0.status().unwrap().spaces;
            spaces.iter().all(|space| space.lost == 0)
                && node.maintenance().known_damage().unwrap().is_empty()
        });
        assert!(node.maintenance().verify().unwrap().is_empty());
    }
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_peer_that_withholds_its_replica_is_unheard_until_it_resumes_or_is_forgotten() {
    for resumes in [false, true] {
        let peer = named("pausing");
        let (folder, node) = synced_with(&peer);
        peer.cluster().pause_space("x").unwrap();
        lose(&node, &folder, Some("unsent"), false);

        let node = open(folder.path());
        until("the peer has answered for the other spaces", || {
            let mut spaces = node.0.status().unwrap().spaces;
            spaces.retain(|space| space.lost > 0 && space.name.is_membership_space());
            node.is_connected(&peer) && spaces.len() < 2
        });
        let error = node.maintenance().accept_loss("x").unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unreachable);
        assert!(error.to_string().contains("pausing"), "{error}");

        if resumes {
            peer.cluster().add_space("x").unwrap();
            until("the loss is accepted", || accept(&node).is_ok());
            node.cluster().wait(LIMIT).unwrap();
            assert!(peer.has("x", "precious") && peer.has("x", "unsent"));
        } else {
            // The peer is alive, so it is soon known again.
            node.cluster().forget(&peer.id()).unwrap();
            until("the peer is back", || node.is_connected(&peer));
            node.maintenance().accept_loss("x").unwrap();
        }
    }
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_paused_space_is_repaired_from_a_replica_but_not_from_its_namesake() {
    for is_related in [false, true] {
        let peer = new(config());
        let folder = tempfile::tempdir().unwrap();
        let node = open(folder.path());
        node.space("x").unwrap();
        if !is_related {
            node.cluster().pause_space("x").unwrap();
            write_text(&peer, "foreign");
        }
        node.join(&peer);
        write_text(&node, "precious");
        write_text(&node, "later");
        node.cluster().wait(LIMIT).unwrap();
        node.cluster().pause_space("x").unwrap();
        lose(&node, &folder, Some("unsent"), false);

        let node = open(folder.path());
        until("the loss is accepted", || accept(&node).is_ok());
        assert_eq!(node.has("x", "precious"), is_related);
        assert!(!node.has("x", "foreign") && !peer.has("x", "unsent"));
    }
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_damaged_node_hears_all_of_fifteen_nodes_or_names_the_absent_one() {
    let first = new(config());
    let mut others: Vec<_> = (0..13).map(|each| named(&format!("n{each}-"))).collect();
    for node in &others {
        node.join(&first);
    }
    let (folder, node) = synced_with(&first);
    let absent = others.pop().unwrap();
    let absent_id = absent.id();
    until("the node knows all others", || {
        node.cluster().peers().unwrap().len() == 14 && absent.has("x", "later")
    });
    node.cluster().wait(LIMIT).unwrap();
    absent.close();
    lose(&node, &folder, Some("unsent"), false);

    let node = open(folder.path());
    let space = "x".try_into().unwrap();
    let reported = std::cell::Cell::new(usize::MAX);
    until("only one peer is unheard", || {
        let losses = node.maintenance().losses().unwrap();
        let unheard = losses.unheard_peers(&space);
        if reported.replace(unheard.len()) != unheard.len() {
            println!("unheard: {unheard:?}");
        }
        unheard == ["n12-"] || unheard == [absent_id.as_str()]
    });
    assert_eq!(accept(&node).unwrap_err().kind(), ErrorKind::Unreachable);

    node.cluster().forget(&absent_id).unwrap();
    until("the loss is accepted", || accept(&node).is_ok());
    for peer in &others {
        until("the unsent write arrives", || peer.has("x", "unsent"));
        assert!(peer.has("x", "precious"));
    }
}
