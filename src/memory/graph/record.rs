//! What an episode records about a statement: the project in which it was made, and its date.
//!
//! ```text
//! [project=ID.NAME date=2026-03-18] SESSION/TIME
//! [project=ID.NAME url=CANONICAL] SESSION/TIME
//! [project=none assigned] SESSION/TIME
//! ```
//!
//! The record is part of the episode, because the same fact can hold in several projects. Unknown
//! fields are ignored.

use std::fmt;

use consilience::{EpisodeId, Pattern};
use itertools::Itertools;
use jiff::civil::Date;

/// Follows the session name in the id of an episode that corrected a fact.
pub const CORRECTION: &str = " (correction)";
/// Follows it if the correction has merged another fact into this one, whose text stays.
pub const MERGED: &str = " (merged)";
/// Precedes the id of a project in the command that moves its facts.
pub const REMOTE_SELECTOR: &str = "remote:";
const START: &str = "[project=";

/// A project, by hashes of 48 bits, so that a shared memory reveals neither its URL nor its name.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Project {
    /// The hash of its git remote as the clone spells it, or else of its name.
    pub id: u64,
    pub name: u64,
    /// Like `id`, with the aliases in the remote resolved. Only written if it differs.
    pub canonical: u64,
}

/// Where a statement holds.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Place {
    /// Nothing was recorded, so names decide.
    Unknown,
    Everywhere,
    In(Project),
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Record {
    pub place: Place,
    /// Whether the user has chosen the place, which replaces those of earlier episodes.
    pub is_assigned: bool,
    /// The date of the note from which the statement was imported.
    pub date: Option<Date>,
}

pub fn hash(text: &str) -> u64 {
    let hash = blake3::derive_key("consilience project", text.as_bytes());
    u64::from_be_bytes(std::array::from_fn(|index| hash[index])) >> 16
}

impl Record {
    pub fn of(place: Place) -> Self {
        Self {
            place,
            is_assigned: false,
            date: None,
        }
    }

    /// Returns the record at the start of an episode id, and the rest.
    pub fn split(episode: &str) -> (Self, &str) {
        let parts = episode
            .strip_prefix(START)
            .and_then(|rest| rest.split_once("] "));
        let Some((fields, rest)) = parts else {
            return (Self::of(Place::Unknown), episode);
        };

        let mut fields = fields.split(' ');
        let mut record = Self::of(
            fields
                .next()
                .and_then(Place::parse)
                .unwrap_or(Place::Unknown),
        );
        for field in fields {
            record.is_assigned |= field == "assigned";
            if let (Place::In(project), Some(digits)) =
                (&mut record.place, field.strip_prefix("url="))
            {
                project.canonical = u64::from_str_radix(digits, 16).unwrap_or(project.id);
            }
            record.date = record
                .date
                .or_else(|| field.strip_prefix("date=")?.parse().ok());
        }
        (record, rest)
    }
}

impl Place {
    fn parse(text: &str) -> Option<Self> {
        if text == "none" {
            return Some(Self::Everywhere);
        }
        let (id, name) = text.split_once('.')?;
        let [id, name] = [id, name].map(|digits| u64::from_str_radix(digits, 16).ok());
        Some(Self::In(Project {
            id: id?,
            name: name?,
            canonical: id?,
        }))
    }
}

/// Writes the start of an episode id, which is empty if the place is unknown.
impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.place {
            Place::Unknown => return Ok(()),
            Place::Everywhere => write!(f, "{START}none")?,
            Place::In(Project {
                id,
                name,
                canonical,
            }) => {
                write!(f, "{START}{id:012x}.{name:012x}")?;
                if canonical != id {
                    write!(f, " url={canonical:012x}")?;
                }
            }
        }
        if self.is_assigned {
            f.write_str(" assigned")?;
        }
        if let Some(date) = self.date {
            write!(f, " date={date}")?;
        }
        f.write_str("] ")
    }
}

/// Returns the distinct places of [`current_records`], sorted.
pub fn current_places(pattern: &Pattern) -> Vec<Place> {
    let records = current_records(pattern).into_iter();
    records.map(|record| record.place).dedup().collect()
}

/// Like [`current_places`], but never empty.
pub fn places_or_unknown(pattern: &Pattern) -> Vec<Place> {
    let mut places = current_places(pattern);
    if places.is_empty() {
        places.push(Place::Unknown);
    }
    places
}

/// Returns whether `episode` corrected the text of its fact.
pub fn is_correction(episode: &EpisodeId) -> bool {
    let session = episode.as_str().rsplit_once('/');
    session.is_some_and(|(session, _)| session.ends_with(CORRECTION))
}

/// Returns whether `episode` only records that another fact was corrected to this one's text.
pub fn is_merged(episode: &EpisodeId) -> bool {
    let session = episode.as_str().rsplit_once('/');
    session.is_some_and(|(session, _)| session.ends_with(MERGED))
}

/// Marks the episode of a statement for [`is_merged`], if an id has room for that.
pub fn mark_merged(episode: &mut String) {
    if let Some(end) = episode.rfind('/')
        && episode.len() + MERGED.len() <= EpisodeId::MAX
    {
        episode.insert_str(end, MERGED);
    }
}

/// Returns the distinct records that decide where a fact holds: those since the last assignment.
/// A correction changes only the text, wherever it is made.
pub fn current_records(pattern: &Pattern) -> Vec<Record> {
    let episodes = pattern
        .episodes
        .iter()
        .filter(|episode| !is_correction(episode));
    let timed = episodes.map(|episode| {
        let (record, rest) = Record::split(episode.as_str());
        let (_session, time) = rest.rsplit_once('/').unwrap_or_default();
        (time, record)
    });
    let assigned = timed
        .clone()
        .filter(|(_, record)| record.is_assigned)
        .map(|(time, _)| time)
        .max();
    let current = timed
        .filter(|(time, _)| Some(*time) >= assigned)
        .map(|(_, record)| record);
    current
        .sorted_by_key(|record| record.place)
        .dedup()
        .collect()
}
