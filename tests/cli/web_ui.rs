//! Tests for the memory search page of the web UI: the data it receives, and how a browser renders
//! it.

mod browser;
mod claims;
pub mod editing;
mod lists;
mod opening;
mod patterns;
mod shared;

use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use super::monitoring::{ANY_PORT, TOKEN, get, open_page, post};
use super::{Served, json as parse, ok};

/// Sample facts from two assistants.
fn import(store: &Path) {
    let entity = |name: &str, kind: &str, observations: &[&str]| json!({ "type": "entity", "name": name, "entityType": kind, "observations": observations });
    let relation = |from: &str, kind: &str, to: &str| json!({ "type": "relation", "from": from, "to": to, "relationType": kind });
    let lines = [
        entity("Anna", "person", &["Likes green tea", "Lives in 東京"]),
        entity("Tea House", "shop", &[]),
        entity("Ben", "person", &["Speaks Ελληνικός"]),
        relation("Anna", "owns the", "Tea House"),
        relation("Ben", "is married to", "Anna"),
    ];
    let file = store.with_extension("jsonl");
    fs::write(&file, lines.map(|line| line.to_string()).join("\n")).unwrap();
    ok(store, &["mcp", "--import", file.to_str().unwrap()]);
}

fn path(page: &str, fields: &[(&str, &str)]) -> String {
    let mut query = form_urlencoded::Serializer::new(String::new());
    format!("/{page}?{}", query.extend_pairs(fields).finish())
}

fn find(served: &Served, fields: &[(&str, &str)]) -> Value {
    let (status, body) = get(served, &path("memories.json", fields));
    assert_eq!(status, 200, "{fields:?}: {body}");
    parse(&body)
}

fn details(served: &Served, memory: &Value) -> Value {
    let fields = ["space", "pattern"].map(|name| (name, memory[name].as_str().unwrap()));
    let (status, body) = get(served, &path("memory.json", &fields));
    assert_eq!(status, 200, "{fields:?}: {body}");
    parse(&body)
}

/// The texts of the matching facts, in alphabetical order.
fn texts(found: &Value) -> Vec<&str> {
    let memories = found["memories"].as_array().unwrap().iter();
    let mut texts: Vec<&str> = memories
        .map(|memory| memory["text"].as_str().unwrap())
        .collect();
    texts.sort_unstable();
    texts
}

#[test]
fn memories_are_found_in_every_script() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    import(&store);
    ok(
        &store,
        &[
            "observe",
            "café-visits",
            "chat-1",
            "--label",
            "drinks coffee in Zürich",
        ],
    );
    ok(
        &store,
        &["observe", "street", "--text", "Lives in the Große Straße."],
    );
    ok(
        &store,
        &["observe", "cities", "--text", "İstanbul, Diyarbakır"],
    );
    ok(
        &store,
        &[
            "observe",
            "script",
            "--text",
            "हिन्दी पढ़ता है",
            "--space",
            "other",
        ],
    );
    ok(
        &store,
        &[
            "observe",
            "secret",
            "--text",
            "Stays on this node",
            "--space",
            ".private",
        ],
    );
    ok(&store, &["cite", "without-a-text", "chat-1"]);
    let served = Served::start(&store, &ANY_PORT);
    for (query, best) in [
        ("GREEN te", "Likes green tea"),
        ("tea green", "Likes green tea"),
        ("京", "Lives in 東京"),
        ("ΕΛΛΗΝΙΚΌΣ", "Speaks Ελληνικός"),
        ("ｃａｆｅ", "drinks coffee in Zürich"),
        ("ISTANBUL", "İstanbul, Diyarbakır"),
        ("DIYARBAKIR", "İstanbul, Diyarbakır"),
        ("zurich", "drinks coffee in Zürich"),
        ("STRASSE", "Lives in the Große Straße."),
        ("हिन्दी", "हिन्दी पढ़ता है"),
        ("person", "Ben (person)"),
        ("ann married", "Ben is married to Anna"),
        ("node", ""),
        ("without", ""),
        // The ids of facts written by assistants are opaque.
        ("observation", ""),
    ] {
        let found = find(&served, &[("query", query)]);
        let first = found["memories"][0]["text"].as_str().unwrap_or_default();
        assert_eq!(first, best, "{query}");
    }
    let all = find(&served, &[]);
    assert_eq!(
        all["memories"][0]["text"], "हिन्दी पढ़ता है",
        "the newest comes first"
    );
    assert_eq!(
        (&all["spaces"], all["memories"].as_array().unwrap().len()),
        (&json!(2), 9)
    );
    assert!(
        !texts(&all).contains(&"Tea House (shop)") && !texts(&all).contains(&"Anna (person)"),
        "an entity is no fact: {all}"
    );
    assert!(all["topics"].to_string().contains("Tea House"), "{all}");
    let private = path(
        "memory.json",
        &[("space", ".private"), ("pattern", "secret")],
    );
    assert_eq!(get(&served, &private).0, 404);
}

#[test]
fn a_memory_shows_where_it_comes_from() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    import(&store);
    ok(
        &store,
        &[
            "observe",
            "tea",
            "chat-1",
            "--text",
            "Drinks tea.",
            "--confidence",
            "0.5",
        ],
    );
    ok(
        &store,
        &["observe", "tea", "chat-2", "--text", "Drinks a lot of tea."],
    );
    let served = Served::start(&store, &ANY_PORT);

    let green = &find(&served, &[("query", "green")])["memories"][0];
    assert_eq!(
        (&green["about"], &green["type"]),
        (&json!("Anna"), &json!("person"))
    );
    assert!(
        green["sources"]["shown"][0]
            .as_str()
            .unwrap()
            .starts_with("import of store.jsonl-")
    );
    assert!(
        green["first_said"].as_u64() > Some(1_700_000_000),
        "{green}"
    );
    assert!(
        green["last_confirmed"].as_u64() >= green["first_said"].as_u64(),
        "{green}"
    );
    assert_eq!(green["confidence"], 1.0);
    let more = details(&served, green);
    let owns = json!({ "from": "Anna", "relationType": "owns the", "to": "Tea House" });
    let married = json!({ "from": "Ben", "relationType": "is married to", "to": "Anna" });
    assert_eq!(
        more["relations"],
        json!({ "shown": [owns, married], "omitted": 0 })
    );
    let anna = find(&served, &[("about", "Anna"), ("space", "default")]);
    assert_eq!(
        texts(&anna),
        ["Anna (person)", "Likes green tea", "Lives in 東京"]
    );
    assert_eq!(anna["relations"], more["relations"]);

    let drinks = &find(&served, &[("query", "drinks")])["memories"][0];
    assert_eq!(
        drinks["sources"],
        json!({ "shown": ["chat-1", "chat-2"], "omitted": 0 })
    );
    assert_eq!(
        (&drinks["about"], &drinks["first_said"]),
        (&Value::Null, &Value::Null)
    );
    let history = details(&served, drinks)["history"].take();
    let [last, first] = &history["shown"].as_array().unwrap()[..] else {
        panic!("{history}")
    };
    assert_eq!(
        (&first["text"], &first["confidence"]),
        (&json!("Drinks tea."), &json!(0.5))
    );
    assert_eq!(last["text"], "Drinks a lot of tea.");
    assert!(last["time"].is_u64() && last["node"].is_string(), "{last}");
}

#[test]
fn memory_search_responses_are_bounded() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    let file = folder.path().join("many.jsonl");
    let line =
        |number| json!({ "pattern": format!("many-{number}"), "text": "one of many" }).to_string();
    fs::write(&file, (0..60).map(line).collect::<Vec<_>>().join("\n")).unwrap();
    ok(
        &store,
        &["load", "--as-observations", file.to_str().unwrap()],
    );
    let long = "long  ".repeat(10_000);
    let episodes = (0..9).map(|n| format!("chat-{n}"));
    let episodes: Vec<String> = episodes.collect();
    let mut args = vec!["observe", "long", "--text", &long];
    args.extend(episodes.iter().map(String::as_str));
    ok(&store, &args);
    let served = Served::start(&store, &ANY_PORT);

    let many = find(&served, &[("query", "many")]);
    assert_eq!(
        (
            many["memories"].as_array().unwrap().len(),
            &many["has_more"]
        ),
        (50, &json!(true))
    );
    let found = find(&served, &[("query", "long")]);
    assert_eq!(found["has_more"], false);
    let memory = &found["memories"][0];
    let excerpt = memory["text"].as_str().unwrap();
    assert!(excerpt.starts_with("long long") && excerpt.ends_with('…') && excerpt.len() < 310);
    assert_eq!(memory["sources"]["omitted"], 4);
    assert_eq!(details(&served, memory)["text"], long);

    let status = |query: &str| get(&served, &path("memories.json", &[("query", query)])).0;
    assert_eq!(
        (status(&"京".repeat(200)), status(&"x".repeat(201))),
        (200, 400)
    );
    assert_eq!(get(&served, "/memory.json").0, 404);
}

/// Also covers a token, which every link on both pages must carry.
#[test]
#[ignore = "needs Chromium"]
fn the_web_ui_shows_memories_as_plain_text() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    // Without a fact, the space would be on the patterns page.
    ok(&store, &["remember", "Likes tea"]);
    let text = "<img src=x onerror=alert(1)>\u{202e}שלום";
    ok(
        &store,
        &[
            "observe",
            "bad",
            "chat-<b>1",
            "--label",
            "<i>Eve",
            "--text",
            text,
        ],
    );
    let served = Served::start(&store, &[&ANY_PORT[..], &["--http-token", TOKEN]].concat());
    let token = format!("token={TOKEN}");
    let page = open_page(folder.path(), &served, &format!("?{token}"));
    assert!(page.contains(&format!(r#"memories?{token}""#)), "{page}");

    let page = open_page(
        folder.path(),
        &served,
        &format!("memories?query=eve&{token}"),
    );
    assert!(page.contains("1 fact found"), "{page}");
    for shown in [
        "&lt;img src=x onerror=alert(1)&gt;\u{202e}שלום</span>",
        ">&lt;i&gt;Eve</a>",
        ">chat-&lt;b&gt;1<",
    ] {
        assert!(page.contains(shown), "{shown} in {page}");
    }
    assert!(
        page.contains("<dt>History</dt><dd><ol"),
        "a single fact is open: {page}"
    );
    let link = format!("memories?about=%3Ci%3EEve&amp;space=default&amp;{token}");
    assert!(
        page.contains(&link) && page.contains(&format!(r#"href="./?{token}""#)),
        "{page}"
    );
}

#[test]
fn changes_in_the_web_ui_require_its_token() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    import(&store);
    let served = Served::start(&store, &ANY_PORT);
    let tea = find(&served, &[("query", "green tea")])["memories"][0].take();
    let space = &tea["space"];
    let id = &tea["pattern"];
    let correct =
        json!({ "action": "correct", "space": space, "pattern": id, "text": "Likes oolong" });
    let token = fs::read_to_string(store.join("http.token")).unwrap();
    let path = format!("/change.json?token={token}");
    assert_eq!(post(&served, "/change.json", "", &correct).0, 401);
    assert_eq!(
        post(&served, &path, "Sec-Fetch-Site: cross-site\r\n", &correct).0,
        403
    );
    assert_eq!(find(&served, &[("query", "oolong")])["memories"], json!([]));

    let change = |body: &Value| {
        let (status, answer) = post(&served, &path, "Sec-Fetch-Site: same-origin\r\n", body);
        assert_eq!(status, 200, "{body}: {answer}");
        parse(&answer)["patterns"].as_array().unwrap().len()
    };
    assert_eq!(change(&correct), 1);
    assert_eq!(
        find(&served, &[("query", "oolong")])["memories"][0]["text"],
        "Likes oolong"
    );
    let everything = json!({ "action": "delete-about", "space": space, "about": "Anna" });
    assert_eq!(change(&everything), 5);
    let (_, deleted) = get(&served, "/deleted.json");
    let deleted = parse(&deleted)["deleted"]["shown"].take();
    let ids: Vec<&Value> = deleted
        .as_array()
        .unwrap()
        .iter()
        .map(|one| &one["pattern"])
        .collect();
    assert!(
        ids.len() == 5
            && deleted[0]["by"]
                .as_str()
                .unwrap()
                .starts_with("browser on "),
        "{deleted}"
    );
    change(&json!({ "action": "bring-back", "space": space, "patterns": ids }));
    assert_eq!(texts(&find(&served, &[("about", "Anna")])).len(), 3);
    for (body, expected) in [
        (
            json!({ "action": "correct", "space": space, "pattern": id, "text": "" }),
            400,
        ),
        (
            json!({ "action": "delete", "space": "unknown", "patterns": [] }),
            404,
        ),
        (
            json!({ "action": "delete-about", "space": space, "about": "" }),
            400,
        ),
        (json!({ "action": "unknown" }), 400),
        (
            json!({ "action": "delete", "space": space, "patterns": ["x".repeat(600_000)] }),
            413,
        ),
    ] {
        assert_eq!(post(&served, &path, "", &body).0, expected);
    }
}

#[test]
#[ignore = "needs Chromium"]
fn a_page_offers_changes_and_lists_topics() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    import(&store);
    let served = Served::start(&store, &ANY_PORT);
    let token = fs::read_to_string(store.join("http.token")).unwrap();
    let tea = find(&served, &[("query", "green tea")])["memories"][0].take();
    let correct = json!({
        "action": "correct", "space": tea["space"], "pattern": tea["pattern"], "text": "Likes oolong"
    });
    let path = format!("/change.json?token={token}");
    assert_eq!(post(&served, &path, "", &correct).0, 200);

    let page = |path: &str| open_page(folder.path(), &served, path);
    let all = page("memories?query=oolong");
    assert!(
        all.contains("Likes oolong") && all.contains(">Correct<") && all.contains(">Delete<"),
        "{all}"
    );
    let start = page("memories");
    assert!(
        start.contains("<h2>Topics</h2>") && start.contains("about=Anna"),
        "{start}"
    );
}
