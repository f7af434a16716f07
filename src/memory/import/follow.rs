//! Follows the notes that Claude Code keeps, with a tracked import whenever they change.
//!
//! `following/state.json` in the store records the user's consent, and salted hashes of the lines
//! that were imported. A line is imported once: if its fact is missing later, the user has deleted
//! or erased it. The notes themselves are only read.
//!
//! The notes of Codex are not followed, because they name their project only in free text that a
//! model has written.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;
use std::{env, fs, io};

use consilience::Store;
use itertools::Itertools;
use serde::{Deserialize, Serialize};

use super::parse::walk::{Listing, list_notes};
use super::parse::{Import, auto_memory};
use super::transfer::ImportLedger;
use crate::error::{Context, Result, ensure};
use crate::facts::{Memory, observation_id};
use crate::graph::import_episodes::import_episodes;
use crate::graph::secrets::{find_secret, labelled};
use crate::graph::view::text;
use crate::platform::directory_from_env;
use crate::support::state_files::{DirectoryLock, read_json, write_json};

const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The setting of a personal store to follow the notes of Claude Code on this machine.
#[derive(Clone)]
pub struct Following {
    store_directory: PathBuf,
}

/// The thread that [`Following::start`] starts. Dropping it runs one last import.
pub struct Follower {
    stop: Sender<()>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct State {
    /// The directory that the user has agreed to follow.
    projects: Option<PathBuf>,
    space: String,
    salt: u64,
    directories: BTreeMap<PathBuf, Progress>,
}

/// The state of the import from one memory directory.
#[derive(Default, Serialize, Deserialize)]
struct Progress {
    /// A hash of the names, sizes and modification times of its notes.
    stamp: u64,
    /// Hashes of the lines that it had.
    seen: BTreeSet<u64>,
    /// Hashes of the lines whose facts have disappeared.
    gone: BTreeSet<u64>,
}

impl Following {
    /// Refers to the setting of the store in `directory`. Reads nothing.
    pub fn of(directory: &Path) -> Self {
        Self {
            store_directory: directory.into(),
        }
    }

    /// Returns the directory under which Claude Code keeps its notes. It need not exist.
    pub fn source() -> Option<PathBuf> {
        let base = directory_from_env("CLAUDE_CONFIG_DIR")
            .or_else(|| Some(env::home_dir()?.join(".claude")));
        Some(base?.join("projects"))
    }

    /// Returns the memory directories under [`Following::source`], one for each project.
    pub fn directories(source: &Path) -> Vec<PathBuf> {
        let entries = fs::read_dir(source).into_iter().flatten().flatten();
        let paths = entries.map(|entry| entry.path().join(auto_memory::DIRECTORY));
        paths
            .filter(|path| path.is_dir() && path.to_str().is_some())
            .sorted()
            .collect()
    }

    /// Returns whether the user has agreed.
    pub fn is_enabled(&self) -> Result<bool> {
        Ok(read_json::<State>(&self.file())?.projects.is_some())
    }

    /// Records the user's consent to import from `source` into `space`.
    pub fn enable(&self, source: &Path, space: &str) -> Result<()> {
        let salt = getrandom::u64().map_err(|error| io::Error::other(error.to_string()))?;
        self.change(|state| {
            if state.space != space {
                *state = State {
                    space: space.into(),
                    salt,
                    ..State::default()
                };
            }
            state.projects = Some(source.into());
        })
    }

    /// Stops following. Imported facts stay, and so does the record of erased ones.
    pub fn disable(&self) -> Result<()> {
        self.change(|state| state.projects = None)
    }

    /// Imports what has changed, and returns the number of new facts. Does nothing without consent,
    /// or while another process is importing. A directory that fails does not stop the others.
    pub fn import(&self, store: &Store) -> Result<usize> {
        if !self.file().exists() {
            return Ok(0);
        }
        let Some(_lock) = DirectoryLock::try_acquire(&self.directory())? else {
            return Ok(0);
        };
        let mut state: State = read_json(&self.file())?;
        let Some(source) = &state.projects else {
            return Ok(0);
        };
        // Deleting a project's notes retracts them. Resetting Claude Code, which also removes the
        // directories above them, must not.
        let known = state
            .directories
            .keys()
            .filter(|path| path.starts_with(source) && path.parent().is_some_and(Path::is_dir));
        let directories: BTreeSet<_> = known.cloned().chain(Self::directories(source)).collect();
        let import = |path: &PathBuf| {
            self.import_directory(store, &mut state, path)
                .context(path.display())
        };
        directories
            .iter()
            .map(import)
            .collect_vec()
            .into_iter()
            .sum()
    }

    /// Imports every few seconds on a thread, which passes each new problem to `report`.
    pub fn start(self, store: &Store, report: fn(&str)) -> Result<Follower> {
        let store = store.clone();
        let (stop, stopped) = channel();
        let mut last_problem = None;
        let mut import = move || {
            let problem = self.import(&store).err().map(|error| error.to_string());
            if let Some(new) = problem.as_ref().filter(|_| problem != last_problem) {
                report(&format!("cannot import the notes of Claude Code: {new}"));
            }
            last_problem = problem;
        };
        let thread = thread::Builder::new()
            .name("consilience-notes".into())
            .spawn(move || {
                import();
                while stopped.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    import();
                }
                import();
            })?;
        Ok(Follower {
            stop,
            thread: Some(thread),
        })
    }

    fn import_directory(&self, store: &Store, state: &mut State, path: &Path) -> Result<usize> {
        let listing = match path.parent() {
            Some(parent) if !path.try_exists()? => Listing {
                root: parent.canonicalize()?.join(auto_memory::DIRECTORY),
                ..Listing::default()
            },
            _ => list_notes(path)?,
        };
        let stamp = stamp(&listing);
        let progress = state.directories.entry(path.into()).or_default();
        if progress.stamp == stamp {
            return Ok(0);
        }

        ensure(
            store.cluster().shared_key()?.is_none(),
            "the store is a shared memory",
        )?;
        let memory = Memory::new(store.space(&state.space)?);
        let ledger = ImportLedger::open(store, &self.store_directory)?;
        let mut parsed = if listing.notes.is_empty() {
            Import::default()
        } else {
            Import::read(path)?
        };
        parsed.directory = Some(listing.root.clone());

        let mut files = ledger.files(memory.space())?;
        files.retain(|_, file| file.starts_with(&listing.root));
        let view = memory.view()?;
        let own = view.observations().filter(|fact| {
            import_episodes(fact)
                .any(|episode| episode.tag.is_some_and(|tag| files.contains_key(tag)))
        });
        let line_hash = |line: &str| hash(&format!("{} {line}", state.salt));
        let (ids, present): (BTreeSet<_>, BTreeSet<_>) = own
            .map(|fact| (fact.id.as_str(), line_hash(text(fact))))
            .unzip();

        let gone = &(&progress.gone | &progress.seen) - &present;
        // The notes get another directory when their project moves.
        let anywhere: BTreeSet<_> = view
            .observations()
            .map(|fact| line_hash(text(fact)))
            .collect();
        let known = state
            .directories
            .values()
            .flat_map(|progress| progress.seen.union(&progress.gone));
        let skipped: BTreeSet<_> = known
            .filter(|line| !anywhere.contains(line))
            .chain(&gone)
            .collect();

        let mut seen = BTreeSet::new();
        for entity in &mut parsed.entities {
            entity.observations.retain(|line| {
                // A corrected fact has another text. Leaving out its line would retract it.
                let is_gone = skipped.contains(&line_hash(line))
                    && !ids.contains(observation_id(&entity.name, line).as_str());
                !is_gone && find_secret(&labelled(&entity.name, line)).is_none()
            });
            seen.extend(entity.observations.iter().map(|line| line_hash(line)));
        }

        let imported = memory.import_tracked(path, &parsed, &ledger)?;
        state
            .directories
            .insert(path.into(), Progress { stamp, seen, gone });
        write_json(&self.file(), state)?;
        ensure(parsed.is_complete(), parsed.warnings().join("; "))?;
        Ok(imported.observations)
    }

    fn change(&self, change: impl FnOnce(&mut State)) -> Result<()> {
        let _lock = DirectoryLock::acquire(&self.directory())?;
        let mut state = read_json(&self.file())?;
        change(&mut state);
        write_json(&self.file(), &state)
    }

    fn directory(&self) -> PathBuf {
        self.store_directory.join("following")
    }

    fn file(&self) -> PathBuf {
        self.directory().join("state.json")
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        // Both fail only after a panic of the thread, which has been reported.
        let _ = self.stop.send(());
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

fn stamp(listing: &Listing) -> u64 {
    let notes = listing.notes.iter().map(|note| {
        let metadata = listing.root.join(note).metadata().ok();
        (
            note,
            metadata.map(|metadata| (metadata.len(), metadata.modified().ok())),
        )
    });
    hash(&format!("{:?}", notes.collect_vec()))
}

fn hash(text: &str) -> u64 {
    let hash = blake3::hash(text.as_bytes());
    u64::from_le_bytes(std::array::from_fn(|index| hash.as_bytes()[index]))
}
