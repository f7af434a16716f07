//! The facts that the user wants at the start of every session.
//!
//! Each pin is a pattern in the settings space of the personal store, which neither tools nor
//! colleagues can write. Its id is a hash of the fact's memory and id. Its episodes are hashes of
//! the texts that the user has accepted, which only matter for a fact in a shared memory.

use std::collections::{BTreeMap, BTreeSet};

use consilience::{Pattern, PatternId, Space, Store};
use serde_json::json;

use crate::error::{Result, ensure};
use crate::graph::pattern::text;
use crate::graph::record::{Record, current_places};
use crate::graph::secrets::has_secret;

const PREFIX: &str = "pin-";
/// A pinned fact is shown whole, so it can have at most this many characters.
pub const TEXT_CHARS_MAX: usize = 1_000;

/// The pins of a user, as they were when they were read.
#[derive(Clone, Debug, Default)]
pub struct Pins(BTreeMap<PatternId, Pattern>);

/// The pins that refer to one space.
pub(crate) struct SpacePins<'a> {
    pins: &'a Pins,
    key: [u8; 32],
    is_shared: bool,
}

impl Pins {
    /// Reads the pins in a personal store. A shared store has none, because any member can write
    /// its settings.
    pub fn read(store: &Store) -> Result<Self> {
        if let Some(settings) = store.cluster().existing_settings()?
            && store.cluster().shared_key()?.is_none()
        {
            return Ok(Self::among(
                settings.readable().iter().collect::<Result<_, _>>()?,
            ));
        }
        Ok(Self::default())
    }

    /// Selects the pins among the patterns of a settings space.
    pub(crate) fn among(settings: Vec<Pattern>) -> Self {
        let pins = settings
            .into_iter()
            .filter(|pattern| pattern.id.as_str().starts_with(PREFIX));
        Self(pins.map(|pin| (pin.id.clone(), pin)).collect())
    }

    pub(crate) fn patterns(&self) -> &BTreeMap<PatternId, Pattern> {
        &self.0
    }

    /// Returns whether a fact of `space` is pinned with its current text.
    pub fn contains(&self, space: &Space, fact: &Pattern) -> Result<bool> {
        Ok(self.of(space)?.contains(fact))
    }

    pub(crate) fn of(&self, space: &Space) -> Result<SpacePins<'_>> {
        let shared = space.inspect().shared_store_id()?;
        let key = blake3::derive_key(
            "consilience pin",
            json!([shared, space.name()]).to_string().as_bytes(),
        );
        Ok(SpacePins {
            pins: self,
            key,
            is_shared: shared.is_some(),
        })
    }

    /// Leaves out the pins of these facts of `space`.
    pub(crate) fn remove(&mut self, space: &Space, facts: &BTreeSet<PatternId>) -> Result<()> {
        let pins = self.of(space)?;
        let ids: Vec<_> = facts.iter().map(|fact| pins.id(fact.as_str())).collect();
        for id in ids {
            self.0.remove(id.as_str());
        }
        Ok(())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl SpacePins<'_> {
    pub fn id(&self, fact: &str) -> String {
        [
            PREFIX,
            &blake3::keyed_hash(&self.key, fact.as_bytes()).to_hex(),
        ]
        .concat()
    }

    pub fn has_id(&self, fact: &str) -> bool {
        self.pins.0.contains_key(self.id(fact).as_str())
    }

    pub fn contains(&self, fact: &Pattern) -> bool {
        let pin = self.pins.0.get(self.id(fact.id.as_str()).as_str());
        pin.is_some_and(|pin| !self.is_shared || pin.episodes.contains(revision(fact).as_str()))
    }
}

/// Returns the id of the pin for the pattern `fact` of `space`.
pub fn pin_id(space: &Space, fact: &str) -> Result<String> {
    Ok(Pins::default().of(space)?.id(fact))
}

/// Fails if a hook could not show a fact whole.
pub fn check_pinnable(fact: &Pattern) -> Result<()> {
    ensure(
        !has_secret(fact),
        "the fact appears to contain a secret, which hooks never show",
    )?;
    ensure(
        fact.other_texts.is_empty(),
        "the fact has conflicting versions: correct it first",
    )?;
    let is_short = text(fact).chars().count() <= TEXT_CHARS_MAX;
    ensure(
        is_short,
        format!("a pinned fact can have at most {TEXT_CHARS_MAX} characters"),
    )
}

/// Hashes what the user accepts: a text, and the projects in which it is an instruction.
pub fn revision(fact: &Pattern) -> String {
    let places = current_places(fact).into_iter();
    let places: Vec<_> = places.map(|place| Record::of(place).to_string()).collect();
    let content = json!([fact.label, fact.text, fact.other_texts, places]);
    blake3::hash(content.to_string().as_bytes()).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_revision_covers_every_remote_for_which_a_fact_holds() {
        let space = Store::in_memory().unwrap().space("default").unwrap();
        let revision_after = |episode| {
            space.cite("fact", [episode]).unwrap();
            revision(&space.get("fact").unwrap().unwrap())
        };
        let accepted = revision_after("[project=a.b] ada/1");
        assert_eq!(revision_after("[project=a.b] ben/2"), accepted);
        assert_ne!(revision_after("[project=a.b url=c] ben/3"), accepted);
    }
}
