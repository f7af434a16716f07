//! Follows the steps of the Engram guide for changing the embedding model.

use std::ops::Range;

use consilience::{ConnectionSettings, Host, Observation, Tenant};

use crate::{json, ok};

const TOPICS: [&str; 3] = ["gym", "rain", "tea"];

fn episodes(topic: &str, numbers: Range<usize>) -> impl Iterator<Item = String> {
    numbers.map(move |number| format!("{topic}{number}"))
}

/// Reports each topic with these episodes. The two models have nothing in common.
fn report(tenant: &Tenant, model: usize, numbers: Range<usize>) {
    let pattern = |(index, topic): (usize, &str)| {
        let mut vector = [0.0; 2 * TOPICS.len()];
        vector[model * TOPICS.len() + index] = 1.0;
        Observation::new(topic)
            .episodes(episodes(topic, numbers.clone()))
            .vector(&vector)
    };
    let run = TOPICS.into_iter().enumerate().map(pattern);
    assert_eq!(tenant.report(run, |_| None).unwrap().refused, []);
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
fn after_a_change_of_the_model_no_belief_of_an_old_tenant_is_doubled_and_none_has_returned() {
    let folder = tempfile::tempdir().unwrap();
    let store = folder.path().join("store");
    let start = || {
        let host = Host::open(&store, "server", &ConnectionSettings::default()).unwrap();
        (host.tenant("acme").unwrap(), host)
    };
    let run = |line: &str| ok(&store, &line.split(' ').collect::<Vec<_>>());

    // A retention job has deleted every episode that the removed belief had.
    let (tenant, host) = start();
    report(&tenant, 0, 0..2);
    let tea = &ids(&run("--json citing tea0"))[0];
    run(&format!("remove --belief {tea} --forever"));
    report(&tenant, 0, 2..4);
    for topic in TOPICS {
        assert_eq!(tenant.forget(episodes(topic, 0..2)), Ok(true));
    }
    host.close();

    run("beliefs --set-threshold 0.9");
    let before = ids(&run("--json ls"));
    assert_eq!(ids(&run("--json removed")), [tea.as_str()]);
    run("observe new-tea --embedding 0,0,0,0.1,0,1");
    run("remove --belief new-tea --forever");

    let (tenant, _host) = start();
    report(&tenant, 1, 2..4);
    assert_eq!(topics(&tenant), ["gym", "gym", "rain", "rain"]);
    for old in before {
        run(&format!("remove -- {old}"));
    }

    for end in [4, 5, 20] {
        report(&tenant, 1, 2..end);
        assert_eq!(topics(&tenant), ["gym", "rain"]);
        for belief in tenant.beliefs().iter() {
            assert_eq!(belief.episode_count, end - 2);
            assert_eq!(belief.embedding()[..TOPICS.len()], [0.0; TOPICS.len()]);
        }
    }
}
