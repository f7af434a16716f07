//! One store on disk, and the public calls that carry out steps on it.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use consilience::{ErrorKind, LoadMode, Pattern, SharedKey, Space, Store, Versions};
use consilience_memory::backup::{self, Backup};
use consilience_memory::{
    CopyMode, Entity, Following, Import, ImportLedger, Memory, NewFact, Pins,
};

use crate::fault::Result;
use crate::history::{Edit, Fact, Site, Source};
use crate::notes::Notes;
use crate::view::{View, parse_fact};

const SPACE: &str = "default";

pub struct Replica {
    pub store: Store,
    /// The store that has this machine's pins, which may be the same one.
    pub personal: Store,
    pub memory: Memory,
    /// Indexed by [`Source`].
    pub notes: [Notes; 2],
    home: PathBuf,
}

impl Replica {
    /// Creates a personal store, or a shared one if given its key and the personal store.
    pub fn create(root: &Path, site: Site, shared: Option<(&SharedKey, Store)>) -> Result<Self> {
        let home = root.join(site.to_string());
        let directory = home.join("store");
        let store = Store::open(&directory)?;
        let personal = if let Some((key, personal)) = shared {
            store.cluster().merge_shared_key(key)?;
            personal
        } else {
            Following::of(&directory).enable(&home.join("projects"), SPACE)?;
            store.clone()
        };
        Ok(Self {
            memory: session(store.space(SPACE)?, &personal),
            notes: [Source::Tracked, Source::Followed]
                .map(|source| Notes::new(&home, site, source)),
            store,
            personal,
            home,
        })
    }

    pub fn directory(&self) -> PathBuf {
        self.home.join("store")
    }

    pub fn space(&self) -> &Space {
        self.memory.space()
    }

    pub fn view(&self) -> Result<View> {
        View::read(self.space(), &self.personal)
    }

    pub fn start_session(&mut self) {
        self.memory = session(self.space().clone(), &self.personal);
    }

    /// Only a statement needs no `pattern`, and only a copy or move goes to `destination`.
    pub fn edit(
        &self,
        edit: Edit,
        fact: Fact,
        pattern: Option<&Pattern>,
        destination: &Self,
    ) -> Result {
        let memory = &self.memory;
        let pattern = || pattern.unwrap();
        match edit {
            Edit::StateIn(project) => {
                let repository = self.home.join(project);
                fs::create_dir_all(repository.join(".git"))?;
                memory.work_in(&repository);
                memory.remember(&NewFact::new(Some(fact.entity), fact.text)?)?;
            }
            Edit::CorrectTo(text) => memory.correct(pattern(), text)?,
            Edit::AssignTo(project) => memory.set_project(pattern(), Some(project))?,
            Edit::Pin | Edit::Unpin => {
                Pins::set(&self.personal, self.space(), pattern(), edit == Edit::Pin)?;
            }
            Edit::Delete => drop(memory.forget([&pattern().id])?),
            Edit::Restore => memory.bring_back([&pattern().id])?,
            Edit::Erase => drop(memory.erase([&pattern().id], &self.personal, Duration::ZERO)?),
            Edit::Copy | Edit::Move => {
                let mode = if edit == Edit::Copy {
                    CopyMode::Copy
                } else {
                    CopyMode::Move
                };
                memory.copy_to(
                    &destination.memory,
                    &[memory.prepare_copy(pattern())?],
                    mode,
                )?;
            }
        }
        Ok(())
    }

    pub fn import_notes(&self, source: Source) -> Result {
        if source == Source::Followed {
            Following::of(&self.directory()).import(&self.store)?;
        } else {
            let path = &self.notes[source as usize].directory;
            let ledger = ImportLedger::open(&self.store, &self.directory())?;
            Memory::new(self.space().clone()).import_tracked(
                path,
                &Import::read(path)?,
                &ledger,
            )?;
        }
        Ok(())
    }

    pub fn import_export(&self, path: &Path) -> Result {
        Memory::new(self.space().clone()).import(path, Import::read(path)?)?;
        Ok(())
    }

    /// Exports the memory, and returns the facts in the file.
    pub fn export(&self, path: &Path) -> Result<Vec<Fact>> {
        self.memory.export(path)?;
        let mut facts = Vec::new();
        for line in fs::read_to_string(path)?.lines() {
            let entity: Entity = serde_json::from_str(line)?;
            for text in &entity.observations {
                facts.push(parse_fact(&entity.name, text)?);
            }
        }
        Ok(facts)
    }

    pub fn backup(&self) -> Result<Vec<u8>> {
        let mut saved = Vec::new();
        backup::write(&self.store, &mut saved)?;
        Ok(saved)
    }

    pub fn restore(&self, mut saved: &[u8]) -> Result {
        Backup::read(&self.store, &mut saved, None, LoadMode::Restore)?.load()?;
        Ok(())
    }

    /// Returns the space of the facts, and that of their tombstones.
    pub fn fact_spaces(&self) -> Result<Vec<Space>> {
        let tombstones = self.space().replication().tombstones()?;
        Ok([self.space().clone()]
            .into_iter()
            .chain(tombstones)
            .collect())
    }

    /// Returns a value that changes with every replicated write.
    pub fn versions(&self) -> Result<Vec<Versions>> {
        let mut versions = Vec::new();
        for space in self
            .fact_spaces()?
            .iter()
            .chain(&self.store.cluster().existing_settings()?)
        {
            versions.push(space.replication().versions()?);
        }
        Ok(versions)
    }

    /// Merges a space of another store into this one.
    pub fn pull(&self, theirs: &Space) -> Result {
        let ours = self.store.space(theirs.name())?;
        loop {
            let applied = match theirs
                .replication()
                .events_since(&ours.replication().versions()?)
            {
                Ok(events) if events.is_empty() => return Ok(()),
                events => events.and_then(|events| ours.replication().apply(&events)),
            };
            match applied {
                Err(error) if error.kind() == ErrorKind::NotFound => break,
                result => result?,
            }
        }

        // An erasure has dropped the events, or the content that they refer to.
        let mut dump = Vec::new();
        theirs.dump(&mut dump)?;
        self.store.load(&mut &dump[..], Some(theirs.name()))?;
        Ok(())
    }
}

fn session(space: Space, personal: &Store) -> Memory {
    let memory = Memory::new(space);
    memory.start_session("user");
    memory.act_for_user(personal);
    memory
}
