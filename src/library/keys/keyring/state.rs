//! Decides which key a store may take, and what it records about the change. Performs no I/O.

use super::former::FormerKeys;
use super::history::{History, family_fingerprint, fingerprint};
use crate::keys::key_family::FamilyKey;

/// How a node uses a key file, which is a file outside of the store. Either way, the store adopts
/// the file's key, so that remotes and commands use the same key as the node.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum KeyFileUse {
    /// The node never writes the file.
    Read,
    /// The node creates the file, and copies each new key there if it can.
    ReadWrite,
}

/// Where a key comes from.
#[derive(Clone, Copy, PartialEq)]
pub enum Origin {
    /// A start has found the key in a file, so the user may not have asked for it.
    Start,
    /// A rotation, a ticket, or a key that the user has passed to a command.
    Command,
    Leave,
}

/// Why a store does not take a key.
#[derive(Clone, Copy)]
pub enum Refusal {
    /// An excluded node may hold the key.
    Replaced,
    /// Another node has rotated at the same time.
    Concurrent,
    /// Taking the key could send the data of one cluster to another.
    OtherCluster,
}

/// The ordinary keys of a store, and its records.
#[derive(Clone)]
pub struct State {
    pub usage: Option<KeyFileUse>,
    /// The absolute path of the key file.
    pub path: String,
    pub in_file: Option<FamilyKey>,
    pub stored: Option<FamilyKey>,
    pub history: History,
    pub former: FormerKeys,
    pub has_peers: bool,
    /// Whether a remote or a folder uses the stored key.
    pub has_remotes: bool,
    /// Whether the store has entered one cluster with its own key, and has served another with the
    /// key file. Only stored records allow that, and they do not say which came last.
    pub is_in_two_clusters: bool,
}

impl State {
    /// Makes the records agree with the keys, after a change that was interrupted.
    pub fn recover(&mut self) {
        let stored = self.stored.as_ref().map(fingerprint);
        let in_file = self.in_file.as_ref().map(fingerprint);
        if let Some(pending) = self.history.pending.take() {
            let committed = if pending.is_in_store {
                &stored
            } else {
                &in_file
            };
            if *committed == Some(pending.key) {
                self.history = pending.history;
                self.former = FormerKeys::parse(&pending.former_keys);
            }
        }
    }

    /// Converts the records of a node that has used its key file beside the store's own key. The
    /// key with which it last served becomes the current one, so a stray key in the store loses.
    pub fn convert_overrides(&mut self) {
        let overrides = &self.history.overrides;
        let in_file = self.in_file.as_ref().map(fingerprint);
        let moved = in_file.filter(|key| overrides.values().any(|served| served == key));
        let Some(served) = overrides.get(&self.path).cloned().or(moved) else {
            return;
        };
        // The other records are newer.
        if let Some(key) = &self.in_file
            && (self.history.is_current(key) || self.former.find(key).is_some())
        {
            return;
        }

        if let (Some(stored), Some(key)) = (&self.stored, &self.in_file) {
            self.is_in_two_clusters = stored.family != key.family
                && self.history.is_current(stored)
                && self.left_with().is_none();
        }

        let history = &mut self.history;
        let copy = self.stored.iter().filter(|key| fingerprint(key) == served);
        history.configured.extend(copy.map(family_fingerprint));
        history.left_with.take_if(|key| *key != served);
        history.key_file = Some(self.path.clone());
        history.set_current_fingerprint(served);
    }

    /// Decides whether `key` may take the place of the store's key.
    pub fn decide(&self, key: &FamilyKey, origin: Origin) -> Result<(), Refusal> {
        let is_start = origin == Origin::Start;
        if is_start && self.is_accepted(key) {
            return Ok(());
        }

        if is_start && self.history.is_past(key) {
            return Err(Refusal::Replaced);
        }

        let Some(own) = self.stored.as_ref().filter(|own| *own != key) else {
            return Ok(());
        };
        let former = self.former.find(key);
        // Only `former-keys` shows a rotation that has changed the family.
        if own.succeeds(key) || former.is_some_and(|former| former.is_of_family) {
            Err(Refusal::Replaced)
        } else if is_start && self.is_foreign(own) {
            Err(Refusal::OtherCluster)
        } else if !is_start && own.check_replacement(key).is_err() {
            Err(Refusal::Concurrent)
        } else {
            Ok(())
        }
    }

    /// Returns the key to start with, or `None` if the operator must correct the key file.
    pub fn key_at_start(&self) -> Option<&FamilyKey> {
        let offered = self.in_file.as_ref();
        let offered = offered.filter(|key| self.decide(key, Origin::Start).is_ok());
        let is_in_use = |key: &&FamilyKey| {
            self.history.is_current(key)
                || self.usage == Some(KeyFileUse::Read) && self.is_foreign(key)
        };
        let stored = self.stored.as_ref().filter(is_in_use);
        self.left_with().or(offered).or(stored)
    }

    /// Returns the node's key if it has left its cluster, and has not entered one since.
    pub fn left_with(&self) -> Option<&FamilyKey> {
        // A stored record can name a key that is only in the key file.
        let mut keys = self.stored.iter().chain(&self.in_file);
        let key = keys.find(|key| self.history.left_with == Some(fingerprint(key)))?;
        let returns = matches!(&self.in_file, Some(key) if self.is_accepted(key));
        (!returns).then_some(key)
    }

    /// Returns whether the key in the key file would put the store into another cluster, rather
    /// than replace the key that the same file has brought.
    pub fn enters_other_cluster(&self) -> bool {
        let Some(key) = &self.in_file else {
            return false;
        };
        let is_known = self.history.is_current(key)
            || self.history.key_file.as_ref() == Some(&self.path)
            || matches!(&self.stored, Some(stored) if stored.family == key.family);
        (self.is_in_two_clusters || !is_known) && !self.is_accepted(key)
    }

    /// Returns the state after `new` has replaced the stored key, and `old`, the key of a running
    /// node. The key file is not written yet.
    pub fn after(&self, old: Option<&FamilyKey>, new: &FamilyKey, origin: Origin) -> Self {
        let mut next = self.clone();
        next.stored = Some(new.clone());
        for old in self.stored.iter().chain(old).filter(|old| *old != new) {
            next.former.add(old, new);
            next.history.set_current(old);
            next.history.set_current(new);
        }
        next.record(new, origin);

        // An acceptance must not outlast the exclusion of a node.
        if self.is_accepted(new) || self.history.used != next.history.used {
            next.history.accepted = None;
        }
        next
    }

    /// Records that the node uses `key`, which is the stored one.
    pub fn record(&mut self, key: &FamilyKey, origin: Origin) {
        debug_assert!(self.stored.as_ref() == Some(key));
        let name = fingerprint(key);
        let outdated = self.in_file.as_ref().filter(|old| *old != key);
        let outdated = outdated.filter(|_| self.updates_file(origin));
        self.history.to_overwrite = outdated.map(fingerprint);
        self.history.to_overwrite_path = outdated.map(|_| self.path.clone());

        self.history.set_current(key);
        if self.in_file.as_ref() == Some(key) {
            self.history.configured.insert(family_fingerprint(key));
            self.history.key_file = Some(self.path.clone());
            self.history.overrides.clear();
        }
        self.history.overwritten.remove(&name);
        self.former.remove(key);

        if origin == Origin::Leave {
            self.history.left_with = Some(name);
            // The files of the cluster in a shared folder are no longer this node's to delete.
            self.former = FormerKeys::default();
        } else if origin == Origin::Command || self.is_accepted(key) {
            self.history.left_with = None;
        }
    }

    /// Whether a key from `origin` is to be copied to the key file.
    pub fn updates_file(&self, origin: Origin) -> bool {
        self.may_write_file(origin) && (origin != Origin::Start || self.is_file_behind())
    }

    fn may_write_file(&self, origin: Origin) -> bool {
        // Other nodes may read the file, so leaving does not touch it.
        self.usage == Some(KeyFileUse::ReadWrite) && origin != Origin::Leave
    }

    /// Whether the node has replaced the key in the key file, but has yet to write that file.
    pub fn is_file_behind(&self) -> bool {
        self.in_file.is_some()
            && self.in_file.as_ref().map(fingerprint) == self.history.to_overwrite
            && self.history.to_overwrite_path.as_ref() == Some(&self.path)
    }

    /// Whether `key` has been in a key file, and has been replaced since.
    pub fn is_rolled_back(&self, key: &FamilyKey) -> bool {
        let history = &self.history;
        history.overwritten.contains(&fingerprint(key))
            || history.is_past(key) && history.configured.contains(&family_fingerprint(key))
    }

    fn is_accepted(&self, key: &FamilyKey) -> bool {
        self.history.accepted == Some(fingerprint(key))
    }

    /// Whether the store is using its own key, for a cluster that the key file has not put it in.
    fn is_foreign(&self, stored: &FamilyKey) -> bool {
        let history = &self.history;
        match self.usage {
            _ if history.configured.contains(&family_fingerprint(stored)) => false,
            None => false,
            Some(KeyFileUse::ReadWrite) => {
                let is_rotated = matches!(&self.in_file, Some(key) if key.succeeds(stored));
                let has_peers =
                    history.is_current(stored) || history.used.is_empty() && self.has_peers;
                !is_rotated && (has_peers || self.has_remotes)
            }
            // The store has no `key-history.json` yet.
            Some(KeyFileUse::Read) if history.used.is_empty() => {
                self.has_peers || !self.former.0.is_empty()
            }
            Some(KeyFileUse::Read) => !history.is_past(stored),
        }
    }
}
