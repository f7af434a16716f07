//! Finds the sentinel of an erased episode with one hash, instead of one for each sentinel.
//!
//! Every sentinel has its own salt, and stored digests cannot be salted again. An episode's marker
//! therefore comes with a **hint**: a short hash of the episode under a salt that all sentinels of
//! the space share. Nodes that write their first hints concurrently create several such salts, and
//! go on with the lowest. Some stored markers have no hint.
//!
//! A hint only says where to look, and the marker decides. A sentinel is skipped for want of a hint
//! only if each of its episodes has one.

use std::fmt;

use consilience_crdt::model::Digest;
use consilience_crdt::model::codec::{digest, with_encoding};

/// A hint, as a marker holds it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Hint {
    /// The shared salt.
    pub salt: u64,
    /// The hash of the episode. Among a million hints, one other episode in 4,000 has it too.
    pub hash: u32,
    /// The [`prefix`] of the digest in the episode's marker.
    pub target: u64,
}

impl Hint {
    /// Returns the hint for an episode whose marker has this `digest`.
    pub fn new(salt: u64, episode: &str, digest: &Digest) -> Self {
        Self {
            salt,
            hash: hash(salt, episode),
            target: prefix(digest),
        }
    }

    /// Parses what [`fmt::Display`] has written.
    pub fn parse(text: &str) -> Option<Self> {
        let (salt, rest) = text.split_once('-')?;
        let (hash, target) = rest.split_once('-')?;
        Some(Self {
            salt: u64::from_str_radix(salt, 16).ok()?,
            hash: u32::from_str_radix(hash, 16).ok()?,
            target: u64::from_str_radix(target, 16).ok()?,
        })
    }
}

impl fmt::Display for Hint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{:016x}-{:08x}-{:016x}",
            self.salt, self.hash, self.target
        )
    }
}

/// The first bytes of a digest, which tell it from the others of its sentinel.
pub(super) fn prefix(digest: &Digest) -> u64 {
    u64::from_be_bytes(std::array::from_fn(|index| digest.0[index]))
}

/// The hash of an episode under a shared salt.
pub(super) fn hash(salt: u64, episode: &str) -> u32 {
    let digest = with_encoding(&(salt, episode), digest);
    u32::from_be_bytes(std::array::from_fn(|index| digest.0[index]))
}
