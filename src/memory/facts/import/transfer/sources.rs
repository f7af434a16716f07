//! Gives each file of an import its tag, and decides which files the import may retract from.
//!
//! A note that is imported on its own keeps its tag if it shares a top heading, a stored fact or an
//! erased line with its last import. Otherwise it is a new file, to which the user's earlier
//! changes may not apply.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use consilience::{EpisodeId, Pattern};
use itertools::Itertools;

use super::claims::Claims;
use super::ledger::{ImportLedger, Records, new_tag};
use super::moves::{self, Missing};
use super::overlap::Overlap;
use super::presence::{Presence, mount_point};
use super::verdict::Verdict::Erased;
use crate::error::Result;
use crate::facts::import::parse::SourceFile;
use crate::graph::import_episodes::ImportEpisode;
use crate::graph::matcher::search_key;
use crate::graph::pattern::{Kind, entity_name};

/// The files of a tracked import. The default value tracks no files.
#[derive(Default)]
pub struct Sources {
    /// The tags of each file that was read. Concurrent first imports give a file more than one.
    tags: BTreeMap<PathBuf, Vec<String>>,
    /// The paths, by tag, of the files that were read in full or are gone. Only these can retract.
    pub followed: BTreeMap<String, PathBuf>,
    /// The ledger before this import.
    pub earlier: Records,
    /// The files that were read or have moved.
    pub current: Records,
    /// A message for each file or directory whose facts stay although their lines are missing.
    pub messages: Vec<String>,
}

impl Sources {
    pub fn new(claims: &Claims, ledger: &ImportLedger) -> Result<Self> {
        let mut sources = Self {
            earlier: ledger.read(claims.resolver.space())?,
            current: ledger.empty(claims.resolver.space()),
            ..Self::default()
        };
        let mut unread = tags_by_value(&sources.earlier.files);
        let mut pruned = tags_by_value(&sources.earlier.pruned);

        let mut unknown = Vec::new();
        let files = claims
            .parsed
            .files
            .iter()
            .filter_map(|file| Some((tracked_path(file)?, file)));
        for (path, file) in files.clone() {
            let mut tags = unread.remove(path).unwrap_or_default();
            tags.extend(
                pruned
                    .remove(&sources.earlier.digest(path))
                    .unwrap_or_default(),
            );
            // A note can also be renamed to the path of one that was deleted earlier.
            if !tags.iter().any(|tag| claims.is_cited(tag)) {
                unknown.push((path, file));
            } else if is_replacement(claims, file, path, &tags)? {
                sources.current.released.extend(tags.drain(..));
                sources.messages.push(format!(
                    "{} has nothing in common with its last import, whose facts stay",
                    path.display()
                ));
            }
            sources.tags.insert(path.into(), tags);
        }

        if !unknown.is_empty() {
            let missing = unread.iter().filter_map(|(path, tags)| {
                let presence = sources.presence(path, tags);
                let may_return = presence != Presence::Gone;
                (presence != Presence::Present).then_some(Missing {
                    path,
                    tags,
                    may_return,
                })
            });
            for (old, new) in moves::find(claims, &missing.collect_vec(), &unknown)? {
                let tags = unread.remove(&old).unwrap_or_default();
                sources.locate(&new, &tags);
                match sources.tags.get_mut(&new) {
                    Some(known) => known.extend(tags),
                    None => unread.entry(new).or_default().extend(tags),
                }
            }
        }

        for (path, file) in files {
            let mut tags = sources.tags.remove(path).unwrap_or_default();
            if tags.is_empty() {
                tags.push(new_tag()?);
            }
            if file.is_intact {
                sources.follow(path, &tags);
            }
            sources.locate(path, &tags);
            sources.tags.insert(path.into(), tags);
        }
        sources.follow_deleted(claims, &unread);
        Ok(sources)
    }

    /// Returns the tags of a file that was read. Empty if it is not tracked.
    pub fn tags(&self, path: Option<&Path>) -> &[String] {
        path.and_then(|path| self.tags.get(path))
            .map_or(&[], Vec::as_slice)
    }

    /// Returns whether the ledger does not have the file at `path` yet, or has it elsewhere.
    pub fn is_new(&self, path: &Path) -> bool {
        let tags = self.tags(Some(path)).iter();
        tags.filter_map(|tag| self.earlier.files.get(tag))
            .all(|earlier| earlier != path)
    }

    /// Returns whether `episode` cites a file that is gone from the imported directory.
    pub fn is_deleted(&self, episode: &EpisodeId) -> bool {
        let file = ImportEpisode::parse(episode).and_then(|parts| self.followed.get(parts.tag?));
        file.is_some_and(|path| !self.tags.contains_key(path))
    }

    fn locate(&mut self, path: &Path, tags: &[String]) {
        for tag in tags {
            self.current.files.insert(tag.clone(), path.into());
            self.current
                .mounts
                .extend(mount_point(path).map(|mount| (tag.clone(), mount.into())));
        }
    }

    fn follow(&mut self, path: &Path, tags: &[String]) {
        let entries = tags.iter().map(|tag| (tag.clone(), path.to_owned()));
        self.followed.extend(entries);
    }

    /// Follows those of the `unread` files that no longer belong to the imported directory, as
    /// opposed to being unreadable, hidden, ignored or on a disk that is not mounted.
    fn follow_deleted(&mut self, claims: &Claims, unread: &BTreeMap<PathBuf, Vec<String>>) {
        let Some(directory) = &claims.parsed.directory else {
            return;
        };
        for (path, tags) in unread
            .iter()
            .filter(|(path, _)| path.starts_with(directory))
        {
            match self.presence(path, tags) {
                Presence::Present | Presence::Unmounted => {}
                Presence::InEmpty(empty) if empty.starts_with(directory) => {
                    if tags.iter().any(|tag| claims.is_cited(tag)) {
                        self.messages.push(format!(
                            "{} is empty and may not be mounted: delete it to retract its facts",
                            empty.display()
                        ));
                    }
                }
                Presence::InEmpty(_) | Presence::Gone => self.follow(path, tags),
            }
        }
        self.messages.dedup();
    }

    fn presence<'a>(&self, path: &'a Path, tags: &[String]) -> Presence<'a> {
        // On a file system that ignores case, the old spelling of a renamed file still opens.
        if let Ok(current) = path.canonicalize()
            && !path.is_symlink()
            && self.tags.contains_key(&current)
        {
            return Presence::Gone;
        }
        let mount = tags.iter().find_map(|tag| self.earlier.mounts.get(tag));
        Presence::of(path, mount.map(PathBuf::as_path))
    }
}

fn tags_by_value<T: Ord + Clone>(by_tag: &BTreeMap<String, T>) -> BTreeMap<T, Vec<String>> {
    let mut tags = BTreeMap::<_, Vec<_>>::new();
    for (tag, value) in by_tag {
        tags.entry(value.clone()).or_default().push(tag.clone());
    }
    tags
}

fn tracked_path(file: &SourceFile) -> Option<&Path> {
    // A memory server's file is empty while the server rewrites it.
    if !file.is_note && file.entities.is_empty() {
        return None;
    }
    // The ledger is JSON, which cannot hold other paths.
    file.path.as_deref().filter(|path| path.to_str().is_some())
}

/// Returns whether a file has nothing in common with what was imported from its path under `tags`.
/// Exports of different memories, and the notes of different days, are often saved under the same
/// name, one after the other.
///
/// A file that was only partly read can be a replacement too. Otherwise it would take over `tags`,
/// and the next import would retract the facts of its predecessor.
fn is_replacement(
    claims: &Claims,
    file: &SourceFile,
    path: &Path,
    tags: &[String],
) -> Result<bool> {
    // An import mirrors a directory of notes, and emptying a note is the way to retract it.
    let is_edit = file.is_note && (claims.parsed.directory.is_some() || file.is_blank);
    if is_edit {
        return Ok(false);
    }

    let imported = claims.citing(tags).into_iter();
    // Unrelated memories have entities such as "User" in common, so facts decide if there are any.
    let (entities, facts): (Vec<_>, Vec<_>) =
        imported.partition(|pattern| Kind::of(pattern) == Some(Kind::Entity));
    let compared = if facts.is_empty() { entities } else { facts };

    let is_stated = |pattern: &&Pattern| claims.is_stated_in(pattern.id.as_str(), path);
    // A new tag would bring an erased line back. A deleted one can recur in unrelated notes.
    let is_related = compared.iter().any(is_stated)
        || file.is_note && shares_heading(file, &compared)
        || file.is_note && Overlap::of_lines(claims, file, tags, &[Erased])? > Overlap::Nothing;
    Ok(!compared.is_empty() && !is_related)
}

/// Returns whether a note has a heading above one of the `earlier` facts.
fn shares_heading(note: &SourceFile, earlier: &[&Pattern]) -> bool {
    // An entity's name lists its headings from the top, in the spelling that was stored first.
    let headings = note.top_headings.iter().map(|name| search_key(name));
    let headings: BTreeSet<String> = headings.collect();
    let names: BTreeSet<&str> = earlier.iter().map(|pattern| entity_name(pattern)).collect();
    names.iter().any(|name| {
        let parents = name.match_indices(": ").map(|(end, _)| &name[..end]);
        let mut levels = parents.chain([*name]);
        levels.any(|level| headings.contains(&search_key(level)))
    })
}
