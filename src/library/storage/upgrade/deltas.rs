//! Migrates an index that stores the changes of large patterns as **deltas**. Rebuilding the index
//! instead would lose data if the log is damaged.
//!
//! A delta row has concatenated events, each with the places of its contents. Its key is
//! [`DELTAS`], the space number and key of the pattern, and a sequence number. A crash can leave
//! the newest deltas on a pattern that includes them, and applying those again changes nothing.

use std::collections::BTreeSet;
use std::io;

use consilience_crdt::model::codec::{read, split_value};
use consilience_crdt::model::{Event, Key};
use consilience_crdt::replica::{Places, Stored};

use crate::storage::blocks::{Row, Rows};
use crate::storage::index::rows::{self, Kind, damaged};
use crate::storage::index::{Batch, Index};

/// An empty row that marks an index with deltas.
const HAS_DELTAS: &[u8] = &[Kind::Space as u8, 0xff, 0xff];
const DELTAS: &[u8] = &[Kind::Pattern as u8, 0xff, 0xff];

/// Applies all deltas to their patterns, which stay in one row each until their next change.
pub fn migrate(index: &dyn Index) -> io::Result<()> {
    if index.get(HAS_DELTAS)?.is_none() {
        return Ok(());
    }

    let mut patterns = BTreeSet::new();
    index.scan(DELTAS, &[], &mut |key, _| {
        let space = rows::space_of(&key[DELTAS.len() - 1..])?;
        patterns.insert((space, rows::key_at(key, DELTAS.len() + size_of::<u16>())?));
        Ok(true)
    })?;
    for (space, key) in patterns {
        migrate_pattern(index, space, key)?;
    }
    index.apply(&Batch::from([(HAS_DELTAS.into(), None)]))
}

fn migrate_pattern(index: &dyn Index, space: u16, key: Key) -> io::Result<()> {
    let mut batch = Batch::new();
    let mut deltas = Vec::new();
    let prefix = [DELTAS, &space.to_be_bytes(), &key.0].concat();
    index.scan(&prefix, &[], &mut |key, row| {
        batch.insert(key.into(), None);
        deltas.extend_from_slice(row);
        Ok(true)
    })?;

    // The pattern is missing if a crash has interrupted its removal.
    if let Some(mut stored) = Rows::new(index, space).pattern(key).stored()? {
        let mut rest = &deltas[..];
        while !rest.is_empty() {
            let delta;
            (delta, rest) = split_value(rest).ok_or_else(|| damaged("a delta is truncated"))?;
            let (event, contents): (Event, Places) = read(delta).map_err(damaged)?;
            stored.entries.apply(&event);
            stored.contents.extend(contents);
        }

        let current = Stored::new(&stored.pattern, stored.entries, stored.contents);
        let row = current.map(|current| Row::encode_small(&current).into());
        batch.insert(rows::key(Kind::Pattern, space, &key.0).into(), row);
    }
    index.apply(&batch)
}
