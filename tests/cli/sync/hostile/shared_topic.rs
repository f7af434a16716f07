//! Attacks on the gossip topic that carries all spaces.

use consilience::Store;
use futures::{AsyncReadExt, AsyncWriteExt};
use serde::Serialize;
use serde_bytes::Bytes;

use super::SPACE;
use super::victim::Victim;
use super::wire::{encode, event, gossip, named};
use crate::{ok, until};

/// Starts a victim with too many spaces to have a topic for each.
fn start_with_many_spaces() -> (Victim, Store) {
    let victim = Victim::start();
    let store = Store::options().attached().open(&victim.store).unwrap();
    for tenant in 0..260 {
        store.space(format!("tenant-{tenant}")).unwrap();
    }
    (victim, store)
}

/// The data of a message on the shared topic.
fn message(space: &impl Serialize, events: &[u8]) -> Vec<u8> {
    [encode(space), encode(&named("e", Bytes::new(events)))].concat()
}

#[test]
#[ignore = "slow"]
fn malformed_messages_on_the_shared_topic_are_refused() {
    let (victim, _store) = start_with_many_spaces();
    let valid = event(7, 1, "forged", "episode");
    for (name, refusal, data) in [
        ("no name", "malformed", encode(&named("n", (7, 1)))),
        ("an empty name", "is empty", message(&"", &valid)),
        (
            "a long name",
            "space name",
            message(&"x".repeat(9_000), &valid),
        ),
        ("only a name", "malformed", encode(&SPACE)),
        ("50 KB", "too long", message(&SPACE, &valid.repeat(2_000))),
    ] {
        victim.survives(name, Some(refusal), |target| async move {
            let mut member = target.connect().await?;
            let bytes = gossip(&target.shared_topic(), &data);
            member.gossip.write_all(&bytes).await?;
            member.gossip.read_to_end(&mut Vec::new()).await
        });
    }
    assert!(!ok(&victim.store, &["ls", "--space", SPACE]).contains("forged"));
}

#[test]
#[ignore = "slow"]
fn the_shared_topic_reaches_only_the_spaces_that_a_node_offers() {
    let (victim, store) = start_with_many_spaces();
    store.space(".private").unwrap().cite("own", ["e"]).unwrap();
    let target = victim.target();
    let own_id = victim.served.ready["peer_id"].as_str().unwrap();
    let revocation = event(7, 1, own_id, "revoked-1");
    let cite = event(7, 1, "forged", "episode");

    let _member = victim.runtime.block_on(async {
        let mut member = target.connect().await.unwrap();
        for data in [
            message(&".private", &cite),
            message(&"unknown", &cite),
            message(&target.member_list(), &revocation),
            message(&"tenant-259", &cite),
        ] {
            let bytes = gossip(&target.shared_topic(), &data);
            member.gossip.write_all(&bytes).await.unwrap();
        }
        member
    });

    let has = |space: &str| store.space(space).unwrap().get("forged").unwrap().is_some();
    until("the last message is applied", || has("tenant-259"));
    assert!(!has(".private") && !has("unknown"));
    assert!(ok(&victim.store, &["status", "--json"]).contains(r#""revoked":false"#));
}
