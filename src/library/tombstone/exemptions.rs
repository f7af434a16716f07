//! [`Exemptions`]: the erased episodes that other patterns keep.
//!
//! An erasure names patterns, not episodes. Another pattern therefore keeps the episodes that it
//! shows at that time, until it is erased itself or a later erasure of the episode finds it hidden.
//! It gains no other erased episode.
//!
//! The markers of those episodes name a **generation** of the pattern, and erasing the pattern ends
//! its generation. Deleting the markers would not be enough, because two concurrent erasures can
//! each exempt the other's pattern.

use std::collections::{BTreeMap, BTreeSet};

use consilience_crdt::model::{Change, Digest, EpisodeId, PatternId};

use super::marker::{Marker, Unsalted, salted, to_episodes};

/// The markers about exemptions, by the id of their sentinel, which is their salt.
#[derive(Default, PartialEq)]
pub(super) struct Exemptions(BTreeMap<PatternId, Markers>);

#[derive(Default, PartialEq)]
struct Markers {
    exempt: BTreeSet<Digest>,
    narrowed: BTreeSet<Digest>,
    ended: BTreeSet<Digest>,
    /// The episodes of each generation.
    shared: BTreeMap<Digest, BTreeSet<Digest>>,
}

/// The erased episodes that one pattern keeps.
pub(super) enum Exemption<'a> {
    /// The pattern has [`Marker::Exempt`] without [`Marker::Narrowed`], so it keeps all of them.
    All,
    /// Sets of digests, with their salts.
    Only(Vec<(&'a PatternId, &'a BTreeSet<Digest>)>),
}

/// The episodes that a pattern shares with erased ones: those that it keeps, and the hidden ones.
pub struct SharedEpisodes {
    pub(super) pattern: PatternId,
    pub(super) kept: BTreeSet<EpisodeId>,
    pub(super) hidden: BTreeSet<EpisodeId>,
}

impl Exemption<'_> {
    pub fn contains(&self, episode: &impl AsRef<str>) -> bool {
        match self {
            Self::All => true,
            Self::Only(sets) => sets
                .iter()
                .any(|(salt, episodes)| episodes.contains(&salted(salt, episode))),
        }
    }
}

impl Exemptions {
    /// Reads the markers of the sentinel `salt`.
    pub fn read(&mut self, salt: &PatternId, all: &[EpisodeId]) {
        for marker in all.iter().filter_map(Marker::parse) {
            let markers = self.0.entry(salt.clone()).or_default();
            match marker {
                Marker::Exempt(pattern) => markers.exempt.insert(pattern),
                Marker::Narrowed(pattern) => markers.narrowed.insert(pattern),
                Marker::Ended(generation) => markers.ended.insert(generation),
                Marker::Shared(generation, episode) => markers
                    .shared
                    .entry(generation)
                    .or_default()
                    .insert(episode),
                _ => continue,
            };
        }
    }

    /// Returns the exemption of a pattern, which is empty for most.
    pub fn of(&self, pattern: &PatternId) -> Exemption<'_> {
        if !self.is_exempt(pattern) {
            Exemption::Only(Vec::new())
        } else if self.is_narrowed(pattern) {
            Exemption::Only(self.episodes_of(&self.generation(pattern)))
        } else {
            Exemption::All
        }
    }

    fn episodes_of(&self, generation: &str) -> Vec<(&PatternId, &BTreeSet<Digest>)> {
        let mut sets = Vec::new();
        for (salt, markers) in &self.0 {
            if !markers.shared.is_empty()
                && let Some(episodes) = markers.shared.get(&salted(salt, &generation))
            {
                sets.push((salt, episodes));
            }
        }
        sets
    }

    fn is_exempt(&self, pattern: &PatternId) -> bool {
        self.has(|markers| &markers.exempt, pattern.as_str())
    }

    fn is_narrowed(&self, pattern: &PatternId) -> bool {
        self.has(|markers| &markers.narrowed, pattern.as_str())
    }

    /// Returns the name of a pattern's current generation: how often it was erased, and its id.
    fn generation(&self, pattern: &PatternId) -> String {
        let mut erasures = 0_usize;
        loop {
            let name = format!("{erasures} {}", pattern.as_str());
            if !self.has(|markers| &markers.ended, &name) {
                return name;
            }
            erasures += 1;
        }
    }

    fn has(&self, digests: fn(&Markers) -> &BTreeSet<Digest>, id: &str) -> bool {
        self.0.iter().any(|(salt, markers)| {
            !digests(markers).is_empty() && digests(markers).contains(&salted(salt, &id))
        })
    }

    /// Returns the updates that delete the exemptions of the `erased` patterns, and those for the
    /// hidden episodes of the `others`. Store them before the [`Exemptions::additions`].
    pub fn retractions(
        &self,
        erased: &BTreeSet<PatternId>,
        others: &[SharedEpisodes],
    ) -> Vec<Change> {
        let mut obsolete = BTreeMap::<&PatternId, Vec<Marker<'_>>>::new();
        for (salt, markers) in self.0.iter().filter(|(_, each)| !each.exempt.is_empty()) {
            let ids = erased.iter().map(|id| salted(salt, id));
            let exempt = ids.filter(|id| markers.exempt.contains(id));
            obsolete.insert(salt, exempt.map(Marker::Exempt).collect());
        }

        let mut retract = |id: &PatternId, only: Option<&BTreeSet<EpisodeId>>| {
            let name = self.generation(id);
            for (salt, stored) in self.episodes_of(&name) {
                let episodes = match only {
                    Some(only) => stored & &only.iter().map(|id| salted(salt, id)).collect(),
                    None => stored.clone(),
                };
                let generation = salted(salt, &name);
                let markers = episodes
                    .into_iter()
                    .map(|id| Marker::Shared(generation, id));
                obsolete.entry(salt).or_default().extend(markers);
            }
        };
        for id in erased {
            retract(id, None);
        }
        for other in others {
            if self.is_exempt(&other.pattern) {
                retract(&other.pattern, Some(&other.hidden));
            } else {
                // Stored `shared-` markers can have outlived the exemption of their pattern.
                retract(&other.pattern, None);
            }
        }

        obsolete
            .into_iter()
            .map(|(salt, markers)| Change::Retract(salt.clone(), to_episodes(markers).collect()))
            .collect()
    }

    /// Returns the markers that end the generations of the `erased` patterns, and exempt the
    /// kept episodes of the `others`. In this order, an interrupted erasure does not change what
    /// the `others` show.
    pub fn additions<'a>(
        &self,
        erased: &BTreeSet<PatternId>,
        others: &'a [SharedEpisodes],
    ) -> Vec<Unsalted<'a>> {
        let mut markers = Vec::new();
        for id in erased {
            markers.push(Unsalted::Ended(self.generation(id)));
        }

        for other in others {
            let id = &other.pattern;
            let was_exempt = self.is_exempt(id);
            if !was_exempt && other.kept.is_empty() {
                continue;
            }

            let exemption = self.of(id);
            let generation = self.generation(id);
            for episode in &other.kept {
                if matches!(exemption, Exemption::All) || !exemption.contains(episode) {
                    markers.push(Unsalted::Shared(generation.clone(), episode));
                }
            }
            if !self.is_narrowed(id) {
                markers.push(Unsalted::Id(Marker::Narrowed, id.as_str()));
            }
            if !was_exempt {
                markers.push(Unsalted::Id(Marker::Exempt, id.as_str()));
            }
        }
        markers
    }
}
