//! Decides which key a store may take, and what it records about the change. Performs no I/O.

use super::former::FormerKeys;
use super::history::{History, family_fingerprint, fingerprint};
use crate::keys::key_family::FamilyKey;

/// How a node uses a key file, which is a file outside of the store.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum KeyFileUse {
    /// The file stands in for the store's own, which may hold the key of another cluster.
    Override,
    /// The node copies the key into the store, where commands find it while the server is stopped.
    Read,
    /// The node creates the file, and keeps its key there if it can.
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

    /// Decides whether `key` may take the place of the store's key.
    pub fn decide(&self, key: &FamilyKey, origin: Origin) -> Result<(), Refusal> {
        let is_start = origin == Origin::Start;
        if is_start && self.is_accepted(key) {
            return Ok(());
        }

        let former = self.former.find(key);
        // Overrides can take turns, so the order of their keys alone shows no replacement.
        let is_past = self.history.is_past(key) && (!self.is_override() || former.is_some());
        if is_start && (is_past || self.is_overwritten(key)) {
            return Err(Refusal::Replaced);
        }

        let own = if is_start {
            self.stored.as_ref()
        } else {
            self.own_key()
        };
        let Some(own) = own.filter(|own| *own != key) else {
            return Ok(());
        };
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
        if self.is_override() {
            return offered.or(self.own_key().filter(|_| self.is_file_behind()));
        }
        let is_in_use = |key: &&FamilyKey| self.history.is_current(key) || self.is_foreign(key);
        let stored = self.stored.as_ref().filter(is_in_use);
        self.left_with().or(offered).or(stored)
    }

    /// Returns the node's key if it has left its cluster, and has not entered one since.
    pub fn left_with(&self) -> Option<&FamilyKey> {
        let key = self.own_key()?;
        let returns = matches!(&self.in_file, Some(key) if self.is_accepted(key));
        (self.history.left_with == Some(fingerprint(key)) && !returns).then_some(key)
    }

    /// Returns the state after `new` has replaced `old`, the key of a running node. At most one
    /// file has another key in that state. `in_store` rules out the key file.
    pub fn after(
        &self,
        old: Option<&FamilyKey>,
        new: &FamilyKey,
        origin: Origin,
        in_store: bool,
    ) -> Self {
        // Remotes use the store's file even if the node keeps its key elsewhere. With an outdated
        // copy, they would go on encrypting for whoever a rotation has excluded.
        let copy = self.stored.as_ref().filter(|stored| {
            let is_reinstated = self.is_accepted(new) && stored.family == new.family;
            let is_in_use = match self.usage {
                Some(KeyFileUse::Override) => {
                    self.history.overrides.get(&self.path) == Some(&fingerprint(stored))
                }
                Some(KeyFileUse::ReadWrite) => self.history.is_current(stored),
                Some(KeyFileUse::Read) | None => true,
            };
            is_in_use || is_reinstated || Some(*stored) == old || new.succeeds(stored)
        });

        let mut next = self.clone();
        if in_store || copy.is_some() || !self.may_write_file(origin) {
            next.stored = Some(new.clone());
        } else {
            next.in_file = Some(new.clone());
        }
        for old in copy.into_iter().chain(old).filter(|old| *old != new) {
            next.former.add(old, new);
            next.history.set_current(old);
            next.history.set_current(new);
        }
        next.record(new, origin);

        // An acceptance must not outlast the exclusion of a node.
        let before = &self.history;
        let after = &mut next.history;
        if self.is_accepted(new)
            || before.used != after.used
            || before.overwritten != after.overwritten
        {
            after.accepted = None;
        }
        debug_assert!(
            next.stored == self.stored || next.in_file == self.in_file,
            "a change has one commit point"
        );
        next
    }

    /// Records that the node uses `key`, which is in one of the two files.
    pub fn record(&mut self, key: &FamilyKey, origin: Origin) {
        debug_assert!([self.stored.as_ref(), self.in_file.as_ref()].contains(&Some(key)));
        let name = fingerprint(key);
        let outdated = self.in_file.as_ref().filter(|old| *old != key);
        let outdated = outdated.filter(|_| self.updates_file(origin));
        self.history.to_overwrite = outdated.map(fingerprint);
        self.history.to_overwrite_path = outdated.map(|_| self.path.clone());

        if self.is_override() {
            let earlier = self
                .history
                .overrides
                .insert(self.path.clone(), name.clone());
            self.history.overwritten.extend(earlier);
            let generated = self.history.generated.remove(&self.path);
            self.history.overwritten.extend(generated);
        } else {
            self.history.set_current(key);
            if self.in_file.as_ref() == Some(key) {
                self.history.configured.insert(family_fingerprint(key));
            }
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
        // Other nodes may read the file of a configuration, so leaving does not touch it.
        self.is_override() || (self.usage == Some(KeyFileUse::ReadWrite) && origin != Origin::Leave)
    }

    /// Whether the node has replaced the key in the key file, but has yet to write that file.
    pub fn is_file_behind(&self) -> bool {
        self.in_file.is_some()
            && self.in_file.as_ref().map(fingerprint) == self.history.to_overwrite
            && self.history.to_overwrite_path.as_ref() == Some(&self.path)
    }

    /// Whether another key has taken the place of `key` in a file that overrides the store's own.
    pub fn is_overwritten(&self, key: &FamilyKey) -> bool {
        self.history.overwritten.contains(&fingerprint(key))
    }

    /// Whether `key` only fills in for a key file that was missing, and so replaces no key.
    pub fn is_stopgap(&self, key: &FamilyKey) -> bool {
        self.is_override() && self.history.generated.get(&self.path) == Some(&fingerprint(key))
    }

    fn is_override(&self) -> bool {
        self.usage == Some(KeyFileUse::Override)
    }

    fn is_accepted(&self, key: &FamilyKey) -> bool {
        self.history.accepted == Some(fingerprint(key))
    }

    /// The key in the store's own file, or in the file that stands in for it.
    fn own_key(&self) -> Option<&FamilyKey> {
        if self.is_override() && !self.is_file_behind() {
            return self.in_file.as_ref();
        }
        self.stored.as_ref()
    }

    /// Whether the store is using its own key, for a cluster that the key file has not put it in.
    fn is_foreign(&self, stored: &FamilyKey) -> bool {
        let history = &self.history;
        match self.usage {
            _ if history.configured.contains(&family_fingerprint(stored)) => false,
            Some(KeyFileUse::Override) | None => false,
            Some(KeyFileUse::ReadWrite) => history.is_current(stored),
            // The store has no `key-history.json` yet.
            Some(KeyFileUse::Read) if history.used.is_empty() => {
                self.has_peers || !self.former.0.is_empty()
            }
            Some(KeyFileUse::Read) => !history.is_past(stored),
        }
    }
}
