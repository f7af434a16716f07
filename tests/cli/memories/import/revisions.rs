//! Tests for facts that change in place with their lines.

use super::machine::Machine;

fn import(machine: &Machine, note: &str) {
    machine.write("notes/a.md", note);
    machine.import("notes");
}

fn assert_settled(machine: &Machine) {
    let root = machine.run(&["root"]);
    machine.import("notes");
    assert_eq!(machine.run(&["root"]), root);
}

#[test]
fn a_renamed_heading_keeps_ids_and_undoes_nothing() {
    let machine = Machine::new();
    let lines = "- Kept\n- Deleted\n- Erased\n- Wrong\n- Overwritten";
    import(&machine, &format!("# A\n{lines}"));
    let id = machine.id("Kept");
    import(&machine, &format!("# B\n{lines}"));
    machine.run(&["remove", "--about", "Deleted", "--yes"]);
    machine.run(&["erase", &machine.id("Erased")]);
    machine.run(&["correct", "Wrong", "Right"]);
    machine.run(&["observe", &machine.id("Overwritten"), "--text", "New"]);

    machine.delete("notes/a.md");
    machine.write("notes/C.md", lines);
    machine.import("notes");
    assert_eq!(machine.facts(), ["B: New", "B: Right", "C: Kept"]);
    assert_eq!(machine.entities(), ["B: note", "C: note"]);
    assert_settled(&machine);

    // A revised fact still goes and returns with its line.
    for (note, count) in [("", 2), (lines, 3)] {
        machine.write("notes/C.md", note);
        machine.import("notes");
        assert_eq!(machine.facts().len(), count);
    }
    assert_eq!(machine.id("Kept"), id);
}

#[test]
fn a_reworded_lead_in_keeps_ids_and_undoes_no_erasure() {
    let machine = Machine::new();
    import(&machine, "Never:\n- Push\n- Private");
    let id = machine.id("Push");
    machine.run(&["erase", &machine.id("Private")]);
    import(&machine, "Do not:\n- Push\n- Private");
    assert_eq!(machine.facts(), ["a: Do not: Push"]);
    assert_eq!(machine.id("Push"), id);
    assert_settled(&machine);
}

#[test]
fn a_deleted_introduction_governs_its_items_and_an_erased_one_withholds_them() {
    let machine = Machine::new();
    // With the rules, each line is a fact, as it was in earlier versions.
    let note = "Never:\n***\n- Push\n\nFor the divorce:\n***\n- Call Ben";
    import(&machine, note);
    machine.run(&["remove", "--about", "Never", "--yes"]);
    machine.run(&["erase", &machine.id("divorce")]);

    machine.write("notes/a.md", format!("# B\n{}", note.replace("***\n", "")));
    assert!(machine.import("notes").contains("was erased: B: Call Ben"));
    assert_eq!(machine.facts(), ["B: Never: Push"]);
}

#[test]
fn only_a_similar_line_continues_a_pinned_fact() {
    let machine = Machine::new();
    let note =
        |first, second| format!("Never do any of these things at work:\n- {first}\n- {second}");
    import(&machine, &note("Deploy on a Friday", "Eat soup at noon"));
    machine.run(&["pin", "Friday", "--yes"]);
    let id = machine.id("Friday");

    import(&machine, &note("Deploy on a Monday", "Eat rice at noon"));
    assert_eq!(machine.id("Monday"), id);
    assert!(machine.run(&["removed"]).contains("soup"));
    import(&machine, &note("Sing loudly", "Eat rice at noon"));
    assert_ne!(machine.id("loudly"), id);
    assert!(machine.run(&["removed"]).contains("Monday"));
}

#[test]
fn a_pinned_fact_is_not_revised_to_an_erased_item() {
    let machine = Machine::new();
    import(
        &machine,
        "- Kept\n- Deploy on a Monday\n\nNever:\n- Deploy on a Friday",
    );
    machine.run(&["erase", &machine.id("Monday")]);
    machine.run(&["pin", "Friday", "--yes"]);

    import(&machine, "- Kept\n\nNever:\n- Deploy on a Monday");
    assert_eq!(machine.facts(), ["a: Kept"]);
}

#[test]
fn an_item_gains_its_governing_line_for_all_copies_unless_it_was_deleted() {
    let [laptop, desktop] = [(); 2].map(|()| Machine::new());
    for machine in [&laptop, &desktop] {
        // Earlier versions made these facts of the note below.
        import(machine, "- Reset the database\n- Push");
        machine.write("notes/a.md", "Never:\n- Reset the database\n- Push");
    }
    laptop.sync(&desktop);
    let id = laptop.id("Reset");
    laptop.run(&["erase", &laptop.id("Push")]);

    for machine in [&laptop, &desktop] {
        machine.import("notes");
        assert!(matches!(&machine.facts()[..], [only] if only.contains("Never")));
        assert_eq!(machine.id("Reset"), id);
        laptop.sync(&desktop);
    }
    assert_settled(&laptop);
    assert_settled(&desktop);
}

#[test]
fn a_fact_of_two_copies_is_renamed_once_neither_has_the_old_heading() {
    let [laptop, desktop] = [(); 2].map(|()| Machine::new());
    import(&laptop, "# A\nSings");
    import(&desktop, "# A\nSings");
    laptop.sync(&desktop);
    let id = laptop.id("Sings");

    import(&laptop, "# B\nSings");
    assert_eq!(laptop.facts(), ["A: Sings", "B: Sings"]);
    import(&desktop, "# B\nSings");
    laptop.sync(&desktop);
    laptop.import("notes");
    assert_eq!(laptop.id("Sings"), id);
    assert_eq!(laptop.entities(), ["B: note"]);
    assert_settled(&laptop);
}

#[test]
fn a_concurrent_rename_does_not_outlast_a_deletion() {
    let [laptop, desktop] = [(); 2].map(|()| Machine::new());
    import(&laptop, "# A\nSings");
    laptop.sync(&desktop);
    desktop.run(&["remove", "--about", "Sings", "--yes"]);
    import(&laptop, "# B\nSings");
    laptop.sync(&desktop);
    laptop.import("notes");
    assert_eq!(laptop.facts(), [] as [String; 0]);
    assert_settled(&laptop);
}

#[test]
fn only_an_erasure_keeps_an_item_from_another_lead_in() {
    let machine = Machine::new();
    let import = |project: &str, note: &str| {
        machine.write(&format!("{project}/.claude/memory/a.md"), note);
        machine.import(&format!("{project}/.claude/memory"));
    };
    import("pa", "- Use npm\n- Push\n- Private\n\nAlways:\n- Lint");
    machine.run(&["correct", "Use npm", "Use yarn"]);
    machine.run(&["remove", "--about", "Push", "--yes"]);
    machine.run(&["remove", "--about", "Lint", "--yes"]);
    machine.run(&["erase", &machine.id("Private")]);
    import("pa", "Never:\n- Lint\n- Push");
    import("pb", "Never:\n- Use npm\n- Push\n- Private");
    assert_eq!(
        machine.facts(),
        [
            "pa: a: Never: Lint",
            "pa: a: Use yarn",
            "pb: a: Never: Push",
            "pb: a: Never: Use npm"
        ]
    );
}

#[test]
fn a_file_of_another_project_or_with_mostly_other_lines_is_no_move() {
    for (file, note) in [
        ("CLAUDE.md", "Test"),
        (".claude/memory/a.md", "Test"),
        ("a.md", "# B\n- Test\n- Lint\n- Push"),
    ] {
        let machine = Machine::new();
        machine.write(&format!("pa/{file}"), "Test");
        machine.import(&format!("pa/{file}"));
        let fact = machine.facts().remove(0);
        std::fs::remove_dir_all(machine.path("pa")).unwrap();
        machine.write(&format!("pb/{file}"), note);
        machine.import(&format!("pb/{file}"));
        assert!(machine.facts().contains(&fact), "{file}");
    }
}

#[test]
fn an_erased_introduction_does_not_return_abridged() {
    let machine = Machine::new();
    let filler = "very ".repeat(11);
    let line = format!("If {filler}sad, never mention the divorce to {filler}{filler}old:");
    import(&machine, &format!("Kept\n\n{line}"));
    machine.run(&["erase", &machine.id("divorce")]);
    import(
        &machine,
        &format!("Kept\n\n**A {filler}long title**\n\n{line}\n- Friends"),
    );
    assert_eq!(machine.facts(), ["a: Kept"]);
}

#[test]
fn a_line_stays_erased_when_the_rest_of_its_note_changes() {
    for (other, items) in [("", ""), ("", "- Keep all logs"), ("Met Carl", "")] {
        let machine = Machine::new();
        machine.write(
            "a.md",
            format!("# Ops\n\n{other}\n\nBecause of the lawsuit:"),
        );
        machine.import("a.md");
        machine.run(&["erase", &machine.id("lawsuit")]);

        machine.write(
            "a.md",
            format!("# Legal\n\nBecause of the lawsuit:\n{items}"),
        );
        machine.import("a.md");
        assert_eq!(machine.facts(), [""; 0]);
    }
}

#[test]
fn a_deleted_line_that_recurs_in_a_daily_note_retracts_no_earlier_day() {
    let machine = Machine::new();
    machine.write("today.md", "# Monday\n- Standup at nine\n- Bought apples");
    machine.import("today.md");
    machine.run(&["remove", &machine.id("Standup")]);

    machine.write("today.md", "# Tuesday\n- Standup at nine\n- Fixed the bike");
    machine.import("today.md");
    assert!(machine.facts().contains(&"Monday: Bought apples".into()));
}
