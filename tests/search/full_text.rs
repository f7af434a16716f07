//! Full-text search in many languages. Each file in `tests/search/questions` has 50 similar notes
//! and ten questions, each with the note that answers it.

use std::fs;
use std::path::Path;

use consilience::{Keywords, Observation, Store};

#[test]
fn questions_are_answered_in_many_languages() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/search/questions");
    let mut languages = 0;
    let mut problems = Vec::new();
    for file in fs::read_dir(folder).unwrap() {
        let path = file.unwrap().path();
        let store = Store::in_memory().unwrap();
        let text = fs::read_to_string(&path).unwrap();
        let space = store.space("s").unwrap();
        let (notes, questions) = text.split_once("\n\n").unwrap();
        let notes: Vec<&str> = notes.lines().collect();

        let observations = (1..).zip(&notes).map(|(number, note)| {
            Observation::new(number.to_string())
                .episodes([format!("ep-{number}")])
                .text(*note)
        });
        space.observe_all(observations).unwrap();

        let wrong = questions.trim().lines().filter(|line| {
            let (number, question) = line.split_once('\t').unwrap();
            let results = space.query().text(question).limit(1).run().unwrap();
            results
                .first()
                .is_none_or(|best| best.pattern.id != *number)
        });
        let wrong: Vec<&str> = wrong.collect();
        assert_eq!(
            (notes.len(), questions.trim().lines().count()),
            (50, 10),
            "{}",
            path.display()
        );

        languages += 1;
        if wrong.len() > 1 {
            problems.push((path, wrong.join("\n")));
        }
    }
    assert!(languages >= 12 && problems.is_empty(), "{problems:#?}");
}

fn search(notes: &[&str], question: &str) -> Vec<String> {
    let space = Store::in_memory().unwrap().space("s").unwrap();
    let observations = notes
        .iter()
        .map(|note| Observation::new(*note).episodes([*note]));
    space.observe_all(observations).unwrap();
    space
        .query()
        .text(question)
        .limit(9)
        .run()
        .unwrap()
        .into_iter()
        .map(|hit| hit.pattern.id.to_string())
        .collect()
}

#[test]
fn words_are_found_in_any_spelling_variant() {
    let pairs = [
        ("steuererklaerung", "Steuererklärung im Mai"),
        ("Steuererklärung", "steuererklaerung im Mai"),
        ("cafe", "café"),
        ("CAFÉ", "cafe\u{301}"),
        ("strasse", "Straße"),
        ("PAY-231", "see PAY-231"),
        ("tax.go", "edits tax.go first"),
        ("retries", "set maxRetries to 5"),
        ("max_retries", "set maxRetries to 5"),
        ("고양이", "고양이는 물을 싫어한다"),
        ("カメラ", "デジタルカメラを買う"),
        ("雨", "散歩は雨の後"),
        ("Işık", "isik acik"),
        ("كتاب", "والكتاب على الطاولة"),
        ("ΟΔΟΣ", "οδος"),
    ];
    for (question, note) in pairs {
        let others = [
            "PAY-232 is next",
            "tax.rs was removed, and go on",
            "犬",
            "강아지 좋아한다",
        ];
        let notes: Vec<&str> = others.into_iter().chain([note]).collect();
        assert_eq!(
            search(&notes, question).first().map(String::as_str),
            Some(note),
            "{question}"
        );
    }
    assert!(search(&["the war", "a hat"], "zebra").is_empty() && search(&["a"], "").is_empty());

    // A stop word in one language can be a keyword in another.
    let notes = ["Der Hut ist rot", "What does she like?", "Her hat is red"];
    assert_eq!(
        search(&notes, "What hat does she wear?")[0],
        "Her hat is red"
    );
}

#[test]
fn a_keyword_that_is_a_stop_word_in_another_language_matches() {
    let notes = ["Works on AI", "Ben likes nuts", "Owns one red van"];
    for (question, note) in [
        ("AI conferences", notes[0]),
        ("AI in medicine", notes[0]),
        ("Ben dinner", notes[1]),
        ("van insurance", notes[2]),
        ("rent a van", notes[2]),
    ] {
        assert_eq!(search(&notes, question), [note], "{question}");
        let keywords = Keywords::new(question);
        assert_eq!(keywords.found_in(note).len(), 1, "{question}");
    }
}

#[test]
fn stop_words_are_no_match_if_their_language_is_certain() {
    for (note, question) in [
        ("Sleeps in hotels", "AI in medicine"),
        ("Der Hut", "Wo ist der Bahnhof?"),
        ("Owns one red van", "Waar is de fiets van Anna?"),
        ("Где мост", "Где вокзал?"),
    ] {
        assert!(search(&[note], question).is_empty(), "{question}");
    }
}

#[test]
fn patterns_that_share_an_episode_rank_together() {
    let space = Store::in_memory().unwrap().space("s").unwrap();
    for (id, text, episode) in [
        ("a", "Maria moved to a new flat", "1"),
        ("b", "The flat has a garden", "2"),
        ("c", "The garden is large", "3"),
        ("d", "The garden is small", "1"),
    ] {
        space
            .observe(Observation::new(id).episodes([episode]).text(text))
            .unwrap();
    }

    let best = |space: &consilience::Space| {
        let results = space
            .query()
            .text("Does Maria have a garden?")
            .limit(3)
            .run()
            .unwrap();
        results
            .into_iter()
            .map(|hit| hit.pattern.id.to_string())
            .collect::<Vec<_>>()
    };
    assert_eq!(best(&space), ["a", "d", "b"]);

    // An episode that many patterns cite, such as an import, does not link them.
    let import = |n: usize| {
        Observation::new(format!("i-{n}"))
            .episodes(["1"])
            .text("something else")
    };
    space.observe_all((0..200).map(import)).unwrap();
    assert_eq!(best(&space)[..2], ["a", "b"]);
}

#[test]
fn hybrid_search_combines_text_and_vector_scores() {
    let space = Store::in_memory().unwrap().space("s").unwrap();
    let notes = [
        ("tea", [1.0, 0.0]),
        ("green tea", [0.0, 1.0]),
        ("a hot drink", [0.9, 0.4]),
    ];
    let observations = notes.map(|(note, vector)| Observation::new(note).embedding(note, &vector));
    space.observe_all(observations).unwrap();

    let best = |question: &str, vector: &[f32]| {
        let query = space.query().text(question).vector(vector);
        let results = query.limit(2).run().unwrap();
        assert!(results[0].score >= results[1].score);
        results
            .into_iter()
            .map(|hit| hit.pattern.id.to_string())
            .collect::<Vec<_>>()
    };

    assert_eq!(best("tea", &[1.0, 0.0]), ["tea", "a hot drink"]);
    assert_eq!(best("tea", &[0.0, 1.0]), ["green tea", "tea"]);
    assert_eq!(best("beverage", &[1.0, 0.4]), ["a hot drink", "tea"]);
}

#[test]
fn frequency_and_length_decide_and_a_similar_short_word_is_no_match() {
    let space = Store::in_memory().unwrap().space("s").unwrap();
    let long = "uses uses ".to_owned() + &"filler ".repeat(500);
    for (id, text) in [
        ("a", &*long),
        ("b", "uses one"),
        ("c", "uses uses"),
        ("d", "User"),
    ] {
        space.observe(Observation::new(id).text(text)).unwrap();
    }
    assert_eq!(space.query().text("uses").ids().unwrap(), ["c", "b", "a"]);
}
