//! Plans deletions, their undoing, and erasures.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use consilience::{Forgotten, Pattern, Store, Text};

use crate::error::Result;
use crate::facts::commit::{Erasure, Plan};
use crate::facts::resolve::{Resolution, Resolver};
use crate::graph::cache::ViewCache;
use crate::graph::deleter::is_same_deletion;
use crate::graph::group::fact_key;
use crate::graph::ids::{entity_id, observation_id};
use crate::graph::import_episodes::{is_edited, lead_in_ids, line_ids, restored_sources};
use crate::graph::pattern::{self, Kind, entity_name, statement};
use crate::graph::pins::Pins;
use crate::graph::record::is_correction;
use crate::graph::refusal::refuse_secrets;
use crate::graph::view::{EntityView, GraphView};

pub struct Removals<'a> {
    pub resolver: &'a Resolver,
    pub trash: &'a ViewCache,
}

impl Removals<'_> {
    pub fn delete(&self, plan: &mut Plan, id: &str) -> Result<()> {
        if Kind::of_id(id).is_none() {
            plan.deleted.insert(id.into(), Vec::new());
            return Ok(());
        }

        plan.deleted.entry(id.into()).or_default();
        for pattern in self.resolver.patterns_of(id)? {
            let mut retired = self.ids_of_texts(&pattern, None)?;
            retired.push(pattern.id.to_string());
            plan.deleted.insert(pattern.id.to_string(), retired);
        }
        Ok(())
    }

    /// Returns the ids whose retirement keeps imports from writing the texts of `pattern` again,
    /// except for the text `kept`.
    pub fn ids_of_texts(&self, pattern: &Pattern, kept: Option<&str>) -> Result<Vec<String>> {
        let Some((entity, text)) = fact_key(pattern) else {
            return Ok(Vec::new());
        };

        let mut ids = Vec::new();
        if kept != Some(text) {
            ids.push(observation_id(entity, text));
            ids.extend(line_ids(pattern));
        }
        for other in pattern.other_texts.iter().map(Text::as_str) {
            // A conflicting version can also be a fact of its own, which stays.
            if kept != Some(other) && !self.is_live(entity, other)? {
                ids.push(observation_id(entity, other));
            }
        }
        Ok(ids)
    }

    pub fn restore(&self, plan: &mut Plan, id: &str) -> Result<()> {
        let trash = self.resolver.space().trash();
        let Some(deletion) = trash.get(id)? else {
            // A pattern can be suppressed without being in the trash.
            if Kind::of_id(id).is_none() || self.resolver.read(id)?.is_none() {
                plan.restored.insert(id.into());
            }
            return Ok(());
        };
        let Some((entity, text)) = fact_key(&deletion.pattern) else {
            return self.restore_pattern(plan, &deletion);
        };

        let mut patterns = Vec::new();
        let mut is_back = self.is_live(entity, text)?;
        for tombstone in self.kept()?.patterns_with(entity, text) {
            is_back |= plan.restored.contains(tombstone.id.as_str());
            let other = trash.get(&tombstone.id)?;
            patterns.extend(other.filter(|other| is_same_deletion(other, &deletion)));
        }
        if is_back {
            // Only conflicting versions are still missing.
            patterns.retain(|each| !each.pattern.other_texts.is_empty());
        }
        for each in patterns.iter().chain(&trash.get(entity_id(entity))?) {
            self.restore_pattern(plan, each)?;
        }
        Ok(())
    }

    fn restore_pattern(&self, plan: &mut Plan, deletion: &Forgotten) -> Result<()> {
        // Other programs can write a secret to a shared memory, and deleting it must stay in
        // effect.
        let pattern = &deletion.pattern;
        let statement = statement(pattern);
        let others = pattern.other_texts.iter().map(Text::as_str);
        let texts = others.chain([pattern::text(pattern), &statement]);
        refuse_secrets(self.resolver.space(), entity_name(pattern), texts)?;

        // Its id stays retired, so imports would retract a fact that has no other source.
        let id = pattern.id.to_string();
        let rest = self.resolver.space().find(&id)?;
        let sources = restored_sources(pattern, rest.as_ref());
        if fact_key(pattern).is_some() && (!sources.is_empty() || rest.is_some()) {
            let write = plan.writes.entry(id.clone()).or_default();
            write.episodes.extend(sources);
            // One write restores a plain fact together with these sources, so that a crash cannot
            // leave it without them.
            let is_certain = pattern.confidence.is_some_and(|it| it.mean >= 1.0);
            if rest.is_none() && is_certain && !is_edited(pattern) {
                let episodes = pattern.episodes.iter().map(ToString::to_string);
                write.episodes.extend(episodes);
                write.text = Some(pattern::text(pattern).into());
            }
            if rest.is_some() || write.text.is_some() {
                write.label = Some(entity_name(pattern).into());
            }
        }
        plan.restored.insert(id);
        Ok(())
    }

    pub fn erase(
        &self,
        plan: &mut Plan,
        named: &BTreeSet<String>,
        timeout: Duration,
    ) -> Result<()> {
        let live = self.resolver.view();
        let kept = self.kept()?;
        let content = |id: &str| live.get(id).or_else(|| kept.get(id));
        let facts: BTreeSet<_> = named
            .iter()
            .filter_map(|id| fact_key(content(id)?))
            .collect();
        let textless: BTreeSet<_> = named.iter().filter(|id| content(id).is_none()).collect();

        let mut ids = named.clone();
        for &(entity, text) in &facts {
            let copies = live
                .patterns_with(entity, text)
                .filter(|copy| fact_key(copy).is_some());
            ids.extend(copies.map(|copy| copy.id.to_string()));

            // An id is an unsalted hash, which a tombstone keeps even after its text has expired.
            // The first one is always retired, and its pin can arrive before its pattern.
            let (mut used, _) = self.resolver.used_ids(entity, text)?;
            used.push(observation_id(entity, text));
            ids.extend(used.into_iter().filter(|id| content(id).is_none()));
        }

        let mut shadowed = BTreeSet::new();
        for tombstone in kept.entities.values().flat_map(EntityView::patterns) {
            let Some(key) = fact_key(tombstone) else {
                continue;
            };
            if let Some(fact) = live.get(tombstone.id.as_str()) {
                if facts.contains(&key) || has_outlived(fact, tombstone) {
                    shadowed.insert(tombstone.id.clone());
                }
            } else if facts.contains(&key) || self.has_id_in(key, &textless)? {
                ids.insert(tombstone.id.to_string());
            }
        }

        for id in ids.iter().filter(|id| Kind::of_id(id).is_some()) {
            plan.retired.insert(id.clone());
            if let Some(pattern) = content(id) {
                plan.retired.extend(self.ids_of_texts(pattern, None)?);
                plan.retired.extend(lead_in_ids(pattern));
            }
        }
        plan.erasure = Some(Erasure {
            ids,
            shadowed,
            timeout,
        });
        Ok(())
    }

    /// Returns whether one of `ids` is a hash of this entity and text.
    fn has_id_in(&self, (entity, text): (&str, &str), ids: &BTreeSet<&String>) -> Result<bool> {
        if ids.is_empty() {
            return Ok(false);
        }
        let (used, next) = self.resolver.used_ids(entity, text)?;
        Ok(used.iter().chain([&next]).any(|id| ids.contains(id)))
    }

    pub fn erase_pins(&self, plan: &mut Plan, ids: &[String], personal: &Store) -> Result<()> {
        let pins = Pins::read(personal)?;
        let pins = pins.of(self.resolver.space())?;
        let pinned = ids.iter().filter(|id| pins.has_id(id));
        let erased: Vec<String> = pinned.map(|id| pins.id(id)).collect();
        if !erased.is_empty() {
            plan.erased_pins = Some((personal.clone(), erased));
        }
        Ok(())
    }

    fn is_live(&self, entity: &str, text: &str) -> Result<bool> {
        Ok(matches!(
            self.resolver.resolve(entity, text)?,
            Resolution::Live(_)
        ))
    }

    /// Returns the graph of the texts that tombstones keep, whether or not the trash lists them.
    fn kept(&self) -> Result<Arc<GraphView>> {
        match self.resolver.tombstones() {
            Some(tombstones) => self.trash.current(tombstones),
            None => Ok(Arc::default()),
        }
    }
}

/// Returns whether a concurrent write has kept `fact` alive with other texts than its tombstone
/// keeps. Without a new episode, the deletion may simply not have arrived yet.
pub fn has_outlived(fact: &Pattern, tombstone: &Pattern) -> bool {
    let has_same_texts =
        fact_key(fact) == fact_key(tombstone) && fact.other_texts == tombstone.other_texts;
    // A fact that was corrected, deleted and restored has left its episodes in the tombstone too.
    let mut corrections = tombstone
        .episodes
        .iter()
        .filter(|id| is_correction(id))
        .peekable();
    let has_all_corrections =
        corrections.peek().is_some() && corrections.all(|id| fact.episodes.contains(id));
    !has_same_texts && (has_all_corrections || !fact.episodes.is_subset(&tombstone.episodes))
}
