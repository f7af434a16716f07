//! Erasure from the memories page, in two steps.
//!
//! The preview lists the selected facts and returns their [`revision`]. The erasure takes the
//! ids and the revision of a preview, and fails if any of these facts has changed since. It
//! therefore never removes a fact or a text that this node had not shown.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use consilience::{Pattern, Space, Store};
use itertools::Itertools;
use serde::Deserialize;
use serde_json::{Value, json};

use super::api::{Memories, revision};
use super::copies::Removal;
use super::paging::limited;
use super::scope::Scope;
use super::topic::ids_to_erase;
use crate::error::{Result, ensure};
use crate::facts::Memory;
use crate::graph::pattern::{label, statement};
use crate::support::store::default_if_offline;
use crate::support::text::shorten;
use crate::sync::erase::Erased;

/// Maximum number of facts in one erasure. Their ids must fit in a request body.
const MAX_MEMORIES: usize = 1_000;
/// The number of characters that the texts of a preview share equally. Longer texts are cut.
const PREVIEW_CHARS: usize = 1_000_000;
/// Maximum number of nodes in a response.
pub const MAX_NODES: usize = 50;
/// How long to wait for the connected nodes. The server closes a connection after 10 seconds.
const NODE_TIMEOUT: Duration = Duration::from_secs(4);

/// The facts that the user wants to erase. They may be current or deleted.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "struct Selection")]
pub struct FactsToErase {
    /// The name or id of a shared memory. Defaults to the served store.
    memory: Option<String>,
    space: String,
    #[serde(default)]
    patterns: Vec<String>,
    /// Also selects all facts that are about this exact name or mention it.
    about: Option<String>,
}

/// A fact to erase.
struct Target {
    pattern: Pattern,
    is_deleted: bool,
}

impl Memories {
    /// Lists what erasing a selection would remove, and the other nodes that this node knows.
    /// Also counts the matches that shared memories would keep. Returns `None` if no selected
    /// fact exists.
    pub fn preview_erasure(&self, selection: FactsToErase) -> Result<Option<Value>> {
        let Some(scope) = self.stores.open(selection.memory.as_deref())? else {
            return Ok(None);
        };
        let Some(space) = scope.space(&selection.space)? else {
            return Ok(None);
        };
        let deleted = deleted_memories(&space)?;
        let memory = Memory::new(space);
        let mut ids = BTreeSet::from_iter(selection.patterns);
        if let Some(about) = &selection.about {
            ids.extend(ids_to_erase(&memory, about)?);
        }
        ids.extend(memory.restated(&ids)?);

        let targets = targets(&scope, &memory, &ids, deleted)?;
        if targets.is_empty() {
            return Ok(None);
        }
        let patterns = || targets.iter().map(|target| &target.pattern);
        let texts: usize = patterns()
            .map(|pattern| 1 + pattern.other_texts.len())
            .sum();
        let cut = |text: &str| shorten(text, PREVIEW_CHARS.div_ceil(texts));
        let rows = targets.iter().map(
            |Target {
                 pattern,
                 is_deleted,
             }| {
                let other_texts = pattern.other_texts.iter().map(|text| cut(text.as_str()));
                json!({
                    "pattern": pattern.id,
                    "about": label(pattern),
                    "text": cut(&statement(pattern)),
                    "other_texts": other_texts.collect_vec(),
                    "is_deleted": is_deleted,
                })
            },
        );

        let peers = default_if_offline(scope.store.cluster().peers())?;
        let peers = peers.iter().map(|peer| node_name(&peer.name, &peer.id));
        let mut body = json!({
            "node": self.node,
            "peers": limited(peers, MAX_NODES),
            "memories": rows.collect::<Value>(),
            "revision": revision(scope.shared.as_deref(), patterns()),
        });
        let removal = Removal {
            patterns: patterns().collect(),
            about: selection.about.as_deref(),
            is_erasure: true,
        };
        self.report_copies(&scope, &removal, &mut body)?;
        Ok(Some(body))
    }

    /// Erases the facts of a preview, and returns the fields of [`Erased`].
    pub fn erase(
        &self,
        scope: &Scope,
        memory: &Memory,
        personal: &Store,
        ids: Vec<String>,
        seen: &str,
    ) -> Result<Value> {
        let ids = BTreeSet::from_iter(ids);
        let targets = targets(scope, memory, &ids, deleted_memories(memory.space())?)?;
        let current = revision(
            scope.shared.as_deref(),
            targets.iter().map(|target| &target.pattern),
        );
        ensure(
            targets.len() == ids.len() && current == seen && memory.restated(&ids)?.is_subset(&ids),
            "nothing was erased, because the facts have changed since they were shown",
        )?;

        let Erased {
            mut nodes,
            remaining,
            messages,
            ..
        } = memory.erase(&ids, personal, NODE_TIMEOUT)?;
        // If the list is cut, it must still show the nodes that have not finished.
        nodes.sort_by_key(|node| node.is_done);
        let nodes = nodes.iter().map(|node| {
            let name = match node.id.as_str() {
                "" => self.node.as_str(),
                id => node_name(&node.name, id),
            };
            json!({ "name": name, "is_done": node.is_done, "is_connected": node.is_connected })
        });

        let nodes = limited(nodes, MAX_NODES);
        Ok(json!({ "patterns": ids, "nodes": nodes, "remaining": remaining, "messages": messages }))
    }
}

/// Returns the facts in the trash, by id.
fn deleted_memories(space: &Space) -> Result<BTreeMap<String, Pattern>> {
    let deletions = space.readable().trash().list()?.into_iter();
    Ok(deletions
        .map(|deletion| (deletion.pattern.id.to_string(), deletion.pattern))
        .collect())
}

/// Looks up current or deleted facts, and skips unknown ids. Fails if there are too many ids.
fn targets(
    scope: &Scope,
    memory: &Memory,
    ids: &BTreeSet<String>,
    mut deleted: BTreeMap<String, Pattern>,
) -> Result<Vec<Target>> {
    let count = ids.len();
    let option = match scope.shared {
        Some(_) => format!(" --memory {}", scope.name()),
        None => String::new(),
    };
    ensure(
        count <= MAX_MEMORIES,
        format!(
            "cannot erase {count} facts at once (the limit is {MAX_MEMORIES}): \
             use `consilience remove --about NAME --erase{option}`"
        ),
    )?;

    let mut targets = Vec::new();
    for id in ids {
        let current = memory.get(id)?.map(|fact| Pattern::clone(&fact));
        let is_deleted = current.is_none();
        let pattern = current.or_else(|| deleted.remove(id));
        targets.extend(pattern.map(|pattern| Target {
            pattern,
            is_deleted,
        }));
    }
    Ok(targets)
}

pub fn node_name<'a>(name: &'a str, id: &'a str) -> &'a str {
    if name.is_empty() { id } else { name }
}
