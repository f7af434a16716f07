//! Tests for shared memories in the web UI.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use super::editing::{browse, token};
use super::{find, path, texts};
use crate::monitoring::{ANY_PORT, get, post};
use crate::shared::team::Team;
use crate::{Served, json as parse, ok};

const SECRET: &str = "Connects to postgres://shop:zq7xw41k@db/shop";

/// Stores a fact about "Shop" in the personal memory or a shared one.
fn remember(store: &Path, memory: &str, text: &str) {
    ok(
        store,
        &["--memory", memory, "remember", "--about", "Shop", text],
    );
}

/// Returns a team in which one fact has the same space and id in Anna's personal memory and,
/// written by Bob, in the shared one.
fn team_with_equal_facts() -> Team {
    let team = Team::new();
    remember(&team.anna, "personal", "Uses PostgreSQL");
    remember(&team.bob, "team", "Uses PostgreSQL");
    team.sync();
    team
}

/// Returns the directory of the only shared memory of a store.
fn shared_directory(store: &Path) -> PathBuf {
    let entries = fs::read_dir(store.join("shared")).unwrap();
    let mut paths = entries.map(|entry| entry.unwrap().path());
    paths.find(|path| path.is_dir()).unwrap()
}

fn send(served: &Served, store: &Path, page: &str, body: &Value) -> (u16, String) {
    post(
        served,
        &format!("/{page}.json?token={}", token(store)),
        "",
        body,
    )
}

fn texts_in(served: &Served, memory: &str) -> Vec<String> {
    let list = find(served, &[("memory", memory)]);
    texts(&list).into_iter().map(Into::into).collect()
}

#[test]
#[ignore = "slow"]
fn results_of_all_memories_are_labelled_and_can_be_filtered() {
    let team = team_with_equal_facts();
    let episode = "cursor@desk-1a2b/2024-03-18T15:00:00.000000Z";
    ok(
        &team.bob,
        &[
            "--memory",
            "team",
            "observe",
            "ci",
            episode,
            "--text",
            "CI is slow",
            "--confidence",
            "1",
        ],
    );
    team.sync();
    let served = Served::start(&team.anna, &ANY_PORT);

    let list = find(&served, &[("query", "postgresql")]);
    let rows = list["memories"].as_array().unwrap();
    let mut labels: Vec<_> = rows
        .iter()
        .map(|row| (row["memory"].as_str(), row["author"].as_str()))
        .collect();
    labels.sort_unstable();
    assert_eq!(
        labels,
        [(Some("personal"), None), (Some("team"), Some("bob"))]
    );
    assert_eq!(
        list["shared"][0]["members"]["shown"],
        json!(["anna", "bob"])
    );

    assert_eq!(texts_in(&served, "personal"), ["Uses PostgreSQL"]);
    assert_eq!(texts_in(&served, "team"), ["CI is slow", "Uses PostgreSQL"]);
    assert_eq!(
        texts(&find(&served, &[("space", "default")])),
        ["Uses PostgreSQL"]
    );
    assert_eq!(
        texts(&find(&served, &[("source", "cursor@desk")])),
        ["CI is slow"]
    );
    assert!(get(&served, "/sources.json").1.contains("cursor@desk"));
    let unknown = find(&served, &[("memory", "other")]);
    assert!(texts(&unknown).is_empty() && unknown["notices"][0].is_string());

    let details = |memory| {
        let fields = [("memory", memory), ("space", "default"), ("pattern", "ci")];
        get(&served, &path("memory.json", &fields))
    };
    assert_eq!(parse(&details("team").1)["author"], "bob");
    assert_eq!((details("").0, details("other").0), (404, 404));

    let limited = find(&served, &[("count", "2")]);
    assert_eq!(
        (texts(&limited).len(), &limited["has_more"]),
        (2, &json!(true))
    );
}

#[test]
fn a_memory_that_is_attached_later_appears_without_a_restart() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    remember(&store, "personal", "Uses PostgreSQL");
    let served = Served::start(&store, &ANY_PORT);
    let before = find(&served, &[]);
    assert!(before.get("shared").is_none() && before["memories"][0].get("memory").is_none());

    ok(&store, &["share", "team", "--as", "anna"]);
    remember(&store, "team", "Ships on Fridays");
    assert_eq!(
        texts(&find(&served, &[])),
        ["Ships on Fridays", "Uses PostgreSQL"]
    );
}

#[test]
#[ignore = "slow"]
fn erasing_a_topic_reports_its_mentions_in_a_shared_memory() {
    let team = team_with_equal_facts();
    ok(
        &team.anna,
        &["remember", "--about", "Marigold", "Plays chess"],
    );
    ok(
        &team.anna,
        &[
            "--memory",
            "team",
            "remember",
            "--about",
            "Shop",
            "Marigold is on leave",
        ],
    );
    let served = Served::start(&team.anna, &ANY_PORT);

    let topic = json!({ "space": "default", "about": "Marigold" });
    let preview = parse(&send(&served, &team.anna, "erasure", &topic).1);
    assert_eq!(preview["shared_matches"][0]["count"], 1);
}

#[test]
#[ignore = "slow"]
fn a_change_affects_only_the_memory_that_it_names() {
    let team = team_with_equal_facts();
    let served = Served::start(&team.anna, &ANY_PORT);
    let send = |page, body: Value| send(&served, &team.anna, page, &body);
    let id = find(&served, &[])["memories"][0]["pattern"].take();

    let preview = parse(&send("erasure", json!({ "space": "default", "patterns": [id] })).1);
    assert_eq!(preview["shared_matches"][0]["memory"], "team");
    let erase = json!({ "action": "erase", "memory": "team", "space": "default", "patterns": [id], "revision": preview["revision"] });
    assert_eq!(
        send("change", erase).0,
        400,
        "the preview was of another memory"
    );
    for (field, name, expected) in [
        ("memory", "other", 404),
        ("memory", "", 404),
        ("memroy", "team", 400),
    ] {
        let delete =
            json!({ "action": "delete", field: name, "space": "default", "patterns": [id] });
        assert_eq!(send("change", delete).0, expected, "{field}={name}");
    }

    let correct = json!({ "action": "correct", "memory": "team", "space": "default", "pattern": id, "text": "Uses MySQL" });
    assert_eq!(send("change", correct).0, 200);
    assert_eq!(texts_in(&served, "personal"), ["Uses PostgreSQL"]);

    let delete = json!({ "action": "delete-about", "space": "default", "about": "Shop" });
    assert_eq!(
        parse(&send("change", delete).1)["shared_matches"][0]["count"],
        2
    );
    assert_eq!(texts_in(&served, "personal"), [] as [String; 0]);
    assert_eq!(texts_in(&served, "team"), ["Uses MySQL"]);
    let deleted = |query: &str| {
        parse(&get(&served, &format!("/deleted.json{query}")).1)["deleted"]["shown"].take()
    };
    assert_eq!(deleted("")[0]["memory"], "personal");
    assert_eq!(deleted("?memory=team"), json!([]));
}

#[test]
fn a_memory_that_is_named_after_the_id_of_another_does_not_get_its_changes() {
    let team = Team::new();
    let directory = shared_directory(&team.anna);
    let id = directory.file_name().unwrap().to_str().unwrap();
    let third = team.directory.path().join("third");
    let key = consilience::SharedKey::generate(id).unwrap();
    let store = consilience::Store::open(&third).unwrap();
    store.cluster().merge_shared_key(&key).unwrap();
    drop(store);
    let ticket = ok(&third, &["invite"]);
    ok(&team.anna, &["join", ticket.trim()]);
    let served = Served::start(&team.anna, &ANY_PORT);

    let add = json!({ "action": "add", "memory": id, "space": "default", "text": "Likes tea" });
    assert_eq!(send(&served, &team.anna, "change", &add).0, 200);
    assert_eq!(find(&served, &[])["memories"][0]["memory"], "team");
}

#[test]
#[ignore = "slow"]
fn a_shared_memory_refuses_secrets_from_the_web_ui() {
    let team = team_with_equal_facts();
    let served = Served::start(&team.anna, &ANY_PORT);
    let id = find(&served, &[])["memories"][0]["pattern"].take();

    for mut body in [
        json!({ "action": "add", "text": SECRET }),
        json!({ "action": "add", "about": SECRET, "text": "Is slow" }),
        json!({ "action": "correct", "pattern": id, "text": SECRET }),
    ] {
        body["memory"] = "team".into();
        body["space"] = "default".into();
        let (status, message) = send(&served, &team.anna, "change", &body);
        assert!(status == 400 && message.contains("a password"), "{message}");
        assert!(!message.contains("zq7xw41k"), "{message}");
    }
    assert_eq!(texts_in(&served, "team"), ["Uses PostgreSQL"]);
}

/// Damages the key file of Anna's memory "team", and gives her an intact memory "ops".
fn team_with_damaged_key() -> Team {
    let team = team_with_equal_facts();
    let key_file = shared_directory(&team.anna).join("cluster.key");
    ok(&team.anna, &["share", "ops"]);
    remember(&team.anna, "ops", "Ships on Fridays");
    // A parser quotes a string that it finds in place of a list.
    let mut key = parse(&fs::read_to_string(&key_file).unwrap());
    key["rotations"] = "zq7xw41k".into();
    fs::write(&key_file, key.to_string()).unwrap();
    team
}

#[test]
#[ignore = "slow"]
fn a_damaged_memory_is_a_notice_that_does_not_quote_its_key() {
    let team = team_with_damaged_key();
    let served = Served::start(&team.anna, &ANY_PORT);

    let list = find(&served, &[]);
    assert_eq!(texts(&list), ["Ships on Fridays", "Uses PostgreSQL"]);
    let add = json!({ "action": "add", "memory": "team", "space": "default", "text": "Likes tea" });
    let topic = json!({ "space": "default", "about": "Shop" });
    for response in [
        list.to_string(),
        get(&served, "/deleted.json").1,
        send(&served, &team.anna, "change", &add).1,
        send(&served, &team.anna, "erasure", &topic).1,
    ] {
        assert!(response.contains("cannot be opened"), "{response}");
        assert!(!response.contains("zq7xw41k"), "{response}");
    }
}

#[test]
#[ignore = "needs Chromium"]
fn the_page_shows_a_damaged_memory_as_a_notice() {
    let team = team_with_damaged_key();
    let served = Served::start(&team.anna, &ANY_PORT);
    let mut browser = browse(&served, &team.anna, "");
    browser.wait_for("#notices", "\"team\" cannot be opened");
    browser.wait_for("#memories", "Ships on Fridays");
}

#[test]
#[ignore = "needs Chromium"]
fn the_form_adds_to_a_shared_memory_only_if_the_user_picks_it() {
    let team = Team::new();
    let served = Served::start(&team.anna, &ANY_PORT);
    let id = find(&served, &[])["shared"][0]["id"].take();
    let mut browser = browse(&served, &team.anna, "&memory=team");

    browser.click("summary", "Add a fact");
    browser.wait_for("#add-audience", "Only you");
    browser.fill("#add-text", "Likes tea");
    browser.click("button", "Add");
    browser.wait_for("#done", "Added a fact about User");

    browser.fill("#add-memory", id.as_str().unwrap());
    browser.wait_for(
        "#add-audience",
        "members of team will see this. Known members: anna, bob",
    );
    browser.fill("#add-text", SECRET);
    browser.click("button", "Add");
    browser.wait_for("#done.bad", "appears to contain a password");
    browser.fill("#add-text", "Ships on Fridays");
    browser.click("button", "Add");
    browser.wait_for("#done", "in the shared memory team");
    browser.wait_for("#memories", "team · by anna");

    assert_eq!(texts_in(&served, "personal"), ["Likes tea"]);
    assert_eq!(texts_in(&served, "team"), ["Ships on Fridays"]);
}

#[test]
#[ignore = "needs Chromium"]
fn the_page_says_that_edits_of_a_shared_fact_affect_all_members() {
    let team = Team::new();
    let markup = "<img src=x onerror=alert(1)>";
    remember(&team.anna, "personal", markup);
    remember(&team.bob, "team", markup);
    team.sync();
    let served = Served::start(&team.anna, &ANY_PORT);
    let mut browser = browse(&served, &team.anna, "&memory=team");

    let row = browser.wait_for("#memories", "Changes affect all members of team");
    assert!(row.contains(markup) && row.contains("by bob"), "{row}");
    assert_eq!(browser.eval("document.images.length"), 0);
    browser.click("button", "Correct");
    browser.fill("#memories textarea", "Uses MySQL");
    browser.click("button", "Save for all members");
    browser.wait_for("#done", "Corrected in the shared memory team");
    browser.click("button", "Delete for all members");
    browser.wait_for("#done", "Deleted in the shared memory team: Uses MySQL");

    browser.click("a", "Deleted");
    browser.click("button", "Restore for all members");
    browser.wait_for("#summary", "No deleted facts");
    assert_eq!(texts_in(&served, "team"), ["Uses MySQL"]);
    assert_eq!(texts_in(&served, "personal"), [markup]);
}

#[test]
#[ignore = "needs Chromium"]
fn a_topic_is_erased_in_one_memory_at_a_time() {
    let team = team_with_equal_facts();
    let served = Served::start(&team.anna, &ANY_PORT);
    let id = find(&served, &[])["shared"][0]["id"].take();
    let mut browser = browse(&served, &team.anna, "&about=Shop");

    browser.wait_for("#topic-note", "several places");
    assert_eq!(
        browser.eval("$('forget').hidden && $('erase-topic').hidden"),
        true
    );

    browser.click("summary", "Filters");
    browser.fill("#in", "personal");
    browser.click("button", "Erase all facts about this topic");
    browser.wait_for("dialog[open]", "The shared memory team also has 2 matches");
    browser.click("dialog button", "Erase permanently");
    browser.wait_for("#done", "Erased 2 facts");
    assert_eq!(texts_in(&served, "team"), ["Uses PostgreSQL"]);

    browser.fill("#in", id.as_str().unwrap());
    browser.click("button", "Erase all facts about this topic for all members");
    browser.wait_for("dialog[open]", "from the machines of all members of team?");
    browser.click("dialog button", "Erase permanently");
    browser.wait_for("#done", "Erased 2 facts");
    assert_eq!(texts(&find(&served, &[])), [] as [&str; 0]);
}

#[test]
#[ignore = "slow"]
fn a_shared_store_that_is_served_alone_is_shown_as_shared() {
    let team = team_with_equal_facts();
    let directory = shared_directory(&team.anna);
    let served = Served::start(&team.anna, &[&ANY_PORT[..], &["--memory", "team"]].concat());

    let list = find(&served, &[]);
    assert_eq!(
        (texts(&list).len(), &list["memories"][0]["author"]),
        (1, &json!("bob"))
    );
    let personal =
        json!({ "action": "add", "memory": "personal", "space": "default", "text": "Likes tea" });
    assert_eq!(send(&served, &directory, "change", &personal).0, 404);
    let secret = json!({ "action": "add", "space": "default", "text": SECRET });
    assert_eq!(send(&served, &directory, "change", &secret).0, 400);
}

#[test]
#[ignore = "needs Chromium"]
fn the_page_of_a_shared_store_that_is_served_alone_names_the_audience() {
    let team = team_with_equal_facts();
    let served = Served::start(&team.anna, &[&ANY_PORT[..], &["--memory", "team"]].concat());
    let mut browser = browse(&served, &shared_directory(&team.anna), "");
    browser.click("summary", "Add a fact");
    browser.wait_for("#add-audience", "members of team will see this");
}

#[test]
#[ignore = "needs Chromium"]
fn the_page_previews_hooks_updates_live_and_pins_and_shares_a_fact() {
    let team = Team::new();
    ok(
        &team.anna,
        &[
            "remember",
            "--about",
            "Shop",
            "--type",
            "project",
            "Uses PostgreSQL",
        ],
    );
    let served = Served::start(&team.anna, &ANY_PORT);
    let mut browser = browse(&served, &team.anna, "");

    browser.click("#projects button", "Shop");
    browser.wait_for("#context", "Uses PostgreSQL");
    browser.click("button", "Pin");
    browser.wait_for("#context", "Pinned");
    browser.click("button", "Share with team");
    browser.click("button", "Share");
    browser.wait_for("#done", "Shared with team");
    assert_eq!(texts_in(&served, "team"), ["Uses PostgreSQL"]);

    browser.fill("#prompt", "which queue?");
    browser.wait_for("#context", "Nothing");
    remember(&team.anna, "personal", "The queue is Redis");
    browser.wait_for("#memories", "Redis");
    browser.wait_for("#context", "Redis");
    for width in [1280, 375] {
        browser.set_width(width);
        assert_eq!(
            browser.eval("document.documentElement.scrollWidth <= innerWidth"),
            true
        );
    }
    browser.click("a", "Cluster");
    browser.wait_for("#shared", "team: ");
}

#[test]
#[ignore = "slow"]
fn the_best_match_is_first_even_if_its_memory_is_small() {
    let team = Team::new();
    for text in [
        "The printer is grey",
        "Opens at 8",
        "Sells tea",
        "Has a cat",
        "Takes cash",
    ] {
        remember(&team.anna, "personal", text);
    }
    remember(&team.anna, "team", "The printer toner is in the basement");
    let served = Served::start(&team.anna, &ANY_PORT);
    let found = find(&served, &[("query", "printer toner")]);
    assert_eq!(
        found["memories"][0]["text"],
        "The printer toner is in the basement"
    );
}
