//! Removing the opinions of nodes that no longer exist.

use std::collections::{BTreeMap, BTreeSet};

use consilience_crdt::model::ReplicaId;

use crate::error::{Error, ErrorKind, Result};
use crate::process::Call;
use crate::store::handle::Store;
use crate::store::space::Space;

/// The number of patterns per write. Other writers wait for at most one batch.
const BATCH_SIZE: usize = 256;

pub fn count(store: &Store) -> Result<BTreeMap<String, usize>> {
    let mut counts = BTreeMap::new();
    for space in replicated_spaces(store)? {
        for pattern in &space.readable() {
            for opinion in pattern?.sources.opinions {
                *counts.entry(opinion.replica.to_string()).or_default() += 1;
            }
        }
    }
    Ok(counts)
}

pub fn remove(store: &Store, replicas: &[&str]) -> Result<usize> {
    let replicas: BTreeSet<_> = replicas.iter().copied().map(parse).collect::<Result<_>>()?;
    let mut changed = 0;
    for space in replicated_spaces(store)? {
        let mut ids = Vec::new();
        for pattern in &space.readable() {
            let pattern = pattern?;
            let mut opinions = pattern.sources.opinions.iter();
            if opinions.any(|opinion| replicas.contains(&opinion.replica)) {
                ids.push(pattern.id);
            }
        }
        for batch in ids.chunks(BATCH_SIZE) {
            changed +=
                space.call(|name| Call::remove_opinions(name, batch.to_vec(), replicas.clone()))?;
        }
    }
    Ok(changed)
}

fn replicated_spaces(store: &Store) -> Result<Vec<Space>> {
    let names = store.spaces()?.into_iter().filter(|name| !name.is_local());
    names.map(|name| store.existing_space(name)).collect()
}

fn parse(text: &str) -> Result<ReplicaId> {
    match u64::from_str_radix(text, 16) {
        Ok(id) if text.len() == 16 => Ok(ReplicaId(id)),
        _ => {
            let message = format!("\"{text}\" is not a replica id of 16 hexadecimal digits");
            Err(Error::new(ErrorKind::Invalid, message))
        }
    }
}
