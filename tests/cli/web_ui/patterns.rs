//! The page for spaces that hold no facts.

use consilience::{Observation, Store};
use serde_json::json;

use super::browser::Browser;
use crate::monitoring::{ANY_PORT, get, page_url};
use crate::patterns::writers::three_writers;
use crate::{Served, ok};

fn open(served: &Served) -> Browser {
    Browser::open(&page_url(served, "memories"))
}

#[test]
fn the_lists_of_patterns_leave_out_local_spaces_and_removed_patterns() {
    let folder = tempfile::tempdir().unwrap();
    let store = &folder.path().join("store");
    for (space, id) in [("s", "tea"), ("s", "gone"), (".local", "tea")] {
        ok(
            store,
            &["observe", id, "1", "--text", "words", "--space", space],
        );
    }
    ok(store, &["remove", "gone"]);
    let served = Served::start(store, &ANY_PORT);
    assert!(!get(&served, "/spaces.json").1.contains(".local"));
    for list in ["patterns", "episodes", "history"] {
        for (query, status) in [
            ("s&pattern=tea&offset=18446744073709551615", 200),
            ("s&pattern=tea&offset=-1", 400),
            ("s&pattern=gone", 404),
            (".local&pattern=tea", 404),
        ] {
            assert_eq!(
                get(&served, &format!("/{list}.json?space={query}")).0,
                status,
                "{list} {query}"
            );
        }
    }
}

#[test]
#[ignore = "needs Chromium"]
fn a_browser_shows_who_wrote_a_pattern() {
    let folder = tempfile::tempdir().unwrap();
    let [store, ..] = &three_writers(folder.path());
    let served = Served::start(store, &ANY_PORT);
    let mut browser = open(&served);
    browser.set_width(360);
    browser.wait_for(".beliefs", "tea · 3 episodes · conflict");
    assert_eq!(
        browser.eval("[...document.querySelectorAll('.dot')].map(dot => dot.style.left).sort()"),
        json!(["50%", "70%", "90%"])
    );

    browser.eval("document.querySelector('summary').click()");
    browser.wait_for(".members", "Prefers <b>black</b> tea\n\nby berlin");
    browser.click("summary", "3 episodes");
    browser.wait_for(".episodes", "chat-0407\nchat-0433");
    browser.click("summary", "History");
    browser.wait_for(".history", "cites chat-0433; confidence 0.50");
    assert_eq!(browser.eval("document.querySelectorAll('b').length"), 0);
    assert_eq!(
        browser.eval("document.documentElement.scrollWidth <= innerWidth"),
        true
    );

    ok(store, &["remember", "Uses Neovim", "--space", "mine"]);
    let mut browser = open(&served);
    assert!(
        !browser
            .wait_for("#memories", "Uses Neovim")
            .contains("緑茶")
    );
    browser.click("a", "Patterns");
    browser.wait_for("#summary", "2 spaces");
}

#[test]
#[ignore = "needs Chromium"]
fn a_browser_pages_through_1000_spaces_and_16000_episodes() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("store");
    let store = Store::open(&path).unwrap();
    for tenant in 0..1000 {
        let episodes =
            (0..if tenant == 987 { 16_000 } else { 1 }).map(|number| format!("chat-{number:05}"));
        let pattern = Observation::new("<i>")
            .episodes(episodes)
            .metadata(json!({ "user": "<b>" }));
        store
            .space(format!("tenant-{tenant}"))
            .unwrap()
            .observe(pattern)
            .unwrap();
    }
    drop(store);

    let served = Served::start(&path, &ANY_PORT);
    let mut browser = open(&served);
    browser.wait_for("#summary", "1,000 spaces");
    browser.fill("#query", "987");
    browser.click("a", "tenant-987");
    browser.wait_for(".beliefs", "<i>");
    browser.eval("document.querySelector('summary').click()");
    browser.wait_for(".members", r#""user": "<b>""#);
    browser.click("summary", "16,000 episodes");
    browser.click("button", "Show more (15,800 left)");
    assert_eq!(
        browser.wait_for(".episodes", "chat-00399").lines().count(),
        400
    );
    browser.click("summary", "History");
    browser.wait_for(".history", "and 15,980 others");
}
