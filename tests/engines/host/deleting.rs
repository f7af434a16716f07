//! A server removes and erases whole beliefs, and deletes people.

use std::time::{Duration, SystemTime};

use consilience::testing::finish_erasures;
use consilience::{ConnectionSettings, ErrorKind, Host, Observation, Store, Tenant};
use serde_json::json;

use super::{host, sync};
use crate::store::drops::contains;

const TIMEOUT: Duration = Duration::from_secs(60);

pub fn report(tenant: &Tenant, id: &str, episodes: &[&str], vector: [f32; 2]) -> usize {
    let pattern = Observation::new(id).episodes(episodes).vector(&vector);
    let episode = |id: &str| Some((SystemTime::now(), format!("words of {id}")));
    let report = tenant.report([pattern.confidence(0.8)], episode).unwrap();
    assert_eq!(report.refused, []);
    report.changed
}

/// Returns two servers that have found one meaning before they synced, and the id of that belief.
fn with_two_patterns() -> ([Store; 2], [Tenant; 2], String) {
    let stores = [(); 2].map(|()| Store::in_memory().unwrap());
    let tenants = stores
        .each_ref()
        .map(|store| host(store).tenant("s").unwrap());
    report(&tenants[0], "on-a", &["a1"], [1.0, 0.1]);
    report(&tenants[1], "on-b", &["b1"], [1.0, 0.2]);
    sync(&stores[0], &stores[1]);
    sync(&stores[1], &stores[0]);

    let beliefs = tenants[0].try_beliefs().unwrap();
    assert_eq!((beliefs.len(), beliefs[0].patterns().count()), (1, 2));
    let id = beliefs[0].id().into();
    (stores, tenants, id)
}

fn episode_counts(tenant: &Tenant) -> Vec<usize> {
    let beliefs = tenant.try_beliefs().unwrap();
    beliefs.iter().map(|belief| belief.episode_count).collect()
}

#[test]
fn a_removal_takes_all_patterns_of_a_belief_and_can_be_undone() {
    for remove in [Tenant::remove, Tenant::remove_forever] {
        let ([a, b], [here, there], id) = with_two_patterns();
        for _repeated in 0..2 {
            remove(&here, &id).unwrap();
        }
        sync(&b, &a);
        assert_eq!(report(&there, "on-b", &["b1"], [1.0, 0.2]), 0);
        assert!(episode_counts(&here).is_empty() && episode_counts(&there).is_empty());

        for _repeated in 0..2 {
            there.restore(&id).unwrap();
        }
        sync(&a, &b);
        assert_eq!([episode_counts(&here), episode_counts(&there)], [[2], [2]]);
        assert_eq!(here.belief(&id).unwrap().id(), id);
    }
}

#[test]
fn only_a_belief_that_was_removed_forever_resists_new_episodes() {
    for (is_forever, expected) in [(false, vec![3]), (true, vec![])] {
        let (_stores, [tenant, _], id) = with_two_patterns();
        if is_forever {
            tenant.remove_forever(&id).unwrap();
        } else {
            tenant.remove(&id).unwrap();
        }
        std::thread::sleep(Duration::from_millis(2));
        report(&tenant, "on-a", &["a2", "a3", "a4"], [1.0, 0.1]);
        assert_eq!(episode_counts(&tenant), expected);
    }
}

#[test]
fn an_erasure_takes_all_patterns_of_a_belief_and_can_be_repeated() {
    for is_removed in [false, true] {
        let ([a, b], [here, there], id) = with_two_patterns();
        if is_removed {
            here.remove(&id).unwrap();
        }
        for _repeated in 0..2 {
            assert!(here.erase(&id, TIMEOUT).unwrap()[0].is_done);
        }
        sync(&b, &a);
        assert_eq!(report(&there, "on-b", &["b1"], [1.0, 0.2]), 0);
        assert!(b.space("s").unwrap().is_empty().unwrap());
        assert_eq!(b.space("s").unwrap().trash().list().unwrap().len(), 0);
        assert_eq!(here.restore(&id).unwrap_err().kind(), ErrorKind::NotFound);
    }
}

#[test]
fn an_unknown_belief_or_tenant_is_an_error_that_names_no_other_tenant() {
    let store = Store::in_memory().unwrap();
    let host = host(&store);
    report(&host.tenant("rival").unwrap(), "tea", &["1"], [1.0, 0.0]);
    report(&host.tenant("known").unwrap(), "tea", &["1"], [1.0, 0.0]);

    let mut errors = vec![
        host.tenant("new").unwrap().erase_all(TIMEOUT).err(),
        host.export("new", &mut Vec::new()).err(),
    ];
    for tenant in ["known", "new"].map(|name| host.tenant(name).unwrap()) {
        errors.extend([
            tenant.remove("typo").err(),
            tenant.remove_forever("typo").err(),
            tenant.restore("typo").err(),
            tenant.erase("typo", TIMEOUT).err(),
        ]);
    }
    for error in errors.into_iter().map(Option::unwrap) {
        assert_eq!(error.kind(), ErrorKind::NotFound, "{error}");
        assert!(!error.to_string().contains("rival"), "{error}");
    }
    assert_eq!(host.tenant("new").unwrap().try_beliefs().unwrap().len(), 0);
    assert!(store.existing_space("new").is_err());
}

fn quoting(folder: &std::path::Path) -> Host {
    let mut settings = ConnectionSettings::default();
    settings.quote_episodes = true;
    Host::open(folder, "", &settings).unwrap()
}

#[test]
fn an_erased_person_leaves_no_id_and_no_word_in_any_file() {
    let folder = tempfile::tempdir().unwrap();
    let host = quoting(folder.path());
    let tenant = host.tenant("s").unwrap();
    report(&tenant, "shared", &["ben-1", "zoe-1"], [1.0, 0.0]);
    report(&tenant, "own", &["zoe-2"], [0.0, 1.0]);
    report(&tenant, "removed", &["ben-2", "zoe-3"], [-1.0, 0.0]);
    let removed = tenant.recall_vector(&[-1.0, 0.0], 0.9, 1).unwrap();
    tenant.remove(removed[0].belief.id()).unwrap();
    assert_eq!(tenant.recall_text("words", 10).unwrap().len(), 2);
    assert!(contains(folder.path(), "words of zoe-"));

    let nodes = tenant.erase_episodes(["zoe-1", "zoe-2", "zoe-3"], TIMEOUT);
    assert!(nodes.unwrap()[0].is_done);
    assert!(!contains(folder.path(), "zoe-"));
    report(&tenant, "own", &["zoe-2"], [0.0, 1.0]);
    tenant.restore(removed[0].belief.id()).unwrap();
    assert_eq!(episode_counts(&tenant), [1, 1]);
    host.close();
    assert!(!contains(folder.path(), "zoe-") && contains(folder.path(), "ben-1"));
}

#[test]
fn a_citation_that_arrives_after_an_erasure_of_episodes_is_erased_too() {
    let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let hosts = folders.each_ref().map(|folder| quoting(folder.path()));
    let [a, b] = hosts.each_ref().map(Host::store);
    let [here, away] = hosts.each_ref().map(|host| host.tenant("s").unwrap());
    report(&here, "rain", &["ben-1"], [1.0, 0.0]);
    report(&away, "sun", &["ben-2", "zoe-1"], [0.0, 1.0]);
    here.erase_episodes(["zoe-1"], TIMEOUT).unwrap();

    sync(a, b);
    assert!(contains(folders[0].path(), "zoe-1"));
    for [to, from] in [[b, a], [a, b], [b, a]] {
        sync(to, from);
        to.add_erasures(from.erasures().unwrap()).unwrap();
        finish_erasures(to).unwrap();
    }
    assert!(!folders.iter().any(|folder| contains(folder.path(), "zoe-")));
    assert_eq!(episode_counts(&here), [1, 1]);
}

#[test]
fn an_erasure_reaches_a_quote_that_another_server_has_moved_to_the_trash() {
    let folders = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let hosts = folders.each_ref().map(|folder| quoting(folder.path()));
    let [a, b] = hosts.each_ref().map(Host::store);
    let [here, away] = hosts.each_ref().map(|host| host.tenant("s").unwrap());
    report(&here, "on-a", &["zoe-1"], [1.0, 0.1]);
    report(&away, "on-b", &["ben-1", "zoe-1"], [1.0, 0.2]);
    away.remove(away.beliefs()[0].id()).unwrap();
    here.erase(here.beliefs()[0].id(), TIMEOUT).unwrap();
    assert!(contains(folders[1].path(), "words of zoe-1"));

    for [to, from] in [[b, a], [a, b], [b, a]] {
        sync(to, from);
        to.add_erasures(from.erasures().unwrap()).unwrap();
        finish_erasures(to).unwrap();
    }
    let has_quote = |folder: &tempfile::TempDir| contains(folder.path(), "words of zoe-1");
    assert!(!folders.iter().any(has_quote));
}

#[test]
fn beliefs_and_reports_serialize_as_plain_json() {
    let folder = tempfile::tempdir().unwrap();
    let tenant = quoting(folder.path()).tenant("acme").unwrap();
    assert_eq!(tenant.name(), "acme");
    let rain = Observation::new("rain").episodes(["1"]).confidence(0.5);
    let run = [
        rain.embedding("wet", &[1.0, 0.0])
            .at(SystemTime::UNIX_EPOCH),
        Observation::new(""),
    ];
    let report = tenant.report(run, |_| Some((SystemTime::now(), "a storm".into())));
    let report = report.unwrap();
    let refusal = json!({ "pattern": "", "error": report.refused[0].1.to_string() });
    assert_eq!(
        json!(report),
        json!({ "changed": 1, "refused": [refusal], "before_erasure": 0 })
    );

    let hits = tenant.recall_vector(&[1.0, 0.0], 0.9, 1).unwrap();
    let id = hits[0].belief.id();
    let summary = json!({ "max": 0.5, "mean": 0.5 });
    let belief = json!({
        "id": id, "patterns": [id], "episode_count": 1, "sample": ["1"],
        "confidence": summary, "strength": summary, "label": "wet", "text": "a storm",
        "metadata": null, "embedding": [1.0, 0.0], "last_observed": "1970-01-01T00:00:00Z",
    });
    assert_eq!(
        json!(hits[0]),
        json!({ "belief": belief, "score": hits[0].score })
    );
}
