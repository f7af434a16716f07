//! Gives each file of an import its tag, and decides which files the import may retract from.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};

use consilience::{Pattern, Space};

use super::claims::Claims;
use super::ledger::{ImportLedger, Update};
use crate::error::Result;
use crate::graph::import_episodes::import_episodes;
use crate::graph::matcher::search_key;
use crate::graph::view::{Kind, entity_name, text};
use crate::import::parse::SourceFile;

/// The files of a tracked import. The default value tracks no files.
#[derive(Default)]
pub struct Sources {
    /// The tags of each file that was read. Concurrent first imports give a file more than one.
    tags: BTreeMap<PathBuf, Vec<String>>,
    /// The paths, by tag, of the files that were read in full or are gone. Only these can retract.
    pub followed: BTreeMap<String, PathBuf>,
    pub ledger_update: Update,
    /// A message for each file that has replaced an unrelated one.
    pub messages: Vec<String>,
}

impl Sources {
    pub fn new(space: &Space, claims: &Claims, ledger: &ImportLedger) -> Result<Self> {
        let mut recorded = BTreeMap::<PathBuf, Vec<String>>::new();
        for (tag, path) in ledger.files(space)? {
            recorded.entry(path).or_default().push(tag);
        }

        let mut sources = Self {
            ledger_update: ledger.new_update(space),
            ..Self::default()
        };
        for file in &claims.parsed.files {
            // The ledger is JSON, which cannot hold other paths.
            let Some(path) = file.path.as_ref().filter(|path| path.to_str().is_some()) else {
                continue;
            };
            // A memory server's file is empty while the server rewrites it.
            if !file.is_note && file.entities.is_empty() {
                continue;
            }

            let mut tags = recorded.remove(path).unwrap_or_default();
            if is_replacement(claims, file, path, &tags) {
                sources.ledger_update.released.extend(tags.drain(..));
                sources.messages.push(format!(
                    "{} has nothing in common with its last import, whose facts stay",
                    path.display()
                ));
            }
            if tags.is_empty() {
                tags.push(sources.ledger_update.add(path)?);
            }
            if file.is_intact {
                sources.follow(path, &tags);
            }
            sources.tags.insert(path.clone(), tags);
        }

        if let Some(directory) = &claims.parsed.directory {
            for (path, tags) in &recorded {
                if path.starts_with(directory) && sources.is_gone(path) {
                    sources.follow(path, tags);
                }
            }
        }
        Ok(sources)
    }

    /// Returns the tags of a file that was read. Empty if it is not tracked.
    pub fn tags(&self, path: Option<&Path>) -> &[String] {
        path.and_then(|path| self.tags.get(path))
            .map_or(&[], Vec::as_slice)
    }

    /// Returns whether the file at `path` is tracked for the first time.
    pub fn is_new(&self, path: &Path) -> bool {
        let mut tags = self.tags(Some(path)).iter();
        tags.any(|tag| self.ledger_update.files.contains_key(tag))
    }

    fn follow(&mut self, path: &Path, tags: &[String]) {
        let entries = tags.iter().map(|tag| (tag.clone(), path.to_owned()));
        self.followed.extend(entries);
    }

    /// Returns whether a file no longer exists, as opposed to being unreadable, hidden or ignored.
    fn is_gone(&self, path: &Path) -> bool {
        match path.symlink_metadata() {
            // On a file system that ignores case, the old spelling of a renamed file still opens.
            Ok(metadata) => {
                let current = path.canonicalize().unwrap_or_else(|_| path.into());
                !metadata.is_symlink() && current != path && self.tags.contains_key(&current)
            }
            // Behind a broken link, the file may be on a disk that is not mounted.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let mut ancestors = path.ancestors();
                !ancestors.any(|ancestor| ancestor.is_symlink() && !ancestor.exists())
            }
            Err(error) => error.kind() == io::ErrorKind::NotADirectory,
        }
    }
}

/// Returns whether a file has nothing in common with what was imported from its path under `tags`.
/// Exports of different memories, and the notes of different days, are often saved under the same
/// name, one after the other.
///
/// A file that was only partly read can be a replacement too. Otherwise it would take over `tags`,
/// and the next import would retract the facts of its predecessor.
fn is_replacement(claims: &Claims, file: &SourceFile, path: &Path, tags: &[String]) -> bool {
    // An import mirrors a directory of notes, and emptying a note is the way to retract it.
    let is_edit = file.is_note && (claims.parsed.directory.is_some() || file.is_blank);
    if is_edit || tags.is_empty() {
        return false;
    }

    let tags: BTreeSet<&str> = tags.iter().map(String::as_str).collect();
    let imported = claims.stored.values().copied().filter(|pattern| {
        import_episodes(pattern).any(|episode| episode.tag.is_some_and(|tag| tags.contains(tag)))
    });
    // Unrelated memories have entities such as "User" in common, so facts decide if there are any.
    let (entities, facts): (Vec<_>, Vec<_>) =
        imported.partition(|pattern| Kind::of(pattern) == Some(Kind::Entity));
    let compared = if facts.is_empty() { entities } else { facts };

    let is_stated = |pattern: &&Pattern| claims.is_stated_in(pattern.id.as_str(), path);
    let is_related = compared.iter().any(is_stated)
        || file.is_note && shares_heading_or_text(claims, file, &compared);
    !compared.is_empty() && !is_related
}

/// Returns whether a note has a heading above one of the `earlier` facts, or the text of one
/// under any heading.
fn shares_heading_or_text(claims: &Claims, note: &SourceFile, earlier: &[&Pattern]) -> bool {
    // An entity's name lists its headings from the top, in the spelling that was stored first.
    let headings = note.top_headings.iter().map(|name| search_key(name));
    let headings: BTreeSet<String> = headings.collect();
    let names: BTreeSet<&str> = earlier.iter().map(|pattern| entity_name(pattern)).collect();
    let has_heading = names.iter().any(|name| {
        let parents = name.match_indices(": ").map(|(end, _)| &name[..end]);
        let mut levels = parents.chain([*name]);
        levels.any(|level| headings.contains(&search_key(level)))
    });

    let texts: BTreeSet<&str> = earlier.iter().map(|pattern| text(pattern)).collect();
    let sections = claims.parsed.entities[note.entities.clone()].iter();
    let mut facts = sections.flat_map(|section| &section.observations);
    has_heading || facts.any(|fact| texts.contains(fact.as_str()))
}
