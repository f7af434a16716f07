//! Tests that the pages act on what they show, and claim only what the node knows.

use std::fs;
use std::path::{Path, PathBuf};

use consilience::{Observation, Store};
use serde_json::json;
use tempfile::TempDir;

use super::browser::Browser;
use super::editing::browse;
use super::{find, texts};
use crate::monitoring::{ANY_PORT, get, page_url};
use crate::shared::team::Team;
use crate::{Served, json as parse, ok, until};

/// Returns a store with facts about the user.
pub fn store_with(facts: &[&str]) -> (TempDir, PathBuf) {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    for fact in facts {
        ok(&store, &["remember", fact]);
    }
    (folder, store)
}

/// Clicks the row of a fact, which opens or folds it. As with a mouse, the row keeps the focus.
pub fn toggle(browser: &mut Browser, text: &str) {
    let script = format!(
        "{{ const row = [...document.querySelectorAll('#memories summary')]
               .find(row => row.innerText.includes({}));
            row.focus(); row.click(); true }}",
        json!(text)
    );
    until(&format!("{text} is clicked"), || {
        browser.eval(&script) == true
    });
}

fn wait_for_peer(served: &Served, state: &str) {
    let series = format!(r#"name="laptop",state="{state}"}} 1"#);
    until(&series, || get(served, "/metrics").1.contains(&series));
}

fn merge(from: &Path, to: &Path) {
    let dump = from.with_extension("dump");
    fs::write(&dump, ok(from, &["dump", "--all"])).unwrap();
    ok(to, &["load", dump.to_str().unwrap()]);
}

#[test]
#[ignore = "needs Chromium"]
fn a_deletion_is_refused_if_the_page_has_not_shown_its_facts() {
    let (_folder, store) = store_with(&["Likes tea", "Plays chess", "Has a cat"]);
    let served = Served::start(&store, &ANY_PORT);
    let mut browser = browse(&served, &store, "&about=User");

    toggle(&mut browser, "Likes tea");
    browser.wait_for("#memories", "Delete");
    ok(&store, &["correct", "Likes tea", "Likes coffee"]);
    browser.click("button", "Delete");
    browser.wait_for("#done.bad", "changed concurrently");
    browser.wait_for("#memories", "Likes coffee");

    let id = find(&served, &[("query", "coffee")])["memories"][0]["pattern"].take();
    browser.wait_for("#memories", "Delete");
    ok(&store, &["erase", id.as_str().unwrap(), "--yes"]);
    browser.click("button", "Delete");
    assert!(!browser.wait_for("#done.bad", "erased").contains("Restore"));

    toggle(&mut browser, "Plays chess");
    ok(&store, &["remember", "Sings"]);
    browser.click("button", "Delete all facts about this topic");
    browser.wait_for("#done.bad", "changed concurrently");
    browser.wait_for("#memories", "Sings");

    toggle(&mut browser, "Plays chess");
    ok(&store, &["remember", "Dances"]);
    browser.wait_for("#memories", "Dances");
    browser.click("button", "Delete all facts about this topic");
    browser.wait_for("#summary", "No facts");
    browser.click("button", "Restore");
    browser.wait_for("#summary", "4 facts");
}

#[test]
#[ignore = "needs Chromium"]
fn a_fact_goes_to_the_space_of_a_tenant_only_if_the_user_picks_it() {
    let (_folder, store) = store_with(&[]);
    ok(&store, &["--space", "acme", "observe", "p", "--text", "x"]);
    let served = Served::start(&store, &ANY_PORT);
    let mut browser = browse(&served, &store, "&facts=yes");

    browser.click("summary", "Add a fact");
    browser.fill("#add-text", "Sleeps badly");
    browser.click("button", "Add");
    assert_eq!(browser.eval("$('add-space').validity.valueMissing"), true);
    browser.fill("#add-space", "default");
    browser.click("button", "Add");
    browser.wait_for("#done", "Added a fact");
    assert!(!ok(&store, &["--space", "acme", "dump"]).contains("Sleeps"));
    assert!(ok(&store, &["--space", "default", "dump"]).contains("Sleeps"));
}

#[test]
#[ignore = "needs Chromium"]
fn a_restored_pattern_has_the_values_of_all_its_writers() {
    let (folder, store) = &store_with(&["Plays chess"]);
    for (name, confidence) in [("a", 0.9), ("b", 0.5), ("c", 0.2)] {
        let other = folder.path().join(name);
        let tea = Observation::new("tea").episodes([name]).label(name);
        let tea = tea.text(name).metadata(json!({ "by": name }));
        let space = Store::open(&other).unwrap().space("default").unwrap();
        space.observe(tea.confidence(confidence)).unwrap();
        space.store().close();
        merge(&other, store);
    }
    let served = Served::start(store, &ANY_PORT);
    let values = || {
        let page = parse(&get(&served, "/patterns.json?space=default&pattern=tea").1);
        let pattern = &page["shown"][0];
        let versions = ["labels", "texts", "metadata_objects"].map(|field| {
            let shown = pattern[field]["shown"].as_array().unwrap().iter();
            shown.map(|it| it["text"].clone()).collect::<Vec<_>>()
        });
        (versions, pattern["confidence"].clone())
    };
    let before = values();
    assert_eq!(before.0.each_ref().map(Vec::len), [3; 3]);

    let mut browser = browse(&served, store, "");
    toggle(&mut browser, "conflicting");
    browser.click("button", "Delete");
    browser.click("button", "Restore");
    browser.wait_for("#done", "Restored");
    assert_eq!(values(), before);

    toggle(&mut browser, "conflicting");
    let history = browser.wait_for("#memories", "deleted");
    assert!(!history.contains("removed"), "{history}");
}

#[test]
#[ignore = "needs Chromium"]
fn an_edit_names_the_machines_that_are_offline() {
    let (folder, store) = store_with(&["Likes tea"]);
    let peer = folder.path().join("peer");
    let served = Served::start(&store, &ANY_PORT);
    let ticket = ok(&store, &["invite", "--address", served.address()]);
    ok(&peer, &["join", ticket.trim()]);
    let other = Served::start(&peer, &["--name", "laptop"]);
    wait_for_peer(&served, "in sync");
    other.kill();
    wait_for_peer(&served, "unreachable");

    let mut browser = browse(&served, &store, "");
    browser.click("button", "Correct");
    browser.fill("#memories textarea", "Likes coffee");
    browser.click("button", "Save");
    let report = browser.wait_for("#done", "laptop: offline");
    assert!(report.starts_with("Corrected\n"), "{report}");
    browser.click("button", "Delete");
    let report = browser.wait_for("#done", "Deleted: Likes coffee");
    assert!(report.contains("laptop: offline"), "{report}");
    browser.capture("offline");
}

#[test]
#[ignore = "needs Chromium"]
fn the_headline_of_the_cluster_page_covers_shared_memories() {
    let team = Team::new();
    let served = Served::start(&team.anna, &ANY_PORT);
    let ticket = ok(&team.anna, &["share", "team"]);
    let colleague = Served::start(&team.bob, &["--name", "laptop"]);
    ok(&team.bob, &["join", ticket.trim(), "--as", "bob"]);

    let mut browser = Browser::open(&page_url(&served, ""));
    browser.wait_for("#summary.good", "Everything is in sync");
    colleague.kill();
    browser.wait_for(
        "#summary.other",
        "Shared memory team: laptop is unreachable",
    );
    browser.capture("cluster");
}

#[test]
#[ignore = "needs Chromium"]
fn the_writers_of_merged_stores_have_names_and_the_ids_that_status_shows() {
    let folder = tempfile::tempdir().unwrap();
    let stores = ["a", "b", "c"].map(|name| folder.path().join(name));
    for store in &stores {
        ok(store, &["observe", "tea", "1", "--confidence", "0.5"]);
    }
    for other in &stores[1..] {
        merge(other, &stores[0]);
    }

    let served = Served::start(&stores[0], &ANY_PORT);
    let mut browser = Browser::open(&page_url(&served, "patterns"));
    browser.wait_for(".beliefs", "tea");
    browser.eval("document.querySelector('summary').click()");
    for other in &stores[1..] {
        let status = ok(other, &["status"]);
        let (_, id) = status
            .lines()
            .next()
            .unwrap()
            .split_once("writes as ")
            .unwrap();
        let host = consilience::platform::host_name();
        browser.wait_for(".members", &format!("{host} ({id})"));
    }
}

#[test]
#[ignore = "needs Chromium"]
fn a_correction_offers_to_correct_the_shared_copy() {
    let team = Team::new();
    ok(&team.anna, &["remember", "--about", "Shop", "Uses MySQL"]);
    let served = Served::start(&team.anna, &ANY_PORT);
    let mut browser = browse(&served, &team.anna, "&memory=personal");
    browser.click("button", "Share with team");
    browser.click("button", "Share");
    browser.wait_for("#done", "Shared with team");

    browser.click("button", "Correct");
    browser.fill("#memories textarea", "Uses SQLite");
    browser.click("button", "Save");
    browser.wait_for("#done", "The shared memory team still has the old text");
    browser.capture("copy");
    let shared = || find(&served, &[("memory", "team")]);
    assert_eq!(texts(&shared()), ["Uses MySQL"]);
    browser.click("button", "Correct the copy for all members");
    browser.wait_for("#done", "Corrected in the shared memory team");
    assert_eq!(texts(&shared()), ["Uses SQLite"]);
}

#[test]
#[ignore = "needs Chromium"]
fn a_belief_explains_a_mean_that_none_of_its_patterns_has() {
    let (_folder, path) = store_with(&[]);
    let store = Store::open(&path).unwrap();
    for (id, confidence) in [("a", 0.2), ("b", 0.8)] {
        let pattern = Observation::new(id).episodes([id]).vector(&[1.0, 0.0]);
        let space = store.space("default").unwrap();
        space.observe(pattern.confidence(confidence)).unwrap();
    }
    drop(store);

    let served = Served::start(&path, &ANY_PORT);
    let mut browser = Browser::open(&page_url(&served, "patterns"));
    browser.wait_for(".beliefs", "2 patterns");
    browser.eval("document.querySelector('summary').click()");
    browser.wait_for(".belief", "only the newest confidence of each node");
    browser.wait_for(".members", "0.20");
    browser.capture("belief");
}

#[test]
#[ignore = "needs Chromium"]
fn each_page_says_how_to_get_in_once_its_token_is_out_of_date() {
    let (_folder, store) = store_with(&["Likes tea"]);
    let served = Served::start(&store, &ANY_PORT);
    let mut pages = ["memories", ""].map(|page| Browser::open(&page_url(&served, page)));
    pages[0].wait_for("#memories", "Likes tea");
    pages[1].wait_for("#detail", "in 1 space");

    let url = served.ready["http"].as_str().unwrap().to_owned();
    served.kill();
    fs::remove_file(store.join("http.token")).unwrap();
    let address = url.trim_start_matches("http://").trim_end_matches('/');
    let _served = Served::start(&store, &["--http", address]);
    for browser in &mut pages {
        browser.wait_for("#summary", "link no longer works");
        browser.wait_for("body", "consilience open");
        browser.eval("location.reload()");
        browser.wait_for("code", "consilience open");
    }
    pages[0].capture("locked");
}
