//! The author of edits, and the episodes that cite it.
//!
//! An episode id has the form `[RECORD] SESSION/TIME`. Facts are ordered by their earliest episode
//! time, which is the same on all nodes.

use std::sync::{Mutex, OnceLock};
use std::time::{Duration, SystemTime};

use consilience::{Pattern, Space, Store, lock};
use itertools::Itertools;
use jiff::Timestamp;

use super::edit::Inherited;
use crate::error::Result;
use crate::graph::pattern::{SESSION_SUFFIX_LEN, parse_episode_id};
use crate::graph::pins::Pins;
use crate::graph::provenance::current_episodes;
use crate::graph::record::{CORRECTION, Place, Record, current_places, current_records};

/// One conversation of an assistant, one command or one import.
pub struct Session {
    /// Set late, because an MCP client sends its name only after the server has started.
    name: OnceLock<String>,
    /// The project that new statements record.
    pub place: Mutex<Place>,
    /// The user's personal store, if a person gives the commands.
    pub user: OnceLock<Store>,
    /// Keeps episode times strictly increasing.
    last_time: Mutex<Timestamp>,
}

impl Session {
    pub fn new() -> Self {
        Self {
            name: OnceLock::new(),
            place: Place::Unknown.into(),
            user: OnceLock::new(),
            last_time: Mutex::default(),
        }
    }

    /// Sets the name, unless it is set. A short hash distinguishes sessions with the same name.
    pub fn start(&self, name: &str) {
        self.name.get_or_init(|| {
            let seed = format!("{name} {:?}", SystemTime::now());
            let suffix = blake3::hash(seed.as_bytes()).to_hex();

            let name = name.replace(['/', '['], "-");
            let name = name.chars().filter(|letter| !letter.is_control()).take(40);
            format!(
                "{}-{}",
                name.collect::<String>(),
                &suffix[..SESSION_SUFFIX_LEN]
            )
        });
    }

    pub fn name(&self) -> &str {
        self.name.get().map_or("", String::as_str)
    }

    /// Returns the episode for a statement in `place`. An episode that this session already has on
    /// `existing` is reused, so that a session counts only once.
    pub fn statement(&self, existing: Option<&Pattern>, place: Place) -> String {
        let name = self.name();
        // An assignment to another place has overruled the earlier episodes.
        let holding = existing.filter(|fact| current_places(fact).contains(&place));
        let mut episodes = holding.into_iter().flat_map(current_episodes);
        let own = episodes.find(|episode| {
            // The episode of a correction has a longer name, and records no place.
            let (record, rest) = Record::split(episode.as_str());
            record.place == place && rest.split('/').next() == Some(name)
        });
        match own {
            Some(episode) => episode.to_string(),
            None => format!("{}{name}/{:.6}", Record::of(place), self.time_after(None)),
        }
    }

    /// Returns the episode that credits this session with a new text of `old`.
    pub fn correction(&self, old: &Pattern) -> String {
        format!(
            "{}{CORRECTION}/{:.6}",
            self.name(),
            self.time_after(Some(old))
        )
    }

    /// Returns the episodes that replace the places of `existing` with those of `records`, one of
    /// which is assigned.
    pub fn assignment(&self, existing: Option<&Pattern>, records: &[Record]) -> Vec<String> {
        debug_assert!(records.iter().any(|record| record.is_assigned));

        // With the same time, none of the episodes replaces another.
        let time = self.time_after(existing);
        let undated = records.iter().map(|record| Record {
            date: None,
            ..*record
        });
        undated
            .map(|record| format!("{record}{}/{time:.6}", self.name()))
            .collect()
    }

    /// Returns the episodes that make a fact hold in the places of `records`, as well as in those
    /// where `existing` holds.
    pub fn succession(&self, existing: Option<&Pattern>, records: &[Record]) -> Vec<String> {
        let mut all = records.to_vec();
        all.extend(existing.into_iter().flat_map(current_records));
        if all.iter().any(|record| record.is_assigned) {
            return self.assignment(existing, &all);
        }
        if records.is_empty() {
            return vec![self.statement(existing, Place::Unknown)];
        }

        let places = records.iter().map(|record| record.place).sorted().dedup();
        places
            .map(|place| self.statement(existing, place))
            .collect()
    }

    /// Returns what the `patterns` of a fact in `space` pass on to a successor that replaces it.
    ///
    /// A pin makes a text an instruction, so that of a shared fact is only passed on for a person:
    /// other sessions look for pins in the store of `space`, and a shared store has none.
    pub fn inheritance(&self, space: &Space, patterns: &[Pattern]) -> Result<Inherited> {
        let personal = self.user.get().unwrap_or(space.store());
        let pins = Pins::read(personal)?;
        let pins = pins.of(space)?;

        let mut inherited = Inherited::places_of(patterns);
        if patterns.iter().any(|pattern| pins.contains(pattern)) {
            inherited.pinned_in = Some(personal.clone());
        }
        Ok(inherited)
    }

    /// Returns a new time, which sorts after the episodes of `existing` whatever their clocks said.
    fn time_after(&self, existing: Option<&Pattern>) -> Timestamp {
        let tick = Duration::from_micros(1);
        let episodes = existing.into_iter().flat_map(|pattern| &pattern.episodes);
        let latest = episodes
            .filter_map(|episode| parse_episode_id(episode).1)
            .max();
        let after_latest =
            latest.and_then(|time| time.parse::<Timestamp>().ok()?.checked_add(tick).ok());

        let mut last = lock(&self.last_time);
        *last = Timestamp::now().max(*last + tick);
        (*last).max(after_latest.unwrap_or_default())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_session_counts_once_in_a_project_whose_remote_is_an_alias() {
        let space = Store::in_memory().unwrap().space("default").unwrap();
        let place = Record::split("[project=a.b url=c] ").0.place;
        let session = Session::new();
        session.start("ada");

        let first = session.statement(None, place);
        space.cite("fact", [&first]).unwrap();
        let fact = space.get("fact").unwrap();
        assert_eq!(session.statement(fact.as_ref(), place), first);
    }
}
