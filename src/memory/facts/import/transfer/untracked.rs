//! Attributes the facts of untracked imports to files.
//!
//! Their episodes give only the last part of the imported path, so the file has to be inferred. A
//! session is taken for an earlier import of the current files if this replica wrote it, it is
//! named after one of the files or their directories, and the files still state most of its facts.
//! For a name that every project uses, they must state all of them. Only the facts that are still
//! stated are attributed. The others may have come from elsewhere, and are never retracted.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use consilience::{EpisodeId, Pattern, Space};

use super::claims::Claims;
use super::overlap::Overlap;
use super::sources::Sources;
use crate::error::Result;
use crate::facts::import::parse::project::is_generic_file;
use crate::graph::ids::observation_id;
use crate::graph::import_episodes::{IMPORT_PREFIX, ImportEpisode, is_edited};
use crate::graph::pattern::{entity_name, text};
use crate::graph::view::EntityView;

/// Session names were truncated to this many characters.
const SESSION_NAME_MAX: usize = 40;

/// The result of matching untracked imports with the current files.
#[derive(Default)]
pub struct UntrackedImports<'a> {
    /// The episodes that tracked ones replace, by pattern id.
    pub adopted: BTreeMap<&'a str, Vec<Adopted<'a>>>,
    /// A message for each fact that may be outdated. Given only when a file is first tracked.
    pub unattributed: Vec<String>,
}

/// An untracked episode that has been attributed to a file.
pub struct Adopted<'a> {
    pub episode: &'a EpisodeId,
    pub file: &'a Path,
    /// The id of the fact from now on. It changes if the entity is now named after its project.
    pub successor: String,
}

/// The facts that one untracked import wrote.
#[derive(Default)]
struct Session<'a> {
    name: &'a str,
    facts: Vec<(&'a Pattern, &'a EpisodeId)>,
}

impl<'a> UntrackedImports<'a> {
    pub fn find(claims: &'a Claims, sources: &Sources, replica: &str) -> Result<Self> {
        let mut imports = Self::default();
        let sessions = sessions(claims);
        if sessions.is_empty() {
            return Ok(imports);
        }

        let statements = statements(claims, sources);
        for session in sessions.into_values() {
            let mut matches = Vec::new();
            for &(pattern, episode) in &session.facts {
                let mut stated = statements.get(pattern.id.as_str()).into_iter().flatten();
                let stated = stated.find(|(file, _)| is_named_after(session.name, file));
                if let Some((file, successor)) = stated.cloned() {
                    matches.push((
                        pattern,
                        Adopted {
                            episode,
                            file,
                            successor,
                        },
                    ));
                }
            }

            let overlap = Overlap::of(matches.len(), session.facts.len());
            let is_same_input = overlap == Overlap::All
                || overlap == Overlap::Most && !is_generic_file(session.name);
            let is_first = matches
                .iter()
                .any(|(_, adopted)| sources.is_new(adopted.file));
            matches.retain(|(pattern, _)| !is_edited(pattern));
            let Some((sample, adopted)) = matches.first() else {
                continue;
            };
            if !(is_same_input || is_first)
                || !is_written_by(claims.resolver.space(), sample, adopted.episode, replica)?
            {
                continue;
            }

            if is_same_input {
                for (pattern, adopted) in matches {
                    imports
                        .adopted
                        .entry(pattern.id.as_str())
                        .or_default()
                        .push(adopted);
                }
            }
            // The session may have read a whole directory, of which this import reads one file.
            let is_whole = claims.parsed.directory.is_some() || is_generic_file(session.name);
            if is_first && (is_same_input || is_whole) {
                imports.report_remaining(&session, claims);
            }
        }
        Ok(imports)
    }

    fn report_remaining(&mut self, session: &Session, claims: &Claims) {
        for (pattern, _) in &session.facts {
            let id = pattern.id.as_str();
            if !claims.contains(id) && !self.adopted.contains_key(id) && !is_edited(pattern) {
                self.unattributed.push(format!(
                    "kept from an earlier import of \"{}\", which may have been \
                     another file: {}: {}",
                    session.name,
                    entity_name(pattern),
                    text(pattern)
                ));
            }
        }
    }
}

/// Returns the tracked files that state each stored fact, with the fact's current id. A fact is
/// listed under both its current and its former id.
fn statements<'a>(
    claims: &'a Claims,
    sources: &Sources,
) -> BTreeMap<&'a str, Vec<(&'a Path, String)>> {
    let mut statements = BTreeMap::<_, Vec<_>>::new();
    for entity in &claims.entities {
        let path = entity.file.path.as_deref();
        let Some(path) = path.filter(|_| !sources.tags(path).is_empty()) else {
            continue;
        };
        let lines = entity
            .lines()
            .flat_map(|line| line.texts().map(move |text| (text, line.text)));
        for (text, current_text) in lines.chain(entity.introductions().map(|text| (text, text))) {
            let names = entity.former_name.iter().chain([&entity.name]);
            for stored in names.filter_map(|name| claims.view.get(&observation_id(name, text))) {
                let statement = (path, observation_id(&entity.name, current_text));
                statements
                    .entry(stored.id.as_str())
                    .or_default()
                    .push(statement);
            }
        }
    }
    statements
}

fn sessions<'a>(claims: &'a Claims) -> BTreeMap<&'a str, Session<'a>> {
    let mut sessions = BTreeMap::<_, Session>::new();
    for pattern in claims.view.entities.values().flat_map(EntityView::patterns) {
        for episode in &pattern.episodes {
            if let Some(parts) = ImportEpisode::parse(episode).filter(|parts| parts.tag.is_none()) {
                let session = sessions.entry(parts.session).or_default();
                session.name = parts.name;
                session.facts.push((pattern, episode));
            }
        }
    }
    sessions
}

/// Returns whether a session of this name could have read `file`. An import of `.` has no name.
fn is_named_after(name: &str, file: &Path) -> bool {
    let truncated = |part: &std::ffi::OsStr| -> String {
        let length = SESSION_NAME_MAX - IMPORT_PREFIX.len();
        part.to_string_lossy().chars().take(length).collect()
    };
    name.is_empty() || file.iter().any(|part| truncated(part) == name)
}

/// Returns whether the history shows that `replica`, and no other, cited `episode`. Scans the log.
fn is_written_by(
    space: &Space,
    pattern: &Pattern,
    episode: &EpisodeId,
    replica: &str,
) -> Result<bool> {
    let authors: BTreeSet<_> = space
        .inspect()
        .history(pattern.id.as_str())?
        .into_iter()
        .filter(|change| change.episodes.contains(episode))
        .map(|change| change.replica)
        .collect();
    Ok(authors == BTreeSet::from([Some(replica.to_owned())]))
}
