//! The fuzz target for tickets.

use consilience::{ErrorKind, Ticket};
use consilience_crdt::model::codec::digest;
use data_encoding::BASE32_NOPAD;

pub const PREFIX: &str = "consilience";
pub const CHECKSUM_LENGTH: usize = 4;

/// Treats the input as the text of a ticket, and as the fields of each kind of ticket with a
/// correct checksum. A ticket must be refused, or keep its meaning when it is passed on.
pub fn tickets(input: &[u8]) {
    check(&String::from_utf8_lossy(input));

    let payload = BASE32_NOPAD.encode(&[input, &digest(input).0[..CHECKSUM_LENGTH]].concat());
    for kind in 1..=4 {
        check(&format!("{PREFIX}{kind}{payload}"));
    }
}

fn check(text: &str) {
    let ticket: Ticket = match text.parse() {
        Ok(ticket) => ticket,
        Err(error) => return assert_eq!(error.kind(), ErrorKind::Invalid),
    };
    let parsed: Ticket = ticket.as_str().to_uppercase().parse().unwrap();
    assert_eq!(parsed.as_str(), ticket.as_str());

    let moved = ticket.with_remote(Some("elsewhere"));
    assert_eq!(moved.remote().as_deref(), Some("elsewhere"));
    assert_eq!(moved.with_remote(ticket.remote().as_deref()), ticket);

    let short = ticket.without_rotations();
    assert_eq!(short.issuer(), ticket.issuer());
    if let Some(key) = ticket.shared_key() {
        let original = short.shared_key().unwrap();
        assert_eq!(original.id(), key.id());
        assert_eq!(original.merged(&key).unwrap(), key);
    }
}
