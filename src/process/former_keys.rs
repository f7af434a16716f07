//! Remembers the cluster keys that a store has replaced, so that it can recognize and delete their
//! files in a shared folder.
//!
//! The file [`FORMER_KEYS`] has one line for each key: its id and its pseudonym secret in
//! hexadecimal, separated by a space, and optionally [`ADOPTED`]. Neither value decrypts anything.
//! Readers skip other lines.
//!
//! Files under a replaced key are never read, because whoever the rotation excluded can still write
//! them.

use std::path::{Path, PathBuf};
use std::{fs, io};

use super::key_family::{FamilyKey, KeyId, STALE_KEY, key_id};
use super::store_dir::replace_file;
use crate::platform::Visibility;
use crate::writer::{Error, ErrorKind, Result};

/// The name of the file in the store directory.
const FORMER_KEYS: &str = "former-keys";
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

/// The file that lists the keys that a store has replaced.
pub struct FormerKeys(PathBuf);

impl FormerKeys {
    /// Refers to the file of the store in `directory`, which need not exist.
    pub fn of(directory: &Path) -> Self {
        Self(directory.join(FORMER_KEYS))
    }

    pub fn read(&self) -> io::Result<Vec<FormerKey>> {
        let bytes = match fs::read(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            result => result?,
        };
        let text = String::from_utf8_lossy(&bytes);
        Ok(text.lines().filter_map(FormerKey::from_line).collect())
    }

    /// Fails if rotations have led from `new` to `current`. The keys themselves do not show the
    /// rotations of earlier versions.
    pub fn check_not_rotated(&self, current: &FamilyKey, new: &FamilyKey) -> Result<()> {
        let naming = FolderKey::new(&new.bytes);
        let is_rotated = |key: &FormerKey| key.is_of_family && key.naming == naming;
        // An interrupted rotation has recorded the current key as a former one.
        if new != current && self.read()?.iter().any(is_rotated) {
            return Err(Error::new(ErrorKind::Invalid, STALE_KEY));
        }
        Ok(())
    }

    /// Records `old`. Call this before `new` replaces it.
    pub fn add(&self, old: &FamilyKey, new: &FamilyKey) -> io::Result<()> {
        let naming = FolderKey::new(&old.bytes);
        let mut keys = self.read()?;
        keys.retain(|key| key.naming != naming);
        keys.push(FormerKey {
            naming,
            is_of_family: true,
        });
        for key in &mut keys {
            key.is_of_family &= old.family == new.family;
        }
        self.write(&keys)
    }

    /// Replaces the whole list.
    pub fn write(&self, keys: &[FormerKey]) -> io::Result<()> {
        let text: String = keys.iter().map(FormerKey::to_line).collect();
        replace_file(&self.0, false, Visibility::Private, |_| text.into())
    }

    #[cfg(feature = "net")]
    pub fn clear(&self) -> io::Result<()> {
        match crate::platform::remove_file(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }
}
