//! Reads who wrote a fact, and when, from its episodes.
//!
//! An episode id has the form `SESSION/TIME`. An episode that corrected the text is
//! [marked](is_correction), so that earlier sessions are not credited with the new text.

use consilience::{EpisodeId, Pattern};
use jiff::civil::Date;
use jiff::tz::TimeZone;

use super::import_episodes::note_date;
use super::pattern::parse_episode_id;
use super::record::is_correction;
use crate::support::time::timestamp;

/// Returns the local date of a fact: that of its daily note, or else of its last confirmation.
pub fn fact_date(pattern: &Pattern) -> Option<Date> {
    note_date(pattern).or_else(|| {
        let time = timestamp(pattern.last_observed()?)?;
        Some(time.to_zoned_datetime(TimeZone::system()).date())
    })
}

/// Returns the episodes that support the current text of a fact: those since its last
/// correction. Concurrent corrections all count as the last one.
pub fn current_episodes(pattern: &Pattern) -> impl Iterator<Item = &EpisodeId> {
    let mut corrections: Vec<&str> = pattern
        .episodes
        .iter()
        .filter(|episode| is_correction(episode))
        .filter_map(|episode| parse_episode_id(episode).1)
        .collect();
    corrections.sort_unstable();
    let first = corrections
        .len()
        .saturating_sub(1 + pattern.other_texts.len());
    let since = corrections.get(first).copied();

    let episodes = pattern.episodes.iter();
    episodes.filter(move |episode| parse_episode_id(episode).1 >= since)
}
