//! The steps that write, load and restore backups.

use std::collections::BTreeSet;
use std::io::{self, Write};

use consilience::{Error, Loaded, Space, Store, Versions};

use super::{Cluster, choose};
use crate::whole_store::checks::dump;
use crate::whole_store::oracle::{
    Promise, Promises, REMOVALS, Subject, id_of, number_of, words_of,
};
use crate::whole_store::plan::{Action, TENANTS};

type Result = std::result::Result<(), Error>;

/// An output that performs the next steps of the history while it takes a line.
struct SlowUpload<'a> {
    cluster: &'a mut Cluster,
    steps_per_line: usize,
    bytes: Vec<u8>,
}

impl Write for SlowUpload<'_> {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        for _ in 0..self.steps_per_line {
            self.cluster.perform_next();
        }
        self.bytes.write(line)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Cluster {
    /// The backup must succeed, and hold what was acknowledged before it and not deleted since.
    pub(super) fn dump_slowly(&mut self, node: usize, pace: usize) {
        let store = Store::options()
            .attached()
            .open(&self.nodes[node].directory)
            .unwrap();
        let before = self.promises[node].clone();
        let first_step = self.performed.len();
        let mut upload = SlowUpload {
            cluster: self,
            steps_per_line: 1 + pace,
            bytes: Vec::new(),
        };
        let result = store.dump(&mut upload);
        let backup = upload.bytes;

        let is_gone = |tenant: usize| {
            self.performed[first_step..].iter().any(|step| match *step {
                (at, of, Action::DropTenant) => (at, of) == (node, tenant),
                (
                    at,
                    _,
                    Action::LoseStore | Action::LoseLogFile(_) | Action::LoseLogFileAndIndex(_),
                ) => at == node,
                // After the loss of a log file, the index may be all that is left.
                (at, _, Action::LoseIndex) => at == node && self.has_damage,
                _ => false,
            })
        };
        let mut remaining = (0..TENANTS.len()).filter(|tenant| !is_gone(*tenant));
        if let Err(error) = result {
            let is_of_remaining =
                remaining.any(|tenant| error.to_string().contains(TENANTS[tenant]));
            let is_explained = self.explains((node, 0, Action::Dump), &error);
            assert!(
                is_explained || !is_of_remaining,
                "a slow dump fails: {error}"
            );
            assert!(
                Store::from_dump(&mut backup.as_slice()).is_err(),
                "a failed dump loads"
            );
            return;
        }

        let promises: Promises = remaining
            .flat_map(|tenant| self.oracle.replicated(&before, tenant))
            .collect();
        let cited = episodes_in(&backup);
        for (promise, episode) in &promises {
            let is_missing = *promise == Promise::Kept && !cited.contains(episode);
            assert!(!is_missing, "episode {episode} is not in a slow dump");
        }
        if !backup.is_empty() {
            self.backups.push((backup, promises));
        }
    }

    pub(super) fn dump(&mut self, node: usize) -> Result {
        let backup = dump(self.nodes[node].store())?;
        if !backup.is_empty() {
            self.backups.push((backup, self.promises[node].clone()));
        }
        Ok(())
    }

    pub(super) fn load(&mut self, node: usize, choice: usize) -> Result {
        if let Some((backup, mut promises)) = choose(&self.backups, choice) {
            let store = self.nodes[node].store();
            let loaded = store.load(&mut backup.as_slice(), None)?;
            self.remove_skipped(&mut promises, &loaded);
            if self.is_sound(node) {
                self.receive(node, &promises);
            }
        }
        Ok(())
    }

    /// Removes the promises about what a load or a restore says that it has skipped. It may skip
    /// only what an earlier step has erased or removed forever.
    fn remove_skipped(&self, promises: &mut Promises, loaded: &[Loaded]) {
        for (tenant, name) in TENANTS.into_iter().enumerate() {
            let Some(loaded) = loaded.iter().find(|loaded| loaded.space == name) else {
                continue;
            };
            let was_done = |action| {
                self.performed
                    .iter()
                    .any(|step| (step.1, step.2) == (tenant, action))
            };
            assert!(!loaded.is_erased_space || was_done(Action::EraseTenant));
            let is_skipped = |subject| match subject {
                _ if loaded.is_erased_space => true,
                _ if loaded.erased == 0 => false,
                _ if was_done(Action::EraseTenant) => true,
                Subject::Note(topic) => was_done(Action::EraseNote(topic)),
                Subject::Topic(topic) | Subject::Removal(topic) => {
                    was_done(Action::EraseBelief(topic)) || was_done(Action::RemoveForever(topic))
                }
            };
            promises.retain(|(_, episode)| {
                let episode = self.oracle.episodes[*episode];
                episode.tenant != tenant || !is_skipped(episode.subject)
            });
        }
    }

    /// Restores `only` one tenant, or all. That writes what was removed since the backup again, but
    /// nothing that was deleted before it, no forgotten episode, and nothing that the node knows to
    /// be erased. In a tenant without events, it is a load.
    pub(super) fn restore(&mut self, node: usize, only: Option<usize>, choice: usize) -> Result {
        let Some((backup, mut promises)) = choose(&self.backups, choice) else {
            return Ok(());
        };
        let text = String::from_utf8_lossy(&backup);
        if only.is_some()
            && !TENANTS
                .iter()
                .all(|name| text.contains(&format!("\"space\":\"{name}\"")))
        {
            return Ok(());
        }

        let store = self.nodes[node].store();
        let is_new = TENANTS.map(|name| match store.existing_space(name) {
            Ok(space) => has_no_events(&space),
            Err(_) => true,
        });
        let mut revived = BTreeSet::new();
        let is_restored = |tenant: usize| only.is_none_or(|only| only == tenant);
        for (number, episode) in self.oracle.episodes.clone().into_iter().enumerate() {
            let is_named = text.contains(&id_of(number)) || text.contains(&words_of(number));
            if !is_named || !is_restored(episode.tenant) {
                continue;
            }
            self.oracle.disturb(episode.tenant, episode.subject);
            self.oracle.leave_traces(&[number]);
            let knows_erasure = self.promises[node].contains(&(Promise::Erased, number));
            if knows_erasure || is_new[episode.tenant] {
                continue;
            }
            // For an erasure that the node has not seen, this is a concurrent manual write.
            self.oracle
                .waive(&[Promise::Erased, Promise::ErasureRequested], &[number]);

            let binding = self.oracle.binding(&promises, episode.tenant);
            let hiding = [Promise::Removed, Promise::Suppressed, Promise::Excluded];
            if !hiding
                .iter()
                .any(|promise| binding.contains(&(*promise, number)))
            {
                self.oracle.waive(&REMOVALS, &[number]);
                if let Subject::Topic(topic) = episode.subject {
                    revived.insert((episode.tenant, topic));
                }
            }
        }
        for &(tenant, topic) in &revived {
            self.begin_revival(tenant, topic);
        }

        let store = self.nodes[node].store();
        let loaded = match store.restore(&mut backup.as_slice(), only.map(|tenant| TENANTS[tenant]))
        {
            Err(error) if error.to_string().contains("load the backup first") => Vec::new(),
            loaded => loaded?,
        };
        if loaded.is_empty() {
            promises.clear();
        }
        self.remove_skipped(&mut promises, &loaded);
        for (tenant, topic) in revived {
            self.end_revival(node, tenant, topic)?;
        }
        promises.retain(|(promise, episode)| {
            *promise == Promise::Kept && is_restored(self.oracle.episodes[*episode].tenant)
        });
        if self.is_sound(node) {
            self.receive(node, &promises);
        }
        Ok(())
    }
}

fn has_no_events(space: &Space) -> bool {
    let is_empty = |space: &Space| space.replication().versions() == Ok(Versions::default());
    let tombstones = space.replication().tombstones();
    is_empty(space) && matches!(tombstones, Ok(tombstones) if tombstones.iter().all(is_empty))
}

fn episodes_in(mut backup: &[u8]) -> BTreeSet<usize> {
    let mut episodes = BTreeSet::new();
    if !backup.is_empty() {
        let store = Store::from_dump(&mut backup).unwrap();
        for tenant in TENANTS {
            for pattern in &store.space(tenant).unwrap() {
                episodes.extend(
                    pattern
                        .unwrap()
                        .episodes
                        .iter()
                        .map(|id| number_of(id.as_str())),
                );
            }
        }
    }
    episodes
}
