//! Resumes the suspended roots of all spaces once an hour: see `replica/digests.rs`.
//!
//! A scrub hashes the stale patterns of a space, one in each step, which also verifies their
//! blocks. It then resumes the root and announces a commit, so that the node pulls the space from
//! every neighbor and the two compare their roots.

use std::time::{Duration, Instant};

use consilience_crdt::model::{Key, SpaceName};
use consilience_crdt::replica::Replica;

use super::WriterThread;
use crate::error::Result;
use crate::writer::shared::Commit;

/// The time between scrubs, during which silent corruption can go unnoticed.
const INTERVAL: Duration = Duration::from_secs(3600);
/// The delay of the first scrub if an earlier process has left stale digests. Without it, nodes
/// that restart often would never compare their roots.
const INHERITED_DELAY: Duration = Duration::from_secs(60);
/// A scrub pauses for this multiple of the time that a step took. A neighbor hashes a whole space
/// when it receives the root, so the pauses also keep it from getting many roots at once.
const PAUSE_FACTOR: u32 = 10;

/// The schedule and progress of the periodic scrub.
pub struct Scrub {
    next_step: Instant,
    /// The spaces that the current scrub has yet to resume, with the patterns to hash first.
    remaining: Vec<(SpaceName, Vec<Key>)>,
}

impl Scrub {
    pub fn new(writer: &WriterThread) -> Self {
        let delay = if writer.replicas.values().any(Replica::is_root_suspended) {
            INHERITED_DELAY
        } else {
            INTERVAL
        };
        Self {
            next_step: Instant::now() + delay,
            remaining: Vec::new(),
        }
    }

    /// Time until the next step is due.
    pub fn time_left(&self) -> Duration {
        self.next_step.saturating_duration_since(Instant::now())
    }
}

impl WriterThread {
    /// Runs and commits one step of the scrub if it is due.
    pub(super) fn continue_scrub(&mut self, scrub: &mut Scrub) {
        let start = Instant::now();
        if start < scrub.next_step {
            return;
        }

        if scrub.remaining.is_empty() {
            for (name, replica) in &self.replicas {
                if replica.is_root_suspended() {
                    let space = (name.clone(), replica.stale_keys());
                    scrub.remaining.push(space);
                }
            }
        }

        match self.step_scrub(scrub).and_then(|()| self.commit()) {
            Ok(()) => self.notify(Vec::new(), &Ok(())),
            Err(error) => {
                tracing::warn!(%error, "cannot hash a large pattern");
                self.recover();
            }
        }

        // A step that has rebuilt the index can take very long.
        let mut pause = INTERVAL;
        if !scrub.remaining.is_empty() {
            pause = pause.min(PAUSE_FACTOR * start.elapsed());
        }
        scrub.next_step = Instant::now() + pause;
    }

    fn step_scrub(&mut self, scrub: &mut Scrub) -> Result<()> {
        let Some((space, mut keys)) = scrub.remaining.pop() else {
            return Ok(());
        };
        // The space may have been dropped.
        let Some(replica) = self.replicas.get_mut(&space) else {
            return Ok(());
        };
        self.touched_spaces.insert(space.clone());

        if let Some(key) = keys.pop() {
            scrub.remaining.push((space, keys));
            replica.digest(&key)?;
        } else {
            replica.resume_root();
            let events = Vec::new();
            self.pending_commits.push(Commit { space, events });
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, mpsc};

    use consilience_crdt::model::{Change, EpisodeId, PatternId};

    use super::*;
    use crate::concurrency::lock;
    use crate::storage::{MemoryIndex, TemporaryFiles};
    use crate::writer::{Identity, IndexSource};

    #[test]
    fn a_scrub_hashes_stale_patterns_and_announces_the_resumed_root() {
        let files = Arc::new(TemporaryFiles::default());
        let index = IndexSource::Open(Arc::new(MemoryIndex::default()));
        let mut writer = WriterThread::open(files, index, Identity::new().unwrap(), 0).unwrap();
        writer.open_trees().unwrap();
        let [large, small] = ["large", "small"].map(|name| SpaceName::new(name).unwrap());
        for (space, episodes) in [(&large, 50), (&small, 2)] {
            writer.create_space(space).unwrap();
            for number in 0..episodes {
                let episode = EpisodeId::new(&number.to_string()).unwrap();
                let change = Change::CiteMissing(PatternId::new("p").unwrap(), [episode].into());
                writer.replica(space).unwrap().write(&change, 1).unwrap();
            }
        }
        let committed = writer.commit();
        writer.notify(Vec::new(), &committed);
        let (sender, announced) = mpsc::channel();
        let listener = move |commit: &Commit| sender.send(commit.space.clone()).unwrap();
        lock(&writer.shared.listeners).push(Box::new(listener));

        let mut scrub = Scrub::new(&writer);
        assert!(scrub.time_left() <= INHERITED_DELAY);
        for is_hashed in [false, true] {
            assert!(writer.replicas[&large].is_root_suspended());
            assert_eq!(writer.replicas[&large].known_root().is_some(), is_hashed);
            scrub.next_step = Instant::now();
            writer.continue_scrub(&mut scrub);
        }
        assert!(!writer.replicas[&large].is_root_suspended());
        assert_eq!(announced.try_iter().collect::<Vec<_>>(), [large]);
        assert!(scrub.time_left() > INTERVAL / 2);
    }
}
