//! Compiles and runs the Rust example in `README.md`, of which `readme/example.rs` is a copy.
//!
//! The example is not a doctest, because it creates a store in the working directory.

use crate::support::child;

include!("readme/example.rs");

#[test]
fn the_rust_example_in_the_readme_runs() {
    if child::input().is_some() {
        return main().unwrap();
    }

    let block = format!("```rust\n{}```", include_str!("readme/example.rs"));
    assert!(
        include_str!("../README.md").contains(&block),
        "tests/readme/example.rs differs from the example in README.md"
    );

    let folder = tempfile::tempdir().unwrap();
    let output = child::command("example")
        .current_dir(folder.path())
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    let stdout = String::from_utf8(output.stdout).unwrap();
    assert!(stdout.contains("supported by 2 episodes"), "{stdout}");
}
