//! Tests for `consilience setup`, with configuration files taken from each assistant's
//! documentation.

mod assistants;
mod hooks;

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::Path;
use std::process::{Command, Output};

use serde_json::{Value, json};

use crate::{consilience, json as parse, ok};

/// Each assistant's configuration, relative to the home directory. Some have comments or other
/// servers, and some are empty.
#[cfg(target_os = "linux")]
const FILES: [(&str, &str); 7] = [
    (
        ".claude.json",
        r#"{"numStartups":34,"projects":{"/x":{"mcpServers":{}}},"mcpServers":{}}"#,
    ),
    (
        ".config/Claude/claude_desktop_config.json",
        r#"{
  "mcpServers": {
    "files": { "command": "npx", "args": ["-y", "files-server", "/home/x"] },
    "memory": {
      "command": "npx",
      "args": ["-y", "@modelcontextprotocol/server-memory"]
    }
  }
}
"#,
    ),
    (".cursor/mcp.json", "{}"),
    (
        ".config/Code/User/mcp.json",
        "{\n\t// My servers\n\t\"servers\": {\n\t\t\"memory\": { \"url\": \"http://localhost/mine\" }, // stays\n\t},\n}\n",
    ),
    (".codeium/windsurf/mcp_config.json", ""),
    (".gemini/settings.json", "{\"theme\": \"dark\"}\n"),
    (
        ".codex/config.toml",
        "# My settings\nmodel = \"best\"\n\n[mcp_servers.docs] # for work\ncommand = \"docs\"\n",
    ),
];

fn setup(home: &Path, args: &[&str]) -> Output {
    setup_command(home).args(args).output().unwrap()
}

/// `setup` for the store "my memory", isolated from the assistants of whoever runs the tests.
fn setup_command(home: &Path) -> Command {
    let mut command = consilience(&home.join("my memory"));
    command
        .env("HOME", home)
        .env("PATH", home.join("bin"))
        .arg("setup");
    for name in [
        "XDG_CONFIG_HOME",
        "XDG_DATA_HOME",
        "CODEX_HOME",
        "CLAUDE_CONFIG_DIR",
        "GEMINI_CLI_HOME",
        "COPILOT_HOME",
        "CLINE_DIR",
        "CLINE_DATA_DIR",
        "CLINE_MCP_SETTINGS_PATH",
    ] {
        command.env_remove(name);
    }
    command
        .env_remove("npm_config_cache")
        .env_remove("NPM_CONFIG_CACHE");
    command
}

#[cfg(target_os = "linux")]
fn create(home: &Path) {
    for (file, text) in FILES {
        let file = home.join(file);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        if !text.is_empty() {
            fs::write(file, text).unwrap();
        }
    }
    // The official server keeps its memory file next to its code.
    let dist = ".npm/_npx/1a2b/node_modules/@modelcontextprotocol/server-memory/dist";
    fs::create_dir_all(home.join(dist)).unwrap();
    let entity = json!({ "type": "entity", "name": "Anna", "entityType": "person", "observations": ["likes tea"] });
    fs::write(home.join(dist).join("memory.jsonl"), entity.to_string()).unwrap();
}

fn read(home: &Path, file: &str) -> String {
    fs::read_to_string(home.join(file)).unwrap_or_default()
}

#[test]
fn the_json_output_keeps_the_change_values_that_scripts_compare() {
    let home = tempfile::tempdir().unwrap();
    fs::create_dir(home.path().join(".cursor")).unwrap();

    for expected in ["adds the memory", "is set up already"] {
        let output = setup(home.path(), &["--yes", "--json"]);
        let stdout = String::from_utf8(output.stdout).unwrap();
        let row = parse(stdout.lines().next().unwrap());
        assert_eq!(row["change"], expected, "{stdout}");
    }
}

#[cfg(target_os = "linux")]
#[test]
fn setup_configures_all_assistants_and_undo_restores_their_files() {
    let folder = tempfile::tempdir().unwrap();
    let home = folder.path();
    create(home);
    let asked = setup(home, &["--hooks"]);
    assert_eq!(
        asked.status.code(),
        Some(2),
        "there is no terminal: {asked:?}"
    );
    let done = setup(home, &["--yes", "--hooks"]);
    assert!(done.status.success(), "{done:?}");

    let store = home.join("my memory");
    let is_ours = |entry: &Value| {
        let program = entry["command"].as_str().unwrap();
        assert!(Path::new(program).is_absolute(), "{entry}");
        assert_eq!(entry["args"], json!(["--store", store, "mcp"]), "{entry}");
    };
    let claude = parse(&read(home, ".claude.json"));
    is_ours(&claude["mcpServers"]["memory"]);
    assert_eq!(
        (
            &claude["numStartups"],
            &claude["mcpServers"]["memory"]["type"]
        ),
        (&json!(34), &json!("stdio"))
    );
    let desktop = parse(&read(home, ".config/Claude/claude_desktop_config.json"));
    is_ours(&desktop["mcpServers"]["memory"]);
    assert_eq!(desktop["mcpServers"]["files"]["command"], "npx");
    for file in [
        ".cursor/mcp.json",
        ".codeium/windsurf/mcp_config.json",
        ".gemini/settings.json",
    ] {
        is_ours(&parse(&read(home, file))["mcpServers"]["memory"]);
    }
    let code = read(home, ".config/Code/User/mcp.json");
    assert!(
        code.contains("// My servers") && code.contains("// stays"),
        "{code}"
    );
    assert!(
        code.contains("http://localhost/mine") && code.contains("\"consilience\": {"),
        "{code}"
    );
    let codex = read(home, ".codex/config.toml");
    assert!(
        codex.contains("# for work") && codex.contains("[mcp_servers.memory]"),
        "{codex}"
    );
    let hooks = parse(&read(home, ".claude/settings.json"));
    let hook = &hooks["hooks"]["UserPromptSubmit"][0]["hooks"][0]["command"];

    // The hook finds the facts imported from the official server.
    let mut recall = Command::new("sh");
    recall.arg("-c").arg(hook.as_str().unwrap());
    let prompt = home.join("prompt");
    fs::write(
        &prompt,
        json!({ "prompt": "What does Anna drink, tea?" }).to_string(),
    )
    .unwrap();
    let said = recall
        .stdin(fs::File::open(prompt).unwrap())
        .output()
        .unwrap();
    let said = String::from_utf8(said.stdout).unwrap();
    assert!(
        said.contains("Anna: likes tea") && said.len() < 2_000,
        "{said}"
    );

    let files = || FILES.map(|(file, _)| read(home, file));
    let before = files();
    assert!(setup(home, &["--yes", "--hooks"]).status.success());
    assert_eq!(files(), before, "a second run changes nothing");

    // An assistant has modified its file since the setup.
    let changed = read(home, ".claude.json").replace("34", "35");
    fs::write(home.join(".claude.json"), changed).unwrap();
    assert!(setup(home, &["--undo"]).status.success());
    for (file, text) in &FILES[1..] {
        assert_eq!(read(home, file), *text, "{file}");
    }
    let claude = parse(&read(home, ".claude.json"));
    assert_eq!(
        (&claude["numStartups"], &claude["mcpServers"]),
        (&json!(35), &json!({}))
    );
    assert!(!home.join(".claude/settings.json").exists());
}

#[cfg(target_os = "linux")]
#[test]
fn a_malformed_file_is_left_unchanged() {
    let folder = tempfile::tempdir().unwrap();
    let home = folder.path();
    let broken = "{ \"mcpServers\": { ";
    fs::create_dir(home.join(".cursor")).unwrap();
    fs::create_dir(home.join(".gemini")).unwrap();
    fs::write(home.join(".cursor/mcp.json"), broken).unwrap();
    let output = setup(home, &["--yes"]);
    let said = String::from_utf8(output.stdout).unwrap();
    assert!(
        output.status.code() == Some(1) && said.contains("cannot be changed"),
        "{said}"
    );
    assert_eq!(read(home, ".cursor/mcp.json"), broken);
    assert!(read(home, ".gemini/settings.json").contains("consilience"));
    let printed = String::from_utf8(setup(home, &["--print"]).stdout).unwrap();
    assert!(
        parse(&printed)["mcpServers"]["memory"]["args"].is_array(),
        "{printed}"
    );
}

/// A shell expands `~`, but an assistant's configuration does not.
#[test]
fn a_tilde_expands_to_the_home_directory() {
    let folder = tempfile::tempdir().unwrap();
    let home = folder.path().join("home");
    fs::create_dir(&home).unwrap();
    let mut command = consilience(Path::new("~/memories"));
    command
        .env("HOME", &home)
        .current_dir(folder.path())
        .args(["cite", "a", "1"]);
    assert!(command.status().unwrap().success());
    assert!(home.join("memories").is_dir() && !folder.path().join("~").exists());
}

const CURSOR: &str = ".cursor/mcp.json";
const GEMINI: &str = ".gemini/settings.json";
const CODEX: &str = ".codex/config.toml";
const HOOKS: &str = ".claude/settings.json";
const PACKAGE: &str = "@modelcontextprotocol/server-memory";
const PROGRAM: &str = env!("CARGO_BIN_EXE_consilience");

/// A temporary home directory.
struct Home(tempfile::TempDir);

impl Home {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn root(&self) -> &Path {
        self.0.path()
    }

    fn path(&self, file: &str) -> String {
        self.root().join(file).display().to_string()
    }

    fn write(&self, file: &str, content: impl std::fmt::Display) {
        let path = self.root().join(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content.to_string()).unwrap();
    }

    /// Writes a file of the official server with one observation.
    fn write_memory(&self, file: &str, text: &str) {
        let entity = json!({ "type": "entity", "name": "Anna", "entityType": "person", "observations": [text] });
        self.write(file, entity);
    }

    fn text(&self, file: &str) -> String {
        read(self.root(), file)
    }

    fn json(&self, file: &str) -> Value {
        parse(&self.text(file))
    }

    fn edit(&self, file: &str, change: impl FnOnce(&mut Value)) {
        let mut settings = self.json(file);
        change(&mut settings);
        self.write(file, format!("{settings:#}"));
    }

    /// Runs `setup`, checks its exit code, and returns stdout followed by stderr.
    fn setup(&self, code: i32, args: &[&str]) -> String {
        printed(code, setup(self.root(), args))
    }

    /// Like `setup`, with environment variables that name paths in this directory.
    fn setup_with(&self, variables: &[(&str, &str)], args: &[&str]) -> String {
        let mut command = setup_command(self.root());
        for (name, path) in variables {
            command.env(name, self.path(path));
        }
        printed(0, command.args(args).output().unwrap())
    }

    fn create_directory(&self, directory: &str) {
        fs::create_dir_all(self.path(directory)).unwrap();
    }

    fn has(&self, file: &str) -> bool {
        self.root().join(file).exists()
    }

    fn memories(&self) -> String {
        ok(&self.root().join("my memory"), &["ls", "--json"])
    }
}

fn printed(code: i32, output: Output) -> String {
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert_eq!(output.status.code(), Some(code), "{text}");
    text
}

fn servers(memory: &Value) -> Value {
    json!({ "mcpServers": { "memory": memory } })
}

#[test]
fn a_diff_is_shown_before_anything_is_written() {
    let home = Home::new();
    let original =
        json!({ "mcpServers": { "other": { "command": "x", "env": { "KEY": "secret" } } } });
    home.write(CURSOR, &original);

    let shown = home.setup(2, &[]);
    assert!(
        shown.contains("+ mcpServers.memory: ") && shown.contains(PROGRAM),
        "{shown}"
    );
    assert!(!shown.contains("secret"), "{shown}");
    assert_eq!(fs::read_dir(home.path(".cursor")).unwrap().count(), 1);
    assert_eq!(home.json(CURSOR), original);
    assert!(!home.root().join("my memory").exists());

    let output = setup(home.root(), &["--yes", "--json"]);
    let row = parse(&String::from_utf8(output.stdout).unwrap());
    assert!(shown.contains(row["diff"][0].as_str().unwrap()), "{row}");
    assert_eq!(home.memories(), "", "the store exists right after setup");
}

#[test]
fn invalid_input_changes_no_configuration() {
    let home = Home::new();
    home.write(CURSOR, "{}");
    assert!(
        home.setup(14, &["--yes", "--join", "consilience1abc"])
            .contains("ticket")
    );
    home.setup(14, &["--yes", "--space", &"x".repeat(300)]);
    assert!(!home.root().join("my memory").exists());

    home.write("my memory", "a file in place of the store");
    assert!(!setup(home.root(), &["--yes"]).status.success());
    assert_eq!(home.text(CURSOR), "{}");
    assert_eq!(fs::read_dir(home.path(".cursor")).unwrap().count(), 1);
}

#[test]
fn unwritable_files_are_skipped_by_setup_and_undo() {
    let home = Home::new();
    let set_mode = |file, mode| {
        fs::set_permissions(home.path(file), fs::Permissions::from_mode(mode)).unwrap();
    };
    home.write(CURSOR, "{}");
    home.write(GEMINI, "{}");
    home.write(CODEX, "");
    set_mode(CURSOR, 0o444);
    symlink(home.path("missing"), home.path(".claude.json")).unwrap();
    fs::create_dir(home.path(".claude")).unwrap();

    let shown = home.setup(3, &["--yes"]);
    assert!(
        shown.contains("cannot be changed: the file is read-only"),
        "{shown}"
    );
    assert_eq!(home.text(CURSOR), "{}");
    assert!(home.root().join(".claude.json").is_symlink());
    assert!(home.text(GEMINI).contains("\"mcp\"") && home.text(CODEX).contains("\"mcp\""));

    set_mode(GEMINI, 0o444);
    assert!(home.setup(3, &["--undo"]).contains(GEMINI));
    assert_eq!(home.text(CODEX), "");
    set_mode(GEMINI, 0o644);
    home.setup(0, &["--undo"]);
    assert_eq!(home.text(GEMINI), "{}");
}

#[test]
fn arguments_and_settings_of_our_entry_are_kept() {
    let home = Home::new();
    let store = home.path("my memory");
    let args = json!([
        "--store",
        store,
        "--space",
        "work",
        "mcp",
        "--http",
        "127.0.0.1:9747"
    ]);
    let mut entry = json!({ "command": "/old/consilience", "args": args, "env": { "A": "b" } });
    let original = servers(&entry);
    home.write(CURSOR, &original);
    let toml = format!(
        "[mcp_servers.memory] # mine\ncommand = \"/old/consilience\" # old\nargs = {args}\n\
         tool_timeout_sec = 9\n\n[mcp_servers.memory.env]\nA = \"b\"\n"
    );
    home.write(CODEX, &toml);

    let shown = home.setup(0, &["--yes"]);
    assert!(
        shown.contains("- mcpServers.memory.command: \"/old/consilience\""),
        "{shown}"
    );
    entry["command"] = PROGRAM.into();
    assert_eq!(home.json(CURSOR), servers(&entry));
    // Codex hides the ssh agent from a server that does not ask for it.
    let codex = home.text(CODEX);
    let added = codex
        .split_inclusive('\n')
        .find(|line| line.starts_with("env_vars = [\"SSH_AUTH_SOCK\""));
    assert_eq!(
        codex.replace(added.unwrap(), ""),
        toml.replace("/old/consilience", PROGRAM)
    );

    home.edit(CURSOR, |settings| {
        settings["mcpServers"]["memory"]["env"]["A"] = "c".into();
    });
    home.setup(0, &["--undo"]);
    assert_eq!(
        home.json(CURSOR),
        parse(&original.to_string().replace("\"b\"", "\"c\""))
    );
    assert_eq!(home.text(CODEX), toml);
}

#[test]
fn an_entry_for_another_store_is_switched_only_on_request() {
    let home = Home::new();
    let entry =
        json!({ "command": PROGRAM, "args": ["mcp", "--store=/elsewhere", "--exchange", "x"] });
    let remote = json!({ "command": "ssh", "args": ["desktop", "consilience", "mcp"] });
    home.write(CURSOR, servers(&entry));
    home.write(GEMINI, servers(&remote));

    let output = setup_command(home.root())
        .env_remove("CONSILIENCE_STORE")
        .arg("--yes")
        .output();
    assert!(printed(0, output.unwrap()).contains("uses the store /elsewhere"));
    assert_eq!(home.json(CURSOR), servers(&entry));

    assert!(
        home.setup(0, &["--yes"])
            .contains("from the store /elsewhere")
    );
    let args = json!(["--store", home.path("my memory"), "mcp", "--exchange", "x"]);
    assert_eq!(home.json(CURSOR)["mcpServers"]["memory"]["args"], args);
    assert_eq!(home.json(GEMINI), servers(&remote));

    home.setup(0, &["--yes", "--replace"]);
    assert_eq!(
        home.json(GEMINI)["mcpServers"]["memory"]["command"],
        PROGRAM
    );
    home.setup(0, &["--undo"]);
    assert_eq!(home.json(CURSOR), servers(&entry));
    assert_eq!(home.json(GEMINI), servers(&remote));
}

#[test]
fn servers_with_similar_names_are_kept() {
    let home = Home::new();
    let mut expected = json!({
        "memory": { "command": "npx", "args": ["@someone/server-memory-plus"] },
        "consilience": { "url": "http://localhost/mcp" },
        "files": { "command": "files", "args": ["/notes/server-memory"] },
    });
    home.write(CURSOR, json!({ "mcpServers": expected }));
    home.setup(0, &["--yes", "--replace"]);
    home.setup(0, &["--yes"]);
    let args = json!(["--store", home.path("my memory"), "mcp"]);
    expected["consilience-2"] = json!({ "command": PROGRAM, "args": args });
    assert_eq!(home.json(CURSOR)["mcpServers"], expected);
}

#[test]
fn undo_keeps_later_entries_and_comments() {
    let home = Home::new();
    home.write(CURSOR, "{}");
    home.write(GEMINI, "\u{feff}{}");
    home.write(CODEX, "mcp_servers = { docs = { command = \"docs\" } }\n");
    home.setup(0, &["--yes"]);
    assert!(home.text(GEMINI).starts_with('\u{feff}'));

    let work = json!({ "command": PROGRAM, "args": ["--store", "/work", "mcp"] });
    home.edit(CURSOR, |settings| {
        settings["mcpServers"]["work"] = work.clone();
        settings["mcpServers"]["memory"]["env"] = json!({ "MINE": "1" });
    });
    home.write(CODEX, format!("# later\n{}", home.text(CODEX)));
    let shown = home.setup(0, &["--undo"]);
    assert!(
        shown.contains("MINE") && shown.contains("settings that you added"),
        "{shown}"
    );
    assert_eq!(home.json(CURSOR), json!({ "mcpServers": { "work": work } }));
    let codex = home.text(CODEX);
    assert!(
        codex.starts_with("# later\n") && codex.contains("docs"),
        "{codex}"
    );
    assert!(!codex.contains("memory"), "{codex}");
}

#[test]
fn an_official_server_of_a_project_is_imported_replaced_and_restored() {
    let home = Home::new();
    home.write(".claude.json", "{}");
    home.setup(0, &["--yes"]);

    // `claude mcp add` runs after the first backup was taken.
    home.write_memory("project.jsonl", "likes tea");
    let env = json!({ "MEMORY_FILE_PATH": home.path("project.jsonl") });
    let official = servers(&json!({ "command": "npx", "args": ["-y", PACKAGE], "env": env }));
    let projects =
        json!({ "/a": official, "/b": servers(&json!({ "command": "other" })), "/c": {} });
    home.edit(".claude.json", |settings| {
        settings["projects"] = projects.clone();
    });

    assert!(
        home.setup(0, &["--yes"])
            .contains("in /b, the project's own \"memory\" overrides")
    );
    let written = &home.json(".claude.json")["projects"];
    assert_eq!(written["/a"]["mcpServers"]["memory"]["command"], PROGRAM);
    assert_eq!(written["/b"], projects["/b"]);
    assert!(home.memories().contains("likes tea"));

    home.setup(0, &["--undo"]);
    assert_eq!(home.json(".claude.json"), json!({ "projects": projects }));
}

#[test]
fn the_file_of_the_official_server_is_found_wherever_it_is_installed() {
    let home = Home::new();
    let dist = format!("lib/node_modules/{PACKAGE}/dist");
    let cached = format!("cache/_npx/1/node_modules/{PACKAGE}/dist");
    let script = home.path(&format!("{dist}/index.js"));
    home.write(&format!("{dist}/index.js"), "");
    fs::create_dir(home.path("bin")).unwrap();
    symlink(&script, home.path("bin/mcp-server-memory")).unwrap();
    home.write("checkout/package.json", json!({ "name": PACKAGE }));
    home.write("checkout/dist/index.js", "");
    home.write(".npmrc", "cache=~/cache\n");
    home.write_memory(&format!("{dist}/memory.json"), "superseded");

    let mount = format!("{}:/app/dist:rw", home.path("mount"));
    let checkout = home.path("checkout/dist/index.js");
    let cases = [
        (
            vec!["mcp-server-memory"],
            "",
            format!("{dist}/memory.jsonl"),
        ),
        (
            vec!["node", &script],
            "relative.jsonl",
            format!("{dist}/relative.jsonl"),
        ),
        (
            vec!["node", &checkout],
            "",
            "checkout/dist/memory.json".into(),
        ),
        (
            vec!["npx", PACKAGE],
            "cached.jsonl",
            format!("{cached}/cached.jsonl"),
        ),
        (
            vec!["npx", PACKAGE],
            "global.jsonl",
            format!("{dist}/global.jsonl"),
        ),
        (vec!["bunx", PACKAGE], "${HOME}/a.jsonl", "a.jsonl".into()),
        (
            vec!["npx", PACKAGE],
            "${UNSET_IN_TESTS:-~}/b.jsonl",
            "b.jsonl".into(),
        ),
        (
            vec!["docker", "run", "-v", &mount, "mcp/memory:latest"],
            "",
            "mount/memory.jsonl".into(),
        ),
    ];
    let mut settings = json!({});
    for (number, (words, variable, file)) in cases.iter().enumerate() {
        home.write_memory(file, &format!("case {number}"));
        let env = json!({ "MEMORY_FILE_PATH": variable });
        let entry = json!({ "command": words[0], "args": words[1..], "env": env });
        settings["projects"][format!("/project-{number}")] = servers(&entry);
    }
    home.write(".claude.json", settings);

    let shown = home.setup(0, &["--yes"]);
    let memories = home.memories();
    for (number, case) in cases.iter().enumerate() {
        assert!(
            memories.contains(&format!("case {number}")),
            "{case:?}: {shown}"
        );
    }
    assert!(!memories.contains("superseded"));
}

#[test]
fn an_official_server_that_cannot_be_imported_stays_until_the_user_agrees() {
    let volume = json!([
        "run",
        "-i",
        "-v",
        "claude-memory:/app/dist",
        "--rm",
        "mcp/memory"
    ]);
    let damaged = json!({ "MEMORY_FILE_PATH": "~/damaged.jsonl" });
    for (official, reason) in [
        (
            json!({ "command": "docker", "args": volume }),
            "Docker volume claude-memory",
        ),
        (
            json!({ "command": "npx", "args": [PACKAGE] }),
            "was not found",
        ),
        (
            json!({ "command": "npx", "args": [PACKAGE], "env": damaged }),
            "damaged.jsonl",
        ),
    ] {
        let home = Home::new();
        home.write_memory("damaged.jsonl", "likes tea");
        home.write(
            "damaged.jsonl",
            home.text("damaged.jsonl") + "\n{\"type\":\"enti",
        );
        home.write(CURSOR, servers(&official));

        let shown = home.setup(0, &["--yes"]);
        assert!(
            shown.contains(reason) && shown.contains("--replace"),
            "{shown}"
        );
        let written = &home.json(CURSOR)["mcpServers"];
        assert_eq!(written["memory"], official);
        assert_eq!(written["consilience"]["command"], PROGRAM);

        home.setup(0, &["--yes", "--replace"]);
        let written = &home.json(CURSOR)["mcpServers"];
        assert_eq!(written["memory"]["command"], PROGRAM);
        assert_eq!(written.get("consilience"), None);

        home.setup(0, &["--undo"]);
        assert_eq!(home.json(CURSOR), servers(&official));
    }
}

#[test]
fn undo_restores_what_an_earlier_version_dropped() {
    let home = Home::new();
    let original = format!(
        "# mine\n[mcp_servers.memory]\ncommand = \"npx\"\nargs = [\"{PACKAGE}\"]\nenv = {{ A = \"b\" }}\n"
    );
    home.write(&format!("{CODEX}.before-consilience"), &original);
    let entry = "command = \"/old/consilience\"\nargs = [\"--store\", \"/store\", \"mcp\"]\n";
    home.write(CODEX, format!("[mcp_servers.memory]\n{entry}"));
    home.setup(0, &["--undo"]);
    assert_eq!(home.text(CODEX), original);
}

#[test]
fn joining_lists_the_upload_before_it_asks() {
    let home = Home::new();
    home.write(".cursor/mcp.json", "{}");
    let store = home.root().join("my memory");
    ok(
        &store,
        &[
            "--space",
            "diary",
            "observe",
            "salary",
            "e1",
            "--text",
            "earns 86,000",
        ],
    );
    let host = home.root().join("host");
    ok(&host, &["cite", "standup", "e2"]);
    let ticket = ok(&host, &["invite", "--address", "/ip4/127.0.0.1/tcp/1"]);

    let output = setup(home.root(), &["--join", ticket.trim()]);
    let message = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && message.contains("diary"),
        "{message}"
    );
    assert!(!store.join("cluster.key").exists());
    assert_eq!(home.text(".cursor/mcp.json"), "{}");
}

#[test]
fn undo_warns_before_it_discards_a_space_of_the_user() {
    let home = Home::new();
    home.write(".cursor/mcp.json", "{}");
    home.setup(0, &["--yes"]);
    home.edit(".cursor/mcp.json", |settings| {
        let arguments = settings["mcpServers"]["memory"]["args"]
            .as_array_mut()
            .unwrap();
        arguments.extend([json!("--space"), json!("work")]);
    });
    assert!(
        home.setup(0, &["--undo"])
            .contains("settings that you added")
    );
}

#[test]
fn half_an_emoji_in_a_configuration_is_kept_as_it_is() {
    let home = Home::new();
    let history = r#""history": ["cut \uD83D", "whole \ud83d\ude00", "\\ud83d"]"#;
    let original = format!("{{ {history} }}");
    home.write(CURSOR, &original);

    home.setup(0, &["--yes"]);
    let text = home.text(CURSOR);
    assert!(text.contains(history) && text.contains("--store"), "{text}");
    home.setup(0, &["--undo"]);
    assert_eq!(home.text(CURSOR), original);
}
