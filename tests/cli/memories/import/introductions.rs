//! An item keeps the lines that govern it, in the store and in the output of a hook.

use consilience::Text;
use consilience_memory::Import;
use serde_json::json;

use super::machine::Machine;

fn facts_in(file: &str, note: &str) -> Vec<String> {
    let machine = Machine::new();
    machine.write(file, note);
    let import = Import::read(&machine.path(file)).unwrap();
    assert!(import.is_complete(), "{:?}", import.warnings());
    let entities = import.entities().iter();
    entities
        .flat_map(|entity| entity.observations.clone())
        .collect()
}

#[test]
fn an_introduction_governs_its_items_and_nothing_else() {
    for (note, expected) in [
        (
            "Never:\n- A\n- B\n\nTest it.\n\n- C",
            "Never: A|Never: B|Test it.|C",
        ),
        ("**Never**\n- A\n\nInstead:\n- B", "**Never**: A|Instead: B"),
        (
            "**Always:**\n- A\n**Never:**\n- B",
            "**Always:** A|**Never:** B",
        ),
        (
            "**Never**\n\nGit:\n- A\n\nSQL:\n- B\n\n**Do**\n- C",
            "**Never**: Git: A|**Never**: SQL: B|**Do**: C",
        ),
        (
            "**Never**\n\nIt hurts.\n- A",
            "**Never**: It hurts.|**Never**: A",
        ),
        ("Never:\n\nPush.\n\nReset.", "Never: Push.|Never: Reset."),
        ("禁止：\n- A", "禁止： A"),
        ("❌ NEVER\n- A", "❌ NEVER: A"),
        (
            "Do none of the following.\n- A",
            "Do none of the following: A",
        ),
        ("Never:\n- A\nalways:\n- B", "Never: A|always: B"),
        ("Never:\n- A\n  Always:\n- B", "Never: A|Always: B"),
        ("Never:\n- A\nAlways\n- B", "Never: A|Always: B"),
        ("Never:\n- Use\n  Redis\n- B", "Never: Use\nRedis|Never: B"),
        ("Never:\n- A\n\n> B", "Never: A|> B"),
        ("Never:\n- A\n\n```\nB\n```", "Never: A|```\nB\n```"),
        ("Never:\n- A\n\n> B\n\n- C", "Never: A|Never:\n> B|Never: C"),
        ("Do not use tabs\n- A", "Do not use tabs|A"),
        ("Never push to\n- A", "Never push to: A"),
        (
            "Things you must never do at work.\n- A",
            "Things you must never do at work: A",
        ),
        (
            "Never run:\n```\nA\n```\nor\n```\nB\n```",
            "Never run:\n```\nA\n```|Never run:\n```\nB\n```",
        ),
        ("Don't:\n- A\n\n![x](a.png)\n\n- B", "Don't: A|Don't: B"),
        (
            "Never share the password: Xk29fjq8Lmz77 with:\n- A",
            "Never …: A",
        ),
        ("Never push.\n- A", "Never push.|A"),
        ("Bad:\n```\nA\n```\n- B", "Bad:\n```\nA\n```|B"),
        ("- Never:\n  - A\n- B", "Never:\n- A|B"),
        ("- Never:\n- A\n- Always:\n- B", "Never: A|Always: B"),
        ("- Phone:\n- B", "Phone:|B"),
        ("Steps:\n1. Avoid:\n- A\n2. B", "Steps: Avoid: A|Steps: B"),
        ("Never:\n- A\n\n---\n- B", "Never: A|B"),
        ("## A\nNever:\n### B\nC\n## D\nE", "Never:|Never: C|E"),
        (
            "<details><summary>Never</summary>\n\n- A\n\n</details>\n\n- B",
            "Never: A|B",
        ),
    ] {
        assert_eq!(facts_in("note.md", note).join("|"), expected, "{note}");
    }
}

#[test]
fn long_lines_lose_no_text_and_are_not_repeated_in_full() {
    let filler = "very ".repeat(1_000);
    let line = format!("If {filler}tired, do not try {filler}hard to:");
    let facts = facts_in("note.md", &format!("{line}\n- Push"));
    assert_eq!(facts[0], line);
    assert!(facts[1].len() < 220 && facts[1].contains("do not") && facts[1].ends_with("to: Push"));

    let facts = facts_in("note.md", &format!("Is {filler}old. Never:\n- Push"));
    assert_eq!(facts, [&format!("Is {filler}old."), "Never: Push"]);

    let facts = facts_in("note.md", &format!("Never:\n- {}", "x".repeat(Text::MAX)));
    assert_eq!(facts.concat().matches('x').count(), Text::MAX);
}

#[test]
fn a_fact_keeps_a_heading_that_its_entity_lacks() {
    let file = "shop/.claude/memory/git.md";
    assert_eq!(facts_in(file, "# Never\n- Push"), ["Never: Push"]);
    assert_eq!(facts_in(file, "# Git notes\n## Never\n- Push"), ["Push"]);
    let note = format!("## {}\n### Never\n- Push", "x".repeat(86));
    assert_eq!(facts_in(file, &note), ["Never: Push"]);
}

#[test]
fn a_hook_shortens_an_item_without_its_prohibition_getting_lost() {
    let machine = Machine::new();
    let filler = "very ".repeat(100);
    let items = "    - Something else\n".repeat(30);
    machine.write(
        "a.md",
        format!("Never:\n- If {filler}tired, reset databases"),
    );
    machine.write(
        "b.md",
        format!("- Git\n  - Always\n{items}  - Never\n{items}    - Rewrite tags"),
    );
    machine.import(".");
    for prompt in ["reset databases", "Rewrite tags"] {
        let output = machine.hook(&json!({ "prompt": prompt }));
        assert!(
            output.contains(prompt) && output.contains("Never") && !output.contains("Always"),
            "{output}"
        );
    }
}
