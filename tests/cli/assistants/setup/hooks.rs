//! Tests for `setup --hooks`.

use std::fs::File;
use std::io::{BufReader, Read, Write};
use std::process::{Command, Stdio};
use std::thread;

use consilience_memory::setup::{Assistant, Planner, Target};
use serde_json::{Value, json};

use super::{CURSOR, GEMINI, HOOKS, Home, PROGRAM, ok, parse};
use crate::until;

const CODEX_HOOKS: &str = ".codex/hooks.json";

fn group(command: &str) -> Value {
    json!({ "hooks": [{ "type": "command", "command": command }] })
}

/// Runs a hook in a shell, as an assistant does, and parses its output.
fn run_hook(home: &Home, hook: &Value, input: &Value) -> Value {
    home.write("input", input);
    let output = Command::new("sh")
        .args(["-c", hook["command"].as_str().unwrap()])
        .env("HOME", home.root())
        .stdin(File::open(home.path("input")).unwrap())
        .output()
        .unwrap();
    parse(&String::from_utf8(output.stdout).unwrap())
}

#[test]
fn hooks_of_the_user_survive_setup_and_undo() {
    let home = Home::new();
    let lookalike =
        json!({ "hooks": [{ "type": "command", "command": "consilience-notes recall" }] });
    home.write(
        HOOKS,
        json!({ "hooks": { "UserPromptSubmit": [lookalike] } }),
    );
    home.setup(0, &["--yes", "--hooks"]);
    let own = json!({ "type": "command", "command": "show-open-tickets" });
    home.edit(HOOKS, |settings| {
        let group = &mut settings["hooks"]["SessionStart"][0];
        group["matcher"] = "startup".into();
        group["hooks"][0]["timeout"] = 30.into();
        group["hooks"].as_array_mut().unwrap().push(own.clone());
    });

    home.setup(0, &["--yes", "--hooks", "--space", "$work"]);
    let group = &home.json(HOOKS)["hooks"]["SessionStart"][0];
    assert!(
        group["hooks"][0]["command"]
            .as_str()
            .unwrap()
            .ends_with("--space '$work' recall --format json; exit 0")
    );
    assert_eq!(group["hooks"][0]["timeout"], 30);
    assert_eq!(group["hooks"][1], own);

    home.setup(0, &["--undo"]);
    let start = json!([{ "matcher": "startup", "hooks": [own] }]);
    let expected = json!({ "hooks": { "SessionStart": start, "UserPromptSubmit": [lookalike] } });
    assert_eq!(home.json(HOOKS), expected);
}

#[test]
fn a_hook_that_pipes_recall_is_left_alone() {
    let home = Home::new();
    let group = json!({ "hooks": [{ "type": "command", "command": "consilience recall | head" }] });
    let original = json!({ "hooks": { "SessionStart": [group] } });
    home.write(HOOKS, &original);
    home.setup(0, &["--yes", "--hooks"]);
    assert_eq!(home.json(HOOKS)["hooks"]["SessionStart"], json!([group]));
    home.setup(0, &["--undo"]);
    assert_eq!(home.json(HOOKS), original);
}

#[test]
fn undo_keeps_a_hook_for_another_store() {
    let home = Home::new();
    home.write(".claude/settings.json", "{}");
    home.setup(0, &["--yes", "--hooks"]);
    let hook = json!({ "type": "command", "command": "consilience --store /srv/team recall" });
    let group = json!({ "hooks": [hook] });
    home.edit(".claude/settings.json", |settings| {
        settings["hooks"]["SessionStart"]
            .as_array_mut()
            .unwrap()
            .insert(0, group.clone());
    });

    home.setup(0, &["--undo"]);
    assert_eq!(
        home.json(".claude/settings.json"),
        json!({ "hooks": { "SessionStart": [group] } })
    );
}

#[test]
fn each_assistant_gets_hooks_with_its_own_events_that_answer_in_json() {
    let home = Home::new();
    home.create_directory(".codex");
    home.create_directory(".gemini");
    home.write_memory("memory.jsonl", "likes tea");
    let store = home.root().join("my memory");
    ok(&store, &["mcp", "--import", &home.path("memory.jsonl")]);

    let shown = home.setup(0, &["--yes", "--hooks"]);
    assert!(shown.contains("trust them with /hooks"), "{shown}");
    let files = [
        (HOOKS, "UserPromptSubmit", 5),
        (CODEX_HOOKS, "UserPromptSubmit", 5),
        (GEMINI, "BeforeAgent", 5000),
    ];
    for (file, event, timeout) in files {
        let events = &home.json(file)["hooks"];
        assert_eq!(events.as_object().unwrap().len(), 2, "{events}");
        assert_eq!(events["SessionStart"], events[event]);
        let hook = &events[event][0]["hooks"][0];
        assert_eq!(hook["timeout"], timeout);

        let input = json!({ "hook_event_name": event, "prompt": "Does Anna like tea?" });
        let output = &run_hook(&home, hook, &input)["hookSpecificOutput"];
        assert_eq!(output["hookEventName"], event);
        let context = output["additionalContext"].as_str().unwrap();
        assert!(context.contains("likes tea"), "{context}");
    }

    let before = files.map(|(file, ..)| home.text(file));
    assert!(!home.setup(0, &["--yes", "--hooks"]).contains("trust"));
    assert_eq!(files.map(|(file, ..)| home.text(file)), before);

    home.setup(0, &["--undo"]);
    assert!(files.iter().all(|(file, ..)| !home.has(file)));
}

#[test]
fn codex_and_gemini_get_hooks_only_if_installed_and_requested() {
    let home = Home::new();
    home.setup(0, &["--yes", "--hooks"]);
    assert!(!home.has(".codex") && !home.has(".gemini"));

    home.create_directory(".codex");
    home.create_directory(".gemini");
    home.setup(0, &["--yes"]);
    assert!(!home.has(CODEX_HOOKS));
    assert_eq!(home.json(GEMINI).get("hooks"), None);
}

#[cfg(target_os = "linux")]
#[test]
fn users_of_vs_code_are_told_which_setting_enables_the_hooks() {
    let home = Home::new();
    assert!(!home.setup(2, &["--hooks"]).contains("chat.useClaudeHooks"));
    home.create_directory(".config/Code/User");
    assert!(home.setup(2, &["--hooks"]).contains("chat.useClaudeHooks"));
}

#[test]
fn hooks_of_an_earlier_version_are_updated_and_undone() {
    for is_updated in [false, true] {
        let home = Home::new();
        let original = "{ \"model\": \"large\" }\n";
        home.write(&format!("{HOOKS}.before-consilience"), original);
        let command = format!("{PROGRAM} --store '{}' recall", home.path("my memory"));
        let events = |command: &str| {
            let groups = [group(command)];
            json!({ "SessionStart": groups, "UserPromptSubmit": groups })
        };
        home.write(HOOKS, original);
        home.edit(HOOKS, |settings| settings["hooks"] = events(&command));

        if is_updated {
            let shown = home.setup(0, &["--yes", "--hooks"]);
            assert!(shown.contains("updates the existing entry"), "{shown}");
            let expected = events(&format!("{command} --format json; exit 0"));
            assert_eq!(home.json(HOOKS)["hooks"], expected);
        }
        home.setup(0, &["--undo"]);
        assert_eq!(home.text(HOOKS), original);
    }
}

#[test]
fn a_hook_that_asks_for_text_is_left_alone() {
    let home = Home::new();
    let groups = json!([group("consilience recall --format text")]);
    home.write(HOOKS, json!({ "hooks": { "SessionStart": groups } }));
    assert!(home.setup(0, &["--yes", "--hooks"]).contains("customized"));
    assert_eq!(home.json(HOOKS)["hooks"]["SessionStart"], groups);
}

#[test]
fn the_server_and_hooks_of_gemini_are_undone_together_after_separate_runs() {
    let home = Home::new();
    let original = "{\n  // My theme\n  \"theme\": \"dark\"\n}\n";
    home.write(GEMINI, original);
    home.setup(0, &["--yes"]);
    home.setup(0, &["--yes", "--hooks"]);
    home.setup(0, &["--yes", "--space", "work"]);
    let text = home.text(GEMINI);
    for part in ["// My theme", "BeforeAgent", "\"work\""] {
        assert!(text.contains(part), "{text}");
    }

    home.setup(0, &["--undo"]);
    assert_eq!(home.text(GEMINI), original);
}

#[test]
fn undo_keeps_a_recall_hook_that_the_user_added_to_gemini() {
    for arguments in [&["--yes"][..], &["--yes", "--hooks"]] {
        let home = Home::new();
        home.write(GEMINI, "{}");
        home.setup(0, &["--yes"]);
        let command = format!("consilience --store '{}' recall", home.path("my memory"));
        let events = json!({ "BeforeAgent": [group(&command)] });
        home.edit(GEMINI, |settings| settings["hooks"] = events.clone());

        home.setup(0, arguments);
        home.setup(0, &["--undo"]);
        assert_eq!(home.json(GEMINI), json!({ "hooks": events }));
    }
}

#[test]
fn malformed_hooks_leave_the_whole_file_unchanged() {
    let home = Home::new();
    let original = json!({ "hooks": { "BeforeAgent": "mine" } });
    home.write(GEMINI, &original);
    let shown = home.setup(1, &["--yes", "--hooks"]);
    assert!(
        shown.contains("expected an array at \"BeforeAgent\""),
        "{shown}"
    );
    assert_eq!(home.json(GEMINI), original);
}

/// The command of the first `SessionStart` hook in a file.
fn first_command(home: &Home, file: &str) -> String {
    let command = &home.json(file)["hooks"]["SessionStart"][0]["hooks"][0]["command"];
    command.as_str().unwrap().into()
}

#[test]
fn a_hook_succeeds_if_its_program_is_gone_or_fails() {
    let home = Home::new();
    home.create_directory(".codex");
    home.create_directory(".gemini");
    home.write("not executable", "");
    home.setup(0, &["--yes", "--hooks"]);

    for file in [HOOKS, CODEX_HOOKS, GEMINI] {
        let command = first_command(&home, file);
        let (_, arguments) = command.split_once(" --store").unwrap();
        for program in ["./gone", "'./not executable'", "sh -c 'exit 2'"] {
            let output = Command::new("sh")
                .args(["-c", &format!("{program} --store{arguments}")])
                .current_dir(home.root())
                .output()
                .unwrap();
            assert_eq!(output.status.code(), Some(0), "{file}: {program}");
        }
    }
}

#[test]
fn a_hook_ends_when_its_shell_is_killed() {
    let home = Home::new();
    home.setup(0, &["--yes", "--hooks"]);
    let mut shell = Command::new("sh")
        .args(["-c", &first_command(&home, HOOKS)])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut input = shell.stdin.take().unwrap();
    let mut output = shell.stdout.take().unwrap();

    // This is more than a pipe holds, so `recall` has started, and then waits for the rest.
    input.write_all(&vec![b' '; 512 * 1024]).unwrap();
    shell.kill().unwrap();
    shell.wait().unwrap();
    let reader = thread::spawn(move || output.read_to_end(&mut Vec::new()));
    until("the output of the hook ends", || reader.is_finished());
}

#[test]
fn setup_without_the_option_updates_existing_hooks_and_adds_none() {
    let home = Home::new();
    let store = home.path("my memory");
    let old = format!("python3 -m consilience --store '{store}' recall --format json");
    let original = json!({ "hooks": { "SessionStart": [group(&old)] } });
    for file in [HOOKS, CODEX_HOOKS, GEMINI] {
        home.write(file, &original);
    }

    home.setup(0, &["--yes", "--space", "work"]);
    let new = format!("{PROGRAM} --store '{store}' recall --format json; exit 0");
    for file in [HOOKS, CODEX_HOOKS, GEMINI] {
        assert_eq!(
            home.json(file)["hooks"],
            json!({ "SessionStart": [group(&new)] })
        );
    }

    home.setup(0, &["--undo"]);
    for file in [HOOKS, CODEX_HOOKS, GEMINI] {
        assert_eq!(home.json(file), original);
    }
}

#[test]
fn entries_of_the_python_package_get_a_safe_path_and_are_undone_in_both_forms() {
    // To the Python package, the interpreter is the current executable.
    let python = std::env::current_exe().unwrap().display().to_string();
    let unsafe_launcher = [&python, "-m", "consilience"];
    let safe_launcher = [&python, "-P", "-m", "consilience"];

    for launchers in [
        &[&unsafe_launcher[..]][..],
        &[&unsafe_launcher, &safe_launcher, &safe_launcher],
    ] {
        let home = Home::new();
        home.write(GEMINI, "{}");
        for launcher in launchers {
            let program: Vec<_> = launcher.iter().map(Into::into).collect();
            let target = Target::new(&program, &home.root().join("my memory"), None).unwrap();
            let mut planner = Planner::new(target, |path| {
                Ok(Box::new(BufReader::new(File::open(path)?)))
            });
            let mut assistants = Assistant::all_with_hooks(home.root()).into_iter();
            let mut gemini = assistants.find(|found| found.name == "Gemini CLI").unwrap();
            // A variable of whoever runs the tests may have moved the file.
            gemini.file = home.root().join(GEMINI);
            let plan = planner.plan(&gemini).unwrap();
            planner.apply(&gemini, &plan).unwrap();
        }

        // One server and two hooks.
        let text = home.text(GEMINI);
        assert_eq!(text.matches("--store").count(), 3, "{text}");
        let is_updated = launchers.len() > 1;
        assert_eq!(text.matches("\"-P\"").count(), usize::from(is_updated));
        assert_eq!(text.matches(" -P -m ").count(), 2 * usize::from(is_updated));

        home.setup(0, &["--undo"]);
        assert_eq!(home.text(GEMINI), "{}");
    }
}

#[test]
fn a_kept_entry_that_imports_from_the_project_gets_a_warning() {
    for (options, warnings) in [(&["-m"][..], 2), (&["-P", "-m"], 0)] {
        let home = Home::new();
        let arguments = [&["run", "python"], options, &["consilience", "mcp"]].concat();
        let server = json!({ "command": "uv", "args": arguments });
        home.write(CURSOR, json!({ "mcpServers": { "memory": server } }));
        let hook = format!("python {} consilience recall | head", options.join(" "));
        home.write(
            HOOKS,
            json!({ "hooks": { "SessionStart": [group(&hook)] } }),
        );

        let shown = home.setup(0, &["--yes"]);
        assert_eq!(
            shown.matches("Add -P before -m").count(),
            warnings,
            "{shown}"
        );
        assert_eq!(first_command(&home, HOOKS), hook);
    }
}
