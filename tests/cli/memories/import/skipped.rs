//! Tests for what an import leaves out: ignored files, images, drawings and unsupported exports.

use serde_json::json;

use super::machine::Machine;

#[test]
fn files_that_git_ignores_are_skipped_unless_they_are_named() {
    let machine = Machine::new();
    machine.write(".config/git/ignore", "global.md");
    machine.write("repo/.git/info/exclude", "excluded.md");
    machine.write(
        "repo/.gitignore",
        "node_modules/\n*.txt\n/private/\n/private/*",
    );
    machine.write("repo/docs/.gitignore", "!wanted.txt");
    for file in [
        "docs/global.md",
        "docs/excluded.md",
        "docs/node_modules/package.md",
        "docs/log.txt",
        "docs/wanted.txt",
        "docs/guide.md",
        "private/diary.md",
    ] {
        machine.write(&format!("repo/{file}"), "Text");
    }

    assert!(machine.import("repo/docs").contains("git ignores: 4"));
    machine.import("repo");
    assert_eq!(machine.facts(), ["guide: Text", "wanted: Text"]);

    machine.import("repo/private");
    machine.import("repo/docs/log.txt");
    machine.import("repo");
    let expected = ["diary: Text", "guide: Text", "log: Text", "wanted: Text"];
    assert_eq!(machine.facts(), expected);
}

#[test]
fn images_and_drawings_are_left_out() {
    let machine = Machine::new();
    let data = format!("data:image/png;base64,{}", "A".repeat(70_000));
    let blocks = [
        &format!("![chart]({data})"),
        &format!("Sales rose.![chart]({data})"),
        &format!("Costs fell.<img src=\"{data}\">"),
        "[![build](badge.svg)](ci.html) ![logo](logo.png)",
        "![[Pasted image 1.PNG|300]] ![[Plan.excalidraw]]",
        "<svg>\n<text>\nlabel\n</text>\n</svg>",
        "```compressed-json\nN4KAkARALg\n```",
        "![[Other note]]",
        "Press ![the gear](gear.png) twice.",
        "Write `![x](data:,)` or `<svg></svg>`.",
        "Wrap icons in <svg> and close them with </svg> always.",
    ];
    machine.write("notes/A.md", blocks.join("\n\n"));
    let drawing = "==⚠  Switch to EXCALIDRAW VIEW in the MORE OPTIONS menu. ⚠==\n\nMy plan\n\n\
                   %%\n# Excalidraw Data\n## Text Elements\nbox ^a1\n## Drawing\n```json\n{}\n```";
    machine.write(
        "notes/B.md",
        format!("---\nexcalidraw-plugin: parsed\n---\n{drawing}"),
    );
    machine.write("notes/C.excalidraw.md", "# Text Elements\nbox ^a1");

    machine.import("notes");
    let expected = [
        "A: ![[Other note]]",
        "A: Costs fell.",
        "A: Press ![the gear](gear.png) twice.",
        "A: Sales rose.",
        "A: Wrap icons in <svg> and close them with </svg> always.",
        "A: Write `![x](data:,)` or `<svg></svg>`.",
        "B: My plan",
    ];
    assert_eq!(machine.facts(), expected);
}

#[test]
fn an_unsupported_export_is_refused_before_a_store_is_created() {
    let machine = Machine::new();
    for (export, reason) in [
        (
            json!([{ "name": "Plan", "chat_messages": [{ "text": "Hi" }] }]),
            "conversations",
        ),
        (json!([{ "title": "Plan", "mapping": {} }]), "conversations"),
        (
            json!([{ "name": "Garden", "docs": [{ "content": "Ferns" }] }]),
            "no types or facts",
        ),
    ] {
        machine.write("export.json", export.to_string());
        let printed = machine.exits(1, &["mcp", "--import", "export.json"]);
        assert!(
            printed.contains("export.json: unsupported format"),
            "{printed}"
        );
        assert!(printed.contains(reason), "{printed}");
        assert!(!machine.path("store").exists());
    }

    for entity in [
        json!({ "name": "Anna" }),
        json!({ "name": "Ben", "type": "cat", "age": 3 }),
    ] {
        machine.write("export.json", entity.to_string());
        machine.import("export.json");
    }
    assert_eq!(machine.entities(), ["Anna: ", "Ben: cat"]);
}
