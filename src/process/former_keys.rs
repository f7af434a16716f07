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

use super::store_dir::replace_file;
use crate::platform::Visibility;

/// The name of the file in the store directory.
const FORMER_KEYS: &str = "former-keys";
/// Ends the line of a key after which the store has adopted another one.
const ADOPTED: &str = " adopted";

/// How a store got from a former key to its current one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum KeyChange {
    /// Only by rotations, so the former key is out of use.
    Rotated,
    /// By taking a key from a ticket or a file, which may be that of another cluster.
    Adopted,
}

/// The values by which a cluster key shows in a shared folder.
#[derive(Clone, PartialEq, Eq)]
pub struct FolderKey {
    /// The key id at the start of each file.
    pub id: [u8; 8],
    /// The key for hashing replica ids into the pseudonyms in file names.
    pseudonym_secret: [u8; 32],
}

impl FolderKey {
    pub fn new(cluster_key: &[u8; 32]) -> Self {
        let derive = |context| blake3::derive_key(context, cluster_key);
        let id = derive("consilience 1 exchange: which key");
        Self {
            id: *id.first_chunk().expect("32 bytes have an 8-byte prefix"),
            pseudonym_secret: derive("consilience 1 exchange: nodes"),
        }
    }

    /// Returns a node's pseudonym for file names: a keyed hash of its replica id.
    #[cfg(feature = "exchange")]
    pub fn pseudonym(&self, replica: &str) -> String {
        blake3::keyed_hash(&self.pseudonym_secret, replica.as_bytes()).to_hex()[..8].to_owned()
    }

    fn to_line(&self, change: KeyChange) -> String {
        let secret = blake3::Hash::from(self.pseudonym_secret);
        let suffix = match change {
            KeyChange::Rotated => "",
            KeyChange::Adopted => ADOPTED,
        };
        format!("{:016x} {secret}{suffix}\n", u64::from_be_bytes(self.id))
    }

    fn from_line(line: &str) -> Option<(Self, KeyChange)> {
        let (line, change) = match line.strip_suffix(ADOPTED) {
            Some(line) => (line, KeyChange::Adopted),
            None => (line, KeyChange::Rotated),
        };
        let (id, secret) = line.split_once(' ')?;
        let key = Self {
            id: u64::from_str_radix(id, 16).ok()?.to_be_bytes(),
            pseudonym_secret: blake3::Hash::from_hex(secret).ok()?.into(),
        };
        Some((key, change))
    }
}

/// The file that lists the keys that a store has replaced.
#[derive(Clone)]
pub struct FormerKeys(PathBuf);

impl FormerKeys {
    /// Refers to the file of the store in `directory`, which need not exist.
    pub fn of(directory: &Path) -> Self {
        Self(directory.join(FORMER_KEYS))
    }

    pub fn read(&self) -> io::Result<Vec<(FolderKey, KeyChange)>> {
        let bytes = match fs::read(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            result => result?,
        };
        let text = String::from_utf8_lossy(&bytes);
        Ok(text.lines().filter_map(FolderKey::from_line).collect())
    }

    /// Records a cluster key. Call this before the key is replaced.
    pub fn add(&self, cluster_key: &[u8; 32], change: KeyChange) -> io::Result<()> {
        let new = FolderKey::new(cluster_key);
        let mut keys = self.read()?;
        keys.retain(|(key, _)| *key != new);
        keys.push((new, change));

        let lines = keys.iter().map(|(key, earlier)| match change {
            KeyChange::Rotated => key.to_line(*earlier),
            KeyChange::Adopted => key.to_line(change),
        });
        let text: String = lines.collect();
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
