//! The stores that a request of the memories page covers: the served one and the shared memories
//! that are attached to it.
//!
//! The list is read for every request, so memories can be attached while the server runs. Space
//! names and pattern ids are only unique within one [`Scope`], so a request that names no memory
//! never changes an attached one.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use consilience::{Pattern, Space, Store};
use serde_json::Value;

use crate::error::Result;
use crate::facts::Memory;
use crate::graph::pattern::Kind;
use crate::graph::workspace::Workspace;
use crate::interfaces::reader::{Reader, Shared, Source};
use crate::support::store::shared_spaces;
use crate::sync::remotes::Remotes;
use crate::sync::sharing::{
    PERSONAL, SharedMemories, SharedMemory, is_personal, is_same_name, select_listed,
};

const STORE_UNAVAILABLE: &str = "the store cannot be read: run `consilience status` for details";
const LIST_UNAVAILABLE: &str =
    "the list of shared memories cannot be read: run `consilience status` for details";

/// Opens the scopes of a request.
///
/// Errors from opening are replaced with fixed messages, because it parses files that contain keys,
/// and a parser can quote its input.
pub struct Stores {
    served: Store,
    directory: PathBuf,
    attached: Option<Arc<SharedMemories>>,
}

/// The personal memory or one shared memory, for the duration of a request.
pub struct Scope {
    pub store: Store,
    /// `None` for the personal memory.
    pub shared: Option<Arc<Shared>>,
    /// Whether this is the store that the server was started on, which may itself be shared.
    pub is_served: bool,
}

impl Stores {
    pub fn new(served: &Store, directory: &Path, attached: Option<Arc<SharedMemories>>) -> Self {
        Self {
            served: served.clone(),
            directory: directory.into(),
            attached,
        }
    }

    /// Opens the memory with this name or id, by default the served store. Returns `None` if no
    /// such memory is attached.
    pub fn open(&self, name: Option<&str>) -> Result<Option<Scope>> {
        let served = self.open_served()?;
        let Some(name) = name.filter(|name| !is_named(served.shared.as_deref(), name)) else {
            return Ok(Some(served));
        };
        let Some(attached) = &self.attached else {
            return Ok(None);
        };

        let mut listed = attached.list().map_err(|_| LIST_UNAVAILABLE.to_owned())?;
        listed.retain(|listed| listed.is_attached);
        let Some(listed) = select_listed(&listed, name) else {
            return Ok(None);
        };

        let memory = attached
            .open(&listed.id)
            .map_err(|_| cannot_open(&listed.name))?;
        Ok(Some(Scope {
            store: memory.store().clone(),
            shared: Some(Shared::read(memory)?),
            is_served: false,
        }))
    }

    /// Opens only the attached memories.
    pub fn attached(&self) -> Reader {
        let mut reader = Reader::new(self.attached.as_deref());
        if let Some(attached) = &self.attached
            && !reader.problems().is_empty()
        {
            reader.problems = notices_for_missing(attached, &reader.attached).into();
        }
        reader
    }

    /// Opens the memory with this name or id, or else all. An unknown name adds a problem.
    pub fn reader(&self, name: Option<&str>) -> Result<Reader> {
        let served = self.open_served()?;
        let mut reader = self.attached();
        for space in served.spaces()? {
            let memory = Memory::new(space).into();
            reader.add(Source::new(served.name(), memory, served.shared.clone()));
        }

        if let Some(name) = name {
            let sources = &mut reader.sources;
            sources.retain(|source| is_named(source.shared.as_deref(), name));
            if sources.is_empty() && !is_named(served.shared.as_deref(), name) {
                let notice = "the selected memory is not available";
                reader.problems.get_mut().push(notice.into());
            }
        }
        Ok(reader)
    }

    /// Returns the workspace in a directory, or else that of a project with this name, preferably
    /// in a directory that is bound to a shared memory.
    pub fn workspace(&self, project: &str) -> Workspace {
        let path = match project.strip_prefix("~/").zip(std::env::home_dir()) {
            Some((rest, home)) => home.join(rest),
            None => project.into(),
        };
        // On Windows, reading a path such as `\\host\share` would contact that host.
        let is_remote = path.to_string_lossy().replace('\\', "/").starts_with("//");
        if path.is_absolute() && !is_remote {
            return Workspace::new(&path);
        }

        let bound = self.attached.iter().flat_map(|attached| {
            let listed = attached.list().unwrap_or_default().into_iter();
            listed.flat_map(|listed| attached.bound_directories(&listed.id).unwrap_or_default())
        });
        bound
            .map(|directory| Workspace::new(&directory))
            .find(|workspace| workspace.is_named(project))
            .unwrap_or_else(|| Workspace::named(project))
    }

    /// Returns a message for each memory that has not synced for a day.
    pub fn overdue(&self) -> Vec<String> {
        // A list that cannot be read has a notice of its own.
        let overdue = self.remotes().overdue().unwrap_or_default();
        overdue.iter().map(ToString::to_string).collect()
    }

    /// Returns a message for each remote that lacks changes because it fails. A remote that works
    /// gets them in a moment.
    pub fn unsent(&self) -> Vec<String> {
        // Counting waits for the writer thread, which a list otherwise bypasses.
        let links = self.remotes().links().unwrap_or_default();
        if links.iter().all(|link| link.state().last_error.is_none()) {
            return Vec::new();
        }

        let mut links = self.remotes().status().unwrap_or_default();
        links.retain(|status| status.state.last_error.is_some() && status.unsent > Some(0));
        let messages = links.iter().map(|status| {
            let (memory, location) = (status.link.memory(), &status.link.remote().location);
            format!("the sync of \"{memory}\" with {location} is {status}")
        });
        messages.collect()
    }

    pub fn remotes(&self) -> Remotes {
        Remotes::of_store(&self.served, &self.directory, self.attached.clone())
    }

    /// Returns the directory of the served store, if the page also covers its shared memories.
    pub fn directory_with_attached(&self) -> Option<&Path> {
        self.attached.as_ref().map(|_| self.directory.as_path())
    }

    pub fn open_served(&self) -> Result<Scope> {
        let memory = SharedMemory::from_store(&self.served, &self.directory);
        let memory = memory.map_err(|_| STORE_UNAVAILABLE.to_owned())?;
        Ok(Scope {
            store: self.served.clone(),
            shared: memory.map(Arc::new).map(Shared::read).transpose()?,
            is_served: true,
        })
    }
}

impl Scope {
    /// Returns the name to show. Another memory can take it over after this one is detached.
    pub fn name(&self) -> &str {
        let shared = self.shared.as_ref();
        shared.map_or(PERSONAL, |shared| shared.memory.name())
    }

    /// Returns the id by which the page refers to this memory.
    pub fn id(&self) -> &str {
        let shared = self.shared.as_ref();
        shared.map_or(PERSONAL, |shared| shared.memory.id())
    }

    /// Returns the replicated spaces. Of an attached memory, returns only the space that assistants
    /// use, because colleagues can create any number of others.
    pub fn spaces(&self) -> Result<Vec<Space>> {
        if let Some(shared) = self.shared.as_ref().filter(|_| !self.is_served) {
            return Ok(vec![shared.memory.space().clone()]);
        }
        let names = shared_spaces(&self.store)?;
        names
            .iter()
            .map(|name| Ok(self.store.existing_space(name)?))
            .collect()
    }

    pub fn space(&self, name: &str) -> Result<Option<Space>> {
        let mut spaces = self.spaces()?.into_iter();
        Ok(spaces.find(|space| space.name() == name))
    }
}

/// Whether a space has patterns, but none that an assistant or an import has written.
pub fn has_only_patterns(space: &Space) -> Result<bool> {
    // The first pattern settles it for nearly every space with facts.
    match space.readable().iter().next().transpose()? {
        Some(first) if Kind::of(&first).is_none() => {
            let ids = space.readable().inspect().ids()?;
            Ok(ids.iter().all(|id| Kind::of_id(id.as_str()).is_none()))
        }
        _ => Ok(false),
    }
}

/// Returns whether a name or id selects `shared`, or else the personal memory.
fn is_named(shared: Option<&Shared>, name: &str) -> bool {
    let Some(Shared { memory, .. }) = shared else {
        return is_same_name(name, PERSONAL);
    };
    !is_personal(name) && (name == memory.id() || is_same_name(name, memory.name()))
}

/// If the user has a shared memory, adds the memory and the author of `pattern` to a JSON object.
pub fn labelled(source: &Source, mut row: Value, pattern: Option<&Pattern>) -> Value {
    if let Some(name) = source.label() {
        let shared = source.shared.as_ref();
        row["memory"] = name.into();
        row["memory_id"] = shared.map_or(PERSONAL, |shared| shared.memory.id()).into();
    }
    if let Some(author) = pattern.and_then(|pattern| source.author(pattern)) {
        row["author"] = author.into();
    }
    row
}

/// Returns a notice for each attached memory that is not among `opened`.
fn notices_for_missing(attached: &SharedMemories, opened: &[Arc<Shared>]) -> Vec<String> {
    let Ok(listed) = attached.list() else {
        return vec![LIST_UNAVAILABLE.into()];
    };
    listed
        .iter()
        .filter(|listed| listed.is_attached)
        .filter(|listed| opened.iter().all(|shared| shared.memory.id() != listed.id))
        .map(|listed| cannot_open(&listed.name))
        .collect()
}

fn cannot_open(name: &str) -> String {
    format!("the shared memory \"{name}\" cannot be opened: run `consilience status` for details")
}
