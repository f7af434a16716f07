//! Tests the writer thread with full disks and crashes.

use std::time::{Duration, Instant};

use consilience::storage::{MemoryIndex, TemporaryFiles};
use consilience::writer::{SpaceReplica, Writer};
use consilience::{ErrorKind, ErrorReason};
use consilience_crdt::model::{self, EpisodeId, PatternId, SpaceName};
use consilience_crdt::replica::Storage;
use consilience_sim::{CrashingIndex, Random};

use crate::support::{self, random_change, seeds};

/// A full disk fails only writes, and they succeed again once space is freed.
#[test]
fn a_full_disk_only_refuses_writes() {
    let files = TemporaryFiles::default();
    let writer = support::writer(files.clone(), MemoryIndex::default());
    let name = SpaceName::new("s").unwrap();
    writer.create_space(&name).unwrap();
    let cite = |number: u32| {
        let episodes = [EpisodeId::new(&number.to_string()).unwrap()].into();
        let change = model::Change::CiteMissing(PatternId::new("p").unwrap(), episodes);
        writer.write(&name, vec![(change, 1)])
    };
    let episodes = || {
        let pattern = writer.run(&name, |replica| replica.get(&PatternId::new("p").unwrap()));
        pattern.unwrap().map_or(0, |pattern| pattern.episodes.len())
    };

    assert!((0..10).all(|number| cite(number).is_ok()));
    for free in [0, 10, 100] {
        files.set_free(Some(free));
        let errors: Vec<_> = (10..20).filter_map(|number| cite(number).err()).collect();
        assert!(!errors.is_empty() && errors.iter().all(|e| e.kind() == ErrorKind::Storage));
        let disk_full = Some(ErrorReason::DiskFull);
        assert!(errors.iter().all(|error| error.reason() == disk_full));
        assert_eq!(writer.rewrite().unwrap_err().reason(), disk_full);
        assert!(writer.write_failure().is_some());
        assert!(
            writer
                .rewrite()
                .unwrap_err()
                .to_string()
                .contains("this needs about")
        );
        // Peers are still served.
        let mut peer = support::replica(9);
        let pull = move |replica: &mut SpaceReplica| peer.pull_from(replica).map(|_| peer.len());
        assert_eq!(writer.run(&name, pull).unwrap(), 1);
        files.set_free(None);
        cite(100).unwrap();
    }

    assert!((0..20).all(|number| cite(number).is_ok()));
    assert_eq!(writer.write_failure(), None);
    assert_eq!(episodes(), 21);
}

/// Several spaces share one log. After a crash, each space has all committed changes, regardless of
/// how much of the index survives.
#[test]
fn all_spaces_survive_crashes() {
    let names = ["a", "b", "c"].map(|name| SpaceName::new(name).unwrap());
    for seed in seeds(5, 50) {
        let mut random = Random::new(seed);
        let files = TemporaryFiles::default();
        let mut index = CrashingIndex::default();
        let open = |index: &CrashingIndex| support::writer(files.clone(), index.clone());
        let mut peer = support::replica(1_000 + seed);
        let mut writer = open(&index);
        for name in &names {
            writer.create_space(name).unwrap();
        }

        for step in 0..60 {
            let name = &names[random.below(3)];
            match random.below(10) {
                0..=5 => {
                    let change = random_change(&mut random);
                    // A change may retract all episodes of a pattern, which removes it.
                    writer.write(name, vec![(change, step)]).unwrap();
                }
                6 => {
                    peer.write(&random_change(&mut random), step).unwrap();
                    let mut copy = support::copy(&peer, 7);
                    if random.percent(50) {
                        let end = copy.storage().log_end();
                        copy.truncate(end).unwrap();
                    }
                    let pull =
                        move |replica: &mut SpaceReplica| replica.pull_from(&mut copy).map(drop);
                    writer.run(name, pull).unwrap();
                }
                7 => writer.rewrite().unwrap(),
                _ => {
                    let state = |writer: &Writer| {
                        names.clone().map(|name| {
                            let read = |replica: &mut SpaceReplica| {
                                // The merge of a catch-up may still be pending.
                                replica.merge_all()?;
                                Ok((replica.root().unwrap(), replica.versions().clone()))
                            };
                            writer.run(&name, read).unwrap()
                        })
                    };

                    let before = state(&writer);
                    drop(writer);
                    index = match random.below(4) {
                        0 => CrashingIndex::default(),
                        _ => index.after_crash(random.below(60)),
                    };
                    // The second process crashes while opening the store, or right after.
                    writer = open(&index);
                    assert_eq!(state(&writer), before, "seed {seed}, step {step}");

                    drop(writer);
                    index = index.after_crash(random.below(60));
                    writer = open(&index);
                    assert_eq!(
                        state(&writer),
                        before,
                        "seed {seed}, step {step}, second crash"
                    );
                }
            }
        }
    }
}

/// A store that has rejected batches ends up like one that never saw them.
#[test]
fn a_rejected_batch_leaves_no_trace() {
    seeds(1, 1).for_each(reject_batches);
}

fn reject_batches(seed: u64) {
    let name = SpaceName::new("s").unwrap();
    let files = TemporaryFiles::default();
    let writer = support::writer(files.clone(), MemoryIndex::default());
    writer.create_space(&name).unwrap();
    let cite = |id: &str, episodes: std::ops::Range<usize>| {
        let episodes = episodes.map(|number| EpisodeId::new(&number.to_string()).unwrap());
        model::Change::CiteMissing(PatternId::new(id).unwrap(), episodes.collect())
    };
    let state = |writer: &Writer| {
        let read = |replica: &mut SpaceReplica| {
            let states: Result<Vec<_>, _> = replica.keys().map(|key| replica.state(&key)).collect();
            Ok((replica.root().unwrap(), replica.versions().clone(), states?))
        };
        writer.run(&name, read).unwrap()
    };
    let too_large = cite("too large", 0..model::EPISODES_MAX + 1);

    let mut random = Random::new(seed);
    for round in 0..8 {
        let mut changes: Vec<_> = (0..5).map(|_| random_change(&mut random)).collect();
        // This pattern is large, and changed in place.
        changes.push(cite("large", 200 * round..200 * (round + 1)));
        let changes: Vec<_> = changes.into_iter().map(|change| (change, 1)).collect();

        let before = state(&writer);
        let rejected = [changes.clone(), vec![(too_large.clone(), 1)]].concat();
        writer.write(&name, rejected).unwrap_err();
        assert_eq!(state(&writer), before);
        writer.write(&name, changes).unwrap();
    }

    assert_eq!(writer.check_index().unwrap().mismatches, 0);
    let expected = state(&writer);
    writer.compact().unwrap();
    drop(writer);
    assert_eq!(
        state(&support::writer(files, MemoryIndex::default())),
        expected
    );
}

/// Such a commit tells the network to offer the event to other peers, even if its author is gone.
#[test]
fn received_events_produce_a_commit_notification_without_events() {
    let [from, to] =
        [(); 2].map(|()| support::writer(TemporaryFiles::default(), MemoryIndex::default()));
    let space = SpaceName::new("s").unwrap();
    for writer in [&from, &to] {
        writer.create_space(&space).unwrap();
    }

    let cite = model::Change::CiteMissing(PatternId::new("p").unwrap(), support::episodes(&["e"]));
    from.write(&space, vec![(cite, 0)]).unwrap();
    let events = from
        .run(&space, |replica| {
            replica.events_since(&model::Versions::new())
        })
        .unwrap();

    let (sender, commits) = std::sync::mpsc::channel();
    to.on_commit(move |commit| sender.send(commit.clone()).unwrap_or_default());
    to.run(&space, move |replica| replica.apply_all(&events.unwrap()))
        .unwrap();
    let commit = commits.recv_timeout(Duration::from_secs(60)).unwrap();
    assert!(commit.space == space && commit.events.is_empty());
}

/// `serve` polls `commits` once a second, and exits with an error if it fails.
#[test]
fn a_store_reports_that_its_writer_thread_has_exited() {
    let writer = support::writer(TemporaryFiles::default(), MemoryIndex::default());
    let space = SpaceName::new("s").unwrap();
    writer.create_space(&space).unwrap();
    assert!(writer.commits().is_ok());

    let ended = writer.run(&space, |_| -> Result<(), _> { panic!("deliberate panic") });
    assert_eq!(ended.unwrap_err().kind(), ErrorKind::Closed);
    let deadline = Instant::now() + Duration::from_secs(60);
    while writer.commits().is_ok() {
        assert!(
            Instant::now() < deadline,
            "the exit of the writer thread was not reported"
        );
    }
}
