//! Converts an index whose blocks are sorted by episode, and that has no table of episodes.
//!
//! The row with the position of such an index names no layout. A head has nine fields, and the key
//! of a block is [`BLOCKS`], the space number, the key of the pattern, and the exclusive end of a
//! range of episodes. A block holds the start of that range, its actors, and its sorted pairs.
//!
//! Each pattern gets its new blocks before its new head. The old blocks are deleted once all heads
//! are durable, and the layout is recorded last.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use consilience_crdt::model::codec::read;
use consilience_crdt::model::{Actor, Digest, Dot, Entries, EpisodeId, PatternId, SpaceName};
use consilience_crdt::replica::{Places, Position, Stored};
use serde::de::IgnoredAny;
use serde_bytes::ByteBuf;

use crate::storage::blocks::{
    Interrupted, Pair, PatternRows, Rows, add_pairs, checksum, correct_space, lay_out,
    repair_torn_rows,
};
use crate::storage::drops::delete_range;
use crate::storage::index::rows::{self, Kind, POSITION, damaged};
use crate::storage::index::{Batch, Index};
use crate::storage::log::Log;

const BLOCKS: &[u8] = &[Kind::Lost as u8, 0xff, 0xff];
/// Empty rows that mark an index with blocks.
const GUARD_ROWS: [&[u8]; 2] = [&[Kind::Lost as u8], &[Kind::Space as u8, 0xff, 0xff, 1]];
/// The end of a pattern's last block.
const LAST_END: &[u8] = &[0xff];
/// The first byte of an array of nine values.
const HEAD: u8 = 0x99;

/// The id, the entries without episodes, the contents, and as the seventh field the checksum.
type Head = (
    PatternId,
    Entries,
    Places,
    IgnoredAny,
    IgnoredAny,
    IgnoredAny,
    u64,
    IgnoredAny,
    IgnoredAny,
);
type Block = (ByteBuf, Vec<Actor>, Vec<(EpisodeId, usize, u64)>);

/// Converts an index that covers the log up to `position`, and repairs what a crash has torn. Takes
/// time in proportion to all episodes.
pub fn convert(
    index: &dyn Index,
    log: &Log,
    position: Position,
    interrupted: &Interrupted,
    spaces: &BTreeMap<u16, &SpaceName>,
) -> io::Result<()> {
    for (&number, name) in spaces {
        let mut keys = BTreeSet::new();
        let prefix = rows::key(Kind::Pattern, number, &[]);
        index.scan(&prefix, &[], &mut |key, row| {
            if row.get(size_of::<Digest>()) == Some(&HEAD) {
                keys.insert(rows::digest_of(key)?);
            }
            Ok(true)
        })?;

        for key in keys {
            let rows = Rows::new(index, number).pattern(key);
            let stored = read_pattern(index, &rows, interrupted)?;
            index.apply(&lay_out(&rows, stored.as_ref(), name, log)?)?;
        }
    }

    repair_torn_rows(index, log, interrupted, spaces)?;
    for (&number, name) in spaces {
        correct_space(index, number, name)?;
    }
    index.sync()?;

    // No space has the highest number, with which the keys of the new rows continue.
    delete_range(index, BLOCKS, &[BLOCKS, &u16::MAX.to_be_bytes()].concat())?;
    index.apply(&GUARD_ROWS.map(|key| (key.into(), None)).into())?;
    let row = rows::encode_position(position).into();
    index.apply(&Batch::from([(POSITION.into(), Some(row))]))?;
    index.sync()
}

fn read_pattern(
    index: &dyn Index,
    rows: &PatternRows<'_>,
    interrupted: &Interrupted,
) -> io::Result<Option<Stored>> {
    let row = index.get(&rows::key(Kind::Pattern, rows.space.number, &rows.key.0))?;
    let fields = row.as_ref().and_then(|row| row.get(size_of::<Digest>()..));
    let head: Head = read(fields.unwrap_or_default()).map_err(damaged)?;
    let (id, mut entries, contents, _, _, _, expected, _, _) = head;

    let pairs = match read_pairs(index, rows) {
        Ok(pairs) if checksum(&pairs) == expected => pairs,
        survived => interrupted.roll_back(rows, survived, expected)?,
    };
    add_pairs(&mut entries, pairs);
    Ok(Stored::new(&id, entries, contents))
}

/// Fails unless the blocks cover every episode. Where two ranges overlap after an interrupted
/// split, the first block counts.
fn read_pairs(index: &dyn Index, rows: &PatternRows<'_>) -> io::Result<Vec<Pair>> {
    let missing = || damaged("a block of a large pattern is missing");
    let prefix = [BLOCKS, &rows.space.number.to_be_bytes(), &rows.key.0].concat();
    let mut pairs = Vec::new();
    let mut covered = Vec::new();
    index.scan(&prefix, &[], &mut |key, row| {
        let (start, actors, fields): Block = read(row).map_err(damaged)?;
        if *start > covered {
            return Err(missing());
        }
        for (episode, actor, counter) in fields {
            let actor = *actors.get(actor).ok_or_else(missing)?;
            if *episode.as_str().as_bytes() >= *covered {
                pairs.push((episode, Dot { actor, counter }));
            }
        }
        covered = key[prefix.len()..].to_vec();
        Ok(true)
    })?;

    if covered != LAST_END {
        return Err(missing());
    }
    Ok(pairs)
}
