//! The backend of the web UI's memories page: the details, history and trash of facts, and the
//! helpers that the other endpoints share.
//!
//! Each endpoint is served by one method of [`Memories`], which returns its JSON body. Lists are
//! capped to keep responses small.
//!
//! A fact is a pattern with a text or a label in a replicated space.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{SystemTime, UNIX_EPOCH};

use consilience::{EpisodeId, Forgotten, PastChange, Pattern, Snapshot, Space, excerpt};
use itertools::Itertools;
use serde_json::{Value, json};

use super::paging::{Paging, limited};
use super::scope::{Scope, Stores, has_only_patterns, labelled};
use crate::error::Result;
use crate::facts::Memory;
use crate::graph::group::{fact_key, merge};
use crate::graph::pattern::{
    Kind, Relation, is_memory, label, parse_episode_id, relation, statement, text,
};
use crate::graph::pins::Pins;
use crate::interfaces::inspect::Writers;
use crate::interfaces::reader::{Reader, Shared, Source};
use crate::support::store::DEFAULT_SPACE;

/// Length of a text excerpt in a list, in characters.
pub const EXCERPT_CHARS: usize = 300;
/// Maximum number of sources shown for a fact or change.
const MAX_SOURCES: usize = 5;
/// The number of relations that are shown for an entity, until the user asks for all.
pub const MAX_RELATIONS: usize = 50;
/// The number of changes that are shown for a fact, until the user asks for all.
const MAX_CHANGES: usize = 50;
/// Maximum number of concurrently written texts shown for a fact. Each node contributes at most
/// one, and the user needs to see all of them to resolve the conflict.
const MAX_OTHER_TEXTS: usize = 64;
/// Maximum number of members named for a shared memory.
const MAX_MEMBERS: usize = 20;

/// The facts in all replicated spaces of a store, and in its shared memories.
pub struct Memories {
    pub stores: Stores,
    /// The name of this node.
    pub node: String,
    /// The space to propose for new facts, if the user has named one.
    pub preferred_space: Option<String>,
}

impl Memories {
    pub fn new(stores: Stores, node: &str, preferred_space: Option<String>) -> Self {
        Self {
            stores,
            node: node.into(),
            preferred_space,
        }
    }

    /// The full text, the relations and the history of one fact. `None` if it does not exist.
    pub fn details(
        &self,
        memory: Option<&str>,
        space: &str,
        id: &str,
        paging: Paging,
    ) -> Result<Option<Value>> {
        let Some(scope) = self.stores.open(memory)? else {
            return Ok(None);
        };
        let Some(space) = scope.space(space)? else {
            return Ok(None);
        };
        let patterns = space.readable().snapshot()?;
        let Some(pattern) = patterns.get(id).filter(|pattern| is_memory(pattern)) else {
            return Ok(None);
        };

        let relations = relations(&patterns, label(pattern)).map(|(relation, _)| relation);
        let pins = Pins::read(&self.stores.open_served()?.store)?;
        let pins = pins.of(&space)?;
        let key = fact_key(pattern);
        let mut group = patterns
            .values()
            .filter(|other| other.id == id || key.is_some() && fact_key(other) == key);
        let fact = merge(group.clone()).unwrap_or_else(|| pattern.clone());
        let body = json!({
            "text": statement(pattern),
            "other_texts": limited(&fact.other_texts, MAX_OTHER_TEXTS),
            "revision": revision(scope.shared.as_deref(), [&*fact]),
            "relations": paging.beside(relations, MAX_RELATIONS),
            "is_pinned": group.any(|pattern| pins.contains(pattern)),
            "history": self.history(&scope, &space, id, paging)?,
        });
        let memory = Memory::new(space).into();
        let source = Source::new(scope.name(), memory, scope.shared.clone());
        Ok(Some(labelled(&source, body, Some(&fact))))
    }

    /// Returns the facts deleted in the last 90 days that contain all of `words`, latest first.
    /// `memory` restricts the list to the personal memory or to a shared one.
    pub fn deleted(&self, memory: Option<&str>, words: &str, paging: Paging) -> Result<Value> {
        let reader = self.stores.reader(memory)?;
        let mut deletions = Vec::new();
        for (source, found) in reader.read(|source| source.memory.readable_forgotten(words))? {
            deletions.extend(found.into_iter().map(|deletion| (source, deletion)));
        }

        deletions.sort_by_key(|(_, deletion)| Reverse(deletion.at));
        let mut sizes = BTreeMap::<String, usize>::new();
        for entry in &deletions {
            *sizes.entry(deletion_key(entry)).or_default() += 1;
        }
        let rows = paging.select(deletions.iter()).map(|entry| {
            let (
                source,
                Forgotten {
                    pattern, at, by, ..
                },
            ) = entry;
            let key = deletion_key(entry);
            let row = json!({
                "space": source.memory.space().name(),
                "pattern": pattern.id,
                "about": label(pattern),
                "text": excerpt(&statement(pattern), "", EXCERPT_CHARS),
                "deleted": seconds(*at),
                "by": by,
                "deletion_size": sizes[&key],
                "deletion": key,
            });
            // The trash does not record which machines wrote a fact, so there is no author.
            labelled(source, row, None)
        });
        let body = json!({
            "node": self.node,
            "deleted": { "shown": rows.collect::<Value>(), "omitted": deletions.len().saturating_sub(paging.end()) },
        });
        let served = self.stores.open_served()?;
        Ok(with_shared_memories(body, &served, &reader))
    }

    /// Returns the name of the space to propose for new facts, given all replicated spaces. `None`
    /// if the user must choose, because any of them could be another person's.
    pub fn space_for_additions<'a>(&self, spaces: &'a [Space]) -> Option<&'a str> {
        let find = |name: &str| spaces.iter().find(|space| space.name() == name);
        let preferred = self.preferred_space.as_deref().and_then(find);
        match (preferred.or_else(|| find(DEFAULT_SPACE)), spaces) {
            (Some(space), _) => Some(space.name()),
            (None, []) => Some(DEFAULT_SPACE),
            (None, [only]) if matches!(has_only_patterns(only), Ok(false)) => Some(only.name()),
            (None, _) => None,
        }
    }

    /// The changes of a fact, latest first.
    fn history(&self, scope: &Scope, space: &Space, id: &str, paging: Paging) -> Result<Value> {
        let changes = space.inspect().history(id)?;
        let writers = Writers::read(&scope.store)?.with_default_name(&self.node);

        // Most facts have only ever had one text. The page already shows it, so omit it here.
        let texts: BTreeSet<&str> = changes.iter().filter_map(written_text).collect();
        let rows = changes.iter().rev().map(|change| {
            let replica = change.replica.as_deref();
            let node = replica.map(|_| writers.short_name(replica));
            let text = written_text(change).filter(|_| texts.len() > 1);
            json!({
                "time": change.at.map(seconds),
                "node": node,
                "sources": sources(&change.episodes),
                "removed": change.removed.len(),
                "is_removal": change.is_removal,
                "confidence": change.confidence,
                "text": text.map(|text| excerpt(text, "", EXCERPT_CHARS)),
                "is_partial": change.is_partial,
            })
        });
        Ok(paging.beside(rows, MAX_CHANGES))
    }
}

/// Identifies the command or tool call that has deleted a fact.
fn deletion_key((source, deletion): &(&Source, Forgotten)) -> String {
    let at = deletion.at.duration_since(UNIX_EPOCH).unwrap_or_default();
    let space = source.memory.space().name();
    format!("{} {space} {} {}", source.name, at.as_nanos(), deletion.by)
}

/// Adds the shared memories and the notices to a response, if there are any.
pub fn with_shared_memories(mut body: Value, served: &Scope, reader: &Reader) -> Value {
    if served.shared.is_some() || reader.has_shared() {
        let served = served.shared.iter().map(|shared| describe(shared, true));
        let attached = reader.attached.iter().map(|shared| describe(shared, false));
        body["shared"] = served.chain(attached).collect();
    }
    let notices = reader.notices();
    if !notices.is_empty() || body.get("shared").is_some() {
        body["notices"] = notices.into();
    }
    body
}

/// Describes a shared memory and its current members.
fn describe(shared: &Shared, is_served: bool) -> Value {
    let members = shared.membership.list().iter();
    let members = members.filter(|member| !member.is_removed);
    json!({
        "id": shared.memory.id(),
        "name": shared.memory.name(),
        "is_served": is_served,
        "members": limited(members.map(|member| &member.name), MAX_MEMBERS),
    })
}

/// Returns a hash of the ids, labels and texts of patterns. The page sends it back with an edit, so
/// that the edit fails if it would destroy a text that the user has not seen. Equal patterns have
/// different revisions in different memories.
pub fn revision<'a>(
    shared: Option<&Shared>,
    patterns: impl IntoIterator<Item = &'a Pattern>,
) -> String {
    let mut hasher = blake3::Hasher::new();
    if let Some(shared) = shared {
        hasher.update(shared.memory.id().as_bytes());
    }
    for pattern in patterns {
        let content = json!([
            pattern.id,
            label(pattern),
            text(pattern),
            pattern.other_texts
        ]);
        hasher.update(content.to_string().as_bytes());
    }
    hasher.finalize().to_hex().to_string()
}

/// Returns whether a pattern is a fact, as opposed to an entity or a relation.
pub fn is_fact(pattern: &Pattern) -> bool {
    matches!(Kind::of(pattern), None | Some(Kind::Observation))
}

fn written_text(change: &PastChange) -> Option<&str> {
    change.text.as_ref().map(AsRef::as_ref)
}

pub fn is_relation(pattern: &Pattern) -> bool {
    Kind::of(pattern) == Some(Kind::Relation)
}

pub fn sources<'a>(episodes: impl IntoIterator<Item = &'a EpisodeId>) -> Value {
    limited(
        episodes
            .into_iter()
            .map(|episode| parse_episode_id(episode).0)
            .sorted()
            .dedup(),
        MAX_SOURCES,
    )
}

/// The relations that start or end at an entity, each with its pattern.
pub fn relations<'a>(
    patterns: &'a Snapshot,
    name: &str,
) -> impl Iterator<Item = (Relation, &'a Pattern)> {
    patterns
        .values()
        .filter(|pattern| is_relation(pattern))
        .filter_map(|pattern| Some((relation(pattern)?, &**pattern)))
        .filter(|(relation, _)| relation.from == name || relation.to == name)
        .sorted_by(|(a, _), (b, _)| a.cmp(b))
}

/// Converts a time to Unix seconds.
pub fn seconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs()
}
