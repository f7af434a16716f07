//! Tickets: everything that a node needs to join a cluster, as text.
//!
//! A ticket is a prefix followed by the base32 encoding of its fields and a checksum. Parsing
//! ignores case and whitespace, so a ticket survives line wrapping in email and chat.

use std::fmt;
use std::str::FromStr;

use consilience_crdt::model::codec;
use data_encoding::{BASE32_NOPAD, BASE32_NOPAD_NOCASE};
use libp2p::{Multiaddr, PeerId};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_bytes::{ByteArray, ByteBuf};

use super::key::ClusterKey;
use crate::error::{Error, Result};
use crate::keys::SharedKey;
use crate::net::error::invalid;

/// The prefix of an ordinary ticket.
const PREFIX: &str = "consilience1";
/// The prefix of a [`SharedTicket`].
const SHARED_PREFIX: &str = "consilience2";
/// The prefix of an ordinary ticket that also names a remote.
const REMOTE_PREFIX: &str = "consilience3";
/// The prefix of a [`SharedTicket`] that also names a remote.
const SHARED_REMOTE_PREFIX: &str = "consilience4";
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

impl Ticket {
    fn to_fields(&self) -> Encoded {
        let peer = ByteBuf::from(self.peer.to_bytes());
        (self.key.0.into(), peer, self.addresses.clone())
    }

    fn from_fields((key, peer, addresses): Encoded) -> Result<Self> {
        Ok(Self {
            key: ClusterKey(key.into_array()),
            peer: PeerId::from_bytes(&peer).map_err(|_| invalid(DAMAGED))?,
            addresses,
        })
    }
}

impl fmt::Display for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PREFIX}{}", encode(&self.to_fields()))
    }
}

impl FromStr for Ticket {
    type Err = Error;

    /// Parses a ticket, ignoring case and whitespace.
    fn from_str(text: &str) -> Result<Self> {
        Self::from_fields(decode(text, PREFIX)?)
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
    fn to_fields(&self) -> EncodedShared {
        let (secret, rotations) = self.key.secrets();
        let rotations = rotations
            .iter()
            .map(|(secret, label)| (secret.to_le_bytes().into(), label.clone()));
        let peer = ByteBuf::from(self.peer.to_bytes());
        (
            self.key.name().into(),
            rotations.collect(),
            (secret.into(), peer, self.addresses.clone()),
        )
    }

    fn from_fields((name, rotations, (secret, peer, addresses)): EncodedShared) -> Result<Self> {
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

impl fmt::Display for SharedTicket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SHARED_PREFIX}{}", encode(&self.to_fields()))
    }
}

impl FromStr for SharedTicket {
    type Err = Error;

    /// Parses a ticket, ignoring case and whitespace.
    fn from_str(text: &str) -> Result<Self> {
        Self::from_fields(decode(text, SHARED_PREFIX)?)
    }
}

/// The content of a ticket with any prefix.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Invitation {
    /// The key and the issuer.
    pub kind: TicketKind,
    /// Where the cluster keeps its files. Only the application interprets this.
    pub remote: Option<String>,
}

/// What a ticket invites to.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TicketKind {
    /// A cluster with an ordinary key.
    Ordinary(Ticket),
    /// A shared store.
    Shared(SharedTicket),
}

impl fmt::Display for Invitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.kind, &self.remote) {
            (TicketKind::Ordinary(ticket), None) => ticket.fmt(f),
            (TicketKind::Shared(ticket), None) => ticket.fmt(f),
            (TicketKind::Ordinary(ticket), Some(remote)) => {
                let payload = encode(&(ticket.to_fields(), remote));
                write!(f, "{REMOTE_PREFIX}{payload}")
            }
            (TicketKind::Shared(ticket), Some(remote)) => {
                let payload = encode(&(ticket.to_fields(), remote));
                write!(f, "{SHARED_REMOTE_PREFIX}{payload}")
            }
        }
    }
}

impl FromStr for Invitation {
    type Err = Error;

    /// Parses a ticket, ignoring case and whitespace.
    fn from_str(text: &str) -> Result<Self> {
        let (kind, remote) = match normalize(text).get(..PREFIX.len()) {
            Some(SHARED_PREFIX) => (TicketKind::Shared(text.parse()?), None),
            Some(REMOTE_PREFIX) => {
                let (fields, remote) = decode(text, REMOTE_PREFIX)?;
                let ticket = Ticket::from_fields(fields)?;
                (TicketKind::Ordinary(ticket), Some(remote))
            }
            Some(SHARED_REMOTE_PREFIX) => {
                let (fields, remote) = decode(text, SHARED_REMOTE_PREFIX)?;
                let ticket = SharedTicket::from_fields(fields)?;
                (TicketKind::Shared(ticket), Some(remote))
            }
            _ => (TicketKind::Ordinary(text.parse()?), None),
        };
        Ok(Self { kind, remote })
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
            "this is not a ticket; copy the whole text that starts with one of {PREFIX:?} to \
             {SHARED_REMOTE_PREFIX:?}"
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
