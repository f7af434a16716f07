//! The writer jobs that remove patterns, undo a removal, and remove the copies of erased patterns.

use std::collections::BTreeSet;
use std::sync::Arc;

use consilience_crdt::model::{
    Change, Dot, Entries, Entry, PatternId, Planned, SpaceName, Stamp, Text, Versions,
};
use consilience_crdt::replica::{RestoreActors, State};

use super::{Writes, readable, remainder};
use crate::erasure::{self, ALL_PATTERNS, Erasure};
use crate::error::Result;
use crate::platform::environment;
use crate::storage::SpaceReplica;
use crate::tombstone::{
    self, EngineCopy, Erased, ErasedHeader, NewMark, UNTRACKED, has_engine_writes, space_of,
};
use crate::writer::handle::Writer;
use crate::writer::system::milliseconds;
use crate::writer::thread::WriterThread;
use crate::writer::thread::job::{JobKind, OWN_COMMIT};

/// What a removal leaves in the tombstone of each pattern.
#[derive(Clone)]
pub enum Keep {
    /// The content, until it expires or the pattern is written again. Holds who has removed it.
    Content(String),
    /// A record that no evidence brings the pattern back.
    Forever,
    /// No tombstone. The removal completes this mark, which joins those in the sentinels.
    Nothing(Option<(NewMark, Arc<Erased>)>),
}

/// The numbers of patterns and of tombstones on which a removal had its effect.
pub type Removed = [usize; 2];

impl Writer {
    /// Applies `removals` and updates their tombstones, in one commit.
    pub fn remove(&self, space: SpaceName, removals: Writes, keep: Keep) -> Result<Removed> {
        self.wait(OWN_COMMIT, move |writer| match keep {
            Keep::Content(by) => writer.trash(&space, &removals, &by),
            Keep::Forever => writer.remove_forever(&space, &removals),
            Keep::Nothing(mark) => {
                let tombstones = space_of(&space);
                let mut removed = [writer.write(&space, &removals)?, 0];
                if writer.replicas.contains_key(&tombstones) {
                    removed[1] = writer.write(&tombstones, &removals)?;
                }
                if let Some((mark, erased)) = mark {
                    let ids = removals.iter().map(|(removal, _)| removal.pattern());
                    writer.mark(&space, mark, ids, &erased)?;
                }
                Ok(removed)
            }
        })
    }

    /// Returns the entries from which each of `removals` would remove something. A pattern that
    /// cannot be read has none.
    pub fn removable(&self, space: SpaceName, removals: Writes) -> Result<Vec<BTreeSet<Dot>>> {
        let kind = JobKind {
            needs_own_commit: false,
            is_fast_path: true,
        };
        self.wait(kind, move |writer| {
            let author = writer.author;
            let replica = writer.replica(&space)?;
            let removable = |(removal, _): &(Change, u64)| {
                let entries = match removal {
                    Change::Retract(id, episodes) => replica.entries_with(id, episodes),
                    _ => replica.entries(removal.pattern()),
                };
                let plan = removal.plan(removal.digests(), &entries.ok()?, author, |_| false, 0);
                Some(plan.ok()??.removes.into_keys().collect())
            };
            let found = removals.iter().map(removable);
            Ok(found.map(Option::unwrap_or_default).collect())
        })
    }

    /// Makes later removals from `space` leave tombstones.
    pub fn track_removals(&self, space: SpaceName) -> Result<()> {
        self.wait(OWN_COMMIT, move |writer| writer.track_removals(&space))
    }

    /// Begins or extends the mark of an erasure. `erased` has the marks so far. Returns whether
    /// removals from the space leave tombstones.
    pub fn mark(
        &self,
        space: SpaceName,
        mark: NewMark,
        ids: Vec<PatternId>,
        erased: Arc<Erased>,
    ) -> Result<bool> {
        self.wait(OWN_COMMIT, move |writer| {
            let tombstones = space_of(&space);
            writer.check_not_fenced(&space)?;
            writer.replica(&space)?;
            let mut updates = vec![(ErasedHeader::announce_marks()?, 0)];
            if !writer.replicas.contains_key(&tombstones) {
                writer.create_space(&tombstones)?;
                updates.push((tombstone::untracked()?, 0));
            }
            writer.update_tombstones(&tombstones, updates)?;
            writer.mark(&space, mark, ids.iter(), &erased)?;
            writer.tracks_removals(&space, &tombstones)
        })
    }

    /// Writes patterns back from the trash, as `changes` or as `states`, and gives them the
    /// opinions that their tombstones keep.
    pub fn undo_removal(
        &self,
        space: SpaceName,
        changes: Writes,
        states: Vec<State>,
    ) -> Result<()> {
        let now = milliseconds(environment::now());
        self.wait(OWN_COMMIT, move |writer| {
            let tombstones = writer.replica(&space_of(&space))?;
            let ids = changes.iter().map(|(change, _)| change.pattern());
            let mut opinions = Vec::new();
            for id in ids.chain(states.iter().map(|state| &state.pattern)) {
                opinions.push(State {
                    pattern: id.clone(),
                    entries: tombstone::kept_opinions(&tombstones.entries(id)?, now),
                    contents: Vec::new(),
                });
            }

            writer.write(&space, &changes)?;
            writer.bring_back(&space, &states)?;
            let mut actors = RestoreActors::of(&opinions);
            writer.write_each(&space, opinions.iter(), |replica, state| {
                replica.bring_back(state, &mut actors)
            })?;
            Ok(())
        })
    }

    /// Asks all nodes to erase what was removed from a space and from its tombstones.
    pub fn request_rewrite(&self, space: SpaceName) -> Result<()> {
        self.wait(OWN_COMMIT, move |writer| writer.request_rewrite(&space))
    }

    /// Removes what engines have copied from erased patterns, and the erased content of the
    /// tombstones with these ids and quotes. The same commit asks all nodes to rewrite their logs.
    pub fn erase_copies(
        &self,
        space: SpaceName,
        copies: Vec<EngineCopy>,
        trashed: Vec<(PatternId, Vec<Text>)>,
        erased: Arc<Erased>,
    ) -> Result<()> {
        self.wait(OWN_COMMIT, move |writer| {
            let mut plans = Vec::new();
            for copy in &copies {
                let entries = writer.replica(&space)?.entries(&copy.pattern)?;
                let plan = erased.retract_copy(copy, &entries);
                plans.extend(plan.map(|plan| (&space, &copy.pattern, plan)));
            }
            let tombstones = space_of(&space);
            for (id, quotes) in &trashed {
                let entries = writer.replica(&tombstones)?.entries(id)?;
                let plan = erased.purge_tombstone(id, &entries, quotes);
                plans.extend(plan.map(|plan| (&tombstones, id, plan)));
            }
            if plans.is_empty() {
                return Ok(());
            }

            let mut plans = plans.into_iter();
            let written =
                plans.try_for_each(|(space, id, plan)| writer.write_plan(space, id, plan));
            // Without the request, the logs would keep the copies for good.
            written
                .and_then(|()| writer.request_rewrite(&space))
                .inspect_err(|_| writer.roll_back())
        })
    }
}

impl WriterThread {
    /// Whether removals from `space` leave tombstones in the space `tombstones`.
    pub(super) fn tracks_removals(
        &mut self,
        space: &SpaceName,
        tombstones: &SpaceName,
    ) -> Result<bool> {
        let Some(tombstones) = self.replicas.get(tombstones) else {
            return Ok(false);
        };
        let flag = PatternId::new(UNTRACKED)?;
        if !tombstones.has(&tombstones.key(&flag)) || readable(tombstones, &flag).is_none() {
            return Ok(true);
        }
        // The node of an engine may have missed the erasure that has created the tombstones.
        Ok(has_engine_writes(self.replica(space)?.versions()))
    }

    fn track_removals(&mut self, space: &SpaceName) -> Result<()> {
        let tombstones = space_of(space);
        self.check_not_fenced(space)?;
        self.create_space(&tombstones)?;
        let flag = Change::Remove(PatternId::new(UNTRACKED)?);
        self.update_tombstones(&tombstones, vec![(flag, 0)])
    }

    fn trash(&mut self, space: &SpaceName, removals: &Writes, by: &str) -> Result<Removed> {
        self.track_removals(space)?;
        let tombstones = space_of(space);
        let mut updates = Vec::new();
        let mut rivals = Vec::new();
        let mut opinions = Vec::new();
        for (removal, at) in removals.iter() {
            let id = removal.pattern();
            let Some(pattern) = remainder(self.replica(space)?, id) else {
                continue;
            };
            let stamp = Stamp {
                at: *at,
                by: self.author.id,
            };
            let plans = Planned::rivals(id, tombstone::rivals(&pattern), stamp);
            rivals.extend(plans.into_iter().map(|plan| (id, plan)));
            opinions.push((id, self.replica(space)?.entries(id)?.current_opinions()));
            let earlier = readable(self.replica(&tombstones)?, id);
            let kept = tombstone::keep_content(pattern, earlier.as_ref(), *at, by)?;
            updates.extend(kept.into_iter().map(|update| (update, *at)));
        }

        // Nothing may be removed without its undo.
        let count = self
            .write(space, removals)
            .inspect_err(|_| self.roll_back())?;
        self.update_tombstones(&tombstones, updates)
            .inspect_err(|_| self.roll_back())?;
        // Without kept content, nothing would make these parts expire.
        for (id, plan) in rivals {
            let kept = readable(self.replica(&tombstones)?, id);
            if kept.as_ref().is_some_and(tombstone::keeps_content) {
                self.write_plan(&tombstones, id, plan)?;
            }
        }
        for (id, opinions) in opinions.iter().filter(|(_, each)| !each.is_empty()) {
            let kept = readable(self.replica(&tombstones)?, id);
            if kept.as_ref().is_some_and(tombstone::keeps_content) {
                self.keep_opinions(&tombstones, id, opinions)?;
            }
        }
        Ok([count, count])
    }

    /// An engine's opinion is copied as an engine's, so that a report can replace it after an undo.
    fn keep_opinions(&mut self, space: &SpaceName, id: &PatternId, of: &Entries) -> Result<()> {
        let copy = |replica: &mut SpaceReplica, (is_engine, entry): (bool, &Entry)| {
            let plan = Planned {
                writes: entry.clone(),
                ..Planned::default()
            };
            replica.write_plan(id, plan, is_engine)
        };
        let entries = of.iter().map(|(dot, entry)| (dot.actor.is_engine(), entry));
        self.write_each(space, Vec::from_iter(entries).into_iter(), copy)
            .map(drop)
    }

    fn remove_forever(&mut self, space: &SpaceName, removals: &Writes) -> Result<Removed> {
        self.track_removals(space)?;
        let tombstones = space_of(space);
        let mut removed = [self.write(space, removals)?, 0];
        for (removal, at) in removals.iter() {
            let tombstone = readable(self.replica(&tombstones)?, removal.pattern());
            let updates = tombstone.as_ref().map_or_default(tombstone::forever);
            removed[1] += usize::from(!updates.is_empty());
            self.write_each(&tombstones, updates.iter(), |replica, update| {
                replica.write(update, *at)
            })?;
        }
        Ok(removed)
    }

    fn mark<'a>(
        &mut self,
        space: &SpaceName,
        mark: NewMark,
        ids: impl Iterator<Item = &'a PatternId>,
        erased: &Erased,
    ) -> Result<()> {
        let versions = self.replica(space)?.versions();
        let (id, plans) = erased.marks().plan(mark, ids, versions);
        for plan in plans {
            self.write_plan(&space_of(space), &id, plan)?;
        }
        Ok(())
    }

    /// Adds a request to erase what was removed from a space and from its tombstones.
    fn request_rewrite(&mut self, space: &SpaceName) -> Result<()> {
        let mut request = Erasure::new(vec![ALL_PATTERNS])?;
        // The removal that has made a copy in the trash names the pattern too.
        for space in [space, &space_of(space)] {
            request.add_events(space, &Versions::default(), self.replica(space)?.versions());
        }
        let mut requests = request.split_off_excess()?;
        requests.push(request);

        let additions = erasure::plan_new(&requests)?.into_iter();
        let additions: Vec<_> = additions.map(|change| (change, 0)).collect();
        self.create_space(&erasure::space())?;
        self.write(&erasure::space(), &additions).map(drop)
    }
}
