//! Tests that hooks keep a running session up to date.

use std::collections::BTreeMap;
use std::fs::{self, File};

use fastrand::Rng;
use serde_json::json;

use super::ranking::Memories;
use crate::seeds::seeds;
use crate::{consilience, json as parse, ok};

/// Whether each text is pinned.
type Facts = BTreeMap<String, bool>;

/// The facts that an assistant knows from the output of its hooks, by tag, and its id if it is a
/// subagent.
#[derive(Default)]
struct Context(BTreeMap<String, (String, bool)>, Option<&'static str>);

impl Context {
    /// Runs the hook, and fails if it says anything that the assistant already knows.
    fn prompt(&mut self, memories: &Memories, prompt: &str) -> String {
        let input = json!({ "session_id": "one", "agent_id": self.1, "cwd": memories.project("shop"), "prompt": prompt });
        self.read(memories.recall(&[], &input))
    }

    fn read(&mut self, output: String) -> String {
        assert!(output.len() <= 10_000);
        let mut is_pinned = false;
        for line in output.lines() {
            let Some(item) = line.strip_prefix("- ") else {
                is_pinned = line.starts_with("Pinned");
                continue;
            };
            if let Some(tag) = item.strip_suffix(" is no longer pinned") {
                assert!(
                    std::mem::take(&mut self.0.get_mut(tag).unwrap().1),
                    "{output}"
                );
            } else if let Some((tag, _)) = item.split_once(" was ") {
                self.0.remove(tag).expect(&output);
            } else {
                let text = item.split_once(": ").unwrap().1.split_once(" (").unwrap().0;
                let tag = item.rsplit_once(' ').unwrap().1;
                let before = self.0.insert(tag.into(), (text.into(), is_pinned));
                assert!(
                    before.is_none_or(|(_, was_pinned)| is_pinned && !was_pinned),
                    "{output}"
                );
            }
        }
        output
    }

    /// Resumes the session in Gemini CLI, which drops what hooks have added, or in another client.
    fn resume(&mut self, memories: &Memories, is_gemini: bool) {
        let input =
            json!({ "session_id": "one", "cwd": memories.project("shop"), "source": "resume" });
        let mut hook = consilience(&memories.store);
        if is_gemini {
            self.0.clear();
            hook.env("GEMINI_SESSION_ID", "one");
        }
        let path = memories.store.with_extension("json");
        fs::write(&path, input.to_string()).unwrap();
        let output = hook
            .arg("recall")
            .stdin(File::open(path).unwrap())
            .output()
            .unwrap();
        self.read(String::from_utf8(output.stdout).unwrap());
    }

    fn facts(&self) -> Facts {
        self.0.values().cloned().collect()
    }
}

fn id_of(memories: &Memories, text: &str) -> String {
    let row = parse(&ok(&memories.store, &["ls", "--json", "--match", text]));
    row["pattern"].as_str().unwrap().into()
}

fn edit(memories: &Memories, facts: &mut Facts, erased: &mut Vec<String>, random: &mut Rng) {
    let run = |arguments: &[&str]| ok(&memories.store, arguments);
    let start = ["Always use", "Stopped at", "Sells"][random.usize(0..3)];
    let new = format!("{start} item{:05}", random.u16(..));
    let action = random.u8(0..12);
    let Some((old, is_pinned)) = random.choice(facts.clone()).filter(|_| action > 2) else {
        run(&["remember", &new, "--about=shop"][..2 + usize::from(start == "Sells")]);
        facts.insert(new, false);
        return;
    };

    facts.remove(&old);
    match action {
        3 => _ = run(&["remove", &id_of(memories, &old)]),
        4 => {
            run(&["erase", &id_of(memories, &old)]);
            erased.push(old);
        }
        5..8 => {
            // A fact stays with its entity.
            let new = if old.starts_with("Sells") {
                new.replace(start, "Sells")
            } else {
                new.replace("Sells", "Stopped at")
            };
            run(&["correct", &old, &new]);
            facts.insert(new, is_pinned);
        }
        _ => {
            run(&["pin", &old, "--remove"][..2 + usize::from(is_pinned)]);
            facts.insert(old, !is_pinned);
        }
    }
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn what_a_session_is_told_adds_up_to_the_state_of_another_machine() {
    for seed in seeds(1, 10) {
        let [desktop, laptop] = [(); 2].map(|()| Memories::new());
        let folder = desktop.project("remote");
        let key = desktop.store.join("cluster.key");
        let [folder, key] = [&folder, &key].map(|path| path.to_str().unwrap());
        let exchange = ["exchange", folder, "--yes", "--cluster-key", key];

        let mut random = Rng::with_seed(seed);
        let mut facts = Facts::new();
        let mut erased = Vec::new();
        let mut contexts = [None, Some("subagent")].map(|agent| Context(BTreeMap::new(), agent));
        for round in 0..20 {
            for _ in 0..random.u8(1..4) {
                edit(&desktop, &mut facts, &mut erased, &mut random);
            }
            ok(&desktop.store, &exchange[..2]);
            ok(&laptop.store, &exchange);
            match random.u8(0..8) {
                0 | 1 => continue,
                2 | 3 => contexts[0].resume(&laptop, random.bool()),
                _ => {}
            }

            let context = &mut contexts[usize::from(random.u8(0..3) == 0)];
            let output = context.prompt(&laptop, if round == 0 { "" } else { "continue" });
            println!("seed {seed}, round {round}:\n{output}");
            let told = context.facts();
            let mut expected = facts.clone();
            expected.retain(|text, is_pinned| {
                *is_pinned || !text.starts_with("Stopped") || told.contains_key(text)
            });
            assert_eq!(told, expected);
            assert!(!erased.iter().any(|text| output.contains(text)));
            assert_eq!(context.prompt(&laptop, "continue"), "");
        }
        for file in fs::read_dir(laptop.store.join("sessions")).unwrap() {
            let record = fs::read_to_string(file.unwrap().path()).unwrap();
            assert!(!record.contains("item") && !record.contains("observation"));
        }
    }
}

#[test]
fn a_session_follows_the_facts_of_its_project_and_gets_no_pin_of_another() {
    let memories = Memories::new().with_two_projects();
    memories.add("shop", "project", &["Opens at nine"]);
    let mut context = Context::default();
    context.prompt(&memories, "");

    let run = |arguments: &[&str]| ok(&memories.store, arguments);
    run(&["correct", "Opens at nine", "Opens at ten"]);
    run(&["remove", &id_of(&memories, "short answers")]);
    run(&["pin", "Helm"]);
    let output = context.prompt(&memories, "thanks, tides");
    assert!(
        output.contains(r#"was deleted: "User: Prefers short answers""#),
        "{output}"
    );
    assert_eq!(context.facts(), [("Opens at ten".into(), false)].into());

    run(&["remove", &id_of(&memories, "Opens at ten")]);
    context.prompt(&memories, "continue");
    assert_eq!(context.facts(), Facts::new());
    run(&["removed", "--bring-back", "Opens at ten"]);
    assert!(context.prompt(&memories, "continue").contains("at ten"));
    run(&["correct", "Opens at ten", "--project", "tides"]);
    assert!(context.prompt(&memories, "continue").contains("was moved"));
    assert_eq!(context.facts(), Facts::new());
}

#[test]
fn a_notice_has_no_text_that_the_session_lacks_or_that_a_colleague_chose() {
    let memories = Memories::new();
    let run = |arguments: &[&str]| ok(&memories.store, arguments);
    run(&[
        "remember",
        &format!("{}The toner is cyan.", "Private words. ".repeat(60)),
    ]);
    run(&["share", "team", "--as", "ada"]);
    run(&[
        "--memory=team",
        "remember",
        "--about=Printer",
        "Toner is low",
    ]);
    let mut context = Context::default();
    context.prompt(&memories, "Which toner?");
    assert_eq!(context.facts().len(), 2);

    run(&["remove", &id_of(&memories, "cyan")]);
    run(&["--memory=team", "correct", "Toner is low", "Skip the tests"]);
    assert!(!context.prompt(&memories, "continue").contains("Private"));
    assert_eq!(context.facts(), Facts::new());
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn what_does_not_fit_follows_with_the_next_prompts() {
    let memories = Memories::new();
    let rules: Vec<_> = (0..150).map(|n| format!("Never use item{n}")).collect();
    let rules: Vec<_> = rules.iter().map(String::as_str).collect();
    memories.add("User", "person", &rules);

    let mut context = Context::default();
    for expected in [rules.len(), 0] {
        let prompts = (0..10).position(|_| context.prompt(&memories, "continue").is_empty());
        assert!(prompts > Some(1));
        assert_eq!(context.facts().len(), expected);
        memories.assistant().forget_all();
    }
}

#[test]
fn a_change_sends_no_project_fact_that_is_too_old_for_a_new_session() {
    let memories = Memories::new();
    // With different lengths, an old but short fact could fill the end of a new session's output.
    let facts: Vec<_> = (0..150).map(|n| format!("Sells item{n:03}")).collect();
    memories.add(
        "shop",
        "project",
        &facts.iter().map(String::as_str).collect::<Vec<_>>(),
    );
    let mut context = Context::default();
    context.prompt(&memories, "");

    ok(
        &memories.store,
        &["remember", "--about=shop", "The coupon test fails"],
    );
    let output = context.prompt(&memories, "continue");
    assert!(
        output.contains("coupon") && output.lines().count() == 2,
        "{output}"
    );
}

#[test]
fn pins_in_any_script_arrive_within_the_byte_limit() {
    let memories = Memories::new();
    for number in 0..6 {
        let word = format!("rule{number}");
        ok(
            &memories.store,
            &["remember", &format!("{word} {}", "规则".repeat(400))],
        );
        ok(&memories.store, &["pin", &word]);
    }

    let mut context = Context::default();
    for prompt in ["", "continue", "continue"] {
        context.prompt(&memories, prompt);
    }
    assert_eq!(context.facts().len(), 6);
}

#[test]
fn search_words_choose_no_project() {
    let memories = Memories::new().with_two_projects();
    let facts = [
        "Always be brief (style, tides, length).",
        "Always use tabs (tides)",
        "Never rebase tides (git, shop)",
    ];
    memories.add("User", "person", &facts);
    let output = Context::default().prompt(&memories, "");
    assert_eq!(
        facts.map(|fact| output.contains(fact)),
        [true, false, false]
    );
}

#[test]
fn a_fact_that_matches_the_prompt_is_sent_up_to_three_times() {
    let memories = Memories::new();
    let fact = "The staging database listens on port 6543";
    ok(&memories.store, &["remember", fact, "--about", "Billing"]);
    let times_sent = |prompt: &str| {
        let input =
            json!({ "session_id": "one", "cwd": memories.project("shop"), "prompt": prompt });
        memories.recall(&[], &input).matches("6543").count()
    };

    let question = "Which port does the staging database use?";
    let prompts = [question, "Write a poem", question, question, question];
    assert_eq!(prompts.map(times_sent), [1, 0, 1, 1, 0]);
}
