//! Narrows a search to the documents that can match a filter, using the posting lists of its terms.

use std::collections::BTreeSet;
use std::io;

use super::{Condition, Filter, Operator};
use crate::search::index::postings::{intersect, unite};

/// Returns the posting list of a metadata term.
type Lookup<'a> = &'a dyn Fn(&str) -> io::Result<Vec<u32>>;

impl Filter {
    /// Returns a superset of the matching documents, or `None` if the index cannot rule out any.
    /// Ranges are not indexed.
    pub(in crate::search) fn candidates(&self, lookup: Lookup) -> io::Result<Option<Vec<u32>>> {
        match &self.0 {
            Ok(tree) => tree.root.candidates(lookup),
            Err(_) => Ok(Some(Vec::new())),
        }
    }
}

impl Condition {
    fn candidates(&self, lookup: Lookup) -> io::Result<Option<Vec<u32>>> {
        let lists = |terms: &BTreeSet<String>| -> io::Result<Vec<_>> {
            terms.iter().map(|term| lookup(term)).collect()
        };
        let (operator, conditions) = match self {
            Self::Fields { terms, .. } => return Ok(intersect(lists(terms)?)),
            Self::OneOf { terms, .. } => return Ok(Some(unite(&lists(terms)?))),
            Self::Range(..) | Self::Observed(_) => return Ok(None),
            Self::Group(operator, conditions) => (operator, conditions),
        };

        // Combine as we go, so that a filter with many conditions holds only two lists at a time.
        let mut combined = (*operator == Operator::Or).then(Vec::new);
        for condition in conditions {
            let lists = [combined, condition.candidates(lookup)?];
            combined = match (operator, lists) {
                (Operator::And, lists) => intersect(lists.into_iter().flatten().collect()),
                (Operator::Or, [Some(a), Some(b)]) => Some(unite(&[a, b])),
                (Operator::Or, _) => return Ok(None),
            };
        }
        Ok(combined)
    }
}
