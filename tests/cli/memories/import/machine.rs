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
            .env_remove("XDG_CONFIG_HOME")
            .env_remove("CLAUDE_CONFIG_DIR")
            .env_remove("CODEX_HOME");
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

    /// Creates a repository whose remote has this name.
    pub fn clone_as(&self, directory: &str, name: &str) {
        let config = format!("[remote \"origin\"]\n\turl = git@example.org:team/{name}.git\n");
        self.write(&format!("{directory}/.git/config"), config);
    }

    pub fn add_worktree(&self, main: &str, directory: &str) {
        let admin = format!("{main}/.git/worktrees/tree");
        let link = format!("{directory}/.git");
        self.write(&link, format!("gitdir: {}\n", self.path(&admin).display()));
        self.write(
            &format!("{admin}/gitdir"),
            self.path(&link).display().to_string(),
        );
    }

    /// Runs `recall`. The session "gemini" is one of Gemini CLI.
    pub fn hook(&self, input: &serde_json::Value) -> String {
        self.write("input", input.to_string());
        let mut command = self.command();
        command
            .args(["recall", "--format=json"])
            .env("GEMINI_SESSION_ID", "gemini");
        let output = command
            .stdin(fs::File::open(self.path("input")).unwrap())
            .output();
        String::from_utf8(output.unwrap().stdout).unwrap()
    }

    pub fn start_in(&self, directory: &str) -> String {
        self.hook(&serde_json::json!({ "cwd": self.path(directory) }))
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
            .filter(|pattern| kind != Kind::Observation || pattern.text.is_some())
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
        other.run(
            &[
                &exchange[..],
                &["--yes", "--cluster-key", key.to_str().unwrap()],
            ]
            .concat(),
        );
        self.run(&exchange);
    }
}
