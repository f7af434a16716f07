//! Records which facts a session has seen, so that hooks do not repeat them.
//!
//! Each session has one file in the store directory, with one hash per fact. The hashes are keyed
//! by the session id, which is not stored, so the file reveals nothing about an erased fact. It
//! is never replicated, and losing it only causes repetitions.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::time::Duration;

use consilience::Pattern;
use serde_json::json;

use crate::graph::group::fact_key;
use crate::graph::ids::observation_id;

const DIRECTORY: &str = "sessions";
/// A session's file is deleted when nothing has been added to it for this long.
const RETENTION: Duration = Duration::from_hours(720);
/// Only this many bytes of a file are read, which is enough for 65,536 facts.
const MAX_FILE_BYTES: u64 = 1024 * 1024;

type Hash = [u8; 16];

/// The facts that one session has seen.
pub struct Session {
    path: PathBuf,
    key: [u8; 32],
    seen: BTreeSet<Hash>,
    unsaved: Vec<u8>,
}

impl Session {
    /// Reads the record of a session, or discards it if `is_reset` is set.
    pub fn open(store_directory: &Path, id: &str, is_reset: bool) -> Self {
        let key = blake3::derive_key("consilience hook session", id.as_bytes());
        let name = blake3::hash(&key).to_hex();
        let path = store_directory.join(DIRECTORY).join(&name[..32]);
        if is_reset {
            let _ = fs::remove_file(&path);
        }

        let mut bytes = Vec::new();
        if let Ok(file) = File::open(&path) {
            let _ = file.take(MAX_FILE_BYTES).read_to_end(&mut bytes);
        }
        Self {
            path,
            key,
            seen: bytes.as_chunks().0.iter().copied().collect(),
            unsaved: Vec::new(),
        }
    }

    /// Returns whether the session has seen a fact with its current text. `shared_id` is the id
    /// of the shared memory that it is from, because pattern ids are only unique within one store.
    pub fn has_seen(&self, shared_id: Option<&str>, pattern: &Pattern) -> bool {
        self.seen.contains(&self.hash(shared_id, pattern))
    }

    pub fn insert(&mut self, shared_id: Option<&str>, pattern: &Pattern) {
        let hash = self.hash(shared_id, pattern);
        self.seen.insert(hash);
        self.unsaved.extend(hash);
    }

    /// Records something other than a fact, and returns whether it is new to the session.
    pub fn insert_marker(&mut self, text: &str) -> bool {
        let hash = self.hash_text(None, text);
        let is_new = self.seen.insert(hash);
        if is_new {
            self.unsaved.extend(hash);
        }
        is_new
    }

    pub fn has_marker(&self, text: &str) -> bool {
        self.seen.contains(&self.hash_text(None, text))
    }

    /// Appends the inserted facts to the file. A new session also deletes expired files.
    pub fn save(self) -> io::Result<()> {
        let Some(directory) = self.path.parent().filter(|_| !self.unsaved.is_empty()) else {
            return Ok(());
        };
        if !self.path.exists() {
            fs::create_dir_all(directory)?;
            delete_expired(directory)?;
        }
        let mut file = File::options().create(true).append(true).open(&self.path)?;
        file.write_all(&self.unsaved)
    }

    fn hash(&self, shared_id: Option<&str>, pattern: &Pattern) -> Hash {
        // Which of its duplicates represents a fact depends on the prompt.
        let id = match fact_key(pattern) {
            Some((name, text)) => observation_id(name, text),
            None => pattern.id.to_string(),
        };
        let content = json!([id, pattern.text, pattern.other_texts]).to_string();
        self.hash_text(shared_id, &content)
    }

    fn hash_text(&self, shared_id: Option<&str>, content: &str) -> Hash {
        let mut hash = Hash::default();
        let mut hasher = blake3::Hasher::new_keyed(&self.key);
        hasher.update(content.as_bytes());
        hasher.update(shared_id.unwrap_or_default().as_bytes());
        hasher.finalize_xof().fill(&mut hash);
        hash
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
