//! Searches the files of a store for an erased text, and for the unsalted hashes of it.

use std::fs;
use std::path::Path;

use consilience_memory::{Memory, entity_name};
use data_encoding::HEXLOWER;
use serde_json::json;

use crate::fault::{Fault, Result, ensure};
use crate::history::Fact;
use crate::replica::Replica;

/// A history is too short to create one fact more often.
const IDS_PER_FACT: u64 = 10;
/// Preallocated files consist mostly of such blocks.
const UNWRITTEN: &[u8] = &[0; 256];

/// Byte strings that must be gone, each with the kind of fault if it is not.
pub struct Traces(Vec<(Vec<u8>, &'static str)>);

impl Traces {
    /// Returns the traces of an erased fact, except for those that belong to other facts. Fails if
    /// it still has a pin.
    pub fn of(fact: Fact, replica: &Replica) -> Result<Self> {
        let (space, held) = (replica.space(), replica.view()?.held());
        let mut traces = Vec::new();
        // Another entity's fact can have the text in a deleted version. A search must then find it.
        let found = Memory::new(space.clone()).facts_containing(fact.text)?;
        let is_of_other = found.iter().any(|other| entity_name(other) != fact.entity);
        if !held.texts().contains(fact.text) && !is_of_other {
            traces.push((fact.text.into(), "an erased text stays on disk"));
        }

        let tombstones = space.replication().tombstones()?;
        let settings = replica.personal.cluster().existing_settings()?;
        let memory = json!([space.inspect().shared_store_id()?, space.name()]).to_string();
        let pin_key = blake3::derive_key("consilience pin", memory.as_bytes());
        for id in ids(fact).filter(|id| held.iter().all(|row| row.id().as_str() != id)) {
            traces.push((id.clone().into(), "the id of an erased text stays on disk"));
            for space in tombstones.iter().chain([space]) {
                let hash = blake3::hash(&rmp_serde::to_vec(&(space.name(), &id))?);
                let key = &hash.as_bytes()[..16];
                for bytes in [key.into(), HEXLOWER.encode(key).into()] {
                    traces.push((bytes, "the key of an erased text stays on disk"));
                }
            }

            // A pin can arrive before its fact. If that was stated concurrently, under an id that
            // this machine does not know, both survive the erasure.
            if !space.trash().retired()?.contains(&id)? {
                continue;
            }

            // The pin of a shared fact is in another store, whose history is not erased.
            let pin = format!("pin-{}", blake3::keyed_hash(&pin_key, id.as_bytes()));
            if let Some(settings) = &settings {
                ensure(
                    settings.get(&pin)?.is_none(),
                    "an erased fact keeps its pin",
                )?;
            }
            traces.push((pin.into(), "the pin of an erased text stays on disk"));
        }
        Ok(Self(traces))
    }

    pub fn ensure_gone_from(&self, path: &Path) -> Result {
        // An open store can delete files at any time.
        for entry in fs::read_dir(path).into_iter().flatten().flatten() {
            self.ensure_gone_from(&entry.path())?;
        }
        let bytes = fs::read(path).unwrap_or_default();
        let written = bytes
            .chunks(UNWRITTEN.len())
            .filter(|block| *block != UNWRITTEN);
        let bytes = written.collect::<Vec<_>>().concat();

        // One pass for each trace would be too slow without optimization.
        let mut by_first_byte = vec![Vec::new(); 256];
        for entry in &self.0 {
            by_first_byte[usize::from(entry.0[0])].push(entry);
        }
        for (start, byte) in bytes.iter().enumerate() {
            for (trace, kind) in &by_first_byte[usize::from(*byte)] {
                if bytes[start..].starts_with(trace) {
                    return Err(Fault::new(kind)
                        .with(path.display())
                        .with(trace.escape_ascii()));
                }
            }
        }
        Ok(())
    }
}

/// Returns the ids that patterns get if they are created with this fact.
pub fn ids(Fact { entity, text }: Fact) -> impl Iterator<Item = String> {
    (0..IDS_PER_FACT).map(move |n| {
        let parts = match n {
            0 => json!([entity, text]),
            _ => json!([entity, text, n]),
        };
        format!(
            "observation-{}",
            &blake3::hash(parts.to_string().as_bytes()).to_hex()[..24]
        )
    })
}
