//! The episode ids that name the file a fact was imported from.
//!
//! | episode | written by |
//! |---|---|
//! | `import of FILE-TAG/TIME` | a tracked import. `TAG` has 16 hex digits |
//! | `import of NAME-xxxx/TIME` | an untracked import. `NAME` can be a directory |
//! | `restored from FILE/TIME` | a retraction or an undo. Visible once the fact is restored |
//!
//! `FILE` is a file name without its directory. `TAG` is random, and only the machine that imported
//! the file knows which path it stands for.
//!
//! The id of a fact usually tells which entity and text it was imported with. Where it does not,
//! as after a revision, the episode's record has the field `line=CHECKSUM`. The checksum is salted
//! with the episode's time, and is erased with the fact. If the text starts with lines that govern
//! it, the field is `line=CHECKSUM+LENGTH`, with their size in bytes.

use std::collections::BTreeSet;
use std::path::Path;

use consilience::{EpisodeId, Pattern};
use itertools::Itertools;
use jiff::civil::Date;
use jiff::{SignedDuration, Timestamp};
use serde_json::json;

use super::ids::{line_id, nth_observation_id, observation_id};
use super::pattern::{Kind, SESSION_SUFFIX_LEN, entity_name, text};
use super::record::{Place, Record, is_correction};

/// The start of the session name of every import.
pub const IMPORT_PREFIX: &str = "import of ";
const RESTORED_PREFIX: &str = "restored from ";
/// The number of hex digits in the tag of a file.
pub const TAG_LEN: usize = 16;
/// File names are cut to this many characters, so that an episode id stays below 256 bytes.
const FILE_NAME_MAX: usize = 44;
/// The number of characters that a cut file name keeps from its end, to include the extension.
const FILE_NAME_TAIL: usize = 9;
/// File extensions of notes. All other files are parsed as JSON.
const NOTE_EXTENSIONS: [&str; 3] = ["md", "markdown", "txt"];

const LINE_FIELD: &str = " line=";
/// The number of hex digits in a checksum, which only has to tell apart the lines of one file.
const CHECKSUM_LEN: usize = 12;
/// The start of a record without a place, which is read as [`Place::Unknown`].
const UNKNOWN_RECORD: &str = "[project=unknown";
/// The number of a text's ids that [`is_edited`] tries. An import that cites a fact with a later id
/// records a checksum, so its decisions do not depend on this limit.
const IDS_TRIED: u64 = 16;
/// The scope of the [`line_id`] of a line in any note that an assistant keeps.
pub const ASSISTANT_NOTES: &str = "";

/// The parts of an episode id that an import wrote.
#[derive(Clone, Copy)]
pub struct ImportEpisode<'a> {
    pub record: Record,
    line: Option<&'a str>,
    pub session: &'a str,
    /// The name of the imported file or directory, possibly truncated.
    pub name: &'a str,
    /// The tag of the file, if the import was tracked.
    pub tag: Option<&'a str>,
    pub time: &'a str,
}

impl<'a> ImportEpisode<'a> {
    /// Returns `None` unless an import wrote `episode`.
    pub fn parse(episode: &'a EpisodeId) -> Option<Self> {
        let (record, rest) = Record::split(episode.as_str());
        let (session, time) = rest.rsplit_once('/')?;
        let (name, suffix) = session.strip_prefix(IMPORT_PREFIX)?.rsplit_once('-')?;
        let tag = match suffix.len() {
            TAG_LEN => Some(suffix),
            SESSION_SUFFIX_LEN => None,
            _ => return None,
        };
        Some(Self {
            record,
            line: line_field(episode),
            session,
            name,
            tag,
            time,
        })
    }

    /// The time for this episode under another entity. It differs, so that renaming a note back
    /// does not repeat an episode: one that returns after a deletion counts as an undo.
    pub fn time_after_rename(&self) -> Option<String> {
        let time: Timestamp = self.time.parse().ok()?;
        let later = time.checked_add(SignedDuration::from_micros(1)).ok()?;
        Some(format!("{later:.6}"))
    }

    /// Builds the episode that stands for this one on a restored fact. No import retracts it.
    pub fn restored(&self) -> String {
        let start = episode_start(Some(self.record), self.line, RESTORED_PREFIX, self.name);
        format!("{start}/{}", self.time)
    }
}

/// Returns the episodes that imports have cited on `pattern`.
pub fn import_episodes(pattern: &Pattern) -> impl Iterator<Item = ImportEpisode<'_>> {
    pattern.episodes.iter().filter_map(ImportEpisode::parse)
}

/// Returns whether imports are the only sources of `pattern`.
pub fn is_only_imported(pattern: &Pattern) -> bool {
    import_episodes(pattern).count() == pattern.episodes.len()
}

/// Returns whether a fact has content that no import wrote. Some commands edit a pattern without
/// citing an episode, so its sources alone do not tell.
pub fn is_edited(pattern: &Pattern) -> bool {
    if pattern.is_conflict || pattern.metadata.is_some() || pattern.embedding.is_some() {
        return true;
    }
    if Kind::of(pattern) == Some(Kind::Entity) {
        return false;
    }

    if pattern.episodes.iter().any(is_correction) {
        return true;
    }
    let (name, text) = (entity_name(pattern), text(pattern));
    !was_imported_as(pattern, text)
        && (1..IDS_TRIED).all(|n| pattern.id.as_str() != nth_observation_id(name, text, n))
}

/// Returns whether a fact had `text` under its present entity when it was created or imported.
pub fn was_imported_as(fact: &Pattern, text: &str) -> bool {
    fact.id.as_str() == observation_id(entity_name(fact), text)
        || recorded_lead_in(fact, text).is_some()
}

/// Returns the text of a fact without the governing lines that an import has put before it.
pub fn item_text(fact: &Pattern) -> &str {
    let text = text(fact);
    text.get(recorded_lead_in(fact, text).unwrap_or(0)..)
        .unwrap_or(text)
}

/// Returns the length of the lead-in of `text`, if an episode of `fact` has its checksum.
fn recorded_lead_in(fact: &Pattern, text: &str) -> Option<usize> {
    let lengths = fact.episodes.iter().filter_map(|episode| {
        let (_, time) = episode.as_str().rsplit_once('/')?;
        let length = line_field(episode)?.strip_prefix(&checksum(time, entity_name(fact), text))?;
        Some(length.parse().unwrap_or(0))
    });
    lengths.max()
}

/// Returns the ids to retire with the text of an imported fact, so that its line stays away under
/// any heading. Under another lead-in, the item says something else, so it is retired only for the
/// fact's own id, in case another machine revises the fact concurrently.
pub fn line_ids(fact: &Pattern) -> Vec<String> {
    let mut ids = Vec::new();
    for scope in line_scopes(fact) {
        ids.push(line_id(scope, text(fact)));
        if scope == fact.id.as_str() {
            ids.push(line_id(scope, item_text(fact)));
        }
    }
    ids.dedup();
    ids
}

/// Returns an imported fact's id, the tags of its files, and [`ASSISTANT_NOTES`] if it is in those.
fn line_scopes(fact: &Pattern) -> Vec<&str> {
    let mut scopes = Vec::new();
    for episode in &fact.episodes {
        let tag = ImportEpisode::parse(episode).and_then(|parts| parts.tag);
        if tag.is_none() && !is_restored_episode(episode) {
            continue;
        }
        scopes.extend(tag);
        scopes.push(fact.id.as_str());
        // No other imported file has a place.
        if Record::split(episode.as_str()).0.place != Place::Unknown {
            scopes.push(ASSISTANT_NOTES);
        }
    }
    scopes.into_iter().sorted().dedup().collect()
}

/// Returns the ids that only an erasure retires, so that the text of a fact does not return as the
/// lead-in of others, or under another lead-in. Their scopes are its entity and [`line_scopes`].
pub fn lead_in_ids(fact: &Pattern) -> Vec<String> {
    if Kind::of(fact) != Some(Kind::Observation) {
        return Vec::new();
    }
    line_scopes(fact)
        .into_iter()
        .chain([entity_name(fact)])
        .map(|scope| lead_in_id(scope, item_text(fact)))
        .collect()
}

/// Returns one of the [`lead_in_ids`] of a fact with this text.
pub fn lead_in_id(scope: &str, text: &str) -> String {
    line_id(&format!("lead-in {scope}"), text)
}

/// Returns the episodes that keep imports from retracting a fact that the user restores. Empty if
/// it has another source than imports. `rest` is what a concurrent rename has left of its pattern.
pub fn restored_sources(fact: &Pattern, rest: Option<&Pattern>) -> Vec<String> {
    if !is_only_imported(fact) {
        return Vec::new();
    }
    let renamed = rest.into_iter().flat_map(import_episodes).map(|parts| {
        let sum = checksum(parts.time, entity_name(fact), text(fact));
        let line = Some(sum.as_str());
        ImportEpisode { line, ..parts }.restored()
    });
    let own = import_episodes(fact).map(|parts| parts.restored());
    own.chain(renamed).collect()
}

/// Returns the episodes to cite so that `fact` does not look edited once it has lost `retracted`.
/// That happens if one file has renamed its entity, and another still has the old name.
pub fn checksums_to_keep(fact: &Pattern, retracted: &BTreeSet<EpisodeId>) -> Vec<String> {
    let mut rest = fact.clone();
    rest.episodes = &fact.episodes - retracted;
    if is_edited(fact) || !is_edited(&rest) {
        return Vec::new();
    }
    let renewed = import_episodes(&rest).filter_map(|parts| {
        let citation = Citation {
            record: Some(parts.record),
            file: Path::new(parts.name),
            tag: parts.tag?,
            time: parts.time,
        };
        Some(citation.episode(
            fact.id.as_str(),
            entity_name(fact),
            text(fact),
            item_text(fact),
        ))
    });
    renewed.collect()
}

/// A tracked file as the source of a pattern.
pub struct Citation<'a> {
    pub record: Option<Record>,
    pub file: &'a Path,
    pub tag: &'a str,
    pub time: &'a str,
}

impl Citation<'_> {
    /// Builds the episode for the pattern `id`, which the file states with this entity and text.
    /// `item` is the line without its lead-in.
    pub fn episode(&self, id: &str, name: &str, text: &str, item: &str) -> String {
        let line = match text.strip_suffix(item).map_or(0, str::len) {
            _ if Kind::of_id(id) != Some(Kind::Observation) => None,
            0 if id == observation_id(name, text) => None,
            0 => Some(checksum(self.time, name, text)),
            length => Some(format!("{}+{length}", checksum(self.time, name, text))),
        };
        let start = episode_start(
            self.record,
            line.as_deref(),
            IMPORT_PREFIX,
            &short_name(self.file),
        );
        format!("{start}-{}/{}", self.tag, self.time)
    }
}

/// Joins a record, a prefix, and as much of a file's name as fits into an episode id.
fn episode_start(record: Option<Record>, line: Option<&str>, prefix: &str, name: &str) -> String {
    let mut record = record.map_or_default(|record| record.to_string());
    if let Some(line) = line {
        let fields = record.strip_suffix("] ").unwrap_or(UNKNOWN_RECORD);
        record = format!("{fields}{LINE_FIELD}{line}] ");
    }
    let end =
        name.floor_char_boundary((FILE_NAME_MAX * size_of::<char>()).saturating_sub(record.len()));
    format!("{record}{prefix}{}", &name[..end])
}

fn checksum(salt: &str, name: &str, text: &str) -> String {
    let content = json!([salt, name, text]).to_string();
    blake3::hash(content.as_bytes()).to_hex()[..CHECKSUM_LEN].into()
}

fn line_field(episode: &EpisodeId) -> Option<&str> {
    let episode = episode.as_str();
    let record = episode.strip_suffix(Record::split(episode).1)?;
    record.split_once(LINE_FIELD)?.1.split([' ', ']']).next()
}

/// Returns whether [`ImportEpisode::restored`] built `episode`.
pub fn is_restored_episode(episode: &EpisodeId) -> bool {
    Record::split(episode.as_str())
        .1
        .starts_with(RESTORED_PREFIX)
}

/// Returns the date of the daily note, such as `2026-03-18.md`, that a fact was imported from on
/// any node. If there are several, returns the latest. Reads only the pattern's episode ids.
pub(crate) fn note_date(pattern: &Pattern) -> Option<Date> {
    let restored = pattern.episodes.iter().filter_map(|episode| {
        let (name, _time) = Record::split(episode.as_str()).1.rsplit_once('/')?;
        name.strip_prefix(RESTORED_PREFIX)
    });
    let names = import_episodes(pattern).map(|episode| episode.name);
    let recorded = pattern
        .episodes
        .iter()
        .filter_map(|episode| Record::split(episode.as_str()).0.date);
    names
        .chain(restored)
        .filter_map(date_of_file)
        .chain(recorded)
        .max()
}

/// Returns whether `path` has the extension of a note.
pub fn is_note(path: &Path) -> bool {
    let extension = path.extension().unwrap_or_default();
    NOTE_EXTENSIONS
        .iter()
        .any(|note| extension.eq_ignore_ascii_case(note))
}

/// Parses the date at the start of a note's file name. Its parts are separated by `-`, `_` or `.`.
fn date_of_file(name: &str) -> Option<Date> {
    let (date, rest) = name.split_at_checked("2026-03-18".len())?;
    let has_separators = [4, 7]
        .iter()
        .all(|&at| b"-_.".contains(&date.as_bytes()[at]));
    if !has_separators || rest.starts_with(char::is_numeric) || !is_note(Path::new(name)) {
        return None;
    }
    date.replace(['_', '.'], "-").parse().ok()
}

fn short_name(file: &Path) -> String {
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    let mut letters: Vec<char> = name.chars().filter(|letter| !letter.is_control()).collect();
    if letters.len() > FILE_NAME_MAX {
        letters.drain(FILE_NAME_MAX - FILE_NAME_TAIL..letters.len() - FILE_NAME_TAIL);
    }
    letters.into_iter().collect()
}

#[cfg(test)]
mod tests {
    use consilience::{Observation, Store};

    use super::*;

    const TAG: &str = "0123456789abcdef";
    const TIME: &str = "2026-12-20T08:00:00.000000Z";

    fn date_of(episodes: &[String]) -> Option<String> {
        let space = Store::in_memory().unwrap().space("default").unwrap();
        let observation = Observation::new("fact").episodes(episodes);
        space.observe(observation).unwrap();
        note_date(&space.get("fact").unwrap().unwrap()).map(|date| date.to_string())
    }

    #[test]
    fn the_date_of_a_daily_note_comes_from_its_file_name() {
        let long = format!("2026-03-18 {}.markdown", "🌱".repeat(60));
        for (file, expected) in [
            ("journal/2026-03-18.md", Some("2026-03-18")),
            ("2026_03_18.md", Some("2026-03-18")),
            ("2026-03-18 standup.txt", Some("2026-03-18")),
            (&long, Some("2026-03-18")),
            ("2026-03-18/plan.md", None),
            ("2026-03-18.jsonl", None),
            ("2026-03-181.md", None),
            ("2026-02-30.md", None),
            ("日記日記日記.md", None),
        ] {
            let citation = Citation {
                record: None,
                file: Path::new(file),
                tag: TAG,
                time: TIME,
            };
            let episode =
                citation.episode(&observation_id("Old", "text"), "New", "Do: text", "text");
            assert_eq!(date_of(&[episode]).as_deref(), expected, "{file}");
        }
    }

    #[test]
    fn the_latest_daily_note_dates_a_fact() {
        let episodes = [
            format!("import of 2026-03-17.md-1a2b/{TIME}"),
            format!("restored from 2026-03-18.md/{TIME}"),
            format!("2026-03-19.md-1a2b/{TIME}"),
        ];
        assert_eq!(date_of(&episodes[..1]).unwrap(), "2026-03-17");
        assert_eq!(date_of(&episodes).unwrap(), "2026-03-18");
    }
}
