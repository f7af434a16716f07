//! An undo restores everything that was removed, whatever other nodes did in the meantime.

use consilience::tombstone::space_of;
use consilience::{Observation, Pattern, Space, Store};

use crate::support::pull;

const EMBEDDING: [f32; 2] = [0.123, 0.987];

type Edit = fn(&Space);

fn fact() -> Observation {
    Observation::new("p")
        .label("Kettle")
        .text("boils")
        .vector(&EMBEDDING)
        .episodes(["1"])
}

fn tombstones(space: &Space) -> Space {
    space
        .store()
        .space(space_of(&"s".try_into().unwrap()))
        .unwrap()
}

fn sync(a: &Space, b: &Space) {
    for (to, from) in [(a, b), (b, a)] {
        pull(to, from);
        pull(&tombstones(to), &tombstones(from));
    }
}

/// Two nodes that have the [`fact`].
fn nodes() -> [Space; 2] {
    let [a, b] = [(); 2].map(|()| Store::in_memory().unwrap().space("s").unwrap());
    a.observe(fact()).unwrap();
    sync(&a, &b);
    [a, b]
}

/// Restores the fact, and checks that it returns whole and as it was listed.
fn restore(space: &Space) -> Pattern {
    let trash = space.trash();
    let listed = trash.get("p").unwrap().expect("not in the trash").pattern;
    assert_eq!(trash.list().unwrap()[0].pattern, listed);
    assert!(trash.restore("p").unwrap());
    assert!(trash.list().unwrap().is_empty() && trash.get("p").unwrap().is_none());
    assert_eq!(tombstones(space).get("p").unwrap().unwrap().text, None);

    let restored = space.get("p").unwrap().unwrap();
    assert!(restored.text.is_some() && restored.episodes.contains("1"));
    assert_eq!(restored.text, listed.text);
    assert_eq!(restored.other_texts, listed.other_texts);
    assert_eq!(restored.label.as_ref().unwrap().as_str(), "Kettle");
    assert_eq!(listed.embedding.as_deref(), Some(&EMBEDDING[..]));
    assert!(restored.embedding.is_some());
    restored
}

#[test]
fn a_pattern_that_a_concurrent_citation_leaves_without_text_stays_in_the_trash() {
    let later: [(Edit, usize); 6] = [
        (|_| {}, 2),
        (|space| space.cite("p", ["3"]).unwrap(), 3),
        (|space| assert!(space.retract("p", ["2"]).unwrap()), 1),
        (|space| assert!(space.remove("p").unwrap()), 2),
        (
            |space| assert_eq!(space.trash().put(["p"], "ben"), Ok(1)),
            2,
        ),
        (
            |space| drop(space.feed("engine").unwrap().report([]).unwrap()),
            2,
        ),
    ];
    for (edit, episodes) in later {
        let [a, b] = nodes();
        a.trash().put(["p"], "ada").unwrap();
        b.cite("p", ["2"]).unwrap();
        sync(&a, &b);
        edit(&b);
        sync(&a, &b);
        assert_eq!(restore(&a).episodes.len(), episodes);
    }
}

#[test]
fn a_write_between_a_tombstone_and_its_removal_keeps_the_text() {
    let cite = |episode| Observation::new("p").episodes([episode]);
    for write in [cite("1"), cite("2"), fact()] {
        let [a, b] = nodes();
        a.trash().put(["p"], "ada").unwrap();
        pull(&tombstones(&b), &tombstones(&a));
        b.observe(write).unwrap();
        b.cite("p", ["3"]).unwrap();
        b.retract("p", ["3"]).unwrap();
        sync(&a, &b);
        restore(&a);
    }
}

#[test]
fn a_removal_can_be_undone_if_the_marker_of_an_earlier_undo_arrives_late() {
    let [a, b] = nodes();
    a.trash().put(["p"], "ada").unwrap();
    restore(&a);
    pull(&b, &a);
    b.trash().put(["p"], "ben").unwrap();
    sync(&a, &b);
    restore(&a);
}

#[test]
fn a_removal_can_be_undone_if_a_backup_is_restored_before_it_arrives() {
    let [a, b] = nodes();
    let mut backup = Vec::new();
    b.dump(&mut backup).unwrap();
    a.trash().put(["p"], "ada").unwrap();
    pull(&tombstones(&b), &tombstones(&a));
    b.store().restore(&mut &backup[..], None).unwrap();
    sync(&a, &b);
    restore(&a);
}

#[test]
fn an_undo_restores_all_conflicting_texts() {
    let [a, b] = nodes();
    a.observe(fact().text("at noon")).unwrap();
    b.observe(fact().text("at six")).unwrap();
    sync(&a, &b);
    let before = a.get("p").unwrap().unwrap();
    assert!(before.is_conflict);

    for is_cited in [false, true] {
        a.trash().put(["p"], "ada").unwrap();
        if is_cited {
            b.cite("p", ["2"]).unwrap();
        }
        sync(&a, &b);
        let after = restore(&b);
        assert_eq!(after.text, before.text);
        assert_eq!(after.other_texts, before.other_texts);
        sync(&a, &b);
    }

    a.observe(Observation::new("p").text("at six")).unwrap();
    assert!(!a.get("p").unwrap().unwrap().is_conflict);
}

#[test]
fn an_undo_restores_the_texts_that_two_nodes_removed_concurrently() {
    let [a, b] = nodes();
    for (space, text) in [(&a, "at noon"), (&b, "at six")] {
        space.observe(fact().text(text)).unwrap();
        space.trash().put(["p"], "ada").unwrap();
    }
    sync(&a, &b);
    assert_eq!(restore(&a).other_texts.len(), 1);
}

#[test]
fn an_undo_restores_the_labels_and_metadata_of_all_nodes() {
    let [a, b] = nodes();
    for (space, name) in [(&a, "noon"), (&b, "six")] {
        let metadata = serde_json::json!({ "at": name });
        let pattern = Observation::new("p").label(name).metadata(metadata);
        space.observe(pattern).unwrap();
    }
    sync(&a, &b);
    let values = |pattern: consilience::Pattern| -> Vec<_> {
        pattern.values().into_iter().map(|it| it.value).collect()
    };
    let before = values(a.get("p").unwrap().unwrap());
    assert_eq!(
        before.len(),
        6,
        "a confidence, a label and metadata of each"
    );

    a.trash().put(["p"], "ada").unwrap();
    sync(&a, &b);
    assert!(b.trash().restore("p").unwrap());
    assert_eq!(values(b.get("p").unwrap().unwrap()), before);
}
