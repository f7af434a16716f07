//! Remembers the cluster keys that a store has replaced, so that it can recognize and delete their
//! files in a shared folder.
//!
//! The file `former-keys` has one line for each key: its id and its pseudonym secret in
//! hexadecimal, separated by a space, and optionally [`ADOPTED`]. Neither value decrypts anything.
//! Readers skip other lines.
//!
//! Files under a replaced key are never read, because whoever the rotation excluded can still write
//! them.

use crate::keys::key_family::{FamilyKey, KeyId, key_id};

/// Ends the line of a key after which the store has adopted one of another family.
const ADOPTED: &str = " adopted";

/// The values by which a cluster key shows in a shared folder.
#[derive(Clone, PartialEq, Eq)]
pub struct FolderKey {
    /// The key id at the start of each file.
    pub id: KeyId,
    /// The key for hashing replica ids into the pseudonyms in file names.
    pseudonym_secret: [u8; 32],
}

impl FolderKey {
    pub fn new(cluster_key: &[u8; 32]) -> Self {
        Self {
            id: key_id(cluster_key),
            pseudonym_secret: blake3::derive_key("consilience 1 exchange: nodes", cluster_key),
        }
    }

    /// Returns a node's pseudonym for file names: a keyed hash of its replica id.
    #[cfg(feature = "exchange")]
    pub fn pseudonym(&self, replica: &str) -> String {
        blake3::keyed_hash(&self.pseudonym_secret, replica.as_bytes()).to_hex()[..8].to_owned()
    }
}

/// A cluster key that the store has replaced.
#[derive(Clone, PartialEq)]
pub struct FormerKey {
    pub naming: FolderKey,
    /// Whether only rotations lead to the current key. Otherwise a cluster may still use this one.
    pub is_of_family: bool,
}

impl FormerKey {
    fn to_line(&self) -> String {
        let id = u64::from_be_bytes(self.naming.id);
        let secret = blake3::Hash::from(self.naming.pseudonym_secret);
        let suffix = if self.is_of_family { "" } else { ADOPTED };
        format!("{id:016x} {secret}{suffix}\n")
    }

    fn from_line(line: &str) -> Option<Self> {
        let (id, secret) = line.trim_end_matches(ADOPTED).split_once(' ')?;
        let naming = FolderKey {
            id: u64::from_str_radix(id, 16).ok()?.to_be_bytes(),
            pseudonym_secret: blake3::Hash::from_hex(secret).ok()?.into(),
        };
        Some(Self {
            naming,
            is_of_family: !line.ends_with(ADOPTED),
        })
    }
}

/// The content of `former-keys`.
#[derive(Clone, PartialEq, Default)]
pub struct FormerKeys(pub Vec<FormerKey>);

impl FormerKeys {
    pub fn parse(text: &str) -> Self {
        Self(text.lines().filter_map(FormerKey::from_line).collect())
    }

    pub fn to_text(&self) -> String {
        self.0.iter().map(FormerKey::to_line).collect()
    }

    pub fn find(&self, key: &FamilyKey) -> Option<&FormerKey> {
        let naming = FolderKey::new(&key.bytes);
        self.0.iter().find(|former| former.naming == naming)
    }

    pub fn remove(&mut self, key: &FamilyKey) {
        let naming = FolderKey::new(&key.bytes);
        self.0.retain(|former| former.naming != naming);
    }

    /// Records that `new` replaces `old`.
    pub fn add(&mut self, old: &FamilyKey, new: &FamilyKey) {
        self.remove(old);
        self.0.push(FormerKey {
            naming: FolderKey::new(&old.bytes),
            is_of_family: true,
        });
        for key in &mut self.0 {
            key.is_of_family &= old.family == new.family && !old.succeeds(new);
        }
    }
}
