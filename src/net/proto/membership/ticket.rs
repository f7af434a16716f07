//! Tickets: everything that a node needs to join a cluster, as text.
//!
//! A ticket is a prefix followed by the base32 encoding of its fields and a checksum. Parsing
//! ignores case and whitespace, so a ticket survives line wrapping in email and chat.

use std::fmt;
use std::str::FromStr;

use data_encoding::{BASE32_NOPAD, BASE32_NOPAD_NOCASE};
use libp2p::{Multiaddr, PeerId};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_bytes::{ByteArray, ByteBuf};

use super::key::ClusterKey;
use crate::model::codec;
use crate::net::error::invalid;
use crate::process::SharedKey;
use crate::writer::{Error, Result};

/// The prefix of an ordinary ticket.
const PREFIX: &str = "consilience1";
/// The prefix of a [`SharedTicket`]. Versions that do not know it refuse the ticket.
const SHARED_PREFIX: &str = "consilience2";
/// In bytes. A 32-bit checksum misses one typo in 4 billion.
const CHECKSUM_LENGTH: usize = 4;
const DAMAGED: &str = "the ticket is damaged or incomplete; copy the whole text again";

/// An invitation to a cluster. It contains the cluster key, so it must be kept secret.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Ticket {
    /// The cluster key.
    pub key: ClusterKey,
    /// The node that issued the ticket.
    pub peer: PeerId,
    /// Where that node can be dialed.
    pub addresses: Vec<Multiaddr>,
}

/// The cluster key, the issuer's peer id, and its addresses.
type Encoded = (ByteArray<32>, ByteBuf, Vec<Multiaddr>);

impl fmt::Display for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = ByteArray::new(self.key.0);
        let peer = ByteBuf::from(self.peer.to_bytes());
        let payload = encode::<Encoded>(&(key, peer, self.addresses.clone()));
        write!(f, "{PREFIX}{payload}")
    }
}

impl FromStr for Ticket {
    type Err = Error;

    /// Parses a ticket, ignoring case and whitespace.
    fn from_str(text: &str) -> Result<Self> {
        let (key, peer, addresses): Encoded = decode(text, PREFIX)?;
        Ok(Self {
            key: ClusterKey(key.into_array()),
            peer: PeerId::from_bytes(&peer).map_err(|_| invalid(DAMAGED))?,
            addresses,
        })
    }
}

/// An invitation to a shared store. It contains the key, so it must be kept secret.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SharedTicket {
    /// The key, with all rotations that the issuer knows.
    pub key: SharedKey,
    /// The node that issued the ticket.
    pub peer: PeerId,
    /// Where that node can be dialed.
    pub addresses: Vec<Multiaddr>,
}

/// The name of the store, the secrets and labels of its rotations, and the fields of an ordinary
/// ticket with the first secret as the key.
type EncodedShared = (String, Vec<(ByteArray<16>, String)>, Encoded);

impl SharedTicket {
    /// Returns whether `text` starts like the ticket of a shared store.
    pub fn has_prefix(text: &str) -> bool {
        normalize(text).starts_with(SHARED_PREFIX)
    }
}

impl fmt::Display for SharedTicket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (secret, rotations) = self.key.secrets();
        let rotations = rotations
            .iter()
            .map(|(secret, label)| (secret.to_le_bytes().into(), label.clone()));
        let peer = ByteBuf::from(self.peer.to_bytes());
        let payload = encode::<EncodedShared>(&(
            self.key.name().into(),
            rotations.collect(),
            (secret.into(), peer, self.addresses.clone()),
        ));
        write!(f, "{SHARED_PREFIX}{payload}")
    }
}

impl FromStr for SharedTicket {
    type Err = Error;

    /// Parses a ticket, ignoring case and whitespace.
    fn from_str(text: &str) -> Result<Self> {
        let (name, rotations, (secret, peer, addresses)): EncodedShared =
            decode(text, SHARED_PREFIX)?;
        let rotations = rotations
            .into_iter()
            .map(|(secret, label)| (u128::from_le_bytes(*secret), label));
        Ok(Self {
            key: SharedKey::from_parts(name, *secret, rotations.collect())?,
            peer: PeerId::from_bytes(&peer).map_err(|_| invalid(DAMAGED))?,
            addresses,
        })
    }
}

/// Encodes the part of a ticket that follows the prefix.
fn encode<T: Serialize>(fields: &T) -> String {
    let mut bytes = codec::encode(fields);
    let checksum = codec::digest(&bytes);
    bytes.extend(&checksum.0[..CHECKSUM_LENGTH]);
    BASE32_NOPAD.encode(&bytes).to_ascii_lowercase()
}

fn decode<T: Serialize + DeserializeOwned>(text: &str, prefix: &str) -> Result<T> {
    let text = normalize(text);
    let payload = text.strip_prefix(prefix).ok_or_else(|| {
        invalid(format!(
            "this is not a ticket; copy the whole text that starts with {PREFIX:?} or \
             {SHARED_PREFIX:?}"
        ))
    })?;

    let fields = || {
        let bytes = BASE32_NOPAD_NOCASE.decode(payload.as_bytes()).ok()?;
        let (bytes, checksum) = bytes.split_last_chunk::<CHECKSUM_LENGTH>()?;
        let is_intact = codec::digest(bytes).0[..CHECKSUM_LENGTH] == *checksum;
        is_intact.then(|| codec::decode(bytes).ok())?
    };
    fields().ok_or_else(|| invalid(DAMAGED))
}

fn normalize(text: &str) -> String {
    let text: String = text.split_whitespace().collect();
    text.to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ticket() -> Ticket {
        let addresses = ["/ip4/192.0.2.1/tcp/4747", "/ip6/2001:db8::1/tcp/4747"];
        Ticket {
            key: ClusterKey([7; 32]),
            peer: PeerId::random(),
            addresses: addresses.map(|address| address.parse().unwrap()).to_vec(),
        }
    }

    #[test]
    fn parsing_ignores_case_and_whitespace() {
        let ticket = ticket();
        let text = ticket.to_string();
        assert_eq!(text.parse(), Ok(ticket.clone()));
        let (start, end) = text.split_at(50);
        assert_eq!(
            format!(" {}\r\n {end}", start.to_uppercase()).parse(),
            Ok(ticket)
        );
    }

    #[test]
    fn typos_and_truncation_are_detected() {
        let text = ticket().to_string();
        for at in PREFIX.len()..text.len() {
            let other = if &text[at..=at] == "b" { "c" } else { "b" };
            let changed = format!("{}{other}{}", &text[..at], &text[at + 1..]);
            assert_eq!(
                changed.parse::<Ticket>(),
                Err(invalid(DAMAGED)),
                "{changed}"
            );
            assert!(text[..at].parse::<Ticket>().is_err());
        }
        assert!(
            "hello"
                .parse::<Ticket>()
                .unwrap_err()
                .to_string()
                .contains("not a ticket")
        );
    }

    #[test]
    fn a_shared_ticket_does_not_become_an_ordinary_one_with_another_prefix() {
        let Ticket {
            peer, addresses, ..
        } = ticket();
        let key = SharedKey::generate("team")
            .unwrap()
            .rotated("dave")
            .unwrap();
        let shared = SharedTicket {
            key,
            peer,
            addresses,
        };
        let text = shared.to_string();
        assert_eq!(text.to_uppercase().parse(), Ok(shared));

        assert!(text.parse::<Ticket>().is_err());
        let relabeled = text.replace(SHARED_PREFIX, PREFIX);
        assert_eq!(relabeled.parse::<Ticket>(), Err(invalid(DAMAGED)));
    }

    #[test]
    fn debug_output_does_not_contain_the_key() {
        assert!(!format!("{:?}", ticket()).contains("7, 7"));
    }
}
