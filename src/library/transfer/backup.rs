//! Writes a backup: the dumps of several spaces, each of which says whether another follows.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io::Write;

use consilience_crdt::model::SpaceName;

use super::dump::write_body;
use super::lines::{Form, StoreLine, Trailer};
use crate::error::{Error, ErrorKind, Result};
use crate::json::write_json_line;
use crate::process::{Call, Incarnations};
use crate::store::{Space, Store};
use crate::tombstone::space_of;
use crate::writer::{DumpStart, unless_dropped};

impl Store {
    /// Writes a backup of the store: a [dump](Space::dump) of each space. Readers refuse a backup
    /// that ends early. The backup marks the spaces that are paused or excluded from replication,
    /// so that [`Store::load`] pauses them in a new store.
    ///
    /// A space that is dropped before its turn is left out, with a warning in the log. Dropping the
    /// space that is being written fails the backup, and so does a missing log file.
    pub fn dump(&self, output: &mut dyn Write) -> Result<()> {
        let mut backup = BackupWriter::new(output);
        for warning in backup.add_store(self)? {
            tracing::warn!("{warning}");
        }
        if backup.is_empty() {
            backup.add_placeholder()?;
        }
        backup.finish()
    }
}

/// Writes dumps as one backup, which no reader accepts before [`BackupWriter::finish`].
pub struct BackupWriter<'a> {
    output: &'a mut dyn Write,
    /// The last line of the latest dump, until it is known whether another dump follows.
    trailer: Option<Trailer>,
    authors: BTreeSet<String>,
    /// The identity of the store, if the backup has all of it.
    store: Option<Incarnations>,
}

impl fmt::Debug for BackupWriter<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BackupWriter").finish_non_exhaustive()
    }
}

impl<'a> BackupWriter<'a> {
    /// Starts an empty backup.
    pub fn new(output: &'a mut dyn Write) -> Self {
        Self {
            output,
            trailer: None,
            authors: BTreeSet::new(),
            store: None,
        }
    }

    /// Adds all spaces of a store. Returns a warning for each that was dropped before its turn, and
    /// one if the store's limits cannot be read.
    pub fn add_store(&mut self, store: &Store) -> Result<Vec<String>> {
        self.store = Some(store.incarnations()?).filter(|store| !store.starts.is_empty());
        self.add_groups(store, store.spaces()?)
    }

    /// Adds one space with its tombstones and the records of its feeds. Returns warnings like
    /// [`BackupWriter::add_store`], but fails if the space was dropped.
    pub fn add_whole_space(&mut self, space: &Space) -> Result<Vec<String>> {
        let mut names = space.store.spaces()?;
        names.retain(|name| *name == space.name || name.feed_target() == Some(space.name()));
        let warnings = self.add_groups(&space.store, names)?;
        space.store.existing_space(&space.name)?;
        Ok(warnings)
    }

    fn add_groups(&mut self, store: &Store, mut names: Vec<SpaceName>) -> Result<Vec<String>> {
        // Damaged settings must not prevent a backup, and must not make it disclose a space either.
        let mut warnings = Vec::new();
        let withheld = store.withheld_among(&names).unwrap_or_else(|error| {
            warnings.push(format!("the dump marks all spaces as withheld: {error}"));
            names
                .iter()
                .filter(|name| !name.is_local())
                .cloned()
                .collect()
        });

        // The records of feeds come before their space, so that they claim no write that the
        // backup is missing.
        let mut groups = BTreeMap::<String, Vec<SpaceName>>::new();
        names.sort_by_key(|name| name.feed_target().is_none());
        for name in names {
            let group = groups.entry(name.feed_target().unwrap_or(name.as_str()).into());
            let tombstones = space_of(&name);
            group.or_default().extend([name, tombstones]);
        }

        // No dump of a space can notice that the log has lost all of them.
        if groups.is_empty()
            && let Some(damage) = store.maintenance().known_damage()?.first()
        {
            let message = format!("{damage}: keep the earlier backups, and repair the store first");
            return Err(Error::new(ErrorKind::Damaged, message));
        }

        for (name, group) in groups {
            let is_added = self.add_group(store, group, &withheld);
            if !is_added.map_err(|error| error.context(&format!("cannot dump \"{name}\"")))? {
                warnings.push(format!(
                    "the dump leaves out the space \"{name}\", which was dropped before its turn"
                ));
            }
        }
        Ok(warnings)
    }

    /// Adds spaces that can only be dropped together. Returns `false` if they have been.
    fn add_group(
        &mut self,
        store: &Store,
        names: Vec<SpaceName>,
        withheld: &BTreeSet<SpaceName>,
    ) -> Result<bool> {
        let start_of = |name: &SpaceName| match store.call(&Call::start_dump(name.clone())) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            start => start.map(Some),
        };
        let starts: Result<Vec<_>> = names.iter().map(start_of).collect();
        let Some(starts) = unless_dropped(starts)? else {
            return Ok(false);
        };

        let exists = starts.iter().any(Option::is_some);
        for (name, mut start) in names.into_iter().zip(starts) {
            if start.is_none() && exists {
                // A removal during the dump of a space can create its tombstones.
                start = start_of(&name)?;
            }
            if let Some(start) = start {
                let space = store.handle_of(name);
                self.write(&space, start, withheld.contains(&space.name))?;
            }
        }
        Ok(exists)
    }

    /// Adds one space, without its tombstones.
    pub fn add_space(&mut self, space: &Space) -> Result<()> {
        self.write(space, space.call(Call::start_dump)?, false)
    }

    /// Adds a dump that changes no store, because readers take an empty file for a failed backup.
    pub fn add_placeholder(&mut self) -> Result<()> {
        self.add_space(&Store::private_settings()?)
    }

    fn write(&mut self, space: &Space, start: DumpStart, is_withheld: bool) -> Result<()> {
        if let Some(mut previous) = self.trailer.take() {
            previous.more = true;
            write_json_line(self.output, &previous)?;
        }
        let (trailer, authors) = write_body(space, start, Form::Compact, is_withheld, self.output)?;
        self.trailer = Some(trailer);
        if !space.name.is_hidden() {
            self.authors.extend(authors.iter().map(ToString::to_string));
        }
        Ok(())
    }

    /// Returns whether no space has been added.
    pub fn is_empty(&self) -> bool {
        self.trailer.is_none()
    }

    /// Returns the ids of the replicas that the patterns so far name.
    pub fn authors(&self) -> &BTreeSet<String> {
        &self.authors
    }

    /// Completes the backup, and flushes the output.
    pub fn finish(self) -> Result<()> {
        if let Some(mut trailer) = self.trailer {
            let is_author =
                |store: &&Incarnations| self.authors.contains(&store.replica.to_string());
            trailer.store = self.store.as_ref().filter(is_author).map(StoreLine::new);
            write_json_line(self.output, &trailer)?;
        }
        Ok(self.output.flush()?)
    }
}
