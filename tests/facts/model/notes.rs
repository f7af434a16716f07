//! The Markdown files that a machine imports.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use consilience::Pattern;

use crate::fault::Result;
use crate::history::{Change, ENTITIES, Fact, Site, Source};

/// A directory with one note, which the first change creates.
pub struct Notes {
    pub source: Source,
    pub directory: PathBuf,
    pub lines: BTreeSet<Fact>,
    /// The entity of a followed note.
    pub entity: &'static str,
    /// Ends the name of the file, by which checks recognize its episodes.
    suffix: String,
    modified: SystemTime,
}

impl Notes {
    pub fn new(home: &Path, site: Site, source: Source) -> Self {
        let directory = match source {
            Source::Tracked => "notes",
            Source::Followed => "projects/-shop/memory",
        };
        Self {
            source,
            directory: home.join(directory),
            lines: BTreeSet::new(),
            entity: ENTITIES[0],
            suffix: format!("{source:?}{}.md", site.machine),
            modified: SystemTime::now(),
        }
    }

    /// Returns the fact that the line for `fact` states in this note.
    pub fn line(&self, fact: Fact) -> Fact {
        match self.source {
            Source::Tracked => fact,
            Source::Followed => Fact {
                entity: self.entity,
                ..fact
            },
        }
    }

    pub fn is_only_source_of(&self, pattern: &Pattern) -> bool {
        let is_own = |episode: &str| is_import(episode) && episode.contains(&self.suffix);
        !pattern.episodes.is_empty()
            && pattern
                .episodes
                .iter()
                .all(|episode| is_own(episode.as_str()))
    }

    /// Whether the pattern was restored, and has no other source than this note.
    pub fn is_source_of_restored(&self, pattern: &Pattern) -> bool {
        let mut imported = pattern.clone();
        imported
            .episodes
            .retain(|episode| !episode.as_str().contains("restored from "));
        imported != *pattern && self.is_only_source_of(&imported)
    }

    pub fn change(&mut self, change: Change) -> Result {
        match change {
            Change::Nothing => return Ok(()),
            Change::Add(fact) => drop(self.lines.insert(self.line(fact))),
            Change::Remove(fact) => drop(self.lines.remove(&self.line(fact))),
            Change::Rename => {
                self.entity = ENTITIES[usize::from(self.entity == ENTITIES[0])];
                self.lines = self.lines.iter().map(|fact| self.line(*fact)).collect();
            }
        }

        if self.directory.exists() {
            fs::remove_dir_all(&self.directory)?;
        }
        fs::create_dir_all(&self.directory)?;
        let name = self.entity.trim_start_matches("shop: ");
        let mut file = File::create(self.directory.join(format!("{name}{}", self.suffix)))?;
        if self.source == Source::Followed {
            writeln!(file, "---\nname: {name}\ntype: project\n---\n")?;
        }
        for Fact { entity, text } in &self.lines {
            if self.source == Source::Tracked {
                writeln!(file, "\n# {entity}\n")?;
            }
            writeln!(file, "- {text}")?;
        }

        // Steps follow each other faster than the clock of a file system ticks.
        self.modified += Duration::from_secs(1);
        Ok(file.set_modified(self.modified)?)
    }
}

pub fn is_import(episode: &str) -> bool {
    episode.contains("import of ")
}

pub fn has_followed_source(pattern: &Pattern) -> bool {
    let mut episodes = pattern.episodes.iter().map(consilience::EpisodeId::as_str);
    episodes.any(|episode| is_import(episode) && episode.contains("Followed"))
}
