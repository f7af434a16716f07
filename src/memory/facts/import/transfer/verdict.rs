//! Decides what the user has done to an imported line.
//!
//! A removal retires the line in several scopes: the fact, its files, and all notes of assistants.
//! It is sought under every text and entity name that any version has given the line.

use consilience::Pattern;
use itertools::Itertools;

use super::claims::{Claims, EntityClaim, Line};
use crate::error::Result;
use crate::facts::resolve::{Resolution, Resolver};
use crate::graph::group::fact_key;
use crate::graph::ids::{correction_id, line_id, observation_id};
use crate::graph::import_episodes::{
    ASSISTANT_NOTES, import_episodes, is_restored_episode, item_text, lead_in_id,
};
use crate::graph::pattern::{entity_name, text};

#[derive(PartialEq)]
pub enum Verdict {
    /// The patterns that already have the line. Empty if the caller has passed a holder.
    Live(Vec<Pattern>),
    /// The line may be stored under this id.
    New(String),
    Corrected(Box<Pattern>),
    Deleted,
    /// The text must not even return as the lead-in of other lines.
    Erased,
}

impl Verdict {
    /// Judges a line of the file with these `tags`. `holder` is a live fact that has the line, or
    /// is to be revised to it. `resolver` may have a newer view than `claims`.
    pub fn of(
        resolver: &Resolver,
        claims: &Claims,
        tags: &[String],
        line: Line,
        holder: Option<&Pattern>,
    ) -> Result<Self> {
        let name = line.entity.name.as_str();
        let mut texts = line.texts().collect_vec();
        if let Some(fact) = holder {
            // A restored fact keeps its retired ids, but still follows its note to another name.
            let is_renamed = name != entity_name(fact) && line.text == text(fact);
            if is_renamed && fact.episodes.iter().any(is_restored_episode) {
                return Ok(Self::Live(Vec::new()));
            }
            // It may have been imported or revised before this machine heard of the removal.
            let first_id = observation_id(entity_name(fact), text(fact));
            if is_retired_as(resolver, line, fact.id.as_str(), &first_id)? {
                return Ok(Self::Deleted);
            }
            if fact_key(fact) == Some((name, line.text)) {
                return Ok(Self::Live(Vec::new()));
            }
            if line.text == text(fact) || line.item() == item_text(fact) {
                // Only a text that is new to the fact can undo a removal.
                texts.retain(|new| *new == line.text && *new != text(fact));
            }
        }

        let verdict = Self::from(resolver.resolve(name, line.text)?);
        // The next import would retract such a fact, and the one after it would add it again.
        if let (Self::New(id), None) = (&verdict, holder)
            && is_retired_as(resolver, line, id, &observation_id(name, line.text))?
        {
            return Ok(Self::Deleted);
        }
        let is_stored = holder.is_none() && matches!(verdict, Self::Live(_));
        if is_stored || verdict.is_removal() || !line.entity.file.is_note {
            return Ok(verdict);
        }

        for former in texts.iter().filter(|text| **text != line.text) {
            let verdict = Self::from(resolver.resolve(name, former)?);
            if verdict.is_removal() {
                return Ok(verdict);
            }
        }
        for (&text, scope) in texts.iter().cartesian_product(line.entity.scopes(tags)) {
            let recorded = |scope| Self::recorded(claims, [scope], text);
            match recorded(scope)? {
                // The same text in another note, without this lead-in, is a different statement.
                Some(Self::Deleted) if text != line.text && scope == ASSISTANT_NOTES => {}
                Some(removal) => return Ok(removal),
                // An erasure that retired no id has made the line vanish without a record.
                None if holder.is_none()
                    && (claims.has_vanished)(name, text)
                    && (text == line.text || recorded(ASSISTANT_NOTES)?.is_none()) =>
                {
                    return Ok(Self::Erased);
                }
                None => {}
            }
        }
        Ok(Self::under_former_name(resolver, line, &texts)?.unwrap_or(verdict))
    }

    /// Returns the removal of `text` that one of `scopes` records. A correction counts as a
    /// deletion.
    pub fn recorded<'a>(
        claims: &Claims,
        scopes: impl IntoIterator<Item = &'a str>,
        text: &str,
    ) -> Result<Option<Self>> {
        let mut is_deleted = false;
        for scope in scopes {
            if claims.resolver.is_retired(&lead_in_id(scope, text))? {
                return Ok(Some(Self::Erased));
            }
            let id = line_id(scope, text);
            is_deleted |= claims.deleted_lines.contains(&id) || claims.resolver.is_retired(&id)?;
        }
        Ok(is_deleted.then_some(Self::Deleted))
    }

    /// Whether the user has erased `block`, which governs other lines of the file with `tags`.
    pub fn is_erased_lead_in(
        claims: &Claims,
        tags: &[String],
        entity: &EntityClaim,
        block: &str,
    ) -> Result<bool> {
        let name = entity.name.as_str();
        let recorded = Self::recorded(claims, entity.scopes(tags).chain([name]), block)?;
        // Unlike a deletion, an erasure that retired no id has left no tombstone.
        let id = observation_id(name, block);
        Ok(recorded == Some(Self::Erased)
            || (claims.has_vanished)(name, block)
                && claims.resolver.tombstone(&id)?.is_none()
                && claims.trash.iter().all(|it| text(&it.pattern) != block))
    }

    pub fn is_removal(&self) -> bool {
        !matches!(self, Self::Live(_) | Self::New(_))
    }

    /// Other notes can still have the former name of the entity, so a tracked import only counts
    /// for the notes of an assistant.
    fn under_former_name(resolver: &Resolver, line: Line, texts: &[&str]) -> Result<Option<Self>> {
        let is_untracked = |fact: &Pattern| import_episodes(fact).any(|parts| parts.tag.is_none());
        for (name, &imported) in line.entity.former_name.iter().cartesian_product(texts) {
            let [id, present_id] =
                [name, &line.entity.name].map(|name| observation_id(name, imported));
            if resolver.tombstone(&present_id)?.is_some() {
                break;
            }
            if let Some(holder) = resolver.read(&id)? {
                if text(&holder) != imported && is_untracked(&holder) {
                    return Ok(Some(Self::Corrected(holder.into())));
                }
            } else if resolver.was_deleted(&id)?
                && (line.entity.file.record.is_some()
                    || resolver.tombstone(&id)?.as_ref().is_some_and(is_untracked))
            {
                return Ok(Some(Self::Deleted));
            }
        }
        Ok(None)
    }
}

/// Whether `line` is retired for the fact `id`, whose entity and text hash to `first_id`.
fn is_retired_as(resolver: &Resolver, line: Line, id: &str, first_id: &str) -> Result<bool> {
    let mut ids = line.texts().map(|text| line_id(id, text)).collect_vec();
    ids.extend((first_id != id).then(|| correction_id(first_id)));
    ids.push(first_id.into());
    ids.push(observation_id(&line.entity.name, line.text));
    let results = ids.iter().dedup().map(|id| resolver.is_retired(id));
    results.process_results(|mut results| results.contains(&true))
}

impl From<Resolution> for Verdict {
    fn from(resolution: Resolution) -> Self {
        match resolution {
            Resolution::Live(patterns) => Self::Live(patterns),
            Resolution::Corrected(fact) => Self::Corrected(fact),
            Resolution::Absent { import_id, .. } => import_id.map_or(Self::Deleted, Self::New),
        }
    }
}
