//! The `Memory` class: the facts of one space or shared memory, as assistants see them.

mod fact;
mod model;

use std::cmp::Reverse;
use std::slice;
use std::sync::{Arc, OnceLock};

use consilience::{ErrorKind, Pattern, PatternId};
use consilience_memory::sharing::SharedMemory;
use consilience_memory::support::store::DEFAULT_SPACE;
use consilience_memory::{Hook, NewFact, entity_name, is_statement};
use pyo3::prelude::*;

pub use self::fact::Fact;
use self::fact::FactName;
pub use self::model::Model;
use crate::calls::{detached, seconds, wait, write};
use crate::errors::{Failure, invalid, not_found, raise, report_erasure, warn};
use crate::process::PerProcess;
use crate::store::{Store, open_memory};

/// Facts that can be searched by words, meaning and time. Assistants and the `consilience` command
/// see the same facts.
///
/// Every call covers only one `space` of the store, by default "default", or else the `shared`
/// memory with that name. To keep users apart, give each a space. A store has room for 20,000
/// spaces.
///
/// Methods take a fact as a `Fact`, as its id or as its exact text. They raise `NotFoundError` if
/// this memory has no such fact.
#[pyclass(frozen, module = "consilience")]
pub struct Memory {
    store: Py<Store>,
    scope: Scope,
    /// Empty until the space exists. Reads do not create it, because spaces are limited.
    handle: PerProcess<Arc<OnceLock<Handle>>>,
}

enum Scope {
    Space(String),
    Shared(String),
}

#[derive(Clone)]
struct Handle {
    memory: Arc<consilience_memory::Memory>,
    shared: Option<Arc<SharedMemory>>,
}

#[derive(Clone, Copy)]
enum State {
    Live,
    Deleted,
}

impl State {
    fn get(
        self,
        memory: &consilience_memory::Memory,
        id: &PatternId,
    ) -> consilience_memory::Result<Option<Pattern>> {
        Ok(match self {
            Self::Live => memory.get(id.as_str())?.map(Arc::unwrap_or_clone),
            Self::Deleted => memory
                .space()
                .trash()
                .get(id)?
                .map(|deletion| deletion.pattern),
        })
    }
}

impl Scope {
    fn is_missing_space(&self, store: &Store) -> PyResult<bool> {
        let Self::Space(name) = self else {
            return Ok(false);
        };
        let store = store.get()?;
        detached(|| match store.existing_space(name) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(true),
            result => result.map(|_| false),
        })
    }

    fn open(&self, store: &Store) -> PyResult<Handle> {
        let (space, shared) = match self {
            Self::Space(name) => {
                let store = store.get()?;
                (detached(|| store.space(name))?, None)
            }
            Self::Shared(name) => {
                let shared = open_memory(&*store.home()?, name)?;
                (shared.space().clone(), Some(shared))
            }
        };
        let memory = Arc::new(consilience_memory::Memory::new(space));
        memory.start_session(&format!("python@{}", consilience_cli::host_name()));
        Ok(Handle { memory, shared })
    }
}

#[pymethods]
impl Memory {
    #[new]
    #[pyo3(signature = (store, space=None, *, shared=None))]
    fn new(store: Py<Store>, space: Option<String>, shared: Option<String>) -> PyResult<Self> {
        let scope = match (space, shared) {
            (Some(_), Some(_)) => return Err(invalid("pass either `space` or `shared`, not both")),
            (None, Some(name)) => Scope::Shared(name),
            // Such spaces are not replicated, and some hold the deleted facts of other spaces.
            (Some(name), None) if name.starts_with('.') => {
                return Err(invalid(format!(
                    "the space of a memory cannot start with a dot: {name:?}"
                )));
            }
            (space, None) => Scope::Space(space.unwrap_or_else(|| DEFAULT_SPACE.into())),
        };
        let memory = Self {
            store,
            scope,
            handle: PerProcess::new(Arc::default()),
        };
        memory.existing()?;
        Ok(memory)
    }

    /// Stores a fact about a person or thing, by default "User", and returns it. The write is
    /// durable when this returns. Repeating a fact confirms it.
    ///
    /// Raises `InvalidError` for a text that has been corrected since, and in a shared memory for
    /// one that looks like a secret.
    #[pyo3(signature = (text, *, about=None))]
    fn remember(&self, text: &str, about: Option<&str>) -> PyResult<Fact> {
        let fact = NewFact::new(about, text).map_err(raise)?;
        let memory = self.get()?.memory;
        let remembered = write(move || memory.remember(&fact))?;
        let id = remembered
            .pattern
            .ok_or_else(|| invalid(remembered.messages.join("; ")))?;
        for message in &remembered.messages {
            warn(message)?;
        }
        self.read(id.as_str())
    }

    /// Returns up to `count` facts that match the words, the meaning or the time of `query`, best
    /// first. New facts are embedded first. Without a `Model`, the search ignores the meaning.
    /// Scores are only comparable within one search.
    #[pyo3(signature = (query, count=10))]
    fn search(&self, query: String, count: usize) -> PyResult<Vec<Fact>> {
        self.embed_missing()?;
        let results =
            self.wait(move |memory| memory.searcher().search_statements(&query, count))?;
        self.to_facts(
            results
                .iter()
                .map(|result| (&*result.pattern, result.score)),
        )
    }

    /// Returns the text that an assistant's hook would add for `prompt`: a few clearly relevant
    /// facts, and no secrets. The text is empty if there are none. Without a prompt, it has the
    /// pinned and the newest facts.
    #[pyo3(signature = (prompt=""))]
    fn recall(&self, prompt: &str) -> PyResult<String> {
        if !prompt.is_empty() {
            self.embed_missing()?;
        }
        let store = self.store.get().get()?;
        let Some(Handle { memory, shared }) = self.existing()? else {
            return Ok(String::new());
        };
        let mut hook = Hook::for_prompt(prompt);
        wait(move || {
            hook.read_pins(&store);
            match shared {
                Some(shared) => hook.recall_shared(&shared, None, None),
                None => hook.recall(slice::from_ref(memory.space()), None),
            }
        })
    }

    /// Returns all facts, newest first.
    fn facts(&self) -> PyResult<Vec<Fact>> {
        let mut patterns = self.wait(consilience_memory::Memory::statements)?;
        patterns.sort_by_key(|pattern| Reverse(pattern.last_observed()));
        self.to_facts(patterns.iter().map(|pattern| (&**pattern, 0.0)))
    }

    /// Replaces the text of a fact on all machines, and returns the corrected fact.
    #[allow(clippy::needless_pass_by_value)] // PyO3 passes values.
    fn correct(&self, fact: FactName, text: &str) -> PyResult<Fact> {
        let old = self.select(&fact, &[State::Live])?;
        let text = text.trim();
        let memory = self.get()?.memory;
        for warning in detached(|| memory.correct_with_warnings(&old, text))? {
            warn(&warning)?;
        }

        // If the entity already had the new text, that fact has taken the place of the old one.
        let corrected = detached(|| memory.get_by_text(entity_name(&old), text))?;
        self.read(corrected.unwrap_or(old).id.as_str())
    }

    /// Deletes facts on all machines. `restore` can undo this for 90 days.
    #[pyo3(signature = (*facts))]
    fn forget(&self, facts: Vec<FactName>) -> PyResult<()> {
        let ids = self.select_ids(facts, &[State::Live])?;
        self.wait(move |memory| memory.forget(ids).map(drop))
    }

    /// Returns the facts that `restore` can bring back, most recently deleted first.
    fn forgotten(&self) -> PyResult<Vec<Fact>> {
        let deleted = self.wait(|memory| memory.forgotten(""))?;
        let patterns = deleted.iter().map(|deletion| &deletion.pattern);
        self.to_facts(
            patterns
                .filter(|pattern| is_statement(pattern))
                .map(|pattern| (pattern, 0.0)),
        )
    }

    /// Restores forgotten facts on all machines.
    #[pyo3(signature = (*facts))]
    fn restore(&self, facts: Vec<FactName>) -> PyResult<()> {
        let ids = self.select_ids(facts, &[State::Deleted])?;
        self.wait(move |memory| memory.bring_back(ids))
    }

    /// Erases current or forgotten facts from the disks of all machines, without undo. This also
    /// drops the history of the other facts. The names that the facts were about stay.
    ///
    /// Waits up to `timeout` seconds for connected peers, and returns whether all peers have
    /// finished. The others, and the remotes, follow at their next sync. Also returns `False`, with
    /// a warning, if a concurrent write has kept one of the texts. Warns about each file that a
    /// fact was imported from.
    #[pyo3(signature = (*facts, timeout=60.0))]
    fn erase(&self, facts: Vec<FactName>, timeout: f64) -> PyResult<bool> {
        let timeout = seconds(timeout)?;
        let ids = self.select_ids(facts, &[State::Live, State::Deleted])?;
        if ids.is_empty() {
            return Ok(true);
        }

        let personal = self.store.get().get()?;
        let erased = self.wait(move |memory| memory.erase(ids, &personal, timeout))?;
        report_erasure(&erased)
    }

    fn __repr__(&self) -> String {
        match &self.scope {
            Scope::Space(name) => format!("<Memory in space {name:?}>"),
            Scope::Shared(name) => format!("<Memory {name:?}, shared>"),
        }
    }
}

impl Memory {
    /// Finds the fact that `name` stands for among those in one of `states`.
    fn select(&self, name: &FactName, states: &[State]) -> PyResult<Pattern> {
        if let Ok(id) = PatternId::new(name.as_str())
            && let Some(Handle { memory, .. }) = self.existing()?
        {
            for state in states {
                if let Some(fact) = detached(|| state.get(&memory, &id))?.filter(is_statement) {
                    return Ok(fact);
                }
            }
        }

        let mut candidates = Vec::new();
        for state in states {
            candidates.extend(match state {
                State::Live => self.current()?,
                State::Deleted => self.deleted()?,
            });
        }
        name.select_by_text(candidates.iter().map(Arc::as_ref))
    }

    /// Resolves all names before anything is changed.
    fn select_ids(&self, names: Vec<FactName>, states: &[State]) -> PyResult<Vec<PatternId>> {
        names
            .into_iter()
            .map(|name| Ok(self.select(&name, states)?.id))
            .collect()
    }

    /// Returns the handle, creating the space if necessary.
    fn get(&self) -> PyResult<Handle> {
        let cell = self.handle.get(|| Ok(Arc::default()))?;
        if let Some(handle) = cell.get() {
            return Ok(handle.clone());
        }
        let handle = self.scope.open(self.store.get())?;
        Ok(cell.get_or_init(|| handle).clone())
    }

    /// Returns the handle, unless the space does not exist yet.
    fn existing(&self) -> PyResult<Option<Handle>> {
        let is_open = self
            .handle
            .existing()
            .is_some_and(|cell| cell.get().is_some());
        if !is_open && self.scope.is_missing_space(self.store.get())? {
            return Ok(None);
        }
        self.get().map(Some)
    }

    /// Runs a call that Ctrl-C can interrupt. Without a space, returns the default value.
    fn wait<T: Default + Send + 'static, E: Failure>(
        &self,
        call: impl FnOnce(&consilience_memory::Memory) -> Result<T, E> + Send + 'static,
    ) -> PyResult<T> {
        match self.existing()? {
            Some(handle) => wait(move || call(&handle.memory)),
            None => Ok(T::default()),
        }
    }

    fn embed_missing(&self) -> PyResult<()> {
        if model::installed()?.is_none() {
            return warn(
                "searching by words only: call `consilience.Model.install()` to search by meaning",
            );
        }
        self.wait(move |memory| memory.searcher().embed_missing(None, &mut |_, _| {}))
    }

    fn read(&self, id: &str) -> PyResult<Fact> {
        let memory = self.get()?.memory;
        let pattern = detached(|| memory.space().get(id))?;
        let mut facts = self.to_facts(pattern.iter().map(|pattern| (pattern, 0.0)))?;
        facts
            .pop()
            .ok_or_else(|| not_found("the fact was deleted concurrently"))
    }

    fn current(&self) -> PyResult<Vec<Arc<Pattern>>> {
        self.wait(consilience_memory::Memory::readable_statements)
    }

    fn deleted(&self) -> PyResult<Vec<Arc<Pattern>>> {
        let deleted = self.wait(move |memory| memory.space().readable().trash().list())?;
        let patterns = deleted.into_iter().map(|deletion| deletion.pattern);
        Ok(patterns.filter(is_statement).map(Arc::new).collect())
    }

    fn to_facts<'a>(
        &self,
        scored: impl Iterator<Item = (&'a Pattern, f32)>,
    ) -> PyResult<Vec<Fact>> {
        let shared = self.existing()?.and_then(|handle| handle.shared);
        let members = detached(|| shared.map(|shared| shared.membership()).transpose())?;
        Ok(scored
            .map(|(pattern, score)| Fact::new(pattern, score, members.as_ref()))
            .collect())
    }
}
