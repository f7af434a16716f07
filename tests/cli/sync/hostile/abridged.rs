//! Attacks with abridged states.

use std::collections::BTreeMap;

use serde::de::IgnoredAny;
use serde_bytes::{ByteBuf, Bytes};

use super::SPACE;
use super::victim::Victim;
use super::wire::{Request, decode, encode, response};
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
    let victim = Victim::start();
    let unmatched = response("f", [0; 0]);
    let unrequested = "another request";
    for (name, refusal, bytes) in [
        ("noise", "malformed", abridged(b"noise", 1)),
        ("no bitmap", "wrong length", abridged(&piece(&[]), 1)),
        (
            "a long bitmap",
            "wrong length",
            abridged(&piece(&vec![255; 100_000]), 1),
        ),
        (
            "nothing omitted",
            "omit too much",
            abridged(&piece(&[1]), 0),
        ),
        (
            // The victim asks for the whole state, and gets the abridged one again.
            "a wrong digest",
            unrequested,
            [abridged(&piece(&[1]), u64::MAX), unmatched].concat(),
        ),
    ] {
        victim.survives(name, Some(refusal), |target| async move {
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
