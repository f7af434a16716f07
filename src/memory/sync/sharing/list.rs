//! The encrypted copy of a list that replicates through the personal store.
//!
//! Each version of an entry is one pattern in the store's hidden settings space. Its text is the
//! entry as JSON, encrypted with XChaCha20-Poly1305 and encoded in base64. Its id is the nonce: a
//! keyed hash of the plaintext, so machines that publish the same version write the same pattern.
//!
//! The keys are derived from the personal cluster key. Patterns that were written under another
//! cluster key are ignored, and each machine publishes its local copy again under the new one.
//! Entries of another type are ignored too, so several lists share the space.
//!
//! A store that knows that its key was replaced publishes nothing, because the lists hold the keys
//! of shared memories, and a machine that was locked out could read them.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use chacha20poly1305::aead::Aead;
use chacha20poly1305::{KeyInit, XChaCha20Poly1305, XNonce};
use consilience::exchange::{has_outdated_key, ordinary_key};
use consilience::{Observation, Pattern, PatternId, Store};
use data_encoding::{BASE64_NOPAD, HEXLOWER};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::Result;
use crate::graph::pattern::text;

const NONCE_LEN: usize = 24;

/// The entries that were in the settings space when it was read.
pub struct ReplicatedList<T> {
    store: Store,
    cipher: XChaCha20Poly1305,
    nonce_key: [u8; 32],
    has_outdated_key: bool,
    versions: Vec<Version<T>>,
}

struct Version<T> {
    pattern: PatternId,
    id: String,
    entry: T,
}

impl<T: PartialEq + Serialize + DeserializeOwned> ReplicatedList<T> {
    /// Reads the list of the personal store in `directory`. Returns `None` if the store has no
    /// ordinary cluster key, and therefore no other machines.
    pub fn read(store: &Store, directory: &Path) -> Result<Option<Self>> {
        // Checked first, so that a concurrent join cannot make the old key look current.
        let has_outdated_key = has_outdated_key(directory)?;
        let Some(cluster_key) = ordinary_key(directory)? else {
            return Ok(None);
        };

        let derive = |context| blake3::derive_key(context, &cluster_key);
        let mut list = Self {
            store: store.clone(),
            cipher: XChaCha20Poly1305::new(&derive("consilience 2 attached: entries").into()),
            nonce_key: derive("consilience 2 attached: nonces"),
            has_outdated_key,
            versions: Vec::new(),
        };
        if let Some(space) = store.cluster().existing_settings()? {
            let patterns = space.readable().snapshot()?;
            let versions = patterns
                .values()
                .filter_map(|pattern| list.decrypt(pattern));
            list.versions = versions.collect();
        }
        Ok(Some(list))
    }

    pub fn is_empty(&self) -> bool {
        self.versions.is_empty()
    }

    /// Returns every version of every entry, with the entry's id.
    pub fn versions(&self) -> impl Iterator<Item = (&str, &T)> {
        self.versions
            .iter()
            .map(|version| (version.id.as_str(), &version.entry))
    }

    /// Returns whether the list has all of `entries` that it may have, in their current versions.
    pub fn contains(&self, entries: &BTreeMap<String, T>) -> bool {
        self.has_outdated_key || entries.iter().all(|(id, entry)| self.has(id, entry))
    }

    fn has(&self, id: &str, entry: &T) -> bool {
        let mut versions = self.versions.iter();
        versions.any(|version| version.id == id && version.entry == *entry)
    }

    /// Writes the entries that are missing, and then removes the versions that they supersede.
    /// The list must have been merged into `entries`.
    pub fn publish(&self, entries: &BTreeMap<String, T>) -> Result<()> {
        if self.contains(entries) {
            return Ok(());
        }

        let mut writes = Vec::new();
        for (id, entry) in entries {
            if !self.has(id, entry) {
                writes.push(self.encrypt(id, entry)?);
            }
        }
        let space = self.store.cluster().settings()?;
        space.observe_all(writes)?;

        let superseded = self.versions.iter().filter(|version| {
            let current = entries.get(&version.id);
            current.is_some_and(|entry| *entry != version.entry)
        });
        space.remove_all(superseded.map(|version| &version.pattern))?;
        Ok(())
    }

    fn encrypt(&self, id: &str, entry: &T) -> Result<Observation> {
        let plaintext = serde_json::to_vec(&(id, entry)).map_err(io::Error::from)?;
        let hash = blake3::keyed_hash(&self.nonce_key, &plaintext);
        let nonce =
            XNonce::try_from(&hash.as_bytes()[..NONCE_LEN]).expect("a nonce has this length");
        let ciphertext = self
            .cipher
            .encrypt(&nonce, plaintext.as_slice())
            .map_err(|_| io::Error::other("cannot encrypt a setting"))?;
        Ok(Observation::new(HEXLOWER.encode(&nonce)).text(BASE64_NOPAD.encode(&ciphertext)))
    }

    fn decrypt(&self, pattern: &Pattern) -> Option<Version<T>> {
        let nonce = HEXLOWER.decode(pattern.id.as_str().as_bytes()).ok()?;
        let nonce: [u8; NONCE_LEN] = nonce.try_into().ok()?;
        let ciphertext = BASE64_NOPAD.decode(text(pattern).as_bytes()).ok()?;
        let plaintext = self.cipher.decrypt(&nonce.into(), ciphertext.as_slice());

        let (id, entry) = serde_json::from_slice(&plaintext.ok()?).ok()?;
        Some(Version {
            pattern: pattern.id.clone(),
            id,
            entry,
        })
    }
}
