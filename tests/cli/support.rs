//! Runs the command, and waits for what it does.

use std::ffi::OsString;
use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::Value;

/// This timeout only detects hangs. No test depends on its value.
pub const LIMIT: Duration = Duration::from_mins(3);

pub fn consilience(store: &Path) -> Command {
    command_of(Path::new(env!("CARGO_BIN_EXE_consilience")), store)
}

/// Like [`consilience`], for any version of the program.
pub fn command_of(program: &Path, store: &Path) -> Command {
    let mut command = Command::new(program);
    command
        .env_remove("CONSILIENCE_SPACE")
        .env("CONSILIENCE_STORE", store)
        // Ignore a model that the developer has installed.
        .env("CONSILIENCE_MODEL_DIR", store.with_extension("no-model"))
        // In this repository, facts would record it as their project.
        .current_dir(std::env::temp_dir())
        .stdin(Stdio::null());
    command
}

pub fn run(store: &Path, args: &[&str]) -> Output {
    consilience(store).args(args).output().unwrap()
}

/// Runs a command that must succeed, and returns its stdout.
pub fn ok(store: &Path, args: &[&str]) -> String {
    let output = run(store, args);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.success(),
        "{args:?} exited with {}: {errors}",
        output.status
    );
    String::from_utf8(output.stdout).unwrap()
}

/// Runs a command that must fail with this code, and returns its message.
pub fn fails(store: &Path, code: i32, args: &[&str]) -> String {
    let output = run(store, args);
    let errors = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(code), "{args:?}: {errors}");
    errors
}

pub fn json(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"))
}

/// Waits until a condition is true.
pub fn until(what: &str, mut condition: impl FnMut() -> bool) {
    poll_until(what, &mut condition);
}

/// The body of [`until`], which is compiled once instead of for every condition.
fn poll_until(what: &str, condition: &mut dyn FnMut() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(
            start.elapsed() < LIMIT,
            "timed out after {LIMIT:?} waiting until: {what}"
        );
        sleep(Duration::from_millis(20));
    }
}

/// Returns the value of an environment variable that must locate `what` for a test to run.
pub fn location_of(what: &str, variable: &str) -> OsString {
    match std::env::var_os(variable) {
        Some(location) if !location.is_empty() => location,
        _ => panic!("this test needs {what}: set {variable}, as `.ci/full` does"),
    }
}

/// Fails unless this process may create a mount namespace.
#[cfg(target_os = "linux")]
pub fn assert_can_unshare() {
    assert_installed("unshare");
    let probe = Command::new("unshare").args(["--mount", "true"]).output();
    assert!(
        probe.unwrap().status.success(),
        "this test needs root to create a mount namespace"
    );
}

/// Fails unless `program` can be started.
pub fn assert_installed(program: &str) {
    if let Err(error) = Command::new(program).arg("--version").output() {
        panic!("this test needs the program {program}: {error}");
    }
}

pub fn signal(process: &Child, name: &str) {
    let kill = Command::new("kill")
        .args([name, &process.id().to_string()])
        .status();
    assert!(kill.unwrap().success());
}

pub const SERVE: [&str; 4] = ["serve", "--listen", "/ip4/127.0.0.1/tcp/0", "--no-mdns"];

/// A `serve` process that runs until this value is dropped.
pub struct Served {
    pub process: Child,
    pub ready: Value,
}

impl Served {
    /// Serves on loopback, and writes the process's log next to the store.
    pub fn start(store: &Path, args: &[&str]) -> Self {
        let log = File::create(store.with_extension("log")).unwrap();
        Self::run(consilience(store).args(SERVE).args(args), log.into())
    }

    /// Serves with full logging to the given file.
    pub fn start_with_log(store: &Path, log: Stdio) -> Self {
        Self::run(
            consilience(store)
                .args(SERVE)
                .env("CONSILIENCE_LOG", "debug"),
            log,
        )
    }

    pub fn run(command: &mut Command, log: Stdio) -> Self {
        let mut process = command.stdout(Stdio::piped()).stderr(log).spawn().unwrap();
        let mut line = String::new();
        BufReader::new(process.stdout.take().unwrap())
            .read_line(&mut line)
            .unwrap();
        Self {
            process,
            ready: json(&line),
        }
    }

    pub fn address(&self) -> &str {
        self.ready["listen"][0].as_str().unwrap()
    }

    pub fn kill(mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
    }
}

impl Drop for Served {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
