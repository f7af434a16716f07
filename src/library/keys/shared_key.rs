//! The key of a store that several people share.
//!
//! An ordinary cluster key is replaced when it is rotated, so two concurrent rotations can move a
//! node to a key that a removed member has. A [`SharedKey`] is a grow-only set of secrets instead.
//! `benches/designs/member_removal.rs` models both designs.
//!
//! The key is stored in `cluster.key` as JSON, where an ordinary key is 64 hexadecimal digits.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fmt, io};

use serde::{Deserialize, Serialize};

use super::key_family::FamilyKey;
use crate::error::{Error, ErrorKind, Result};

/// The longest name, in bytes.
const NAME_MAX: usize = 160;
/// The most rotations of one key. With the longest labels, a ticket then has 12,000 characters.
const ROTATIONS_MAX: usize = 100;
/// The longest label of a rotation, in bytes.
const LABEL_MAX: usize = 48;
/// Default ports start here, which is above those of ordinary stores and below the ephemeral ones.
const FIRST_PORT: u16 = 20_000;
const PORT_COUNT: u16 = 10_000;

/// The key of a **shared store**: one whose nodes belong to different people. Keep it secret, also
/// in serialized form.
///
/// Tickets of a shared store start with `consilience2` or `consilience4`. An ordinary store refuses
/// them, so that joining cannot upload private data.
///
/// The key is a set of secrets, and the cluster key is a hash of all of them.
/// [`Cluster::rotate_key`](crate::Cluster::rotate_key) adds a secret, and joining adds those of the
/// ticket. A node therefore never returns to an earlier key, and concurrent rotations merge into a
/// key that excludes everyone who is missing one of them.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Fields", into = "Fields")]
pub struct SharedKey {
    name: String,
    /// The first secret, which identifies the store.
    secret: [u8; 32],
    /// The secret of each rotation, and its label.
    rotations: BTreeMap<u128, String>,
}

/// The serialized form of a [`SharedKey`], with the secrets in hexadecimal.
#[derive(Serialize, Deserialize)]
struct Fields {
    name: String,
    secret: String,
    rotations: BTreeMap<String, String>,
}

impl SharedKey {
    /// Generates the key of a new shared store. Tickets carry `name`.
    ///
    /// Fails if the name is empty, longer than 160 bytes, or has a control character.
    pub fn generate(name: &str) -> Result<Self> {
        Self::from_parts(name.into(), random_bytes()?, BTreeMap::new())
    }

    pub(crate) fn from_parts(
        name: String,
        secret: [u8; 32],
        rotations: BTreeMap<u128, String>,
    ) -> Result<Self> {
        if name.is_empty() || name.len() > NAME_MAX || name.contains(char::is_control) {
            return Err(invalid(format!(
                "the name of a shared store must have 1 to {NAME_MAX} bytes and no control \
                 characters"
            )));
        }
        if rotations.values().any(|label| label.len() > LABEL_MAX) {
            return Err(invalid(format!(
                "the label of a key rotation is longer than {LABEL_MAX} bytes"
            )));
        }
        if rotations.len() > ROTATIONS_MAX {
            return Err(invalid(format!(
                "the key of \"{name}\" cannot be rotated more than {ROTATIONS_MAX} times"
            )));
        }
        Ok(Self {
            name,
            secret,
            rotations,
        })
    }

    /// Returns the first secret and those of the rotations.
    pub(crate) fn secrets(&self) -> ([u8; 32], &BTreeMap<u128, String>) {
        (self.secret, &self.rotations)
    }

    /// Returns the name that the creator of the store chose. It need not be unique.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns 16 hexadecimal digits that identify the store. They are not secret, and do not
    /// change when the key is rotated.
    pub fn id(&self) -> String {
        blake3::Hash::from(self.id_bytes()).to_hex()[..16].to_owned()
    }

    fn id_bytes(&self) -> [u8; 32] {
        blake3::derive_key("consilience 2 shared store id", &self.secret)
    }

    /// Returns the TCP port that nodes of this store try first. It is the same on all machines, and
    /// does not depend on the order in which a machine starts its stores.
    pub fn default_port(&self) -> u16 {
        let [low, high, ..] = self.id_bytes();
        FIRST_PORT + u16::from_le_bytes([low, high]) % PORT_COUNT
    }

    /// Returns whether both keys belong to the same store, and this one has every rotation of
    /// `other`.
    pub fn includes(&self, other: &Self) -> bool {
        let mut secrets = other.rotations.keys();
        self.secret == other.secret && secrets.all(|secret| self.rotations.contains_key(secret))
    }

    /// Returns the key that has the rotations of both.
    ///
    /// Fails if the keys belong to different stores, or have more than 100 rotations together.
    pub fn merged(&self, other: &Self) -> Result<Self> {
        if self.secret != other.secret {
            let message = format!("the key is not that of the shared store \"{}\"", self.name);
            return Err(Error::new(ErrorKind::OtherCluster, message));
        }
        // Names and labels differ only in a forged ticket, which must not replace the known ones.
        let mut rotations = other.rotations.clone();
        rotations.extend(self.rotations.clone());
        Self::from_parts(self.name.clone(), self.secret, rotations)
    }

    /// Returns this key with one more secret, to pass to
    /// [`Cluster::merge_shared_key`](crate::Cluster::merge_shared_key). Fails after 100 rotations.
    ///
    /// `label` should name whom the rotation excludes. It travels with the key, so that everyone
    /// who can create a ticket also knows who must not get it. Only its first 48 bytes are kept.
    pub fn rotated(&self, label: &str) -> Result<Self> {
        let fitting = label
            .char_indices()
            .take_while(|(at, c)| at + c.len_utf8() <= LABEL_MAX);
        let label = fitting.map(|(_, letter)| letter).collect();

        let mut rotations = self.rotations.clone();
        rotations.insert(u128::from_le_bytes(random_bytes()?), label);
        Self::from_parts(self.name.clone(), self.secret, rotations)
    }

    /// Like [`SharedKey::rotated`], but also overtakes the keys of other members that the store in
    /// `directory` has seen announced in shared folders. That adds up to 10 secrets without labels.
    pub fn rotated_for_store(&self, directory: &Path, label: &str) -> Result<Self> {
        let generation = self.family_key().next_generation(Some(directory))?;
        let mut key = self.rotated(label)?;
        while key.family_key().generation < generation {
            key = key.rotated("")?;
        }
        Ok(key)
    }

    /// Returns the label of each rotation. Other members chose them, and they may be empty.
    pub fn rotation_labels(&self) -> impl Iterator<Item = &str> {
        self.rotations.values().map(String::as_str)
    }

    /// Returns the key as it was before all rotations.
    pub(crate) fn original(&self) -> Self {
        Self {
            rotations: BTreeMap::new(),
            ..self.clone()
        }
    }

    /// Derives the key that protects connections and the files in shared folders.
    pub(crate) fn cluster_key(&self) -> [u8; 32] {
        let mut hasher = blake3::Hasher::new_derive_key("consilience 2 shared cluster key");
        hasher.update(&self.secret);
        for rotation in self.rotations.keys() {
            hasher.update(&rotation.to_le_bytes());
        }
        hasher.finalize().into()
    }

    pub(crate) fn family_key(&self) -> FamilyKey {
        let generation = u32::try_from(self.rotations.len()).expect("rotations are limited");
        FamilyKey::new(self.cluster_key(), &self.secret, generation)
    }
}

impl fmt::Debug for SharedKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedKey")
            .field("name", &self.name)
            .finish_non_exhaustive()
    }
}

impl From<SharedKey> for Fields {
    fn from(key: SharedKey) -> Self {
        let rotations = key.rotations.into_iter();
        Self {
            name: key.name,
            secret: blake3::Hash::from(key.secret).to_hex().to_string(),
            rotations: rotations
                .map(|(secret, label)| (format!("{secret:032x}"), label))
                .collect(),
        }
    }
}

impl TryFrom<Fields> for SharedKey {
    type Error = Error;

    fn try_from(fields: Fields) -> Result<Self> {
        let not_hex = || invalid("a secret is not hexadecimal");
        let secret = blake3::Hash::from_hex(&fields.secret).map_err(|_| not_hex())?;
        let rotations = fields.rotations.into_iter().map(|(digits, label)| {
            let secret = u128::from_str_radix(&digits, 16).map_err(|_| not_hex())?;
            Ok((secret, label))
        });
        Self::from_parts(
            fields.name,
            secret.into(),
            rotations.collect::<Result<_>>()?,
        )
    }
}

pub fn random_bytes<const N: usize>() -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).map_err(io::Error::other)?;
    Ok(bytes)
}

pub fn invalid(message: impl Into<String>) -> Error {
    Error::new(ErrorKind::Invalid, message.into())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn concurrent_rotations_merge_into_a_key_that_neither_side_had() {
        let first = SharedKey::generate("team").unwrap();
        let left = first.rotated("dave").unwrap();
        let right = first.rotated("dave").unwrap();

        let merged = left.merged(&right).unwrap();
        assert_eq!(merged, right.merged(&left).unwrap());
        assert_eq!(merged, merged.merged(&first).unwrap());
        assert_eq!(merged.id(), first.id());
        let keys = [&first, &left, &right, &merged].map(SharedKey::cluster_key);
        assert_eq!(BTreeSet::from(keys).len(), 4);
    }

    #[test]
    fn keys_of_different_stores_do_not_merge() {
        let [a, b] = ["team"; 2].map(|name| SharedKey::generate(name).unwrap());
        assert_eq!(a.merged(&b).unwrap_err().kind(), ErrorKind::OtherCluster);
    }

    #[test]
    fn rotations_are_limited() {
        let mut key = SharedKey::generate("team").unwrap();
        for _ in 0..ROTATIONS_MAX {
            key = key.rotated("dave").unwrap();
        }
        let error = key.rotated("dave").unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
        assert!(error.to_string().contains("100 times"), "{error}");
    }
}
