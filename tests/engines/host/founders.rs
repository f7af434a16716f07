//! An embedding does not outlast the episodes from which it was derived.

use consilience::platform::environment::Limit;
use consilience::{ErrorKind, Observation, Store, Tenant};

use super::deleting::report;
use super::{host, sync};
use crate::support::files::lower;

fn server() -> (Store, Tenant) {
    let store = Store::in_memory().unwrap();
    let tenant = host(&store).tenant("s").unwrap();
    (store, tenant)
}

/// The second coordinate of each stored embedding, in ascending order.
fn slopes(store: &Store) -> Vec<f32> {
    let patterns = store.space("s").unwrap().snapshot().unwrap();
    let embeddings = patterns.values().flat_map(|each| &each.embedding);
    let mut slopes: Vec<_> = embeddings.map(|vector| vector[1]).collect();
    slopes.sort_by(f32::total_cmp);
    slopes
}

fn ids(tenant: &Tenant) -> Vec<String> {
    let beliefs = tenant.try_beliefs().unwrap();
    beliefs.iter().map(|belief| belief.id().into()).collect()
}

#[test]
fn the_first_report_without_deleted_episodes_replaces_the_embedding_of_deleted_founders() {
    let (store, tenant) = server();
    report(&tenant, "ada", &["a1", "a2"], [1.0, 0.0]);
    report(&tenant, "ben", &["b1", "b2"], [1.0, 0.2]);
    let before = ids(&tenant);

    tenant.forget(["a1"]).unwrap();
    assert_eq!(report(&tenant, "ben", &["b1", "b2"], [1.0, 0.2]), 0);
    tenant.forget(["a2"]).unwrap();
    assert_eq!(report(&tenant, "both", &["a2", "b1"], [1.0, 0.1]), 0);
    assert_eq!(slopes(&store), [0.0]);

    assert_eq!(report(&tenant, "ben", &["b1", "b2"], [1.0, 0.2]), 1);
    assert_eq!((slopes(&store), ids(&tenant)), (vec![0.2], before));
    assert_eq!(report(&tenant, "ben", &["b1", "b2"], [1.0, 0.2]), 0);
    report(&tenant, "cem", &["c1"], [1.0, 0.3]);
    assert_eq!(slopes(&store), [0.2]);

    tenant.forget(["b1", "b2"]).unwrap();
    report(&tenant, "cem", &["c1"], [1.0, 0.3]);
    assert_eq!(slopes(&store), [0.3]);
}

#[test]
fn a_replacement_reaches_other_patterns_and_continuations_and_settles_after_a_partition() {
    lower(Limit::Continuation, 2);
    let [(a, here), (b, there)] = [server(), server()];
    let sync_both = || {
        sync(&a, &b);
        sync(&b, &a);
    };
    report(&here, "on-a", &["a1"], [1.0, 0.0]);
    report(&here, "later", &["x1", "x2", "x3", "x4"], [1.0, 0.2]);
    report(&there, "on-b", &["b1"], [1.0, 0.05]);
    report(&there, "later", &["y1"], [1.0, 0.3]);
    sync_both();
    here.forget(["a1", "b1"]).unwrap();
    sync_both();
    let before = ids(&here);
    assert_eq!(slopes(&a), [0.0, 0.0, 0.0, 0.05]);

    let runs: [&dyn Fn() -> usize; 2] = [&|| report(&here, "later", &["x4"], [1.0, 0.2]), &|| {
        report(&there, "later", &["y1"], [1.0, 0.3])
    }];
    for run in runs {
        assert!(run() >= 4);
    }
    for run in runs {
        sync_both();
        run();
    }
    sync_both();
    assert_eq!(runs.map(|run| run()), [0, 0]);
    assert!(slopes(&a).iter().all(|slope| *slope >= 0.2) && slopes(&a) == slopes(&b));
    assert!(ids(&here) == before && ids(&there) == before);
}

#[test]
fn no_replacement_merges_beliefs_or_comes_under_a_tombstone() {
    for is_removed in [false, true] {
        let (store, tenant) = server();
        report(&tenant, "ada", &["a1"], [1.0, 0.0]);
        report(&tenant, "other", &["o1"], [1.0, 0.8]);
        if is_removed {
            let other = tenant.recall_vector(&[1.0, 0.8], 0.99, 1).unwrap();
            tenant.remove(other[0].belief.id()).unwrap();
        }
        report(&tenant, "ben", &["b1"], [1.0, 0.3]);
        tenant.forget(["a1"]).unwrap();

        let before = ids(&tenant);
        assert_eq!(report(&tenant, "ben", &["b1"], [1.0, 0.3]), 0);
        assert_eq!((slopes(&store)[0], ids(&tenant)), (0.0, before));
        assert_eq!(report(&tenant, "ben", &["b1"], [1.0, -0.1]), 1);
    }
}

#[test]
fn a_manual_embedding_outlasts_its_episodes_and_a_restored_one_does_not() {
    let (store, tenant) = server();
    let space = store.space("s").unwrap();
    let manual = Observation::new("manual").episodes(["m1"]);
    space.observe(manual.vector(&[0.0, 1.0])).unwrap();
    report(&tenant, "ada", &["a1"], [1.0, 0.0]);
    report(&tenant, "ben", &["b1"], [1.0, 0.2]);
    let mut backup = Vec::new();
    store.dump(&mut backup).unwrap();
    space.remove_all(ids(&tenant)).unwrap();
    store.restore(&mut &backup[..], None).unwrap();

    tenant.forget(["m1", "a1"]).unwrap();
    report(&tenant, "ben", &["b1"], [1.0, 0.2]);
    assert_eq!(slopes(&store), [0.2, 1.0]);
    tenant.forget(["b1"]).unwrap();
    assert_eq!(slopes(&store), [1.0]);

    report(&tenant, "cem", &["c1"], [0.1, 0.9]);
    report(&tenant, "rain", &["r1"], [-1.0, 0.0]);
    backup.clear();
    store.dump(&mut backup).unwrap();
    space.remove_all(ids(&tenant)).unwrap();
    store.restore(&mut &backup[..], None).unwrap();
    tenant.forget(["r1"]).unwrap();
    assert_eq!(slopes(&store), [1.0]);
}

#[test]
fn a_belief_that_returns_from_the_trash_still_loses_what_deleted_episodes_gave_it() {
    for remove in [Tenant::remove, Tenant::remove_forever] {
        for is_deleted_meanwhile in [false, true] {
            let (store, tenant) = server();
            report(&tenant, "ada", &["a1"], [1.0, 0.0]);
            report(&tenant, "ben", &["b1"], [1.0, 0.2]);
            let before = ids(&tenant);
            for is_last in [false, true] {
                remove(&tenant, &before[0]).unwrap();
                if is_last && is_deleted_meanwhile {
                    tenant.forget(["a1"]).unwrap();
                }
                tenant.restore(&before[0]).unwrap();
            }
            assert_eq!(slopes(&store), [0.0]);

            tenant.forget(["a1"]).unwrap();
            assert_eq!(report(&tenant, "ben", &["b1"], [1.0, 0.2]), 1);
            assert_eq!((slopes(&store), ids(&tenant)), (vec![0.2], before));
            assert_eq!(report(&tenant, "ben", &["b1"], [1.0, 0.2]), 0);
            tenant.forget(["b1"]).unwrap();
            assert_eq!(slopes(&store), [0.0; 0]);
        }
    }
}

#[test]
fn a_belief_whose_episodes_were_all_deleted_does_not_return_from_the_trash() {
    let (store, tenant) = server();
    report(&tenant, "ada", &["a1"], [1.0, 0.0]);
    let id = &ids(&tenant)[0];
    tenant.remove(id).unwrap();
    tenant.forget(["a1"]).unwrap();

    assert_eq!(tenant.restore(id).unwrap_err().kind(), ErrorKind::NotFound);
    assert_eq!(slopes(&store), [0.0; 0]);
}

#[test]
fn what_a_user_has_added_to_a_belief_stays_manual_in_the_trash() {
    let (store, tenant) = server();
    let space = store.space("s").unwrap();
    report(&tenant, "ada", &["a1"], [1.0, 0.0]);
    report(&tenant, "ben", &["b1"], [1.0, 0.2]);
    let id = &ids(&tenant)[0];
    space
        .observe(Observation::new(id).text("Checked."))
        .unwrap();
    tenant.remove(id).unwrap();
    tenant.restore(id).unwrap();

    tenant.forget(["a1"]).unwrap();
    report(&tenant, "ben", &["b1"], [1.0, 0.2]);
    assert_eq!(slopes(&store), [0.2]);
    tenant.forget(["b1"]).unwrap();
    assert_eq!(space.get(id).unwrap().unwrap().text.unwrap(), "Checked.");
}
