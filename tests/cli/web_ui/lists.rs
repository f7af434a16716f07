//! Tests that the lists of the pages are complete, and keep the user's place.

use std::fs;

use serde_json::json;

use super::claims::{store_with, toggle};
use super::editing::browse;
use crate::monitoring::ANY_PORT;
use crate::{Served, ok};

const ROWS: &str = "document.querySelectorAll('#memories > li').length";

#[test]
#[ignore = "needs Chromium"]
fn the_patterns_beside_facts_can_be_reached_searched_and_linked() {
    let (folder, store) = store_with(&["Likes tea"]);
    ok(&store, &["cite", "without-a-text", "chat-1"]);
    let other = folder.path().join("other");
    ok(&other, &["observe", "p", "--label", "espresso"]);
    let text = "Visits the café on Mondays";
    ok(
        &store,
        &["observe", "p", "--label", "outings", "--text", text],
    );
    let dump = folder.path().join("dump");
    fs::write(&dump, ok(&other, &["dump"])).unwrap();
    ok(&store, &["load", dump.to_str().unwrap()]);

    let served = Served::start(&store, &ANY_PORT);
    let mut browser = browse(&served, &store, "");
    browser.wait_for("#memories", "Likes tea");
    let gap = "$('cluster').offsetLeft - $('patterns').offsetLeft - $('patterns').offsetWidth";
    assert!(browser.eval(gap).as_i64() > Some(10));
    browser.click("a", "Patterns");
    browser.wait_for(".beliefs", "without-a-text");

    for query in ["espresso", "outings ", "cafe", "mondays visits", "visiting"] {
        browser.fill("#query", "nowhere");
        browser.wait_for("#summary", "0 beliefs");
        browser.fill("#query", query);
        browser.wait_for("#summary", "1 belief.");
    }
    browser.eval("document.body.replaceChildren(); location.reload()");
    browser.wait_for("#summary", "1 belief.");
    assert_eq!(browser.eval("$('query').value"), "visiting");

    browser.eval("document.querySelector('summary').click()");
    browser.click("h2 a", "p");
    browser.wait_for("#summary", "has 1 pattern");
    browser.wait_for(".members", text);
    browser.capture("pattern");
}

#[test]
#[ignore = "needs Chromium"]
fn a_draft_a_pin_and_the_focus_outlast_other_edits() {
    let (_folder, store) = store_with(&["Likes tea", "Plays chess", "Has a cat"]);
    ok(&store, &["remember", "--about", "Anna", "Sings"]);
    let served = Served::start(&store, &ANY_PORT);
    let mut browser = browse(&served, &store, "");
    browser.wait_for("#summary", "4 facts");

    toggle(&mut browser, "Likes tea");
    browser.click("button", "Correct");
    browser.fill("#memories textarea", "Likes coffee");
    toggle(&mut browser, "Likes tea");
    toggle(&mut browser, "Likes tea");
    toggle(&mut browser, "Sings");
    browser.click("button", "Delete");
    browser.wait_for("#summary", "3 facts");
    assert_eq!(browser.eval(ROWS), 3);

    browser.wait_for("#memories", "Save");
    browser.eval("document.querySelector('#memories textarea').focus()");
    browser.click("button", "Save");
    browser.wait_for("#done", "Corrected");
    browser.wait_for(":focus", "Likes coffee");

    browser.click("button", "Pin");
    browser.wait_for("#done", "Pinned");
    browser.eval("document.body.replaceChildren(); location.reload()");
    let list = browser.wait_for("#memories", "Likes coffee\npinned");
    assert_eq!(list.matches("pinned").count(), 1, "{list}");
    browser.capture("facts");
}

#[test]
#[ignore = "needs Chromium"]
fn every_list_of_2300_facts_has_an_end_and_their_deletion_is_undone_at_once() {
    let (folder, store) = store_with(&[]);
    let entity = |name: String, facts: Vec<String>| json!({ "type": "entity", "name": name, "entityType": "", "observations": facts });
    let facts = (0..2300).map(|number| format!("Sells tea {number}"));
    let mut entities = vec![entity("Shop".into(), facts.collect())];
    entities.extend((0..70).map(|number| entity(format!("Topic {number}"), Vec::new())));
    let file = folder.path().join("memory.json");
    fs::write(&file, json!(entities).to_string()).unwrap();
    ok(&store, &["mcp", "--import", file.to_str().unwrap()]);

    let served = Served::start(&store, &ANY_PORT);
    let mut browser = browse(&served, &store, "");
    browser.click("button", "Show 11 more");
    browser.wait_for("#topics", "Shop");
    for parameters in ["", "&query=tea"] {
        let mut browser = browse(&served, &store, parameters);
        for shown in ["50", "250", "500", "1,000", "2,000"] {
            browser.wait_for("#summary", &format!("The {shown} "));
            browser.click("#more", "Show more");
        }
        browser.wait_for("#summary", "2,300 facts");
        assert_eq!(browser.eval(ROWS), 2300);
    }

    ok(&store, &["remove", "--about", "Shop", "--yes"]);
    let mut browser = browse(&served, &store, "&deleted=yes");
    browser.wait_for("#memories", "and 2,251 others");
    browser.click("#more", "Show more");
    browser.wait_for("#memories", "and 2,051 others");
    browser.click("button", "Restore all 2,301");
    browser.wait_for("#summary", "No deleted facts");
}
