//! Runs the examples in `README.md`: the merge in a shell, the Rust program, of which `example.rs`
//! is a copy, and the commands that inspect the program's stores.
//!
//! The program is not a doctest, because it creates stores in the working directory.

use super::{check_transcript, console_blocks, shell};
use crate::child;

include!("example.rs");

const README: &str = include_str!("../../../README.md");

#[test]
fn the_two_stores_in_the_readme_merge_equally_in_both_orders() {
    let (_, section) = README.split_once("\n## Merge two stores\n").unwrap();
    let (_, block) = section.split_once("```sh\n").unwrap();
    let (commands, _) = block.split_once("```").unwrap();

    let folder = tempfile::tempdir().unwrap();
    let output = shell(folder.path(), &format!("set -e\n{commands}"))
        .env("TMPDIR", folder.path())
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");

    let printed = String::from_utf8(output.stdout).unwrap();
    for expected in [
        "equal",
        "episodes             ep-1, ep-2, ep-3",
        "highest of any node  0.900",
        "confidence           0.700",
    ] {
        assert!(printed.lines().any(|line| line == expected), "{printed}");
    }
}

#[test]
fn the_two_nodes_in_the_readme_merge_as_shown() {
    if child::input().is_some() {
        return main().unwrap();
    }

    let (_, after_example) = README
        .split_once(&format!("```rust\n{}```", include_str!("example.rs")))
        .expect("example.rs is a copy of the example in README.md");

    let folder = tempfile::tempdir().unwrap();
    let output = child::command("example")
        .current_dir(folder.path())
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    check_transcript(folder.path(), console_blocks(after_example).next().unwrap());
}
