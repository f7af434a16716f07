//! Runs the Rust example in `README.md`, of which `example.rs` is a copy, and the commands that
//! inspect its stores.
//!
//! The example is not a doctest, because it creates stores in the working directory.

use super::{check_transcript, console_blocks};
use crate::child;

include!("example.rs");

const README: &str = include_str!("../../../../README.md");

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
