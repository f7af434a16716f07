//! A home directory with a store, in which tests write notes and import them.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use consilience::Store;
use consilience_memory::{Entity, Kind, Memory, entity_name, text};
use tempfile::TempDir;

use crate::consilience;

pub struct Machine {
    home: TempDir,
}

impl Machine {
    pub fn new() -> Self {
        let home = tempfile::tempdir().unwrap();
        Self { home }
    }

    pub fn path(&self, relative: &str) -> PathBuf {
        self.home.path().join(relative)
    }

    pub fn write(&self, file: &str, content: impl AsRef<[u8]>) {
        let path = self.path(file);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    pub fn delete(&self, file: &str) {
        fs::remove_file(self.path(file)).unwrap();
    }

    pub fn command(&self) -> Command {
        let mut command = consilience(&self.path("store"));
        command
            .current_dir(self.home.path())
            .env("HOME", self.home.path())
            .env("USERPROFILE", self.home.path())
            .env_remove("XDG_CONFIG_HOME");
        command
    }

    /// Runs a command that must exit with `code`, and returns its stdout followed by its stderr.
    pub fn exits(&self, code: i32, args: &[&str]) -> String {
        let output = self.command().args(args).output().unwrap();
        let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(code), "{args:?}: {printed}");
        printed
    }

    pub fn run(&self, args: &[&str]) -> String {
        self.exits(0, args)
    }

    pub fn import(&self, path: &str) -> String {
        self.run(&["mcp", "--import", path])
    }

    pub fn memory(&self) -> Memory {
        let store = Store::open(self.path("store")).unwrap();
        Memory::new(store.space("default").unwrap())
    }

    /// Stores facts in a session, as assistants do and as imports of earlier versions did.
    pub fn state(&self, session: &str, name: &str, facts: &[&str]) {
        let memory = self.memory();
        memory.start_session(session);
        let facts = facts.iter().map(ToString::to_string).collect();
        let entity = Entity::new(name.into(), "note".into(), facts);
        memory.create_entities(vec![entity]).unwrap();
    }

    /// Returns all facts as `ENTITY: TEXT`, sorted.
    pub fn facts(&self) -> Vec<String> {
        self.list(Kind::Observation)
    }

    /// Returns all entities as `NAME: TYPE`, sorted.
    pub fn entities(&self) -> Vec<String> {
        self.list(Kind::Entity)
    }

    fn list(&self, kind: Kind) -> Vec<String> {
        let patterns = self.memory().space().snapshot().unwrap();
        let mut lines: Vec<_> = patterns
            .values()
            .filter(|pattern| Kind::of(pattern) == Some(kind))
            .map(|pattern| format!("{}: {}", entity_name(pattern), text(pattern)))
            .collect();
        lines.sort();
        lines
    }

    pub fn id(&self, words: &str) -> String {
        let fact = self.memory().find_fact(words).unwrap();
        fact.pattern.id.to_string()
    }

    pub fn episodes(&self, words: &str) -> Vec<String> {
        let fact = self.memory().find_fact(words).unwrap();
        let episodes = fact.pattern.episodes.iter();
        episodes.map(ToString::to_string).collect()
    }

    /// Exchanges changes in both directions through a shared folder.
    pub fn sync(&self, other: &Self) {
        let folder = self.path("shared");
        fs::create_dir_all(&folder).unwrap();
        let key = self.path("store/cluster.key");
        let exchange = ["exchange", folder.to_str().unwrap()];
        self.run(&exchange);
        other.run(&[&exchange[..], &["--cluster-key", key.to_str().unwrap()]].concat());
        self.run(&exchange);
    }
}
