//! Runs part of a test in a child process, which the test can kill or give other surroundings.
//!
//! The child process runs the same test again. Such a test therefore starts with a call to
//! [`input`], which tells the two roles apart.

use std::ffi::OsStr;
use std::process::Command;
use std::{env, thread};

const INPUT_VARIABLE: &str = "CONSILIENCE_TEST_CHILD";

/// Returns a command that runs the current test in a child process, and passes it `input`. Call it
/// on the test's own thread, to which the harness has given the name of the test.
pub fn command(input: impl AsRef<OsStr>) -> Command {
    let thread = thread::current();
    let test = thread.name().expect("the thread of a test has a name");
    let mut command = Command::new(env::current_exe().unwrap());
    command
        .args(["--exact", test, "--include-ignored", "--nocapture"])
        .env(INPUT_VARIABLE, input);
    command
}

/// Returns what the parent passed to [`command`], or `None` if this process is not a child.
pub fn input() -> Option<String> {
    env::var(INPUT_VARIABLE).ok()
}
