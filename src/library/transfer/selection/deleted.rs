//! Finds the spaces and patterns of an input that the store has erased or dropped since.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use consilience_crdt::model::codec::key;
use consilience_crdt::model::{PatternId, SpaceName};
use consilience_crdt::replica::Stored;
use itertools::Itertools;

use super::{Dumps, LoadMode, Unit, share_actors};
use crate::erasure::Erasure;
use crate::error::Result;
use crate::process::Call;
use crate::tombstone::{ErasedHeader, Extent, Marks, is_sentinel, space_of};
use crate::transfer::erased::{ErasedSince, readable};
use crate::transfer::parse::Dump;

impl Dumps<'_> {
    /// The erasure requests that are in force.
    pub(super) fn requests(&self) -> Result<&[Erasure]> {
        if let Some(requests) = self.requests.get() {
            return Ok(requests);
        }
        let requests = self.store.erasures()?;
        Ok(self.requests.get_or_init(|| requests))
    }

    /// Returns the erasures that a dump lacks: those of its destination, and of the space that it
    /// is from if that has another name.
    pub(super) fn erased_since(&self, dump: &Dump) -> Result<Vec<ErasedSince>> {
        let to = &dump.loaded.space;
        let mut erased = Vec::new();
        for name in [to.clone(), SpaceName::new(&dump.from)?]
            .into_iter()
            .dedup()
        {
            let applied = (name == *to).then(|| self.store.versions_of(to));
            let space = self.store.handle_of(name);
            let requests = self.requests()?;
            erased.push(ErasedSince::new(
                space,
                applied.transpose()?,
                &dump.versions,
                requests,
            )?);
        }
        erased.retain(|erased| !erased.is_empty());
        Ok(erased)
    }

    /// Returns the ids of the patterns in a dump that are among the `erased` ones.
    pub(super) fn erased_ids(
        &self,
        dump: &Dump,
        erased: &[ErasedSince],
    ) -> Result<BTreeSet<PatternId>> {
        let mut ids = BTreeSet::new();
        for erased in erased {
            for (at, _) in dump.patterns.values() {
                let stored: Stored = self.spool.get(*at)?;
                if erased.includes(&stored.pattern, &stored.entries)? {
                    ids.insert(stored.pattern);
                }
            }
        }
        Ok(ids)
    }

    /// Whether the trash of a unit would take an erased pattern to a space with another name. Under
    /// the same name, the events of the erasure keep it out.
    pub(super) fn moves_erased_trash(&self, unit: &Unit) -> Result<bool> {
        let Unit { dump, tombstones } = unit;
        let Some(tombstones) = tombstones.as_ref().filter(|_| dump.is_renamed()) else {
            return Ok(false);
        };
        let source = self.store.handle_of(SpaceName::new(&dump.from)?);
        let erased = ErasedSince::new(source, None, &dump.versions, self.requests()?)?;
        for (at, _) in tombstones.patterns.values() {
            let Stored {
                pattern, entries, ..
            } = self.spool.get(*at)?;
            if !is_sentinel(&pattern) && erased.includes_tombstone(&pattern, &entries)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the destinations that were dropped from the store, or are being dropped.
    pub fn dropped_spaces(&self) -> BTreeSet<SpaceName> {
        let spaces = self.spaces().map(|(_, to, _)| to);
        let dropped = spaces.filter(|to| self.store.check_not_dropping(to).is_err());
        dropped.filter(|to| !to.is_internal()).cloned().collect()
    }

    /// Sets aside the spaces that were erased after they were dumped. Leaves out the records of
    /// feeds that name an erased pattern, which the next report replaces.
    pub(super) fn leave_out_erased(&mut self) -> Result<()> {
        let mut erased_spaces = BTreeSet::new();
        let mut outdated_feeds = BTreeSet::new();
        let mut feeds = BTreeMap::<_, Vec<_>>::new();
        for Unit { dump, .. } in &self.units {
            feeds
                .entry(dump.loaded.space.feed_target())
                .or_default()
                .push(dump);
        }
        for unit in &self.units {
            let to = &unit.dump.loaded.space;
            if to.is_internal() || self.store.check_not_dropping(to).is_err() {
                continue;
            }
            if self.is_erased_since(unit)? {
                erased_spaces.insert(to.clone());
            }
            let Some(feeds) = feeds.get(&Some(to.as_str())) else {
                continue;
            };
            for erased in self.erased_since(&unit.dump)? {
                for feed in feeds {
                    for (at, _) in feed.patterns.values() {
                        if erased.names(&self.spool.get::<Stored>(*at)?.pattern) {
                            outdated_feeds.insert(feed.loaded.space.clone());
                        }
                    }
                }
            }
        }

        for unit in mem::take(&mut self.units) {
            let space = &unit.dump.loaded.space;
            if erased_spaces.contains(space) {
                self.erased.push(unit);
            } else if !outdated_feeds.contains(space)
                && !erased_spaces.iter().any(|name| unit.belongs_to(name))
            {
                self.units.push(unit);
            }
        }
        Ok(())
    }

    /// Whether a unit of an erased space has to be merged for the replicas to converge: it is a
    /// plain dump, which stands in for events, or it has a concurrent erasure. The events of the
    /// destination then keep out what was erased.
    fn is_sync(&self, unit: &Unit, marks: &Marks) -> Result<bool> {
        let versions = self.store.versions_of(&unit.dump.loaded.space)?;
        if unit.dump.is_renamed() || marks.lacked_by(&versions).has(Extent::Space) {
            return Ok(false);
        }
        let Some(dump) = &unit.tombstones else {
            return Ok(true);
        };
        let header = key(
            dump.loaded.space.as_str(),
            &PatternId::new(ErasedHeader::ID)?,
        );
        let Some((at, _)) = dump.patterns.get(&header) else {
            return Ok(false);
        };
        let known = self.store.versions_of(&dump.loaded.space)?;
        let header: Stored = self.spool.get(*at)?;
        Ok(ErasedHeader::has_erasure_after(&header.entries, &known))
    }

    /// A request also reaches the nodes that do not have the space, but it expires. The mark and
    /// the header last, but an old erasure may have left neither.
    fn is_erased_since(&self, unit: &Unit) -> Result<bool> {
        let name = &SpaceName::new(&unit.dump.from)?;
        let space = self.store.handle_of(name.clone());
        let header = readable(space.tombstone(ErasedHeader::ID))?;
        let header = header.filter(|each| ErasedHeader::read(Some(each)).erased_at().is_some());
        let requests = self.requests()?.iter();
        let requests = Vec::from_iter(requests.filter(|each| each.covers_whole(name)).cloned());
        if header.is_none() && requests.is_empty() {
            return Ok(false);
        }

        // The name may have been used again, or the erasing store may have joined another one.
        let dumped = &unit.dump.versions;
        let erased = readable(space.tombstone_snapshot())?
            .unwrap_or_default()
            .erased;
        let has_mark = erased.marks().has(Extent::Space);
        let mut events = requests.iter().flat_map(|request| &request.events);
        let is_related = events.any(|(_, dot)| dumped.get(&dot.actor) > 0)
            || if has_mark {
                erased.marks().has_erased_space_of(dumped)
            } else {
                share_actors(&readable(self.store.versions_of(name))?, dumped)
            };
        // An earlier restore may have copied an unrelated dump. With a mark, each pattern shows
        // that.
        if !is_related && (has_mark || self.mode == LoadMode::Load) {
            return Ok(false);
        }

        if self.mode == LoadMode::Load && header.is_some() && self.is_sync(unit, erased.marks())? {
            return Ok(false);
        }

        let hidden = space_of(name);
        for (part, dump) in [name, &hidden].into_iter().zip(unit.dumps()) {
            let is_later = |request: &Erasure| request.erases_after(name, part, &dump.versions);
            if requests.iter().any(is_later) {
                return Ok(true);
            }
        }
        let Some(header) = header else {
            return Ok(false);
        };
        let Some(Dump { versions, .. }) = &unit.tombstones else {
            if has_mark {
                return Ok(erased.marks().lacked_by(dumped).has(Extent::Space));
            }
            // Any request that is left precedes the dump.
            return Ok(requests.is_empty());
        };

        // Only a page of states has the dots, which tell whether the dump knows of the erasure.
        let first = key(hidden.as_str(), &header.id);
        let (states, _) = self.store.call(&Call::states(hidden, first))?;
        let mut states = states.iter().take_while(|state| state.pattern == header.id);
        Ok(states.any(|state| ErasedHeader::has_erasure_after(&state.entries, versions)))
    }
}
