//! Attacks with control messages: heartbeats, barriers, placement announcements and handoffs.
//!
//! The forged nodes have no addresses, so the victim dials none of them.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::time::UNIX_EPOCH;

use futures::AsyncWriteExt;
use libp2p::{PeerId, Stream};
use serde::Serialize;

use super::SPACE;
use super::member::{Member, Target};
use super::victim::Victim;
use super::wire::{encode, frame, hello, named, pull, receive};

fn control(name: &'static str, value: impl Serialize) -> Vec<u8> {
    frame(0, &encode(&named("n", named(name, value))))
}

/// Fresh heartbeats of nodes that have more events than any other.
fn heartbeats(nodes: Range<u64>) -> Vec<u8> {
    let heartbeats: Vec<_> = nodes.map(|node| (node, 0, u64::MAX, 0, false)).collect();
    control("s", (u64::MAX, heartbeats))
}

/// Announcements of new nodes, each of which claims to replicate these spaces.
fn announcements(count: usize, spaces: Range<u64>) -> Vec<u8> {
    let now = u64::try_from(UNIX_EPOCH.elapsed().unwrap().as_millis()).unwrap();
    let spaces: Vec<_> = spaces.collect();
    let announcement = |_| {
        let contact = (PeerId::random().to_string(), [0; 0]);
        (contact, now, 1, named("o", &spaces))
    };
    control("p", (0..count).map(announcement).collect::<Vec<_>>())
}

/// Sends messages, and waits until the victim has read them all.
async fn flood(target: &Target, messages: Vec<Vec<u8>>) -> io::Result<(Member, Stream)> {
    let mut member = target.connect().await?;
    let mut stream = member.open().await?;
    for message in [vec![hello()], messages, vec![pull(&[])]].concat() {
        stream.write_all(&message).await?;
    }
    stream.flush().await?;
    receive(&mut stream).await?;
    Ok((member, stream))
}

#[test]
#[ignore = "slow"]
fn oversized_control_messages_are_refused() {
    let victim = Victim::start();
    let summary: BTreeMap<u64, u64> = (0..10_000).map(|node| (node, 1)).collect();
    let invalid = "too many or invalid placement announcements";
    for (name, refusal, message) in [
        ("heartbeats", "too many heartbeats", heartbeats(0..10_000)),
        ("a summary", "summary is too long", control("v", summary)),
        ("announcements", invalid, announcements(1_000, 0..1)),
        ("one announcement", invalid, announcements(1, 0..10_000)),
    ] {
        victim.survives(name, Some(refusal), |target| async move {
            target.connect().await?.send(&message).await
        });
    }
}

#[test]
#[ignore = "slow"]
fn a_node_survives_floods_of_forged_nodes() {
    let victim = Victim::start();
    victim.survives("20,000 heartbeats", None, |target| async move {
        let message = |batch: u64| heartbeats(batch * 1_000..(batch + 1) * 1_000);
        flood(&target, (0..20).map(message).collect()).await
    });
    victim.survives("10,000 announcements", None, |target| async move {
        let message = |_| announcements(250, 0..16);
        flood(&target, (0..40).map(message).collect()).await
    });
}

#[test]
#[ignore = "slow"]
fn a_node_survives_floods_of_barriers_and_handoffs() {
    let victim = Victim::start();
    victim.survives("barriers without end", None, |target| async move {
        let message = |id: u64| control("q", (id, u64::MAX, false));
        flood(&target, (0..20_000).map(message).collect()).await
    });
    victim.survives("barriers for many spaces", None, |target| async move {
        let spaces: Vec<u64> = (0..5_000).collect();
        let message = |id: u64| control("b", (id, id, u64::MAX, &spaces));
        flood(&target, (0..150).map(message).collect()).await
    });
    victim.survives("handoffs of unknown events", None, |target| async move {
        let rows: Vec<_> = (0..15_000_u64).map(|actor| (actor, u64::MAX, 1)).collect();
        let message = |id: u64| control("d", (id, SPACE, (&rows, [0; 0])));
        flood(&target, (0..150).map(message).collect()).await
    });
}
