//! Follows the steps of the Engram guide for changing the embedding model.

use std::fs;

use consilience::{ConnectionSettings, Host, Observation, Tenant};

use crate::{json, ok};

const TOPICS: [&str; 3] = ["gym", "rain", "tea"];

/// Reports each topic with this many episodes. The two models have nothing in common.
fn report(tenant: &Tenant, model: usize, episodes: usize) {
    let pattern = |(index, topic): (usize, &str)| {
        let mut vector = [0.0; 2 * TOPICS.len()];
        vector[model * TOPICS.len() + index] = 1.0;
        Observation::new(topic)
            .episodes((0..episodes).map(|number| format!("{topic}{number}")))
            .vector(&vector)
    };
    let run = TOPICS.into_iter().enumerate().map(pattern);
    assert!(tenant.report(run, |_| None).unwrap().refused.is_empty());
}

fn topics(tenant: &Tenant) -> Vec<String> {
    let beliefs = tenant.beliefs();
    let ids = beliefs.iter().map(|belief| belief.id());
    ids.map(|id| id.split('~').next().unwrap().into()).collect()
}

fn ids(rows: &str) -> Vec<String> {
    let id = |row| json(row)["pattern"].as_str().unwrap().into();
    rows.lines().map(id).collect()
}

#[test]
fn after_a_change_of_the_model_no_belief_is_doubled_and_none_has_returned() {
    let folder = tempfile::tempdir().unwrap();
    let [store, before] = ["store", "before.jsonl"].map(|name| folder.path().join(name));
    let host = Host::open(&store, "server", &ConnectionSettings::default()).unwrap();
    let tenant = host.tenant("acme").unwrap();
    let remove_forever = |episode: &str| {
        for id in ids(&ok(&store, &["--json", "citing", episode])) {
            ok(&store, &["remove", "--belief", "--forever", "--yes", &id]);
        }
    };
    report(&tenant, 0, 2);
    remove_forever("tea0");
    report(&tenant, 0, 3);

    let dump = ok(&store, &["dump", "--all"]);
    fs::write(&before, &dump).unwrap();
    report(&tenant, 1, 3);
    assert_eq!(topics(&tenant), ["gym", "gym", "rain", "rain", "tea"]);

    for removed in ids(&ok(&store, &["--json", "removed"])) {
        let line = dump.lines().find(|line| line.contains(&removed)).unwrap();
        assert!(line.contains("\"tea0\""), "{line}");
        remove_forever("tea0");
    }
    for old in ids(&ok(&before, &["--space", "acme", "--json", "ls"])) {
        ok(&store, &["remove", &old]);
    }

    for episodes in [3, 4, 20] {
        report(&tenant, 1, episodes);
        assert_eq!(topics(&tenant), ["gym", "rain"]);
        for belief in tenant.beliefs().iter() {
            assert_eq!(belief.episode_count, episodes);
            assert_eq!(belief.embedding()[..TOPICS.len()], [0.0; TOPICS.len()]);
        }
    }
}
