//! Attacks with batches and polls.

use std::io;

use futures::{AsyncReadExt, AsyncWriteExt};
use libp2p::Stream;
use serde::Serialize;
use serde_bytes::Bytes;

use super::member::{Member, Target};
use super::victim::Victim;
use super::wire::{
    FRAME_MAX, POLL, compressed, encode, frame, is_named, named, receive, requested,
};
use super::{SPACE, stall};
use crate::ok;

/// The victim pulls in a batch when it has several spaces in common with a peer.
const SPACES: [&str; 2] = [SPACE, "other"];

fn start_with_two_spaces() -> Victim {
    let victim = Victim::start();
    ok(&victim.store, &["cite", "--space", SPACES[1], "a", "b"]);
    victim
}

/// A batch with the same request for each space.
fn batch(spaces: &[&str], name: &'static str, value: impl Serialize) -> Vec<u8> {
    let request = |space| (space, named(name, &value));
    let requests: Vec<_> = spaces.iter().map(request).collect();
    frame(0, &encode(&named("b", requests)))
}

/// A batch that asks for all patterns.
fn fetch_all(spaces: &[&str]) -> Vec<u8> {
    batch(spaces, "f", [([0; 0], Bytes::new(&[]))])
}

/// Waits until the victim sends a batch. Returns the member, its stream, and the victim's stream.
async fn await_batch(target: &Target) -> io::Result<(Member, Stream, Stream)> {
    let mut member = target.connect().await?;
    let (own, mut stream) = member.offer(&SPACES).await?;
    loop {
        let message = receive(&mut stream).await?;
        if is_named(&message, "b") {
            return Ok((member, own, stream));
        }
    }
}

/// Sends bytes, and waits until the victim ends the stream.
pub async fn answer(mut stream: Stream, bytes: &[u8]) -> io::Result<()> {
    stream.write_all(bytes).await?;
    stream.flush().await?;
    stream.read_to_end(&mut Vec::new()).await.map(drop)
}

#[test]
#[ignore = "slow"]
fn invalid_batches_are_refused() {
    let victim = start_with_two_spaces();
    let names: Vec<_> = (0..10_000).map(|number| format!("s{number}")).collect();
    let names: Vec<_> = names.iter().map(String::as_str).collect();
    for (name, message) in [
        ("no request", fetch_all(&[])),
        ("10,000 spaces", fetch_all(&names)),
        ("one space 256 times", fetch_all(&[SPACE; 256])),
        ("requests without a response", batch(&SPACES, "v", [0; 0])),
    ] {
        victim.survives(name, Some("invalid batch"), |target| async move {
            target.connect().await?.send(&message).await
        });
    }
}

#[test]
#[ignore = "slow"]
fn a_node_survives_floods_of_batches_and_polls() {
    let victim = start_with_two_spaces();
    victim.survives("answered batches and polls", None, |target| async move {
        let mut member = target.connect().await?;
        let (mut reader, mut writer) = member.open().await?.split();
        let pulls = batch(&SPACES, "p", (Bytes::new(&[0; 16]), [0; 0]));
        let requests = [pulls, frame(0, &encode(&POLL))].concat().repeat(1_000);
        let write = async {
            writer.write_all(&requests).await?;
            writer.close().await
        };
        let mut sink = futures::io::sink();
        let ((), received) = futures::try_join!(write, futures::io::copy(&mut reader, &mut sink))?;
        assert!(received > 1_000, "{received} bytes");
        Ok(())
    });
    victim.survives("unread answers", None, |target| async move {
        let requests: &[u8] = &fetch_all(&SPACES).repeat(100);
        stall(&target, &[requests; 100]).await
    });
}

#[test]
#[ignore = "slow"]
fn forged_answers_to_batches_are_refused() {
    let victim = start_with_two_spaces();
    let counts = |counts: &[u32]| frame(0, &encode(&counts));
    let events = encode(&named("e", Bytes::new(&vec![0; FRAME_MAX - 16])));
    let length = u32::try_from(events.len()).unwrap();
    let events = compressed(0, length, &events);

    for (name, bytes) in [
        ("no answer", counts(&[])),
        ("too many answers", counts(&[1, 1, 1])),
        ("an empty answer", counts(&[0, 1])),
        (
            "an answer of 1 GiB",
            [counts(&[u32::MAX]), events.repeat(4_096)].concat(),
        ),
    ] {
        victim.survives(name, Some("invalid answer"), |target| async move {
            let (_member, _own, stream) = await_batch(&target).await?;
            answer(stream, &bytes).await
        });
    }
}

#[test]
#[ignore = "slow"]
fn a_forged_answer_to_a_poll_is_refused() {
    let victim = Victim::start();
    let refusal = Some("too many changed spaces");
    victim.survives("50,000 changes", refusal, |target| async move {
        let mut member = target.connect().await?;
        let (_own, mut stream) = member.pulled().await?;
        requested(&mut stream).await?;

        // The victim polls once a pull has found both nodes equal, and nothing has changed since.
        loop {
            stream.write_all(&frame(0, &encode(&"="))).await?;
            stream.flush().await?;
            loop {
                let message = receive(&mut stream).await?;
                if message == encode(&POLL) {
                    return answer(stream, &frame(0, &encode(&vec![SPACE; 50_000]))).await;
                }
                if is_named(&message, "r") {
                    break;
                }
            }
        }
    });
}
