//! A Merkle tree over the patterns of a space, used for anti-entropy. Equal root digests imply
//! equal patterns.
//!
//! The tree is a radix-16 trie: each level branches on the next nibble of the key, and a node with
//! at most [`LEAF_MAX`] keys is a leaf. The shape depends only on the set of keys, so two replicas
//! can compare any node.
//!
//! A smaller fan-out would take more round trips, and a larger one would send more equal digests.
//!
//! The tree is the only structure with an item for every pattern in memory, so it also keeps their
//! sizes. No digest covers those.

use std::sync::{Arc, OnceLock};

use serde::{Deserialize, Serialize};

use super::ids::{Digest, Key};
use super::size::{Size, TotalSize};
use crate::model::codec::digest;

/// The most keys that a leaf holds. The root digest depends on this number, so all replicas must
/// use the same one.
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

/// A Merkle tree that maps keys to pattern digests. Clones share nodes copy-on-write.
#[derive(Clone, Debug, Default)]
pub struct Tree {
    root: Node,
    total_size: TotalSize,
}

#[derive(Clone, Debug)]
struct Node {
    content: Content,
    /// The cached digest of this node, computed lazily and cleared on every update.
    digest: OnceLock<Digest>,
}

#[derive(Clone, Debug)]
enum Content {
    /// Sorted by key.
    Leaf(Vec<(Key, Item)>),
    Inner {
        children: Arc<[Node; 16]>,
        len: usize,
    },
}

/// The digest and the size of a pattern.
type Item = (Digest, Size);

impl Default for Node {
    fn default() -> Self {
        Self {
            content: Content::Leaf(Vec::new()),
            digest: OnceLock::new(),
        }
    }
}

impl Tree {
    /// Returns the number of keys, in constant time.
    pub fn len(&self) -> usize {
        self.root.len()
    }

    /// Returns whether the tree has no keys.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the digest of the whole tree, which covers every key and pattern digest. Hashes only
    /// the nodes that have changed since they were last hashed.
    pub fn root(&self) -> Digest {
        self.root.digest()
    }

    /// Returns the digest stored under `key`.
    pub fn get(&self, key: &Key) -> Option<Digest> {
        self.root.get(key).map(|(digest, _)| digest)
    }

    /// Returns the size stored under `key`, which is zero for a missing pattern.
    pub fn size(&self, key: &Key) -> Size {
        self.root.get(key).unwrap_or_default().1
    }

    /// The sum of the sizes of all patterns.
    pub fn total_size(&self) -> TotalSize {
        self.total_size
    }

    /// Sets the digest of a pattern whose size is of no interest, or removes the pattern.
    pub fn set(&mut self, key: Key, digest: Option<Digest>) {
        self.set_sized(key, digest.map(|digest| (digest, Size::default())));
    }

    /// Sets the digest and the size of a pattern, or removes the pattern.
    pub fn set_sized(&mut self, key: Key, item: Option<(Digest, Size)>) {
        let (_, old) = self.root.replace(0, key, item).unwrap_or_default();
        let (_, new) = item.unwrap_or_default();
        self.total_size = self.total_size + new.into() - old.into();
    }

    /// Returns the digest of the node at `prefix`. A peer with more keys may ask about a prefix
    /// that lies inside a local leaf. In that case, the digest covers the leaf's matching keys.
    pub fn digest(&self, prefix: &Prefix) -> Digest {
        match self.find(prefix) {
            (node, true) => node.digest(),
            (_, false) => leaf_digest(self.below(prefix).into_iter()),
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
        self.find(prefix).0.visit(&mut |key, (digest, _)| {
            if prefix.contains(&key) {
                keys.push((key, digest));
            }
        });
        keys
    }

    /// Returns the node at `prefix` and `true`, or the leaf that contains the prefix and `false`.
    fn find(&self, prefix: &Prefix) -> (&Node, bool) {
        let mut node = &self.root;
        for nibble in &prefix.0 {
            let Content::Inner { children, .. } = &node.content else {
                return (node, false);
            };
            node = &children[usize::from(*nibble)];
        }
        (node, true)
    }
}

impl Node {
    fn len(&self) -> usize {
        match &self.content {
            Content::Leaf(items) => items.len(),
            Content::Inner { len, .. } => *len,
        }
    }

    fn digest(&self) -> Digest {
        *self.digest.get_or_init(|| match &self.content {
            Content::Leaf(items) => {
                leaf_digest(items.iter().map(|(key, (digest, _))| (*key, *digest)))
            }
            Content::Inner { children, .. } => digest(
                children
                    .each_ref()
                    .map(|child| child.digest().0)
                    .as_flattened(),
            ),
        })
    }

    fn get(&self, key: &Key) -> Option<Item> {
        let mut node = self;
        for level in 0.. {
            match &node.content {
                Content::Leaf(items) => {
                    let at = items.binary_search_by_key(key, |(key, _)| *key).ok()?;
                    return Some(items[at].1);
                }
                Content::Inner { children, .. } => node = &children[nibble_at(key, level)],
            }
        }
        None
    }

    /// Visits all items in key order.
    fn visit(&self, visit: &mut impl FnMut(Key, Item)) {
        match &self.content {
            Content::Leaf(items) => items.iter().for_each(|(key, item)| visit(*key, *item)),
            Content::Inner { children, .. } => children.iter().for_each(|child| child.visit(visit)),
        }
    }

    /// Sets or removes an item of this node, which is at `level`. Returns the previous item.
    fn replace(&mut self, level: usize, key: Key, item: Option<Item>) -> Option<Item> {
        self.digest.take();
        match &mut self.content {
            Content::Leaf(items) => {
                let old = match (items.binary_search_by_key(&key, |(key, _)| *key), item) {
                    (Ok(at), Some(item)) => Some(std::mem::replace(&mut items[at].1, item)),
                    (Ok(at), None) => Some(items.remove(at).1),
                    (Err(at), Some(item)) => {
                        // After a split, most leaves have one or two keys, but `Vec` reserves four.
                        if items.len() < 2 {
                            items.reserve_exact(1);
                        }
                        items.insert(at, (key, item));
                        None
                    }
                    (Err(_), None) => None,
                };

                let len = items.len();
                if len > LEAF_MAX {
                    let mut children: [Self; 16] = Default::default();
                    for (key, item) in items {
                        children[nibble_at(key, level)].replace(level + 1, *key, Some(*item));
                    }
                    self.content = Content::Inner {
                        children: Arc::new(children),
                        len,
                    };
                }
                old
            }
            Content::Inner { children, len } => {
                let child = &mut Arc::make_mut(children)[nibble_at(&key, level)];
                *len -= child.len();
                let old = child.replace(level + 1, key, item);
                *len += child.len();

                if *len <= LEAF_MAX {
                    let mut items = Vec::new();
                    self.visit(&mut |key, item| items.push((key, item)));
                    self.content = Content::Leaf(items);
                }
                old
            }
        }
    }
}

/// Hashes at most [`LEAF_MAX`] keys with their digests.
fn leaf_digest(keys: impl ExactSizeIterator<Item = (Key, Digest)>) -> Digest {
    let count = keys.len();
    let mut pairs = [[[0; size_of::<Digest>()]; 2]; LEAF_MAX];
    for (pair, (key, digest)) in pairs.iter_mut().zip(keys) {
        *pair = [key.0, digest.0];
    }
    digest(pairs[..count].as_flattened().as_flattened())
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
                let size = Size {
                    entries: 1,
                    contents: step,
                };
                tree.set_sized(key, Some((key, size)));
                map.insert(key, key);
                assert_eq!(tree.size(&key), size);
            }
            assert_eq!(tree.get(&key), map.get(&key).copied());
        }
        let sizes = map.keys().map(|key| tree.size(key).into());
        assert_eq!(tree.total_size(), sizes.sum());
        assert_eq!(
            tree.below(&Prefix::default()),
            map.into_iter().collect::<Vec<_>>()
        );
    }
}
