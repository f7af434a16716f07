//! Nodes with many spaces: what idle ones cost, and what happens at the limit.

use consilience::spaces::STORED_SPACES_MAX;
use consilience::writer::SpaceReplica;
use consilience::{ConnectionSettings, Host, PlacementState, Space};
use consilience_crdt::model::{Actor, Dot, Entry, Event, Hash4};

use super::*;

fn name(tenant: usize) -> String {
    format!("t{tenant:04}")
}

fn tenants(count: usize, fill: impl Fn(&Space)) -> Node {
    let store = Store::in_memory().unwrap();
    for tenant in 0..count {
        fill(&store.space(name(tenant)).unwrap());
    }
    Node(store)
}

/// Starts the network of `a`, and an empty node that joins it.
fn pair(a: Node) -> [Node; 2] {
    a.cluster().connect(config()).unwrap();

    let b = new(config());
    b.join(&a);
    [a, b]
}

fn cite(space: &Space) {
    space.cite("first", ["episode"]).unwrap();
}

#[test]
fn a_first_sync_commits_many_spaces_at_once() {
    // After a compaction, each space needs a catch-up.
    for is_compacted in [false, true] {
        let a = tenants(20, cite);
        if is_compacted {
            a.maintenance().compact().unwrap();
        }
        let [_a, b] = pair(a);
        b.cluster().wait(LIMIT).unwrap();

        let writer = b.writer().unwrap();
        let view = |tenant| {
            writer
                .space(&name(tenant).as_str().try_into().unwrap())
                .unwrap()
        };
        let commits: BTreeSet<_> = (0..20).map(|tenant| view(tenant).unchanged_since).collect();
        assert!((0..20).all(|tenant| b.has(&name(tenant), "first")));
        assert!(commits.len() <= 5, "{} commits", commits.len());
    }
}

#[test]
fn waiting_after_a_write_does_not_pull_the_idle_spaces() {
    let [a, b] = pair(tenants(30, cite));
    // Pulls that are left over from the first sync can fall into the first rounds.
    let rounds = (0..10).map(|round| {
        let before = a.status(&b).pulls;
        for (writer, tenant) in [(&a, round), (&b, 10 + round)] {
            writer.write(&name(tenant), "second");
        }
        a.cluster().wait(LIMIT).unwrap();
        assert!(b.has(&name(round), "second") && a.has(&name(10 + round), "second"));
        a.status(&b).pulls - before
    });
    let pulls: Vec<_> = rounds.collect();
    assert!(pulls.iter().any(|count| *count < 10), "{pulls:?}");
}

#[test]
#[ignore = "slow"]
fn writes_to_hundreds_of_spaces_arrive_by_gossip() {
    const TENANTS: usize = 300;
    let [a, b] = pair(tenants(TENANTS, cite));
    b.cluster().wait(LIMIT).unwrap();

    let write_to_all = |pattern| {
        let before = b.status(&a).arrivals.gossip_events;
        for tenant in 0..TENANTS {
            a.write(&name(tenant), pattern);
            std::thread::sleep(Duration::from_millis(5));
        }
        until("the writes arrive", || {
            (0..TENANTS).all(|tenant| b.has(&name(tenant), pattern))
        });
        b.cluster().wait(LIMIT).unwrap();
        b.status(&a).arrivals.gossip_events - before
    };
    // A pull can overtake a message.
    assert!(write_to_all("on the shared topic") > 280);

    cite(&b.space("paused").unwrap());
    b.cluster().pause_space("paused").unwrap();
    b.cluster().wait(LIMIT).unwrap();
    assert!(write_to_all("with one exception") > 280);

    // A node that names its spaces has topics for the first ones only.
    let names: Vec<_> = (0..TENANTS)
        .map(|tenant| name(tenant).as_str().try_into().unwrap())
        .collect();
    b.cluster().choose_spaces(Some(&names)).unwrap();
    b.cluster().wait(LIMIT).unwrap();
    assert!((200..256).contains(&write_to_all("on their own topics")));
}

#[test]
#[ignore = "slow"]
fn a_thousand_tenants_with_a_feed_and_a_removal_converge() {
    let a = tenants(1000, |space| {
        let beliefs = ["kept", "removed"].map(|id| Observation::new(id).episodes([id]));
        let report = space.feed("engine").unwrap().report(beliefs).unwrap();
        assert_eq!(report.changed, 2);
        assert!(space.remove("removed").unwrap());
    });
    let [a, b] = pair(a);
    b.cluster().wait(LIMIT).unwrap();

    for tenant in 0..1000 {
        let space = name(tenant).as_str().try_into().unwrap();
        for space in [space_of(&space), space] {
            let root = |node: &Node| node.space(&space).unwrap().replication().root().unwrap();
            assert_eq!(root(&a), root(&b), "{space}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn a_space_beyond_the_limit_is_reported_and_removals_still_spread() {
    let [a, b] = pair(tenants(1, cite));
    b.cluster().wait(LIMIT).unwrap();
    let writer = b.writer().unwrap();
    for number in 0..STORED_SPACES_MAX {
        writer.submit_space(
            format!(".filler-{number}").as_str().try_into().unwrap(),
            drop,
        );
    }
    b.space(".last").unwrap();

    a.write("late", "first");
    until("the wait names the limit", || {
        let waited = b.cluster().wait(Duration::from_secs(2));
        waited.is_err_and(|error| error.to_string().contains("at most 20000"))
    });
    until("the wait of the other node names it too", || {
        let error = a.cluster().wait(Duration::from_secs(3)).unwrap_err();
        error.to_string().contains("at most 20000")
    });
    let host = Host::new(b.0.clone(), &ConnectionSettings::default()).unwrap();
    let problems = host.health().unwrap_err();
    assert!(
        problems.contains("limit of 20000") && problems.contains("late"),
        "{problems}"
    );

    a.space(name(0))
        .unwrap()
        .trash()
        .put(["first"], "ada")
        .unwrap();
    until("the tombstone arrives", || {
        b.space(name(0)).unwrap().trash().list().unwrap().len() == 1
    });
    b.cluster()
        .choose_spaces(Some(&[name(0).as_str().try_into().unwrap()]))
        .unwrap();
    b.cluster().wait(LIMIT).unwrap();
}

/// An announcement has room for 2,048 spaces.
#[test]
#[ignore = "slow"]
fn waiting_covers_the_spaces_that_a_peer_selects_but_cannot_announce() {
    const TENANTS: usize = 2_200;
    let a = tenants(TENANTS - 100, cite);
    a.cluster().connect(config()).unwrap();
    let b = new(Config {
        spaces: Some((0..TENANTS).map(name).collect()),
        ..config()
    });
    b.join(&a);
    a.cluster().wait(LIMIT).unwrap();
    assert!((0..TENANTS - 100).all(|tenant| b.has(&name(tenant), "first")));

    for tenant in TENANTS - 100..TENANTS {
        a.write(&name(tenant), "first");
        a.cluster().wait(LIMIT).unwrap();
        assert!(b.has(&name(tenant), "first"), "{tenant}");
    }
    a.write("unselected", "first");
    a.cluster().wait(LIMIT).unwrap();
    assert!(b.existing_space("unselected").is_err());
}

#[test]
#[ignore = "slow"]
fn the_replicas_of_a_lost_node_are_counted_as_unreachable_or_unknown() {
    const TENANTS: usize = 2_200;
    let placed = |tenants: usize| {
        new(Config {
            spaces: Some((0..tenants).map(name).collect()),
            ..config()
        })
    };
    let [a, b] = [placed(TENANTS + 1), placed(TENANTS)];
    b.join(&a);
    a.cluster().wait(LIMIT).unwrap();
    drop(b);

    until("the announced replicas are unreachable", || {
        let placements = a.cluster().placement().unwrap();
        placements
            .iter()
            .filter(|entry| entry.unreachable == 1)
            .count()
            >= 2_048
    });
    for entry in &a.cluster().placement().unwrap()[..TENANTS] {
        assert_eq!((entry.replicas, entry.unreachable + entry.unknown), (1, 1));
    }
}

#[test]
#[ignore = "slow"]
fn removals_reach_every_node_although_their_spaces_are_empty() {
    const TENANTS: usize = 1200;
    const REMOVED: usize = TENANTS - 1024;
    let a = tenants(TENANTS, |space| {
        report("belief", space);
        space.remove("belief").unwrap();
    });
    for tenant in REMOVED..TENANTS {
        a.write(&name(tenant), "first");
    }
    let assert_equal = |a: &Node, b: &Node| {
        for tenant in 0..TENANTS {
            let space = name(tenant).as_str().try_into().unwrap();
            for space in [space_of(&space), space] {
                let versions = |node: &Node| node.space(&space).unwrap().replication().versions();
                assert_eq!(versions(a), versions(b), "{space}");
            }
        }
    };

    // Only a store on disk can take over a dropped space.
    let folder = tempfile::tempdir().unwrap();
    let b = open(folder.path());
    a.cluster().connect(config()).unwrap();
    b.join(&a);
    b.cluster().wait(LIMIT).unwrap();
    assert_equal(&a, &b);
    let c = new(config());
    c.join(&b);
    c.cluster().wait(LIMIT).unwrap();
    assert_equal(&a, &c);

    let nodes = a.maintenance().erase_space(name(0), LIMIT).unwrap();
    assert!(nodes.iter().all(|node| node.is_done), "{nodes:?}");
    a.cluster().wait(LIMIT).unwrap();
    assert_equal(&a, &c);
    c.cluster().drop_space(&name(1), LIMIT).unwrap();
    until("the nodes are idle", || {
        let before = a.status(&b).traffic;
        std::thread::sleep(Duration::from_secs(2));
        (a.status(&b).traffic - before).sent < 1000
    });
}

/// Each restart adds an actor to every space that the node then writes.
#[test]
#[ignore = "slow"]
fn a_node_joins_a_cluster_whose_version_vectors_exceed_its_budget() {
    const TENANTS: usize = 1000;
    const RESTARTS: u64 = 1100;
    let a = tenants(TENANTS, |space| {
        let mut random = fastrand::Rng::with_seed(space.name()[1..].parse().unwrap());
        let write = move |replica: &mut SpaceReplica| {
            for _ in 0..RESTARTS {
                replica.apply(&Event {
                    dot: Dot {
                        actor: Actor(random.u64(..)),
                        counter: 1,
                    },
                    previous: Hash4::UNKNOWN,
                    pattern: "first".try_into().unwrap(),
                    writes: Entry::default(),
                    removes: [].into(),
                    contents: Vec::new(),
                })?;
            }
            Ok(())
        };
        let writer = space.store().writer().unwrap();
        writer
            .run(&space.name().try_into().unwrap(), write)
            .unwrap();
        cite(space);
    });

    let [a, b] = pair(a);
    b.cluster().wait(4 * LIMIT).unwrap();
    b.write(&name(TENANTS - 1), "second");
    a.cluster().wait(4 * LIMIT).unwrap();
    assert!(a.has(&name(TENANTS - 1), "second"));
    assert!((0..TENANTS).all(|tenant| b.has(&name(tenant), "first")));
    println!("{:?}", a.status(&b).traffic);
}

/// Stores texts that start with `secret` in every place where a space can hold them.
fn fill_with(secret: &str, space: &Space) {
    let id = |kind: &str| format!("{secret}-{kind}");
    let fact = |kind: &str| {
        Observation::new(id(kind))
            .episodes([id(kind)])
            .text(id(kind))
    };
    space
        .observe_all(["current", "removed", "trash", "forever"].map(fact))
        .unwrap();
    space.remove(id("removed")).unwrap();
    space
        .observe(fact("current").text(id("corrected")))
        .unwrap();
    space.trash().put([id("trash")], secret).unwrap();
    space.trash().remove_forever([id("forever")]).unwrap();
    assert_eq!(report(secret, space), 1);
}

fn report(secret: &str, space: &Space) -> usize {
    let belief = Observation::new(secret).episodes([secret]).text(secret);
    space
        .feed("engine")
        .unwrap()
        .report([belief])
        .unwrap()
        .changed
}

fn holds(path: &Path, text: &str) -> bool {
    match fs::read_dir(path) {
        Ok(entries) => entries.flatten().any(|entry| holds(&entry.path(), text)),
        Err(_) => String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).contains(text),
    }
}

fn erase_one_of(users: usize) {
    let folder = tempfile::tempdir().unwrap();
    let paths = ["a", "b"].map(|name| folder.path().join(name));
    let [a, b] = paths.each_ref().map(|path| open(path));
    let ada = a.space("ada").unwrap();
    fill_with("zebra", &ada);
    // The name of this space starts like those of the records of Ada's feeds.
    let others: Vec<_> = (2..users).map(name).chain(["ada/2".into()]).collect();
    for other in &others {
        fill_with("kept", &a.space(other).unwrap());
    }
    b.join(&a);
    b.cluster().wait(LIMIT).unwrap();
    let copy = b.space("ada").unwrap();
    report("zebra-of-b", &copy);
    assert_ne!(copy.query().text("zebra").run().unwrap(), []);
    b.cluster().wait(LIMIT).unwrap();
    assert!(paths.iter().all(|path| holds(path, "zebra")));

    let state = |node: &Node| -> Vec<_> {
        let spaces = others.iter().map(|other| node.space(other).unwrap());
        let read = |space: Space| {
            (
                space.snapshot().unwrap(),
                space.trash().list().unwrap().len(),
            )
        };
        spaces.map(read).collect()
    };
    let before = state(&a);
    let nodes = a.maintenance().erase_space("ada", LIMIT).unwrap();
    assert!(
        nodes.len() == 2 && nodes.iter().all(|node| node.is_done),
        "{nodes:?}"
    );
    assert_eq!(report("zebra", &copy) + report("zebra-of-b", &ada), 0);
    assert!(!holds(folder.path(), "zebra"));
    assert!(state(&a) == before && state(&b) == before);
    assert_eq!(a.space(".feed/ada/2/engine").unwrap().len().unwrap(), 1);
    assert_eq!(report("later", &ada), 1);
}

#[test]
fn erasing_a_user_leaves_none_of_their_text_on_any_node() {
    erase_one_of(3);
}

#[test]
#[ignore = "slow"]
fn erasing_one_of_a_thousand_users_leaves_the_others_whole() {
    erase_one_of(1000);
}

#[test]
#[ignore = "slow"]
fn a_space_with_more_patterns_than_a_request_can_name_is_erased() {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::open(folder.path()).unwrap();
    let space = store.space("ada").unwrap();
    let fact = |number| Observation::new(format!("zebra-{number}")).episodes(["zebra"]);
    space.observe_all((0..25_001).map(fact)).unwrap();
    assert!(store.maintenance().erase_space("ada", LIMIT).unwrap()[0].is_done);
    assert!(!holds(folder.path(), "zebra"));
}

#[test]
#[ignore = "slow"]
fn unsent_writes_delay_the_erasure_of_a_space_even_if_they_were_removed() {
    for is_removed in [false, true] {
        let folder = tempfile::tempdir().unwrap();
        let [a, b] = ["a", "b"].map(|name| open(&folder.path().join(name)));
        b.join(&a);
        let copy = b.space("ada").unwrap();
        b.cluster().pause_space("ada").unwrap();
        a.write("ada", "known");
        b.write("ada", "zebra");
        if is_removed {
            copy.remove("zebra").unwrap();
        }

        let store = a.0.clone();
        let erasing =
            std::thread::spawn(move || store.maintenance().erase_space("ada", LIMIT).unwrap());
        until("the request arrives", || !b.erasures().unwrap().is_empty());
        until("one node has erased", || !a.erase_due().unwrap());
        assert!(!erasing.is_finished());
        b.cluster().add_space("ada").unwrap();
        assert!(erasing.join().unwrap().iter().all(|node| node.is_done));
        assert!(!holds(folder.path(), "zebra"));
    }
}

#[test]
fn a_forced_drop_shows_in_the_placement_at_once() {
    let node = tenants(10, cite);
    node.cluster().connect(config()).unwrap();
    for tenant in 0..10 {
        node.cluster().force_drop_space(&name(tenant)).unwrap();
        assert_eq!(
            node.cluster().placement().unwrap()[tenant].state,
            PlacementState::Dropped
        );
    }
}

#[test]
fn forget_fails_on_a_node_of_a_cluster_that_does_not_replicate_the_tenant() {
    let a = new(Config {
        spaces: Some(vec!["default".into()]),
        ..config()
    });
    a.space("acme")
        .unwrap()
        .cite("rain", ["1", "2", "3"])
        .unwrap();
    let host = Host::new(a.0.clone(), &ConnectionSettings::default()).unwrap();
    let tenant = host.tenant("acme").unwrap();
    assert_eq!(tenant.forget(["1"]), Ok(true));

    let b = new(config());
    b.join(&a);
    until("the nodes are connected", || a.is_connected(&b));
    let reason = tenant.forget(["2"]).unwrap_err().reason();
    assert_eq!(reason, Some(consilience::ErrorReason::DeletedOnlyHere));
    assert_eq!(tenant.beliefs()[0].episode_count, 1);
    assert_eq!(a.maintenance().retract_episodes("acme", ["4"]), Ok(true));

    a.cluster().add_space("acme").unwrap();
    assert_eq!(tenant.forget(["2"]), Ok(true));
}

#[test]
fn a_closing_host_hands_its_last_writes_over() {
    // On a busy machine, a peer can miss the deadline.
    let hands_over = |_| {
        let [a, b] = pair(tenants(1, cite));
        a.cluster().wait(LIMIT).unwrap();
        let host = Host::new(a.0.clone(), &ConnectionSettings::default()).unwrap();
        let tenant = host.tenant("new").unwrap();
        let run = [Observation::new("last").episodes(["1"])];
        assert_eq!(tenant.report(run, |_| None).unwrap().changed, 1);
        host.close();
        assert_eq!(tenant.forget(["1"]).unwrap_err().kind(), ErrorKind::Closed);
        b.has("new", "last")
    };
    assert!((0..3).any(hands_over));
}
