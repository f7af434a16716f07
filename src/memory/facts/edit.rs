//! The changes that can be made to a memory.

use std::collections::BTreeSet;
use std::time::Duration;

use consilience::{EpisodeId, Pattern, PatternId, Store};

use crate::graph::pattern::Relation;
use crate::graph::record::{Place, Record, current_records};

/// One change, for [`Batch::apply`](super::apply::Batch::apply). Except for `Revise` and `Retract`,
/// an edit that names one pattern of a fact applies to all its patterns.
pub enum Edit<'a> {
    /// Writes an entity's own pattern, with this type.
    Entity {
        name: &'a str,
        kind: &'a str,
        source: Source,
    },
    /// Writes a relation.
    Relation(&'a Relation),
    /// Creates or confirms a fact. Skipped with a warning if that would undo a correction, or if an
    /// import would undo a deletion.
    State {
        entity: &'a str,
        text: &'a str,
        source: Source,
    },
    /// Replaces all versions of a text. If another fact has the new text, it succeeds this one.
    Correct { fact: &'a Pattern, text: &'a str },
    /// Like `State`, for a fact that takes over from another one.
    Succeed {
        entity: &'a str,
        text: &'a str,
        inherited: Inherited,
    },
    /// Replaces the places where a fact holds.
    Assign { fact: &'a Pattern, place: Place },
    /// Sets or removes a pin in the `personal` store.
    Pin {
        fact: &'a Pattern,
        is_pinned: bool,
        personal: &'a Store,
    },
    /// Gives an imported pattern the entity and text that its line has now, and adds episodes.
    /// The pattern may be one that an import has retracted.
    Revise {
        fact: &'a Pattern,
        entity: &'a str,
        text: &'a str,
        episodes: Vec<String>,
    },
    /// Removes episodes of imports from a pattern. If it has no others and `restored` is set, it
    /// moves to the trash with that episode as its source.
    Retract {
        id: &'a PatternId,
        episodes: &'a BTreeSet<EpisodeId>,
        restored: Option<&'a str>,
    },
    /// Moves an entity, a fact or a relation to the trash.
    Delete(&'a str),
    /// Undoes a deletion, unless the fact has been stated again. A fact brings its entity back.
    Restore(&'a str),
    /// Erases live or deleted facts, and the history of the space. The commit waits up to `timeout`
    /// for the connected nodes.
    Erase {
        ids: &'a BTreeSet<String>,
        timeout: Duration,
    },
    /// Erases the pins of exactly these patterns from the `personal` store.
    ErasePins {
        ids: &'a [String],
        personal: &'a Store,
    },
    /// Erases everything that the space has held, and waits up to `timeout` for connected nodes.
    EraseSpace { timeout: Duration },
}

/// Who makes a statement.
pub enum Source {
    /// A user or an assistant.
    Session,
    /// An import, with the episodes that cite its files. Without any, it cites the session.
    Import(Vec<String>),
}

/// What a fact passes on to its successor.
pub struct Inherited {
    /// The places where it holds.
    pub records: Vec<Record>,
    /// The user's personal store, if the successor is to be pinned.
    pub pinned_in: Option<Store>,
}

impl Inherited {
    /// Returns the places of a fact's patterns, without a pin.
    pub fn places_of(patterns: &[Pattern]) -> Self {
        Self {
            records: patterns.iter().flat_map(current_records).collect(),
            pinned_in: None,
        }
    }
}
