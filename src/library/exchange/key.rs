//! The cluster key of an exchange, and the public functions for the key in a store's directory.

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use crate::error::{Error, ErrorKind, Result};
use crate::keys::{FamilyKey, FormerKey, Keyring, Membership, record_exchange};

/// Installs the cluster key from `file` in the store directory `store`. Does nothing if the store
/// has already joined a network. Fails if `file` does not hold a valid key, if the store has
/// another key of the same cluster that is at least as new, or if the key cannot be written.
pub fn adopt_key(store: &Path, file: &Path) -> Result<()> {
    let has_used_network = Membership::of(store).has_used_network();
    Keyring::of(Some(store))
        .adopt(&Keyring::read_file(file)?, has_used_network)
        .and_then(|()| Ok(record_exchange(store)?))
}

/// Returns whether `file` holds a valid key that the store in the directory `store` does not have.
pub fn is_other_key(store: &Path, file: &Path) -> bool {
    Keyring::read_file(file).is_ok_and(|key| ordinary_key(store) != Ok(Some(key.bytes)))
}

/// Returns the secret cluster key of the store in `directory`, or `None` if the store is a shared
/// one or has no valid key.
pub fn ordinary_key(directory: &Path) -> Result<Option<[u8; 32]>> {
    let key = Keyring::of(Some(directory)).ordinary_key()?;
    Ok(key.map(|key| key.bytes))
}

/// Returns whether an exchange has shown the store in `directory` that another node has replaced
/// its key. The store then exchanges nothing with any folder, until it joins with a newer key or
/// rotates its own. Returns `false` if the store has no readable key.
pub fn has_outdated_key(directory: &Path) -> Result<bool> {
    match Keyring::of(Some(directory)).stored_key() {
        Ok(Some(key)) => Ok(key.saved_rival(Some(directory))?.is_some()),
        _ => Ok(false),
    }
}

/// A cluster key, and where to look for a newer one.
#[derive(Clone)]
pub struct KeyFile {
    keyring: Keyring,
    /// The file with the key, unless that is the store's own.
    file: Option<PathBuf>,
    key: FamilyKey,
    is_shared: bool,
}

impl KeyFile {
    /// Reads the cluster key from `file`, or else from the store directory, generating a key there
    /// if none exists.
    pub fn find(store: Option<&Path>, file: Option<&Path>) -> Result<Self> {
        let keyring = Keyring::of(store);
        Ok(Self {
            key: keyring.key_for_exchange(file)?,
            is_shared: keyring.shared_key()?.is_some(),
            file: file.map(Into::into),
            keyring,
        })
    }

    pub fn key(&self) -> &FamilyKey {
        &self.key
    }

    /// Returns the directory of the store, unless the store is in memory.
    pub fn store(&self) -> Option<&Path> {
        self.keyring.directory()
    }

    pub fn is_shared(&self) -> bool {
        self.is_shared
    }

    /// Returns the keys that the store has replaced.
    pub fn former_keys(&self) -> io::Result<Vec<FormerKey>> {
        self.keyring.former_keys()
    }

    /// Returns the new key if it has been rotated since it was read.
    pub fn rotated(&self) -> Result<Option<Self>> {
        let key = match &self.file {
            // The user may have deleted a file that was only needed to pass the key.
            Some(file) => self.keyring.key_for_exchange(Some(file)).ok(),
            None if self.is_shared => {
                let missing = || Error::new(ErrorKind::NotFound, "the store's key is missing");
                Some(self.keyring.shared_key()?.ok_or_else(missing)?.family_key())
            }
            None => self.keyring.ordinary_key().unwrap_or_default(),
        };
        Ok(key.filter(|key| *key != self.key).map(|key| Self {
            key,
            ..self.clone()
        }))
    }

    /// Wraps a file that is being encrypted with this key, so that writing fails after a rotation.
    /// Whoever has only the old key then never sees data that was stored after it.
    pub fn guard<W: Write>(&self, output: W) -> impl Write {
        UntilRotated { key: self, output }
    }
}

struct UntilRotated<'a, W> {
    key: &'a KeyFile,
    output: W,
}

impl<W: Write> Write for UntilRotated<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.key.rotated().map_err(io::Error::other)?.is_some() {
            return Err(io::Error::other("the key was rotated during the exchange"));
        }
        self.output.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output.flush()
    }
}
