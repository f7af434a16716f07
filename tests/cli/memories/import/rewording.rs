//! Tests that a corrected statement stays away, whatever its wording and its source.

use super::machine::Machine;

fn is_refused(machine: &Machine, text: &str) -> bool {
    let output = machine.exits(1, &["remember", text]);
    output.contains("was corrected to") && !output.contains("add_observations")
}

#[test]
fn earlier_statements_stay_away_after_further_corrections_and_merges() {
    let machine = Machine::new();
    for text in [
        "Lives in Berlin (city, home)",
        "Lives in Lima",
        "Lives in Bern",
    ] {
        machine.run(&["remember", text]);
    }
    for [old, new] in [
        ["Berlin", "Lives in Rome"],
        ["Rome", "Lives in Oslo"],
        ["Oslo", "Lives in Lima"],
        ["Lima", "Lives in Bern"],
    ] {
        machine.run(&["correct", old, new]);
        assert!(is_refused(&machine, "lives in Berlin."));
        assert!(is_refused(
            &machine,
            &format!("Lives in {old} (town, address)")
        ));
    }
    assert!(is_refused(&machine, "Lives in Rome"));
    assert_eq!(machine.facts(), ["User: Lives in Bern"]);

    machine.run(&["correct", "Bern", "Lives in Rome"]);
    machine.run(&["remember", "Lives in Rome (town, address)"]);
    machine.run(&["remove", "--about", "User", "--yes"]);
    machine.run(&["remember", "lives in Berlin."]);
}

#[test]
fn a_fact_that_only_looks_outdated_is_named_and_can_be_restored() {
    let machine = Machine::new();
    let [walnuts, almonds] =
        ["walnuts, pecans", "almonds, cashews"].map(|nuts| format!("Allergic to nuts ({nuts})"));
    machine.run(&["remember", &walnuts]);
    machine.run(&["remember", &almonds]);
    assert_eq!(machine.facts().len(), 2);

    let output = machine.run(&["correct", &walnuts, "Eats walnuts"]);
    assert!(
        output.contains(&format!("\"{almonds}\" was deleted too")),
        "{output}"
    );
    assert_eq!(machine.facts(), ["User: Eats walnuts"]);
    machine.run(&["removed", &almonds, "--bring-back"]);
    machine.run(&["remember", &almonds]);
    machine.run(&["correct", "Eats walnuts", &walnuts]);
    assert_eq!(machine.facts().len(), 2);
}

#[test]
fn corrections_outlast_a_renamed_and_reworded_note() {
    let machine = Machine::new();
    let note = |title: &str, home: &str| {
        let lines = format!("# {title}\n- {home}\n- Has a cat\n- Has a dog\n- Sings\n- Dances\n");
        machine.write("notes/anna.md", lines);
        machine.import("notes");
    };
    note("Anna", "Lives in Berlin (city, home)");
    machine.run(&["correct", "Berlin", "Lives in Rome"]);
    machine.run(&["correct", "Has a cat", "Has a dog"]);

    note("Anna Berg", "lives in Berlin.");
    let expected = [
        "Anna Berg: Dances",
        "Anna Berg: Has a dog",
        "Anna Berg: Sings",
        "Anna: Lives in Rome",
    ];
    assert_eq!(machine.facts(), expected);
}

#[test]
fn a_correction_of_only_the_list_stays_and_another_list_is_a_new_fact() {
    let machine = Machine::new();
    machine.run(&["remember", "Office days (Mon, Tue)"]);
    machine.run(&["correct", "Mon Tue", "Office days (Wed, Thu)"]);
    machine.run(&["correct", "Wed Thu", "Office days (Thu, Fri)"]);
    assert!(is_refused(&machine, "office days (Mon, Tue)."));
    assert!(is_refused(&machine, "Office days (Wed, Thu)"));
    machine.run(&["remember", "Office days (summer, winter)"]);
}

#[test]
fn a_renamed_note_is_recognized_by_its_only_line_in_other_words() {
    let machine = Machine::new();
    machine.write("notes/a.md", "- Lives in Köln (city, home)");
    machine.import("notes");
    machine.run(&["correct", "Köln", "Lives in Bonn"]);
    machine.delete("notes/a.md");
    machine.write("notes/b.md", "- Lives in Köln (town, home).");
    assert!(machine.import("notes").contains("without the parentheses"));
    assert_eq!(machine.facts(), ["a: Lives in Bonn"]);
}
