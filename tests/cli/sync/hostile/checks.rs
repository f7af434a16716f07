//! Attacks with checks and buckets.

use futures::{AsyncReadExt, AsyncWriteExt};
use serde_bytes::Bytes;

use super::batches::answer;
use super::stall;
use super::victim::Victim;
use super::wire::{FRAME_MAX, next_request, request, response};

/// A check with digests that the victim does not have.
fn check() -> Vec<u8> {
    request("k", (1, 2))
}

/// A pull that claims these equal buckets, and reports a fork.
fn pull_with_buckets(bitmap: &[u8]) -> Vec<u8> {
    request("p", (Bytes::new(&[0; 16]), [(7, 0, 0)], Bytes::new(bitmap)))
}

#[test]
#[ignore = "slow"]
fn invalid_checks_are_refused() {
    let victim = Victim::start();
    let after_check = |bitmap: &[u8]| [check(), pull_with_buckets(bitmap)].concat();
    for (name, refusal, message) in [
        ("one digest", "malformed", request("k", [1])),
        ("three digests", "malformed", request("k", [1, 2, 3])),
        ("no check", "without a check", pull_with_buckets(&[1])),
        ("no buckets", "not canonically", after_check(&[])),
        (
            "a million buckets",
            "wrong length",
            after_check(&vec![255; FRAME_MAX / 2]),
        ),
    ] {
        victim.survives(name, Some(refusal), |target| async move {
            target.connect().await?.send(&message).await
        });
    }

    let target = victim.target();
    let versions = async { target.connect().await?.versions().await };
    let versions = victim.runtime.block_on(versions).unwrap();
    assert!(versions.iter().all(|(actor, ..)| *actor != 7), "no fork");
}

#[test]
#[ignore = "slow"]
fn a_node_survives_floods_of_checks() {
    let victim = Victim::start();
    victim.survives("checks without a pull", None, |target| async move {
        let mut member = target.connect().await?;
        let (mut reader, mut writer) = member.open().await?.split();
        let write = async {
            writer.write_all(&check().repeat(5_000)).await?;
            writer.close().await
        };
        let mut sink = futures::io::sink();
        let ((), received) = futures::try_join!(write, futures::io::copy(&mut reader, &mut sink))?;
        assert!(received > 5_000, "{received} bytes");
        Ok(())
    });
    victim.survives("unread buckets", None, |target| async move {
        let requests: &[u8] = &check().repeat(100);
        stall(&target, &[requests; 50]).await
    });
}

#[test]
#[ignore = "slow"]
fn forged_answers_to_a_check_are_refused() {
    let victim = Victim::start();
    let buckets = |length| response("u", Bytes::new(&vec![0; length]));
    let invalid = "invalid list of buckets";
    for (name, refusal, bytes) in [
        ("no bucket", invalid, buckets(0)),
        ("half a bucket", invalid, buckets(12)),
        ("16,384 buckets", invalid, buckets(FRAME_MAX / 2)),
        (
            "the end of a pull",
            "another request",
            response("d", [true]),
        ),
    ] {
        victim.survives(name, Some(refusal), |target| async move {
            let mut member = target.connect().await?;
            let (_own, mut stream) = member.pulled().await?;
            assert_eq!(next_request(&mut stream).await?.0, "k");
            answer(stream, &bytes).await
        });
    }
}
