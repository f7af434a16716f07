//! Records which cluster keys a store has used, and whether it has left its cluster.
//!
//! A configuration outlives a rotation and a `leave`, and would undo them at the next start without
//! this record. It cannot be part of `former-keys`, which earlier versions delete when they leave,
//! and rewrite without the lines that they do not know.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::proto::ClusterKey;

/// The content of `key-history.json`. Keys appear only as fingerprints.
#[derive(Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct KeyHistory {
    /// Each key once. The last one is the current key.
    used: Vec<String>,
    /// The families of the keys that an operator's key file has held.
    configured: BTreeSet<String>,
    /// The key that `leave` has generated, until a ticket passes it on or the store takes another.
    left_with: Option<String>,
}

impl KeyHistory {
    pub fn is_empty(&self) -> bool {
        self.used.is_empty()
    }

    pub fn is_configured(&self, key: &ClusterKey) -> bool {
        self.configured.contains(&family_fingerprint(key))
    }

    pub fn set_configured(&mut self, key: &ClusterKey) {
        self.configured.insert(family_fingerprint(key));
    }

    pub fn is_current(&self, key: &ClusterKey) -> bool {
        self.used.last() == Some(&fingerprint(key))
    }

    pub fn is_replaced(&self, key: &ClusterKey) -> bool {
        self.used.contains(&fingerprint(key)) && !self.is_current(key)
    }

    pub fn has_left_with(&self, key: &ClusterKey) -> bool {
        self.left_with == Some(fingerprint(key))
    }

    pub fn set_left_with(&mut self, key: Option<&ClusterKey>) {
        self.left_with = key.map(fingerprint);
    }

    /// Makes `new` the current key. `old` is the key in use, which may not be recorded yet.
    pub fn replace(&mut self, old: Option<&ClusterKey>, new: &ClusterKey) {
        for key in old.into_iter().chain([new]).map(fingerprint) {
            self.used.retain(|used| *used != key);
            self.used.push(key);
        }
        if !self.has_left_with(new) {
            self.left_with = None;
        }
    }
}

fn family_fingerprint(key: &ClusterKey) -> String {
    blake3::hash(&key.family_key().family).to_string()
}

fn fingerprint(key: &ClusterKey) -> String {
    blake3::Hash::from(blake3::derive_key("consilience 1 key history", &key.0)).to_string()
}
