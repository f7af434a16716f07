//! Commands find a fact by its words, in any version and any memory.

use super::World;
use crate::json;

#[test]
#[ignore = "slow, but part of .ci/run"]
fn erase_names_what_contains_its_words_and_erases_nothing_unseen() {
    let world = World::new();
    let laptop = world.laptop();
    laptop.ticket("share shop");
    laptop.ok("--memory shop remember --about Door Opens with violet-anchor");
    laptop.says(
        1,
        "erase violet-anchor --yes",
        "--memory shop erase observation-",
    );

    let fact = json(&laptop.ok("remember --json The phrase is orange-walrus"));
    let id = fact["pattern"].as_str().unwrap();
    laptop.says(1, "erase orange-walrus --yes", &format!("erase {id}"));
    laptop.says(0, "erase phrase --force", "this text stays");
    laptop.ok(&format!("correct {id} green-kettle"));
    laptop.says(
        1,
        "erase orange-walrus --yes",
        "remove --about=orange-walrus --erase",
    );
    laptop.ok("remove --about green-kettle --yes");
    laptop.says(1, "erase green-kettle --yes", &format!("erase {id}"));

    laptop.ok(&format!("erase {id}"));
    laptop.says(1, "erase orange-walrus", "no trace");
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_conflict_of_the_team_is_named_and_either_version_selects_the_fact() {
    let world = World::new();
    let [anna, bob] = world.team(["anna", "bob"]);
    anna.ok("--memory shop remember --about Checkout Retries twice");
    anna.ok("sync");
    bob.ok("sync");
    anna.ok("--memory shop correct twice hourly");
    bob.ok("--memory shop correct twice daily");
    bob.ok("sync");
    anna.ok("sync");

    for command in ["conflicts", "status"] {
        anna.says(0, command, "conflicts in the shared memory \"shop\": 1");
    }
    let fact = json(&anna.ok("search daily --json"));
    assert_eq!(
        (&fact["text"], &fact["author"]),
        (&"daily".into(), &"bob".into())
    );
    let history = anna.ok(&format!(
        "--memory shop history {}",
        fact["pattern"].as_str().unwrap()
    ));
    assert!(
        history.contains("bob") && history.contains("daily"),
        "{history}"
    );

    anna.says(
        1,
        "--memory shop copy hourly --to personal --yes",
        "conflicting version",
    );
    anna.ok("--memory shop correct hourly weekly");
    anna.says(0, "--memory shop conflicts", "no conflicts");
}
