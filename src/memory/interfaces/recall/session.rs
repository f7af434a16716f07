//! Records what a session has been told, so that hooks send only what has changed.
//!
//! Each session has one file in the store directory, to which hooks append [`Record`]s as lines of
//! JSON. They consist of hashes that are keyed by the session id, which is not stored, so the file
//! reveals nothing about an erased fact. It is never replicated. A session that loses it gets its
//! facts again, but does not learn which of the earlier ones are outdated.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use consilience::Pattern;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::graph::group::fact_key;
use crate::graph::ids::observation_id;
use crate::graph::pins::revision;
use crate::search::catalog::{ContentKey, content_key};

const DIRECTORY: &str = "sessions";
/// A session's file is deleted when nothing has been added to it for this long.
const RETENTION: Duration = Duration::from_hours(720);
/// Only this many bytes of a file are read, which is enough for 80,000 facts.
const MAX_FILE_BYTES: u64 = 16 * 1024 * 1024;

/// How often a session gets a fact that matches its prompts. Clients silently drop the text of a
/// hook, for example when the user edits a prompt.
const MAX_SENDS: usize = 3;

pub type Hash = u64;

/// The space that a fact is from.
#[derive(Clone, Default)]
pub struct Source {
    /// The id of its shared memory.
    pub shared_id: Option<String>,
    pub space: String,
}

/// A fact as it was given to a session.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Given {
    /// See [`Session::version`].
    pub version: Hash,
    source: Hash,
    /// Of the pattern id, which a correction keeps.
    pub id: Hash,
    /// Of the [`ContentKey`], which the duplicates of the fact share.
    pub content: Hash,
    /// Of the [`revision`], which also changes when the fact is moved to another project.
    pub revision: Hash,
    pub is_pinned: bool,
}

impl Given {
    pub fn unpinned(self) -> Self {
        Self {
            is_pinned: false,
            ..self
        }
    }

    /// Returns the tag that follows the fact in the output. A later notice can name the fact by
    /// this tag when its text no longer exists.
    pub fn tag(&self) -> String {
        format!("[#{:06x}]", self.version & 0xff_ffff)
    }
}

#[derive(Clone, Copy, Serialize, Deserialize)]
enum Record {
    Given(Given),
    /// The session was told that the fact with this version is outdated.
    Withdrawn(Hash),
    /// See [`Session::set_state`].
    State {
        source: Hash,
        state: Option<Hash>,
    },
    /// See [`Session::set_flag`].
    #[serde(rename = "Marker")]
    Flag(Hash),
}

/// The facts that one session has been given.
#[derive(Clone, Default)]
pub struct Session {
    path: PathBuf,
    key: [u8; 32],
    /// By version.
    given: BTreeMap<Hash, Given>,
    /// How often each version has been sent.
    times_sent: BTreeMap<Hash, usize>,
    withdrawn: Vec<Given>,
    /// By source.
    states: BTreeMap<Hash, Option<Hash>>,
    flags: BTreeSet<Hash>,
    unsaved: Vec<Record>,
}

impl Session {
    /// Reads the record of a session, or discards it if `is_reset` is set.
    pub fn open(store_directory: &Path, id: &str, is_reset: bool) -> Self {
        // The number belongs to the format, so a record in another format is never found.
        let key = blake3::derive_key("consilience hook session 2", id.as_bytes());
        let name = blake3::hash(&key).to_hex();
        let path = store_directory.join(DIRECTORY).join(&name[..32]);
        if is_reset {
            let _ = fs::remove_file(&path);
        }

        let mut bytes = Vec::new();
        if let Ok(file) = File::open(&path) {
            let _ = file.take(MAX_FILE_BYTES).read_to_end(&mut bytes);
        }
        let mut session = Self {
            path,
            key,
            ..Self::default()
        };
        let lines = bytes.split(|byte| *byte == b'\n');
        for record in lines.flat_map(serde_json::from_slice) {
            session.apply(record);
        }
        session
    }

    /// Returns the record for giving `fact` to the session.
    pub fn describe(&self, source: &Source, fact: &Pattern, is_pinned: bool) -> Given {
        Given {
            version: self.version(source, fact),
            source: self.hash_source(source),
            id: self.hash(fact.id.as_str()),
            content: self.hash_content(content_key(fact)),
            revision: self.hash(revision(fact)),
            is_pinned,
        }
    }

    /// Returns whether the session has this version of a fact, and knows if it is pinned.
    pub fn has_seen(&self, fact: &Given) -> bool {
        match self.given.get(&fact.version) {
            Some(seen) => seen.is_pinned || !fact.is_pinned,
            None => false,
        }
    }

    /// Returns the record for sending a fact that the session has seen once more, because it
    /// matches the prompt. Returns `None` if it has been sent [`MAX_SENDS`] times.
    pub fn repetition(&self, fact: &Given) -> Option<Given> {
        let seen = self.given.get(&fact.version)?;
        (self.times_sent.get(&fact.version) < Some(&MAX_SENDS)).then_some(*seen)
    }

    /// Returns the facts from `source` that the session still takes for current.
    pub fn given_from(&self, source: &Source) -> Vec<Given> {
        let source = self.hash_source(source);
        let given = self.given.values().filter(|fact| fact.source == source);
        given.copied().collect()
    }

    /// Returns the facts from `source` that the session has been told are outdated.
    pub fn withdrawn_from(&self, source: &Source) -> impl Iterator<Item = &Given> {
        let source = self.hash_source(source);
        self.withdrawn
            .iter()
            .filter(move |fact| fact.source == source)
    }

    pub fn insert(&mut self, fact: Given) {
        self.append(Record::Given(fact));
    }

    pub fn mark_outdated(&mut self, fact: &Given) {
        self.append(Record::Withdrawn(fact.version));
    }

    pub fn is_up_to_date(&self, source: &Source, state: Hash) -> bool {
        self.states.get(&self.hash_source(source)) == Some(&Some(state))
    }

    /// Records the state of `source` that the session knows fully, or that there is none.
    pub fn set_state(&mut self, source: &Source, state: Option<Hash>) {
        let source = self.hash_source(source);
        if self.states.get(&source) != Some(&state) {
            self.append(Record::State { source, state });
        }
    }

    /// Records something other than a fact, and returns whether it is new to the session.
    pub fn set_flag(&mut self, text: &str) -> bool {
        let is_new = !self.has_flag(text);
        if is_new {
            self.append(Record::Flag(self.hash(text)));
        }
        is_new
    }

    pub fn has_flag(&self, text: &str) -> bool {
        self.flags.contains(&self.hash(text))
    }

    /// Appends the new records to the file. A new session also deletes expired files.
    pub fn save(self) -> io::Result<()> {
        let Some(directory) = self.path.parent().filter(|_| !self.unsaved.is_empty()) else {
            return Ok(());
        };
        if !self.path.exists() {
            consilience::platform::create_store_directories(directory)?;
            delete_expired(directory)?;
        }

        let mut lines = Vec::new();
        for record in &self.unsaved {
            // The separator comes first, in case the previous write was torn.
            lines.push(b'\n');
            serde_json::to_writer(&mut lines, record)?;
        }
        let mut file = File::options().create(true).append(true).open(&self.path)?;
        file.write_all(&lines)
    }

    fn append(&mut self, record: Record) {
        self.apply(record);
        self.unsaved.push(record);
    }

    fn apply(&mut self, record: Record) {
        match record {
            Record::Given(fact) => {
                let before = self.given.insert(fact.version, fact);
                // A notice that a fact is no longer pinned does not repeat its text.
                if !matches!(before, Some(before) if before.is_pinned && !fact.is_pinned) {
                    *self.times_sent.entry(fact.version).or_default() += 1;
                }
            }
            Record::Withdrawn(version) => self.withdrawn.extend(self.given.remove(&version)),
            Record::State { source, state } => _ = self.states.insert(source, state),
            Record::Flag(flag) => _ = self.flags.insert(flag),
        }
    }

    /// Identifies a fact with its current texts. It is the same in all spaces of one memory.
    pub fn version(&self, source: &Source, pattern: &Pattern) -> Hash {
        // Which of its duplicates represents a fact depends on the prompt.
        let id = match fact_key(pattern) {
            Some((name, text)) => observation_id(name, text),
            None => pattern.id.to_string(),
        };
        self.hash(json!([source.shared_id, id, pattern.text, pattern.other_texts]).to_string())
    }

    pub fn hash_content(&self, key: ContentKey) -> Hash {
        self.hash(key.to_le_bytes())
    }

    fn hash_source(&self, source: &Source) -> Hash {
        self.hash(json!([source.shared_id, source.space]).to_string())
    }

    pub fn hash(&self, bytes: impl AsRef<[u8]>) -> Hash {
        let hash = blake3::keyed_hash(&self.key, bytes.as_ref());
        Hash::from_le_bytes(std::array::from_fn(|index| hash.as_bytes()[index]))
    }
}

fn delete_expired(directory: &Path) -> io::Result<()> {
    for entry in fs::read_dir(directory)?.flatten() {
        let name = entry.file_name();
        let name = name.as_encoded_bytes();
        let is_ours = name.len() == 32 && name.iter().all(u8::is_ascii_hexdigit);

        let modified = entry.metadata().and_then(|metadata| metadata.modified());
        let age = modified.ok().and_then(|time| time.elapsed().ok());
        if is_ours && age > Some(RETENTION) {
            // Another hook may have deleted it first.
            let _ = fs::remove_file(entry.path());
        }
    }
    Ok(())
}
