//! Records which cluster keys a store has used, and whether it has left its cluster.
//!
//! A configuration outlives a rotation and a `leave`, and would undo them at the next start without
//! this record.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::keys::key_family::FamilyKey;

/// The content of `key-history.json`. Keys appear only as fingerprints. A stored file can have only
/// the first three fields.
#[derive(Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct History {
    /// Each key once. The last one is the current key.
    pub used: Vec<String>,
    /// The families of the keys that a key file has held.
    pub configured: BTreeSet<String>,
    /// The key that `leave` has generated, until a ticket passes it on or the store takes another.
    pub left_with: Option<String>,
    /// The absolute path of the key file that has last held the node's key.
    pub key_file: Option<String>,
    /// The last key of each file that a node has used beside the store's own key, by absolute path.
    /// Only stored records have any: see `State::convert_overrides`.
    pub overrides: BTreeMap<String, String>,
    /// The earlier keys of those files.
    pub overwritten: BTreeSet<String>,
    /// The key in the key file, while the node has yet to copy the store's key over it.
    pub to_overwrite: Option<String>,
    /// The absolute path of that file. Another file with the same key may be a backup.
    pub to_overwrite_path: Option<String>,
    /// The key that the operator allows a key file to bring in, until the key next changes.
    pub accepted: Option<String>,
    /// The last key that has reached the store's own file. In a history without this field, the
    /// last of `used` may never have got there.
    pub in_store: Option<String>,
    pub pending: Option<Box<Pending>>,
}

/// The records of a change, which count only if `key` has reached its file.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct Pending {
    pub key: String,
    /// Whether that file is the store's own, rather than the key file. Only stored records can
    /// have `false`.
    pub is_in_store: bool,
    pub history: History,
    pub former_keys: String,
}

impl History {
    pub fn is_current(&self, key: &FamilyKey) -> bool {
        self.used.last() == Some(&fingerprint(key))
    }

    pub fn is_past(&self, key: &FamilyKey) -> bool {
        let name = fingerprint(key);
        self.overwritten.contains(&name) || self.used.contains(&name) && !self.is_current(key)
    }

    pub fn set_current(&mut self, key: &FamilyKey) {
        self.set_current_fingerprint(fingerprint(key));
    }

    pub fn set_current_fingerprint(&mut self, key: String) {
        self.used.retain(|used| *used != key);
        self.used.push(key);
    }
}

pub fn family_fingerprint(key: &FamilyKey) -> String {
    blake3::hash(&key.family).to_string()
}

pub fn fingerprint(key: &FamilyKey) -> String {
    blake3::Hash::from(blake3::derive_key("consilience 1 key history", &key.bytes)).to_string()
}
