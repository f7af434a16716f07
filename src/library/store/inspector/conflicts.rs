//! The patterns of a space that nodes have described differently.

use consilience_crdt::model::PatternId;

use super::Inspector;
use super::groups::by_evidence;
use crate::error::Result;

/// A disagreement that an application or user should review.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Conflict {
    /// Nodes concurrently wrote different embeddings or texts for this pattern. To resolve the
    /// conflict, observe the pattern again with an embedding or a text.
    Descriptions(PatternId),
}

impl Inspector<'_> {
    /// Lists the patterns with conflicting descriptions, those with the most episodes first.
    ///
    /// Reads all patterns.
    pub fn conflicts(&self) -> Result<Vec<Conflict>> {
        let mut conflicting = Vec::new();
        for pattern in self.space {
            let pattern = pattern?;
            if pattern.is_conflict {
                conflicting.push(pattern);
            }
        }

        conflicting.sort_by(by_evidence);
        let ids = conflicting.into_iter().map(|pattern| pattern.id);
        Ok(ids.map(Conflict::Descriptions).collect())
    }
}
