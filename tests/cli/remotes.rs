//! Tests for remotes and saved sync settings, with the real `git` and local repositories.
//! `machines/git_server.rs` uses real servers.

mod background;
mod commands;
mod git;
mod histories;
mod hosts;
mod key_histories;
mod keys;
mod limits;
mod logins;
mod lost_files;
mod repository;
mod saved_spaces;
mod selection;
mod status;
mod tickets;

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use serde_json::Value;
use tempfile::TempDir;

pub use self::repository::{Repository, cluster_key};
use crate::{consilience, json};

/// The git configuration of each machine maps this prefix to the test's directory.
const HOST: &str = "https://git.example.invalid/";
const URL: &str = "https://git.example.invalid/memory.git";
/// An address for tickets at which nothing listens. Another test may have taken the real port.
const OFFLINE: &str = "--address /ip4/127.0.0.1/tcp/1";

/// A directory with the repository at [`URL`].
struct World {
    directory: TempDir,
    repository: Repository,
}

impl World {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        Self {
            repository: Repository::create(directory.path(), "memory"),
            directory,
        }
    }

    fn path(&self) -> &Path {
        self.directory.path()
    }

    fn machine(&self, name: &str) -> Machine {
        let home = self.path().join(name);
        fs::create_dir(&home).unwrap();
        let configuration = format!(
            "[url \"file://{}/\"]\ninsteadOf = {HOST}\n\
             [user]\nname = {name}\nemail = {name}@example.com\n",
            self.path().display()
        );
        fs::write(home.join(".gitconfig"), configuration).unwrap();
        Machine {
            store: home.join("store"),
            home,
        }
    }

    /// A machine with one pattern, whose personal memory syncs through the repository.
    fn laptop(&self) -> Machine {
        let laptop = self.machine("laptop");
        laptop.ok("cite tea chat");
        laptop.ok(&format!("remote add {URL} --yes"));
        laptop
    }

    /// Another machine of the owner of `first`.
    fn paired_with(&self, first: &Machine, name: &str) -> Machine {
        let machine = self.machine(name);
        machine.join(&first.ticket("invite"));
        machine
    }

    /// The members of the memory "shop", which syncs through the repository.
    fn team<const N: usize>(&self, names: [&str; N]) -> [Machine; N] {
        let machines = names.map(|name| self.machine(name));
        machines[0].ticket(&format!("share shop --as {}", names[0]));
        machines[0].ok(&format!("--memory shop remote add {URL}"));
        let ticket = machines[0].ticket("share shop");
        for (machine, name) in machines.iter().zip(names).skip(1) {
            machine.join(&format!("{ticket} --as {name}"));
        }
        machines
    }
}

struct Machine {
    home: PathBuf,
    store: PathBuf,
}

impl Machine {
    fn command(&self, line: &str) -> Command {
        let mut command = consilience(&self.store);
        command
            .args(line.split_whitespace())
            .env("HOME", &self.home)
            .env_remove("XDG_CONFIG_HOME");
        command
    }

    fn run(&self, code: i32, line: &str) -> Output {
        let output = self.command(line).output().unwrap();
        assert_eq!(output.status.code(), Some(code), "{line}: {output:?}");
        output
    }

    /// Returns stdout.
    fn ok(&self, line: &str) -> String {
        String::from_utf8(self.run(0, line).stdout).unwrap()
    }

    /// Asserts that a command exits with `code`, and prints `expected` to stderr.
    fn says(&self, code: i32, line: &str, expected: &str) {
        let messages = String::from_utf8(self.run(code, line).stderr).unwrap();
        assert!(messages.contains(expected), "{line}: {messages}");
    }

    fn ticket(&self, line: &str) -> String {
        self.ok(&format!("{line} {OFFLINE}")).trim().into()
    }

    fn join(&self, arguments: &str) {
        self.ok(&format!("join {arguments} --yes"));
    }

    fn remotes(&self) -> Vec<Value> {
        self.ok("remote --json").lines().map(json).collect()
    }

    fn key(&self) -> [u8; 32] {
        cluster_key(&self.store)
    }

    fn shared_store(&self) -> PathBuf {
        only_subdirectory(&self.store.join("shared"))
    }

    /// The directory with the state and the caches of the personal memory's only remote.
    fn link(&self) -> PathBuf {
        only_subdirectory(&self.store.join("remotes"))
    }
}

pub fn only_subdirectory(directory: &Path) -> PathBuf {
    let paths = fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().path());
    let [only] = paths
        .filter(|path| path.is_dir())
        .collect::<Vec<_>>()
        .try_into()
        .unwrap();
    only
}
