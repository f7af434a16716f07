//! Decides what an entity and a text stand for in a space: a live fact, one that has been corrected
//! since, or none.

use std::sync::Arc;

use consilience::{ErrorKind, Pattern, PatternId, Retired, Space};

use crate::error::Result;
use crate::graph::deleter::Deleter;
use crate::graph::group::fact_key;
use crate::graph::ids::{entity_id, nth_observation_id, stem_id, succession_id};
use crate::graph::import_episodes::{is_edited, is_restored_episode, was_imported_as};
use crate::graph::pattern::{self, entity_name, is_memory, sort_key};
use crate::graph::stem::{split_search_words, stems};
use crate::graph::view::{EntityView, GraphView};
use crate::support::store::default_if;

/// The result of [`Resolver::resolve`].
pub enum Resolution {
    /// The patterns of the fact, oldest first. Never empty.
    Live(Vec<Pattern>),
    /// The fact that had the text, or one with its [stem](crate::graph::stem), before a correction.
    Corrected(Box<Pattern>),
    /// No live fact has the text.
    Absent {
        /// The first id for the text that has never been used.
        fresh_id: String,
        /// The id under which an import may write the text. If an import has retracted the fact,
        /// the same fact returns. `None` if it was deleted or erased.
        import_id: Option<String>,
    },
}

/// Looks up facts in a space. Lookups return their errors, because a guess could undo a deletion.
pub struct Resolver {
    space: Space,
    view: Arc<GraphView>,
    tombstones: Option<Space>,
    retired: Retired,
}

impl Resolver {
    /// `view` may be stale. It only finds the facts whose id does not follow from their text, and
    /// every result is read from the store.
    pub fn new(space: &Space, view: Arc<GraphView>) -> Result<Self> {
        Ok(Self {
            space: space.clone(),
            view,
            tombstones: space.replication().tombstones()?,
            retired: space.trash().retired()?,
        })
    }

    pub fn space(&self) -> &Space {
        &self.space
    }

    pub fn view(&self) -> &Arc<GraphView> {
        &self.view
    }

    /// Returns the space that holds the trash, if it exists.
    pub fn tombstones(&self) -> Option<&Space> {
        self.tombstones.as_ref()
    }

    /// Looks up an exact entity name and text. Takes a few reads for each earlier fact that was
    /// created with them.
    pub fn resolve(&self, entity: &str, text: &str) -> Result<Resolution> {
        let live = self.live_patterns(entity, text)?;
        if !live.is_empty() {
            return Ok(Resolution::Live(live));
        }

        let (used, fresh_id) = self.used_ids(entity, text)?;
        let mut corrected = None;
        let mut retracted = None;
        let mut is_deleted = self.may_be_retired(&fresh_id)?;
        for id in used {
            is_deleted |= self.may_be_retired(&id)? || self.was_deleted(&id)?;
            if let Some(holder) = self.read(&id)? {
                if has_text(&holder, entity, text) {
                    return Ok(Resolution::Live(vec![holder]));
                }
                // An import may have given it another entity while it was being corrected.
                let is_only_renamed = pattern::text(&holder) == text && !holder.is_conflict;
                is_deleted |= is_edited(&holder) && !is_only_renamed;
                if entity_name(&holder) == entity && is_edited(&holder) {
                    corrected = Some(holder);
                }
            } else if let Some(tombstone) = self.tombstone(&id)?
                && has_text(&tombstone, entity, text)
            {
                retracted = Some(id);
            }
        }

        for stem in stems(text) {
            if corrected.is_none() {
                corrected = self.replacement(entity, &stem)?;
            }
        }
        Ok(match corrected {
            Some(holder) => Resolution::Corrected(holder.into()),
            None if is_deleted => Resolution::Absent {
                fresh_id,
                import_id: None,
            },
            None => Resolution::Absent {
                import_id: retracted.or_else(|| Some(fresh_id.clone())),
                fresh_id,
            },
        })
    }

    /// Returns whether a correction of `fact` has replaced a stem of `text`, and no later one has
    /// brought it back.
    pub fn has_replaced(&self, fact: &Pattern, text: &str) -> Result<bool> {
        let current = stems(pattern::text(fact));
        for old in stems(text).iter().filter(|old| !current.contains(old)) {
            if self.is_retired(&stem_id(fact.id.as_str(), old))? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the live fact that corrections have put in the place of the stem `old`.
    fn replacement(&self, entity: &str, old: &str) -> Result<Option<Pattern>> {
        // For nearly all texts, this is the only read.
        if !self.is_retired(&stem_id(&entity_id(entity), old))? {
            return Ok(None);
        }

        let facts = self.view.entities.get(entity).into_iter();
        let live = facts.flat_map(EntityView::patterns).map(|fact| &fact.id);
        let trash = self.space.readable().trash().list()?;
        let deleted = trash.iter().map(|deletion| &deletion.pattern);
        let deleted = deleted.filter(|fact| entity_name(fact) == entity);
        let mut unseen: Vec<&str> = live
            .chain(deleted.map(|fact| &fact.id))
            .map(PatternId::as_str)
            .collect();

        // A holder may since have been merged into another fact, and that one too.
        let mut holders = self.take_retired(&mut unseen, |id| stem_id(id, old))?;
        while let Some(holder) = holders.pop() {
            match self.read(holder)? {
                Some(fact) if stems(pattern::text(&fact)).iter().any(|stem| stem == old) => {}
                Some(fact) => return Ok(Some(fact)),
                None => {
                    holders.extend(self.take_retired(&mut unseen, |id| succession_id(holder, id))?);
                }
            }
        }
        Ok(None)
    }

    /// Removes and returns the `ids` whose `marker` is retired.
    fn take_retired<'a>(
        &self,
        ids: &mut Vec<&'a str>,
        marker: impl Fn(&str) -> String,
    ) -> Result<Vec<&'a str>> {
        let mut taken = Vec::new();
        for id in std::mem::take(ids) {
            if self.is_retired(&marker(id))? {
                taken.push(id);
            } else {
                ids.push(id);
            }
        }
        Ok(taken)
    }

    /// Returns the ids that facts with this entity and text were created with, and the next one.
    pub fn used_ids(&self, entity: &str, text: &str) -> Result<(Vec<String>, String)> {
        let mut used = Vec::new();
        loop {
            let id = nth_observation_id(entity, text, used.len() as u64);
            let is_free = default_if(
                ErrorKind::Damaged,
                self.space.find(&id).map(|found| found.is_none()),
            );
            let is_used = !is_free? || self.tombstone(&id)?.is_some() || self.is_retired(&id)?;
            if !is_used {
                return Ok((used, id));
            }
            used.push(id);
        }
    }

    /// Returns the live pattern `id` and the other patterns of its fact, oldest first.
    pub fn patterns_of(&self, id: &str) -> Result<Vec<Pattern>> {
        let Some(named) = self.read(id)? else {
            return Ok(Vec::new());
        };
        let mut patterns = match fact_key(&named) {
            Some((entity, text)) => self.live_patterns(entity, text)?,
            None => Vec::new(),
        };
        patterns.retain(|other| other.id != named.id && fact_key(other).is_some());
        patterns.push(named);
        patterns.sort_by_cached_key(sort_key);
        Ok(patterns)
    }

    /// Returns the patterns of the fact with this entity and text, or else one pattern of another
    /// program that has them.
    fn live_patterns(&self, entity: &str, text: &str) -> Result<Vec<Pattern>> {
        let mut live = Vec::new();
        for known in self.view.patterns_with(entity, text) {
            if fact_key(known).is_none() && !live.is_empty() {
                break;
            }
            let stored = self.read(known.id.as_str())?;
            live.extend(stored.filter(|stored| has_text(stored, entity, text)));
        }
        live.sort_by_cached_key(sort_key);
        Ok(live)
    }

    /// Reads a live entity, fact or relation. As in a snapshot, a damaged pattern is left out.
    pub fn read(&self, id: &str) -> Result<Option<Pattern>> {
        Ok(default_if(ErrorKind::Damaged, self.space.find(id))?.filter(is_memory))
    }

    /// Reads the tombstone of a pattern. It has a label and a text while the trash keeps them.
    pub fn tombstone(&self, id: &str) -> Result<Option<Pattern>> {
        match &self.tombstones {
            Some(tombstones) => Ok(tombstones.find(id)?),
            None => Ok(None),
        }
    }

    /// Returns whether a deletion, an erasure or a correction has retired `id`. A fact that was
    /// restored keeps its retired id.
    pub fn is_retired(&self, id: &str) -> Result<bool> {
        Ok(default_if(ErrorKind::Damaged, self.retired.contains(id))?)
    }

    /// Like [`Resolver::is_retired`], but `true` if the set is damaged. That stops only imports.
    fn may_be_retired(&self, id: &str) -> Result<bool> {
        match self.retired.contains(id) {
            Err(error) if error.kind() == ErrorKind::Damaged => Ok(true),
            is_retired => Ok(is_retired?),
        }
    }

    /// Returns whether `id` is missing for another reason than that an import has retracted it.
    pub fn was_deleted(&self, id: &str) -> Result<bool> {
        if self.read(id)?.is_some() {
            return Ok(false);
        }
        if self.may_be_retired(id)? {
            return Ok(true);
        }

        // A deletion that retired no id, such as one by another program, leaves a tombstone. That
        // of a retraction has only `restored from` episodes, and the store's markers, which start
        // with NUL.
        let Some(tombstone) = self.tombstone(id)? else {
            return Ok(false);
        };
        let episodes = tombstone.episodes.iter();
        let mut sources = episodes
            .filter(|episode| !episode.as_str().starts_with('\0'))
            .peekable();
        if sources.peek().is_none() || !sources.all(is_restored_episode) {
            return Ok(true);
        }

        // A retracted fact may have been restored and then deleted.
        let deletion = self.space.trash().get(id)?;
        Ok(deletion.is_some_and(|deletion| Deleter::of(&deletion) != Deleter::Import))
    }
}

/// Says why `text` was not added, if it [resolves](Resolution::Corrected) to `fact`. `place`
/// follows the corrected text.
pub fn refusal(text: &str, fact: &Pattern, place: &str) -> String {
    let new = pattern::text(fact);
    if was_imported_as(fact, text) || split_search_words(text).is_none() {
        return format!("\"{text}\" was corrected to \"{new}\"{place} and was not added again");
    }
    format!(
        "\"{text}\" was not added: it resembles a text that was corrected to \"{new}\"{place}. If its \
         list says something else, write it without the parentheses"
    )
}

fn has_text(pattern: &Pattern, entity: &str, text: &str) -> bool {
    entity_name(pattern) == entity && pattern::text(pattern) == text
}
