//! The API for a server that has an engine.

mod bad_disk;
mod deleting;
mod eviction;
mod founders;
mod moves;
mod weights;

use std::thread;
use std::time::{Duration, Instant, SystemTime};

use consilience::storage::TemporaryFiles;
use consilience::testing::{pull, store_with_log, with_tombstones};
use consilience::{
    CachedFeed, ConnectionSettings, Error, ErrorKind, ErrorReason, Host, Observation, Store, Tenant,
};

use crate::store::drops::contains;

fn host(store: &Store) -> Host {
    Host::new(store.clone(), &ConnectionSettings::default()).unwrap()
}

/// Pulls the tenant `s` and its tombstones.
fn sync(to: &Store, from: &Store) {
    for space in with_tombstones("s").unwrap() {
        pull(to, from, &space, usize::MAX).unwrap();
    }
}

#[track_caller]
fn until(condition: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(120);
    while !condition() {
        assert!(Instant::now() < deadline, "timed out");
        thread::sleep(Duration::from_millis(10));
    }
}

/// Reports one pattern with this many episodes, and returns the number of changed patterns.
fn report(tenant: &Tenant, episodes: usize) -> Result<usize, Error> {
    let episodes = (0..episodes).map(|number| number.to_string());
    let run = [Observation::new("rain")
        .episodes(episodes)
        .vector(&[1.0, 0.0])];
    let episode = |id: &str| Some((SystemTime::now(), format!("umbrella {id}")));
    Ok(tenant.report(run, episode)?.changed)
}

#[test]
fn words_are_stored_only_if_the_settings_ask_for_quotes() {
    let folder = tempfile::tempdir().unwrap();
    for (settings, quotes) in [("{}", 0), (r#"{"quote_episodes": true}"#, 1)] {
        let host = Host::open(&folder, "a", &serde_json::from_str(settings).unwrap()).unwrap();
        let tenant = host.tenant("s").unwrap();
        assert_eq!(report(&tenant, 2), Ok(1));
        assert_eq!(tenant.recall_text("umbrella", 10).unwrap().len(), quotes);
        assert!(tenant.recall_text("rain", 10).unwrap().is_empty());
        host.store().close();
        assert_eq!(contains(folder.path(), "umbrella"), quotes > 0);
    }
}

#[test]
fn a_tenant_warns_once_if_it_ignores_the_configured_threshold() {
    let store = Store::in_memory().unwrap();
    let warnings = |threshold| {
        let mut settings = ConnectionSettings::default();
        settings.belief_threshold = threshold;
        let host = Host::new(store.clone(), &settings).unwrap();
        let tenant = host.tenant("s").unwrap();
        crate::support::log(|| (1..4).for_each(|count| _ = report(&tenant, count).unwrap()))
    };

    for threshold in [Some(0.9), Some(0.9), None] {
        assert!(!warnings(threshold).contains("ignored"));
    }
    let expected = "belief_threshold = 0.8 is ignored, because this tenant has stored 0.9";
    assert_eq!(warnings(Some(0.8)).matches(expected).count(), 1);
}

#[test]
fn a_belief_counts_all_episodes_and_goes_with_the_last() {
    let tenant = host(&Store::in_memory().unwrap()).tenant("s").unwrap();
    assert_eq!(report(&tenant, 150), Ok(1));
    let belief = tenant.beliefs()[0].clone();
    assert_eq!((belief.episode_count, belief.sample().count()), (150, 100));
    let recalled = |threshold| {
        tenant
            .recall_vector(&[1.0, 1.0], threshold, 10)
            .unwrap()
            .len()
    };
    assert_eq!((recalled(0.7), recalled(0.8)), (1, 0));

    assert_eq!(tenant.forget(belief.episodes().unwrap()), Ok(true));
    assert_eq!(report(&tenant, 150), Ok(0));
    assert!(tenant.belief(belief.id()).is_none() && recalled(0.0) == 0);
}

#[test]
fn a_dropped_tenant_has_no_beliefs_until_it_is_added_again() {
    let store = Store::in_memory().unwrap();
    let opened_before = host(&store).tenant("s").unwrap();
    assert_eq!(report(&opened_before, 1), Ok(1));
    store.cluster().force_drop_space("s").unwrap();

    let tenants = [opened_before, host(&store).tenant("s").unwrap()];
    for tenant in &tenants {
        assert_eq!(report(tenant, 2), Ok(0));
        let refusals = [
            tenant.forget(["0"]).err(),
            tenant.remove("rain").err(),
            tenant.try_beliefs().err(),
        ];
        for refusal in refusals {
            assert_eq!(refusal.unwrap().reason(), Some(ErrorReason::SpaceDropped));
        }
        assert!(tenant.beliefs().is_empty() && tenant.belief("rain").is_none());
        assert!(tenant.recall_text("rain", 10).unwrap().is_empty());
    }

    store.cluster().add_space("s").unwrap();
    for (tenant, episodes) in tenants.iter().zip([3, 4]) {
        assert_eq!(report(tenant, episodes), Ok(1));
        assert_eq!(tenant.beliefs()[0].episode_count, episodes);
    }
}

#[test]
fn failures_are_returned_or_counted() {
    let disk = TemporaryFiles::default();
    let store = store_with_log(disk.clone()).unwrap();
    let space = store.space("s").unwrap();
    let earlier =
        CachedFeed::<()>::new(space.feed("engram").unwrap().by_meaning().unwrap(), |_| {
            None
        });
    let host = host(&store);
    assert_eq!(
        host.tenant(".local").err().unwrap().kind(),
        ErrorKind::Invalid
    );
    host.health().unwrap();

    // The space of an earlier adapter opens without a write.
    disk.set_free(Some(0));
    let tenant = host.tenant("s").unwrap();
    assert_eq!(
        report(&tenant, 1).unwrap_err().reason(),
        Some(ErrorReason::DiskFull)
    );
    assert_eq!(host.tenant("s").unwrap().beliefs().len(), 1);
    tenant.forget(["1"]).unwrap_err();
    until(|| host.health().is_err());
    assert!(
        host.metrics()
            .unwrap()
            .contains(r#"feed_failures_total{space="s"} 1"#)
    );

    store.close();
    tenant.recall_text("rain", 10).unwrap_err();
    assert_eq!(tenant.beliefs().len(), 1);
    assert_eq!(earlier.counters().read_failures, 2);
}

#[test]
fn a_belief_quotes_another_episode_after_a_deletion() {
    let tenant = crate::support::tenant(&Store::in_memory().unwrap().space("s").unwrap());
    for newest in ["2", "1", "0"] {
        assert_eq!(report(&tenant, 3), Ok(1));
        assert_eq!(
            tenant.beliefs()[0].text().unwrap(),
            format!("umbrella {newest}")
        );
        tenant.forget([newest]).unwrap();
    }
}

#[test]
fn a_removal_under_the_engines_id_holds_for_another_embedding() {
    let space = Store::in_memory().unwrap().space("s").unwrap();
    let earlier = space.feed("engram").unwrap().by_meaning().unwrap();
    let run = [Observation::new("rain").episodes(["0"]).vector(&[0.0, 1.0])];
    assert_eq!(earlier.report(run).unwrap().changed, 1);
    space.remove("rain").unwrap();
    assert_eq!(report(&host(space.store()).tenant("s").unwrap(), 1), Ok(0));
}

#[test]
fn forget_skips_the_ids_that_nothing_can_cite() {
    let tenant = host(&Store::in_memory().unwrap()).tenant("s").unwrap();
    assert_eq!(report(&tenant, 2), Ok(1));
    assert_eq!(tenant.forget(["x".repeat(257), "0".into()]), Ok(true));
    assert_eq!(tenant.beliefs()[0].episode_count, 1);
}

#[test]
fn a_default_threshold_reaches_all_nodes_and_yields_to_a_concurrent_setting() {
    let open = |threshold| {
        let mut settings = ConnectionSettings::default();
        settings.belief_threshold = threshold;
        Host::new(Store::in_memory().unwrap(), &settings)
    };
    let threshold = |store: &Store| store.space("s").unwrap().inspect().belief_threshold();
    let beliefs = |host: &Host| host.tenant("s").unwrap().beliefs().len();
    assert_eq!(open(Some(1.5)).err().unwrap().kind(), ErrorKind::Invalid);

    let [a, b, c] = [Some(0.95), Some(0.99), None].map(|default| open(default).unwrap());
    let run = [("tea", [1.0, 0.0]), ("rain", [0.87, 0.493])]
        .map(|(id, vector)| Observation::new(id).episodes([id]).vector(&vector));
    assert_eq!(
        a.tenant("s")
            .unwrap()
            .report(run, |_| None)
            .unwrap()
            .changed,
        2
    );
    sync(b.store(), a.store());
    assert_eq!(report(&b.tenant("s").unwrap(), 1), Ok(1));
    assert_eq!((threshold(b.store()), beliefs(&b)), (Ok(0.95), 2));

    let mut backup = Vec::new();
    b.store().dump(&mut backup).unwrap();
    let restored = Store::in_memory().unwrap();
    restored.restore(&mut backup.as_slice(), None).unwrap();
    assert_eq!(threshold(&restored), Ok(0.95));

    c.store()
        .space("s")
        .unwrap()
        .inspect()
        .set_belief_threshold(0.8)
        .unwrap();
    for (to, from) in [(&a, &c), (&c, &a)] {
        sync(to.store(), from.store());
        assert_eq!((threshold(to.store()), beliefs(to)), (Ok(0.8), 1));
    }
}

#[test]
fn a_failed_read_does_not_fall_back_to_a_forgotten_episode() {
    let host = host(&Store::in_memory().unwrap());
    let tenant = host.tenant("s").unwrap();
    assert_eq!((report(&tenant, 1), tenant.beliefs().len()), (Ok(1), 1));
    assert_eq!(tenant.forget(["0"]), Ok(true));
    host.close();
    assert!(tenant.beliefs().is_empty());
}

#[test]
fn beliefs_without_episodes_do_not_count_towards_the_limit_of_a_recall() {
    let store = Store::in_memory().unwrap();
    let host = host(&store);
    let tenant = host.tenant("s").unwrap();
    let cited = Observation::new("cited").episodes(["ep-1"]);
    let observations = [
        Observation::new("empty").text("rain").vector(&[1.0, 0.0]),
        cited.text("rain or snow").vector(&[1.0, 1.0]),
    ];
    store.space("s").unwrap().observe_all(observations).unwrap();

    for hits in [
        tenant.recall_vector(&[1.0, 0.0], 0.5, 1),
        tenant.recall_text("rain", 1),
    ] {
        assert_eq!(hits.unwrap()[0].belief.id(), "cited");
    }
}

#[test]
fn the_erasure_of_a_tenant_binds_an_engine_that_has_not_reported_yet() {
    let store = Store::in_memory().unwrap();
    store.space("s").unwrap().cite("loaded", ["ep-1"]).unwrap();
    store
        .maintenance()
        .erase_space("s", Duration::ZERO)
        .unwrap();

    let host = host(&store);
    let tenant = host.tenant("s").unwrap();
    let run = [Observation::new("rain").episodes(["ep-2"]).vector(&[1.0])];
    let yesterday = SystemTime::now() - Duration::from_hours(24);
    let report = tenant.report(run, |_| Some((yesterday, String::new())));
    assert_eq!(report.unwrap().changed, 0);
    assert!(tenant.beliefs().is_empty());
}
