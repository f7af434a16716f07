//! Deleting, correcting and restoring change only the facts that the user named.

use std::collections::BTreeSet;
use std::fs;
use std::io::Write;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::assistants::mcp::Random;
use crate::assistants::mcp::client::Client;
use crate::seeds::seeds;
use crate::stores::processes::open_and_refuse;
use crate::{consilience, fails, ok, run};

/// A store with a running MCP server.
struct Fixture {
    client: Client,
    store: PathBuf,
    _directory: TempDir,
}

impl Fixture {
    fn new(facts: &[(&str, &str)]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let store = directory.path().join("store");
        let client = Client::start(consilience(&store).arg("mcp"));
        let mut fixture = Self {
            client,
            store,
            _directory: directory,
        };
        for (name, fact) in facts {
            fixture.remember(name, fact);
        }
        fixture
    }

    fn remember(&mut self, name: &str, fact: &str) {
        let entity = json!({ "name": name, "entityType": "thing", "observations": [fact] });
        self.client
            .data("create_entities", &json!({ "entities": [entity] }));
    }

    fn delete_entities(&mut self, names: &[&str]) -> Value {
        self.client
            .data("delete_entities", &json!({ "entityNames": names }))
    }

    fn delete_fact(&mut self, name: &str, fact: &str) -> Value {
        let deletion = json!({ "entityName": name, "observations": [fact] });
        self.client
            .data("delete_observations", &json!({ "deletions": [deletion] }))
    }

    fn graph(&mut self) -> Value {
        self.client.data("read_graph", &json!({}))
    }

    /// Returns every fact as `name: text`, sorted.
    fn facts(&mut self) -> Vec<String> {
        let mut facts = Vec::new();
        for entity in self.graph()["entities"].as_array().unwrap() {
            let name = entity["name"].as_str().unwrap();
            for fact in entity["observations"].as_array().unwrap() {
                facts.push(format!("{name}: {}", fact.as_str().unwrap()));
            }
        }
        facts.sort();
        facts
    }

    /// Runs a command that must succeed, and returns its stderr.
    fn messages(&self, args: &[&str]) -> String {
        let output = run(&self.store, args);
        assert!(output.status.success(), "{args:?}: {output:?}");
        String::from_utf8(output.stderr).unwrap()
    }

    /// Runs a command in a terminal, types `answer`, and returns the output.
    fn in_terminal(&self, args: &str, answer: &str) -> String {
        let program = env!("CARGO_BIN_EXE_consilience");
        let command = format!("{program} --store {} {args}", self.store.display());
        let mut script = Command::new("script");
        script.args(["--quiet", "--command", &command, "/dev/null"]);
        let mut process = script
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut input = process.stdin.take().unwrap();
        writeln!(input, "{answer}").unwrap();
        String::from_utf8(process.wait_with_output().unwrap().stdout).unwrap()
    }
}

#[test]
fn a_similar_name_is_suggested_but_not_deleted() {
    let pairs = [
        ("C++", "C"),
        (".NET", "NET"),
        ("Má", "Ma"),
        ("Maße", "Masse"),
        ("A-", "A"),
    ];
    let mut fixture = Fixture::new(&pairs.map(|(name, _)| (name, "exists")));
    let before = fixture.graph();

    for (name, similar) in pairs {
        let answer = fixture.delete_entities(&[similar]);
        let message = answer["message"].as_str().unwrap();
        assert!(
            message.contains(&format!("did you mean \"{name}\"?")),
            "{message}"
        );
        assert_eq!(fixture.delete_fact(similar, "exists")["success"], false);
        let addition = json!({ "entityName": similar, "contents": ["x"], "replaces": ["exists"] });
        let answer = fixture
            .client
            .call("add_observations", &json!({ "observations": [addition] }));
        assert_eq!(answer["isError"], true, "{answer}");
        let error = fails(
            &fixture.store,
            1,
            &["remove", "--about", similar, "--yes", "--erase"],
        );
        assert!(error.contains(&format!("similar: {name}")), "{error}");
    }
    assert_eq!(fixture.graph(), before);
}

#[test]
fn reads_ignore_accents_and_separators_but_not_symbols() {
    let mut fixture = Fixture::new(&[("José-Luis", "sings"), ("C++", "compiles")]);
    let opened = fixture
        .client
        .data("open_nodes", &json!({ "names": ["jose luis", "C", "C#"] }));
    assert_eq!(opened["entities"].as_array().unwrap().len(), 1, "{opened}");
    assert_eq!(opened["entities"][0]["name"], "José-Luis");
}

#[test]
fn facts_and_relations_are_deleted_by_their_exact_words() {
    let mut fixture = Fixture::new(&[("Ben", "Knows C++"), ("Ben", "Is at -5"), ("Ben", "Naps")]);
    assert_eq!(fixture.delete_fact("Ben", "Knows C")["success"], false);
    assert_eq!(fixture.delete_fact("Ben", "Is at 5")["success"], false);
    assert_eq!(fixture.delete_fact("ben", " naps.")["success"], true);
    assert_eq!(fixture.facts(), ["Ben: Is at -5", "Ben: Knows C++"]);

    let relation = |from: &str, kind: &str, to: &str| json!({ "relations": [{ "from": from, "relationType": kind, "to": to }] });
    fixture
        .client
        .data("create_relations", &relation("Ben", "works with", "C++"));
    for (request, is_deleted) in [
        (relation("Ben", "works with", "C"), false),
        (relation("Ben", "works", "with C++"), false),
        (relation("BEN", "Works With", "c++"), true),
    ] {
        assert_eq!(
            fixture.client.data("delete_relations", &request)["success"],
            is_deleted
        );
    }
}

#[test]
#[ignore = "slow"]
fn erasing_a_name_matches_only_whole_words() {
    let cases = [
        ("Ян", "видел ЯН, вчера", "начинается в январе"),
        ("Zoë", "is Zoe\u{308}'s friend", "met Zoëlla"),
        ("Neil", "called (Neil).", "called O'Neil"),
        ("Ankara", "Ankara'da oturur", "Ankaralı"),
        ("8", "opens at 8.", "opens at 8:30 or 8.5 or -8"),
        ("राम", "राम घर गया", "रामायण पढ़ी"),
        ("علي", "قابل علي أمس", "السلام عليكم"),
        ("민수", "친구 민수", "김민수"),
    ];
    let mut fixture = Fixture::new(&[]);
    for (name, mention, unrelated) in cases {
        fixture.remember("Live", mention);
        fixture.remember("Live", unrelated);
        fixture.remember("Deleted", mention);
        fixture.remember("Deleted", unrelated);
        fixture.delete_entities(&["Deleted"]);
        let messages = fixture.messages(&["remove", "--about", name, "--yes", "--erase"]);
        // One live and one deleted fact are kept.
        assert!(
            messages.contains("only inside a word (2)"),
            "{name}: {messages}"
        );
    }

    ok(&fixture.store, &["removed", "Deleted", "--bring-back"]);
    for (_, _, unrelated) in cases {
        fixture
            .client
            .call("restore_memories", &json!({ "query": unrelated }));
    }
    let kept = cases
        .iter()
        .flat_map(|case| ["Deleted", "Live"].map(|it| format!("{it}: {}", case.2)));
    assert_eq!(BTreeSet::from_iter(fixture.facts()), kept.collect());
    assert_eq!(ok(&fixture.store, &["removed", "--json"]), "");
}

#[test]
fn a_repeated_removal_or_undo_does_not_move_on_to_a_longer_name() {
    let mut fixture = Fixture::new(&[("Anna", "sings"), ("Anna Smith", "dances")]);
    ok(&fixture.store, &["remove", "--about", "Anna", "--yes"]);
    fails(&fixture.store, 1, &["remove", "--about", "Anna", "--yes"]);
    fails(
        &fixture.store,
        1,
        &["remove", "--about", "smith", "--yes", "--erase"],
    );
    assert_eq!(fixture.facts(), ["Anna Smith: dances"]);

    ok(&fixture.store, &["remove", "--about", "smith", "--yes"]);
    ok(&fixture.store, &["removed", "Anna", "--bring-back"]);
    fails(&fixture.store, 1, &["removed", "Anna", "--bring-back"]);
    assert_eq!(fixture.facts(), ["Anna: sings"]);
}

#[test]
fn undo_restores_one_deletion() {
    let mut fixture = Fixture::new(&[
        ("Al", "plays the tuba"),
        ("Al", "smokes"),
        ("Ben", "met Al in Riga"),
        ("Ben", "owes Al money from Riga"),
        ("Health", "has a hospital appointment with Al"),
    ]);
    fixture.delete_fact("Al", "smokes");
    fixture.delete_fact("Ben", "owes Al money from Riga");
    fixture.delete_entities(&["Health"]);
    let before = fixture.graph();

    // Riga is only mentioned, and is not an entity.
    for name in ["Al", "Riga"] {
        ok(&fixture.store, &["remove", "--about", name, "--yes"]);
        let messages = fixture.messages(&["removed", name, "--bring-back"]);
        assert!(messages.contains("were not restored"), "{messages}");
        assert_eq!(fixture.graph(), before, "{name}");
    }
    for query in ["", " ", ",", "ho", "spit"] {
        let answer = fixture
            .client
            .call("restore_memories", &json!({ "query": query }));
        assert_eq!(answer["isError"], true, "{query:?}: {answer}");
    }
    fails(&fixture.store, 2, &["removed", "", "--bring-back"]);
    assert_eq!(fixture.graph(), before);
}

#[test]
fn a_correction_does_not_match_inside_a_number() {
    let facts = ["port 8080", "port 80.5", "port 80-90", "port 180"];
    let mut fixture = Fixture::new(&facts.map(|fact| ("UI", fact)));
    fails(&fixture.store, 1, &["correct", "port 80", "port 443"]);
    fails(&fixture.store, 1, &["correct", "", "port 443"]);

    fixture.remember("Web", "listens on port 80.");
    ok(&fixture.store, &["correct", "port 80", "port 443"]);
    let expected = [
        "UI: port 180",
        "UI: port 80-90",
        "UI: port 80.5",
        "UI: port 8080",
        "Web: port 443",
    ];
    assert_eq!(fixture.facts(), expected);
}

#[test]
fn a_correction_and_the_history_show_the_whole_old_text() {
    let old =
        "The shop runs on a rented server and uses PostgreSQL 14. Never restart it on a Saturday.";
    for source in ["log", "compacted log", "dump"] {
        let fixture = Fixture::new(&[("Shop", old)]);
        let mut store = fixture.store.clone();
        if source == "compacted log" {
            ok(&store, &["compact"]);
        } else if source == "dump" {
            let dump = store.with_extension("dump");
            fs::write(&dump, ok(&store, &["dump"])).unwrap();
            store.set_extension("copy");
            ok(&store, &["load", dump.to_str().unwrap()]);
        }

        let output = run(
            &store,
            &["correct", "uses PostgreSQL 14", "uses PostgreSQL 17"],
        );
        let messages = String::from_utf8(output.stderr).unwrap();
        assert!(messages.contains(old), "{source}: {messages}");
        let (_, hint) = messages.split_once(" history ").unwrap();
        let (id, _) = hint.split_once('`').unwrap();
        let history = ok(&store, &["history", id]);
        assert!(history.contains(old), "{source}: {history}");
    }
}

#[test]
fn changing_more_than_the_given_words_needs_confirmation_in_a_terminal() {
    let mut fixture = Fixture::new(&[("Ben", "likes green tea"), ("Eva", "sells tea")]);
    let output = fixture.in_terminal("correct green coffee", "n");
    assert!(
        output.contains("likes green tea") && output.contains("[y/N]"),
        "{output}"
    );
    assert_eq!(fixture.facts(), ["Ben: likes green tea", "Eva: sells tea"]);
    fixture.in_terminal("correct green 'likes tea'", "y");
    fixture.in_terminal("correct 'SELLS TEA' 'buys tea'", "n");
    assert_eq!(fixture.facts(), ["Ben: likes tea", "Eva: buys tea"]);

    fixture.delete_fact("Ben", "likes tea");
    fixture.delete_fact("Eva", "buys tea");
    let output = fixture.in_terminal("removed tea --bring-back", "n");
    assert!(
        output.contains("Ben: likes tea") && output.contains("Eva: buys tea"),
        "{output}"
    );
    assert_eq!(fixture.facts(), [] as [String; 0]);
    fixture.in_terminal("removed tea --bring-back --yes", "n");
    assert_eq!(fixture.facts(), ["Ben: likes tea", "Eva: buys tea"]);
}

#[test]
fn nothing_is_deleted_if_the_move_to_the_trash_fails() {
    let Fixture {
        client,
        store,
        _directory: directory,
    } = Fixture::new(&[("Ben", "likes tea"), ("Ben", "likes coffee")]);
    client.close();
    let holder = open_and_refuse(&store, "Forget", "Locked");

    let error = fails(&store, 11, &["remove", "--about", "Ben", "--yes"]);
    assert!(error.contains("refused"), "{error}");

    let mut client = Client::start(consilience(&store).arg("mcp"));
    let deletion = json!({ "entityName": "Ben", "observations": ["likes tea"] });
    let merge =
        json!({ "entityName": "Ben", "contents": ["likes coffee"], "replaces": ["likes tea"] });
    for (tool, arguments) in [
        ("delete_entities", json!({ "entityNames": ["Ben"] })),
        ("delete_observations", json!({ "deletions": [deletion] })),
        ("add_observations", json!({ "observations": [merge] })),
    ] {
        let answer = client.call(tool, &arguments);
        assert_eq!(answer["isError"], true, "{tool}: {answer}");
    }
    for word in ["tea", "coffee"] {
        assert!(ok(&store, &["search", word]).contains(&format!("likes {word}")));
    }
    drop((client, holder, directory));
}

/// Distinct names that a loose matcher confuses, each with another spelling of the same name.
const SIMILAR_NAMES: [&[(&str, &str)]; 12] = [
    &[("C", "c"), ("C++", "c++"), ("C#", "c#"), ("C--", "c--")],
    &[("NET", "net"), (".NET", ".net"), ("ASP.NET", "asp.net")],
    &[
        ("80", "80"),
        ("8080", "8080"),
        ("80.5", "80.5"),
        ("80-5", "80-5"),
    ],
    &[("Al", "AL"), ("Alan", "alan"), ("Al-Amin", "al-amin")],
    &[("Ma", "MA"), ("Má", "MA\u{301}"), ("Mà", "ma\u{300}")],
    &[
        ("Ян", "ЯН"),
        ("Яна", "яна"),
        ("Январь", "январь"),
        ("Йен", "и\u{306}ен"),
        ("Иен", "иен"),
    ],
    &[("Maße", "maße"), ("Masse", "masse"), ("Straße", "STRASSE")],
    &[("kır", "Kır"), ("kir", "KİR"), ("ışık", "IŞIK")],
    &[("Αρης", "ΑΡΗΣ"), ("Παρης", "παρησ")],
    &[
        ("京都", "京都"),
        ("東京都", "東京都"),
        ("パン", "ハ\u{309a}ン"),
        ("ハン", "ハン"),
    ],
    &[
        ("राम", "राम"),
        ("रामायण", "रामायण"),
        ("علي", "علي"),
        ("عليا", "عليا"),
    ],
    &[
        ("민수", "민수"),
        ("김민수", "김민수"),
        ("มา", "มา"),
        ("ม้า", "ม้า"),
        ("หมา", "หมา"),
    ],
];

/// The expected state of one entity in the property test. It has one fact of its own, and one fact
/// of the entity `Diary` mentions it.
struct Expected {
    name: &'static str,
    other_spelling: &'static str,
    fact: String,
    mention: String,
    state: State,
}

#[derive(Clone, Copy, PartialEq)]
enum State {
    Live,
    /// `delete_entities` deleted the entity and its fact.
    Deleted,
    /// `remove --about` deleted the mention too.
    Removed,
}

impl Expected {
    fn facts(&self) -> Vec<String> {
        let own = format!("{}: {}", self.name, self.fact);
        let mention = format!("Diary: {}", self.mention);
        match self.state {
            State::Live => vec![own, mention],
            State::Deleted => vec![mention],
            State::Removed => Vec::new(),
        }
    }

    /// Applies a random operation to this entity, in both the store and the model.
    fn step(&mut self, fixture: &mut Fixture, random: &mut Random, step: usize) {
        let name = [self.name, self.other_spelling][random.below(2)];
        match (self.state, random.below(5)) {
            (State::Live, 0) => {
                assert_eq!(fixture.delete_entities(&[name])["success"], true, "{name}");
                self.state = State::Deleted;
            }
            (State::Live, 1) => {
                ok(&fixture.store, &["remove", "--about", name, "--yes"]);
                self.state = State::Removed;
            }
            (State::Live, 2) => {
                self.mention = format!("saw {} on day{step}", self.name);
                ok(
                    &fixture.store,
                    &["correct", &format!("saw {name}"), &self.mention],
                );
            }
            (State::Live, 3) => {
                let old = std::mem::replace(&mut self.fact, format!("is version{step}"));
                let addition =
                    json!({ "entityName": name, "contents": [self.fact], "replaces": [old] });
                fixture
                    .client
                    .data("add_observations", &json!({ "observations": [addition] }));
            }
            // Restoring what exists and deleting what is gone must not hit a similar name.
            (State::Live, _) => {
                let answer = fixture
                    .client
                    .call("restore_memories", &json!({ "query": name }));
                assert_eq!(answer["isError"], true, "{name}: {answer}");
            }
            (_, 0) => assert_eq!(fixture.delete_entities(&[name])["success"], false, "{name}"),
            (State::Removed, 1) => {
                fails(&fixture.store, 1, &["remove", "--about", name, "--yes"]);
            }
            (_, 2) => {
                ok(&fixture.store, &["removed", name, "--bring-back"]);
                self.state = State::Live;
            }
            _ => {
                fixture
                    .client
                    .data("restore_memories", &json!({ "query": name }));
                self.state = State::Live;
            }
        }
    }
}

#[test]
#[ignore = "slow"]
fn random_changes_among_similar_names_touch_nothing_else() {
    let groups = SIMILAR_NAMES.len() as u64;
    for seed in seeds(groups, groups) {
        let names = SIMILAR_NAMES[usize::try_from(seed % groups).unwrap()];
        let mut random = Random(seed);
        let mut fixture = Fixture::new(&[]);
        let mut model = Vec::new();
        for &(name, other_spelling) in names {
            let fact = String::from("is new");
            let mention = format!("saw {name} today");
            fixture.remember(name, &fact);
            fixture.remember("Diary", &mention);
            model.push(Expected {
                name,
                other_spelling,
                fact,
                mention,
                state: State::Live,
            });
        }

        for step in 0..10 * names.len() {
            let index = random.below(model.len());
            model[index].step(&mut fixture, &mut random, step);
            let mut expected: Vec<String> = model.iter().flat_map(Expected::facts).collect();
            expected.sort();
            let name = model[index].name;
            assert_eq!(
                fixture.facts(),
                expected,
                "seed {seed}, step {step}, {name}"
            );
        }
    }
}

#[test]
fn a_plus_or_dash_between_words_separates_them() {
    let mut fixture = Fixture::new(&[
        ("Anna", "plays chess"),
        ("Team", "Anna+Bob share a desk"),
        ("Chat", "thanks Anna--great job"),
        ("Boss", "The boss of Carl"),
    ]);
    ok(
        &fixture.store,
        &["remove", "--about", "Anna", "--erase", "--yes"],
    );
    fails(&fixture.store, 1, &["correct", "The", "x"]);
    assert_eq!(fixture.facts(), ["Boss: The boss of Carl"]);
}
