//! Carries out the writes that edits have planned. No other code writes facts or pins.
//!
//! A commit can take several writes, in up to two stores, and has no journal. Its order makes a
//! crash harmless: a successor and its pin are written before the original is removed, and ids are
//! retired before their text disappears. Retiring hides nothing, so after any prefix each fact is
//! live or restorable, and repeating the request finishes it.

use std::collections::{BTreeMap, BTreeSet};
use std::slice;
use std::time::{Duration, SystemTime};

use consilience::{
    EpisodeId, ErasedNode, ErrorKind, Observation, Pattern, PatternId, Space, Store,
};
use itertools::Itertools;

use crate::error::Result;
use crate::graph::deleter::Deleter;
use crate::graph::import_episodes::checksums_to_keep;
use crate::graph::pattern::{Kind, text};
use crate::graph::pins::{check_pinnable, pin_id, revision};
use crate::search::semantic::preserving_embeddings;
use crate::support::store::default_if;

/// The writes of a batch, in the order in which they are made.
#[derive(Default)]
pub struct Plan {
    /// Whether the store has to start keeping tombstones, so that an id counts as used even after
    /// another program has removed its pattern.
    pub needs_tombstones: bool,
    /// The facts that repeat what a correction replaces, by id, each with its text. They go first,
    /// because only the uncorrected fact leads to them.
    pub outdated: BTreeMap<String, (String, Deletions)>,
    /// The ids to retire for corrections and erasures.
    pub retired: BTreeSet<String>,
    /// The patterns to take out of the trash.
    pub restored: BTreeSet<String>,
    /// Committed atomically, by pattern id.
    pub writes: BTreeMap<String, Write>,
    /// Each with the personal store.
    pub pins: Vec<(Store, PinChange)>,
    pub retractions: Vec<Retraction>,
    pub deleted: Deletions,
    /// The personal store, and the ids of the pins to erase from it.
    pub erased_pins: Option<(Store, Vec<String>)>,
    pub erasure: Option<Erasure>,
    /// If the whole space is erased, how long to wait for the other nodes.
    pub space_erasure: Option<Duration>,
    pub warnings: Vec<String>,
}

/// The patterns to move to the trash, each with the ids to retire first.
type Deletions = BTreeMap<String, Vec<String>>;

/// The fields to write to one pattern. The others stay as they are.
#[derive(Default)]
pub struct Write {
    pub label: Option<String>,
    pub text: Option<String>,
    pub episodes: Vec<String>,
}

pub enum PinChange {
    /// Pins a pattern in this state.
    Set(Box<Pattern>),
    /// Pins a successor once it is written, provided that it has this text.
    Inherit {
        id: String,
        text: String,
    },
    Remove(PatternId),
}

/// See [`Edit::Retract`](super::edit::Edit::Retract).
pub struct Retraction {
    pub id: PatternId,
    pub episodes: BTreeSet<EpisodeId>,
    pub restored: Option<String>,
    /// Whether the pattern's tombstone may record a deletion that is still in effect.
    pub is_retired: bool,
}

pub struct Erasure {
    pub ids: BTreeSet<String>,
    /// Live patterns whose tombstones keep an earlier text, which is part of the history.
    pub shadowed: BTreeSet<PatternId>,
    pub timeout: Duration,
}

/// The result of a commit.
#[derive(Default)]
pub struct Committed {
    /// A message for each fact that was skipped or outdated, has lost its pin or appears to
    /// contain a secret.
    pub warnings: Vec<String>,
    /// The number of patterns that deletions have moved to the trash.
    pub deleted: usize,
    /// The progress of an erasure.
    pub nodes: Vec<ErasedNode>,
}

impl Plan {
    /// Makes the writes. The trash records `deleter` as the author of deletions.
    pub fn commit(mut self, space: &Space, deleter: &str) -> Result<Committed> {
        // One item of a request can state the text that another one replaces.
        self.deleted.retain(|id, _| !self.writes.contains_key(id));
        self.outdated
            .retain(|id, _| !self.writes.contains_key(id) && !self.deleted.contains_key(id));
        if !self.deleted.is_empty() || !self.outdated.is_empty() || self.needs_tombstones {
            space.trash().create()?;
        }
        let mut committed = Committed {
            warnings: self.warnings,
            ..Committed::default()
        };

        for (text, deletions) in self.outdated.values() {
            delete(space, deletions, deleter)?;
            committed.warnings.push(format!(
                "\"{text}\" was deleted too, because it repeats the corrected text. If it still \
                 holds, restore it from the deleted facts"
            ));
        }

        retire(space, self.retired.iter().collect())?;
        for id in &self.restored {
            // The label from a concurrent rename would keep the one in the trash from returning. A
            // write that also has the text restores the fact by itself.
            if let Some(write) = self.writes.get(id).filter(|write| write.label.is_some()) {
                space.observe(write.to_observation(id))?;
            }
            step("restore");
            space.trash().restore(id)?;
        }
        if !self.writes.is_empty() {
            step("write");
            space.observe_all(
                self.writes
                    .into_iter()
                    .map(|(id, write)| write.to_observation(&id)),
            )?;
        }
        for (personal, change) in self.pins {
            committed.warnings.extend(change.commit(&personal, space)?);
        }
        retract(space, &self.retractions)?;

        committed.deleted = delete(space, &self.deleted, deleter)?;
        if let Some((personal, pins)) = self.erased_pins {
            erase_pins(space, &personal, &pins)?;
        }
        if let Some(erasure) = self.erasure {
            committed.nodes = erasure.commit(space)?;
        }
        if let Some(timeout) = self.space_erasure {
            let maintenance = space.store().maintenance();
            committed.nodes = maintenance.erase_space(space.name(), timeout)?;
        }
        Ok(committed)
    }
}

impl Write {
    fn to_observation(&self, id: &str) -> Observation {
        let mut observation = Observation::new(id).episodes(&self.episodes);
        if let Some(label) = &self.label {
            observation = observation.label(label);
        }
        if let Some(text) = &self.text {
            observation = observation.text(text);
        }
        if self.label.is_some() || self.text.is_some() {
            // A newer time makes the store write all these fields again, so that they survive a
            // concurrent deletion on another node.
            observation = observation.confidence(1.0).at(SystemTime::now());
        }
        observation
    }
}

impl PinChange {
    /// Returns a warning if a successor cannot be pinned.
    fn commit(self, personal: &Store, space: &Space) -> Result<Option<String>> {
        step("pin");
        let settings = personal.cluster().settings()?;
        let fact = match self {
            Self::Remove(id) => {
                settings.remove(pin_id(space, id.as_str())?)?;
                return Ok(None);
            }
            Self::Set(fact) => *fact,
            Self::Inherit { id, text: accepted } => {
                let Some(fact) = space.find(id)?.filter(|fact| text(fact) == accepted) else {
                    return Ok(Some(
                        "the fact was changed concurrently, and is not pinned".into(),
                    ));
                };
                if space.inspect().is_shared()?
                    && let Err(error) = check_pinnable(&fact)
                {
                    return Ok(Some(format!("the pin was not kept: {error}")));
                }
                fact
            }
        };

        let id = pin_id(space, fact.id.as_str())?;
        let revision = revision(&fact);
        let mut earlier = settings.find(&id)?.map_or_default(|pin| pin.episodes);
        earlier.remove(revision.as_str());
        settings.cite_missing(&id, [revision])?;
        if !earlier.is_empty() {
            settings.retract(&id, earlier)?;
        }
        Ok(None)
    }
}

impl Erasure {
    fn commit(self, space: &Space) -> Result<Vec<ErasedNode>> {
        if !self.shadowed.is_empty()
            && let Some(tombstones) = space.replication().tombstones()?
        {
            step("remove tombstones");
            tombstones.remove_all(&self.shadowed)?;
        }
        step("erase");
        let erase = || space.erase_with_history(&self.ids, self.timeout);
        Ok(preserving_embeddings(slice::from_ref(space), erase)?)
    }
}

/// Erases the patterns of other programs, which have no copies, pins or ids to retire.
pub fn erase_other_patterns(
    space: &Space,
    ids: &[String],
    timeout: Duration,
) -> Result<Vec<ErasedNode>> {
    debug_assert!(ids.iter().all(|id| Kind::of_id(id).is_none()));
    let erase = || space.erase_any(ids, timeout);
    Ok(preserving_embeddings(slice::from_ref(space), erase)?)
}

/// Writes the pins of a backup.
pub fn restore_pins(personal: &Store, pins: Vec<Observation>) -> Result<()> {
    personal.cluster().settings()?.observe_all(pins)?;
    Ok(())
}

/// A pin consists of unsalted hashes of its fact. That of a shared fact is only removed, because
/// the user has not agreed to drop the history of the personal store.
fn erase_pins(space: &Space, personal: &Store, pins: &[String]) -> Result<()> {
    step("erase pins");
    let settings = personal.cluster().settings()?;
    if space.inspect().is_shared()? {
        settings.remove_all(pins)?;
    } else {
        default_if(
            ErrorKind::NotConnected,
            settings.erase_with_history(pins, Duration::ZERO),
        )?;
    }
    Ok(())
}

/// Returns the number of patterns that have moved to the trash.
fn delete(space: &Space, deletions: &Deletions, deleter: &str) -> Result<usize> {
    if deletions.is_empty() {
        return Ok(0);
    }
    retire(space, deletions.values().flatten().collect())?;
    step("delete");
    Ok(space.trash().put(deletions.keys(), deleter)?)
}

fn retire(space: &Space, ids: Vec<&String>) -> Result<()> {
    if !ids.is_empty() {
        step("retire");
        space.trash().retire(ids)?;
    }
    Ok(())
}

/// Retracts episodes, and moves the patterns that are left without any to the trash.
fn retract(space: &Space, retractions: &[Retraction]) -> Result<()> {
    if retractions.is_empty() {
        return Ok(());
    }
    if retractions.iter().any(|each| each.restored.is_some()) {
        space.trash().create()?;
    }
    for retraction in retractions {
        if let Some(fact) = space.find(&retraction.id)? {
            let kept = checksums_to_keep(&fact, &retraction.episodes);
            if !kept.is_empty() {
                space.cite_missing(&fact.id, kept)?;
            }
        }
    }
    step("retract");
    space.retract_all(retractions.iter().map(|each| (&each.id, &each.episodes)))?;

    let mut sourceless = Vec::new();
    for retraction in retractions {
        if let Some(episode) = &retraction.restored
            && let Some(pattern) = space.find(&retraction.id)?
            && pattern.episodes.is_empty()
        {
            sourceless.push((retraction, episode));
        }
    }
    if sourceless.is_empty() {
        return Ok(());
    }

    // The tombstone of a retraction has no other episode than `restored`, so drop what is left of
    // deletions that were undone.
    step("trash retracted facts");
    if let Some(tombstones) = space.replication().tombstones()? {
        let undone = sourceless.iter().filter(|(each, _)| !each.is_retired);
        tombstones.remove_all(undone.map(|(each, _)| &each.id))?;
    }
    let citations = sourceless
        .iter()
        .map(|(each, episode)| Observation::new(&each.id).episodes([episode]));
    space.observe_all(citations)?;
    let ids = sourceless.iter().map(|(each, _)| &each.id).collect_vec();
    space.trash().put(&ids, Deleter::Import.name())?;

    // Another process may have stated a fact since its episodes were checked.
    for id in ids {
        if let Some(deletion) = space.trash().get(id)?
            && deletion.pattern.episodes.len() > 1
        {
            space.trash().restore(id)?;
        }
    }
    Ok(())
}

/// Traces the start of a write. The model test interrupts commits at these events.
fn step(name: &'static str) {
    tracing::trace!(step = name, "committing edits");
}
