//! Regression tests for bugs in the first implementation of the core.

use std::collections::BTreeSet;

use consilience_crdt::model::{Change, EPISODES_MAX, EpisodeId, Invalid, Observation, Ratio};
use consilience_crdt::replica::{Applied, Error};

use crate::support::{Link, copy, episodes, observe, pattern, replica, with_past_writers};

#[test]
fn a_removal_leaves_a_concurrent_observation_intact() {
    let mut a = replica(1);
    let mut b = replica(2);
    a.write(&observe("p", &["one"], "rain", &[1.0, 2.0]), 1)
        .unwrap();
    b.pull_from(&mut a).unwrap();

    // The second observation repeats the episode, the label and the embedding of the first.
    b.write(&observe("p", &["one", "two"], "rain", &[1.0, 2.0]), 2)
        .unwrap();
    a.write(&Change::Remove(pattern("p")), 3).unwrap();
    a.pull_from(&mut b).unwrap();
    b.pull_from(&mut a).unwrap();

    for replica in [&a, &b] {
        let survivor = replica.get(&pattern("p")).unwrap().unwrap();
        assert_eq!(survivor.episodes, episodes(&["one", "two"]));
        assert_eq!(survivor.label.unwrap().as_str(), "rain");
        assert_eq!(survivor.embedding, Some(vec![1.0, 2.0]));
        assert!(survivor.confidence.is_some());
    }
    assert_eq!(a.root().unwrap(), b.root().unwrap());
}

#[test]
#[ignore = "slow"]
fn a_merge_succeeds_even_if_its_result_exceeds_the_limits() {
    let ids = |range: std::ops::Range<usize>| -> BTreeSet<EpisodeId> {
        range
            .map(|number| EpisodeId::new(&format!("{number}")).unwrap())
            .collect()
    };

    let mut a = replica(1);
    let mut b = replica(2);
    a.write(&Change::CiteMissing(pattern("p"), ids(0..EPISODES_MAX)), 1)
        .unwrap();
    b.write(
        &Change::CiteMissing(pattern("p"), ids(EPISODES_MAX..2 * EPISODES_MAX)),
        1,
    )
    .unwrap();

    a.truncate(u64::MAX).unwrap();
    b.pull_from(&mut a).unwrap();
    a.pull_from(&mut b).unwrap();
    assert_eq!(a.root().unwrap(), b.root().unwrap());
    assert_eq!(
        a.get(&pattern("p")).unwrap().unwrap().episodes.len(),
        2 * EPISODES_MAX
    );

    // A local write is rejected with a specific error. Retractions and other patterns still work.
    let refused = a.write(
        &Change::CiteMissing(pattern("p"), episodes(&["one more"])),
        2,
    );
    assert!(
        matches!(refused, Err(Error::Invalid(Invalid::Episodes(_)))),
        "{refused:?}"
    );
    a.write(&Change::Retract(pattern("p"), ids(0..1)), 3)
        .unwrap();
    a.write(&observe("q", &["one"], "rain", &[1.0]), 3).unwrap();
    b.pull_from(&mut a).unwrap();
    assert_eq!(a.root().unwrap(), b.root().unwrap());
}

#[test]
#[ignore = "slow"]
fn one_write_after_100_000_writers_costs_a_few_kilobytes() {
    // The second pull has to find the changed row, but the first does not send 1.5 MB of rows.
    let mut a = with_past_writers(1, 100_000);
    let mut b = copy(&a, 2);
    let mut link = Link::default();
    let (_, first) = link.pull(&mut b, &mut a);

    let events = a
        .write(&observe("new", &["e"], "rain", &[1.0; 384]), 1)
        .unwrap();
    let (_, next) = link.pull(&mut b, &mut a);
    println!("first {first:?}, then {next:?}");
    assert_eq!(a.root().unwrap(), b.root().unwrap());
    assert!(first.bytes() <= 100 && next.bytes() <= 10_000);

    // Gossip delivers the event without a version vector.
    let mut c = copy(&b, 3);
    assert_eq!(c.apply(&events[0]).unwrap(), Applied::Known);
}

#[test]
#[ignore = "slow"]
fn an_observation_can_replace_more_than_one_event_holds() {
    let ids: BTreeSet<EpisodeId> = (0..30_000)
        .map(|number| EpisodeId::new(&format!("{number:036}")).unwrap())
        .collect();
    let observation = |confidence: f64| {
        Change::Observe(Observation {
            pattern: pattern("p"),
            episodes: ids.clone(),
            description: None,
            opinion: Some((Ratio::new(confidence).ok(), Ratio::ONE)),
            weight: None,
            at: None,
        })
    };

    let mut replicas = [1, 2, 3, 4, 5].map(replica);
    for replica in &mut replicas {
        replica.write(&observation(0.5), 1).unwrap();
    }
    let [first, others @ ..] = &mut replicas;
    for other in others {
        first.pull_from(other).unwrap();
    }

    let events = first.write(&observation(0.7), 2).unwrap();
    assert!(events.len() > 1, "{}", events.len());
    let [first, second, ..] = &mut replicas;
    second.pull_from(first).unwrap();
    assert_eq!(first.root().unwrap(), second.root().unwrap());
    assert_eq!(second.get(&pattern("p")).unwrap().unwrap().episodes, ids);
}

#[test]
fn a_pattern_lost_on_all_replicas_can_be_abandoned() {
    let mut a = replica(1);
    let mut b = replica(2);
    a.write(&observe("p", &["one"], "rain", &[1.0]), 1).unwrap();
    b.pull_from(&mut a).unwrap();

    let key = a.key(&pattern("p"));
    for replica in [&mut a, &mut b] {
        replica.lose(key).unwrap();
        let error = replica.get(&pattern("p")).unwrap_err().to_string();
        assert!(error.starts_with("pattern \"p\" is damaged"), "{error}");
        assert!(matches!(
            replica.write(&Change::Remove(pattern("p")), 2),
            Err(Error::Lost(_))
        ));
    }

    a.write(&Change::CiteMissing(pattern("p"), episodes(&["two"])), 3)
        .unwrap();
    a.accept_loss().unwrap();
    b.pull_from(&mut a).unwrap();
    b.accept_loss().unwrap();
    b.pull_from(&mut a).unwrap();
    a.pull_from(&mut b).unwrap();
    assert_eq!(a.root().unwrap(), b.root().unwrap());
    assert_eq!(
        b.get(&pattern("p")).unwrap().unwrap().episodes,
        episodes(&["two"])
    );
}
