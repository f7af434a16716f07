//! Tests for where `setup` finds each assistant, and the form of its entry.

use std::os::unix::fs::symlink;

use serde_json::{Value, json};

use super::{CURSOR, GEMINI, Home, PACKAGE, PROGRAM, servers};

const ANTIGRAVITY: &str = ".gemini/config/mcp_config.json";
const CLINE: &str = ".cline/data/settings/cline_mcp_settings.json";
const KIRO: &str = ".kiro/settings/mcp.json";
const OPENCODE: &str = ".config/opencode/opencode.json";
const OPENCODE_JSONC: &str = ".config/opencode/opencode.jsonc";

fn standard_entry(home: &Home) -> Value {
    json!({ "command": PROGRAM, "args": ["--store", home.path("my memory"), "mcp"] })
}

fn opencode_entry(home: &Home) -> Value {
    json!({ "type": "local", "command": [PROGRAM, "--store", home.path("my memory"), "mcp"] })
}

#[test]
fn each_assistant_gets_an_entry_in_its_own_format() {
    let home = Home::new();
    let standard = standard_entry(&home);
    let mut copilot = standard.clone();
    copilot["type"] = "local".into();
    copilot["tools"] = json!(["*"]);
    let opencode = json!({ "mcp": { "memory": opencode_entry(&home) } });
    let zed = json!({ "context_servers": { "memory": standard } });
    let cases = [
        (".copilot", ".copilot/mcp-config.json", servers(&copilot)),
        (".kiro", KIRO, servers(&standard)),
        (".cline", CLINE, servers(&standard)),
        (".gemini/config", ANTIGRAVITY, servers(&standard)),
        (".config/opencode", OPENCODE, opencode),
        (".config/zed", ".config/zed/settings.json", zed.clone()),
        (
            ".var/app/dev.zed.Zed/config/zed",
            ".var/app/dev.zed.Zed/config/zed/settings.json",
            zed,
        ),
    ];
    for (directory, ..) in &cases {
        home.create_directory(directory);
    }

    home.setup(0, &["--yes"]);
    let shown = home.setup(0, &["--yes"]);
    assert_eq!(
        shown.matches("is set up already").count(),
        cases.len(),
        "{shown}"
    );
    for (_, file, expected) in &cases {
        assert_eq!(home.json(file), *expected, "{file}");
    }

    let shown = home.setup(0, &["--undo"]);
    assert!(!shown.contains("settings that you added"), "{shown}");
    assert!(cases.iter().all(|(_, file, _)| !home.has(file)));
}

#[test]
fn environment_variables_move_the_configuration() {
    for (variable, value, file) in [
        ("GEMINI_CLI_HOME", "moved", "moved/.gemini/settings.json"),
        ("COPILOT_HOME", "moved", "moved/mcp-config.json"),
        (
            "CLINE_DIR",
            "moved",
            "moved/data/settings/cline_mcp_settings.json",
        ),
        (
            "CLINE_DATA_DIR",
            "moved",
            "moved/settings/cline_mcp_settings.json",
        ),
        ("CLINE_MCP_SETTINGS_PATH", "moved.json", "moved.json"),
        ("XDG_CONFIG_HOME", "moved", "moved/opencode/opencode.json"),
    ] {
        let home = Home::new();
        home.write(file, "{}");
        home.setup_with(&[(variable, value)], &["--yes"]);
        assert!(home.text(file).contains(PROGRAM), "{variable}");
        home.setup_with(&[(variable, value)], &["--undo"]);
        assert_eq!(home.text(file), "{}", "{variable}");
    }
}

#[test]
fn undo_finds_the_gemini_file_of_a_version_that_ignored_its_variable() {
    let home = Home::new();
    home.write(GEMINI, "{}");
    home.setup(0, &["--yes"]);
    home.setup_with(&[("GEMINI_CLI_HOME", "moved")], &["--undo"]);
    assert_eq!(home.text(GEMINI), "{}");
}

#[test]
fn antigravity_is_not_mistaken_for_gemini_cli() {
    let legacy = ".gemini/antigravity/mcp_config.json";
    let home = Home::new();
    home.create_directory(".gemini/antigravity");
    home.setup(0, &["--yes"]);
    assert!(home.has(legacy) && !home.has(ANTIGRAVITY) && !home.has(GEMINI));

    home.create_directory(".gemini/config");
    home.write(".gemini/installation_id", "1");
    home.setup(0, &["--yes"]);
    assert!(home.has(ANTIGRAVITY) && home.has(GEMINI));

    home.setup(0, &["--undo"]);
    assert!(!home.has(legacy) && !home.has(ANTIGRAVITY) && !home.has(GEMINI));
}

#[cfg(target_os = "linux")]
#[test]
fn every_vs_code_installation_and_profile_with_its_own_servers_is_set_up() {
    for user in [
        ".config/Code/User",
        ".config/Code - Insiders/User",
        ".var/app/com.visualstudio.code/config/Code/User",
    ] {
        let home = Home::new();
        for profile in ["own", "old", "shared", "deleted"] {
            home.create_directory(&format!("{user}/profiles/{profile}"));
        }
        let state = format!("{user}/globalStorage/storage.json");
        let profiles = json!([
            { "name": "Work", "location": "own" },
            { "name": "Old", "location": { "path": home.path(&format!("{user}/profiles/old")) } },
            { "name": "Shared", "location": "shared", "useDefaultFlags": { "mcp": true } },
        ]);
        home.write(&state, json!({ "userDataProfiles": profiles }));
        let configured = || {
            [
                "",
                "profiles/own/",
                "profiles/old/",
                "profiles/shared/",
                "profiles/deleted/",
            ]
            .map(|directory| home.has(&format!("{user}/{directory}mcp.json")))
        };

        home.setup(0, &["--yes"]);
        assert_eq!(configured(), [true, true, true, false, false], "{user}");
        let entry = &home.json(&format!("{user}/profiles/own/mcp.json"))["servers"]["memory"];
        assert_eq!(entry["type"], "stdio");

        home.write(&state, "not JSON");
        home.setup(0, &["--undo"]);
        assert_eq!(configured(), [false; 5], "{user}");
    }
}

#[test]
fn the_official_server_is_replaced_in_the_opencode_file_that_has_it() {
    for is_nested in [false, true] {
        let home = Home::new();
        let settings = |entry: &Value| {
            if is_nested {
                json!({ "mcp": { "servers": { "memory": entry } } })
            } else {
                json!({ "mcp": { "memory": entry } })
            }
        };
        home.write_memory("memory.jsonl", "likes tea");
        let environment = json!({ "MEMORY_FILE_PATH": home.path("memory.jsonl") });
        let mut entry = json!({ "type": "local", "command": ["npx", "-y", PACKAGE], "environment": environment });
        let original = format!("// Mine\n{:#}\n", settings(&entry));
        home.write(OPENCODE, &original);
        home.write(OPENCODE_JSONC, "{}");

        home.setup(0, &["--yes"]);
        entry["command"] = opencode_entry(&home)["command"].take();
        let text = home.text(OPENCODE);
        assert_eq!(
            super::parse(text.strip_prefix("// Mine").unwrap()),
            settings(&entry)
        );
        assert_eq!(home.text(OPENCODE_JSONC), "{}");
        assert!(home.memories().contains("likes tea"));
        assert!(home.setup(0, &["--yes"]).contains("is set up already"));

        home.setup(0, &["--undo"]);
        assert_eq!(home.text(OPENCODE), original);
    }
}

#[test]
fn a_new_opencode_entry_does_not_override_a_server_of_another_file_or_map() {
    let home = Home::new();
    let other = json!({ "type": "local", "command": ["other"] });
    home.write(OPENCODE, json!({ "mcp": { "memory": other } }));
    let original = json!({ "mcp": { "consilience": other, "servers": { "files": other } } });
    home.write(OPENCODE_JSONC, &original);

    home.setup(0, &["--yes"]);
    let mut expected = original.clone();
    expected["mcp"]["servers"]["consilience-2"] = opencode_entry(&home);
    assert_eq!(home.json(OPENCODE_JSONC), expected);

    home.setup(0, &["--undo"]);
    assert_eq!(home.json(OPENCODE_JSONC), original);
}

#[test]
fn a_cline_entry_keeps_its_transport_object() {
    let home = Home::new();
    home.write_memory("memory.jsonl", "likes tea");
    let env = json!({ "MEMORY_FILE_PATH": home.path("memory.jsonl") });
    let transport = json!({ "type": "stdio", "command": "npx", "args": [PACKAGE], "env": env });
    let original = json!({ "transport": transport, "timeout": 9 });
    home.write(CLINE, servers(&original));

    home.setup(0, &["--yes"]);
    let mut expected = original.clone();
    expected["transport"]["command"] = PROGRAM.into();
    expected["transport"]["args"] = standard_entry(&home)["args"].take();
    assert_eq!(home.json(CLINE), servers(&expected));
    assert!(home.memories().contains("likes tea"));

    home.setup(0, &["--undo"]);
    assert_eq!(home.json(CLINE), servers(&original));
}

#[test]
fn two_assistants_can_share_a_file_through_a_symbolic_link() {
    let home = Home::new();
    home.write(CURSOR, "{}");
    home.create_directory(".kiro/settings");
    symlink(home.path(CURSOR), home.path(KIRO)).unwrap();

    home.setup(0, &["--yes"]);
    assert_eq!(home.json(KIRO), servers(&standard_entry(&home)));
    home.setup(0, &["--undo"]);
    assert_eq!(home.text(KIRO), "{}");
}
