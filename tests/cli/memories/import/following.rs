//! Following the notes that Claude Code keeps.

use serde_json::json;

use super::machine::Machine;

fn directory(machine: &Machine, project: &str) -> String {
    let path = machine.path(project).display().to_string();
    format!(
        ".claude/projects/{}",
        path.replace(|c: char| !c.is_ascii_alphanumeric(), "-")
    )
}

/// Writes a note that is named after its kind, and returns its path.
fn note(machine: &Machine, project: &str, kind: &str, text: &str) -> String {
    let directory = directory(machine, project);
    let file = format!("{directory}/memory/{kind}.md");
    machine.write(
        &file,
        format!("---\nmetadata:\n  type: {kind}\n  modified: 2026-03-18\n---\n{text}"),
    );
    machine.write(
        &format!("{directory}/memory/MEMORY.md"),
        format!("- [Link]({kind}.md)"),
    );
    file
}

#[test]
fn an_erased_fact_does_not_return_as_an_introduction_in_another_note() {
    let machine = Machine::new();
    machine.clone_as("shop", "shop");
    let line = "Because of the lawsuit:";
    machine.import(&note(&machine, "shop", "feedback", line));
    machine.run(&["erase", &machine.id("lawsuit")]);

    let list = format!("Deploys on Tuesdays\n\n{line}\n- Keep all logs");
    machine.import(&note(&machine, "shop", "project", &list));
    let facts = machine.facts().concat();
    assert!(
        facts.contains("Tuesdays") && !facts.contains("lawsuit"),
        "{facts}"
    );
}

#[test]
fn another_machine_starts_each_project_with_its_own_notes() {
    let [laptop, desktop] = [(); 2].map(|()| Machine::new());
    // Two projects have the same name, and only a transcript tells where the third one was.
    let projects = [
        ("a/api", "first"),
        ("b/api", "second"),
        ("tide-log", "tide-log"),
    ];
    for (path, remote) in projects {
        note(&laptop, path, "feedback", &format!("Rule of {remote}"));
        desktop.clone_as(&format!("src/{remote}"), remote);
    }
    for (path, remote) in &projects[..2] {
        laptop.clone_as(path, remote);
    }
    let transcript = json!({ "cwd": laptop.path("tide-log/src") }).to_string();
    laptop.write(
        &(directory(&laptop, "tide-log") + "/session.jsonl"),
        transcript,
    );
    note(
        &laptop,
        "a/api",
        "user",
        "Is new to Rust\n\nDB_PASS=swordfish",
    );

    assert!(laptop.run(&["setup", "--yes"]).contains("setup --follow"));
    laptop.run(&["mcp"]);
    assert_eq!(laptop.facts(), [] as [String; 0]);
    laptop.run(&["setup", "--yes", "--follow"]);
    assert_eq!(laptop.facts().len(), 4);
    laptop.sync(&desktop);

    for (_, name) in projects {
        desktop.add_worktree(&format!("src/{name}"), "elsewhere");
        for path in [&format!("src/{name}"), "elsewhere"] {
            let start = desktop.start_in(path);
            assert!(
                start.contains(&format!("Rule of {name} (2026-03-18)")),
                "{start}"
            );
            assert!(
                start.matches("Rule of").count() == 1 && start.contains("Rust"),
                "{start}"
            );
        }
    }
}

#[test]
fn edits_and_deletions_follow_and_an_erased_fact_stays_erased() {
    let machine = Machine::new();
    machine.clone_as("shop", "shop");
    let file = note(&machine, "shop", "project", "- Oslo\n- Private\n- Kept");
    machine.run(&["setup", "--yes", "--follow"]);
    assert!(
        machine
            .run(&["erase", &machine.id("Private")])
            .contains(&file)
    );

    machine.delete(&file);
    let file = note(&machine, "shop", "reference", "- Bergen\n- Private\n- Kept");
    machine.run(&["mcp"]);
    assert_eq!(
        machine.facts(),
        ["shop: reference: Bergen", "shop: reference: Kept"]
    );

    machine.delete(&file);
    machine.run(&["mcp"]);
    machine.run(&["setup", "--undo"]);
    note(&machine, "shop", "project", "After the undo");
    machine.run(&["mcp"]);
    assert_eq!(machine.facts(), [] as [String; 0]);
}

#[test]
fn an_erased_fact_stays_erased_when_its_project_moves() {
    let machine = Machine::new();
    note(&machine, "shop", "project", "- Private\n- Kept");
    machine.run(&["setup", "--yes", "--follow"]);
    machine.run(&["erase", &machine.id("Private")]);

    std::fs::remove_dir_all(machine.path(&directory(&machine, "shop")).join("memory")).unwrap();
    note(&machine, "acme-shop", "project", "- Private\n- Kept");
    machine.run(&["mcp"]);
    assert_eq!(machine.facts(), ["acme-shop: project: Kept"]);
}

#[test]
fn a_retracted_fact_is_restored_to_its_own_project() {
    let machine = Machine::new();
    machine.clone_as("a/api", "first");
    machine.clone_as("b/api", "second");
    for text in ["Has a cache\n\nHas auditors", "Has a cache"] {
        machine.import(&note(&machine, "a/api", "project", text));
    }
    machine.run(&["removed", "auditors", "--bring-back", "--yes"]);
    let is_shown = |project| machine.start_in(project).contains("auditors");
    assert_eq!(["a/api", "b/api"].map(is_shown), [true, false]);
}

#[test]
fn an_unchanged_note_is_retracted_when_a_deletion_arrives() {
    let [laptop, desktop] = [(); 2].map(|()| Machine::new());
    for machine in [&laptop, &desktop] {
        note(machine, "shop", "user", "Private");
        machine.run(&["setup", "--yes", "--follow"]);
    }
    laptop.run(&["remove", "--about", "Private", "--yes"]);
    laptop.sync(&desktop);
    desktop.run(&["mcp"]);
    assert_eq!(desktop.facts(), [] as [String; 0]);
}

#[test]
fn an_unmounted_directory_neither_deletes_facts_nor_undoes_an_unrecorded_erasure() {
    let machine = Machine::new();
    let file = note(&machine, "shop", "project", "- Private\n- Kept");
    machine.run(&["setup", "--yes", "--follow"]);
    // Like earlier versions, the library retires nothing.
    let id = machine.id("Private");
    machine
        .memory()
        .space()
        .erase([id], std::time::Duration::ZERO)
        .unwrap();

    machine.delete(&file);
    machine.delete(&file.replace("project.md", "MEMORY.md"));
    for _ in 0..2 {
        machine.run(&["mcp"]);
        assert_eq!(machine.facts(), ["shop: project: Kept"]);
        note(&machine, "shop", "project", "- Private\n- Kept");
    }
}
