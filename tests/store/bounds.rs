//! The bounds on the size of the log, checked with the real writer thread on a disk with small
//! files.

mod disk;
mod whole_store;

use std::ops::Range;
use std::thread::sleep;
use std::time::{Duration, Instant};

use consilience::ErrorReason;
use consilience::writer::{SpaceReplica, Writer};
use consilience_crdt::model::{
    Change, Digest, EpisodeId, NewDescription, SpaceName, Text, Versions, without_opinion,
};
use consilience_crdt::replica::{Client, Memory, Next, Replica, Request, Response, Server};
use consilience_sim::Random;

use self::disk::{FILE, SmallDisk};
use crate::support::{self, ask, pattern, seeds};

const SPACES: [&str; 3] = ["a", "b", "c"];

fn space(number: usize) -> SpaceName {
    SpaceName::new(SPACES[number]).unwrap()
}

/// A store with all of [`SPACES`].
struct Node {
    disk: SmallDisk,
    writer: Writer,
}

impl Node {
    fn open(disk: SmallDisk) -> Self {
        let writer = disk.open();
        for number in 0..SPACES.len() {
            writer.create_space(&space(number)).unwrap();
        }
        Self { disk, writer }
    }

    fn write(&self, number: usize, changes: impl IntoIterator<Item = Change>) {
        let changes: Vec<_> = changes.into_iter().map(|change| (change, 1)).collect();
        self.writer.write(&space(number), changes).unwrap();
    }

    /// The Merkle root and the version vector of each space. Fails if any text is unreadable.
    fn state(&self) -> Vec<(Digest, Versions)> {
        let read = |replica: &mut SpaceReplica| {
            replica.merge_all()?;
            for key in replica.keys() {
                let state = replica.state(&key)?.unwrap();
                assert_eq!(state.contents.len(), state.entries.contents().len());
            }
            Ok((replica.root().unwrap(), replica.versions().clone()))
        };
        let read = |number| self.writer.run(&space(number), read).unwrap();
        (0..SPACES.len()).map(read).collect()
    }

    fn copy(&self) -> SmallDisk {
        let disk = self.disk.clone();
        self.writer
            .run(&space(0), move |_| Ok(disk.copy()))
            .unwrap()
    }

    /// The size of the log after `compact`, measured on a copy.
    fn compacted_size(&self) -> u64 {
        let copy = Self::open(self.copy());
        copy.writer.compact().unwrap();
        copy.disk.size()
    }

    /// Asserts that the log alone restores the store.
    fn assert_log_is_whole(&self) {
        assert_eq!(
            Self::open(self.copy().without_index()).state(),
            self.state()
        );
    }

    /// Waits until the log has shrunk to `size`, without any call to the store.
    fn shrinks_to(&self, size: u64) {
        let start = Instant::now();
        while self.disk.size() > size {
            // The timeout only catches a hang.
            let is_late = start.elapsed() > Duration::from_secs(60);
            assert!(
                !is_late,
                "the log keeps {} bytes, not {size}",
                self.disk.size()
            );
            sleep(Duration::from_millis(1));
        }
    }
}

/// The bound for a store with this compacted size. Four files are 32 MB in a real store.
fn bound(compacted: u64) -> u64 {
    compacted * 7 / 2 + 4 * FILE
}

fn text(number: usize, version: usize, length: usize) -> Change {
    let description = NewDescription {
        text: Some(Text::new(&format!("{version:0length$}")).unwrap()),
        ..NewDescription::default()
    };
    without_opinion(pattern(&format!("p{number}")), [].into(), Some(description))
}

fn texts(numbers: Range<usize>, version: usize, length: usize) -> impl Iterator<Item = Change> {
    numbers.map(move |number| text(number, version, length))
}

/// Gives each pattern a long embedding, which later writes of texts leave in place.
fn embeddings(numbers: Range<usize>) -> impl Iterator<Item = Change> {
    numbers.map(|number| support::observe(&format!("p{number}"), &["e"], "label", &[0.5; 500]))
}

fn removals(numbers: Range<usize>) -> impl Iterator<Item = Change> {
    numbers.map(|number| Change::Remove(pattern(&format!("p{number}"))))
}

/// A store with cold data in its oldest files, and nearly enough garbage for a pass to start.
fn nearly_due() -> Node {
    let node = Node::open(SmallDisk::default());
    for first in (0..200).step_by(4) {
        node.write(first % 3, embeddings(first..first + 4));
    }
    let live = node.compacted_size();
    for version in (0..).take_while(|_| node.disk.size() < live * 19 / 10) {
        node.write(0, texts(1000..1004, version, 1000));
    }
    assert_eq!(node.disk.start(), 0);
    node
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn the_log_stays_within_its_bound_in_random_histories() {
    for seed in seeds(2, 40) {
        let mut random = Random::new(seed);
        let mut node = Node::open(SmallDisk::default());
        let mut peer = support::replica_of(SPACES[0], 2);
        let mut compacted = 0;

        for step in 0..30 {
            let number = random.below(SPACES.len());
            let first = random.below(60);
            let numbers = first..first + 1 + random.below(20);
            node.disk.state().peak = 0;
            let mut largest = compacted;
            match random.below(10) {
                0 | 1 => node.write(number, embeddings(numbers)),
                2..=4 => {
                    let length = 1 + random.below(600);
                    for version in 0..20 {
                        node.write(number, texts(numbers.clone(), 100 * step + version, length));
                    }
                }
                5 => node.write(number, removals(first..first + 40)),
                6 => {
                    let episode = |index| EpisodeId::new(&format!("{step}-{index:040}")).unwrap();
                    for index in 0..50 {
                        let cite = Change::CiteMissing(pattern("large"), [episode(index)].into());
                        node.write(number, [cite]);
                    }
                }
                7 => {
                    for change in texts(numbers, step, 100) {
                        peer.write(&change, 1).unwrap();
                    }
                    peer.truncate(u64::MAX).unwrap();
                    let mut copy = support::resume(&peer, 7);
                    let pull = move |replica: &mut SpaceReplica| replica.pull_from(&mut copy);
                    node.writer.run(&space(0), pull).unwrap();
                }
                _ => {
                    // Cut the power in the middle of a pass.
                    let expected = node.state();
                    node.disk.state().changes_until_image = Some(random.below(20));
                    node.writer.compact().unwrap();
                    let image = node.disk.state().image.take();
                    node.disk.state().changes_until_image = None;
                    if let Some(image) = image {
                        node = Node::open(image.after_power_cut(random.below(100)));
                    }
                    assert_eq!(node.state(), expected);
                }
            }

            // A step that lowers the size may peak at the bound of the size before it.
            compacted = node.compacted_size();
            largest = largest.max(compacted);
            let peak = node.disk.state().peak;
            assert!(peak <= bound(largest), "{peak} bytes for {largest}");
            node.shrinks_to(2 * compacted + 3 * FILE);
            node.assert_log_is_whole();
        }
    }
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn batches_that_touch_every_pattern_copy_it_once_per_pass() {
    const BATCHES: usize = 60;
    let node = Node::open(SmallDisk::default());
    node.write(0, embeddings(0..100));
    let before = node.disk.state().written;
    node.write(0, texts(0..100, 0, 100));
    let batch = node.disk.state().written - before;

    for version in 1..BATCHES {
        node.write(0, texts(0..100, version, 100));
    }
    let (peak, written) = {
        let state = node.disk.state();
        (state.peak, state.written - before)
    };
    assert!(peak <= bound(node.compacted_size()), "{peak}");
    assert!(
        written < 3 * BATCHES as u64 * batch,
        "{written} for {batch}"
    );
    node.assert_log_is_whole();
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_pass_keeps_pace_with_writes_that_leave_it_no_idle_time() {
    let node = nearly_due();
    let (sender, results) = std::sync::mpsc::channel();
    for version in 0..600 {
        let changes: Vec<_> = texts(1000..1004, version, 1000)
            .map(|text| (text, 1))
            .collect();
        let sender = sender.clone();
        let done = move |result| sender.send(result).unwrap();
        node.writer
            .try_write(space(0), changes.into(), done)
            .unwrap();
    }
    drop(sender);
    assert!(results.iter().all(|result| result.is_ok()));

    let peak = node.disk.state().peak;
    assert!(peak <= bound(node.compacted_size()), "{peak}");
}

#[test]
fn removals_free_their_space_without_further_writes() {
    let node = Node::open(SmallDisk::default());
    node.write(0, embeddings(0..300));
    node.write(0, removals(3..300));
    node.shrinks_to(bound(node.compacted_size()));
    node.assert_log_is_whole();
}

#[test]
fn a_few_large_patterns_among_many_small_ones_cause_no_needless_pass() {
    let node = Node::open(SmallDisk::default());
    node.write(0, texts(0..3000, 0, 1));
    for number in 3000..3020 {
        node.write(0, [text(number, 0, 60_000)]);
    }
    drop(node.writer);
    assert_eq!(node.disk.start(), 0);

    drop(Node::open(node.disk.clone()));
    assert_eq!(node.disk.start(), 0);
}

#[test]
fn a_peer_that_is_slightly_behind_can_still_pull_after_a_pass() {
    let node = Node::open(SmallDisk::default());
    for first in (0..100).step_by(4) {
        node.write(0, embeddings(first..first + 4));
    }
    // This fills a file. The next writes begin a new one, and the removals make a pass due.
    node.write(2, [text(0, 0, 20_000)]);
    node.write(1, texts(0..5, 0, 100));
    node.write(0, removals(0..100));
    node.shrinks_to(4 * FILE);

    let events = |replica: &mut SpaceReplica| replica.events_since(&Versions::new());
    assert!(node.writer.run(&space(1), events).unwrap().is_some());
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn a_pass_frees_a_disk_that_has_no_room_for_a_full_copy() {
    let node = nearly_due();
    let live = node.compacted_size();
    let capacity = 2 * live + 6 * FILE;
    node.disk.state().capacity = Some(capacity);

    for version in 0..500 {
        node.write(0, texts(1000..1001, version, 1000));
        node.shrinks_to(capacity - 2 * FILE);
    }
    assert!(node.disk.start() > live);
    node.assert_log_is_whole();
}

#[test]
fn a_rewrite_that_lacks_room_writes_nothing() {
    let node = nearly_due();
    let live = node.compacted_size();
    let (mut refused, mut compacted) = (false, false);
    for percent in (80..=120).step_by(4) {
        let copy = Node::open(node.copy());
        let size = copy.disk.size();
        copy.disk.state().capacity = Some(size + live * percent / 100);
        match copy.writer.compact() {
            Ok(()) => compacted = true,
            Err(error) => {
                refused = true;
                assert_eq!(error.reason(), Some(ErrorReason::DiskFull));
                assert_eq!(copy.disk.size(), size, "{percent}% free");
            }
        }
    }
    assert!(refused && compacted);
}

#[test]
#[ignore = "slow, but part of .ci/run"]
fn repeated_crashes_leave_at_most_one_extra_copy() {
    let node = nearly_due();
    let (live, size, expected) = (node.compacted_size(), node.disk.size(), node.state());

    let mut disk = node.copy();
    for crashes in 0.. {
        assert!(crashes < 100, "the pass makes no progress");
        disk.state().changes_until_image = Some(30);
        let node = Node::open(disk.clone());
        node.writer.compact().unwrap();
        let image = disk.state().image.take().unwrap();
        assert!(image.size() < size + live * 11 / 10, "{}", image.size());

        disk = image.after_power_cut(usize::MAX);
        if disk.start() > 0 {
            break;
        }
    }

    let node = Node::open(disk);
    node.shrinks_to(live * 11 / 10);
    assert_eq!(node.state(), expected);
    node.assert_log_is_whole();
}

#[test]
fn a_pass_resumes_by_itself_after_an_error() {
    let node = nearly_due();
    let (live, expected) = (node.compacted_size(), node.state());
    let before = node.disk.state().written;

    node.disk.state().writes_until_error = Some(100);
    node.writer.compact().unwrap_err();
    // The background fails once too.
    node.disk.state().writes_until_error = Some(10);
    node.shrinks_to(live * 11 / 10);
    assert!(node.disk.state().written - before < live * 11 / 10);
    assert_eq!(node.state(), expected);
    node.assert_log_is_whole();
}

/// Runs a catch-up from `peer` until it is about to finish. Returns how many bytes of states it
/// has received.
fn fetch(node: &Node, number: usize, peer: &Replica<Memory>) -> usize {
    let mut peer = support::resume(peer, 7);
    let fetch = move |replica: &mut SpaceReplica| {
        let (mut client, mut server) = (Client::default(), Server::default());
        let mut next = client.pull(replica)?;
        let mut bytes = 0;
        while !matches!(&next, Next::Send(requests) if matches!(requests.last(), Some(Request::Finish { .. })))
        {
            let response = ask(&mut server, &mut peer, next);
            if let Response::States(states) = &response {
                bytes += states.len();
            }
            next = client.receive(replica, response)?;
        }
        Ok(bytes)
    };
    node.writer.run(&space(number), fetch).unwrap()
}

#[test]
fn an_erasure_keeps_what_other_spaces_have_fetched() {
    let peers = SPACES.map(|name| {
        let mut peer = support::replica_of(name, 2);
        for change in embeddings(0..50) {
            peer.write(&change, 1).unwrap();
        }
        peer.truncate(u64::MAX).unwrap();
        peer
    });
    let node = Node::open(SmallDisk::default());
    let fetch_both = |node: &Node| [0, 1].map(|number| fetch(node, number, &peers[number]));
    let [erased, other] = fetch_both(&node);
    assert!(erased > 0 && other > 0);

    let is_erased = |name: &SpaceName| *name == space(0);
    node.writer.compact_for_erasure(is_erased).unwrap();
    for node in [&Node::open(node.copy().without_index()), &node] {
        assert_eq!(fetch_both(node), [erased, 0]);

        let mut peer = support::resume(&peers[1], 7);
        let pull = move |replica: &mut SpaceReplica| replica.pull_from(&mut peer);
        node.writer.run(&space(1), pull).unwrap();
        assert_eq!(node.state()[1].0, peers[1].root().unwrap());
    }
}

#[test]
fn the_log_keeps_its_bound_during_a_slow_catch_up() {
    let node = Node::open(SmallDisk::default());
    let mut peer = support::replica_of(SPACES[0], 2);
    for round in 0..40 {
        for change in embeddings(round..round + 1) {
            peer.write(&change, 1).unwrap();
        }
        peer.truncate(u64::MAX).unwrap();
        // Only the new pattern is fetched, because compaction has kept the others.
        assert!(fetch(&node, 0, &peer) < 3000);
        for version in 0..20 {
            node.write(1, [text(0, 100 * round + version, 1000)]);
        }
    }

    // The fetched states count as live, and only an erasure in no space keeps them all.
    let copy = Node::open(node.copy());
    copy.writer.compact_for_erasure(|_| false).unwrap();
    let peak = node.disk.state().peak;
    assert!(peak <= bound(copy.disk.size()), "{peak}");
    let root = peer.root().unwrap();
    let pull = move |replica: &mut SpaceReplica| replica.pull_from(&mut peer);
    node.writer.run(&space(0), pull).unwrap();
    assert_eq!(node.state()[0].0, root);
    node.assert_log_is_whole();
}
