//! [`PeerId`]: the validated text form of a libp2p peer id, available without libp2p.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::error::{Error, ErrorKind, Result};

/// The multihash code of an id that contains the public key itself, and the longest such key.
const IDENTITY: u8 = 0;
const INLINE_KEY_MAX: u8 = 42;
/// The multihash code of an id that is a hash of the public key, and the longest digest.
const SHA2_256: u8 = 0x12;
const DIGEST_MAX: u8 = 64;

/// The id of a node on the network, such as `12D3KooW…`. It is derived from the node's public key.
///
/// Use [`str::parse`] for a complete id, such as [`PeerStatus::id`](crate::PeerStatus::id), and
/// [`Cluster::find_peer`](crate::Cluster::find_peer) for a name or part of an id.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct PeerId(String);

impl PeerId {
    /// Returns the id as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for PeerId {
    type Err = Error;

    /// Fails with [`ErrorKind::Invalid`] unless `text` is a complete peer id.
    fn from_str(text: &str) -> Result<Self> {
        // The fixed buffer also bounds the time spent on long input.
        let mut multihash = [0; 2 + DIGEST_MAX as usize];
        let length = bs58::decode(text).onto(&mut multihash).unwrap_or(0);
        let is_valid = match &multihash[..length] {
            [IDENTITY, size @ ..=INLINE_KEY_MAX, digest @ ..]
            | [SHA2_256, size @ ..=DIGEST_MAX, digest @ ..] => digest.len() == usize::from(*size),
            _ => false,
        };

        if !is_valid {
            let message = format!("{text:?} is not a complete peer id like 12D3KooW…");
            return Err(Error::new(ErrorKind::Invalid, message));
        }
        Ok(Self(text.into()))
    }
}

impl TryFrom<String> for PeerId {
    type Error = Error;

    fn try_from(text: String) -> Result<Self> {
        text.parse()
    }
}

impl From<PeerId> for String {
    fn from(id: PeerId) -> Self {
        id.0
    }
}

impl AsRef<str> for PeerId {
    fn as_ref(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for PeerId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}
