//! The edits that the memories page makes: adding, correcting, deleting, restoring and erasing.
//!
//! Each edit applies to one space of one memory. Every text is written through [`Memory`],
//! which refuses secrets in a shared memory.

use consilience::{Pattern, PeerState, PeerStatus, Space, Store};
use serde::Deserialize;
use serde_json::{Value, json};

use super::api::{Memories, revision};
use super::copies::Removal;
use super::erase::{MAX_NODES, node_name};
use super::paging::limited;
use super::scope::Scope;
use super::topic::{ids_about, topic_revision};
use crate::error::{Result, ensure};
use crate::facts::Memory;
use crate::facts::copy::CopyMode;
use crate::facts::remember::NewFact;
use crate::graph::deleter::is_same_deletion;
use crate::graph::pattern;
use crate::support::store::DEFAULT_SPACE;

/// An edit, and the memory that it applies to.
#[derive(Deserialize)]
pub struct ChangeRequest {
    /// The name or id of a shared memory. Defaults to the served store.
    memory: Option<String>,
    #[serde(flatten)]
    change: Change,
}

/// An edit that the web UI requests in one space.
#[derive(Deserialize)]
#[serde(tag = "action", rename_all = "kebab-case", deny_unknown_fields)]
enum Change {
    /// Stores a fact, by default about the user.
    Add {
        space: String,
        about: Option<String>,
        text: String,
    },
    /// Replaces the text of a fact, including all conflicting versions.
    Correct {
        space: String,
        pattern: String,
        text: String,
        /// If set, the edit fails unless the fact still has this [`revision`].
        revision: Option<String>,
    },
    /// Pins or unpins a fact that still has this [`revision`].
    Pin {
        space: String,
        pattern: String,
        revision: String,
        is_pinned: bool,
    },
    /// Copies a fact that still has this [`revision`] to the memory `to`.
    Share {
        space: String,
        pattern: String,
        revision: String,
        to: String,
    },
    /// Deletes facts in a way that can be undone.
    Delete {
        space: String,
        patterns: Vec<String>,
        /// If set, the edit fails unless each fact still has this [`revision`].
        revision: Option<String>,
    },
    /// Deletes all facts about a name.
    DeleteAbout {
        space: String,
        about: String,
        /// If set, the edit fails unless the facts still have this [`topic_revision`].
        revision: Option<String>,
    },
    /// Restores deleted facts.
    BringBack {
        space: String,
        patterns: Vec<String>,
    },
    /// Restores the facts that were deleted together with `pattern`, and contain `words`.
    Undo {
        space: String,
        pattern: String,
        words: String,
    },
    /// Erases the facts of a preview from the disks of all nodes.
    Erase {
        space: String,
        patterns: Vec<String>,
        revision: String,
    },
}

impl Memories {
    /// Applies an edit, and returns the affected pattern ids and the machines that are offline.
    /// Returns `None` if the shared memory, the space or the pattern does not exist.
    pub fn change(&self, request: ChangeRequest) -> Result<Option<Value>> {
        let Some(scope) = self.stores.open(request.memory.as_deref())? else {
            return Ok(None);
        };
        let mut body = self.apply(&scope, request.change)?;
        if let Some((body, offline)) = body.as_mut().zip(offline_machines(&scope.store)) {
            body["offline"] = offline;
        }
        Ok(body)
    }

    fn apply(&self, scope: &Scope, change: Change) -> Result<Option<Value>> {
        let (Change::Add { space, .. }
        | Change::Correct { space, .. }
        | Change::Pin { space, .. }
        | Change::Share { space, .. }
        | Change::Delete { space, .. }
        | Change::DeleteAbout { space, .. }
        | Change::BringBack { space, .. }
        | Change::Undo { space, .. }
        | Change::Erase { space, .. }) = &change;
        let is_addition = matches!(change, Change::Add { .. });
        let space = match scope.space(space)? {
            Some(space) => space,
            // A new store has no space until its first fact is added.
            None if is_addition && space == DEFAULT_SPACE => scope.store.space(DEFAULT_SPACE)?,
            None => return Ok(None),
        };

        let personal = self.stores.open_served()?.store;
        let memory = self.writer(space);
        memory.act_for_user(&personal);
        let body = match change {
            Change::Add { about, text, .. } => add(&memory, about.as_deref(), &text)?,
            Change::Correct {
                pattern,
                text,
                revision: seen,
                ..
            } => {
                let Some(old) = read_unchanged(scope, &memory, &pattern, seen)? else {
                    return Ok(None);
                };
                let mut body = correct(&memory, &old, &text)?;
                if text != pattern::text(&old) {
                    self.report_outdated(scope, &old, &mut body)?;
                }
                body
            }
            Change::Pin {
                pattern,
                revision,
                is_pinned,
                ..
            } => {
                let Some(fact) = read_unchanged(scope, &memory, &pattern, Some(revision))? else {
                    return Ok(None);
                };
                memory.set_pinned(&personal, &fact, is_pinned)?;
                json!({ "patterns": [pattern] })
            }
            Change::Share {
                pattern,
                revision,
                to,
                ..
            } => {
                let fact = read_unchanged(scope, &memory, &pattern, Some(revision))?;
                return fact.map_or(Ok(None), |fact| self.share(&memory, &fact, &to));
            }
            Change::Delete {
                patterns, revision, ..
            } => {
                for id in &patterns {
                    if read_unchanged(scope, &memory, id, revision.clone())?.is_none() {
                        return Ok(None);
                    }
                }
                let body = self.describe_deletion(scope, &memory, &patterns, None)?;
                memory.forget(&patterns)?;
                body
            }
            Change::DeleteAbout {
                about, revision, ..
            } => {
                return self.delete_topic(scope, &memory, &about, revision);
            }
            Change::BringBack { patterns, .. } => return bring_back(&memory, &patterns),
            Change::Undo { pattern, words, .. } => return undo(&memory, &pattern, &words),
            Change::Erase {
                patterns, revision, ..
            } => self.erase(scope, &memory, &personal, patterns, &revision)?,
        };
        Ok(Some(body))
    }

    fn writer(&self, space: Space) -> Memory {
        let memory = Memory::new(space);
        memory.start_session(&format!("browser@{}", self.node));
        memory
    }

    fn delete_topic(
        &self,
        scope: &Scope,
        memory: &Memory,
        about: &str,
        seen: Option<String>,
    ) -> Result<Option<Value>> {
        // Selected before the check, so that a later fact is not among them.
        let ids = Vec::from_iter(ids_about(memory, about)?);
        let patterns = memory.space().readable().snapshot()?;
        let current = topic_revision(scope.shared.as_deref(), &patterns, about);
        ensure(
            seen.is_none_or(|seen| seen == current),
            "the facts about this topic were changed concurrently: review them",
        )?;
        let body = self.describe_deletion(scope, memory, &ids, Some(about))?;
        let count = memory.forget(&ids)?;
        memory.space().check_deletion_complete()?;
        Ok((count > 0).then_some(body))
    }

    fn share(&self, source: &Memory, fact: &Pattern, to: &str) -> Result<Option<Value>> {
        let Some(shared) = self.stores.open(Some(to))?.and_then(|scope| scope.shared) else {
            return Ok(None);
        };
        let destination = self.writer(shared.memory.space().clone());
        let copied = source.copy_to(&destination, &[source.prepare_copy(fact)?], CopyMode::Copy)?;
        Ok(Some(
            json!({ "patterns": copied.stored, "messages": copied.messages }),
        ))
    }

    /// Builds the response to a deletion. Call this first, because it reads the patterns.
    fn describe_deletion(
        &self,
        scope: &Scope,
        memory: &Memory,
        ids: &[String],
        about: Option<&str>,
    ) -> Result<Value> {
        let snapshot = memory.space().readable().snapshot()?;
        let patterns = ids.iter().filter_map(|id| snapshot.get(id.as_str()));
        let removal = Removal {
            patterns: patterns.map(AsRef::as_ref).collect(),
            about,
            is_erasure: false,
        };
        let mut body = json!({ "patterns": ids });
        self.report_copies(scope, &removal, &mut body)?;
        Ok(body)
    }
}

/// Lists the machines that cannot get an edit now, if there are any.
fn offline_machines(store: &Store) -> Option<Value> {
    let mut names = Vec::new();
    if let Ok(peers) = store.cluster().peers() {
        let is_offline = |peer: &&PeerStatus| {
            matches!(
                peer.state,
                PeerState::Unreachable { .. } | PeerState::NeedsUpgrade
            )
        };
        let offline = peers.iter().filter(is_offline);
        names.extend(offline.map(|peer| node_name(&peer.name, &peer.id).to_owned()));
    }
    (!names.is_empty()).then(|| limited(names, MAX_NODES))
}

/// Restores deleted facts. Returns `None` if one of them has been erased or has expired.
fn bring_back(memory: &Memory, ids: &[String]) -> Result<Option<Value>> {
    for id in ids {
        if memory.space().trash().get(id)?.is_none() && memory.space().find(id)?.is_none() {
            return Ok(None);
        }
    }
    memory.bring_back(ids)?;
    Ok(Some(json!({ "patterns": ids })))
}

/// See [`Change::Undo`].
fn undo(memory: &Memory, id: &str, words: &str) -> Result<Option<Value>> {
    let Some(named) = memory.space().trash().get(id)? else {
        return Ok(None);
    };
    let deleted = memory.readable_forgotten(words)?;
    let together = deleted.iter().filter(|it| is_same_deletion(it, &named));
    let ids: Vec<_> = together.map(|deletion| &deletion.pattern.id).collect();
    memory.bring_back(&ids)?;
    Ok(Some(json!({ "patterns": ids })))
}

/// Reads a pattern. Fails if it no longer has the revision that the user has seen.
fn read_unchanged(
    scope: &Scope,
    memory: &Memory,
    id: &str,
    seen: Option<String>,
) -> Result<Option<Pattern>> {
    let pattern = match memory.get(id)? {
        Some(fact) => Some(Pattern::clone(&fact)),
        None => memory.space().find(id)?,
    };
    ensure(
        seen.zip(pattern.as_ref())
            .is_none_or(|(seen, pattern)| seen == revision(scope.shared.as_deref(), [pattern])),
        "the fact was changed concurrently: review it",
    )?;
    Ok(pattern)
}

/// Replaces the text of a fact. The response has `messages` if there are warnings.
fn correct(memory: &Memory, old: &Pattern, text: &str) -> Result<Value> {
    let warnings = memory.correct_with_warnings(old, text)?;
    let mut body = json!({ "patterns": [old.id] });
    if !warnings.is_empty() {
        body["messages"] = json!(warnings);
    }
    Ok(body)
}

/// Stores a fact. In the response, `patterns` is empty if the fact was rejected.
fn add(memory: &Memory, about: Option<&str>, text: &str) -> Result<Value> {
    let fact = NewFact::new(about, text)?;
    let remembered = memory.remember(&fact)?;
    Ok(json!({
        "patterns": remembered.pattern.as_slice(),
        "about": remembered.about,
        "is_new": remembered.is_new,
        "messages": remembered.messages,
    }))
}
