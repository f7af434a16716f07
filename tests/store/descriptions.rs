//! The label, text and embedding of a pattern are each set, replaced and merged independently.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use consilience::{
    Conflict, ErrorKind, Filter, Metadata, Observation, Pattern, Space, Store, Text, Versions,
};

/// Returns `N` spaces, each in its own store.
fn spaces<const N: usize>() -> [Space; N] {
    std::array::from_fn(|_| Store::in_memory().unwrap().space("s").unwrap())
}

/// Sends the events that `to` is missing.
fn send(from: &Space, to: &Space) {
    let events = from
        .replication()
        .events_since(&to.replication().versions().unwrap())
        .unwrap();
    to.replication().apply(&events).unwrap();
}

fn get(space: &Space) -> Pattern {
    space.get("p").unwrap().unwrap()
}

fn text(pattern: &Pattern) -> &str {
    pattern.text.as_ref().map_or("", Text::as_str)
}

/// Returns a text of maximum length in many scripts, with characters that editors and terminals
/// tend to alter.
fn long_text() -> String {
    let start = "\u{feff}Tabs\tand  spaces \r\n\n🌧️👩‍👩‍👧 שלום עולם \u{202e}abc\u{202c} مرحبا e\u{301} é नमस्ते 日本語\u{7}\n";
    let mut text = start.repeat(Text::MAX / start.len());
    while text.len() < Text::MAX {
        text.push('x');
    }
    text
}

#[test]
fn the_concurrent_text_with_the_most_evidence_wins() {
    for is_swapped in [false, true] {
        let [a, b, c] = spaces();
        a.observe(
            Observation::new("p")
                .episodes(["e"])
                .embedding("a label", &[1.0, 0.0]),
        )
        .unwrap();
        for other in [&b, &c] {
            send(&a, other);
        }

        a.observe(Observation::new("p").episodes(["f", "g"]).text("It rains."))
            .unwrap();
        b.observe(Observation::new("p").episodes(["h"]).text("It snows."))
            .unwrap();
        let (first, second) = if is_swapped { (&b, &a) } else { (&a, &b) };
        send(first, second);
        send(second, first);
        // `c` was offline, and receives both texts from one peer.
        send(second, &c);

        for space in [&a, &b, &c] {
            let pattern = get(space);
            assert_eq!((text(&pattern), pattern.is_conflict), ("It rains.", true));
            assert_eq!(pattern.other_texts, [Text::new("It snows.").unwrap()]);
            assert_eq!(
                (pattern.label.unwrap().as_str(), pattern.episodes.len()),
                ("a label", 4)
            );
            assert_eq!(
                space.inspect().conflicts().unwrap(),
                [Conflict::Descriptions(pattern.id)]
            );
            assert_eq!(
                space.replication().root().unwrap(),
                a.replication().root().unwrap()
            );
        }

        c.observe(Observation::new("p").text("It rains or snows."))
            .unwrap();
        send(&c, &a);
        let settled = get(&a);
        assert_eq!(
            (text(&settled), settled.is_conflict),
            ("It rains or snows.", false)
        );
        assert!(settled.other_texts.is_empty() && settled.embedding.is_some());
    }
}

#[test]
fn a_new_label_and_a_new_embedding_are_both_kept() {
    let [a, b] = spaces();
    let old = Observation::new("p")
        .episodes(["e"])
        .embedding("rian", &[1.0, 0.0])
        .text("It rains.");
    a.observe(old).unwrap();
    send(&a, &b);

    a.observe(Observation::new("p").label("rain")).unwrap();
    b.observe(Observation::new("p").vector(&[0.0, 1.0]))
        .unwrap();
    send(&a, &b);
    send(&b, &a);

    for space in [&a, &b] {
        let pattern = get(space);
        assert_eq!(pattern.label.as_ref().unwrap().as_str(), "rain");
        assert_eq!(pattern.embedding.as_deref(), Some([0.0, 1.0].as_slice()));
        assert_eq!((text(&pattern), pattern.is_conflict), ("It rains.", false));
    }
    assert_eq!(
        a.replication().root().unwrap(),
        b.replication().root().unwrap()
    );
}

#[test]
fn a_text_of_maximum_length_round_trips() {
    let folder = tempfile::tempdir().unwrap();
    let long = long_text();
    assert_eq!(long.len(), 65_536);
    let store = Store::open(folder.path()).unwrap();
    store
        .space("s")
        .unwrap()
        .observe(Observation::new("p").text(&long))
        .unwrap();
    drop(store);

    let store = Store::open(folder.path()).unwrap();
    let space = store.space("s").unwrap();
    let [other] = spaces();
    send(&space, &other);
    store.maintenance().compact().unwrap();

    let mut dump = Vec::new();
    space.dump(&mut dump).unwrap();
    let [loaded, restored] = [(); 2].map(|()| Store::in_memory().unwrap());
    loaded.load(&mut &dump[..], None).unwrap();
    restored.restore(&mut &dump[..], None).unwrap();

    for space in [
        space,
        other,
        loaded.space("s").unwrap(),
        restored.space("s").unwrap(),
    ] {
        assert!(text(&get(&space)) == long, "the text has changed");
    }
}

#[test]
fn invalid_texts_are_rejected_with_a_specific_error() {
    let [space] = spaces();
    let refuse = |text: &str| {
        let error = space.observe(Observation::new("p").text(text)).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
        error.to_string()
    };
    let error = refuse(&(long_text() + "x"));
    assert_eq!(
        error,
        "pattern \"p\": text has 65537 bytes (1 to 65536 bytes allowed)"
    );
    assert_eq!(
        refuse(""),
        "pattern \"p\": text is empty (1 to 65536 bytes allowed)"
    );
    assert!(refuse("a\0b").contains("NUL"));
    assert!(space.is_empty().unwrap());
}

#[test]
fn full_text_search_finds_texts() {
    let [space] = spaces();
    let tea = "The meeting with Acme is on Tuesday.\nBring tea.";
    space.observe(Observation::new("p").text(tea)).unwrap();
    space
        .observe(Observation::new("q").text("Nothing"))
        .unwrap();
    let find = |words: &str| -> Vec<String> {
        let results = space.query().text(words).limit(10).run().unwrap();
        results
            .into_iter()
            .map(|hit| hit.pattern.id.to_string())
            .collect()
    };
    assert_eq!(find("acme meetings"), ["p"]);
    space
        .observe(Observation::new("p").text("Moved to Friday."))
        .unwrap();
    assert_eq!(
        (find("acme"), find("friday")),
        (vec![], vec!["p".to_owned()])
    );
}

#[test]
fn the_history_has_every_text() {
    let [space] = spaces();
    let texts = ["It rians.", "It rains."];
    for text in texts {
        space.observe(Observation::new("p").text(text)).unwrap();
    }
    let history = space.inspect().logged_history("p").unwrap();
    let past_texts: Vec<&str> = history
        .iter()
        .map(|past| past.text.as_ref().unwrap().as_str())
        .collect();
    assert_eq!(past_texts, texts);
    assert!(
        history
            .iter()
            .all(|past| past.replica.is_some() && past.at.is_some()),
        "{history:?}"
    );
    assert_eq!(get(&space).last_observed(), history[1].at);
}

#[test]
fn choosing_one_of_two_texts_resolves_the_conflict() {
    for chosen in ["one", "two"] {
        let [a, b] = spaces();
        a.observe(Observation::new("p").text("one")).unwrap();
        b.observe(Observation::new("p").text("two")).unwrap();
        send(&a, &b);
        send(&b, &a);
        let matches = a.query().text("two").limit(5).run().unwrap().len()
            + a.query().text("one").limit(5).run().unwrap().len();
        assert!(
            matches == 2 && get(&a).is_conflict,
            "both texts can be found"
        );
        assert_eq!(
            (text(&get(&a)), text(&get(&b))),
            ("two", "two"),
            "the newest text is shown"
        );

        a.observe(Observation::new("p").text(chosen)).unwrap();
        send(&a, &b);
        for space in [&a, &b] {
            assert_eq!((text(&get(space)), get(space).is_conflict), (chosen, false));
        }
    }
}

#[test]
fn engines_that_repeat_their_texts_do_not_replace_each_other() {
    let [a, b] = spaces();
    let report = |text| {
        Observation::new("p")
            .episodes(["e"])
            .text(text)
            .confidence(0.5)
    };
    a.observe(report("one")).unwrap();
    b.observe(report("two")).unwrap();
    send(&a, &b);
    send(&b, &a);

    let root = a.replication().root().unwrap();
    a.observe(report("one")).unwrap();
    b.observe(report("two")).unwrap();
    assert_eq!(
        [
            a.replication().root().unwrap(),
            b.replication().root().unwrap()
        ],
        [root, root]
    );
}

#[test]
fn a_text_has_its_own_timestamp() {
    let [space] = spaces();
    let time = |days: u64| SystemTime::UNIX_EPOCH + Duration::from_secs(20_000 + days * 86_400);
    let at = |text, days| Observation::new("p").text(text).at(time(days));
    space
        .observe(
            Observation::new("p")
                .episodes(["e"])
                .confidence(0.5)
                .at(time(9)),
        )
        .unwrap();
    space.observe(at("second", 5)).unwrap();
    assert_eq!(
        text(&get(&space)),
        "second",
        "the confidence is newer, but there was no text"
    );
    space.observe(at("first", 2)).unwrap();
    assert_eq!(text(&get(&space)), "second");
    space.observe(at("third", 7)).unwrap();
    assert_eq!(
        (text(&get(&space)), get(&space).last_observed()),
        ("third", Some(time(9)))
    );
}

/// A node that has removed a pattern no longer has its embedding and text, and cannot request them,
/// so the events must carry them.
#[test]
fn events_carry_descriptions_that_the_receiver_has_removed() {
    let [a, b] = spaces();
    let observation = |episode: &str| {
        Observation::new("p")
            .episodes([episode])
            .embedding("rain", &[1.0, 0.5])
            .text("It rains.")
    };
    a.observe(observation("1")).unwrap();
    send(&a, &b);
    b.remove("p").unwrap();
    a.observe(observation("2")).unwrap();
    send(&a, &b);
    assert_eq!(get(&b).embedding, Some(vec![1.0, 0.5]));
    assert_eq!(text(&get(&b)), "It rains.");

    // Once both nodes have removed the pattern, its content exists only in the log.
    b.remove("p").unwrap();
    a.observe(observation("3")).unwrap();
    a.remove("p").unwrap();
    a.cite("q", ["4"]).unwrap();
    send(&a, &b);
    send(&b, &a);
    assert_eq!(
        (a.replication().root(), a.len()),
        (b.replication().root(), Ok(1))
    );
}

#[test]
fn version_vectors_count_missing_events() {
    let [a, b] = spaces();
    for episode in ["1", "2", "3"] {
        a.cite("p", [episode]).unwrap();
    }
    b.cite("q", ["1"]).unwrap();

    let of_a = a.replication().versions().unwrap();
    let of_b = b.replication().versions().unwrap();
    assert_eq!((of_a.missing_in(&of_b), of_b.missing_in(&of_a)), (3, 1));
    let mut both = of_a.clone();
    both.merge(&of_b);
    assert_eq!((of_a.missing_in(&both), both.missing_in(&of_a)), (0, 1));
    both.intersect(&of_b);
    assert_eq!(both, of_b);

    let mut reached = Versions::default();
    reached
        .add(&a.replication().events_since(&reached).unwrap())
        .unwrap();
    assert_eq!(reached, of_a);
    assert_eq!(reached.add(b"x").unwrap_err().kind(), ErrorKind::Invalid);
}

#[test]
fn an_import_of_old_descriptions_replaces_no_newer_one() {
    let [space] = spaces();
    let old = SystemTime::now() - Duration::from_hours(8760);
    space
        .observe(
            Observation::new("p")
                .episodes(["e"])
                .embedding("today", &[1.0]),
        )
        .unwrap();
    space
        .observe(Observation::new("p").embedding("last year", &[0.5]).at(old))
        .unwrap();
    let label = || get(&space).label.unwrap().to_string();
    assert_eq!(
        (label(), get(&space).embedding),
        ("today".into(), Some(vec![1.0]))
    );
    space
        .observe(
            Observation::new("p")
                .embedding("now", &[0.5])
                .at(SystemTime::now()),
        )
        .unwrap();
    assert_eq!(label(), "now");
}

#[test]
fn a_strength_needs_no_confidence() {
    let [a, b] = spaces();
    a.observe(Observation::new("p").strength(0.25)).unwrap();
    let rated = |space: &Space| {
        let Pattern {
            confidence,
            strength,
            ..
        } = get(space);
        [confidence, strength].map(|summary| summary.map(|summary| summary.mean))
    };
    assert_eq!(rated(&a), [None, Some(0.25)]);
    a.observe(Observation::new("p").confidence(0.5)).unwrap();
    a.observe(Observation::new("p").strength(0.75)).unwrap();
    send(&a, &b);
    b.observe(Observation::new("p").strength(0.25)).unwrap();
    assert_eq!(
        rated(&b),
        [Some(0.5), Some(0.5)],
        "only one node has set a confidence"
    );
}

#[test]
fn metadata_is_replaced_merged_and_backed_up_like_a_text() {
    let [a, b] = spaces();
    let fields = |space: &Space| get(space).metadata.unwrap().as_str().to_owned();
    let set_user = |space: &Space, user: &str| {
        let new = Observation::new("p").metadata(BTreeMap::from([("user", user)]));
        space.observe(new).unwrap();
    };

    a.observe(Observation::new("p").episodes(["e"]).text("It rains."))
        .unwrap();
    set_user(&a, "ada");
    send(&a, &b);

    set_user(&a, "ben");
    set_user(&b, "eva");
    send(&a, &b);
    send(&b, &a);
    assert_eq!((fields(&a), get(&a).is_conflict), (fields(&b), true));

    set_user(&b, "all");
    send(&b, &a);
    assert_eq!(
        (&*fields(&a), get(&a).is_conflict),
        ("{\"user\":\"all\"}", false)
    );
    assert_eq!(
        (text(&get(&a)), a.replication().root().unwrap()),
        ("It rains.", b.replication().root().unwrap())
    );

    let mut dump = Vec::new();
    a.dump(&mut dump).unwrap();
    let restored = Store::in_memory().unwrap();
    restored.load(&mut &dump[..], None).unwrap();
    let backup = restored.space("s").unwrap();
    assert_eq!(
        (fields(&backup), backup.replication().root().unwrap()),
        (fields(&a), a.replication().root().unwrap())
    );
}

#[test]
fn searches_can_be_filtered_by_metadata() {
    let [space] = spaces();
    for number in 0..40_u8 {
        let user = ["ada", "ben"][usize::from(number % 2)];
        let metadata = BTreeMap::from([("user", vec![user]), ("all", vec![]), ("n", vec![])]);
        let new = Observation::new(format!("p{number:02}"))
            .text("It rains.")
            .metadata(metadata);
        space
            .observe(new.vector(&[1.0, f32::from(number)]))
            .unwrap();
    }

    let metadata = Metadata::from_json(r#"{"user": "ben", "all": []}"#).unwrap();
    let matching = space
        .query()
        .filter(Filter::fields(&metadata))
        .ids()
        .unwrap();
    assert_eq!((matching.len(), matching[0].as_str()), (20, "p01"));

    let vector = [1.0, 0.0];
    for (question, vector) in [("rains", [].as_slice()), ("", &vector), ("rains", &vector)] {
        let query = space.query().text(question).vector(vector);
        let results = query
            .filter(Filter::fields(&metadata))
            .limit(5)
            .run()
            .unwrap();
        assert!(results.len() == 5 && results.iter().all(|hit| matching.contains(&hit.pattern.id)));
    }

    space
        .observe(Observation::new("p01").metadata(BTreeMap::from([("user", "ada")])))
        .unwrap();
    assert_eq!(
        space
            .query()
            .filter(Filter::fields(&metadata))
            .ids()
            .unwrap()
            .len(),
        19
    );
    let other = Metadata::from_json(r#"{"user": "ben", "n": 1}"#).unwrap();
    assert_eq!(
        space.query().filter(Filter::fields(&other)).ids().unwrap(),
        [] as [consilience::PatternId; 0]
    );
}
