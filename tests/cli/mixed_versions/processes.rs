//! A process of one version meets a store that the other version has open.

use std::fs::{self, File};
use std::time::{Duration, Instant};

use super::{Node, both_versions, in_both_orders};

/// The exit code for a store that another process has open.
const LOCKED: i32 = 11;

/// The time after which assistants give up on the hooks that `setup` adds.
const HOOK_TIMEOUT: Duration = Duration::from_secs(5);

/// The version of `other`, with the store of `holder`.
fn visitor(holder: &Node, other: &Node) -> Node {
    Node {
        program: other.program.clone(),
        store: holder.store.clone(),
    }
}

/// Runs the hook for a prompt, which must succeed in time, and returns what the assistant gets.
fn recall(node: &Node, format: &str) -> String {
    let prompt = node.store.with_extension("prompt");
    let input = r#"{"hook_event_name": "UserPromptSubmit", "prompt": "When is the ferry?"}"#;
    fs::write(&prompt, input).unwrap();
    let mut hook = node.command(&format!("recall --format {format}"));
    hook.stdin(File::open(prompt).unwrap());

    let start = Instant::now();
    let output = hook.output().unwrap();
    assert!(start.elapsed() < HOOK_TIMEOUT, "{:?}", start.elapsed());
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

#[test]
#[ignore = "needs an earlier version"]
fn a_command_of_the_other_version_is_refused_and_says_what_to_restart() {
    in_both_orders(|holder, other| {
        holder.ok("cite tea ep-1");
        let served = holder.serve();
        let process = format!("process {} ", served.process.id());
        let contents = holder.contents();

        let visitor = visitor(holder, other);
        for line in ["ls", "cite tea refused", "erase tea", "peers", "repair"] {
            let output = visitor.run(line);
            let message = String::from_utf8_lossy(&output.stderr);
            assert_eq!(output.status.code(), Some(LOCKED), "{line}: {message}");
            for part in [&process, "version", "restart"] {
                assert!(message.contains(part), "{line}: {message}");
            }
        }
        assert_eq!(holder.contents(), contents);
        holder.ok("cite tea ep-2");
    });
}

#[test]
#[ignore = "needs an earlier version"]
fn a_hook_of_the_other_version_does_not_block_a_prompt() {
    in_both_orders(|holder, other| {
        holder.ok("remember The ferry leaves at noon");
        let _served = holder.serve();

        for format in ["text", "json"] {
            assert!(recall(holder, format).contains("noon"));
            assert!(!recall(&visitor(holder, other), format).contains("noon"));
        }
    });
}

#[test]
#[ignore = "needs an earlier version"]
fn a_store_is_not_upgraded_while_the_earlier_version_has_it_open() {
    let folder = tempfile::tempdir().unwrap();
    let [current, earlier] = both_versions(&folder.path().join("store"));
    earlier.ok("cite tea ep-1");
    let served = earlier.serve();
    assert!(!current.run("cite tea refused").status.success());
    served.kill();

    assert_eq!(earlier.format(), 1);
    assert_eq!(earlier.patterns("ls"), ["tea"]);
}
