//! Tests for adding, resolving, erasing and filtering facts in the web UI.

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use super::browser::Browser;
use super::{details, find, import, texts};
use crate::monitoring::{ANY_PORT, get, post};
use crate::{Served, json as parse, ok, run, until};

pub fn token(store: &Path) -> String {
    fs::read_to_string(store.join("http.token")).unwrap()
}

/// Opens the memories page with the token and these additional parameters.
pub fn browse(served: &Served, store: &Path, parameters: &str) -> Browser {
    let url = served.ready["http"].as_str().unwrap();
    Browser::open(&format!("{url}memories?token={}{parameters}", token(store)))
}

/// Returns whether any file under a directory contains a text.
pub fn is_on_disk(directory: &Path, text: &str) -> bool {
    fs::read_dir(directory).unwrap().any(|entry| {
        let path = entry.unwrap().path();
        if path.is_dir() {
            return is_on_disk(&path, text);
        }
        let bytes = fs::read(path).unwrap_or_default();
        bytes
            .windows(text.len())
            .any(|part| part == text.as_bytes())
    })
}

/// Stores `original`, and merges one concurrent correction from a separate store for each version.
fn create_conflict(store: &Path, original: &str, versions: &[&str]) {
    let folder = tempfile::tempdir().unwrap();
    let dump = folder.path().join("dump.jsonl");
    let copy = |from: &Path, to: &Path| {
        fs::write(&dump, ok(from, &["dump", "--all"])).unwrap();
        ok(to, &["load", dump.to_str().unwrap()]);
    };

    ok(store, &["remember", "--about", "Team", original]);
    let others: Vec<_> = (0..versions.len())
        .map(|number| folder.path().join(number.to_string()))
        .collect();
    for (other, version) in others.iter().zip(versions) {
        copy(store, other);
        ok(other, &["correct", original, version]);
    }
    for other in &others {
        copy(other, store);
    }
}

#[test]
#[ignore = "needs Chromium"]
fn a_memory_is_added_in_the_browser_and_messages_are_shown_as_text() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    let served = Served::start(&store, &ANY_PORT);
    let mut browser = browse(&served, &store, "");

    browser.click("summary", "Add a fact");
    browser.fill("#add-text", "Likes <b>tea</b>");
    browser.click("button", "Add");
    browser.wait_for("#done", "Added a fact about User");
    let list = browser.text("#memories");
    assert!(
        list.contains("Likes <b>tea</b>") && list.contains("recorded "),
        "{list}"
    );
    let memory = find(&served, &[])["memories"][0].take();
    assert_eq!(
        (&memory["type"], &memory["space"]),
        (&json!("person"), &json!("default"))
    );

    ok(&store, &["correct", "Likes <b>tea</b>", "Likes coffee"]);
    browser.fill("#add-text", "Likes <b>tea</b>");
    browser.click("button", "Add");
    let message = browser.wait_for("#done", "not added");
    assert!(
        message.contains("\"Likes <b>tea</b>\" was corrected to"),
        "{message}"
    );

    // The rejected text is still in the form.
    browser.fill("#add-about", "Anna");
    browser.click("button", "Add");
    browser.wait_for("#done", "Added a fact about Anna");
    assert_eq!(
        texts(&find(&served, &[("about", "Anna")])),
        ["Anna", "Likes <b>tea</b>"]
    );
}

#[test]
#[ignore = "needs Chromium"]
fn a_correction_in_the_browser_warns_about_a_secret() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    ok(&store, &["remember", "Uses a database"]);
    let served = Served::start(&store, &ANY_PORT);
    let mut browser = browse(&served, &store, "");

    browser.click("button", "Correct");
    browser.fill(
        "#memories textarea",
        "Uses postgres://shop:zq7xw41k@db/shop",
    );
    browser.click("button", "Save");
    let message = browser.wait_for("#done", "Corrected");
    assert!(
        message.contains("appears to contain a password"),
        "{message}"
    );
}

#[test]
#[ignore = "needs Chromium"]
fn a_conflict_is_resolved_with_the_current_version_another_one_or_a_new_text() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    let standups = [
        "standup 1",
        "standup 2",
        "standup 3",
        "standup 4",
        "standup 5",
    ];
    create_conflict(&store, "standup 0", &standups);
    create_conflict(&store, "lunch 0", &["lunch 1", "lunch 2"]);
    create_conflict(&store, "review 0", &["review 1", "review 2"]);
    let served = Served::start(&store, &ANY_PORT);
    let memory = |query: &str| find(&served, &[("query", query)])["memories"][0].take();
    let current = memory("standup")["text"].take();
    let other = details(&served, &memory("lunch"))["other_texts"]["shown"][0].take();
    let mut browser = browse(&served, &store, "");

    browser.click("a", "3 facts have conflicting versions");
    browser.wait_for("#summary", "3 facts found");
    browser.fill("#query", "standup");
    let versions = browser.wait_for(".versions", "standup");
    assert!(
        standups.iter().all(|text| versions.contains(text)),
        "{versions}"
    );
    browser.click("li:first-child > button", "Keep this version");
    browser.wait_for("#done", "Resolved");

    browser.fill("#query", "lunch");
    browser.wait_for(".versions", "lunch");
    browser.click("li:last-child > button", "Keep this version");
    browser.wait_for("#done", "Resolved");

    browser.fill("#query", "review");
    browser.wait_for(".versions", "review");
    browser.click("button", "Write another version");
    browser.fill("#memories textarea", "review 3");
    browser.click("button", "Save");
    browser.wait_for("#done", "Resolved");

    for (query, text) in [
        ("standup", current),
        ("lunch", other),
        ("review", json!("review 3")),
    ] {
        let memory = memory(query);
        assert_eq!(
            (&memory["text"], &memory["is_conflict"]),
            (&text, &json!(false))
        );
    }
    assert_eq!(find(&served, &[])["conflicts"], 0);
}

#[test]
#[ignore = "needs Chromium"]
fn erasing_shows_the_memories_and_needs_confirmation_and_reaches_other_nodes() {
    let folder = tempfile::tempdir().unwrap();
    let [store, peer] = ["store", "peer"].map(|name| folder.path().join(name));
    import(&store);
    ok(
        &store,
        &["remember", "--about", "Anna", "Door code zq7xw41"],
    );
    ok(&store, &["remember", "--about", "Anna-Lena", "Plays chess"]);
    let served = Served::start(&store, &ANY_PORT);
    let ticket = ok(&store, &["invite", "--address", served.address()]);
    ok(&peer, &["join", ticket.trim()]);
    let _other = Served::start(&peer, &["--name", "laptop"]);
    until("the peer is connected", || {
        get(&served, "/metrics")
            .1
            .contains(r#"name="laptop",state="in sync"} 1"#)
    });
    assert!(is_on_disk(&peer, "zq7xw41"));
    let mut browser = browse(&served, &store, "&query=door");

    browser.click("button", "Erase");
    let dialog = browser.wait_for("dialog[open]", "Erase 1 fact from all machines?");
    assert!(
        dialog.contains("Door code zq7xw41") && dialog.contains("laptop"),
        "{dialog}"
    );
    browser.click("dialog button", "Cancel");
    browser.click("button", "Delete");
    browser.wait_for("#done", "Deleted: ");
    assert!(ok(&store, &["removed"]).contains("zq7xw41"));

    browser.click("a", "All facts");
    browser.click("#topics a", "Anna");
    browser.click("button", "Erase all facts about this topic");
    let dialog = browser.wait_for("dialog[open]", "Erase 6 facts");
    for shown in [
        "Anna (person)",
        "Likes green tea",
        "Ben is married to Anna",
        "zq7xw41",
    ] {
        assert!(dialog.contains(shown), "{shown} in {dialog}");
    }
    browser.click("dialog button", "Erase permanently");
    let report = browser.wait_for("#done", "Erased 6 facts");
    assert!(report.contains("laptop: "), "{report}");

    assert!(!is_on_disk(&store, "zq7xw41"));
    until("the peer has erased the text", || {
        !ok(&peer, &["ls"]).contains("green tea") && !is_on_disk(&peer.join("log"), "zq7xw41")
    });
    assert_eq!(run(&store, &["removed", "door"]).status.code(), Some(1));
    let kept = ["Plays chess", "Speaks Ελληνικός"];
    assert_eq!(texts(&find(&served, &[])), kept);
}

#[test]
fn erasing_a_topic_covers_mentions_and_earlier_texts_like_the_command() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    ok(&store, &["remember", "--about", "Marigold", "Plays chess"]);
    ok(&store, &["remember", "Works with Marigold"]);
    ok(&store, &["remember", "Lives with Marigold"]);
    ok(&store, &["correct", "Lives with Marigold", "Lives alone"]);
    let served = Served::start(&store, &ANY_PORT);
    let send = |page: &str, body: Value| {
        let path = format!("/{page}.json?token={}", token(&store));
        parse(&post(&served, &path, "", &body).1)
    };

    let preview = send(
        "erasure",
        json!({ "space": "default", "about": "Marigold" }),
    );
    let rows = preview["memories"].as_array().unwrap();
    let ids: Vec<_> = rows.iter().map(|row| &row["pattern"]).collect();
    send(
        "change",
        json!({ "action": "erase", "space": "default", "patterns": ids, "revision": preview["revision"] }),
    );
    assert_eq!(texts(&find(&served, &[])), ["Lives alone"]);
    assert!(!is_on_disk(&store, "Marigold"));
}

#[test]
fn erasing_a_deleted_fact_shows_the_same_fact_that_was_stored_again() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    ok(&store, &["remember", "Likes tea"]);
    let served = Served::start(&store, &ANY_PORT);
    let send = |page: &str, body: Value| {
        let path = format!("/{page}.json?token={}", token(&store));
        post(&served, &path, "", &body)
    };
    let id = find(&served, &[("query", "tea")])["memories"][0]["pattern"].take();
    let preview = || parse(&send("erasure", json!({ "space": "default", "patterns": [id] })).1);
    let erase = |preview: &Value| {
        let rows = preview["memories"].as_array().unwrap();
        let ids: Vec<_> = rows.iter().map(|row| &row["pattern"]).collect();
        let body = json!({ "action": "erase", "space": "default", "patterns": ids, "revision": preview["revision"] });
        send("change", body).0
    };

    ok(&store, &["remove", id.as_str().unwrap()]);
    let outdated = preview();
    ok(&store, &["remember", "Likes tea"]);
    assert_eq!(erase(&outdated), 400);
    assert_eq!(texts(&find(&served, &[])), ["Likes tea"]);

    let current = preview();
    assert_eq!(texts(&current), ["Likes tea", "Likes tea"]);
    assert_eq!(erase(&current), 200);
    assert!(!is_on_disk(&store, "Likes tea"));
}

#[test]
fn an_edit_fails_if_the_memory_has_changed_since_it_was_shown() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    ok(&store, &["remember", "Likes tea"]);
    ok(&store, &["remember", "Plays chess"]);
    let served = Served::start(&store, &ANY_PORT);
    let send = |page: &str, body: &Value| {
        post(
            &served,
            &format!("/{page}.json?token={}", token(&store)),
            "",
            body,
        )
    };
    let [tea, chess] =
        ["tea", "chess"].map(|query| find(&served, &[("query", query)])["memories"][0].take());
    let id = &tea["pattern"];
    let revision = details(&served, &tea)["revision"].take();
    let preview = parse(&send("erasure", &json!({ "space": "default", "patterns": [id] })).1);
    let erase = |ids: Value| json!({ "action": "erase", "space": "default", "patterns": ids, "revision": preview["revision"] });

    assert_eq!(send("change", &erase(json!([id, chess["pattern"]]))).0, 400);
    ok(&store, &["correct", "Likes tea", "Likes coffee"]);
    let correct = json!({ "action": "correct", "space": "default", "pattern": id, "text": "Likes milk", "revision": revision });
    for body in [erase(json!([id])), correct] {
        let (status, message) = send("change", &body);
        assert!(
            status == 400 && message.contains("changed"),
            "{body}: {message}"
        );
    }
    assert_eq!(texts(&find(&served, &[])), ["Likes coffee", "Plays chess"]);
}

#[test]
fn adding_and_erasing_need_the_token_and_valid_input() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    import(&store);
    let served = Served::start(&store, &ANY_PORT);
    let before = ok(&store, &["root"]);
    let add = |space: &str, text: &str| json!({ "action": "add", "space": space, "text": text });
    let about = |name: &str| json!({ "space": "default", "about": name });
    let many: Vec<String> = (0..1_001).map(|number| number.to_string()).collect();
    let unconfirmed = json!({ "action": "erase", "space": "default", "patterns": ["tea"] });

    for (page, body, expected) in [
        ("change", add("default", " "), 400),
        ("change", add("default", "a\0b"), 400),
        ("change", add("unknown", "Likes tea"), 404),
        ("change", add(".private", "Likes tea"), 404),
        ("change", unconfirmed, 400),
        ("erasure", about("Anna"), 200),
        ("erasure", about("Ann"), 404),
        ("erasure", about(""), 400),
        (
            "erasure",
            json!({ "space": "default", "patterns": many }),
            400,
        ),
    ] {
        assert_eq!(post(&served, &format!("/{page}.json"), "", &body).0, 401);
        let path = format!("/{page}.json?token={}", token(&store));
        assert_eq!(
            post(&served, &path, "Sec-Fetch-Site: cross-site\r\n", &body).0,
            403
        );
        assert_eq!(post(&served, &path, "", &body).0, expected, "{body}");
    }
    assert_eq!(ok(&store, &["root"]), before);
}

/// Serves five facts about tea, from different dates and sources.
fn serve_dated_facts(store: &Path) -> Served {
    // The browser is 9 hours ahead of UTC, so these fall on 17, 18, 18 and 19 March.
    for (id, episode) in [
        (
            "tea early",
            "claude@laptop-1a2b/2024-03-17T14:59:59.000000Z",
        ),
        (
            "tea morning",
            "claude@laptop-3c4d/2024-03-17T15:00:00.000000Z",
        ),
        (
            "tea night",
            "cursor@laptop-5e6f/2024-03-18T14:59:59.000000Z",
        ),
        ("tea late", "claude@laptop-1a2b/2024-03-18T15:00:00.000000Z"),
    ] {
        ok(
            store,
            &["observe", &id.replace(' ', "-"), episode, "--text", id],
        );
    }
    ok(store, &["remember", "Likes tea"]);
    Served::start(store, &ANY_PORT)
}

#[test]
fn the_api_lists_sources_and_filters_by_them() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    let served = serve_dated_facts(&store);

    let by_claude = find(&served, &[("query", "tea"), ("source", "claude@laptop")]);
    assert_eq!(texts(&by_claude), ["tea early", "tea late", "tea morning"]);
    let sources = parse(&get(&served, "/sources.json").1)["sources"]["shown"].take();
    assert_eq!(
        (&sources[0], sources.as_array().unwrap().len()),
        (&json!("claude@laptop"), 3)
    );
    let (status, message) = get(&served, "/memories.json?since=soon");
    assert!(status == 400 && message.contains("since=soon"), "{message}");
}

#[test]
#[ignore = "needs Chromium"]
fn memories_are_filtered_by_local_date_and_by_source() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    let served = serve_dated_facts(&store);
    let mut browser = browse(&served, &store, "");

    browser.wait_for("#summary", "5 facts");
    browser.click("summary", "Filters");
    browser.fill("#from", "2024-03-18");
    browser.fill("#to", "2024-03-18");
    browser.wait_for("#summary", "2 facts found");
    let list = browser.text("#memories");
    assert!(
        list.contains("tea morning") && list.contains("tea night"),
        "{list}"
    );
    assert_eq!(list.matches("recorded 18 Mar 2024").count(), 2, "{list}");

    browser.fill("#source", "cursor@laptop");
    browser.wait_for("#summary", "1 fact found");
    assert!(browser.text("#memories").contains("tea night"));
    browser.fill("#query", "morning");
    browser.wait_for("#summary", "No facts found");
}

#[test]
#[ignore = "needs Chromium"]
fn a_reload_that_is_on_its_way_does_not_discard_a_typed_text() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    create_conflict(&store, "review 0", &["review 1", "review 2"]);
    let served = Served::start(&store, &ANY_PORT);
    let mut browser = browse(&served, &store, "&query=review");
    browser.wait_for(".versions", "review");

    browser.eval(
        "{ const original = fetch;
           window.polls = 0;
           window.fetch = async (url, options) => {
             polls += `${url}`.includes('version.json');
             if (`${url}`.includes('memories.json')) await new Promise(go => window.release = go);
             return original(url, options);
           } }",
    );
    until("the page has a version", || {
        browser.eval("polls > 1") == true
    });
    ok(&store, &["remember", "Drinks tea"]);
    until("a reload waits", || {
        browser.eval("!!window.release") == true
    });
    browser.click("button", "Write another version");
    browser.fill("#memories textarea", "review 3");

    browser.eval("polls = 0; release()");
    until("the reload has ended", || browser.eval("polls > 0") == true);
    let typed = browser.eval("document.querySelector('#memories textarea')?.value");
    assert_eq!(typed, "review 3");
}
