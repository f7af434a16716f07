//! Tests that run hostile peers against a real process. The peers share no code with it: they are
//! written from the description of the wire format in `src/library/net/transport/swarm.rs`,
//! `src/library/net/proto/wire.rs`, `src/library/net/transport/gossip/message.rs`,
//! `src/crdt/model/codec.rs` and `src/crdt/replica/pull/message.rs`.
//!
//! Most tests start a [`Victim`] and call [`Victim::survives`] for each attack, which also checks
//! the victim's memory usage.

mod abridged;
mod batches;
mod checks;
pub mod member;
mod offers;
mod overlay;
mod shared_topic;
mod victim;
pub mod wire;

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use futures::{AsyncReadExt, AsyncWriteExt};
use libp2p::{Multiaddr, PeerId, Stream};
use serde::de::IgnoredAny;
use serde_bytes::{ByteBuf, Bytes};
use tokio::sync::Barrier;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use self::member::{Member, Target};
use self::victim::Victim;
use self::wire::{
    CONTINUES, FRAME_MAX, Request, VERSION, compressed, decode, encode, event, fetch, frame,
    gossip, gossip_events, hello, named, pull, receive, request, requested, response, zstd_bomb,
};
use crate::{LIMIT, SERVE, Served, json, ok, until};

/// The space in which the victim has patterns.
const SPACE: &str = "kjv";

/// Fails when the protocol gets a new version, until the hostile peers have learned it.
#[test]
#[ignore = "slow, but part of .ci/run"]
fn hostile_peers_speak_the_newest_protocol() {
    let victim = Victim::start();
    victim.runtime.block_on(async {
        let mut member = victim.target().connect().await.unwrap();
        member.open().await.unwrap();

        member.version += 1;
        let error = member.open().await.unwrap_err().to_string();
        assert!(error.contains("does not support"), "{error}");
    });
}

/// Such a peer does not wait for the victim's subscriptions, as gossipsub would.
#[test]
#[ignore = "slow, but part of .ci/run"]
fn the_gossip_of_a_peer_with_another_protocol_is_not_applied() {
    let victim = Victim::start();
    let mut members =
        [(VERSION - 1, "refused"), (VERSION, "accepted")].map(|(version, pattern)| {
            let target = Target {
                version,
                ..victim.target()
            };
            (victim.runtime.block_on(target.connect()).unwrap(), pattern)
        });
    let topic = victim.target().topic();

    let has = |pattern| {
        let get = ["get", "--space", SPACE, "--exact", pattern];
        crate::run(&victim.store, &get).status.success()
    };
    // Gossip is dropped while the victim is still merging, and these peers answer no pull.
    let mut actors = 7..;
    until("the later message is applied", || {
        for ((member, pattern), actor) in members.iter_mut().zip(&mut actors) {
            let message = gossip_events(&topic, &event(actor, 1, pattern, "e"));
            victim.runtime.block_on(async {
                member.gossip.write_all(&message).await.unwrap();
                member.gossip.flush().await.unwrap();
            });
        }
        has("accepted")
    });
    assert!(!has("refused"));
}

#[test]
#[ignore = "slow"]
fn compression_bombs_are_refused() {
    let victim = Victim::start();
    let zeros = vec![0; 32 * 1024 * 1024];
    let long = u32::try_from(FRAME_MAX).unwrap();
    let attacks = [
        (
            "a frame of 4 GiB",
            "frame is too long",
            compressed(0, u32::MAX, &zeros),
        ),
        (
            "a frame longer than it claims",
            "data is damaged",
            compressed(0, long, &zeros),
        ),
        (
            "a message of 256 MiB",
            "message is too long",
            compressed(CONTINUES, long, &zeros[..FRAME_MAX]).repeat(1_000),
        ),
    ];
    for (name, refusal, bomb) in attacks {
        victim.survives(name, Some(refusal), |target| async move {
            target.connect().await?.send(&bomb).await
        });
    }
}

#[test]
#[ignore = "slow"]
fn a_zstd_frame_that_expands_to_a_gibibyte_is_refused() {
    let victim = Victim::start();
    let damaged = Some("data is damaged");
    victim.survives("a request", damaged, |target| async move {
        target.connect().await?.send(&zstd_bomb(false)).await
    });
    victim.survives("a request with its size", damaged, |target| async move {
        target.connect().await?.send(&zstd_bomb(true)).await
    });
    victim.survives("a response", damaged, |target| async move {
        target.connect().await?.serve(|_, _| zstd_bomb(false)).await
    });
}

#[test]
#[ignore = "slow"]
fn forged_version_vectors_are_harmless() {
    let victim = Victim::start();
    victim.survives(
        "versions without end",
        Some("too many rows"),
        |target| async move {
            let mut member = target.connect().await?;
            let mut stream = member.open().await?;
            for number in 0..200_u64 {
                let row = |row: u64| ((number << 32) + row, 1, 1);
                stream
                    .write_all(&request("v", (0..10_000).map(row).collect::<Vec<_>>()))
                    .await?;
            }
            stream.read_to_end(&mut Vec::new()).await.map(drop)
        },
    );
    victim.survives("all events of the future", None, |target| async move {
        let mut member = target.connect().await?;
        let mut stream = member.open().await?;
        let versions: Vec<_> = (0..10).map(|actor| (actor, u64::MAX, 1)).collect();
        stream
            .write_all(&[hello(), pull(&versions)].concat())
            .await?;
        stream.flush().await?;
        receive(&mut stream).await?;
        Ok((member, stream))
    });
}

/// Every node learns about every fork, so honest nodes must accept them from each other.
#[test]
#[ignore = "slow"]
fn forged_forks_do_not_make_honest_nodes_diverge() {
    let victim = Victim::start();
    for (name, first) in [("25,000 forks", 0), ("50,000", 25_000), ("75,000", 50_000)] {
        victim.survives(name, None, |target| async move {
            let mut member = target.connect().await?;
            let mut stream = member.open().await?;
            for first in (first..first + 25_000).step_by(5_000) {
                // A row without events reports a fork.
                let rows: Vec<_> = (first..first + 5_000).map(|actor| (actor, 0, 0)).collect();
                stream.write_all(&request("v", rows)).await?;
            }
            stream.write_all(&pull(&[])).await?;
            stream.flush().await?;
            receive(&mut stream).await
        });
    }
}

#[test]
#[ignore = "slow"]
fn a_node_survives_floods() {
    let victim = Victim::start();
    victim.survives("requests", None, |target| async move {
        let mut member = target.connect().await?;
        let (mut reader, mut writer) = member.open().await?.split();
        let requests = pull(&[]).repeat(5_000);
        let write = async {
            writer.write_all(&requests).await?;
            writer.close().await
        };
        let read = async {
            let mut buffer = vec![0; 65_536];
            while reader.read(&mut buffer).await? > 0 {}
            Ok(())
        };
        futures::try_join!(write, read)
    });
    victim.survives("streams", None, |target| async move {
        let mut member = target.connect().await?;
        for _ in 0..1_000 {
            member.open().await?.write_all(&fetch()).await?;
        }
        Ok(())
    });
}

#[test]
#[ignore = "slow"]
fn a_node_survives_gossip_floods() {
    let victim = Victim::start();
    victim.survives("long gossip", None, |target| async move {
        let mut member = target.connect().await?;
        for number in 0..3_000 {
            let events = event(7, number + 2, &"x".repeat(250), "e").repeat(150);
            member
                .gossip
                .write_all(&gossip_events(&target.topic(), &events))
                .await?;
        }
        Ok(())
    });
    victim.survives("short gossip", None, |target| async move {
        let mut member = target.connect().await?;
        let start = Instant::now();
        let mut sent = 0_u64;
        while start.elapsed() < Duration::from_secs(8) {
            let newest = encode(&named("n", (7, sent + 2)));
            if member
                .gossip
                .write_all(&gossip(&target.topic(), &newest))
                .await
                .is_err()
            {
                break;
            }
            sent += 1;
        }
        // A slow victim never reaches its limit.
        assert!(sent < 300_000, "{sent} messages");
        Ok(())
    });
    victim.survives("malformed gossip", Some("malformed"), |target| async move {
        let mut member = target.connect().await?;
        for number in 0..1_000_u32 {
            let text = number.to_string();
            member
                .gossip
                .write_all(&gossip(&target.topic(), text.as_bytes()))
                .await?;
        }
        member.gossip.read_to_end(&mut Vec::new()).await
    });
}

/// Any member can revoke any peer, including peers that do not exist.
#[test]
#[ignore = "slow"]
fn a_node_survives_a_flood_of_membership_decisions() {
    let victim = Victim::start();
    victim.survives("20,000 decisions", None, |target| async move {
        let mut member = target.connect().await?;
        for first in (1..20_000).step_by(100) {
            let revoke = |number| event(7, number, &PeerId::random().to_string(), "revoked-1");
            let events: Vec<u8> = (first..first + 100).flat_map(revoke).collect();
            member
                .gossip
                .write_all(&gossip_events(&target.topic_of_members(), &events))
                .await?;
        }
        Ok(member)
    });
    let peer = PeerId::random().to_string();
    let listed = ok(&victim.store, &["revoke", "--json", &peer]);
    assert!(
        listed.contains(&peer),
        "the operator can still make membership decisions"
    );
    assert!(
        listed.lines().count() <= 4097,
        "{} decisions are in effect",
        listed.lines().count()
    );
}

#[test]
#[ignore = "slow"]
fn a_revoked_node_reports_its_revocation() {
    let victim = Victim::start();
    let target = victim.target();
    let id = victim.served.ready["peer_id"].as_str().unwrap();
    let _member = victim.runtime.block_on(async {
        let mut member = target.connect().await.unwrap();
        let revoke = gossip_events(&target.topic_of_members(), &event(7, 1, id, "revoked-1"));
        member.gossip.write_all(&revoke).await.unwrap();
        member
    });
    until("the node reports its revocation", || {
        json(&ok(&victim.store, &["status", "--json"]))["revoked"] == true
    });
    let status = crate::run(&victim.store, &["status"]);
    let message = String::from_utf8(status.stderr).unwrap();
    assert!(message.contains("this node has been revoked"), "{message}");
}

#[test]
#[ignore = "slow"]
fn forged_merkle_trees_are_harmless() {
    let victim = Victim::start();
    let wrong = "a bitmap of the wrong length";
    victim.survives("a tree of another size", Some(wrong), |target| async move {
        let answer = |name: &str, _: &[u8]| match name {
            "p" => response("c", [false]),
            _ => response("n", (1, Bytes::new(&[255]))),
        };
        target.connect().await?.serve(answer).await
    });
    victim.survives(
        "a tree that always differs",
        Some("repeat the catch-up"),
        |target| async move {
            let answer = |name: &str, message: &[u8]| match name {
                "p" => response("c", [false]),
                "c" => {
                    type Compare = (u8, IgnoredAny, ByteBuf);
                    let nodes = decode::<Request<Compare>>(message)["r"].1["c"].2.len() / 8;
                    response("n", (1, Bytes::new(&vec![255; nodes.div_ceil(8)])))
                }
                "a" | "f" | "g" => response("f", [0; 0]),
                _ => response("a", 1),
            };
            target.connect().await?.serve(answer).await
        },
    );
}

/// Encodes one chunk of a pattern's state: its id, entries and embeddings, and whether more chunks
/// follow.
fn state_chunk(pattern: &str, dot: (u64, u64), continues: bool) -> Vec<u8> {
    let episodes: Vec<String> = (0..1_000).map(|number| format!("{number:0200}")).collect();
    let entries = BTreeMap::from([(dot, (episodes, (), ()))]);
    encode(&((pattern, entries, [0; 0]), continues))
}

#[test]
#[ignore = "slow"]
fn forged_pattern_states_are_harmless() {
    let victim = Victim::start();
    let states = |piece: &[u8]| response("s", Bytes::new(piece));
    victim.survives(
        "a state of two patterns",
        Some("another request"),
        |target| async move {
            let answer = |name: &str, _: &[u8]| match name {
                "p" => response("c", [false]),
                _ => [
                    states(&state_chunk("a", (1, 1), true)),
                    states(&state_chunk("b", (1, 2), false)),
                ]
                .concat(),
            };
            target.connect().await?.serve(answer).await
        },
    );
    victim.survives(
        "a state of 72 MiB",
        Some("another request"),
        |target| async move {
            let answer = |name: &str, _: &[u8]| {
                if name == "p" {
                    return response("c", [false]);
                }
                let state = (1..=300).flat_map(|at| states(&state_chunk("a", (1, at), at < 300)));
                // Nothing was fetched.
                state.chain(response("f", [0; 0])).collect()
            };
            target.connect().await?.serve(answer).await
        },
    );
}

/// Only one catch-up runs at a time.
#[test]
#[ignore = "slow"]
fn an_endless_catch_up_does_not_block_others() {
    let victim = Victim::start();
    victim.survives("a catch-up without end", None, |target| async move {
        let mut member = target.connect().await?;
        let (own, mut stream) = member.pulled().await?;
        while requested(&mut stream).await?.0 == "p" {
            stream.write_all(&response("c", [false])).await?;
        }
        // This peer is not quarantined, so the catch-up begins.
        stream.write_all(&response("f", [0; 0])).await?;
        requested(&mut stream).await?;
        let mut attack = JoinSet::new();
        attack.spawn(async move {
            let _open = (member, own);
            while stream
                .write_all(&response("s", Bytes::new(&[])))
                .await
                .is_ok()
            {
                sleep(Duration::from_millis(1)).await;
            }
        });
        Ok(attack)
    });
}

#[test]
#[ignore = "slow"]
fn replayed_and_forged_events_do_not_make_honest_nodes_diverge() {
    let victim = Victim::start();
    let target = victim.target();
    let versions = async { target.connect().await?.versions().await };
    let versions = victim.runtime.block_on(versions).unwrap();
    for number in 0..3 {
        ok(
            &victim.store,
            &["cite", "--space", SPACE, "old", &number.to_string()],
        );
    }
    victim.survives("old events", None, |target| async move {
        let mut member = target.connect().await?;
        let mut stream = member.open().await?;
        stream.write_all(&pull(&versions)).await?;
        stream.flush().await?;
        let old = decode::<BTreeMap<String, ByteBuf>>(&receive(&mut stream).await?);
        let answer = |_: &str, _: &[u8]| {
            [response("e", &old["e"]).repeat(100), response("d", [true])].concat()
        };
        // The victim pulls repeatedly.
        timeout(Duration::from_secs(2), member.serve(answer))
            .await
            .unwrap_or(Ok(()))
    });
    victim.survives("events in the name of others", None, |target| async move {
        let mut member = target.connect().await?;
        let versions = member.versions().await?;
        for (actor, number, _) in versions {
            // Forge a different last event, and a successor that the actor never wrote.
            for number in [number, number + 1] {
                let forged = event(actor, number, &format!("forged-{number}"), "episode");
                member
                    .gossip
                    .write_all(&gossip_events(&target.topic(), &forged))
                    .await?;
            }
        }
        Ok(member)
    });
}

#[test]
#[ignore = "slow"]
fn silent_peers_do_not_block_others() {
    let victim = Victim::start();
    victim.survives("silence", None, |target| async move {
        stall(&target, &[&[], &[1], &fetch()[..9]]).await
    });
    victim.survives("half a long message", None, |target| async move {
        let half: &[u8] = &frame(CONTINUES, &vec![0; FRAME_MAX]);
        stall(&target, &[half; 8]).await
    });
    victim.survives("unread answers", None, |target| async move {
        let requests: &[u8] = &fetch().repeat(100);
        stall(&target, &[requests; 100]).await
    });
}

/// Sends each message from a new member, which then neither reads nor writes. The members go one at
/// a time, because libp2p drops streams that are opened simultaneously. Honest nodes retry when
/// that happens.
async fn stall(target: &Target, messages: &[&[u8]]) -> io::Result<Vec<(Member, Stream)>> {
    let mut open = Vec::new();
    for message in messages {
        let mut member = target.connect().await?;
        let mut stream = member.open().await?;
        stream.write_all(message).await?;
        stream.flush().await?;
        open.push((member, stream));
    }
    Ok(open)
}

/// Yamux grants a larger send window on a slow connection, and the peer controls how slow the
/// connection appears.
#[test]
#[ignore = "slow"]
fn a_slow_connection_buffers_little() {
    let victim = Victim::start();
    victim.survives("a slow connection", None, |mut target| async move {
        target.address = relay(&target.address, Duration::from_millis(400), |_| {}).0;
        let mut member = target.connect().await?;
        let mut stream = member.open().await?;
        // The victim reads these rows quickly, until it has to send a response that is never
        // read.
        let rows = request("v", vec![(u64::MAX, u64::MAX, 1); 8_000]);
        let start = Instant::now();
        while start.elapsed() < Duration::from_secs(8) {
            stream.write_all(&rows).await?;
        }
        stream.write_all(&fetch().repeat(100)).await?;
        let mut sent = 0;
        while timeout(Duration::from_secs(2), stream.write_all(&rows))
            .await
            .is_ok()
        {
            sent += rows.len();
        }
        assert!(sent <= 16 * 1024 * 1024, "{sent} bytes");
        Ok((member, stream))
    });
}

/// Proxies connections to this address and counts them. All data goes through `pass`, and is
/// delivered after a delay.
fn relay(
    to: &Multiaddr,
    delay: Duration,
    pass: impl Fn(&mut [u8]) + Clone + Send + 'static,
) -> (Multiaddr, Arc<AtomicUsize>) {
    let port = port(to);
    let count = Arc::<AtomicUsize>::default();
    let relay = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = format!("/ip4/127.0.0.1/tcp/{}", relay.local_addr().unwrap().port());
    let connections = count.clone();
    thread::spawn(move || {
        for near in relay.incoming().map(Result::unwrap) {
            connections.fetch_add(1, Ordering::SeqCst);
            let Ok(far) = TcpStream::connect(("127.0.0.1", port)) else {
                continue;
            };
            let copies = (near.try_clone().unwrap(), far.try_clone().unwrap());
            for (mut from, mut to) in [copies, (far, near)] {
                let (sender, receiver) = mpsc::channel::<(Instant, Vec<u8>)>();
                thread::spawn(move || {
                    let mut buffer = vec![0; 65_536];
                    while let Ok(length @ 1..) = from.read(&mut buffer) {
                        let bytes = buffer[..length].to_vec();
                        if sender.send((Instant::now() + delay, bytes)).is_err() {
                            return;
                        }
                    }
                });
                let pass = pass.clone();
                thread::spawn(move || {
                    for (at, mut bytes) in receiver {
                        thread::sleep(at.saturating_duration_since(Instant::now()));
                        pass(&mut bytes);
                        if to.write_all(&bytes).is_err() {
                            break;
                        }
                    }
                    drop(to.shutdown(Shutdown::Both));
                });
            }
        }
    });
    (address.parse().unwrap(), count)
}

fn port(address: &Multiaddr) -> u16 {
    address
        .to_string()
        .split('/')
        .nth(4)
        .unwrap()
        .parse()
        .unwrap()
}

#[test]
#[ignore = "slow"]
fn non_members_do_not_lock_members_out() {
    let victim = Victim::start();
    victim.survives("garbage", None, |target| async move {
        for length in 0..500 {
            let mut stranger = TcpStream::connect(("127.0.0.1", port(&target.address)))?;
            // The victim may close the connection before it has read everything.
            drop(stranger.write_all(&vec![7; length * 100]));
        }
        Ok(())
    });
    victim.survives("silent strangers", None, |target| async move {
        for _ in 0..100 {
            let port = port(&target.address);
            thread::spawn(move || {
                while let Ok(mut stranger) = TcpStream::connect(("127.0.0.1", port)) {
                    // Wait until the victim closes the connection.
                    drop(stranger.read_to_end(&mut Vec::new()));
                    thread::sleep(Duration::from_millis(200));
                }
            });
        }
        sleep(Duration::from_secs(2)).await;
        Ok(())
    });
}

/// A former member cannot keep access by holding a connection half open across a key change.
#[test]
#[ignore = "slow"]
fn a_new_key_also_closes_half_open_connections() {
    let victim = Victim::start();
    let target = victim.target();
    let pause = Arc::new(Barrier::new(2));
    let member = {
        let pause = Some(pause.clone());
        victim
            .runtime
            .spawn(async move { target.connect_with_pause(pause).await?.open().await })
    };
    victim.runtime.block_on(pause.wait());
    ok(
        &victim.store,
        &["invite", "--rotate", "--address", victim.served.address()],
    );
    victim.runtime.block_on(pause.wait());
    assert!(victim.runtime.block_on(member).unwrap().is_err());
}

#[test]
#[ignore = "slow"]
fn a_node_has_at_most_128_connections() {
    let victim = Victim::start();
    victim.survives("many peers", None, |target| async move {
        let mut open = Vec::new();
        loop {
            let connect = || timeout(Duration::from_secs(10), target.connect());
            let new = futures::future::join_all((0..15).map(|_| connect())).await;
            let before = open.len();
            open.extend(new.into_iter().flatten().flatten());
            if open.len() == before {
                break;
            }
        }
        assert!(
            (100..=128).contains(&open.len()),
            "{} connections",
            open.len()
        );
        Ok(())
    });
}

#[test]
#[ignore = "slow"]
fn the_traffic_cannot_be_read_or_changed() {
    const SECRET: &str = "a-text-that-only-members-may-read";
    let victim = Victim::start();
    let seen = Arc::<Mutex<Vec<u8>>>::default();
    let damage = Arc::<AtomicBool>::default();
    let (relayed, connections) = relay(&victim.target().address, Duration::ZERO, {
        let seen = seen.clone();
        let damage = damage.clone();
        move |bytes: &mut [u8]| {
            seen.lock().unwrap().extend_from_slice(bytes);
            if damage.swap(false, Ordering::SeqCst) {
                *bytes.last_mut().unwrap() ^= 1;
            }
        }
    });
    let store = victim.folder.path().join("far");
    ok(&store, &["cite", "--space", SPACE, SECRET, "episode"]);
    let _far = victim.connect(&store, &relayed.to_string());
    let seen = seen.lock().unwrap().clone();
    assert!(seen.len() > SECRET.len());
    assert!(
        !seen
            .windows(SECRET.len())
            .any(|text| text == SECRET.as_bytes())
    );

    let before = connections.load(Ordering::SeqCst);
    damage.store(true, Ordering::SeqCst);
    ok(
        &store,
        &["cite", "--space", SPACE, "changed-on-the-way", "episode"],
    );
    until("the nodes reconnect", || {
        connections.load(Ordering::SeqCst) > before
    });
    victim.agrees_with(&store);
}

#[test]
#[ignore = "needs root"]
fn other_users_cannot_use_an_open_store() {
    const OTHER_USER: u32 = 65_534;
    let folder = tempfile::tempdir().unwrap();
    let user = folder.path().metadata().unwrap().uid();
    assert_eq!(user, 0, "this test needs root to act as another user");

    // The most permissive setup: the operator created the directory, and new files are accessible
    // to everyone by default.
    let store = folder.path().join("store");
    let program = folder.path().join("consilience");
    fs::create_dir(&store).unwrap();
    fs::copy(env!("CARGO_BIN_EXE_consilience"), &program).unwrap();
    for path in [folder.path(), &store] {
        fs::set_permissions(path, Permissions::from_mode(0o777)).unwrap();
    }
    let mut serve = Command::new("sh");
    serve
        .args(["-c", "umask 0; exec \"$0\" \"$@\""])
        .arg(&program)
        .args(SERVE);
    let _served = Served::run(serve.env("CONSILIENCE_STORE", &store), Stdio::null());
    ok(&store, &["cite", "pattern", "episode"]);
    // The store's files are private. Open them up, so that only the socket keeps the user out.
    let mut chmod = Command::new("chmod");
    chmod.args(["-R", "a+rwX", "FORMAT", "LOCK", "log"]);
    assert!(chmod.current_dir(&store).status().unwrap().success());
    let mut other = Command::new(&program);
    other
        .env("CONSILIENCE_STORE", &store)
        .arg("ls")
        .uid(OTHER_USER)
        .gid(OTHER_USER);
    let output = other.output().unwrap();
    assert!(
        !output.status.success() && output.stdout.is_empty(),
        "{output:?}"
    );
    let errors = String::from_utf8(output.stderr).unwrap();
    assert!(errors.contains("is open in process"), "{errors}");
}
