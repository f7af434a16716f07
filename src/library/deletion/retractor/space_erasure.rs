//! Undoes the writes of engines that have missed the erasure of a whole space.
//!
//! Its feeds may have written older episodes in the meantime, in a partition or after losing the
//! store. Only this node knows which writes those are, so it records its engines' actors, and
//! undoes their writes itself. No node removes the writes of another by their time, which a wrong
//! clock would make unsafe.
//!
//! An erasure in an unrelated store undoes nothing, or joining that store would cost all that the
//! engines have learned. Before its first write, an engine's node therefore records its cluster and
//! some actors of the space. An erasure is **related** if it took place in that cluster, or has
//! seen one of those actors or of the engines' own.
//!
//! A hidden local space has one pattern for each space, with the episodes
//! `writes-ACTOR-OLDEST-KNOWN`, `cutoff-TIME-CUTOFF`, `cluster-ID` and `knew-ACTOR`. All numbers
//! are decimal, and times are Unix milliseconds.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use consilience_crdt::model::{Actor, Change, EpisodeId, PatternId, SpaceName, Versions};
use consilience_crdt::replica::Position;
use itertools::Itertools;
use serde::{Deserialize, Serialize};

use super::sentinels::Sentinels;
use crate::erasure::{self, ALL_PATTERNS, Erasure, REMOVAL_BATCH};
use crate::error::Result;
use crate::keys::Keyring;
use crate::platform::environment;
use crate::writer::{ReadMode, Writer, milliseconds};

/// How many actors a node records, those with the most events first. An erasure need only have seen
/// one of them.
const KNOWN_ACTORS_MAX: usize = 8;

/// The latest related erasure of a whole space.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct SpaceErasure {
    /// The time on the clock of the erasing node, which identifies the erasure.
    pub time: u64,
    /// Feeds on this node drop the episodes up to this time. It is earlier than `time` if this node
    /// has seen the erasure before then.
    pub cutoff: u64,
}

/// The writes of one engine actor.
#[derive(Clone, Copy, PartialEq, Debug, Serialize, Deserialize)]
pub struct EngineWrites {
    /// `None` stands for the actor of the next write.
    pub actor: Option<Actor>,
    /// The time of the oldest episode that was reported.
    pub oldest: u64,
    /// The time of the erasure that the feed knew of, or 0.
    pub known_erasure: u64,
}

impl SpaceErasure {
    pub fn is_in_future(&self) -> bool {
        self.cutoff > milliseconds(environment::now())
    }
}

/// Changes whenever the records may read differently: after a write, a load, a loss or a repair.
#[derive(Clone, Copy, PartialEq, Default)]
pub struct RecordsVersion {
    end: Position,
    written_until: Position,
    lost: usize,
}

impl RecordsVersion {
    pub fn read(writer: &Writer) -> Self {
        let view = writer.space(&erasure::engine_records()).unwrap_or_default();
        Self {
            end: view.end,
            written_until: view.written_until,
            lost: view.lost.len(),
        }
    }
}

pub fn record(
    writer: &Writer,
    space: &SpaceName,
    batch: EngineWrites,
    keys: &Keyring,
) -> Result<()> {
    let EngineWrites {
        actor,
        oldest,
        known_erasure,
    } = batch;
    let Actor(actor) = actor.map_or_else(|| writer.engine_actor(space.clone()), Ok)?;
    let mut obsolete = BTreeSet::new();
    let mut is_first = true;
    for row in read(writer, space)? {
        let Some([other, time, known]) = parse(&row, "writes-") else {
            continue;
        };
        is_first = false;
        if (other, known) == (actor, known_erasure) {
            if time <= oldest {
                return Ok(());
            }
            obsolete.insert(row);
        }
    }

    let mut added = vec![format!("writes-{actor}-{oldest}-{known_erasure}")];
    if is_first {
        added.extend(keys.cluster_id().map(|id| format!("cluster-{id}")));
        let known = versions(writer, space)?.dots.into_iter();
        let known = known.k_smallest_by_key(KNOWN_ACTORS_MAX, |&(_, events)| Reverse(events));
        added.extend(known.map(|(Actor(actor), _)| format!("knew-{actor}")));
    }
    let added = added.iter().map(|row| EpisodeId::new(row)).try_collect()?;
    write(writer, space, obsolete, added)
}

/// Returns the actors under which this node's engines have written to a space.
pub fn own_actors(writer: &Writer, space: &SpaceName) -> Result<BTreeSet<Actor>> {
    let rows = read(writer, space)?;
    let records = rows.iter().filter_map(|row| parse(row, "writes-"));
    Ok(records.map(|[actor, _, _]| Actor(actor)).collect())
}

/// The work that remains for this node after an erasure.
pub struct Plan {
    pub erasure: SpaceErasure,
    /// The actors whose writes have missed the erasure.
    actors: BTreeSet<Actor>,
    removed_rows: BTreeSet<EpisodeId>,
    added_rows: BTreeSet<EpisodeId>,
}

impl Plan {
    /// Compares the records of `space` with its latest related erasure. Writes nothing.
    pub fn new(
        writer: &Writer,
        space: &SpaceName,
        sentinels: &Sentinels,
        mode: ReadMode,
    ) -> Result<Option<Self>> {
        let header = sentinels.header(writer)?;
        if header.erased_at().is_none() {
            return Ok(None);
        }
        let rows = read(writer, space)?;
        for time in header.erasure_times() {
            let plan = Self::for_erasure_at(time, &rows)?;
            if !plan.undoes_writes()
                || plan.is_related(&rows, writer, sentinels)?
                || mode == ReadMode::MayWrite && !plan.has_events(writer, space)?
            {
                return Ok(Some(plan));
            }
        }
        Ok(None)
    }

    fn is_related(
        &self,
        rows: &BTreeSet<EpisodeId>,
        writer: &Writer,
        sentinels: &Sentinels,
    ) -> Result<bool> {
        let time = self.erasure.time;
        let mut actors = Vec::new();
        let mut clusters = Vec::new();
        for row in rows {
            if let Some([actor, _, known]) = parse(row, "writes-") {
                if known == time {
                    return Ok(true);
                }
                actors.push(Actor(actor));
            } else if let Some([actor]) = parse(row, "knew-") {
                actors.push(Actor(actor));
            } else if let Some([id]) = parse(row, "cluster-") {
                clusters.push(id);
            }
        }

        match sentinels
            .erased(writer)?
            .marks()
            .is_related(time, &actors, &clusters)
        {
            Some(is_related) => Ok(is_related),
            // Erasures of format 4 have no mark, but a merge may also have yet to deliver it.
            None => Ok(!writer.existing(&sentinels.space)?.is_merging),
        }
    }

    /// Whether any of the recorded writes took place, which a crash may have prevented. Waits for
    /// the writer.
    fn has_events(&self, writer: &Writer, space: &SpaceName) -> Result<bool> {
        let versions = versions(writer, space)?;
        Ok(self.actors.iter().any(|actor| versions.get(actor) > 0))
    }

    fn for_erasure_at(time: u64, rows: &BTreeSet<EpisodeId>) -> Result<Self> {
        let mut obsolete = BTreeSet::new();
        let mut cutoff = time.min(milliseconds(environment::now()));
        for row in rows {
            if let Some([erasure, saved]) = parse(row, "cutoff-") {
                if erasure == time {
                    cutoff = cutoff.min(saved);
                }
                obsolete.insert(row.clone());
            }
        }
        let mut added = BTreeSet::new();
        if cutoff < time {
            added.insert(EpisodeId::new(&format!("cutoff-{time}-{cutoff}"))?);
        }

        let mut actors = BTreeSet::new();
        for row in rows {
            if let Some([actor, oldest, known]) = parse(row, "writes-")
                && known != time
                && oldest <= cutoff
            {
                actors.insert(Actor(actor));
                obsolete.insert(row.clone());
            }
        }

        debug_assert!(cutoff <= time);
        Ok(Self {
            erasure: SpaceErasure { time, cutoff },
            actors,
            removed_rows: &obsolete - &added,
            added_rows: &added - rows,
        })
    }

    pub fn undoes_writes(&self) -> bool {
        !self.actors.is_empty()
    }

    /// Undoes the writes, and saves the cutoff.
    pub fn apply(self, writer: &Writer, space: &SpaceName) -> Result<SpaceErasure> {
        if self.undoes_writes() {
            undo(writer, space, &self.actors)?;
        }
        write(writer, space, self.removed_rows, self.added_rows)?;
        Ok(self.erasure)
    }
}

/// Also clears the records of the feeds, so that their next reports restore the later episodes.
fn undo(writer: &Writer, space: &SpaceName, actors: &BTreeSet<Actor>) -> Result<()> {
    let mut undone = 0;
    for ids in writer.all_ids(space)?.chunks(REMOVAL_BATCH) {
        undone += writer.undo_actors(space.clone(), ids.to_vec(), actors.clone())?;
    }

    for feed in writer.feeds_of(space) {
        for ids in writer.all_ids(&feed)?.chunks(REMOVAL_BATCH) {
            let removals = ids.iter().map(|id| (Change::Remove(id.clone()), 0));
            writer.write(&feed, removals.collect::<Vec<_>>())?;
        }
    }

    if undone > 0 && !space.is_local() {
        erase_history(writer, space)?;
    }
    Ok(())
}

/// Asks all nodes to rewrite their logs, which the undone writes may have reached.
fn erase_history(mut writer: &Writer, space: &SpaceName) -> Result<()> {
    let versions = versions(writer, space)?;
    let mut request = Erasure::new(vec![ALL_PATTERNS])?;
    request.add_events(space, &Versions::default(), &versions);

    let mut requests = request.split_off_excess()?;
    requests.push(request);
    erasure::add(&mut writer, &requests)
}

fn versions(writer: &Writer, space: &SpaceName) -> Result<Versions> {
    writer.inspect(space, |replica| Ok(replica.versions().clone()))
}

fn read(writer: &Writer, space: &SpaceName) -> Result<BTreeSet<EpisodeId>> {
    let records = erasure::engine_records();
    if writer.space(&records).is_none() {
        return Ok(BTreeSet::new());
    }
    let record = writer.get_readable(&records, &PatternId::new(space.as_str())?)?;
    Ok(record.map_or_default(|record| record.episodes))
}

fn write(
    writer: &Writer,
    space: &SpaceName,
    removed: BTreeSet<EpisodeId>,
    added: BTreeSet<EpisodeId>,
) -> Result<()> {
    if removed.is_empty() && added.is_empty() {
        return Ok(());
    }

    let records = erasure::engine_records();
    let id = PatternId::new(space.as_str())?;
    let mut changes = vec![(Change::CiteMissing(id.clone(), added), 0)];
    if !removed.is_empty() {
        changes.push((Change::Retract(id, removed), 0));
    }
    writer.create_space(&records)?;
    writer.write(&records, changes).map(drop)
}

fn parse<const N: usize>(row: &EpisodeId, prefix: &str) -> Option<[u64; N]> {
    let numbers = row.as_str().strip_prefix(prefix)?.split('-');
    let numbers: Option<Vec<_>> = numbers.map(|number| number.parse().ok()).collect();
    numbers?.try_into().ok()
}
