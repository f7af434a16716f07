//! Orders the cluster keys that rotations have made of one another.
//!
//! | | family secret | generation | a rotation |
//! |---|---|---|---|
//! | ordinary key | bytes 0–11 | bytes 12–15, big-endian | also randomizes bytes 16–31 |
//! | shared key | the first secret | the number of other secrets | adds secrets |
//!
//! A random key starts at any generation, so generations are compared as serial numbers (RFC 1982).
//! Another key of the family with the same or a higher generation is a *rival*. A store keeps the
//! [`KeyAnnouncement`]s of rivals in [`RIVALS`]. That directory only grows, so it needs no lock.

use std::ops::Range;
use std::path::Path;
use std::{fs, io};

use crate::directory::replace_file;
use crate::error::{Error, ErrorKind, Result};
use crate::platform::{self, Visibility};

/// The subdirectory of a store with an empty file for each saved announcement.
const RIVALS: &str = "rivals";
/// The position of the generation in an ordinary key.
const GENERATION: Range<usize> = 12..16;
/// A rival that is further ahead neither stops a store nor affects its rotations, so that one
/// announcement cannot use up the 100 rotations of a shared key.
const LEAD_MAX: i32 = 10;
/// Why a store refuses a key that precedes its own.
pub const STALE_KEY: &str = "this store already has a newer key of that cluster: run `invite` \
    here, and join with that ticket on the other machine";
/// Why a store refuses another key of the same generation.
pub const CONCURRENT_KEY: &str = "this store and another one have replaced the key at the same \
    time: run `invite --rotate` here, and join with that ticket on all other machines";

/// The public name of a cluster key, which is at the start of each file in a shared folder.
pub type KeyId = [u8; 8];

/// A cluster key, and its place in its family.
#[derive(Clone, PartialEq, Eq)]
pub struct FamilyKey {
    pub bytes: [u8; 32],
    /// Derived from the family secret. Authenticates announcements.
    pub family: [u8; 32],
    pub generation: u32,
}

/// An authenticated announcement of a key, as seen from a key of the same family.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyAnnouncement {
    /// By how many generations the announced key is ahead. Negative if it is behind.
    pub lead: i32,
    pub id: KeyId,
    /// The file name, `gen-GENERATION-KEYID-TAG`, with 8, 16 and 32 hexadecimal digits.
    pub name: String,
}

impl FamilyKey {
    pub fn new(bytes: [u8; 32], family_secret: &[u8], generation: u32) -> Self {
        Self {
            bytes,
            family: blake3::derive_key("consilience 3 key family", family_secret),
            generation,
        }
    }

    /// Interprets the key of a store that is not shared.
    pub fn ordinary(bytes: [u8; 32]) -> Self {
        let mut generation = [0; 4];
        generation.copy_from_slice(&bytes[GENERATION]);
        Self::new(
            bytes,
            &bytes[..GENERATION.start],
            u32::from_be_bytes(generation),
        )
    }

    /// Returns a successor of the ordinary key `bytes` that is ahead of the rivals of `store`.
    pub fn rotate_ordinary(mut bytes: [u8; 32], store: Option<&Path>) -> io::Result<[u8; 32]> {
        let generation = Self::ordinary(bytes).next_generation(store)?;
        bytes[GENERATION].copy_from_slice(&generation.to_be_bytes());
        getrandom::fill(&mut bytes[GENERATION.end..]).map_err(io::Error::other)?;
        Ok(bytes)
    }

    /// Returns the first generation after those of this key and of the rivals of `store`.
    pub fn next_generation(&self, store: Option<&Path>) -> io::Result<u32> {
        let lead = self.saved_rival(store)?.map_or(0, |rival| rival.lead);
        Ok(self.generation.wrapping_add_signed(lead + 1))
    }

    /// Returns whether this key is of a later generation of the family of `other`.
    pub fn succeeds(&self, other: &Self) -> bool {
        self.family == other.family && other.lead_of(self.generation) > 0
    }

    /// Fails if `new` is another key of this family, and not a later one.
    pub fn check_replacement(&self, new: &Self) -> Result<()> {
        if new.family != self.family || new == self || new.succeeds(self) {
            return Ok(());
        }
        let message = if self.succeeds(new) {
            STALE_KEY
        } else {
            CONCURRENT_KEY
        };
        Err(Error::new(ErrorKind::Invalid, message))
    }

    fn lead_of(&self, generation: u32) -> i32 {
        generation.wrapping_sub(self.generation).cast_signed()
    }

    /// Returns the file name that announces this key.
    pub fn announcement_name(&self) -> String {
        self.announcement(self.generation, key_id(&self.bytes)).name
    }

    fn announcement(&self, generation: u32, id: KeyId) -> KeyAnnouncement {
        let fields = format!("{generation:08x}-{:016x}", u64::from_be_bytes(id));
        let tag = blake3::keyed_hash(&self.family, fields.as_bytes()).to_hex();
        KeyAnnouncement {
            lead: self.lead_of(generation),
            id,
            name: format!("gen-{fields}-{}", &tag[..32]),
        }
    }

    /// Returns `None` unless a holder of a key of this family has made the file name.
    pub fn parse_announcement(&self, name: &str) -> Option<KeyAnnouncement> {
        let mut fields = name.strip_prefix("gen-")?.split('-');
        let generation = u32::from_str_radix(fields.next()?, 16).ok()?;
        let id = u64::from_str_radix(fields.next()?, 16).ok()?;
        Some(self.announcement(generation, id.to_be_bytes()))
            .filter(|announcement| announcement.name == name)
    }

    pub fn is_rival(&self, announcement: &KeyAnnouncement) -> bool {
        announcement.lead >= 0 && announcement.id != key_id(&self.bytes)
    }

    fn is_stopped_by(&self, announcement: &KeyAnnouncement) -> bool {
        self.is_rival(announcement) && announcement.lead <= LEAD_MAX
    }

    /// Returns the highest rival of this key that the store in the directory `store` has saved.
    pub fn saved_rival(&self, store: Option<&Path>) -> io::Result<Option<KeyAnnouncement>> {
        let names = match store.map(|store| file_names(&store.join(RIVALS))) {
            None => return Ok(None),
            Some(Err(error)) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Some(names) => names?,
        };
        let announcements = names
            .iter()
            .filter_map(|name| self.parse_announcement(name));
        Ok(announcements
            .filter(|announcement| self.is_stopped_by(announcement))
            .max())
    }

    /// Durably saves the two highest rivals among `announcements`. If the store later takes one of
    /// these keys, the other may still be a rival.
    pub fn save_rivals(&self, store: &Path, announcements: &[KeyAnnouncement]) -> io::Result<()> {
        let mut rivals: Vec<_> = announcements
            .iter()
            .filter(|announcement| self.is_stopped_by(announcement))
            .collect();
        rivals.sort();

        let directory = store.join(RIVALS);
        for rival in rivals.iter().rev().take(2) {
            let path = directory.join(&rival.name);
            if !path.exists() {
                platform::create_store_directories(&directory)?;
                platform::sync_directory(store)?;
                replace_file(&path, false, Visibility::Private, |_| Vec::new())?;
            }
        }
        Ok(())
    }
}

pub fn key_id(cluster_key: &[u8; 32]) -> KeyId {
    let id = blake3::derive_key("consilience 1 exchange: which key", cluster_key);
    *id.first_chunk().expect("32 bytes have an 8-byte prefix")
}

/// Lists the names in `directory` that are valid Unicode, as those of all announcements are.
pub fn file_names(directory: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(directory)? {
        names.extend(entry?.file_name().into_string());
    }
    Ok(names)
}
