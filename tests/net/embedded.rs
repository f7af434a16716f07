//! Tests for a node that is embedded in a server: its settings, and spaces that requests create.

use std::time::Duration;

use consilience::{ConnectionSettings, ErrorKind, Observation, Store};
use serde_json::{Value, from_value, json};

const TIMEOUT: Duration = Duration::from_secs(120);

fn node(mut settings: Value) -> Store {
    settings["listen"] = json!(["/ip4/127.0.0.1/tcp/0"]);
    let store = Store::in_memory().unwrap();
    store
        .cluster()
        .connect_with(&from_value(settings).unwrap())
        .unwrap();
    store
}

fn join(store: &Store, other: &Store) {
    store
        .cluster()
        .join(&other.cluster().invite(&[]).unwrap())
        .unwrap();
    store.cluster().wait(TIMEOUT).unwrap();
}

#[test]
fn the_settings_open_no_port_until_an_invitation_and_then_apply() {
    let directory = tempfile::tempdir().unwrap();
    let key_file = directory.path().join("key");
    let first = node(json!({ "name": "", "zone": "eu-1", "key_file": key_file }));
    assert_eq!(
        first.cluster().addresses().unwrap_err().kind(),
        ErrorKind::NotConnected
    );

    let second = node(json!({}));
    join(&second, &first);
    assert!(key_file.exists());
    let start = std::time::Instant::now();
    while second.cluster().peers().unwrap()[0].zone != "eu-1" {
        assert!(start.elapsed() < TIMEOUT);
        std::thread::sleep(Duration::from_millis(20));
    }
    assert_eq!(
        second.cluster().peers().unwrap()[0].name,
        consilience::platform::host_name()
    );
}

#[test]
fn mistakes_in_the_settings_fail_at_once() {
    assert!(from_value::<ConnectionSettings>(json!({ "lisen": [] })).is_err());
    for settings in [
        json!({ "listen": ["4747"] }),
        json!({ "zone": "z".repeat(65) }),
    ] {
        let result = Store::in_memory()
            .unwrap()
            .cluster()
            .connect_with(&from_value(settings).unwrap());
        assert_eq!(result.unwrap_err().kind(), ErrorKind::Invalid);
    }
}

#[test]
fn a_space_without_events_does_not_spread_but_receives() {
    let [first, second] = [(); 2].map(|()| node(json!({})));
    let [typo, reader] = ["typo", "reader"].map(|name| first.space(name).unwrap());
    let feed = typo.feed("engine").unwrap().by_meaning().unwrap();
    join(&second, &first);
    first.cluster().wait(TIMEOUT).unwrap();
    assert_eq!(second.spaces().unwrap(), [] as [consilience::SpaceName; 0]);

    second.space("reader").unwrap().cite("tea", ["1"]).unwrap();
    second.cluster().wait(TIMEOUT).unwrap();
    assert_eq!(reader.len(), Ok(1));

    assert!(
        feed.report([Observation::new("rain").episodes(["1"])])
            .is_ok()
    );
    first.cluster().wait(TIMEOUT).unwrap();
    let arrived = second.existing_space("typo").unwrap();
    assert!(arrived.len() == Ok(1) && arrived.replication().tombstones().unwrap().is_some());
}

#[test]
fn a_threshold_makes_a_space_worth_keeping_but_a_feed_does_not() {
    let [first, second] = [(); 2].map(|()| node(json!({})));
    let [typo, tuned] = ["typo", "tuned"].map(|name| first.space(name).unwrap());
    typo.feed("engine").unwrap().by_meaning().unwrap();
    tuned.inspect().set_belief_threshold(0.9).unwrap();
    join(&second, &first);
    first.cluster().wait(TIMEOUT).unwrap();

    assert_eq!(
        second
            .existing_space("tuned")
            .unwrap()
            .inspect()
            .belief_threshold(),
        Ok(0.9)
    );
    first.cluster().drop_space("typo", TIMEOUT).unwrap();
}
