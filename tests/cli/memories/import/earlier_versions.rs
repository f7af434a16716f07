//! Tests for importing files that an earlier version has imported, without recording their paths.

use super::machine::Machine;

#[test]
fn facts_that_are_still_in_their_file_are_followed_from_then_on() {
    let machine = Machine::new();
    machine.state(
        "import of notes",
        "Anna",
        &["Likes tea", "Owns a bike", "Sings"],
    );
    let before = machine.episodes("bike");
    machine.write("notes/Anna.md", "- Likes tea\n- Owns a bike");
    let printed = machine.import("notes");
    assert!(printed.contains("another file: Anna: Sings"), "{printed}");
    let after = machine.episodes("bike");
    assert_eq!(after[0].split('/').nth(1), before[0].split('/').nth(1));

    machine.write("notes/Anna.md", "- Likes tea");
    assert!(!machine.import("notes").contains("Sings"));
    assert_eq!(machine.facts(), ["Anna: Likes tea", "Anna: Sings"]);
}

#[test]
fn facts_from_another_file_or_machine_are_not_taken_over() {
    let [renamed, elsewhere, remote] = [(); 3].map(|()| Machine::new());
    renamed.state("import of diary", "Anna", &["Likes tea"]);
    remote.state("import of notes", "Anna", &["Likes tea"]);
    remote.sync(&elsewhere);

    for machine in [renamed, elsewhere] {
        for content in ["Likes tea", ""] {
            machine.write("notes/Anna.md", content);
            machine.import("notes");
        }
        assert_eq!(machine.facts(), ["Anna: Likes tea"]);
    }
}

#[test]
fn facts_under_a_generic_title_move_to_their_project() {
    let machine = Machine::new();
    machine.state(
        "import of CLAUDE.md",
        "CLAUDE.md: Git",
        &["Rebase", "Sign commits"],
    );
    machine.state("import of CLAUDE.md", "CLAUDE.md: Git", &["Merge"]);
    machine.write(
        "bakery/CLAUDE.md",
        "# CLAUDE.md\n## Git\n- Rebase\n- Sign commits",
    );
    machine.write(
        "tides/CLAUDE.md",
        "# CLAUDE.md\n## Git\n- Merge\n- Sign commits",
    );

    // The first import of "Sign commits" was from the other project.
    assert!(machine.import("tides/CLAUDE.md").contains("(moved "));
    let tides = ["tides: Git: Merge", "tides: Git: Sign commits"];
    let old = ["CLAUDE.md: Git: Rebase", "CLAUDE.md: Git: Sign commits"];
    assert_eq!(machine.facts(), [old, tides].concat());

    machine.import("bakery/CLAUDE.md");
    let bakery = ["bakery: Git: Rebase", "bakery: Git: Sign commits"];
    assert_eq!(machine.facts(), [bakery, tides].concat());
    assert_eq!(
        machine.entities(),
        ["bakery: Git: project note", "tides: Git: project note"]
    );
}

#[test]
fn deletions_and_corrections_under_a_generic_title_still_apply() {
    let machine = Machine::new();
    let facts = ["Rebase", "Sign commits", "Squash"];
    machine.state("import of CLAUDE.md", "CLAUDE.md: Git", &facts);
    machine.run(&["remove", "--about", "Squash", "--yes"]);
    machine.run(&["correct", "Rebase", "Merge"]);
    let note = format!("# CLAUDE.md\n## Git\n- {}", facts.join("\n- "));
    machine.write("bakery/CLAUDE.md", note);

    for _ in 0..2 {
        machine.import("bakery/CLAUDE.md");
        assert_eq!(
            machine.facts(),
            ["CLAUDE.md: Git: Merge", "bakery: Git: Sign commits"]
        );
    }
}

#[test]
fn user_instructions_become_preferences_once_no_project_rules_are_among_them() {
    let machine = Machine::new();
    for (file, fact) in [
        (".claude/CLAUDE.md", "Be brief"),
        ("tides/CLAUDE.md", "Merge"),
    ] {
        machine.state("import of CLAUDE.md", "CLAUDE", &[fact]);
        machine.write(file, fact);
    }
    machine.import(".claude/CLAUDE.md");
    assert_eq!(machine.entities(), ["CLAUDE: note"]);

    machine.import("tides/CLAUDE.md");
    machine.import(".claude/CLAUDE.md");
    assert_eq!(
        machine.entities(),
        ["CLAUDE: preferences", "tides: project note"]
    );
}
