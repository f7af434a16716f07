//! Keeps the Merkle tree current without hashing a large pattern after each event.
//!
//! The digest of a pattern covers all of its entries, and cannot be updated incrementally. After an
//! event has changed a large pattern in place, its digest is therefore **stale**, and is computed
//! when the tree is next read. Nothing outside this module sees a stale digest.
//!
//! To keep such reads rare, the event also **suspends** the root: pulls leave it out until it is
//! resumed. A pull needs the root only to detect corruption that no checksum has caught.
//!
//! A server that receives a root and has the same version vector always compares the roots, and its
//! writes wait while it hashes the stale patterns.

use std::cell::{Ref, RefCell};
use std::collections::BTreeSet;
use std::io;

use super::storage::{Leaf, Storage};
use crate::model::merkle::{Prefix, Tree};
use crate::model::{Digest, Key, Size, TotalSize};

/// The Merkle tree of a replica.
#[derive(Clone, Default)]
pub(super) struct Digests {
    tree: RefCell<Tree>,
    /// The patterns whose digest in `tree` is a placeholder.
    stale: RefCell<BTreeSet<Key>>,
    is_root_suspended: bool,
    resumptions: u64,
}

impl Digests {
    /// Sets the digest and the size of a pattern, or removes the pattern.
    pub fn set(&mut self, key: Key, leaf: Option<Leaf>) {
        if let Some(Leaf { digest: None, .. }) = leaf {
            self.stale.get_mut().insert(key);
            self.is_root_suspended = true;
        } else {
            self.stale.get_mut().remove(&key);
        }
        let item = leaf.map(|leaf| (leaf.digest.unwrap_or_default(), leaf.size));
        self.tree.get_mut().set_sized(key, item);
    }

    /// Sets the digest of a lost pattern, which is not that of its stored entries.
    pub fn set_lost(&mut self, key: Key, digest: Digest) {
        self.set(key, Some(Leaf::without_size(digest)));
    }

    /// Returns the digest of a pattern. Reads the whole pattern if the digest is stale.
    pub fn get(&self, key: &Key, storage: &(impl Storage + ?Sized)) -> io::Result<Option<Digest>> {
        if self.stale.borrow().contains(key) {
            let item = storage.digest(key)?;
            // Digests only become stale through `&mut self`, so the tree cannot be borrowed here.
            self.tree.borrow_mut().set_sized(*key, Some(item));
            self.stale.borrow_mut().remove(key);
        }
        Ok(self.tree.borrow().get(key))
    }

    /// Returns the tree, after computing all stale digests.
    pub fn tree(&self, storage: &(impl Storage + ?Sized)) -> io::Result<Ref<'_, Tree>> {
        for key in self.stale_keys() {
            self.get(&key, storage)?;
        }
        debug_assert!(self.stale.borrow().is_empty());
        Ok(self.tree.borrow())
    }

    /// Returns the root, unless a digest is stale.
    pub fn known_root(&self) -> Option<Digest> {
        let is_current = self.stale.borrow().is_empty();
        is_current.then(|| self.tree.borrow().root())
    }

    pub fn stale_keys(&self) -> Vec<Key> {
        self.stale.borrow().iter().copied().collect()
    }

    pub fn is_root_suspended(&self) -> bool {
        self.is_root_suspended
    }

    pub fn resume_root(&mut self) {
        self.is_root_suspended = false;
        self.resumptions += 1;
    }

    /// How often the root has been resumed.
    pub fn resumptions(&self) -> u64 {
        self.resumptions
    }

    pub fn len(&self) -> usize {
        self.tree.borrow().len()
    }

    pub fn contains(&self, key: &Key) -> bool {
        self.tree.borrow().get(key).is_some()
    }

    pub fn keys(&self) -> impl Iterator<Item = Key> + use<> {
        let patterns = self.tree.borrow().below(&Prefix::default());
        patterns.into_iter().map(|(key, _)| key)
    }

    pub fn size(&self, key: &Key) -> Size {
        self.tree.borrow().size(key)
    }

    pub fn total_size(&self) -> TotalSize {
        self.tree.borrow().total_size()
    }
}
