//! Stores the changes of large patterns as rows of their own, because the row of such a pattern
//! would cost too much to rewrite for every event.
//!
//! A commit passes deltas for the pattern. They are appended to the pattern's **chain** of delta
//! rows, and a read applies the chain to the pattern's row, its **base**, like the operands of a
//! merge operator in an LSM tree. Once the chain is larger than the base, it is folded into a new
//! base. A write therefore costs a constant amount in the mean, and a read stays linear.
//!
//! A commit writes a new base, then deletes the old chain from its oldest row on, and then advances
//! the position. A crash can thus leave the newest rows of a chain on top of a base that includes
//! them. That is harmless for the same reason as any interrupted commit: applying events again in
//! their order changes nothing, once the replay has repeated the records after them too.
//!
//! The rows of this layer have the reserved space number, and no scan shows them.

use std::collections::BTreeMap;
use std::io;
use std::ops::Bound;
use std::sync::{Arc, Mutex, RwLock};

use itertools::Itertools;

use super::rows::{Kind, damaged, decode_pattern, encode_pattern};
use super::{Batch, Index, Visit, scan_with_changes};
use crate::model::codec::{read, split_value};
use crate::replica::{Delta, Stored};
use crate::storage::sharing::lock;

/// The space number that no space has.
const RESERVED: [u8; 2] = [0xff; 2];
/// The key of a delta row has this prefix, the space number and key of its pattern, and its number
/// in the chain. It sorts after all bases, and before all other rows that a commit changes later.
pub(super) const DELTAS: &[u8] = &[Kind::Pattern as u8, RESERVED[0], RESERVED[1]];
/// An empty row that precedes the first delta row. Earlier versions would read the bases alone.
/// They fail to decode this row as a space, and so rebuild the index.
const HAS_DELTAS: &[u8] = &[Kind::Space as u8, RESERVED[0], RESERVED[1]];
/// The size of a delta row without its value: its key, its checksum and sled's lengths.
const ROW_OVERHEAD: usize = 32;

/// Concatenated encoded [`Delta`]s in log order, by the key of their base.
pub type Deltas = BTreeMap<Arc<[u8]>, Vec<u8>>;

/// An index that accepts deltas for pattern rows. Any thread may read, but only one may write.
pub struct DeltaIndex {
    below: Arc<dyn Index>,
    state: Mutex<State>,
    /// Keeps a base from being replaced while it is read together with its chain.
    replacing: RwLock<()>,
}

struct State {
    /// By the key of the base.
    chains: BTreeMap<Arc<[u8]>, Chain>,
    /// Whether the index has the row [`HAS_DELTAS`].
    is_marked: bool,
}

#[derive(Clone, Copy)]
struct Chain {
    /// The bytes that can be appended before the chain is folded.
    capacity: usize,
    /// The number of the last row, or zero if there is none yet.
    last: u16,
}

impl Chain {
    fn new(base: &[u8]) -> Self {
        Self {
            capacity: base.len(),
            last: 0,
        }
    }

    /// Returns the chain with one more row, or `None` if it should be folded instead.
    fn extended(self, deltas: &[u8]) -> Option<Self> {
        Some(Self {
            capacity: self.capacity.checked_sub(ROW_OVERHEAD + deltas.len())?,
            last: self.last.checked_add(1)?,
        })
    }
}

/// The row of a pattern, and the concatenated deltas that apply to it.
pub struct Unfolded {
    pub base: Vec<u8>,
    pub deltas: Vec<u8>,
}

impl Unfolded {
    pub fn decode(&self) -> io::Result<Stored> {
        apply_deltas(&self.base, &self.deltas)
    }
}

fn apply_deltas(base: &[u8], mut deltas: &[u8]) -> io::Result<Stored> {
    let stored = decode_pattern(base)?;
    if deltas.is_empty() {
        return Ok(stored);
    }

    let deltas = std::iter::from_fn(|| {
        // A truncated delta fails to decode.
        let (first, rest) = split_value(deltas).unwrap_or((deltas, &[]));
        deltas = rest;
        (!first.is_empty()).then(|| read::<Delta>(first))
    });
    let folded = deltas.process_results(|deltas| stored.with_deltas(deltas));
    folded.map_err(damaged)?.ok_or_else(missing_base)
}

/// Returns a new base that includes the deltas.
fn fold(base: &[u8], deltas: &[u8]) -> io::Result<Vec<u8>> {
    apply_deltas(base, deltas).map(|stored| encode_pattern(&stored))
}

fn missing_base() -> io::Error {
    damaged("the row of a changed pattern is missing")
}

/// The common prefix of the keys of a chain.
fn chain_prefix(base_key: &[u8]) -> Vec<u8> {
    [DELTAS, &base_key[1..]].concat()
}

/// Returns the concatenated deltas of a chain.
fn read_chain(index: &dyn Index, base_key: &[u8]) -> io::Result<Vec<u8>> {
    let mut deltas = Vec::new();
    index.scan(&chain_prefix(base_key), &[], &mut |_, row| {
        deltas.extend_from_slice(row);
        Ok(true)
    })?;
    Ok(deltas)
}

/// Adds the deletions of a chain to `batch`.
fn delete_chain(index: &dyn Index, base_key: &[u8], batch: &mut Batch) -> io::Result<()> {
    index.scan(&chain_prefix(base_key), &[], &mut |key, _| {
        batch.insert(key.into(), None);
        Ok(true)
    })
}

/// Reads all chains, and deletes those whose pattern was being deleted at a crash.
fn load_chains(index: &dyn Index) -> io::Result<BTreeMap<Arc<[u8]>, Chain>> {
    let mut ends = BTreeMap::<Arc<[u8]>, (usize, u16)>::new();
    index.scan(DELTAS, &[], &mut |key, row| {
        let fields = key[DELTAS.len()..].split_last_chunk();
        let (pattern, number) = fields.ok_or_else(|| damaged("a key is truncated"))?;
        let base_key = [&[Kind::Pattern as u8], pattern].concat();
        let (bytes, last) = ends.entry(base_key.into()).or_default();
        *bytes += ROW_OVERHEAD + row.len();
        *last = u16::from_be_bytes(*number);
        Ok(true)
    })?;

    let mut chains = BTreeMap::new();
    let mut orphans = Batch::new();
    for (key, (bytes, last)) in ends {
        let Some(base) = index.get(&key)? else {
            delete_chain(index, &key, &mut orphans)?;
            continue;
        };
        let capacity = base.len().saturating_sub(bytes);
        chains.insert(key, Chain { capacity, last });
    }
    if !orphans.is_empty() {
        index.apply(&orphans)?;
    }
    Ok(chains)
}

impl DeltaIndex {
    /// Reads the chains in `below`, which takes time in proportion to their patterns.
    pub fn open(below: Arc<dyn Index>) -> io::Result<Self> {
        let state = State {
            chains: load_chains(&*below)?,
            is_marked: below.get(HAS_DELTAS)?.is_some(),
        };
        Ok(Self {
            below,
            state: Mutex::new(state),
            replacing: RwLock::default(),
        })
    }

    /// Like [`Index::get`], for a caller that decodes the pattern anyway.
    pub fn get_unfolded(&self, key: &[u8]) -> io::Result<Option<Unfolded>> {
        let has_chain = lock(&self.state).chains.contains_key(key);
        let _reading = has_chain.then(|| self.replacing.read());
        let mut deltas = Vec::new();
        if has_chain {
            deltas = read_chain(&*self.below, key)?;
        }
        Ok(self.below.get(key)?.map(|base| Unfolded { base, deltas }))
    }

    /// Applies `batch`, and then `deltas`.
    pub fn commit(&self, mut batch: Batch, deltas: Deltas) -> io::Result<()> {
        let below = &*self.below;

        let mut extended = Vec::new();
        for (key, deltas) in deltas {
            debug_assert!(*key < *DELTAS, "a base is written before its chain changes");
            if let Some(row) = batch.get_mut(&key) {
                let base = row.as_ref().ok_or_else(missing_base)?;
                *row = Some(fold(base, &deltas)?.into());
            } else if let Some(chain) = self.chain_of(&key)?.extended(&deltas) {
                let row_key = [&chain_prefix(&key), &chain.last.to_be_bytes()[..]].concat();
                batch.insert(row_key.into(), Some(deltas.into()));
                extended.push((key, chain));
            } else {
                let base = below.get(&key)?.ok_or_else(missing_base)?;
                let deltas = [read_chain(below, &key)?, deltas].concat();
                batch.insert(key, Some(fold(&base, &deltas)?.into()));
            }
        }

        let state = lock(&self.state);
        let replaced = batch.keys().filter(|key| state.chains.contains_key(*key));
        let replaced: Vec<_> = replaced.cloned().collect();
        let needs_mark = !state.is_marked && !extended.is_empty();
        drop(state);

        for key in &replaced {
            delete_chain(below, key, &mut batch)?;
        }
        if needs_mark {
            below.apply(&Batch::from([(HAS_DELTAS.into(), Some([].into()))]))?;
            below.drain()?;
        }
        let replacing = (!replaced.is_empty()).then(|| self.replacing.write());
        below.apply(&batch)?;
        drop(replacing);

        let mut state = lock(&self.state);
        state.is_marked |= needs_mark;
        for key in &replaced {
            state.chains.remove(key);
        }
        debug_assert!(state.is_marked || extended.is_empty());
        state.chains.extend(extended);
        Ok(())
    }

    /// Returns the chain of a pattern, which may be empty.
    fn chain_of(&self, key: &[u8]) -> io::Result<Chain> {
        if let Some(chain) = lock(&self.state).chains.get(key) {
            return Ok(*chain);
        }
        let base = self.below.get(key)?.ok_or_else(missing_base)?;
        Ok(Chain::new(&base))
    }

    /// Folds every chain into its base, so that the index below can be read without this layer.
    pub fn fold_all(&self) -> io::Result<()> {
        let keys: Vec<_> = lock(&self.state).chains.keys().cloned().collect();
        for key in keys {
            let row = self.get(&key)?.ok_or_else(missing_base)?;
            self.commit(Batch::from([(key, Some(row.into()))]), Deltas::new())?;
        }
        Ok(())
    }
}

/// Whether a row belongs to this layer.
fn is_own_row(key: &[u8]) -> bool {
    key.starts_with(DELTAS) || key == HAS_DELTAS
}

impl Index for DeltaIndex {
    fn get(&self, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        match self.get_unfolded(key)? {
            Some(Unfolded { base, deltas }) if deltas.is_empty() => Ok(Some(base)),
            Some(Unfolded { base, deltas }) => fold(&base, &deltas).map(Some),
            None => Ok(None),
        }
    }

    fn scan(&self, prefix: &[u8], from: &[u8], visit: &mut Visit<'_>) -> io::Result<()> {
        let bounds = (Bound::Included(from.max(prefix)), Bound::Unbounded);
        let state = lock(&self.state);
        let keys = state.chains.range::<[u8], _>(bounds).map(|(key, _)| key);
        let keys = keys.take_while(|key| key.starts_with(prefix));
        let keys: Vec<_> = keys.cloned().collect();
        drop(state);

        let folded = keys.into_iter().map(|key| {
            let row = self.get(&key);
            row.map(|row| (key, row.map(Into::into)))
        });
        let scan_bases = |visit: &mut Visit<'_>| {
            self.below.scan(prefix, from, &mut |key, row| {
                Ok(is_own_row(key) || visit(key, row)?)
            })
        };
        folded.process_results(|folded| scan_with_changes(scan_bases, folded, visit).map(drop))?
    }

    /// Skips the rows of this layer, which may be among the changes of another index.
    fn apply(&self, batch: &Batch) -> io::Result<()> {
        let mut batch = batch.clone();
        batch.retain(|key, _| !is_own_row(key));
        self.commit(batch, Deltas::new())
    }

    fn sync(&self) -> io::Result<()> {
        self.below.sync()
    }

    fn check(&self) -> io::Result<()> {
        self.below.check()
    }

    fn clear(&self) -> io::Result<()> {
        self.below.clear()?;
        let mut state = lock(&self.state);
        state.chains.clear();
        state.is_marked = false;
        Ok(())
    }

    fn is_fast_path(&self) -> bool {
        self.below.is_fast_path()
    }
}
