//! Tells whether a shared memory has corrected its copy of a personal fact.
//!
//! A copy has no link to its original. But its id is derived from its first text, and a correction
//! keeps the id. The answer is one bit, so it carries no text of a colleague.

use consilience::Pattern;
use foldhash::{HashMap, HashSet};

use crate::graph::group::fact_key;
use crate::graph::ids::nth_observation_id;
use crate::graph::matcher::search_key;
use crate::graph::pattern::Kind;
use crate::search::catalog::{ContentKey, Table, group_by_key, statement_key};

/// A text gets a new id each time it is deleted and stated again. This many are tried.
const IDS_PER_TEXT: u64 = 16;

/// The ids and texts in a shared memory. Holds no handle to its store.
#[derive(Default)]
pub struct Copies {
    /// Names and the ids of their facts, by search key: a copy adopts the existing spelling.
    entities: HashMap<String, Vec<(String, HashSet<String>)>>,
    texts: HashSet<ContentKey>,
}

impl Copies {
    pub fn of(table: &Table) -> Self {
        let entries = table.entries();
        let facts = entries.filter(|entry| entry.kind() == Some(Kind::Observation));
        let mut copies = Self::default();
        for facts in group_by_key(facts, |fact| Some(fact.name())) {
            let name = facts[0].name();
            copies.texts.extend(facts.iter().map(|fact| fact.key()));
            let ids = facts.iter().map(|fact| fact.id().into()).collect();
            let spellings = copies.entities.entry(search_key(name)).or_default();
            spellings.push((name.into(), ids));
        }
        copies
    }

    /// Returns whether a live fact first had the text of `original`, and none has it now.
    pub fn has_corrected(&self, original: &Pattern) -> bool {
        let Some((name, text)) = fact_key(original) else {
            return false;
        };
        let mut spellings = self.entities.get(&search_key(name)).into_iter().flatten();
        spellings.any(|(name, ids)| {
            !self.texts.contains(&statement_key(name, text))
                && (0..IDS_PER_TEXT).any(|n| ids.contains(&nth_observation_id(name, text, n)))
        })
    }
}
