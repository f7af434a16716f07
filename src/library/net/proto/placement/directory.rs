//! The placement directory: which spaces each node replicates.
//!
//! A node that does not replicate everything publishes an [`Announcement`]. The directory is a map
//! of last-writer-wins registers, one per node, which `announcements.rs` spreads to all nodes. It
//! is used only to find and count replicas. Whether a neighbor may pull a space never depends on
//! it.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::net::proto::links::overlay::NodeKey;
use crate::net::proto::membership::roster::GONE;
use crate::net::proto::wire::Announcement;

/// The capacity of the directory. When it is full, the oldest announcement is evicted.
pub const ANNOUNCEMENTS_MAX: usize = 4096;
/// An announcement expires after this many milliseconds, like a heartbeat.
pub const LIFETIME_MS: u64 = GONE * 1000;

/// The latest announcement of every other node that has made one.
#[derive(Default)]
pub(in crate::net::proto) struct Directory {
    announcements: BTreeMap<NodeKey, Arc<Announcement>>,
}

impl Directory {
    pub fn len(&self) -> usize {
        self.announcements.len()
    }

    pub fn get(&self, node: NodeKey) -> Option<&Arc<Announcement>> {
        self.announcements.get(&node)
    }

    pub fn iter(&self) -> impl Iterator<Item = (NodeKey, &Arc<Announcement>)> {
        self.announcements
            .iter()
            .map(|(node, entry)| (*node, entry))
    }

    /// Stores an announcement unless it is outdated. Returns whether it was stored.
    pub fn insert(&mut self, node: NodeKey, announcement: Arc<Announcement>, now_ms: u64) -> bool {
        let version = announcement.version;
        if version.saturating_add(LIFETIME_MS) <= now_ms {
            return false;
        }

        let replaced = match self.announcements.get_key_value(&node) {
            None if self.len() >= ANNOUNCEMENTS_MAX => {
                let entries = self.announcements.iter();
                entries.min_by_key(|(_, entry)| entry.version)
            }
            current => current,
        };
        if let Some((&replaced_node, replaced)) = replaced {
            if replaced.version >= version {
                return false;
            }
            self.announcements.remove(&replaced_node);
        }

        self.announcements.insert(node, announcement);
        true
    }

    /// Removes the announcements that have expired.
    pub fn expire(&mut self, now_ms: u64) {
        self.announcements
            .retain(|_, entry| entry.version.saturating_add(LIFETIME_MS) > now_ms);
    }
}

#[cfg(test)]
mod tests {
    use libp2p::PeerId;

    use super::*;
    use crate::net::proto::wire::{Contact, SpaceSet};

    fn announcement(version: u64) -> Arc<Announcement> {
        Arc::new(Announcement {
            contact: Contact {
                id: PeerId::random(),
                addresses: Vec::new(),
            },
            version,
            group: 1,
            spaces: SpaceSet::Only([1].into()),
        })
    }

    #[test]
    fn only_newer_announcements_are_stored() {
        let mut directory = Directory::default();
        assert!(directory.insert(7, announcement(5), 0));
        assert!(!directory.insert(7, announcement(5), 0));
        assert!(directory.insert(7, announcement(6), 0));

        directory.expire(6 + LIFETIME_MS);
        assert!(!directory.insert(7, announcement(6), 6 + LIFETIME_MS));
        assert_eq!(directory.len(), 0);
    }

    #[test]
    fn a_full_directory_evicts_its_oldest_announcement() {
        let mut directory = Directory::default();
        for node in 1..=ANNOUNCEMENTS_MAX as u64 {
            directory.insert(node, announcement(node), 0);
        }

        assert!(!directory.insert(0, announcement(1), 0));
        assert!(directory.insert(0, announcement(2), 0));
        assert!(directory.get(1).is_none() && directory.len() == ANNOUNCEMENTS_MAX);
    }
}
