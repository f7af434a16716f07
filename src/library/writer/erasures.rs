//! Gives the erasure protocol of `erasure.rs` access to the spaces of a store.

use std::sync::atomic::Ordering;

use consilience_crdt::model::{Change, Key, SpaceName};
use consilience_crdt::replica::{self, AnyReplica};

use super::handle::Writer;
use super::restrictions::unless_dropped;
use super::system::{milliseconds, random};
use crate::concurrency::lock;
use crate::erasure::{ALL_PATTERNS, EVENTS_MAX, Erasure, ErasureIo};
use crate::error::{Error, Result};
use crate::platform::environment;

impl Erasure {
    /// Creates a request with a random id, the current time and no events.
    pub fn new(keys: Vec<Key>) -> Result<Self> {
        Ok(Self::numbered(random()?, now(), keys)?)
    }

    /// Moves the events that do not fit into this request into further ones. The last request to
    /// become due on a node finds all removals applied.
    pub fn split_off_excess(&mut self) -> Result<Vec<Self>> {
        let mut others = Vec::new();
        while self.events.len() > EVENTS_MAX {
            others.push(Self {
                events: self.events.split_off(self.events.len() - EVENTS_MAX),
                ..Self::new(self.keys.clone())?
            });
        }
        Ok(others)
    }
}

impl Writer {
    /// Whether any file may hold data of a selected space, because the store has such a space or
    /// has dropped one. A damaged record may belong to any space.
    pub fn may_have_data_of(&self, is_selected: impl Fn(&SpaceName) -> bool) -> Result<bool> {
        // One job lists both, so that a space cannot be dropped or added in between.
        let names: Vec<SpaceName> = self.inspect_store(|writer| {
            writer.check_open()?;
            let disk = lock(&writer.disk);
            let live = disk.spaces().map(|(_, name)| name);
            let dropped = disk.dropped_spaces().iter();
            let dropped = dropped.flat_map(|(name, drop)| drop.companions.iter().chain([name]));
            Ok(live.chain(dropped).cloned().collect())
        })?;
        Ok(names.iter().any(is_selected) || self.damaged_records()? > 0)
    }
}

fn now() -> u64 {
    milliseconds(environment::now()) / 1000
}

impl ErasureIo for &Writer {
    type Error = Error;

    fn now(&self) -> u64 {
        now()
    }

    fn confirmed_time(&self) -> u64 {
        self.shared.confirmed_time.load(Ordering::Relaxed) / 1000
    }

    fn has_stray_files(&self) -> bool {
        !self.stray_files().is_empty()
    }

    fn spaces(&self) -> Vec<SpaceName> {
        Writer::spaces(self)
    }

    fn read<T: Send + 'static>(
        &mut self,
        space: &SpaceName,
        read: impl Fn(&AnyReplica) -> Result<T, replica::Error> + Send + 'static,
    ) -> Result<Option<T>> {
        if self.space(space).is_none() {
            return Ok(None);
        }
        unless_dropped(self.inspect(space, move |replica| read(replica)))
    }

    fn read_each<T: Send + 'static>(
        &mut self,
        spaces: Vec<SpaceName>,
        read: impl Fn(&SpaceName, &AnyReplica) -> Result<T, replica::Error> + Clone + Send + 'static,
    ) -> Result<Vec<T>> {
        self.inspect_each(spaces, move |space, replica| read(space, replica))
    }

    fn write(&mut self, space: &SpaceName, changes: Vec<Change>) -> Result<()> {
        // The timestamp is unused, because only opinions store one.
        let changes: Vec<_> = changes.into_iter().map(|change| (change, 0)).collect();
        self.create_space(space)?;
        Writer::write(self, space, changes).map(drop)
    }

    fn dropped_replicas(&mut self) -> Result<Vec<(SpaceName, u32)>> {
        self.inspect_store(|writer| {
            let disk = lock(&writer.disk);
            let mut dropped: Vec<_> = disk.dropped_replicas().collect();
            dropped.sort_by_key(|(.., position)| *position);
            Ok(dropped
                .into_iter()
                .map(|(number, name, _)| (name.clone(), number.into()))
                .collect())
        })
    }

    fn find_in_dropped_spaces(&mut self, requests: &[Erasure]) -> Result<Vec<Key>> {
        let (start, dropped) = self.inspect_store(|writer| {
            let disk = lock(&writer.disk);
            let dropped = disk.retired_spaces();
            let dropped = dropped.map(|(number, name, at)| (number, name.clone(), at));
            Ok((disk.log().start(), dropped.collect::<Vec<_>>()))
        })?;

        // The log is read on this thread, so that writes continue.
        let reader = self.reader().clone();
        let mut found = Vec::new();
        for (number, name, dropped_at) in dropped {
            let mut keys = Erasure::keys_in(requests, &name);
            let mut position = start;
            while position < dropped_at && !keys.is_empty() {
                let read = reader.record(number, position).ok();
                // An unreadable record may be about any pattern. If compaction has just deleted
                // it, the log is rewritten needlessly, which is safe.
                let Some((record, next)) = read.filter(|_| !keys.contains(&ALL_PATTERNS)) else {
                    return Ok(vec![ALL_PATTERNS]);
                };

                position = next;
                if let Some(record) = record {
                    let referenced = record.referenced_keys(name.as_str());
                    found.extend(referenced.into_iter().filter(|key| keys.remove(key)));
                } else {
                    position = reader.skip_others(number, next, dropped_at);
                }
            }
        }
        Ok(found)
    }
}
