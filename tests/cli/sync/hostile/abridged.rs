//! Attacks with abridged states, which version 8 of the protocol has added.

use std::collections::BTreeMap;

use serde::de::IgnoredAny;
use serde_bytes::{ByteBuf, Bytes};

use super::SPACE;
use super::victim::Victim;
use super::wire::{Protocol, Request, decode, encode, request, response};
use crate::run;

/// The last piece of a state with one entry, whose digest is wrong.
fn piece(omitted: &[u8]) -> Vec<u8> {
    let entries = BTreeMap::from([((1, 1), (["episode"], (), ()))]);
    let abridgement = (Bytes::new(&[0; 16]), Bytes::new(omitted));
    encode(&(("forged", entries, [0; 0]), false, abridgement))
}

fn abridged(piece: &[u8], omitted_bytes: u64) -> Vec<u8> {
    response("o", (Bytes::new(piece), omitted_bytes))
}

/// Starts a catch-up in which all patterns differ, and answers each request for states with
/// `bytes`.
fn catch_up(name: &str, message: &[u8], bytes: &[u8]) -> Vec<u8> {
    match name {
        "p" => response("c", [false]),
        "c" => {
            type Compare = (u8, IgnoredAny, ByteBuf);
            let nodes = decode::<Request<Compare>>(message)["r"].1["c"].2.len() / 8;
            response("n", (1, Bytes::new(&vec![255; nodes.div_ceil(8)])))
        }
        _ => bytes.to_vec(),
    }
}

#[test]
#[ignore = "slow"]
fn forged_abridged_states_are_refused() {
    let victim = Victim::start(Protocol::NEWEST);
    let unmatched = response("f", [0; 0]);
    let unrequested = "another request";
    for (name, version, refusal, bytes) in [
        ("noise", 8, "malformed", abridged(b"noise", 1)),
        ("no bitmap", 8, "wrong length", abridged(&piece(&[]), 1)),
        (
            "a long bitmap",
            8,
            "wrong length",
            abridged(&piece(&vec![255; 100_000]), 1),
        ),
        (
            "nothing omitted",
            8,
            "omit too much",
            abridged(&piece(&[1]), 0),
        ),
        (
            // The victim asks for the whole state, and gets the abridged one again.
            "a wrong digest",
            8,
            unrequested,
            [abridged(&piece(&[1]), u64::MAX), unmatched].concat(),
        ),
        (
            "a state in version 7",
            7,
            unrequested,
            abridged(&piece(&[1]), 1),
        ),
    ] {
        victim.survives(name, Some(refusal), |mut target| async move {
            target.protocol = Protocol(version);
            let answer = |name: &str, message: &[u8]| catch_up(name, message, &bytes);
            target.connect().await?.serve(answer).await
        });
    }
    let read = run(
        &victim.store,
        &["get", "--space", SPACE, "--exact", "forged"],
    );
    assert!(!read.status.success(), "{read:?}");
}

#[test]
#[ignore = "slow"]
fn requests_for_abridged_states_need_version_8() {
    let victim = Victim::start(Protocol(7));
    for (name, message) in [
        ("a fetch", request("a", [([0; 0], Bytes::new(&[]))])),
        ("a finish", request("x", (0, [0; 0], true))),
    ] {
        victim.survives(name, Some("later version"), |target| async move {
            target.connect().await?.send(&message).await
        });
    }
}
