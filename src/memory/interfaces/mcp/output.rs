//! The results of the MCP tools.
//!
//! Clients truncate or replace large results, so reads are fitted to a size budget and report what
//! they omit.

use std::collections::BTreeSet;
use std::time::SystemTime;

use consilience::{Forgotten, Pattern};
use itertools::Itertools;
use serde::Serialize;
use serde_json::{Value, json};

use super::matches::similar_facts;
use super::routing::{SHARED_TEXT_NOTICE, Source};
use crate::graph::pattern::{entity_name, first_recorded, parse_episode_id, statement, text};
use crate::graph::provenance::current_episodes;
use crate::support::lead_in::excerpt;
use crate::support::time;
use crate::sync::sharing::PERSONAL;

/// Size budget for a result including its warnings, in bytes of JSON. Gemini CLI truncates results
/// at 40,000 characters, and Claude Code replaces those above about 50,000.
const RESULT_BYTES: usize = 39_000;
/// The part of [`RESULT_BYTES`] that is reserved for warnings.
const WARNING_BYTES: usize = 3_000;
/// Size budget for the data of a read, unless the caller's `limit` asks for more.
pub const DATA_BYTES: usize = RESULT_BYTES - WARNING_BYTES;
/// Length of the excerpt that replaces a long observation when a result exceeds its budget.
pub const EXCERPT_CHARS: usize = 1_000;
/// Similar facts are looked up for this many of the new facts in one request.
const MAX_COMPARED_FACTS: usize = 10;
/// Length of the excerpts in the list of similar facts.
const SIMILAR_FACT_CHARS: usize = 300;

/// The result of a tool call.
pub struct ToolOutput {
    /// The structured content.
    pub data: Value,
    /// The same content as text.
    pub text: String,
    /// Warnings for the assistant.
    pub warnings: Vec<String>,
    /// For new facts, the existing facts that they may repeat or outdate.
    similar: Vec<Value>,
    /// Whether the result quotes a shared memory.
    pub has_shared_text: bool,
    /// The name of the shared memory that the call wrote to.
    written_to: Option<String>,
    /// Says which items stayed personal although the directory is bound.
    pub kept_personal: Option<String>,
}

impl ToolOutput {
    /// Builds a result from its structured content and the same content as text.
    pub fn new(data: Value, text: String, warnings: Vec<String>) -> Self {
        Self {
            data,
            text,
            warnings,
            similar: Vec::new(),
            has_shared_text: false,
            written_to: None,
            kept_personal: None,
        }
    }

    /// Builds a result from a list. The structured content has the list under the key `name`.
    pub fn list<T: Serialize>(name: &str, list: &[T], warnings: Vec<String>) -> Self {
        Self::new(json!({ name: list }), as_text(&list), warnings)
    }

    /// Returns as many of these facts as fit the size budget.
    pub fn facts(facts: Vec<Value>) -> Self {
        let total = facts.len();
        Self::first_facts(facts, total)
    }

    /// Like [`Self::facts`], but `facts` holds only the first few of `total` facts.
    pub fn first_facts(facts: impl IntoIterator<Item = Value>, total: usize) -> Self {
        let mut remaining = DATA_BYTES;
        let mut shown = Vec::new();
        let mut warnings = Vec::new();
        for mut fact in facts {
            let is_too_long = item_size(&fact) > DATA_BYTES;
            if is_too_long {
                let observation = fact["observation"].as_str().unwrap_or_default();
                fact["observation"] = excerpt(observation, "", EXCERPT_CHARS).into();
            }
            if !reserve_bytes(&mut remaining, item_size(&fact), shown.is_empty()) {
                break;
            }
            if is_too_long {
                warnings.push(format!(
                    "a long fact about {} was truncated",
                    fact["entity"]
                ));
            }
            shown.push(fact);
        }

        if total > shown.len() {
            warnings.insert(
                0,
                format!("{} more facts were omitted", total - shown.len()),
            );
        }
        let mut output = Self::list("facts", &shown, warnings);
        output.has_shared_text = shown
            .iter()
            .any(|fact| fact["memory"].as_str().is_some_and(|name| name != PERSONAL));
        output
    }

    /// Reports the outcome of deleting `count` items. `problems` has a message for each item that
    /// was not deleted.
    pub fn deleted(what: &str, count: usize, problems: &[String]) -> Self {
        let message = match problems {
            [] => format!("{what} deleted successfully"),
            _ if problems.len() < count => {
                format!(
                    "Not deleted: {}. The rest were deleted",
                    problems.join("; ")
                )
            }
            _ => format!("Nothing was deleted: {}", problems.join("; ")),
        };
        let data = json!({ "success": problems.is_empty(), "message": message });
        Self::new(data, message, Vec::new())
    }

    /// Records that the call wrote to `source`. The result says so if that memory is shared.
    pub fn written_to(mut self, source: &Source) -> Self {
        if source.is_shared() {
            self.written_to = Some(source.name.clone());
            // Rejections, suggestions and similar facts quote what is already stored.
            self.has_shared_text |= !self.similar.is_empty()
                || !self.warnings.is_empty()
                || self.data["success"] == false;
        }
        self
    }

    /// Returns what the assistant must know about the shared memories in this result.
    fn notice(&self) -> Option<String> {
        let subject = match self.kept_personal {
            Some(_) => "The rest of this call",
            None => "This call",
        };
        let destination = self.written_to.as_ref().map(|name| {
            format!("{subject} applied to the shared memory \"{name}\", which colleagues can read.")
        });
        let origin = self.has_shared_text.then(|| SHARED_TEXT_NOTICE.to_owned());
        let parts = [self.kept_personal.clone(), destination, origin];
        let notice = parts.into_iter().flatten().join(" ");
        (!notice.is_empty()).then_some(notice)
    }

    /// Returns the structured content and the text blocks of the tool result.
    ///
    /// Warnings go into both, because a client may show the model only one of the two. Warnings
    /// that exceed the size budget are replaced by their count.
    pub fn into_content(self) -> (Value, Vec<String>) {
        let notice = self.notice();
        let Self {
            mut data,
            text,
            warnings: candidates,
            similar,
            written_to,
            ..
        } = self;
        let total = candidates.len();
        let mut remaining = RESULT_BYTES.saturating_sub(text.len()).max(WARNING_BYTES);
        remaining = remaining.saturating_sub(notice.as_ref().map_or(0, item_size));
        let mut warnings = Vec::new();
        for warning in candidates {
            if reserve_bytes(&mut remaining, item_size(&warning), warnings.is_empty()) {
                warnings.push(warning);
            }
        }
        if total > warnings.len() {
            warnings.push(format!(
                "{} more warnings were omitted",
                total - warnings.len()
            ));
        }

        if !warnings.is_empty() {
            data["warnings"] = json!(warnings);
        }
        if let Some(name) = written_to {
            data["memory"] = name.into();
        }
        if let Some(notice) = &notice {
            data["notice"] = json!(notice);
        }
        let mut blocks: Vec<String> = [text].into_iter().chain(notice).chain(warnings).collect();
        if !similar.is_empty() && item_size(&similar) <= remaining {
            blocks.push(format!(
                "Similar facts already exist. If a new fact repeats or outdates one, call \
                 add_observations with the new fact in \"contents\" and the old one in \
                 \"replaces\": {}",
                as_text(&similar)
            ));
            data["similar"] = similar.into();
        }
        (data, blocks)
    }

    /// Lists the facts that `source` had before the write and that resemble the `added` ones, given
    /// with their entity names.
    pub fn with_similar<'a>(
        mut self,
        source: &Source,
        added: impl Iterator<Item = (&'a String, &'a Vec<String>)>,
    ) -> Self {
        let facts = added
            .filter_map(|(name, facts)| Some((name, source.view.entities.get(name)?, facts)))
            .flat_map(|(name, entity, facts)| facts.iter().map(move |fact| (name, entity, fact)));
        let shorten = |text: &str| excerpt(text, "", SIMILAR_FACT_CHARS);

        for (name, entity, fact) in facts.take(MAX_COMPARED_FACTS) {
            let similar = similar_facts(&source.memory, entity, fact);
            if !similar.is_empty() {
                self.similar.push(json!({
                    "entityName": name,
                    "observation": shorten(fact),
                    "existing": similar.into_iter().map(shorten).collect_vec(),
                }));
            }
        }
        self
    }
}

/// The bytes that a value adds to a JSON array, including quotes, escapes and the comma.
pub fn item_size<T: Serialize>(value: &T) -> usize {
    as_text(value).len() + 1
}

/// Serializes a value to JSON, keeping the order of its fields.
pub fn as_text<T: Serialize>(value: &T) -> String {
    serde_json::to_string(value).expect("facts always serialize to JSON")
}

/// Deducts `size` from the `remaining` budget if it fits, and returns whether it does. The first
/// item always fits, so that a result is never empty.
pub fn reserve_bytes(remaining: &mut usize, size: usize, is_first: bool) -> bool {
    let fits = is_first || size <= *remaining;
    if fits {
        *remaining = remaining.saturating_sub(size);
    }
    fits
}

fn format_time(time: SystemTime) -> String {
    time::timestamp(time).map_or_else(String::new, |time| format!("{time:.0}"))
}

/// Renders a fact with its provenance: sources, times and confidence.
pub fn fact(source: &Source, pattern: &Pattern) -> Value {
    let sources = current_episodes(pattern).map(|episode| parse_episode_id(episode).0);
    let mut fact = json!({
        "entity": entity_name(pattern),
        "observation": text(pattern),
        "firstSaid": first_recorded(pattern),
        "lastConfirmed": pattern.last_observed().map_or_default(format_time),
        "sources": sources.collect::<BTreeSet<_>>(),
        "confidence": pattern.confidence.map_or(0.0, |confidence| confidence.mean),
    });
    if !pattern.other_texts.is_empty() {
        let others = pattern.other_texts.iter();
        let others = others.map(|text| excerpt(text.as_ref(), "", EXCERPT_CHARS));
        fact["conflictingVersions"] = others.collect();
    }
    if source.has_corrected_copy(pattern) {
        fact["hasCorrectedCopy"] = true.into();
    }
    if let Some(name) = source.label() {
        fact["memory"] = name.into();
    }
    if let Some(author) = source.author(pattern) {
        fact["author"] = author.into();
    }
    fact
}

/// Renders a deleted fact with the time and author of its deletion.
pub fn deleted_fact(source: &Source, deletion: &Forgotten) -> Value {
    let Forgotten {
        pattern, at, by, ..
    } = deletion;
    let mut fact = json!({
        "entity": entity_name(pattern),
        "observation": statement(pattern),
        "deletedAt": format_time(*at),
        "deletedBy": by,
    });
    if let Some(name) = source.label() {
        fact["memory"] = name.into();
    }
    fact
}
