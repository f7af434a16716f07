//! Replication shows in the metrics and in the debug log, and users' text does not.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use consilience::{Monitor, Observation, Space, Store};

use crate::{LIMIT, SERVE, Served, consilience, until};

/// Part of every text that these tests store.
const PRIVATE: &str = "confidential";

/// A node that writes a debug log, and has no peers at first.
struct Node {
    store: Store,
    space: Space,
    log: PathBuf,
    served: Served,
}

impl Node {
    fn start(folder: &Path, name: &str) -> Self {
        let path = folder.join(name);
        let log = path.with_extension("log");
        let mut command = consilience(&path);
        command
            .args(SERVE)
            // A name would be one more event.
            .args(["--name", ""])
            .arg("--cluster-key")
            .arg(folder.join("cluster.key"))
            .env("CONSILIENCE_LOG", "debug");
        let served = Served::run(&mut command, File::create(&log).unwrap().into());

        let store = Store::options().attached().open(&path).unwrap();
        let space = store.space("tenant").unwrap();
        Self {
            store,
            space,
            log,
            served,
        }
    }

    /// Writes one pattern with one event.
    fn write(&self, number: u64) {
        let text = format!("{PRIVATE}-{number}");
        let observation = Observation::new(&text)
            .episodes([&text])
            .label(&text)
            .text(&text);
        self.space.observe(observation).unwrap();
    }

    fn sync_with(&self, other: &Self) {
        let address = other.served.address();
        let synced = self.store.cluster().sync_with(address, LIMIT).unwrap();
        assert!(synced.is_up_to_date);
    }

    /// The fields of a span in which another node pulls from this one.
    fn fields(&self) -> String {
        let id = self.store.cluster().peer_id().unwrap();
        format!("{{peer={id} space=tenant}}")
    }

    /// The events by gossip and by pull, the catch-ups and their patterns, from all peers.
    fn counters(&self) -> [u64; 4] {
        let monitor = Monitor::new(&self.store, "", None).unwrap();
        let metrics = monitor.metrics(false).unwrap();
        let names = [
            "gossip_events",
            "pull_events",
            "catch_ups",
            "catch_up_patterns",
        ];
        names.map(|name| {
            let start = format!("consilience_peer_{name}_total{{");
            let rows = metrics.lines().filter(|line| line.starts_with(&start));
            rows.map(|row| row.rsplit(' ').next().unwrap().parse::<u64>().unwrap())
                .sum()
        })
    }

    #[track_caller]
    fn assert_logged(&self, span: &str, event: &str) {
        let log = fs::read_to_string(&self.log).unwrap();
        assert_eq!(log.lines().find(|line| line.contains(PRIVATE)), None);
        let is_match = |line: &str| line.contains(span) && line.contains(event);
        assert!(log.lines().any(is_match), "no {event} in {span}: {log}");
    }
}

#[test]
fn each_event_counts_once_for_the_mechanism_that_delivered_it() {
    let folder = tempfile::tempdir().unwrap();
    let [a, b] = ["a", "b"].map(|name| Node::start(folder.path(), name));
    let mut written = 3;
    for number in 0..written {
        a.write(number);
    }
    b.sync_with(&a);
    assert_eq!(b.counters(), [0, 3, 0, 0]);

    // A pull can overtake gossip.
    until("gossip delivers an event", || {
        a.write(written);
        written += 1;
        b.counters()[0] > 0
    });
    b.sync_with(&a);
    let [gossip, pull, ..] = b.counters();
    assert_eq!(gossip + pull, written);
    assert_eq!(a.counters(), [0; 4]);

    b.assert_logged(
        &format!("pull{}", a.fields()),
        "pull ended outcome=complete events=3",
    );
    for node in [a, b] {
        node.assert_logged("commit{spaces=tenant}", "commit ended ok=true");
    }
}

#[test]
fn a_merkle_repair_and_the_compaction_that_forced_it_are_visible() {
    let folder = tempfile::tempdir().unwrap();
    let [a, b] = ["a", "b"].map(|name| Node::start(folder.path(), name));
    // The trees also differ in a pattern that only `b` has, and that must not count. If `b` had
    // written it, `a` could pull it during the repair and send it back.
    a.space.cite("removed", ["episode"]).unwrap();
    let versions = b.space.replication().versions().unwrap();
    let events = a.space.replication().events_since(&versions).unwrap();
    b.space.replication().apply(&events).unwrap();
    assert!(b.space.get("removed").unwrap().is_some());
    a.space.remove("removed").unwrap();

    for number in 0..5 {
        a.write(number);
    }
    a.store.maintenance().compact().unwrap();
    b.sync_with(&a);

    assert_eq!(b.counters(), [0, 0, 1, 5]);
    let span = format!("pull{0}:catch_up{0}", a.fields());
    b.assert_logged(&span, "Merkle repair started");
    b.assert_logged(&span, "Merkle repair ended outcome=complete patterns=5");
    a.assert_logged("compaction{kind=rewrite}", "space=tenant");
    a.assert_logged("compaction{kind=rewrite}", "compaction ended ok=true");
}

#[test]
#[ignore = "slow"]
fn incremental_compaction_is_visible() {
    let folder = tempfile::tempdir().unwrap();
    let node = Node::start(folder.path(), "a");
    let mut vector = [0.1; 4096];
    until("obsolete embeddings cause a compaction", || {
        for _ in 0..100 {
            vector[0] += 1.0;
            let observation = Observation::new(PRIVATE).embedding(PRIVATE, &vector);
            node.space.observe(observation).unwrap();
        }
        let log = fs::read_to_string(&node.log).unwrap();
        log.contains("compaction ended ok=true")
    });
    node.assert_logged("compaction{kind=incremental}", "space=tenant");
}
