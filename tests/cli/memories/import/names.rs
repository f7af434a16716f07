//! Tests for the names and types of the entities in imported notes.

use super::machine::Machine;

const RULES: &str = "# CLAUDE.md\nIntro\n## Git\nRebase";

/// Imports one file on a machine whose home directory and `code/tides` are repositories.
fn entities_of(file: &str, content: &str) -> Vec<String> {
    let machine = Machine::new();
    machine.write(".git/HEAD", "");
    machine.write("code/tides/.git/HEAD", "");
    machine.write(file, content);
    machine.import(file);
    machine.entities()
}

#[test]
fn a_generic_title_is_replaced_by_the_project() {
    for (file, project) in [
        ("code/bakery/CLAUDE.md", "bakery"),
        ("code/bakery/.claude/CLAUDE.md", "bakery"),
        ("code/tides/AGENTS.md", "tides"),
        ("code/tides/.github/copilot-instructions.md", "tides"),
        ("code/tides/apps/web/CLAUDE.md", "tides: apps/web"),
    ] {
        let expected = [": Git", ""].map(|heading| format!("{project}{heading}: project note"));
        assert_eq!(entities_of(file, RULES), expected, "{file}");
    }

    for content in [
        "## Git\nRebase",
        "# Git\nRebase",
        "# Repository Guidelines\n## Git\nRebase",
    ] {
        let entities = entities_of("code/tides/AGENTS.md", content);
        assert_eq!(entities, ["tides: Git: project note"], "{content}");
    }
}

#[test]
fn other_titles_stay() {
    let entities = entities_of("code/tides/CLAUDE.md", "Intro\n# Shop\n## Git\nRebase");
    assert_eq!(entities, ["Shop: Git: note", "tides: project note"]);
    assert_eq!(
        entities_of("people/Claude.md", "Is French"),
        ["Claude: note"]
    );
    assert_eq!(entities_of("topics/Memory.md", "Fades"), ["Memory: note"]);
}

#[test]
fn user_level_instructions_keep_their_names_and_are_preferences() {
    for file in [
        ".claude/CLAUDE.md",
        ".codex/AGENTS.md",
        ".claude/rules/git.md",
        "CLAUDE.md",
    ] {
        let expected = ["CLAUDE.md: Git: preferences", "CLAUDE.md: preferences"];
        assert_eq!(entities_of(file, RULES), expected, "{file}");
    }
}

#[cfg(unix)]
#[test]
fn the_memory_that_claude_code_keeps_for_a_project_is_named_after_it() {
    let machine = Machine::new();
    machine.write("code/tide-table/main.rs", "");
    let project = machine.path("code/tide-table").display().to_string();
    let encoded = project.replace(|letter: char| !letter.is_ascii_alphanumeric(), "-");
    machine.write(
        &format!(".claude/projects/{encoded}/memory/MEMORY.md"),
        "Uses UTC",
    );
    machine.import(".claude/projects");
    assert_eq!(machine.entities(), ["tide-table: project note"]);
}

#[test]
fn instructions_in_a_moved_user_directory_are_preferences() {
    for (variable, file) in [
        ("CODEX_HOME", "moved/AGENTS.md"),
        ("COPILOT_HOME", "moved/copilot-instructions.md"),
        ("GEMINI_CLI_HOME", "moved/.gemini/GEMINI.md"),
        ("XDG_CONFIG_HOME", "moved/opencode/AGENTS.md"),
    ] {
        let machine = Machine::new();
        machine.write(file, RULES);
        let mut command = machine.command();
        command.env(variable, machine.path("moved"));
        let output = command.args(["mcp", "--import", file]).output().unwrap();
        assert!(output.status.success(), "{variable}");

        let expected = ["CLAUDE.md: Git: preferences", "CLAUDE.md: preferences"];
        assert_eq!(machine.entities(), expected, "{variable}");
    }
}
