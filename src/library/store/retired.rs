//! [`Retired`]: the ids that an application does not want to use again. `tombstone/retired.rs` has
//! their encoding.

use std::collections::BTreeSet;

use consilience_crdt::model::{EpisodeId, PatternId};

use super::space::{Space, parse_ids, timestamped};
use super::trash::Trash;
use crate::error::{ErrorKind, Result};
use crate::tombstone::RetiredHeader;
use crate::writer::random;

/// The most ids per write, which must fit into one call to another process.
const BATCH_SIZE: usize = 16_384;

/// The ids that any node has [retired](Trash::retire) in a space. Returned by [`Trash::retired`].
///
/// Cheap to clone. Each method reads the current state, without loading the set.
#[derive(Clone, Debug)]
pub struct Retired {
    space: Space,
}

impl Trash<'_> {
    /// Adds ids to a replicated set that only grows, so that an application can avoid using the id
    /// of a removed pattern again. Writes nothing for ids that are already retired.
    ///
    /// Retiring an id neither hides a pattern nor prevents writes to it. The set holds salted
    /// hashes and outlasts every erasure, so whoever can read the store can test a guessed id
    /// against it. It is stored with the [tombstones](crate::Replication::tombstones), and later
    /// removals are [tracked](Self::was_removed).
    pub fn retire(&self, ids: impl IntoIterator<Item = impl AsRef<str>>) -> Result<()> {
        let ids: BTreeSet<PatternId> = parse_ids(ids)?;
        // Damage must not prevent a deletion. At worst, an id is recorded twice.
        let read = |id: &str| match markers(self.space, id) {
            Err(error) if error.kind() == ErrorKind::Damaged => Ok(None),
            sentinel => sentinel,
        };

        for batch in Vec::from_iter(ids).chunks(BATCH_SIZE) {
            let header = RetiredHeader::read(read(RetiredHeader::ID)?);
            let mut new = Vec::new();
            for id in batch {
                if !header.contains(id.as_str(), read)? {
                    new.push(id);
                }
            }
            if !new.is_empty() {
                self.create()?;
                let tombstones = self.space.tombstone_space();
                tombstones.change_all(timestamped(header.updates(&new, random()?)?))?;
            }
        }
        Ok(())
    }

    /// Returns a handle for looking up [retired](Self::retire) ids.
    pub fn retired(&self) -> Result<Retired> {
        Ok(Retired {
            space: self.space.clone(),
        })
    }
}

impl Retired {
    /// Returns whether `id` is retired. Fails with [`ErrorKind::Damaged`] if the part of the set
    /// that would hold it is unreadable.
    pub fn contains(&self, id: &str) -> Result<bool> {
        self.header()?
            .contains(id, |bucket| markers(&self.space, bucket))
    }

    /// Returns a number that changes whenever the set grows, and is 0 while the set is empty. Nodes
    /// that are in sync return the same number. Compare it only for equality.
    pub fn version(&self) -> Result<u64> {
        Ok(self.header()?.version())
    }

    fn header(&self) -> Result<RetiredHeader> {
        markers(&self.space, RetiredHeader::ID).map(RetiredHeader::read)
    }
}

fn markers(space: &Space, sentinel: &str) -> Result<Option<BTreeSet<EpisodeId>>> {
    Ok(space.tombstone(sentinel)?.map(|sentinel| sentinel.episodes))
}
