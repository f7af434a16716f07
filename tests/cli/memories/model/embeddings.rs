//! Computing and caching embeddings, and erasing them.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use consilience::{Observation, Space, Store};
use consilience_memory::semantic::{BackgroundEmbedder, Embeddings, ModelDirectory};

use super::{User, default_model, entries, succeeds, tiny};
use crate::{Served, consilience, ok, run, until};

fn open_space(store: &Path) -> Space {
    let store = Store::options().shared().open(store).unwrap();
    store.space("default").unwrap()
}

fn observe(space: &Space, id: &str, text: &str) {
    space.observe(Observation::new(id).text(text)).unwrap();
}

fn open(space: &Space, models: &ModelDirectory) -> Embeddings {
    Embeddings::open_with(space, models).unwrap().unwrap()
}

/// Updates the embeddings, and returns the number of facts that were missing.
fn update(embeddings: &Embeddings, space: &Space) -> usize {
    let mut last = (0, 0);
    let progress = &mut |done, total| last = (done, total);
    let patterns = space.snapshot().unwrap();
    embeddings.update(&patterns, None, progress).unwrap();
    assert_eq!(last.0, last.1);
    last.1
}

/// Returns the similarity of each pattern in percent.
#[expect(clippy::cast_possible_truncation)]
fn scores(embeddings: &Embeddings, space: &Space, query: &str) -> BTreeMap<String, i32> {
    let similarities = embeddings.similarities(&space.snapshot().unwrap(), query);
    let similarities = similarities.unwrap().into_iter();
    similarities
        .map(|(pattern, cosine)| (pattern.id.to_string(), (cosine * 100.0).round() as i32))
        .collect()
}

fn expected<const N: usize>(scores: [(&str, i32); N]) -> BTreeMap<String, i32> {
    scores.map(|(id, score)| (id.to_owned(), score)).into()
}

/// Counts the vectors of the tiny model in all cache files of a store.
fn vectors_on_disk(store: &Path) -> usize {
    const HEADER: usize = 24;
    const RECORD: usize = 28 + tiny::WORDS.len();
    entries(&store.join("index"), "cache-")
        .iter()
        .flat_map(|directory| entries(directory, "passages-"))
        .map(|file| fs::read(file).unwrap_or_default().len())
        .map(|len| len.saturating_sub(HEADER) / RECORD)
        .sum()
}

#[test]
fn a_memory_scores_the_better_of_its_text_with_and_without_its_entity() {
    let user = User::with_tiny_model();
    let space = Store::in_memory().unwrap().space("default").unwrap();
    let patterns = [
        Observation::new("fact").label("Anna").text("likes tea"),
        Observation::new("cat").text("some tea, and more tea"),
        Observation::new("label").label("Sofa"),
        Observation::new("anna").episodes(["no memory"]),
    ];
    space.observe_all(patterns).unwrap();

    let embeddings = open(&space, &user.models());
    assert_eq!(scores(&embeddings, &space, "tea"), expected([]));
    assert_eq!(update(&embeddings, &space), 3);
    for (query, fact, cat) in [("tea", 100, 100), ("Anna", 71, 0), ("cat", 0, 0)] {
        let scores = scores(&embeddings, &space, query);
        assert_eq!(
            scores,
            expected([("fact", fact), ("cat", cat), ("label", 0)])
        );
    }

    let mut dump = Vec::new();
    space.dump(&mut dump).unwrap();
    let dumped = Store::from_dump(&mut dump.as_slice()).unwrap();
    for space in [space, dumped.existing_space("default").unwrap()] {
        assert_eq!(space.inspect().cache_directory(), None);
    }
}

#[test]
fn instances_share_the_cache_and_never_use_the_vector_of_an_old_text_or_model() {
    let user = User::new();
    let space = open_space(&user.path("store"));
    let models = user.models();
    assert!(Embeddings::open_with(&space, &models).unwrap().is_none());

    user.install(&tiny::repository(tiny::WORDS));
    let reader = open(&space, &models);
    observe(&space, "a", "tea");
    assert_eq!(scores(&reader, &space, "tea"), expected([]));
    assert_eq!(update(&open(&space, &models), &space), 1);
    assert_eq!(scores(&reader, &space, "tea"), expected([("a", 100)]));
    assert_eq!(update(&open(&space, &models), &space), 0);
    ok(&user.path("store"), &["verify"]);

    observe(&space, "a", "cat");
    assert_eq!(scores(&reader, &space, "tea"), expected([]));
    assert_eq!(update(&reader, &space), 1);

    user.install(&tiny::repository(&["revenue", "cat"]));
    assert_eq!(scores(&reader, &space, "cat"), expected([]));
    assert_eq!(update(&reader, &space), 1);
    assert_eq!(scores(&reader, &space, "cat"), expected([("a", 100)]));

    succeeds(&mut user.command(&["remove"]));
    assert_eq!(scores(&reader, &space, "cat"), expected([]));
}

#[test]
fn an_update_that_runs_out_of_time_has_embedded_the_newest_memories() {
    let user = User::with_tiny_model();
    let space = open_space(&user.path("store"));
    let memories = (0..300).map(|number| {
        Observation::new(format!("{number:03}"))
            .text(format!("tea number {number}"))
            .at(SystemTime::UNIX_EPOCH + Duration::from_secs(1_700_000_000 + number))
    });
    space.observe_all(memories).unwrap();

    let embeddings = open(&space, &user.models());
    let patterns = space.snapshot().unwrap();
    for limit in [Duration::ZERO, Duration::from_nanos(1)] {
        assert_eq!(vectors_on_disk(&user.path("store")), 0);
        let progress = &mut |_, _| {};
        embeddings.update(&patterns, Some(limit), progress).unwrap();
    }
    let scores = scores(&embeddings, &space, "tea");
    assert!(scores.contains_key("299") && !scores.contains_key("200"));
    assert_eq!(vectors_on_disk(&user.path("store")), scores.len());
}

#[test]
fn embeddings_stay_in_memory_if_the_cache_cannot_be_written() {
    let user = User::with_tiny_model();
    let space = open_space(&user.path("store"));
    observe(&space, "a", "tea");
    fs::write(space.inspect().cache_directory().unwrap(), "a file").unwrap();

    let embeddings = open(&space, &user.models());
    assert_eq!(update(&embeddings, &space), 1);
    assert_eq!(scores(&embeddings, &space, "tea"), expected([("a", 100)]));
}

#[test]
fn erase_and_compact_delete_vectors_and_an_older_snapshot_does_not_restore_them() {
    let user = User::with_tiny_model();
    let store = user.path("store");
    let space = open_space(&store);
    for word in ["code", "tea", "cat"] {
        observe(&space, word, word);
    }
    let before = space.snapshot().unwrap();
    let embeddings = open(&space, &user.models());
    update(&embeddings, &space);
    assert_eq!(vectors_on_disk(&store), 3);

    ok(&store, &["erase", "code"]);
    assert_eq!(vectors_on_disk(&store), 0);
    for embeddings in [&embeddings, &open(&space, &user.models())] {
        embeddings.update(&before, None, &mut |_, _| {}).unwrap();
        assert_eq!(vectors_on_disk(&store), 2);
    }

    // This time, no other process has the store open.
    drop((embeddings, space));
    ok(&store, &["remove", "tea"]);
    ok(&store, &["compact"]);
    assert_eq!(vectors_on_disk(&store), 0);
}

#[test]
fn erase_and_compact_keep_the_other_vectors_of_the_installed_model() {
    let user = User::with_tiny_model();
    let store = user.path("store");
    let space = open_space(&store);
    for word in ["code", "tea", "cat"] {
        observe(&space, word, word);
    }
    update(&open(&space, &user.models()), &space);
    drop(space);

    for (line, vectors) in [("erase code", 2), ("remove tea", 2), ("compact", 1)] {
        let mut command = consilience(&store);
        command.env("CONSILIENCE_MODEL_DIR", user.models().path());
        succeeds(command.args(line.split(' ')));
        assert_eq!(vectors_on_disk(&store), vectors, "{line}");
    }
}

#[test]
fn an_erasure_from_a_peer_and_a_drop_delete_vectors() {
    let user = User::with_tiny_model();
    let [a, b] = ["a", "b"].map(|name| user.path(name));
    let [served, _served] = [&a, &b].map(|store| {
        let mut command = consilience(store);
        command.env("CONSILIENCE_MODEL_DIR", user.path("none"));
        Served::run(command.args(crate::SERVE), std::process::Stdio::null())
    });
    for word in ["tea", "code"] {
        ok(&a, &["observe", word, "--text", word]);
    }
    let ticket = ok(&a, &["invite", "--address", served.address()]);
    ok(&b, &["join", ticket.trim()]);
    until("b has the patterns", || {
        run(&b, &["get", "tea", "code"]).status.success()
    });

    let space = open_space(&b);
    let embeddings = open(&space, &user.models());
    update(&embeddings, &space);
    assert_eq!((vectors_on_disk(&a), vectors_on_disk(&b)), (0, 2));
    ok(&a, &["erase", "code"]);
    until("b has erased its vectors", || vectors_on_disk(&b) == 0);

    update(&embeddings, &space);
    assert_eq!(vectors_on_disk(&b), 1);
    ok(&b, &["placement", "drop", "default", "--yes"]);
    assert_eq!(vectors_on_disk(&b), 0);
}

#[test]
fn the_background_embedder_notices_new_models_spaces_and_erasures() {
    let user = User::new();
    let path = user.path("store");
    let store = Store::options().shared().open(&path).unwrap();
    observe(&store.space("default").unwrap(), "a", "tea");
    let embedders = [(); 2].map(|()| BackgroundEmbedder::start(&store, user.models()));

    user.install(&tiny::repository(tiny::WORDS));
    until("the fact is embedded", || vectors_on_disk(&path) == 1);
    let private = store.space(".private").unwrap();
    observe(&private, "b", "code");
    until("the new space is embedded", || vectors_on_disk(&path) == 2);

    private.erase(["b"], Duration::ZERO).unwrap();
    until("the other vector is back", || vectors_on_disk(&path) == 1);
    drop((embedders, private, store));
    Store::open(&path).unwrap();
}

/// The expected cosines are those of onnxruntime, with the tokenizer of Hugging Face. The tolerance
/// covers int8 activations, whose rounding depends on the batch and the CPU.
#[test]
#[ignore = "needs the default model"]
fn the_default_model_agrees_with_onnxruntime() {
    let models = ModelDirectory::new(default_model());
    let memories = [
        ("drives a van 🚐 on weekends…", 43),
        ("車はトヨタです", 31),
        ("owns a Toyota Corolla", 21),
        ("Decided against an iOS version", 5),
        ("Fährt ein Café-Racer-Motorrad in 京都 🏍", 9),
        ("The staging database runs PostgreSQL 17.2 on port 5433", 3),
    ];
    let space = Store::in_memory().unwrap().space("default").unwrap();
    for (text, _) in memories {
        observe(&space, text, text);
    }

    let embeddings = open(&space, &models);
    update(&embeddings, &space);
    let scores = scores(&embeddings, &space, "What do I drive?");
    for (text, reference) in memories {
        assert!((scores[text] - reference).abs() <= 4, "{scores:?}");
    }
}
