//! Writes dumps in the format described in `lines.rs`.
//!
//! Patterns are read in pages while writes continue. Those that changed during the scan are written
//! again at the end, so that the dump is consistent with its final version vector.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::sync::Arc;

use consilience_crdt::model::codec::{entries_digest, key};
use consilience_crdt::model::{
    Actor, Digest, Dot, Entries, Hash4, Key, PatternId, ReplicaId, Versions,
};
use consilience_crdt::replica::State;

use super::Digests;
use super::lines::{EventHasher, FORMATS, Form, HashesLine, Header, PatternLine, Trailer};
use crate::error::{Error, ErrorKind, Result};
use crate::json::write_json_line;
use crate::process::Call;
use crate::store::Space;
use crate::writer::DumpStart;

/// The approximate number of event hashes to read per call.
const HASH_BATCH_SIZE: usize = 8192;
/// The most calls for the patterns that have changed. Each returns up to 128 MiB of them.
const ROUNDS_MAX: usize = 64;

struct Dumper<'a> {
    space: &'a Space,
    form: Form,
    output: &'a mut dyn Write,
    event_hasher: EventHasher,
    /// The patterns read so far.
    digests: Arc<Digests>,
    /// The ids of the patterns on all pages, in key order.
    ids: Vec<(Key, PatternId)>,
    /// The dots of all events written so far.
    dots: BTreeSet<Dot>,
    /// The replicas that the written entries name.
    authors: BTreeSet<ReplicaId>,
}

impl Space {
    /// Writes the space as JSON lines that [`Store::load`](crate::Store::load) can read. Equal
    /// replicas produce identical bytes. Writes may continue, and the dump holds the state at one
    /// instant near its end.
    ///
    /// The dump has only the patterns. It lacks the trash, the belief threshold, and the records
    /// that keep engines from reporting what was removed or deleted. A backup has those too: see
    /// [`Store::dump`](crate::Store::dump).
    ///
    /// Fails with [`ErrorKind::Busy`] rather than write a deleted episode that the store cannot
    /// retract yet, for example because its disk is full.
    pub fn dump(&self, output: &mut dyn Write) -> Result<()> {
        self.dump_as(Form::Plain, output)
    }

    /// Like [`Space::dump`], without the derived text that only people and scripts read.
    #[cfg(feature = "exchange")]
    pub(crate) fn dump_compactly(&self, output: &mut dyn Write) -> Result<()> {
        self.dump_as(Form::Compact, output)
    }

    fn dump_as(&self, form: Form, output: &mut dyn Write) -> Result<()> {
        let (trailer, _) = write_body(self, self.call(Call::start_dump)?, form, false, output)?;
        write_json_line(output, &trailer)?;
        Ok(output.flush()?)
    }
}

/// Writes a dump up to its last line. Returns that line, and the replicas that the patterns name.
pub fn write_body(
    space: &Space,
    start: DumpStart,
    form: Form,
    is_withheld: bool,
    output: &mut dyn Write,
) -> Result<(Trailer, BTreeSet<ReplicaId>)> {
    // Rows with zero events mark forked actors. They are read first, so a fork detected during
    // this dump only appears in the next dump.
    let rows = space.compare(&[])?;
    let header = Header {
        dump: FORMATS[0],
        space: space.name().to_owned(),
        withheld: is_withheld,
    };
    write_json_line(output, &header)?;

    let mut dumper = Dumper {
        space,
        form,
        output,
        event_hasher: EventHasher::default(),
        digests: Arc::default(),
        ids: Vec::new(),
        dots: BTreeSet::new(),
        authors: BTreeSet::new(),
    };
    dumper.write_pages()?;
    let (versions, root) = dumper.write_changes(start)?;
    dumper.write_hashes(&versions)?;
    for fork in rows.iter().filter(|row| row.events == 0) {
        dumper.write_hashes_of(fork.actor, &[])?;
    }

    let versions = versions
        .iter()
        .map(|dot| (dot.actor.to_string(), dot.counter))
        .collect();
    let trailer = Trailer {
        patterns: dumper.digests.len() as u64,
        root: root.to_string(),
        hash: Some(dumper.event_hasher.finish(&versions)),
        versions,
        more: false,
        store: None,
    };
    Ok((trailer, dumper.authors))
}

impl Dumper<'_> {
    fn write_pages(&mut self) -> Result<()> {
        let mut cursor = Some(Key::default());
        while let Some(from) = cursor {
            let states;
            (states, cursor) = self.space.call(|space| Call::states(space, from))?;
            for state in &states {
                let key = self.remember(state);
                self.ids.push((key, state.pattern.clone()));
            }
            self.write_states(states)?;
        }
        debug_assert!(self.ids.is_sorted());
        Ok(())
    }

    /// Writes the patterns that have changed since their page, and returns the version vector and
    /// the root that result. All are read first, because a slow output would never catch up.
    fn write_changes(&mut self, start: DumpStart) -> Result<(Versions, Digest)> {
        let mut pending = BTreeMap::new();
        for _ in 0..ROUNDS_MAX {
            let request = |space| Call::dump_changes(space, start, self.digests.clone());
            let changes = self.space.call(request)?;
            for state in changes.states {
                pending.insert(self.remember(&state), state);
            }
            for key in changes.removed {
                Arc::make_mut(&mut self.digests).remove(&key);
                pending.remove(&key);
                if let Ok(index) = self.ids.binary_search_by_key(&key, |(key, _)| *key) {
                    let removed = State {
                        pattern: self.ids[index].1.clone(),
                        entries: Entries::default(),
                        contents: Vec::new(),
                    };
                    pending.insert(key, removed);
                }
            }

            if let Some(end) = changes.end {
                self.write_states(pending.into_values().collect())?;
                return Ok(end);
            }
        }
        let message = "the space changes faster than it can be read: try again";
        Err(Error::new(ErrorKind::Busy, message))
    }

    /// Records the digest of a pattern, and returns its key.
    fn remember(&mut self, state: &State) -> Key {
        let key = key(self.space.name(), &state.pattern);
        Arc::make_mut(&mut self.digests).insert(key, entries_digest(&state.entries));
        key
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
            let line = PatternLine::new(&state, &hashes, self.form);
            self.event_hasher.add_pattern(&line);
            write_json_line(self.output, &line)?;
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
        Ok(write_json_line(self.output, &line)?)
    }
}
