//! Writes dumps in the format described in `lines.rs`.
//!
//! Patterns are read in pages while writes continue. Those that changed during the scan are written
//! again at the end, so that the dump is consistent with its final version vector.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Write};

use serde::Serialize;

use super::lines::{EventHasher, FORMATS, HashesLine, Header, PatternLine, Trailer};
use crate::model::{Actor, Dot, Entries, Hash4, Key, ReplicaId, Versions};
use crate::process::Call;
use crate::replica::{Position, State};
use crate::store::{Space, Store};
use crate::writer::{DumpEnd, ErrorKind, Result};

/// The approximate number of event hashes to read per call.
const HASH_BATCH_SIZE: usize = 8192;
/// How often a read is tried. Only a write at the same instant makes another attempt worthwhile.
const READ_TRIES: usize = 8;

struct Dumper<'a> {
    space: &'a Space,
    output: &'a mut dyn Write,
    event_hasher: EventHasher,
    /// The dots of all events written so far.
    dots: BTreeSet<Dot>,
    /// The replicas that the written entries name.
    authors: BTreeSet<ReplicaId>,
}

impl Space {
    /// Writes the space as JSON lines that [`Store::load`] can read. Equal replicas produce
    /// identical bytes.
    ///
    /// Fails with [`ErrorKind::Busy`] rather than write a deleted episode that the store cannot
    /// retract yet, for example because its disk is full.
    pub fn dump(&self, output: &mut dyn Write) -> Result<()> {
        self.dump_with_authors(output).map(drop)
    }

    fn dump_with_authors(&self, output: &mut dyn Write) -> Result<BTreeSet<ReplicaId>> {
        // Rows with zero events mark forked actors. They are read first, so a fork detected during
        // this dump only appears in the next dump.
        let rows = match self.compare(&[]) {
            // A lock holder without this call does not detect forks.
            Err(error) if error.is_unsupported() => Vec::new(),
            rows => rows?,
        };
        let start: Position = self.call(Call::end)?;
        let format: u32 = self.call(|_| Call::format())?;
        let dump = if format < 3 { FORMATS[0] } else { FORMATS[1] };

        let mut dumper = Dumper {
            space: self,
            output,
            event_hasher: EventHasher::default(),
            dots: BTreeSet::new(),
            authors: BTreeSet::new(),
        };
        dumper.write_line(&Header {
            dump,
            space: self.name().to_owned(),
        })?;

        let mut cursor = Some(Key::default());
        while let Some(from) = cursor {
            let (states, next): (Vec<State>, _) =
                retry_if_busy(|| self.call(|space| Call::states(space, from)))?;
            dumper.write_states(states)?;
            cursor = next;
        }

        // Read the version vector and the patterns changed since `start` at the same instant.
        let DumpEnd {
            versions,
            root,
            patterns,
            changed,
        } = retry_if_busy(|| self.call(|space| Call::changes_since(space, start)))?;
        let changed = changed.into_iter().map(|(pattern, state)| {
            let removed = || State {
                pattern,
                entries: Entries::default(),
                contents: Vec::new(),
            };
            state.unwrap_or_else(removed)
        });
        dumper.write_states(changed.collect())?;

        dumper.write_hashes(&versions)?;
        for fork in rows.iter().filter(|row| row.events == 0) {
            dumper.write_hashes_of(fork.actor, &[])?;
        }

        let versions = versions
            .iter()
            .map(|dot| (dot.actor.to_string(), dot.counter))
            .collect();
        let hash = Some(dumper.event_hasher.finish(&versions));
        dumper.write_line(&Trailer {
            patterns,
            root: root.to_string(),
            versions,
            hash,
        })?;
        dumper.output.flush()?;
        Ok(dumper.authors)
    }
}

impl Store {
    /// Writes a backup of the store: the output of [`Space::dump`] for each space, concatenated.
    pub fn dump(&self, output: &mut dyn Write) -> Result<()> {
        self.dump_with_authors(output).map(drop)
    }

    /// Like [`Store::dump`], and returns the ids of the replicas that the dumped patterns name.
    #[doc(hidden)]
    pub fn dump_with_authors(&self, output: &mut dyn Write) -> Result<BTreeSet<String>> {
        let mut authors = BTreeSet::new();
        for name in self.spaces()? {
            let space = self.space(name)?;
            authors.extend(space.dump_with_authors(output)?);
            if let Some(tombstones) = space.replication().tombstones()? {
                tombstones.dump(output)?;
            }
        }
        Ok(authors.iter().map(ToString::to_string).collect())
    }
}

/// Repeats a read that has met a deleted episode, which the next read retracts first.
fn retry_if_busy<T>(read: impl Fn() -> Result<T>) -> Result<T> {
    for _ in 1..READ_TRIES {
        match read() {
            Err(error) if error.kind() == ErrorKind::Busy => {}
            result => return result,
        }
    }
    read()
}

impl Dumper<'_> {
    fn write_line(&mut self, line: &impl Serialize) -> Result<()> {
        let mut text = serde_json::to_vec(line).map_err(io::Error::from)?;
        text.push(b'\n');
        Ok(self.output.write_all(&text)?)
    }

    /// Pairs each dot with the hash of its event.
    fn hashes(&self, dots: Vec<Dot>) -> Result<Vec<(Dot, Hash4)>> {
        let hashes: Vec<Hash4> = self.space.call(|space| Call::hashes(space, dots.clone()))?;
        Ok(dots.into_iter().zip(hashes).collect())
    }

    fn write_states(&mut self, states: Vec<State>) -> Result<()> {
        for State { entries, .. } in &states {
            let stamps = entries
                .descriptions()
                .filter_map(|description| description.stamp);
            self.authors.extend(stamps.map(|stamp| stamp.by));
            self.authors
                .extend(entries.opinions().map(|opinion| opinion.replica));
        }

        let dots = states.iter().flat_map(|state| state.entries.iter());
        let hashes = self.hashes(dots.map(|(dot, _)| dot.clone()).collect())?;
        let hashes: BTreeMap<Dot, Hash4> = hashes.into_iter().collect();
        for state in states {
            let line = PatternLine::new(&state, &hashes);
            self.event_hasher.add_pattern(&line);
            self.write_line(&line)?;
        }
        self.dots.extend(hashes.into_keys());
        Ok(())
    }

    /// Writes a line of hashes for each actor with events that appear in no pattern line.
    fn write_hashes(&mut self, versions: &Versions) -> Result<()> {
        let mut rest = versions.iter().peekable();
        let mut dots = Vec::new();
        while let Some(newest) = rest.next() {
            let events = (1..=newest.counter).map(|counter| Dot {
                actor: *newest.actor,
                counter,
            });
            if !events.clone().all(|dot| self.dots.contains(&dot)) {
                dots.extend(events);
            }
            // Batch the lookups, because many actors have only a few events.
            if dots.is_empty() || dots.len() < HASH_BATCH_SIZE && rest.peek().is_some() {
                continue;
            }

            let hashes = self.hashes(std::mem::take(&mut dots))?;
            for actor_hashes in hashes.chunk_by(|(dot, _), (next, _)| dot.actor == next.actor) {
                // Events loaded from an older dump have no hash.
                let mut with_hash = actor_hashes
                    .iter()
                    .filter(|(_, hash)| *hash != Hash4::UNKNOWN);
                if with_hash.any(|(dot, _)| !self.dots.contains(dot)) {
                    self.write_hashes_of(actor_hashes[0].0.actor, actor_hashes)?;
                }
            }
        }
        Ok(())
    }

    fn write_hashes_of(&mut self, actor: Actor, events: &[(Dot, Hash4)]) -> Result<()> {
        let hashes = Hash4::to_digits(events.iter().map(|(_, hash)| *hash));
        let line = HashesLine {
            actor: actor.to_string(),
            hashes,
        };
        self.event_hasher.add_hashes(&line);
        self.write_line(&line)
    }
}
