//! The stores that a request of the memories page covers: the served one and the shared memories
//! that are attached to it.
//!
//! The list is read for every request, so memories can be attached while the server runs. Space
//! names and pattern ids are only unique within one [`Scope`], so a request that names no memory
//! never changes an attached one.

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use consilience::{Pattern, Space, Store};
use serde_json::Value;

use crate::error::Result;
use crate::import::transfer::ImportLedger;
use crate::remotes::Remotes;
use crate::sharing::{
    Membership, PERSONAL, SharedMemories, SharedMemory, is_personal, is_same_name, select_listed,
};
use crate::support::store::shared_spaces;
use crate::support::text::shorten;

/// Maximum length of an error message in a notice, in characters.
const ERROR_CHARS: usize = 300;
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
    pub shared: Option<Shared>,
    /// Whether this is the store that the server was started on, which may itself be shared.
    pub is_served: bool,
}

/// A shared memory and its members.
pub struct Shared {
    pub memory: Arc<SharedMemory>,
    pub membership: Membership,
}

/// All scopes that could be opened, and a notice for each one that has failed.
pub struct Scopes {
    pub served: Scope,
    attached: Vec<Scope>,
    notices: RefCell<Vec<String>>,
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
        let Some(name) = name.filter(|name| !served.is_named(name)) else {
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

        let mut opened = attached.open_all().memories.into_iter();
        let memory = opened.find(|memory| memory.id() == listed.id);
        Scope::attached(memory.ok_or_else(|| cannot_open(&listed.name))?).map(Some)
    }

    /// Opens all memories. Fails only if the served store does.
    pub fn open_all(&self) -> Result<Scopes> {
        let mut scopes = Scopes {
            served: self.open_served()?,
            attached: Vec::new(),
            notices: RefCell::default(),
        };
        let Some(attached) = &self.attached else {
            return Ok(scopes);
        };

        let opened = attached.open_all();
        if !opened.problems.is_empty() {
            *scopes.notices.get_mut() = notices_for_missing(attached, &opened.memories);
        }
        for memory in opened.memories {
            let scope = scopes.isolate(memory.name(), Scope::attached(memory.clone()));
            scopes.attached.extend(scope);
        }
        Ok(scopes)
    }

    /// Returns a message for each memory that has not synced for a day.
    pub fn overdue(&self) -> Vec<String> {
        // A list that cannot be read has a notice of its own.
        let overdue = self.remotes().overdue().unwrap_or_default();
        overdue.iter().map(ToString::to_string).collect()
    }

    pub fn remotes(&self) -> Remotes {
        Remotes::of_store(&self.served, &self.directory, self.attached.clone())
    }

    /// Returns the directory of the served store, if the page also covers its shared memories.
    pub fn directory_with_attached(&self) -> Option<&Path> {
        self.attached.as_ref().map(|_| self.directory.as_path())
    }

    pub fn ledger(&self, scope: &Scope) -> Result<ImportLedger> {
        let shared = scope
            .shared
            .as_ref()
            .map(|shared| shared.memory.directory());
        ImportLedger::open(&scope.store, shared.unwrap_or(&self.directory))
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

impl Shared {
    fn read(memory: Arc<SharedMemory>) -> Result<Self> {
        let membership = memory.membership()?;
        Ok(Self { memory, membership })
    }
}

impl Scope {
    fn attached(memory: Arc<SharedMemory>) -> Result<Self> {
        Ok(Self {
            store: memory.store().clone(),
            shared: Some(Shared::read(memory)?),
            is_served: false,
        })
    }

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

    fn is_named(&self, name: &str) -> bool {
        match self.shared {
            Some(_) if is_personal(name) => false,
            _ => name == self.id() || is_same_name(name, self.name()),
        }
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

    /// Adds this memory to a JSON object, and the author of `pattern` if the memory is shared.
    pub fn label(&self, mut row: Value, pattern: Option<&Pattern>) -> Value {
        row["memory"] = self.name().into();
        row["memory_id"] = self.id().into();
        if let Some((shared, pattern)) = self.shared.as_ref().zip(pattern) {
            row["author"] = shared.membership.author(pattern).into();
        }
        row
    }
}

impl Scopes {
    /// Iterates over the served store, followed by the attached memories.
    pub fn iter(&self) -> impl Iterator<Item = &Scope> {
        [&self.served].into_iter().chain(&self.attached)
    }

    /// Returns whether the user has a shared memory, even one that has failed.
    pub fn has_shared(&self) -> bool {
        self.iter().any(|scope| scope.shared.is_some()) || !self.notices.borrow().is_empty()
    }

    /// Returns the memory with this name or id, or all of them. An unknown name adds a notice.
    pub fn select(&self, name: Option<&str>) -> Vec<&Scope> {
        let is_selected = |scope: &&Scope| name.is_none_or(|name| scope.is_named(name));
        let selected: Vec<&Scope> = self.iter().filter(is_selected).collect();
        if selected.is_empty() {
            let notice = "the selected memory is not available";
            self.notices.borrow_mut().push(notice.into());
        }
        selected
    }

    /// Calls `read` for each of `selected`, and concatenates the results. An attached memory that
    /// fails adds a notice and is skipped.
    pub fn read<'a, T>(
        &self,
        selected: &[&'a Scope],
        mut read: impl FnMut(&'a Scope) -> Result<Vec<T>>,
    ) -> Result<Vec<T>> {
        let mut rows = Vec::new();
        for scope in selected {
            if scope.is_served {
                rows.extend(read(scope)?);
            } else {
                rows.extend(self.isolate(scope.name(), read(scope)).unwrap_or_default());
            }
        }
        Ok(rows)
    }

    /// Like [`Scope::label`], but leaves the row unchanged if the user has no shared memory.
    pub fn label(&self, scope: &Scope, row: Value, pattern: Option<&Pattern>) -> Value {
        if self.has_shared() {
            scope.label(row, pattern)
        } else {
            row
        }
    }

    /// Returns the notices so far.
    pub fn notices(&self) -> Vec<String> {
        self.notices.borrow().clone()
    }

    /// Turns an error of the shared memory `name` into a notice.
    fn isolate<T>(&self, name: &str, result: Result<T>) -> Option<T> {
        if let Err(error) = &result {
            let error = shorten(&error.to_string(), ERROR_CHARS);
            let notice = format!("the shared memory \"{name}\" cannot be read: {error}");
            self.notices.borrow_mut().push(notice);
        }
        result.ok()
    }
}

/// Returns a notice for each attached memory that is not among `opened`.
fn notices_for_missing(attached: &SharedMemories, opened: &[Arc<SharedMemory>]) -> Vec<String> {
    let Ok(listed) = attached.list() else {
        return vec![LIST_UNAVAILABLE.into()];
    };
    listed
        .iter()
        .filter(|listed| listed.is_attached)
        .filter(|listed| opened.iter().all(|memory| memory.id() != listed.id))
        .map(|listed| cannot_open(&listed.name))
        .collect()
}

fn cannot_open(name: &str) -> String {
    format!("the shared memory \"{name}\" cannot be opened: run `consilience status` for details")
}
