//! Plans the edits that create or change a live pattern.

use consilience::{Pattern, Store, Text, lock};
use serde_json::json;

use super::removals::Removals;
use crate::error::{Result, ensure};
use crate::facts::commit::{PinChange, Plan, Write};
use crate::facts::edit::{Inherited, Source};
use crate::facts::resolve::{Resolution, Resolver, refusal};
use crate::facts::session::Session;
use crate::facts::validate::{check_name_and_type, check_relation, check_text};
use crate::graph::group::fact_key;
use crate::graph::ids::{correction_id, entity_id, relation_id, stem_id, succession_id};
use crate::graph::pattern::{self, Kind, Relation, entity_name};
use crate::graph::pins::check_pinnable;
use crate::graph::privacy::is_about_user;
use crate::graph::record::{Place, Record, mark_merged, places_or_unknown};
use crate::graph::refusal::{refuse_relation_secrets, refuse_secrets};
use crate::graph::secrets::{correction_warning, labelled, secret_warning};
use crate::graph::stem::{replaced_stem, stems};
use crate::graph::view::EntityView;

/// Ends warnings that reach every interface, so it names no command or tool.
pub const HOW_TO_CORRECT: &str = "To change the text, correct the stored fact";

/// What an edit will do.
pub enum Applied {
    /// It creates the entity or fact with this id.
    Created(String),
    /// It confirms the entity or fact with this id.
    Changed(String),
    /// Its statement is not stored.
    Skipped,
    /// It states no entity or fact.
    Planned,
}

impl Applied {
    /// Returns the id of the pattern that holds the statement.
    pub fn id(&self) -> Option<&str> {
        match self {
            Self::Created(id) | Self::Changed(id) => Some(id),
            Self::Skipped | Self::Planned => None,
        }
    }
}

/// The policy for texts that look like secrets.
#[derive(Clone, Copy)]
pub enum Secrets {
    RefusedIfShared,
    Allowed,
}

pub struct Statements<'a> {
    pub resolver: &'a Resolver,
    pub session: &'a Session,
    pub secrets: Secrets,
    pub plan: &'a mut Plan,
}

impl Statements<'_> {
    pub fn entity(&mut self, name: &str, kind: &str, source: &Source) -> Result<Applied> {
        self.refuse_secrets(name, kind)?;
        check_name_and_type(name, kind)?;

        let id = entity_id(name);
        let existing = self.resolver.read(&id)?;
        let is_new = existing.is_none() && !self.plan.writes.contains_key(&id);
        let episodes = self.cite(&id, name, existing.as_ref(), source);
        self.write(&id, name, kind, episodes);
        Ok(if is_new {
            Applied::Created(id)
        } else {
            Applied::Changed(id)
        })
    }

    pub fn relation(&mut self, relation: &Relation) -> Result<()> {
        check_relation(relation)?;
        refuse_relation_secrets(self.resolver.space(), relation)?;

        let id = relation_id(relation);
        let text = json!([relation.kind, relation.to]).to_string();
        let episodes = self.cite(&id, &relation.from, None, &Source::Session);
        self.write(&id, &relation.from, &text, episodes);
        Ok(())
    }

    pub fn state(&mut self, entity: &str, text: &str, source: &Source) -> Result<Applied> {
        let (applied, live) = self.target(entity, text, source)?;
        let Some(id) = applied.id() else {
            return Ok(applied);
        };
        if let Some(other) = live.iter().find_map(|fact| fact.other_texts.first()) {
            // Writing the text again would discard versions that the caller may not have seen.
            self.plan.warnings.push(format!(
                "\"{text}\" is already stored, but was concurrently corrected to \"{other}\". \
                 {HOW_TO_CORRECT}"
            ));
            return Ok(applied);
        }

        if let Source::Import(_) = source {
            self.plan.needs_tombstones = true;
        }
        // Readers merge the sources of a fact's patterns, so one of them is enough.
        let episodes = self.cite(id, entity, live.first(), source);
        self.write(id, entity, text, episodes);
        Ok(applied)
    }

    pub fn succeed(&mut self, entity: &str, text: &str, inherited: Inherited) -> Result<Applied> {
        let (applied, live) = self.target(entity, text, &Source::Session)?;
        let Some(id) = applied.id() else {
            return Ok(applied);
        };

        let episodes = self.session.succession(live.first(), &inherited.records);
        let has_conflict = live.iter().any(|fact| !fact.other_texts.is_empty());
        self.write(id, entity, if has_conflict { "" } else { text }, episodes);
        if let Some(personal) = inherited.pinned_in {
            let change = PinChange::Inherit {
                id: id.into(),
                text: text.into(),
            };
            self.plan.pins.push((personal, change));
        }
        Ok(applied)
    }

    /// Validates a statement, and chooses the pattern to write. Also returns the live patterns of
    /// the fact, which start with that one.
    fn target(
        &mut self,
        entity: &str,
        text: &str,
        source: &Source,
    ) -> Result<(Applied, Vec<Pattern>)> {
        self.check(entity, text)?;
        let resolution = self.resolver.resolve(entity, text)?;
        let id = match (resolution, source) {
            (Resolution::Live(live), _) => {
                let id = live[0].id.to_string();
                return Ok(match self.plan.writes.get(&id) {
                    // An earlier edit of the batch replaces this text.
                    Some(Write {
                        text: Some(new), ..
                    }) if new != text => (Applied::Skipped, live),
                    _ => (Applied::Changed(id), live),
                });
            }
            (Resolution::Corrected(fact), _) => {
                let refusal = refusal(text, &fact, "");
                return Ok(self.skip(format!("{refusal}. {HOW_TO_CORRECT}")));
            }
            (
                Resolution::Absent {
                    import_id: None, ..
                },
                Source::Import(_),
            ) => {
                return Ok(self.skip(format!("skipped deleted fact: {entity}: {text}")));
            }
            (
                Resolution::Absent {
                    import_id: Some(id),
                    ..
                },
                Source::Import(_),
            )
            | (Resolution::Absent { fresh_id: id, .. }, Source::Session) => id,
        };
        if self.plan.writes.contains_key(&id) {
            return Ok((Applied::Changed(id), Vec::new()));
        }

        // Every fact has the entity's name as its label.
        let space = self.resolver.space();
        let warning = secret_warning(space, &[&id, &entity_id(entity)], entity)
            .or_else(|| secret_warning(space, &[&id], &labelled(entity, text)));
        self.plan.warnings.extend(warning);
        Ok((Applied::Created(id), Vec::new()))
    }

    fn skip(&mut self, warning: String) -> (Applied, Vec<Pattern>) {
        self.plan.warnings.push(warning);
        (Applied::Skipped, Vec::new())
    }

    pub fn correct(&mut self, fact: &Pattern, text: &str, removals: &Removals) -> Result<()> {
        let patterns = self.live_patterns(fact)?;
        let entity = entity_name(&patterns[0]);
        self.check(entity, text)?;
        ensure(!text.trim().is_empty(), "the new text is blank")?;
        if Kind::of(fact) == Some(Kind::Relation) {
            let is_relation = serde_json::from_str::<[String; 2]>(text).is_ok();
            ensure(
                is_relation,
                "a relation cannot be corrected: forget it instead",
            )?;
        }
        let space = self.resolver.space();
        self.plan
            .warnings
            .extend(correction_warning(space, fact, text));

        let is_fact = matches!(Kind::of(fact), None | Some(Kind::Observation));
        let successor = match self.resolver.resolve(entity, text)? {
            Resolution::Live(live) if is_fact && pattern::text(&patterns[0]) != text => Some(live),
            _ => None,
        };
        let written = &successor.as_ref().unwrap_or(&patterns)[0];
        ensure(
            !self.plan.writes.contains_key(written.id.as_str()),
            format!(
                "\"{}\" cannot be replaced twice in one request",
                pattern::text(fact)
            ),
        )?;

        if Kind::of(fact) == Some(Kind::Observation) {
            let holders = successor.as_ref().unwrap_or(&patterns);
            self.replace_stems(&patterns, holders, text, removals)?;
        }
        if successor.is_some() {
            let inherited = self.session.inheritance(space, &patterns)?;
            self.succeed(entity, text, inherited)?;
            let id = written.id.as_str();
            let write = self.plan.writes.get_mut(id).into_iter();
            let episodes = write.flat_map(|write| &mut write.episodes);
            episodes
                .filter(|episode| !written.episodes.contains(episode.as_str()))
                .for_each(mark_merged);
            let merged = patterns
                .iter()
                .map(|old| succession_id(old.id.as_str(), id));
            self.plan.retired.extend(merged);
            return removals.delete(self.plan, fact.id.as_str());
        }
        for pattern in &patterns {
            // While the fact holds the id of its old text, that text resolves as corrected.
            for id in removals.ids_of_texts(pattern, Some(text))? {
                let is_held = patterns.iter().any(|holder| holder.id.as_str() == id);
                self.plan
                    .retired
                    .insert(if is_held { correction_id(&id) } else { id });
            }

            let episode = if pattern::text(pattern) == text && pattern.other_texts.is_empty() {
                self.session
                    .statement(Some(pattern), places_or_unknown(pattern)[0])
            } else {
                self.session.correction(pattern)
            };
            self.rewrite(pattern, entity, text, vec![episode]);
        }
        Ok(())
    }

    /// Keeps the statement of the patterns `old` from staying or returning in other words, once
    /// the `holders` have the corrected `text`.
    fn replace_stems(
        &mut self,
        old: &[Pattern],
        holders: &[Pattern],
        text: &str,
        removals: &Removals,
    ) -> Result<()> {
        let (entity, old_text) = (entity_name(&old[0]), pattern::text(&old[0]));
        let versions = old.iter().flat_map(|pattern| &pattern.other_texts);
        let versions = versions.map(Text::as_str).chain([old_text]);
        for replaced in versions.filter_map(|version| replaced_stem(version, text)) {
            let ids = holders.iter().map(|holder| holder.id.to_string());
            let scopes = ids.chain([entity_id(entity)]);
            self.plan
                .retired
                .extend(scopes.map(|scope| stem_id(&scope, &replaced)));
        }
        let Some(replaced) = replaced_stem(old_text, text) else {
            return Ok(());
        };

        let facts = self.resolver.view().entities.get(entity).into_iter();
        for known in facts.flat_map(EntityView::observations) {
            let other = pattern::text(known);
            let is_restatement =
                other != old_text && fact_key(known).is_some() && stems(other).contains(&replaced);
            // The view may be stale.
            if is_restatement
                && let Resolution::Live(live) = self.resolver.resolve(entity, other)?
            {
                let id = live[0].id.as_str();
                let mut deletion = Plan::default();
                removals.delete(&mut deletion, id)?;
                let outdated = (other.into(), deletion.deleted);
                self.plan.outdated.insert(id.into(), outdated);
            }
        }
        Ok(())
    }

    pub fn revise(
        &mut self,
        fact: &Pattern,
        entity: &str,
        text: &str,
        episodes: Vec<String>,
    ) -> Result<()> {
        self.check(entity, text)?;
        // An edit since the import read the fact takes precedence.
        let id = fact.id.as_str();
        match self.resolver.read(id)? {
            Some(stored)
                if fact_key(&stored) == fact_key(fact)
                    && stored.other_texts == fact.other_texts =>
            {
                if text == pattern::text(&stored) {
                    // Writing the text again would undo a concurrent deletion or correction.
                    self.write(id, entity, "", episodes);
                } else {
                    self.rewrite(&stored, entity, text, episodes);
                }
            }
            None if !self.resolver.was_deleted(id)? => self.write(id, entity, text, episodes),
            _ => {}
        }
        Ok(())
    }

    pub fn assign(&mut self, fact: &Pattern, place: Place) -> Result<()> {
        let record = Record {
            is_assigned: true,
            ..Record::of(place)
        };
        for pattern in self.live_patterns(fact)? {
            // Writing the text would conflict with a concurrent correction.
            let episodes = self.session.assignment(Some(&pattern), &[record]);
            self.write(pattern.id.as_str(), "", "", episodes);
        }
        Ok(())
    }

    pub fn pin(&mut self, fact: &Pattern, is_pinned: bool, personal: &Store) -> Result<()> {
        ensure(
            personal.cluster().shared_key()?.is_none(),
            "pins need the personal memory",
        )?;

        self.plan.needs_tombstones = true;

        // The user accepts what they have seen, even if a colleague has changed it since.
        let mut patterns = self.resolver.patterns_of(fact.id.as_str())?;
        if patterns.len() < 2 || fact_key(&patterns[0]) != fact_key(fact) {
            patterns = vec![fact.clone()];
        }
        for pattern in patterns {
            let change = if is_pinned {
                check_pinnable(&pattern)?;
                PinChange::Set(pattern.into())
            } else {
                PinChange::Remove(pattern.id)
            };
            self.plan.pins.push((personal.clone(), change));
        }
        Ok(())
    }

    /// Returns the current patterns of a fact that the caller has read earlier. Fails if it is
    /// gone, because a write would then discard what the trash keeps, or bring back what was
    /// erased.
    fn live_patterns(&self, fact: &Pattern) -> Result<Vec<Pattern>> {
        let mut patterns = self.resolver.patterns_of(fact.id.as_str())?;
        if patterns.is_empty() && Kind::of(fact).is_none() {
            // The pattern of another program may have no text yet.
            patterns.extend(self.resolver.space().find(&fact.id)?);
        }
        ensure(!patterns.is_empty(), "the fact was deleted concurrently")?;
        Ok(patterns)
    }

    fn check(&self, entity: &str, text: &str) -> Result<()> {
        check_text(text)?;
        self.refuse_secrets(entity, text)
    }

    fn refuse_secrets(&self, entity: &str, text: &str) -> Result<()> {
        match self.secrets {
            Secrets::RefusedIfShared => refuse_secrets(self.resolver.space(), entity, [text]),
            Secrets::Allowed => Ok(()),
        }
    }

    /// Returns the episodes that cite `source` on the pattern `id`, which belongs to `entity`.
    fn cite(
        &self,
        id: &str,
        entity: &str,
        existing: Option<&Pattern>,
        source: &Source,
    ) -> Vec<String> {
        if let Source::Import(episodes) = source
            && !episodes.is_empty()
        {
            return episodes.clone();
        }
        if self.plan.writes.contains_key(id) {
            return Vec::new();
        }

        let is_general = Kind::of_id(id) == Some(Kind::Entity) || is_about_user(entity);
        let place = match (*lock(&self.session.place), source) {
            (_, Source::Import(_)) => Place::Unknown,
            (Place::In(_), _) if is_general => Place::Unknown,
            (place, _) => place,
        };
        vec![self.session.statement(existing, place)]
    }

    /// Changes the text of a pattern. Its label and episodes are written again, so that it is still
    /// whole after a concurrent deletion. Those of another program's pattern are left to it.
    fn rewrite(&mut self, pattern: &Pattern, entity: &str, text: &str, mut episodes: Vec<String>) {
        let id = pattern.id.as_str();
        if Kind::of(pattern).is_some() {
            episodes.extend(pattern.episodes.iter().map(ToString::to_string));
            self.write(id, entity, text, episodes);
        } else {
            self.write(id, "", text, episodes);
        }
    }

    /// Adds to the write of the pattern `id`. An empty label or text is not written.
    fn write(&mut self, id: &str, label: &str, text: &str, episodes: Vec<String>) {
        let write = self.plan.writes.entry(id.into()).or_default();
        if !label.is_empty() {
            write.label = Some(label.into());
        }
        if !text.is_empty() {
            write.text = Some(text.into());
        }
        write.episodes.extend(episodes);
    }
}
