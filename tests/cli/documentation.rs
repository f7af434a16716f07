//! Runs the examples from the manual and the help texts in a shell, and checks the command lists.

mod readme;

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::thread::sleep;
use std::time::Duration;

use super::remotes::Repository;
use super::{Served, consilience, ok};

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../..")
        .canonicalize()
        .unwrap()
}

/// Creates a directory with the repository's sample data.
fn sample_directory() -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    symlink(
        repository().join("examples"),
        folder.path().join("examples"),
    )
    .unwrap();
    folder
}

/// Runs shell commands in a directory.
pub fn shell(folder: &Path, lines: &str) -> Command {
    let program = Path::new(env!("CARGO_BIN_EXE_consilience"))
        .parent()
        .unwrap();
    let path = format!("{}:{}", program.display(), std::env::var("PATH").unwrap());
    let mut command = Command::new("bash");
    command
        .args(["-c", lines])
        .current_dir(folder)
        .env("PATH", path)
        .env("CONSILIENCE_MODEL_DIR", folder.join("model"))
        .stdin(Stdio::null());
    command
        .env_remove("CONSILIENCE_SPACE")
        .env_remove("CONSILIENCE_STORE");
    command
}

fn console_blocks(page: &str) -> impl Iterator<Item = &str> {
    let blocks = page.split("```console\n").skip(1);
    blocks.map(|block| block.split("```").next().unwrap())
}

/// Runs the commands of a console block in `folder`, and compares their output with the block's.
/// A shown line is compared only up to its first `…`.
fn check_transcript(folder: &Path, block: &str) {
    let (commands, shown): (Vec<_>, Vec<_>) = block.lines().partition(|l| l.starts_with("$ "));
    let commands: Vec<&str> = commands.iter().map(|command| &command[2..]).collect();
    let lines = commands.join("\n");
    let output = shell(folder, &format!("exec 2>&1\n{lines}"))
        .output()
        .unwrap();
    let printed = String::from_utf8(output.stdout).unwrap();
    // These values differ between runs.
    let constant = |line: &str| match line.split_once("  ") {
        Some((name @ ("seconds" | "root" | "line of dump"), _)) => name.to_owned(),
        // Gossip and pulls race, but each mechanism must deliver something.
        Some((
            name @ ("events by gossip" | "events by pull" | "patterns by Merkle repair"),
            count,
        )) if count.trim() != "0" => name.to_owned(),
        _ => line.to_owned(),
    };

    assert_eq!(printed.lines().count(), shown.len(), "{lines}\n{printed}");
    for (printed, shown) in printed.lines().zip(shown) {
        let (printed, shown) = (constant(printed), constant(shown));
        match shown.split_once('…') {
            Some((start, _)) => assert!(printed.starts_with(start), "{lines}\n{printed}"),
            None => assert_eq!(printed, shown, "{lines}"),
        }
    }
}

#[test]
#[ignore = "slow"]
fn commands_print_what_the_manual_shows() {
    let manual = fs::read_to_string(repository().join("docs/library/command-line.md")).unwrap();
    let mut count = 0;
    for block in console_blocks(&manual) {
        check_transcript(sample_directory().path(), block);
        count += 1;
    }
    assert!(count >= 2, "the manual shows the output of {count} blocks");
}

/// Returns the names of the commands that a top-level help text lists.
fn listed_commands(help: &str) -> Vec<&str> {
    help.lines()
        .take_while(|line| *line != "Options:")
        .filter_map(|line| line.strip_prefix("  ")?.split_whitespace().next())
        .collect()
}

#[test]
fn short_help_fits_on_one_screen_and_lists_the_common_commands() {
    let output = consilience(Path::new("/home/someone/projects/assistant/memories"))
        .arg("-h")
        .env("COLUMNS", "80")
        .output()
        .unwrap();
    assert!(output.status.success());

    let help = String::from_utf8(output.stdout).unwrap();
    assert!(help.lines().count() <= 30, "{help}");
    assert!(
        help.lines().all(|line| line.chars().count() <= 80),
        "{help}"
    );
    assert_eq!(
        listed_commands(&help).join(" "),
        "demo observe get ls dump load serve invite join status setup remember search open"
    );
    assert!(
        help.contains("assistants and machines:\n  setup "),
        "{help}"
    );
    assert!(help.contains("Rust or Python program:\n  demo "), "{help}");
}

#[test]
fn long_help_man_page_and_completions_list_all_commands() {
    let print = |args: &[&str]| ok(Path::new("none"), args);
    let help = print(&["--help"]);
    let man_page = print(&["man"]);
    let completions = print(&["completions", "fish"]);

    let listed = listed_commands(&help);
    let mut completed: Vec<&str> = completions
        .lines()
        .filter_map(|line| line.split_once("_needs_command\" -f -a \""))
        .filter_map(|(_, rest)| rest.split('"').next())
        .collect();
    // `isolate` is hidden, because it is only for testing.
    completed.retain(|name| !["help", "isolate"].contains(name));
    assert_eq!(
        BTreeSet::from_iter(&listed),
        BTreeSet::from_iter(&completed)
    );

    for name in listed {
        assert!(
            man_page.contains(&format!("consilience\\-{name}(1)")),
            "{name}"
        );
    }
}

/// The example commands from the help texts, in the order in which the subcommands are listed.
fn examples() -> Vec<(String, String)> {
    let help = |args: &[&str]| ok(Path::new("none"), args);
    let overview = help(&["--help"]);
    let mut all = Vec::new();
    for verb in listed_commands(&overview) {
        let text = help(&["help", verb]);
        let (_, examples) = text
            .split_once("\nExamples")
            .unwrap_or_else(|| panic!("{verb}"));
        let examples = examples.lines().filter_map(|line| line.strip_prefix("  "));
        all.extend(examples.map(|example| (verb.to_owned(), example.to_owned())));
    }
    all
}

#[test]
#[ignore = "slow"]
fn all_examples_in_help_texts_work() {
    let folder = sample_directory();
    let [store, peer] = ["memories", "peer"].map(|name| folder.path().join(name));
    let samples = repository().join("examples/observations.jsonl");
    ok(
        &store,
        &["load", "--as-observations", samples.to_str().unwrap()],
    );
    ok(
        &store,
        &["cite", "--space", "old-project", "pattern", "episode"],
    );
    let served = Served::start(&store, &[]);
    let ticket = ok(&store, &["invite", "--address", served.address()]);
    ok(&peer, &["join", ticket.trim()]);
    let other = Served::start(&peer, &["--name", "laptop"]);
    let repository = Repository::create(folder.path(), "team");
    fs::create_dir(folder.path().join("other")).unwrap();
    let examples = examples();
    assert!(examples.len() > 50, "{examples:?}");
    for (number, (verb, example)) in examples.into_iter().enumerate() {
        // The tests in `memories/model.rs` cover this command without a download.
        if example.contains("model install") {
            continue;
        }
        let line = example
            .replace("TICKET", ticket.trim())
            .replace("ADDRESS", other.address())
            .replace("PEER_ID", other.ready["peer_id"].as_str().unwrap())
            .replace("/ip4/192.0.2.1/tcp/4747", served.address())
            .replace("GIT_URL", &repository.url())
            // A new store has another key.
            .replace("FOLDER", if verb == "serve" { "other" } else { "." })
            .replace(":9747", ":0");
        let mut command = shell(folder.path(), &line);
        // These commands need a new store, because "memories" is already being served.
        let is_new = ["serve", "join"].contains(&verb.as_str());
        let name = if is_new {
            format!("new-{number}")
        } else {
            "memories".into()
        };
        command.env("CONSILIENCE_STORE", name);
        if verb == "setup" {
            fs::create_dir_all(folder.path().join("home/.cursor")).unwrap();
            command.env("HOME", folder.path().join("home"));
        }
        if example.contains("erase --episode") {
            // Earlier examples have erased the patterns that cite it.
            ok(&folder.path().join("memories"), &["cite", "walks", "ep-17"]);
        }
        command.env("BROWSER", "true");
        if ["serve", "watch", "open"].contains(&verb.as_str()) {
            let mut process = command.stdout(Stdio::null()).spawn().unwrap();
            sleep(Duration::from_millis(500));
            assert!(
                process.try_wait().unwrap().is_none(),
                "{example} exited early"
            );
            process.kill().unwrap();
            process.wait().unwrap();
            continue;
        }
        let Output { status, stderr, .. } = command.output().unwrap();
        // The store has changed since the dump.
        let is_expected = status.success() || (verb == "diff" && status.code() == Some(1));
        assert!(
            is_expected,
            "{example}: {}",
            String::from_utf8_lossy(&stderr)
        );
    }
}
