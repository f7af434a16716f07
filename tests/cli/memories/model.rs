//! Tests of `consilience model`, and of the embeddings that the installed model computes.
//!
//! Most tests use a tiny model. Those for the default model need `CONSILIENCE_TEST_MODEL` to name
//! a directory in which it is installed.
#![cfg(feature = "semantic")]

mod embeddings;
mod install;
mod tiny;

use std::path::{Path, PathBuf};
use std::process::Command;

use consilience_memory::semantic::ModelDirectory;
use tempfile::TempDir;

use crate::{consilience, json};

/// A user with an empty model directory.
struct User(TempDir);

impl User {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn with_tiny_model() -> Self {
        let user = Self::new();
        user.install(&tiny::repository(tiny::WORDS));
        user
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn models(&self) -> ModelDirectory {
        ModelDirectory::new(self.path("models"))
    }

    /// Builds a `model` command that uses no proxy.
    fn command(&self, args: &[&str]) -> Command {
        let mut command = consilience(&self.path("store"));
        command
            .current_dir(self.0.path())
            .env("CONSILIENCE_MODEL_DIR", self.path("models"))
            .env("NO_PROXY", "*")
            .arg("model")
            .args(args);
        command
    }

    /// Writes a repository to the directory `copy`, and installs it from there.
    fn install(&self, files: &tiny::Files) {
        tiny::write(files, &self.path("copy"));
        succeeds(&mut self.command(&["install", "copy"]));
    }

    fn status(&self) -> serde_json::Value {
        json(&succeeds(&mut self.command(&["--json"])))
    }
}

/// Returns the stdout of a command that must succeed.
fn succeeds(command: &mut Command) -> String {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap()
}

/// Checks the exit code of a command, and a part of its message.
fn fails_with(command: &mut Command, code: i32, problem: &str) {
    let output = command.output().unwrap();
    let message = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(code), "{message}");
    assert!(message.contains(problem), "{message}");
}

/// Returns the entries of a directory whose names start with `prefix`.
fn entries(directory: &Path, prefix: &str) -> Vec<PathBuf> {
    let entries = directory.read_dir().into_iter().flatten().flatten();
    let mut paths: Vec<PathBuf> = entries
        .filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix))
        .map(|entry| entry.path())
        .collect();
    paths.sort();
    paths
}

/// Returns the directory in which the real default model is installed.
pub fn default_model() -> PathBuf {
    crate::location_of("the default model", "CONSILIENCE_TEST_MODEL").into()
}
