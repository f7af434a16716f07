//! Recognizes the files that were renamed or moved since their last import, by their lines.
//!
//! Such a file keeps its tags, and with them its facts and its retired lines. It must be in the
//! same project, and still have most of its facts. In another directory, those must also be most of
//! its lines. A file from outside the imported directory must have kept its name too, and either
//! its entities or all its facts.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};

use consilience::Pattern;
use itertools::Itertools;

use super::claims::Claims;
use super::overlap::Overlap;
use super::verdict::Verdict::{Deleted, Erased};
use crate::error::Result;
use crate::facts::import::parse::{SourceFile, auto_memory, project};
use crate::graph::group::fact_key;
use crate::graph::import_episodes::{import_episodes, is_edited};
use crate::graph::pattern::{entity_name, text};
use crate::graph::record::Place;

/// A file that was imported earlier, and is no longer at its path.
pub struct Missing<'a> {
    pub path: &'a Path,
    pub tags: &'a [String],
    /// Whether it may be on a disk that is not mounted. Only a file with all its facts succeeds it.
    pub may_return: bool,
}

/// A file of the import that no stored fact cites.
pub type Unknown<'a> = (&'a Path, &'a SourceFile);

/// Returns the new path of each moved file, by its old one.
pub fn find(
    claims: &Claims,
    missing: &[Missing],
    unknown: &[Unknown],
) -> Result<BTreeMap<PathBuf, PathBuf>> {
    let cited = missing
        .iter()
        .filter(|file| file.tags.iter().any(|tag| claims.is_cited(tag)))
        .collect_vec();
    if cited.is_empty() || unknown.is_empty() {
        return Ok(BTreeMap::new());
    }

    // For the text of each fact of a missing file, the unknown files and entities that have it.
    let facts = cited.iter().flat_map(|file| unedited_facts(claims, file));
    let mut places: HashMap<&str, BTreeMap<&Path, BTreeSet<&str>>> =
        facts.map(|fact| (text(fact), BTreeMap::new())).collect();
    for (path, file) in unknown {
        for entity in claims.entities_of(file) {
            for line in entity.texts() {
                if let Some(places) = places.get_mut(line) {
                    places.entry(path).or_default().insert(&entity.name);
                }
            }
        }
    }

    let directory = claims.parsed.directory.as_deref();
    let files: BTreeMap<_, _> = unknown.iter().copied().collect();
    let mut pairs = Vec::new();
    for old in &cited {
        let is_inside = directory.is_some_and(|directory| old.path.starts_with(directory));
        let is_eligible = |new: &Path| is_inside || new.file_name() == old.path.file_name();
        let facts = unedited_facts(claims, old);
        if facts.is_empty() {
            for (path, file) in unknown.iter().filter(|(path, _)| is_eligible(path)) {
                if Overlap::of_lines(claims, file, old.tags, &[Deleted, Erased])? > Overlap::Nothing
                    && may_succeed(claims, old, (path, file))?
                {
                    pairs.push((old.path, *path));
                }
            }
        }

        // For each file, how many facts it has, and how many of them under their entity.
        let mut counts = BTreeMap::<&Path, (usize, usize)>::new();
        for fact in &facts {
            for (path, names) in &places[text(fact)] {
                let (by_text, by_entity) = counts.entry(path).or_default();
                *by_text += 1;
                *by_entity += usize::from(is_inside || names.contains(entity_name(fact)));
            }
        }
        counts.retain(|path, _| is_eligible(path));
        for (path, (count, by_entity)) in counts {
            let overlap = Overlap::of(by_entity, facts.len());
            if (count == facts.len() || overlap >= Overlap::Most && !old.may_return)
                && may_succeed(claims, old, (path, files[path]))?
            {
                pairs.push((old.path, path));
            }
        }
    }

    let counts = tally(pairs.iter().flat_map(|(old, new)| [*old, *new]));
    pairs.retain(|(old, new)| counts[old] == 1 && counts[new] == 1);
    let mut moves: BTreeMap<PathBuf, PathBuf> = pairs
        .iter()
        .map(|(old, new)| (old.into(), new.into()))
        .collect();

    // If half of a missing directory has moved here, so have its rewritten and deleted files.
    if let Some(directory) = directory {
        let origins = pairs
            .iter()
            .filter_map(|(old, new)| origin(old, new, directory));
        for (origin, count) in tally(origins) {
            let total = cited
                .iter()
                .filter(|file| file.path.starts_with(origin))
                .count();
            if 2 * count < total || origin.exists() {
                continue;
            }
            for file in missing.iter().filter(|file| !file.may_return) {
                if let Ok(relative) = file.path.strip_prefix(origin) {
                    moves
                        .entry(file.path.into())
                        .or_insert_with(|| directory.join(relative));
                }
            }
        }
    }
    Ok(moves)
}

/// Returns whether a file with the facts of `old` is no other file that merely has those lines too.
fn may_succeed(claims: &Claims, old: &Missing, (path, file): Unknown) -> Result<bool> {
    Ok(old.path.parent() == path.parent()
        || is_same_project(claims, old, (path, file))
            && Overlap::of_lines(claims, file, old.tags, &[Deleted, Erased])? >= Overlap::Most)
}

/// Compares the recorded projects if there are any, and otherwise the paths.
fn is_same_project(claims: &Claims, old: &Missing, (path, file): Unknown) -> bool {
    let [before, after] = [old.path, path].map(|path| {
        path.ancestors()
            .find(|above| above.ends_with(auto_memory::DIRECTORY))
    });
    if file.record.is_some() && before.is_some() && before == after {
        return true;
    }

    let mut episodes = claims
        .citing(old.tags)
        .into_iter()
        .flat_map(import_episodes);
    let own = episodes.find(|episode| old.tags.iter().any(|tag| episode.tag == Some(tag)));
    let records = [own.map(|episode| episode.record), file.record];
    match records.map(|record| record.map_or(Place::Unknown, |record| record.place)) {
        [Place::Unknown, Place::Unknown] => project::may_be_same(old.path, path),
        [Place::In(old), Place::In(new)] => old.id == new.id || old.canonical == new.canonical,
        [old, new] => old == new,
    }
}

fn tally<'a>(paths: impl IntoIterator<Item = &'a Path>) -> BTreeMap<&'a Path, usize> {
    let counted = paths.into_iter().sorted().dedup_with_count();
    counted.map(|(count, path)| (path, count)).collect()
}

fn unedited_facts<'a>(claims: &Claims<'a>, file: &Missing) -> Vec<&'a Pattern> {
    let mut facts = claims.citing(file.tags);
    facts.retain(|pattern| fact_key(pattern).is_some() && !is_edited(pattern));
    facts
}

/// Returns the directory in which `old` had the relative path that `new` has in `directory`.
fn origin<'a>(old: &'a Path, new: &Path, directory: &Path) -> Option<&'a Path> {
    let relative = new.strip_prefix(directory).ok()?;
    old.ancestors()
        .nth(relative.iter().count())
        .filter(|_| old.ends_with(relative))
}
