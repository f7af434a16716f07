//! Accepts the loss of damaged data without weakening removals and retractions.

use consilience_crdt::model::SpaceName;

use crate::error::Result;
use crate::tombstone::{Erased, space_of};
use crate::writer::{SpaceReplica, Writer, random};

/// Gives up on the lost data of `space`.
///
/// Tombstones find similar patterns by their embedding. A pattern that loses its embedding here is
/// therefore first recorded like one whose embedding was erased, so that tombstones find it by its
/// episodes instead.
pub fn accept_loss(writer: &Writer, space: &SpaceName) -> Result<()> {
    let tombstone_space = space_of(space);
    if writer.space(&tombstone_space).is_some() {
        let patterns = writer.run(space, SpaceReplica::with_lost_embedding)?;
        // The existing sentinels may be lost too, so these markers start a new one.
        for update in Erased::default().record_lost_embeddings(patterns.iter(), random()?)? {
            writer.write(&tombstone_space, vec![(update, 0)])?;
        }
    }
    writer.run(space, SpaceReplica::accept_loss)
}
