//! The filters of the memories page: by date, by source, and for conflicts.

use std::time::SystemTime;

use consilience::Pattern;
use jiff::Timestamp;

use super::api::is_fact;
use crate::error::{Context, Result};
use crate::graph::pattern::{SESSION_SUFFIX_LEN, first_recorded, parse_episode_id};
use crate::graph::provenance::current_episodes;
use crate::support::time;

/// Conditions that a listed fact must all meet.
#[derive(Default, PartialEq)]
pub struct Filter {
    /// The inclusive start of the period in which the fact was first recorded or last confirmed.
    since: Option<SystemTime>,
    /// The exclusive end of that period.
    before: Option<SystemTime>,
    /// One of the fact's [`source_names`].
    source: Option<String>,
    only_conflicts: bool,
}

impl Filter {
    /// Reads the filter from the parameters of a URL. Fails if a time is invalid.
    pub fn parse(parameter: impl Fn(&str) -> Option<String>) -> Result<Self> {
        let time = |name: &str| {
            let parse = |text: String| time::parse(&text).context(format!("{name}={text}"));
            parameter(name).map(parse).transpose()
        };
        Ok(Self {
            since: time("since")?,
            before: time("before")?,
            source: parameter("source"),
            only_conflicts: parameter("conflicts").is_some(),
        })
    }

    /// Returns whether there is at least one condition.
    pub fn is_set(&self) -> bool {
        *self != Self::default()
    }

    pub fn matches(&self, pattern: &Pattern) -> bool {
        let has_source = |source: &str| source_names(pattern).any(|name| name == source);
        (!self.only_conflicts || has_versions(pattern))
            && self.source.as_deref().is_none_or(has_source)
            && self.matches_period(pattern)
    }

    fn matches_period(&self, pattern: &Pattern) -> bool {
        if self.since.is_none() && self.before.is_none() {
            return true;
        }
        let times = [first_recorded_at(pattern), pattern.last_observed()];
        times.into_iter().flatten().any(|time| {
            self.since.is_none_or(|since| time >= since)
                && self.before.is_none_or(|before| time < before)
        })
    }
}

/// Returns whether a fact has concurrent texts that the user can choose from.
pub fn has_versions(pattern: &Pattern) -> bool {
    is_fact(pattern) && !pattern.other_texts.is_empty()
}

/// Returns when a fact was first recorded, or `None` if another program wrote it.
pub fn first_recorded_at(pattern: &Pattern) -> Option<SystemTime> {
    let time: Timestamp = first_recorded(pattern).parse().ok()?;
    time.try_into().ok()
}

/// Returns the source of each episode of a fact. All sessions of a client on one machine are one
/// source: `claude@laptop-1a2b` becomes `claude@laptop`. Episodes of other programs stay whole.
pub fn source_names(pattern: &Pattern) -> impl Iterator<Item = &str> {
    let is_suffix = |text: &str| {
        text.len() == SESSION_SUFFIX_LEN && text.bytes().all(|byte| byte.is_ascii_hexdigit())
    };
    current_episodes(pattern).map(move |episode| {
        let (session, time) = parse_episode_id(episode);
        match session.rsplit_once('-') {
            Some((name, suffix)) if time.is_some() && is_suffix(suffix) => name,
            _ => session,
        }
    })
}
