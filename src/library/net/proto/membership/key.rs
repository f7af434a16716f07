//! The cluster key, and the names and keys that are derived from it.

use std::fmt;

use consilience_crdt::model::SpaceName;
use consilience_crdt::model::codec::digest;

use crate::keys::FamilyKey;

/// The secret that all nodes of a cluster share. A rotation keeps some of its bytes, so every name
/// and key must be derived from all of them.
#[derive(Clone, PartialEq, Eq)]
pub struct ClusterKey(pub [u8; 32]);

impl ClusterKey {
    /// The family and the generation of this key, which must not be that of a shared store.
    pub fn family_key(&self) -> FamilyKey {
        FamilyKey::ordinary(self.0)
    }

    /// The key that encrypts a connection before the peers authenticate each other.
    pub fn pre_shared_key(&self) -> [u8; 32] {
        blake3::derive_key("consilience 1 pre-shared key", &self.0)
    }

    /// The gossip topic of a space, which does not reveal its name.
    pub fn topic(&self, space: &SpaceName, set: TopicSet) -> String {
        self.topic_named(space.as_str(), set)
    }

    /// The gossip topic that carries all spaces. It has the empty name, which no space can have.
    pub fn shared_topic(&self, set: TopicSet) -> String {
        self.topic_named("", set)
    }

    fn topic_named(&self, name: &str, set: TopicSet) -> String {
        let key = blake3::derive_key(&format!("consilience {} topics", set.0), &self.0);
        blake3::keyed_hash(&key, name.as_bytes()).to_hex()[..32].to_owned()
    }

    /// The space that holds the member list of this cluster. Its name does not reveal the key.
    pub fn member_list(&self) -> SpaceName {
        let secret = blake3::derive_key("consilience 1 members", &self.0);
        SpaceName::membership_space(digest(&secret))
    }
}

impl fmt::Debug for ClusterKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("(secret)")
    }
}

/// One of the parallel sets of gossip topics, each of which has a topic for every space.
///
/// The protocol lets an author publish on any one set, so every node subscribes to all of them. The
/// numbers are part of the protocol, and do not follow the disk format.
#[derive(Clone, Copy, Debug)]
pub struct TopicSet(u8);

impl TopicSet {
    /// The sets to which a node subscribes.
    pub const ALL: [Self; 3] = [Self(1), Self(2), Self(3)];
    /// The set on which this node publishes.
    pub const PUBLISHED: Self = Self(3);
}

/// The cluster keys that new connections use.
#[derive(Clone, Debug)]
pub struct Keys {
    /// The key of this node's cluster.
    pub current: ClusterKey,
    /// The key of the cluster that this node is joining. Used only for outbound connections.
    pub joining: Option<ClusterKey>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topics_depend_on_the_cluster() {
        let space = SpaceName::new("default").unwrap();
        let topic = |key: u8| ClusterKey([key; 32]).topic(&space, TopicSet::PUBLISHED);
        assert_eq!(topic(1), topic(1));
        assert_ne!(topic(1), topic(2));
    }
}
