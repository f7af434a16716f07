//! The serde forms of the public types, which programs keep in their own files and databases.

use std::collections::BTreeSet;
use std::time::{Duration, UNIX_EPOCH};

use consilience::{
    Admission, Cursor, Damage, Decision, EpisodeId, Error, ErrorKind, Joined, PastChange, Pattern,
    PeerState, PeerStatus, SpaceName, Status, Summary, Synced, Traffic, Versions,
};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::support::contains::assert_contains;

fn episodes(ids: &[&str]) -> BTreeSet<EpisodeId> {
    ids.iter().map(|id| EpisodeId::new(id).unwrap()).collect()
}

/// Reads a value that a program has stored as JSON. Storing it again must keep all of it.
fn stored_value<T: Serialize + DeserializeOwned>(text: &str) -> T {
    let value: T = serde_json::from_str(text).unwrap_or_else(|error| panic!("{error}: {text}"));
    let before: Value = serde_json::from_str(text).unwrap();
    assert_contains(&serde_json::to_value(&value).unwrap(), &before);
    value
}

#[test]
fn values_that_programs_have_stored_can_be_read() {
    let pattern: Pattern = stored_value(
        r#"{"id":"a","episodes":["1","2"],"confidence":{"max":0.75,"mean":0.5},"strength":null,
            "label":"walks after rain","embedding":[0.5,-1.0],"is_conflict":true}"#,
    );
    assert_eq!(
        pattern.confidence,
        Some(Summary {
            max: 0.75,
            mean: 0.5
        })
    );
    assert!(pattern.id == "a" && pattern.is_conflict && pattern.strength.is_none());
    let change: PastChange = stored_value(
        r#"{"replica":"51477b2532d8f50f","at":{"secs_since_epoch":1,"nanos_since_epoch":0},
            "episodes":["1"],"removed":["2"],"confidence":0.5,"label":null,"concurrent":[0]}"#,
    );
    assert_eq!(
        (change.removed, change.concurrent),
        (episodes(&["2"]), vec![0])
    );
    let status: Status = stored_value(
        r#"{"replica":"51477b2532d8f50f","folder":"/store","is_read_only":true,"write_failure":"full",
            "log_bytes":1,"spaces":[{"name":"default","patterns":1,"events":2,"lost":3,"forks":4,
            "root":[0,1,2,3,4,5,6,7,8,9,10,11,12,13,14,15]}]}"#,
    );
    assert!(status.is_read_only && status.spaces[0].forks == 4);
    let damage: Damage = stored_value(r#"{"records":1,"lost":[["default","a"],["default",null]]}"#);
    assert_eq!(damage.lost[1], (SpaceName::new("default").unwrap(), None));
    let cursor: Cursor = stored_value(r#"{"log":588043210948529100,"position":123}"#);
    assert_eq!(cursor.to_string(), "0829262f4d2acbcc:123");
    assert_ne!(
        stored_value::<Versions>(r#"{"dots":{"7":3}}"#),
        Versions::default()
    );

    let joined: Joined = stored_value(r#"{"peer":"12D3KooW","address":"/ip4/192.0.2.1/tcp/4747"}"#);
    assert_eq!(
        (&*joined.peer, &*joined.address),
        ("12D3KooW", "/ip4/192.0.2.1/tcp/4747")
    );
    let synced: Synced = stored_value(
        r#"{"peer":"12D3KooW","traffic":{"sent":1,"received":2},"is_up_to_date":true}"#,
    );
    let traffic = Traffic {
        sent: 1,
        received: 2,
    };
    assert_eq!(synced.traffic, traffic);
    #[cfg(feature = "net")]
    assert_eq!(traffic + traffic - traffic, traffic);
    let admissions = ["\"open\"", "\"listed\""].map(stored_value::<Admission>);
    assert_eq!(admissions, [Admission::Open, Admission::Listed]);
    let decisions = ["\"admitted\"", "\"revoked\""].map(stored_value::<Decision>);
    assert_eq!(decisions, [Decision::Admitted, Decision::Revoked]);
    let peer: PeerStatus = stored_value(
        r#"{"id":"12D3KooW","name":"laptop","address":null,"state":"InSync",
            "traffic":{"sent":1,"received":2},"last_contact":null,"failure":"connection refused"}"#,
    );
    assert_eq!((peer.state, peer.traffic), (PeerState::InSync, traffic));
    assert_eq!(peer.failure.as_deref(), Some("connection refused"));
}

#[test]
fn stored_errors_of_every_kind_can_be_read() {
    let kinds = [
        ("Invalid", ErrorKind::Invalid),
        ("NotFound", ErrorKind::NotFound),
        ("Damaged", ErrorKind::Damaged),
        ("Storage", ErrorKind::Storage),
        ("ReadOnly", ErrorKind::ReadOnly),
        ("NoStore", ErrorKind::NoStore),
        ("Locked", ErrorKind::Locked),
        ("Format", ErrorKind::Format),
        ("Unreachable", ErrorKind::Unreachable),
        ("NotConnected", ErrorKind::NotConnected),
        ("OtherCluster", ErrorKind::OtherCluster),
        ("Timeout", ErrorKind::Timeout),
        ("Busy", ErrorKind::Busy),
        ("Closed", ErrorKind::Closed),
    ];
    for (name, kind) in kinds {
        let stored = format!(r#"{{"kind":"{name}","message":"why"}}"#);
        assert_eq!(stored_value::<Error>(&stored).kind(), kind);
    }
}

#[test]
fn stored_peer_states_can_be_read() {
    let since = Some(UNIX_EPOCH + Duration::from_secs(7));
    let states = [
        (r#""InSync""#, PeerState::InSync),
        (
            r#"{"Behind":{"events":3}}"#,
            PeerState::Behind { events: 3 },
        ),
        (r#""Connecting""#, PeerState::Connecting),
        (
            r#"{"Unreachable":{"since":{"secs_since_epoch":7,"nanos_since_epoch":0}}}"#,
            PeerState::Unreachable { since },
        ),
        (
            r#"{"Unreachable":{"since":null}}"#,
            PeerState::Unreachable { since: None },
        ),
        (r#""NeedsUpgrade""#, PeerState::NeedsUpgrade),
        (r#""Revoked""#, PeerState::Revoked),
        (r#""NotAdmitted""#, PeerState::NotAdmitted),
    ];
    for (stored, state) in states {
        assert_eq!(stored_value::<PeerState>(stored), state);
    }
}
