//! Follows the notes that Claude Code keeps, with a tracked import whenever they change.
//!
//! `following/state.json` in the store records the user's consent, and salted hashes of the lines
//! that were imported and are still in the notes. If the fact of such a line is missing, it may
//! have been erased without retiring its id, which leaves no other trace. The notes are only read.
//!
//! The notes of Codex are not followed, because they name their project only in free text that a
//! model has written.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use consilience::{Problems, Space, Store, Worker};
use itertools::Itertools;
use serde::{Deserialize, Serialize};

use super::parse::walk::{Listing, list_notes};
use super::parse::{Import, auto_memory, memory_directories};
use super::transfer::{ImportLedger, Outcome};
use crate::error::{Context, Error, Result, ensure};
use crate::facts::Memory;
use crate::graph::deleter::Deleter;
use crate::graph::ids::observation_id;
use crate::graph::import_episodes::import_episodes;
use crate::graph::pattern::{Kind, text};
use crate::support::state_files::{DirectoryLock, StateFile};

/// The directory in a store for the state and its lock.
const DIRECTORY: &str = "following";
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The setting of a personal store to follow the notes of Claude Code on this machine.
#[derive(Clone, Debug)]
pub struct Following {
    store_directory: PathBuf,
}

/// The thread that [`Following::start`] starts. Dropping it runs one last import.
#[derive(Debug)]
pub struct Follower {
    _worker: Worker,
}

#[derive(Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
struct State {
    /// The directory that the user has agreed to follow.
    projects: Option<PathBuf>,
    space: String,
    salt: u64,
    directories: BTreeMap<PathBuf, Progress>,
}

/// The state of the import from one memory directory.
#[derive(Clone, PartialEq, Default, Serialize, Deserialize)]
struct Progress {
    /// A hash of everything that the last import depended on: see [`inputs`]. Without it, the
    /// directory is imported once more.
    inputs: Option<u64>,
    /// Whether an import has ever left a fact to its other sources.
    #[serde(default)]
    shares_facts: bool,
    /// Hashes of those of its lines that have been imported.
    seen: BTreeSet<u64>,
    /// Hashes of lines whose facts had disappeared. Old state files have them, and no import adds
    /// any.
    gone: BTreeSet<u64>,
}

impl State {
    fn line_hash(&self, line: &str) -> u64 {
        hash(&format!("{} {line}", self.salt))
    }

    /// Returns the hashes of the live facts that this machine has imported.
    fn imported_lines(&self, memory: &Memory, ledger: &ImportLedger) -> Result<BTreeSet<u64>> {
        let files = ledger.files(memory.space())?;
        let view = memory.view()?;
        let own = view.observations().filter(|fact| {
            import_episodes(fact)
                .filter_map(|episode| episode.tag)
                .any(|tag| files.contains_key(tag))
        });
        Ok(own.map(|fact| self.line_hash(text(fact))).collect())
    }

    /// Returns the hashes of each line of `parsed`: that of its text, then those of former texts.
    fn line_hashes(&self, parsed: &Import) -> Vec<Vec<u64>> {
        let mut hashes = Vec::new();
        for (index, entity) in parsed.entities.iter().enumerate() {
            for (position, line) in entity.observations.iter().enumerate() {
                let former = parsed.former_texts.get(&(index, position));
                let texts = [line].into_iter().chain(former.into_iter().flatten());
                hashes.push(texts.map(|text| self.line_hash(text)).collect());
            }
        }
        hashes
    }

    /// Returns the hashes of the lines whose facts are missing although no import retracted them.
    /// They apply to all directories, because notes get another one when their project moves.
    fn vanished_lines(&self, memory: &Memory, ledger: &ImportLedger) -> Result<BTreeSet<u64>> {
        let directories = self.directories.values();
        let seen: BTreeSet<u64> = directories
            .clone()
            .flat_map(|progress| &progress.seen)
            .copied()
            .collect();
        let mut vanished = &seen - &self.imported_lines(memory, ledger)?;
        if !vanished.is_empty() {
            for deletion in memory.space().readable().trash().list()? {
                if Deleter::of(&deletion) == Deleter::Import {
                    vanished.remove(&self.line_hash(text(&deletion.pattern)));
                }
            }
        }
        vanished.extend(directories.flat_map(|progress| &progress.gone));
        Ok(vanished)
    }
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
        memory_directories::source()
    }

    /// Returns the memory directories under [`Following::source`], one for each project.
    pub fn directories(source: &Path) -> Vec<PathBuf> {
        memory_directories::list(source)
    }

    /// Returns whether the user has agreed.
    pub fn is_enabled(&self) -> Result<bool> {
        Ok(self.file().read()?.projects.is_some())
    }

    /// Records the user's consent to import from `source` into `space`.
    pub fn enable(&self, source: &Path, space: &str) -> Result<()> {
        let salt = getrandom::u64().map_err(|error| io::Error::other(error.to_string()))?;
        self.file().update(|state| {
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
        self.file().update(|state| state.projects = None)
    }

    /// Imports what has changed, and returns the number of new facts. Does nothing without consent,
    /// or while another process is importing. A directory that fails does not stop the others.
    pub fn import(&self, store: &Store) -> Result<usize> {
        if !self.is_enabled()? {
            return Ok(0);
        }
        let Some(_lock) = DirectoryLock::try_acquire(&self.directory())? else {
            return Ok(0);
        };
        let mut state = self.file().read()?;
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
        if directories.is_empty() {
            return Ok(0);
        }
        ensure(
            store.cluster().shared_key()?.is_none(),
            "the store is a shared memory",
        )?;
        let memory = Memory::new(store.space(&state.space)?);

        // A directory that has moved takes its facts along before its old place retracts them.
        let ordered = directories
            .iter()
            .sorted_by_cached_key(|path| !path.exists());
        let results = ordered.map(|path| {
            self.import_directory(&memory, &mut state, path)
                .context(path.display())
        });
        results.collect_vec().into_iter().sum()
    }

    /// Imports every few seconds on a thread, which passes each new problem to `report`.
    pub fn start(self, store: &Store, report: fn(&str)) -> Result<Follower> {
        let store = store.clone();
        let mut problems = Problems::default();
        let builder = Worker::builder("consilience-notes").with_last_run();
        let worker = builder.start(move |_| {
            let describe = |error| format!("cannot import the notes of Claude Code: {error}");
            problems.update(self.import(&store).err().map(describe), report);
            Some(POLL_INTERVAL)
        })?;
        Ok(Follower { _worker: worker })
    }

    fn import_directory(&self, memory: &Memory, state: &mut State, path: &Path) -> Result<usize> {
        let listing = match path.parent() {
            Some(parent) if !path.try_exists()? => Listing {
                root: parent.canonicalize()?.join(auto_memory::DIRECTORY),
                ..Listing::default()
            },
            _ => list_notes(path)?,
        };
        let stamp = stamp(&listing);
        let progress = state.directories.entry(path.into()).or_default();
        let inputs = inputs(memory.space(), &listing.root, stamp, progress.shares_facts)?;
        if progress.inputs == Some(inputs) {
            return Ok(0);
        }

        let ledger = ImportLedger::open(memory.space().store(), &self.store_directory)?;
        let mut parsed = if listing.notes.is_empty() {
            Import::default()
        } else {
            Import::read(path)?
        };
        parsed.directory = Some(listing.root.clone());

        let vanished = state.vanished_lines(memory, &ledger)?;
        let view = memory.view()?;
        // A fact that still holds the id of its line was revised or corrected.
        let has_vanished = |name: &str, line: &str| {
            vanished.contains(&state.line_hash(line))
                && view.get(&observation_id(name, line)).is_none()
        };
        let imported = memory.import_except(path, &parsed, &ledger, &has_vanished)?;
        drop(view);

        let live = state.imported_lines(memory, &ledger)?;
        let lines = state.line_hashes(&parsed);
        let introductions = parsed.introductions.values().flatten();
        let introductions = introductions
            .map(|line| state.line_hash(line))
            .collect_vec();
        let erased = imported
            .erased_lead_ins
            .iter()
            .map(|line| state.line_hash(line))
            .collect_vec();

        let progress = state.directories.entry(path.into()).or_default();
        let may_be_unmounted = listing.notes.is_empty() && path.symlink_metadata().is_ok();
        if parsed.is_complete() && !may_be_unmounted {
            progress.seen.clear();
        }
        // An introduction is no longer a fact, so only its erasure still matters.
        progress
            .gone
            .retain(|hash| erased.contains(hash) || !introductions.contains(hash));
        progress
            .seen
            .extend(erased.iter().filter(|hash| vanished.contains(hash)));
        for hashes in lines {
            if live.contains(&hashes[0]) {
                progress.seen.insert(hashes[0]);
                // `gone` can list a text that another machine has only revised.
                progress.gone.retain(|hash| !hashes.contains(hash));
            } else {
                progress
                    .seen
                    .extend(hashes.iter().filter(|hash| vanished.contains(hash)));
            }
        }

        progress.inputs = Some(inputs);
        progress.shares_facts |= imported
            .retracted
            .iter()
            .any(|each| each.outcome == Outcome::Kept);
        if path.symlink_metadata().is_err() && progress.gone.is_empty() && !progress.shares_facts {
            state.directories.remove(path);
        }
        self.file().write(state)?;

        ensure(parsed.is_complete(), parsed.warnings().join("; "))?;
        Ok(imported.observations)
    }

    /// Returns the file of the setting if it is damaged, with an error that says what to do.
    pub fn damaged_file(&self) -> Option<(PathBuf, Error)> {
        self.file().damage()
    }

    fn directory(&self) -> PathBuf {
        self.store_directory.join(DIRECTORY)
    }

    fn file(&self) -> StateFile<State> {
        let remedy = "delete the file and run `consilience setup --follow` again";
        StateFile::with_checksum(&self.store_directory, DIRECTORY, "state.json", remedy)
    }
}

/// Hashes what an import of `directory` depends on: its notes, the retired ids, and the facts that
/// two machines have concurrently left to each other, which have no source until the next import.
fn inputs(space: &Space, directory: &Path, stamp: u64, shares_facts: bool) -> Result<u64> {
    let mut orphans = Vec::new();
    if shares_facts {
        for pattern in space.readable().snapshot()?.values() {
            if pattern.episodes.is_empty() && Kind::of(pattern).is_some() {
                orphans.push(pattern.id.clone());
            }
        }
    }
    let retired = space.trash().retired()?.version()?;
    Ok(hash(&format!(
        "{stamp} {} {retired} {orphans:?}",
        directory.exists()
    )))
}

/// Hashes the names, sizes and modification times of the notes.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_with_a_stamp_and_without_inputs_is_read() {
        let stored = r#"{"stamp": 7, "seen": [1], "gone": [2]}"#;
        let progress: Progress = serde_json::from_str(stored).unwrap();
        assert_eq!(progress.inputs, None);
        assert_eq!((progress.seen, progress.gone), ([1].into(), [2].into()));
    }
}
