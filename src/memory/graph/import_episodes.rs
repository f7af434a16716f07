//! The episode ids that name the file a fact was imported from.
//!
//! | episode | written by |
//! |---|---|
//! | `import of FILE-TAG/TIME` | a tracked import. `TAG` has 16 hex digits |
//! | `import of NAME-xxxx/TIME` | other imports and earlier versions. `NAME` can be a directory |
//! | `restored from FILE/TIME` | a retraction. Visible only if a user restores the fact |
//!
//! `FILE` is a file name without its directory. `TAG` is random, and only the machine that imported
//! the file knows which path it stands for.

use std::path::Path;

use consilience::{EpisodeId, Pattern};
use jiff::civil::Date;

use super::record::Record;

/// The start of the session name of every import.
pub const IMPORT_PREFIX: &str = "import of ";
const RESTORED_PREFIX: &str = "restored from ";
/// The number of hex digits in the tag of a file.
pub const TAG_LEN: usize = 16;
/// The number of hex digits that distinguish sessions with the same name.
const SESSION_SUFFIX_LEN: usize = 4;
/// File names are cut to this many characters, so that an episode id stays below 256 bytes.
const FILE_NAME_MAX: usize = 44;
/// The number of characters that a cut file name keeps from its end, to include the extension.
const FILE_NAME_TAIL: usize = 9;
/// File extensions of notes. All other files are parsed as JSON.
const NOTE_EXTENSIONS: [&str; 3] = ["md", "markdown", "txt"];

/// The parts of an episode id that an import wrote.
#[derive(Clone, Copy)]
pub struct ImportEpisode<'a> {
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
        let (session, time) = Record::split(episode.as_str()).1.rsplit_once('/')?;
        let (name, suffix) = session.strip_prefix(IMPORT_PREFIX)?.rsplit_once('-')?;
        let tag = match suffix.len() {
            TAG_LEN => Some(suffix),
            SESSION_SUFFIX_LEN => None,
            _ => return None,
        };
        Some(Self {
            session,
            name,
            tag,
            time,
        })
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

/// Builds the episode by which a tracked import cites `file`.
pub fn tracked_episode(record: Option<Record>, file: &Path, tag: &str, time: &str) -> String {
    format!(
        "{}-{tag}/{time}",
        episode_start(record, IMPORT_PREFIX, file)
    )
}

/// Builds the episode that a fact retracted from `file` takes to the trash.
pub fn restored_episode(record: Option<Record>, file: &Path, time: &str) -> String {
    format!("{}/{time}", episode_start(record, RESTORED_PREFIX, file))
}

/// Joins a record, a prefix, and as much of the file's name as fits into an episode id.
fn episode_start(record: Option<Record>, prefix: &str, file: &Path) -> String {
    let record = record.map(|record| record.to_string()).unwrap_or_default();
    let mut name = short_name(file);
    name.truncate(name.floor_char_boundary(FILE_NAME_MAX * size_of::<char>() - record.len()));
    format!("{record}{prefix}{name}")
}

/// Returns whether [`restored_episode`] built `episode`.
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
            let episode = tracked_episode(None, Path::new(file), TAG, TIME);
            assert_eq!(date_of(&[episode]).as_deref(), expected, "{file}");
        }
    }

    #[test]
    fn the_latest_daily_note_dates_a_fact() {
        let episodes = [
            format!("import of 2026-03-17.md-1a2b/{TIME}"),
            restored_episode(None, Path::new("2026-03-18.md"), TIME),
            format!("2026-03-19.md-1a2b/{TIME}"),
        ];
        assert_eq!(date_of(&episodes[..1]).unwrap(), "2026-03-17");
        assert_eq!(date_of(&episodes).unwrap(), "2026-03-18");
    }
}
