//! Tests who a restore names as the author, and who can change what it has written.

use consilience::{Observation, Space, Store};

use super::{dump, load};

fn node() -> Space {
    Store::in_memory().unwrap().space("default").unwrap()
}

fn replica(space: &Space) -> String {
    space.store().status().unwrap().replica
}

fn restore(space: &Space, mut backup: &[u8]) {
    assert_eq!(
        space.store().restore(&mut backup, None).unwrap()[0].changed,
        1
    );
}

#[test]
fn a_restore_attributes_no_episode_to_another_node() {
    // Each episode is named after its author. A citation records no author.
    let nodes = [node(), node(), node()];
    let observe = |space: &Space| {
        Observation::new("tea")
            .episodes([replica(space)])
            .confidence(0.5)
    };
    nodes[0].observe(observe(&nodes[0])).unwrap();
    nodes[0]
        .cite("tea", [replica(&nodes[0]) + " cited"])
        .unwrap();
    assert_eq!(
        nodes[1]
            .feed("engine")
            .unwrap()
            .report([observe(&nodes[1])])
            .unwrap()
            .changed,
        1
    );
    nodes[2].cite("tea", [replica(&nodes[2])]).unwrap();
    for other in &nodes[1..] {
        load(nodes[0].store(), &dump(other));
    }
    let backup = dump(&nodes[0]);
    nodes[0].remove("tea").unwrap();

    for space in [&nodes[0], &node()] {
        let earlier = space.inspect().history("tea").unwrap().len();
        restore(space, &backup);
        space.cite("tea", [replica(space) + " again"]).unwrap();

        let mut named = 0;
        for change in &space.inspect().history("tea").unwrap()[earlier..] {
            for (episode, author) in itertools::iproduct!(&change.episodes, &change.replica) {
                assert!(
                    episode.as_str().starts_with(author),
                    "{author} cites {episode}"
                );
                named += 1;
            }
        }
        assert!(named >= 3);
        assert_eq!(space.get("tea").unwrap().unwrap().episodes.len(), 5);
    }
}

#[test]
fn a_report_changes_a_restored_confidence_unless_that_was_manual() {
    for (is_by_meaning, is_restored_elsewhere, is_manual) in
        itertools::iproduct!([false, true], [false, true], [false, true])
    {
        let directory = tempfile::tempdir().unwrap();
        let store = Store::options().replica("server").open(&directory).unwrap();
        let space = store.space("default").unwrap();
        let mut feed = space.feed("engine").unwrap();
        if is_by_meaning {
            feed = feed.by_meaning().unwrap();
        }
        let report = |confidence| {
            let tea = Observation::new("tea")
                .episodes(["ep-1"])
                .embedding("tea", &[1.0]);
            assert!(
                feed.report([tea.confidence(confidence)])
                    .unwrap()
                    .refused
                    .is_empty()
            );
        };
        let confidence = || space.get("tea").unwrap().unwrap().contributions()[0].confidence;

        report(0.5);
        if is_manual {
            space
                .observe(Observation::new("tea").confidence(0.5))
                .unwrap();
        }
        let backup = dump(&space);
        space.remove("tea").unwrap();
        if is_restored_elsewhere {
            let other = node();
            restore(&other, &backup);
            load(&store, &dump(&other));
        } else {
            restore(&space, &backup);
        }
        assert_eq!(confidence(), Some(0.5));

        report(0.75);
        assert_eq!(confidence(), Some(if is_manual { 0.5 } else { 0.75 }));
    }
}
