//! Reads one pattern as an entity, a fact or a relation.
//!
//! Patterns written by other programs also appear as facts. Their label, or else their id, serves
//! as the entity name.

use std::borrow::Cow;
use std::fmt;

use consilience::{EpisodeId, Pattern, PatternId};
use serde::{Deserialize, Serialize};

use super::record::{CORRECTION, MERGED, Record};
use crate::support::time::timestamp;

/// The length of an episode timestamp such as `2026-12-20T08:00:00.000000Z`.
const TIMESTAMP_LEN: usize = 27;
/// The number of hex digits that distinguish sessions with the same name.
pub const SESSION_SUFFIX_LEN: usize = 4;
/// The number of hex digits of the hash in a pattern id. Among a million facts, the probability
/// of a collision is 1 in 10^17.
pub const ID_HASH_LEN: usize = 24;
/// The type of an entity whose facts are standing instructions within one project.
pub const PROJECT_FEEDBACK: &str = "project feedback";

/// A directed, typed edge between two entities.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Relation {
    /// The name of the source entity.
    pub from: String,
    /// The name of the target entity.
    pub to: String,
    /// The type, such as "works at".
    #[serde(rename = "relationType")]
    pub kind: String,
}

impl fmt::Display for Relation {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        write!(f, "{} {} {}", self.from, self.kind, self.to)
    }
}

/// The sort key of a pattern: the time it was first written, then its id. This yields the same
/// creation order on all nodes.
pub type SortKey = (String, PatternId);

/// The role of a pattern in the graph, as encoded in its id.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Kind {
    /// A person, thing or project.
    Entity,
    /// A fact about an entity.
    Observation,
    /// An edge between two entities.
    Relation,
}

impl Kind {
    /// Returns the kind of a pattern, or `None` if another program wrote it.
    pub fn of(pattern: &Pattern) -> Option<Self> {
        Self::of_id(pattern.id.as_str())
    }

    /// Like [`Kind::of`], for a pattern id.
    pub fn of_id(id: &str) -> Option<Self> {
        let (kind, hash) = id.split_once('-')?;
        let is_hash =
            hash.len() == ID_HASH_LEN && hash.bytes().all(|byte| byte.is_ascii_hexdigit());
        match kind {
            _ if !is_hash => None,
            "entity" => Some(Self::Entity),
            "observation" => Some(Self::Observation),
            "relation" => Some(Self::Relation),
            _ => None,
        }
    }
}

/// Returns whether the type of an entity says that it is a person.
pub fn is_person_type(kind: &str) -> bool {
    let kind = kind.to_lowercase();
    kind.contains("person") || kind == "user"
}

/// Returns whether the name or type of an entity says that it lists the user's preferences.
pub fn names_preferences(name_or_type: &str) -> bool {
    name_or_type.to_lowercase().contains("preference")
}

/// Returns whether the facts of an entity with this type are the user's standing instructions.
pub fn is_instructions_type(kind: &str) -> bool {
    names_preferences(kind) || kind == PROJECT_FEEDBACK
}

/// Returns whether a pattern is part of the graph, which requires a text or a label. One of our own
/// facts requires a text: a write that is concurrent with its deletion can leave it without one.
pub fn is_memory(pattern: &Pattern) -> bool {
    pattern.text.is_some()
        || pattern.label.is_some() && Kind::of(pattern) != Some(Kind::Observation)
}

/// Returns whether a pattern is a fact or a relation, and not an entity or a pattern without text.
pub fn is_statement(pattern: &Pattern) -> bool {
    is_memory(pattern) && Kind::of(pattern) != Some(Kind::Entity)
}

/// Returns the name of the entity that a pattern belongs to: its label, or else its id.
pub fn entity_name(pattern: &Pattern) -> &str {
    let is_named = pattern.text.is_some() || Kind::of(pattern).is_some();
    if is_named && pattern.label.is_some() {
        label(pattern)
    } else {
        pattern.id.as_str()
    }
}

/// The label of a pattern. Empty if it has none.
pub fn label(pattern: &Pattern) -> &str {
    pattern.label.as_ref().map_or("", |label| label.as_str())
}

/// Returns the text of a pattern. For patterns of other programs, falls back to the label.
pub fn text(pattern: &Pattern) -> &str {
    match &pattern.text {
        Some(text) => text.as_ref(),
        // An entity without a type has no text. Do not fall back to the label, which is its name.
        None if Kind::of(pattern).is_some() => "",
        None => label(pattern),
    }
}

/// Renders a pattern as one readable statement, such as "Anna works at the library".
pub fn statement(pattern: &Pattern) -> Cow<'_, str> {
    let text = text(pattern);
    match Kind::of(pattern) {
        Some(Kind::Relation) => {
            relation(pattern).map_or(text.into(), |relation| relation.to_string().into())
        }
        Some(Kind::Entity) if text.is_empty() => entity_name(pattern).into(),
        Some(Kind::Entity) => format!("{} ({text})", entity_name(pattern)).into(),
        _ => text.into(),
    }
}

/// Returns the entity name and statement of a pattern as one string, for word matching.
pub fn searchable_text(pattern: &Pattern) -> String {
    format!("{} {}", entity_name(pattern), statement(pattern))
}

/// Splits an episode id into its session and timestamp. Episode ids from other programs have no
/// timestamp and are returned whole.
pub fn parse_episode_id(episode: &EpisodeId) -> (&str, Option<&str>) {
    let parts = Record::split(episode.as_str()).1.rsplit_once('/');
    match parts.filter(|(_, time)| time.len() == TIMESTAMP_LEN && time.ends_with('Z')) {
        Some((session, time)) => (
            session
                .trim_end_matches(CORRECTION)
                .trim_end_matches(MERGED),
            Some(time),
        ),
        None => (episode.as_str(), None),
    }
}

/// Returns the earliest episode timestamp of a pattern as a string that sorts chronologically.
/// Empty if another program wrote the pattern.
pub fn first_recorded(pattern: &Pattern) -> &str {
    pattern
        .episodes
        .iter()
        .filter_map(|episode| parse_episode_id(episode).1)
        .min()
        .unwrap_or_default()
}

pub fn sort_key(pattern: &Pattern) -> SortKey {
    (creation_time(pattern), pattern.id.clone())
}

/// Returns the time part of a pattern's [`SortKey`]: its earliest episode timestamp, or the time it
/// was last observed if another program wrote it.
fn creation_time(pattern: &Pattern) -> String {
    let last = || pattern.last_observed().and_then(timestamp);
    match first_recorded(pattern) {
        "" => last().map_or(String::new(), |at| format!("{at:.6}")),
        first => first.into(),
    }
}

/// Parses the pattern of a relation. Returns `None` if another program has overwritten its text.
pub fn relation(pattern: &Pattern) -> Option<Relation> {
    let [kind, to]: [String; 2] = serde_json::from_str(text(pattern)).ok()?;
    Some(Relation {
        from: entity_name(pattern).into(),
        to,
        kind,
    })
}
