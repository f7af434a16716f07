//! Attacks on the lists of spaces that peers send in pages.

use futures::AsyncWriteExt;

use super::victim::Victim;
use super::wire::{UNUSED, hello, offer, pull, receive};

const PAGE: usize = 512;
const OFFERED_MAX: usize = 65_535;

/// Offers this many further spaces, with names of 200 bytes.
fn pages(count: usize, page: usize) -> Vec<u8> {
    let names: Vec<_> = (0..count).map(|number| format!("{number:z>200}")).collect();
    let pages = names.chunks(page).map(|names| offer(names, UNUSED, true));
    [hello()].into_iter().chain(pages).flatten().collect()
}

#[test]
#[ignore = "slow"]
fn invalid_offers_are_refused() {
    let victim = Victim::start();
    for (name, refusal, message) in [
        ("a long page", "in one message", pages(PAGE + 1, PAGE + 1)),
        ("a long list", "too many spaces", pages(OFFERED_MAX, PAGE)),
        ("an unknown state", "malformed", offer(&["a"], "x", true)),
        ("an empty name", "malformed", offer(&[""], UNUSED, true)),
    ] {
        victim.survives(name, Some(refusal), |target| async move {
            target.connect().await?.send(&message).await
        });
    }
}

#[test]
#[ignore = "slow"]
fn a_node_survives_the_longest_list_of_spaces() {
    let victim = Victim::start();
    victim.survives("the longest list", None, |target| async move {
        let mut member = target.connect().await?;
        let mut stream = member.open().await?;
        stream.write_all(&pages(OFFERED_MAX - 1, PAGE)).await?;
        stream.write_all(&pull(&[])).await?;
        stream.flush().await?;
        receive(&mut stream).await?;
        Ok((member, stream))
    });
}
