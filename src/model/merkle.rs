//! A Merkle tree over the patterns of a space, used for anti-entropy. Equal root digests imply
//! equal patterns.
//!
//! The tree is a radix-16 trie: each level branches on the next nibble of the key, and a node with
//! at most [`LEAF_MAX`] keys is a leaf. The shape depends only on the set of keys, so two replicas
//! can compare any node.
//!
//! A smaller fan-out would take more round trips, and a larger one would send more equal digests.

use std::sync::{Arc, OnceLock};

use serde::{Deserialize, Serialize};

use super::ids::{Digest, Key};
use crate::model::codec::digest;

pub const LEAF_MAX: usize = 16;

/// The path to a node: the nibbles that all its keys start with. Empty for the root.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
#[serde(try_from = "Vec<u8>")]
pub struct Prefix(Vec<u8>);

impl TryFrom<Vec<u8>> for Prefix {
    type Error = &'static str;

    fn try_from(nibbles: Vec<u8>) -> Result<Self, Self::Error> {
        let is_valid =
            nibbles.len() <= 2 * size_of::<Key>() && nibbles.iter().all(|nibble| *nibble < 16);
        is_valid
            .then_some(Self(nibbles))
            .ok_or("a Merkle prefix must be at most 32 nibbles, each below 16")
    }
}

impl Prefix {
    /// Returns the prefix of one of this node's 16 children.
    #[must_use]
    pub fn child(&self, nibble: u8) -> Self {
        Self(self.0.iter().copied().chain([nibble]).collect())
    }

    /// Returns whether `other` is this node or one of its descendants.
    pub fn is_prefix_of(&self, other: &Self) -> bool {
        other.0.starts_with(&self.0)
    }

    /// Returns whether `key` starts with this prefix.
    pub fn contains(&self, key: &Key) -> bool {
        self.0
            .iter()
            .enumerate()
            .all(|(at, nibble)| nibble_at(key, at) == usize::from(*nibble))
    }
}

/// Returns the nibble of `key` at `level`, or 0 past the end of the key.
fn nibble_at(key: &Key, level: usize) -> usize {
    let byte = key.0.get(level / 2).copied().unwrap_or_default();
    usize::from(if level.is_multiple_of(2) {
        byte >> 4
    } else {
        byte & 15
    })
}

/// A Merkle tree or subtree that maps keys to pattern digests. Clones share nodes copy-on-write.
#[derive(Clone, Debug)]
pub struct Tree {
    content: Content,
    /// The cached digest of this node, computed lazily and cleared on every update.
    root: OnceLock<Digest>,
}

#[derive(Clone, Debug)]
enum Content {
    /// Sorted by key.
    Leaf(Vec<(Key, Digest)>),
    Inner {
        children: Arc<[Tree; 16]>,
        len: usize,
    },
}

impl Default for Tree {
    fn default() -> Self {
        Self {
            content: Content::Leaf(Vec::new()),
            root: OnceLock::new(),
        }
    }
}

impl Tree {
    pub fn len(&self) -> usize {
        match &self.content {
            Content::Leaf(keys) => keys.len(),
            Content::Inner { len, .. } => *len,
        }
    }

    #[cfg(feature = "internals")]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn root(&self) -> Digest {
        *self.root.get_or_init(|| match &self.content {
            Content::Leaf(keys) => leaf_digest(keys),
            Content::Inner { children, .. } => digest(
                children
                    .each_ref()
                    .map(|child| child.root().0)
                    .as_flattened(),
            ),
        })
    }

    /// Returns the digest stored under `key`.
    pub fn get(&self, key: &Key) -> Option<Digest> {
        let mut node = self;
        for level in 0.. {
            match &node.content {
                Content::Leaf(keys) => {
                    let at = keys.binary_search_by_key(key, |(key, _)| *key).ok()?;
                    return Some(keys[at].1);
                }
                Content::Inner { children, .. } => node = &children[nibble_at(key, level)],
            }
        }
        None
    }

    /// Sets the digest of a pattern, or removes the pattern.
    pub fn set(&mut self, key: Key, digest: Option<Digest>) {
        self.set_at(0, key, digest);
    }

    /// Returns the digest of the node at `prefix`. A peer with more keys may ask about a prefix
    /// that lies inside a local leaf. In that case, the digest covers the leaf's matching keys.
    pub fn digest(&self, prefix: &Prefix) -> Digest {
        match self.find(prefix) {
            (node, true) => node.root(),
            (_, false) => leaf_digest(&self.below(prefix)),
        }
    }

    /// Returns whether `prefix` is a leaf or lies inside a leaf, so its keys are few enough to
    /// list.
    pub fn is_leaf(&self, prefix: &Prefix) -> bool {
        matches!(self.find(prefix).0.content, Content::Leaf(_))
    }

    /// Returns the keys under `prefix` with their digests, in key order.
    pub fn below(&self, prefix: &Prefix) -> Vec<(Key, Digest)> {
        let mut keys = Vec::new();
        self.find(prefix).0.collect(&mut keys);
        keys.retain(|(key, _)| prefix.contains(key));
        keys
    }

    /// Returns the node at `prefix` and `true`, or the leaf that contains the prefix and `false`.
    fn find(&self, prefix: &Prefix) -> (&Self, bool) {
        let mut node = self;
        for nibble in &prefix.0 {
            let Content::Inner { children, .. } = &node.content else {
                return (node, false);
            };
            node = &children[usize::from(*nibble)];
        }
        (node, true)
    }

    fn collect(&self, keys: &mut Vec<(Key, Digest)>) {
        match &self.content {
            Content::Leaf(own) => keys.extend(own),
            Content::Inner { children, .. } => {
                for child in children.iter() {
                    child.collect(keys);
                }
            }
        }
    }

    fn set_at(&mut self, level: usize, key: Key, digest: Option<Digest>) {
        self.root.take();
        match &mut self.content {
            Content::Leaf(keys) => {
                match (keys.binary_search_by_key(&key, |(key, _)| *key), digest) {
                    (Ok(at), Some(digest)) => keys[at].1 = digest,
                    (Ok(at), None) => drop(keys.remove(at)),
                    (Err(at), Some(digest)) => {
                        // After a split, most leaves have one or two keys, but `Vec` reserves four.
                        if keys.len() < 2 {
                            keys.reserve_exact(1);
                        }
                        keys.insert(at, (key, digest));
                    }
                    (Err(_), None) => {}
                }

                let len = keys.len();
                if len > LEAF_MAX {
                    let mut children: [Self; 16] = Default::default();
                    for (key, digest) in keys {
                        children[nibble_at(key, level)].set_at(level + 1, *key, Some(*digest));
                    }
                    self.content = Content::Inner {
                        children: Arc::new(children),
                        len,
                    };
                }
            }
            Content::Inner { children, len } => {
                let child = &mut Arc::make_mut(children)[nibble_at(&key, level)];
                *len -= child.len();
                child.set_at(level + 1, key, digest);
                *len += child.len();

                if *len <= LEAF_MAX {
                    self.content = Content::Leaf(self.below(&Prefix::default()));
                }
            }
        }
    }
}

/// Hashes at most [`LEAF_MAX`] keys with their digests.
fn leaf_digest(keys: &[(Key, Digest)]) -> Digest {
    let mut pairs = [[[0; size_of::<Digest>()]; 2]; LEAF_MAX];
    for (pair, (key, digest)) in pairs.iter_mut().zip(keys) {
        *pair = [key.0, digest.0];
    }
    digest(pairs[..keys.len()].as_flattened().as_flattened())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn key(number: u32) -> Key {
        digest(&number.to_le_bytes())
    }

    fn tree(numbers: impl IntoIterator<Item = u32>) -> Tree {
        let mut tree = Tree::default();
        for number in numbers {
            tree.set(key(number), Some(key(!number)));
        }
        tree
    }

    #[test]
    fn root_is_independent_of_update_order() {
        let mut grown = tree((0..3000).rev());
        for number in 700..3000 {
            grown.set(key(number), None);
        }
        let fresh = tree(0..700);
        assert_eq!((grown.len(), grown.root()), (700, fresh.root()));
        assert_ne!(tree(0..699).root(), fresh.root());
    }

    #[test]
    fn subtree_digests_match_across_tree_shapes() {
        // The root is an inner node with 17 keys, and a leaf with 16.
        let larger = tree(0..17);
        let smaller = tree(0..16);
        for nibble in 0..16 {
            let prefix = Prefix::default().child(nibble);
            let is_equal = !prefix.contains(&key(16));
            assert_eq!(larger.digest(&prefix) == smaller.digest(&prefix), is_equal);
            assert_eq!(larger.below(&prefix) == smaller.below(&prefix), is_equal);
        }
    }

    #[test]
    fn tree_behaves_like_a_sorted_map() {
        let mut tree = Tree::default();
        let mut map = BTreeMap::new();
        for step in 0..5000_u32 {
            let key = key(step.wrapping_mul(2_654_435_761) >> 22);
            if step % 3 == 0 {
                tree.set(key, None);
                map.remove(&key);
            } else {
                tree.set(key, Some(key));
                map.insert(key, key);
            }
            assert_eq!(tree.get(&key), map.get(&key).copied());
        }
        assert_eq!(
            tree.below(&Prefix::default()),
            map.into_iter().collect::<Vec<_>>()
        );
    }
}
