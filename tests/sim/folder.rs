//! Simulates sync without a network, through a shared folder or dumps.
//!
//! The folder is an in-memory list of files that the production exchange protocol reads and writes.
//! File sync delays are modeled by hiding a random subset of the files from a node.

use std::sync::Arc;
use std::time::Duration;

use consilience::exchange::protocol::{Erasures, ExchangeIo, Header, Kind, Rows, Shared, exchange};
use consilience_crdt::model::codec::Sequence;
use consilience_crdt::model::{Actor, Dot, Event, Hash4, Versions};
use consilience_crdt::replica::{BatchOutcome, Memory, Replica, Rule, State, VersionRow};
use crdts::CmRDT;

use super::cluster::{Cluster, Result, SPACE};
use super::disk::Medium;
use super::oracle::lost;

/// The number of exchange rounds after which all nodes must have converged.
const ROUNDS: usize = 12;
/// A file age, in milliseconds, after which no file can still be in transit.
const SETTLED_AGE: u64 = 2 * 3600 * 1000;

/// The files in the shared folder, each with the time it was written.
pub type Folder = Vec<(u64, Arc<Shared<Arc<Content>>>)>;

/// The body of a file in the shared folder.
pub enum Content {
    /// Encoded events.
    Changes(Vec<Vec<u8>>),
    /// All patterns.
    Dump(Dump),
}

impl Content {
    /// Reads the body of a file with this header from a replica. Returns `None` if the log no
    /// longer has all events after `since`.
    pub fn read<M: Medium>(
        replica: &mut Replica<M>,
        header: &Header,
        since: &Versions,
    ) -> std::result::Result<Option<Self>, consilience_crdt::replica::Error> {
        match header.kind {
            Kind::Snapshot => return Dump::write(replica).map(|dump| Some(Self::Dump(dump))),
            Kind::Request(_) => return Ok(Some(Self::Changes(Vec::new()))),
            Kind::Changes => {}
        }

        let until = header.until.versions();
        let mut batches = Vec::new();
        let mut reached = since.clone();
        while until.iter().any(|dot| reached.get(dot.actor) < dot.counter) {
            let events = replica.events_since(&reached)?.unwrap_or_default();
            if events.is_empty() {
                return Ok(None);
            }
            for event in Sequence::<Event>::new(&events) {
                reached.apply(event?.dot.into());
            }
            batches.push(events);
        }
        Ok(Some(Self::Changes(batches)))
    }

    /// Applies as much as possible to a replica of `space`.
    pub fn apply<M: Medium>(
        &self,
        space: &str,
        replica: &mut Replica<M>,
    ) -> std::result::Result<BatchOutcome, consilience_crdt::replica::Error> {
        let mut outcome = BatchOutcome::All;
        match self {
            Self::Changes(batches) => {
                replica.merge_all()?;
                for events in batches {
                    outcome = outcome.max(replica.apply_all(events)?);
                }
            }
            Self::Dump(dump) => dump.clone().load(space, replica)?,
        }
        Ok(outcome)
    }

    /// Turns the body into a new file of `node`.
    pub fn into_file(self, header: Header, node: &str) -> Shared<Arc<Self>> {
        Shared {
            header,
            size: 1000,
            node: Some(node.into()),
            age: Duration::ZERO,
            file: Arc::new(self),
        }
    }
}

/// A dump of a space, as `transfer/dump.rs` writes it.
#[derive(Clone, Default)]
pub struct Dump {
    pub states: Vec<State>,
    versions: Versions,
    hashes: Vec<(Dot, Hash4)>,
    forks: Vec<Actor>,
}

impl Dump {
    fn write<M: Medium>(
        replica: &mut Replica<M>,
    ) -> std::result::Result<Self, consilience_crdt::replica::Error> {
        replica.merge_all()?;
        let states = replica
            .keys()
            .filter_map(|key| replica.state(&key).transpose());
        let states = states.collect::<std::result::Result<_, _>>()?;
        let versions = replica.versions().clone();
        let mut hashes = Vec::new();
        for newest in versions.iter() {
            for counter in 1..=newest.counter {
                let dot = Dot {
                    actor: *newest.actor,
                    counter,
                };
                hashes.push((dot.clone(), replica.storage().hash(&dot)?));
            }
        }
        let forks = replica
            .forks()
            .iter()
            .filter(|_| Rule::Forks.holds())
            .copied()
            .collect();
        Ok(Self {
            states,
            versions,
            hashes,
            forks,
        })
    }

    fn load<M: Medium>(
        self,
        space: &str,
        replica: &mut Replica<M>,
    ) -> std::result::Result<(), consilience_crdt::replica::Error> {
        let Self {
            states,
            versions,
            hashes,
            forks,
        } = self;
        let mut peer = Replica::<Memory>::from_states(space, versions, states, hashes)?;
        peer.add_forks(forks)?;
        replica.pull_from(&mut peer).map(drop)
    }
}

/// One node's access to the shared folder.
struct FolderAccess<'a, M> {
    cluster: &'a mut Cluster<M>,
    node: usize,
    name: String,
}

impl<M: Medium> FolderAccess<'_, M> {
    /// Changes the node's replica. Fails with `ENDED` if the process is down or crashes.
    fn change<T>(
        &mut self,
        change: impl FnOnce(&mut Replica<M>) -> std::result::Result<T, consilience_crdt::replica::Error>,
    ) -> Result<T> {
        self.cluster
            .change(self.node, change)?
            .ok_or_else(|| ENDED.into())
    }
}

const ENDED: &str = "the process has ended";

impl<M: Medium> ExchangeIo for FolderAccess<'_, M> {
    type File = Arc<Content>;
    type Error = String;

    fn node(&self) -> &str {
        &self.name
    }

    fn compare(&mut self, theirs: Vec<VersionRow>) -> Result<Vec<VersionRow>> {
        self.change(|replica| replica.compare(&theirs))
    }

    fn apply_file(&mut self, file: &Shared<Arc<Content>>) -> Result<Option<BatchOutcome>> {
        self.change(|replica| file.file.apply(SPACE, replica).map(Some))
    }

    fn write(
        &mut self,
        mut header: Header,
        since: &Versions,
    ) -> Result<Option<Shared<Arc<Content>>>> {
        if !Rule::Forks.holds() {
            header.forks.clear();
        }
        if !Rule::Hashes.holds() {
            for rows in [&mut header.since, &mut header.until] {
                *rows = Rows::new(&rows.versions(), &[]);
            }
        }

        let content = self.change(|replica| Content::read(replica, &header, since))?;
        let Some(content) = content else {
            return Ok(None);
        };

        let new = content.into_file(header, &self.name);
        self.cluster
            .folder
            .push((self.cluster.now(), Arc::new(new.clone())));
        Ok(Some(new))
    }

    fn delete(&mut self, file: &Shared<Arc<Content>>) {
        self.cluster
            .folder
            .retain(|(_, other)| !Arc::ptr_eq(&other.file, &file.file));
    }
}

impl<M: Medium> Cluster<M> {
    /// Runs one exchange between a node and the shared folder. With `is_late`, some files have not
    /// arrived yet.
    pub(super) fn exchange(&mut self, node: usize, is_late: bool) -> Result<()> {
        let has_lost = |replica: &mut Replica<M>| !replica.lost().is_empty();
        if self.replica(node).is_none_or(has_lost) {
            return Ok(()); // A replica with lost patterns cannot write a dump.
        }

        let extra_age = if is_late { 0 } else { SETTLED_AGE };
        let mut files = Vec::new();
        for (written, file) in self.folder.clone() {
            if !is_late || self.random.percent(70) {
                let age = Duration::from_millis(self.now + extra_age - written);
                files.push(Arc::new(Shared {
                    age,
                    ..Shared::clone(&file)
                }));
            }
        }

        // Abort running pulls, whose fetched state would interfere with the exchange.
        self.disconnect_all(node);
        let name = format!("{:?}", self.nodes[node].id);
        match exchange(
            &mut FolderAccess {
                cluster: self,
                node,
                name,
            },
            &mut files,
            &Erasures::default(),
        ) {
            Err(what) if what != ENDED => Err(what),
            _ => {
                self.totals.count("exchanges through a folder");
                Ok(())
            }
        }
    }

    /// Syncs all running nodes only through the shared folder or only through dumps, and checks
    /// that they converge.
    pub(super) fn sync_offline(&mut self, through_dumps: bool) -> Result<()> {
        let running: Vec<usize> = self.up().map(|(node, _)| node).collect();
        if self.up().any(|(_, replica)| !lost(replica).is_empty()) {
            return Ok(());
        }
        for node in &running {
            self.disconnect_all(*node);
            self.change(*node, |replica| {
                replica.storage_mut().set_free(None);
                Ok(())
            })?;
        }

        for _ in 0..ROUNDS {
            for node in &running {
                if !through_dumps {
                    self.exchange(*node, false)?;
                    continue;
                }
                for other in running.iter().filter(|other| *other != node) {
                    if let Some(dump) = self.change(*other, Dump::write)? {
                        self.change(*node, |replica| dump.load(SPACE, replica))?;
                    }
                }
            }
        }

        let mut states = self.up().map(|(_, replica)| {
            (
                replica.versions(),
                replica.root().expect("the index is intact"),
            )
        });
        let first = states.next();
        let are_equal = states.all(|state| Some(state) == first);
        drop(states);
        if are_equal {
            self.totals
                .count("times all nodes converged without a network");
            return Ok(());
        }

        let way = if through_dumps { "dumps" } else { "the folder" };
        Err(format!(
            "the nodes did not converge through {way}: {}",
            self.differences()
        ))
    }
}
