//! Command lines that start `consilience`, as found in server entries and hooks.

use std::env;
use std::ffi::OsString;
use std::path::{Path, PathBuf, absolute};

use serde_json::Value;

use super::effects::Effects;
use super::variables::expand;
use crate::error::Result;
use crate::platform::program_name;
use crate::support::system::memory_folder;

const PROGRAM: &str = "consilience";
/// The option of Python that runs a module.
const MODULE: &str = "-m";
/// The option of Python that keeps the working directory off the import path.
const SAFE_PATH: &str = "-P";

/// A command line, split into the parts that `setup` manages and those that the user added.
#[derive(Clone, PartialEq)]
pub struct Invocation {
    /// The words up to and including the program, such as `python -P -m consilience`.
    pub launcher: Vec<String>,
    pub store: Option<String>,
    pub space: Option<String>,
    subcommand: &'static str,
    /// All other arguments, in their original order.
    pub extra: Vec<String>,
}

impl Invocation {
    /// Returns `None` unless `words` run the subcommand `subcommand` of this program.
    pub fn parse(words: &[String], subcommand: &'static str) -> Option<Self> {
        let (launcher, arguments) = words.split_at(program_index(words)? + 1);

        let launcher = launcher.to_vec();
        let mut invocation = Self {
            launcher,
            store: None,
            space: None,
            subcommand,
            extra: Vec::new(),
        };
        let mut has_subcommand = false;
        let mut arguments = arguments.iter();
        while let Some(argument) = arguments.next() {
            let (name, inline_value) = match argument.split_once('=') {
                Some((name, value)) => (name, Some(value.to_owned())),
                None => (argument.as_str(), None),
            };
            match name {
                "--store" => invocation.store = inline_value.or_else(|| arguments.next().cloned()),
                "--space" => invocation.space = inline_value.or_else(|| arguments.next().cloned()),
                _ if has_subcommand || name.starts_with('-') => {
                    invocation.extra.push(argument.clone());
                }
                _ if argument == subcommand => has_subcommand = true,
                _ => return None,
            }
        }
        has_subcommand.then_some(invocation)
    }

    pub fn words(&self) -> Vec<String> {
        let mut words = self.launcher.clone();
        for (name, value) in [("--store", &self.store), ("--space", &self.space)] {
            if let Some(value) = value {
                words.extend([name.to_owned(), value.clone()]);
            }
        }
        words.push(self.subcommand.to_owned());
        words.extend(self.extra.iter().cloned());
        words
    }

    /// Whether another program starts ours, such as `ssh`, `docker` or `uvx`. The store may then
    /// be on another machine.
    pub fn is_wrapped(&self) -> bool {
        match self.launcher.as_slice() {
            [_] => false,
            [_, flag, _] => flag != MODULE,
            [_, first, second, _] => first != SAFE_PATH || second != MODULE,
            _ => true,
        }
    }

    /// Returns a warning if Python would import modules from the working directory, which is the
    /// open project. The warning refers to the entry as `label`.
    pub fn import_warning(&self, label: &str) -> Option<String> {
        let [options @ .., flag, _] = self.launcher.as_slice() else {
            return None;
        };
        // Isolated mode implies a safe path.
        let is_safe = options.iter().any(|word| word == SAFE_PATH || word == "-I");
        (flag == MODULE && !is_safe).then(|| {
            format!(
                "warning: {label} runs Python code from the open project. Add {SAFE_PATH} before \
                 {MODULE} in its command"
            )
        })
    }

    /// The store as configured. `env` holds the environment variables of the entry.
    fn configured_store<'a>(&'a self, env: &'a Value) -> Option<&'a str> {
        self.store
            .as_deref()
            .or_else(|| env["CONSILIENCE_STORE"].as_str())
    }
}

/// The program, store and space that assistants should use.
#[derive(Debug)]
pub struct Target {
    launcher: Vec<String>,
    store: PathBuf,
    space: Option<String>,
    may_replace: bool,
}

impl Target {
    /// Creates the target for the store directory `store`. `program` is the command that starts
    /// `consilience`: a path, followed by any arguments that precede the program's own.
    ///
    /// Fails if `store` cannot be made absolute.
    pub fn new(program: &[OsString], store: &Path, space: Option<&str>) -> Result<Self> {
        Ok(Self {
            launcher: program
                .iter()
                .map(|word| word.display().to_string())
                .collect(),
            store: absolute(store)?,
            space: space.map(str::to_owned),
            may_replace: false,
        })
    }

    /// Allows replacing an entry even if its facts are not migrated: an official memory server
    /// whose file cannot be fully imported, or an entry for another store.
    pub fn allow_replacing(&mut self) {
        self.may_replace = true;
    }

    pub(super) fn may_replace(&self) -> bool {
        self.may_replace
    }

    /// The command line for a new entry or hook.
    pub(super) fn invocation(&self, subcommand: &'static str) -> Invocation {
        Invocation {
            launcher: self.launcher.clone(),
            store: Some(self.store.display().to_string()),
            space: self.space.clone(),
            subcommand,
            extra: Vec::new(),
        }
    }

    /// Whether `old` opens the target store.
    pub(super) fn has_store_of(&self, old: &Invocation, env: &Value) -> bool {
        let store = match old.configured_store(env) {
            Some(store) if Path::new(store) == self.store => Some(self.store.clone()),
            Some(store) => expand(store),
            None => memory_folder(),
        };
        let is_local = !old.is_wrapped() || old.launcher == self.launcher;
        is_local && store.is_some_and(|store| store.is_absolute() && is_same(&store, &self.store))
    }

    /// Whether `old` opens the target store, and the target space if the user named one.
    pub(super) fn matches(&self, old: &Invocation, env: &Value) -> bool {
        self.has_store_of(old, env) && (self.space.is_none() || self.space == old.space)
    }

    /// Whether `old` has exactly the store and space that `setup` would write now.
    pub(super) fn equals(&self, old: &Invocation, env: &Value) -> bool {
        self.has_store_of(old, env) && self.space == old.space
    }

    /// Returns `old` with the current location of the program.
    pub(super) fn relocate(&self, old: &Invocation) -> Invocation {
        Invocation {
            launcher: self.launcher.clone(),
            ..old.clone()
        }
    }

    /// Points `old` to the target, keeping the arguments that the user added.
    ///
    /// An invocation of another store is returned unchanged, unless the user asked for the switch
    /// by naming a store or passing `--replace`. Both outcomes are reported in a message that
    /// refers to the entry as `label`.
    pub(super) fn update(
        &self,
        old: &Invocation,
        env: &Value,
        label: &str,
        effects: &mut Effects,
    ) -> Invocation {
        let mut new = self.relocate(old);
        if !self.has_store_of(old, env) {
            let store = old
                .configured_store(env)
                .map(PathBuf::from)
                .or_else(memory_folder);
            let source = if old.is_wrapped() {
                format!("`{}`", old.launcher.join(" "))
            } else {
                format!("the store {}", store.unwrap_or_default().display())
            };
            let is_explicit = memory_folder().is_none_or(|default| default != self.store);
            if !self.may_replace && (old.is_wrapped() || !is_explicit) {
                let hint = format!("`setup --replace` switches it to {}", self.store.display());
                effects
                    .messages
                    .push(format!("keeps {label}, which uses {source}. {hint}"));
                effects.keeps_entry = true;
                return old.clone();
            }
            effects.messages.push(format!(
                "switches {label} from {source} to {}. Facts are not copied",
                self.store.display()
            ));
            new.store = Some(self.store.display().to_string());
        }
        if let Some(space) = self.space.as_ref().filter(|_| self.space != old.space) {
            let message = format!("switches {label} to the space {space}. Facts are not copied");
            effects.messages.push(message);
            new.space = Some(space.clone());
        }
        effects.updates_entry |= new != *old;
        new
    }
}

/// The position of the word that names this program.
fn program_index(words: &[String]) -> Option<usize> {
    let first = words.first()?;
    // In the Python package, the current executable is the interpreter.
    if let Some(index) = words.windows(2).position(|pair| pair == [MODULE, PROGRAM]) {
        return Some(index + 1);
    }
    // A downloaded binary can have a version in its name. `setup` always writes `--store` next.
    let is_renamed =
        program_name(first).contains(PROGRAM) && words.get(1).is_some_and(|word| word == "--store");
    if is_renamed || env::current_exe().is_ok_and(|program| program == Path::new(first)) {
        return Some(0);
    }
    words.iter().position(|word| program_name(word) == PROGRAM)
}

fn is_same(left: &Path, right: &Path) -> bool {
    left == right || matches!((left.canonicalize(), right.canonicalize()), (Ok(a), Ok(b)) if a == b)
}
