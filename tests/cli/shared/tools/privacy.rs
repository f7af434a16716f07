//! Tests of the facts that stay personal in a bound directory.

use serde_json::{Value, json};

use super::writing::{assistant_in, run_in};
use super::{bound_directory, checked, dump, in_memory, refusal, remember};
use crate::shared::team::Team;

/// The arguments of `create_entities`, from names, types and facts.
fn entities(entities: &[(&str, &str, &str)]) -> Value {
    let entities = entities.iter().map(
        |(name, kind, fact)| json!({ "name": name, "entityType": kind, "observations": [fact] }),
    );
    json!({ "entities": entities.collect::<Value>() })
}

/// The arguments of `add_observations`, from names and facts.
fn additions(additions: &[(&str, &str)]) -> Value {
    let additions = additions
        .iter()
        .map(|(name, fact)| json!({ "entityName": name, "contents": [fact] }));
    json!({ "observations": additions.collect::<Value>() })
}

fn relation(from: &str, kind: &str, to: &str) -> Value {
    json!({ "from": from, "to": to, "relationType": kind })
}

fn assert_stayed_personal(result: &Value, name: &str) {
    let notice = result["notice"].as_str().unwrap_or_default();
    assert!(
        notice.contains(name) && notice.contains("only in the memory \"personal\""),
        "{name}: {result}"
    );
}

#[test]
#[ignore = "slow"]
fn every_tool_keeps_the_user_and_new_people_personal_and_says_so() {
    let team = Team::new();
    let mut client = assistant_in(&bound_directory(&team), &team);
    let private = [
        ("User", "thing"),
        ("default_user", "thing"),
        ("Developer", "thing"),
        ("me", "thing"),
        ("The user", "thing"),
        ("Anna", "thing"),
        ("user_preferences", "thing"),
        ("Editor", "preference"),
        ("Style", "project feedback"),
        ("User profile", "thing"),
        ("Anna’s health", "thing"),
        ("User (Anna)", "thing"),
        ("Carol", "Person"),
        ("Dave", "team member"),
        ("I", "thing"),
        ("UserGoals", "thing"),
        ("current_user", "thing"),
        ("My health", "thing"),
        ("Erin", "FamilyMember"),
        ("Frank", "co-worker"),
        ("Grace", "cardiologist"),
        ("Heidi", ""),
    ];
    for (name, kind) in private {
        let relations = [
            relation(name, "PRIVATE", "Shop"),
            relation("Shop", "PRIVATE", name),
        ];
        for (tool, arguments) in [
            ("create_entities", entities(&[(name, kind, "PRIVATE one")])),
            ("create_entities", entities(&[(name, "", "PRIVATE two")])),
            ("add_observations", additions(&[(name, "PRIVATE three")])),
            ("create_relations", json!({ "relations": relations })),
        ] {
            let result = checked(&mut client, tool, &arguments);
            assert_stayed_personal(&result, name);
            assert_eq!(result["memory"], Value::Null, "{result}");
        }
    }

    let read = |memory| json!({ "memory": memory });
    let shared = client.data("read_graph", &read("team"));
    assert_eq!(shared["entities"], json!([]));
    assert_eq!(shared["relations"], json!([]));
    let personal = client.data("read_graph", &read("personal")).to_string();
    assert_eq!(personal.matches("PRIVATE").count(), 5 * private.len());
}

#[test]
#[ignore = "slow"]
fn the_other_items_of_a_call_go_to_the_bound_memory() {
    let team = Team::new();
    let mut client = assistant_in(&bound_directory(&team), &team);
    let named = entities(&[
        ("Bob", "person", "Is named"),
        ("User", "", "Is named"),
        ("User service", "", "Is named"),
        ("Support", "", "Is named"),
    ]);
    let result = checked(&mut client, "create_entities", &in_memory("team", named));
    assert!(!result.to_string().contains("stay personal"), "{result}");

    let created = entities(&[
        ("Erin", "", "PRIVATE before her type is known"),
        ("Erin", "person", "PRIVATE"),
        ("User service", "service", "Has a cache"),
        ("Carol", "person", "PRIVATE"),
        ("bob", "person", "Reviews the code"),
        ("Support", "contact form", "Sends mail"),
    ]);
    let added = additions(&[("Carol", "PRIVATE too"), ("Bob", "Is on call")]);
    let relations = [
        relation("Carol", "PRIVATE", "Support"),
        relation("Bob", "maintains", "Support"),
    ];
    for (tool, arguments) in [
        ("create_entities", created),
        ("add_observations", added),
        ("create_relations", json!({ "relations": relations })),
    ] {
        let result = checked(&mut client, tool, &arguments);
        assert_stayed_personal(&result, "Carol");
        assert_eq!(result["memory"], "team", "{result}");
        assert_eq!(result["warnings"], Value::Null, "{result}");
    }

    let shared = dump(&team.anna, "team");
    for text in ["User", "cache", "Reviews", "mail", "on call", "maintains"] {
        assert!(shared.contains(text), "{text}: {shared}");
    }
    assert!(!shared.contains("PRIVATE") && !shared.contains("Carol"));
    assert!(!dump(&team.anna, "personal").contains("Bob"));
}

#[test]
fn a_fact_about_the_user_stays_personal_if_only_the_team_has_the_entity() {
    let team = Team::new();
    let mut client = assistant_in(&bound_directory(&team), &team);
    let known = entities(&[
        ("Anna", "COLLEAGUE", "Leads"),
        ("Anna Berg", "person", "Leads"),
    ]);
    client.data("create_entities", &in_memory("team", known));

    for name in ["ÁNNA", "Anna Berg"] {
        let result = checked(
            &mut client,
            "add_observations",
            &additions(&[(name, "PRIVATE")]),
        );
        assert_stayed_personal(&result, name);
    }
    let personal = dump(&team.anna, "personal");
    assert!(personal.contains("PRIVATE") && !personal.contains("COLLEAGUE"));
    assert!(!dump(&team.anna, "team").contains("PRIVATE"));
}

#[test]
fn a_person_stays_personal_if_the_team_has_a_project_of_that_name() {
    let team = Team::new();
    let mut client = assistant_in(&bound_directory(&team), &team);
    let project = entities(&[("Phoenix", "project", "Ships in May")]);
    client.data("create_entities", &in_memory("team", project));

    let person = entities(&[("Phoenix", "person", "PRIVATE")]);
    assert_stayed_personal(&checked(&mut client, "create_entities", &person), "Phoenix");
    assert!(!dump(&team.anna, "team").contains("PRIVATE"));
}

#[test]
#[ignore = "slow"]
fn a_call_for_two_memories_changes_neither_if_one_item_is_invalid() {
    let team = Team::new();
    remember(&team.anna, "personal", "User", "Likes tea");
    remember(&team.anna, "team", "Shop", "Sells tea");
    let mut client = assistant_in(&bound_directory(&team), &team);
    let dumps = || ["personal", "team"].map(|name| dump(&team.anna, name));
    let before = dumps();

    for [valid, invalid] in [["User", "Shop"], ["Shop", "User"]] {
        let relations = [relation(valid, "has", "Tea"), relation(invalid, "has", "")];
        for (tool, arguments) in [
            (
                "create_entities",
                entities(&[(valid, "", "New"), (invalid, "", "")]),
            ),
            (
                "add_observations",
                additions(&[(valid, "New"), (invalid, "")]),
            ),
            ("create_relations", json!({ "relations": relations })),
        ] {
            let message = refusal(&mut client, tool, &arguments);
            assert!(message.contains("is empty"), "{message}");
        }
    }
    assert_eq!(dumps(), before);
}

#[test]
#[ignore = "slow"]
fn remember_keeps_the_user_and_new_people_personal_and_says_so() {
    let team = Team::new();
    let directory = bound_directory(&team);
    for about in [
        &[][..],
        &["--about", "me"],
        &["--about", "Anna"],
        &["--about", "User preferences"],
        &["--about", "Carol", "--type", "person"],
        &["--about", "carol"],
        &["--about", "Dave"],
    ] {
        let output = run_in(
            &directory,
            &team,
            &[&["remember", "PRIVATE"], about].concat(),
        );
        let message = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{message}");
        assert!(
            message.contains("stay in your personal memory"),
            "{message}"
        );
    }
    assert!(dump(&team.anna, "personal").contains("Carol"));
    assert!(!dump(&team.anna, "team").contains("PRIVATE"));
}

#[test]
fn only_the_project_and_what_the_team_has_are_shared_by_default() {
    let team = Team::new();
    let directory = bound_directory(&team);
    remember(&team.anna, "team", "Checkout", "Retries twice");
    let mut client = assistant_in(&directory, &team);
    let created = entities(&[
        ("The Shop repo", "", "SHARED by directory"),
        ("Team", "", "SHARED by memory"),
        ("checkout", "", "SHARED by entity"),
        ("Carol", "", "PRIVATE"),
    ]);
    assert_stayed_personal(&checked(&mut client, "create_entities", &created), "Carol");

    let shared = client.data("read_graph", &json!({ "memory": "team" }));
    assert_eq!(shared.to_string().matches("SHARED").count(), 3, "{shared}");
    assert!(!dump(&team.anna, "team").contains("Carol"));
}

#[test]
fn a_colleague_who_omits_the_memory_is_not_told_to_copy_a_key() {
    let team = Team::new();
    let folder = tempfile::tempdir().unwrap();
    let exchange = ["exchange", folder.path().to_str().unwrap()];
    remember(&team.anna, "personal", "User", "PRIVATE");
    crate::ok(&team.anna, &exchange);

    let message = crate::fails(&team.bob, 14, &exchange);
    assert!(
        message.contains("--memory NAME") && message.contains("never exchange keys"),
        "{message}"
    );
}
