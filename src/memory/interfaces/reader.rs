//! [`Reader`]: the personal spaces and shared memories that one request covers.
//!
//! The command line, the MCP tools and the web UI all read through it. An attached memory that
//! fails is reported and skipped, and never fails the request. Each space is searched separately,
//! so a colleague's facts do not change the order of the user's own.

use std::cell::RefCell;
use std::fmt;
use std::sync::{Arc, OnceLock};

use consilience::Pattern;

use crate::error::Result;
use crate::facts::Memory;
use crate::graph::view::GraphView;
use crate::search::copies::Copies;
use crate::search::fusion::merge_results;
use crate::search::searcher::SearchResult;
use crate::support::text::shorten;
use crate::sync::sharing::{Membership, PERSONAL, SharedMemories, SharedMemory};

/// Maximum length of the error in a problem, in characters.
const ERROR_CHARS: usize = 300;

/// The spaces that one request covers.
#[derive(Default)]
pub struct Reader {
    /// Those of attached memories are last.
    pub(crate) sources: Vec<Source>,
    pub(crate) attached: Vec<Arc<Shared>>,
    pub(crate) problems: RefCell<Vec<String>>,
}

impl fmt::Debug for Reader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reader")
            .field("sources", &self.sources)
            .finish_non_exhaustive()
    }
}

/// One space of a [`Reader`].
#[derive(Clone)]
pub struct Source {
    /// The name of the memory, which all personal spaces have in common.
    pub name: String,
    /// The facts.
    pub memory: Arc<Memory>,
    /// Empty until the request has read the graph.
    pub(crate) view: Arc<GraphView>,
    pub(crate) shared: Option<Arc<Shared>>,
    /// Whether results name their memory, which they do once there is a shared one.
    pub(crate) is_labelled: bool,
    /// Whether the request covers this memory only because it is attached to the selected store.
    pub(crate) is_attached: bool,
    /// The memories that can have copies of these facts.
    copied_to: Vec<Arc<Shared>>,
}

impl fmt::Debug for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Source")
            .field("name", &self.name)
            .field("memory", &self.memory)
            .finish_non_exhaustive()
    }
}

/// A shared memory and its members, for the duration of a request.
pub struct Shared {
    pub memory: Arc<SharedMemory>,
    pub membership: Membership,
    copies: OnceLock<Copies>,
}

impl Reader {
    /// Opens the memories that are attached in `memories`, if any.
    pub fn new(memories: Option<&SharedMemories>) -> Self {
        let opened = memories.map_or_default(SharedMemories::open_all);
        let mut reader = Self {
            problems: opened.problems.into(),
            ..Self::default()
        };
        for shared in opened.memories {
            let memory = Memory::new(shared.space().clone());
            let source = Source::shared(shared.name(), memory, shared.clone());
            if let Some(mut source) = reader.isolate(shared.name(), source) {
                source.is_attached = true;
                reader.attached.extend(source.shared.clone());
                reader.sources.push(source);
            }
        }
        reader
    }

    /// Adds a space of the selected store.
    pub fn add(&mut self, mut source: Source) {
        source.is_labelled |= self.has_shared();
        source.copied_to.clone_from(&self.attached);
        let position = self.sources.partition_point(|other| !other.is_attached);
        self.sources.insert(position, source);
    }

    /// Returns the spaces of the selected store, followed by the attached memories.
    pub fn sources(&self) -> &[Source] {
        &self.sources
    }

    /// Returns whether the request covers a shared memory, even one that has failed.
    pub fn has_shared(&self) -> bool {
        !self.attached.is_empty()
            || !self.problems.borrow().is_empty()
            || self.sources.iter().any(Source::is_shared)
    }

    /// Returns a message for each attached memory that has failed so far.
    pub fn problems(&self) -> Vec<String> {
        self.problems.borrow().clone()
    }

    /// Returns a message for each space whose results may be incomplete, because it has lost facts.
    /// Call it after reading, which can find damage.
    pub fn losses(&self) -> Vec<String> {
        let describe = |source: &Source| {
            let space = source.memory.space();
            let error = space
                .check_complete()
                .and(space.trash().check_complete())
                .err()?;
            let is_loss = error.kind() == consilience::ErrorKind::Damaged;
            let message = match source.label() {
                Some(name) => format!("the memory \"{name}\" is incomplete: {error}"),
                None => error.to_string(),
            };
            is_loss.then_some(message)
        };
        self.sources.iter().filter_map(describe).collect()
    }

    /// Returns the [problems](Reader::problems), followed by the [losses](Reader::losses).
    pub fn notices(&self) -> Vec<String> {
        [self.problems(), self.losses()].concat()
    }

    /// Calls `read` for each space. Fails only if a space of the selected store does.
    pub fn read<'a, T>(
        &'a self,
        mut read: impl FnMut(&'a Source) -> Result<T>,
    ) -> Result<Vec<(&'a Source, T)>> {
        let mut values = Vec::new();
        for source in &self.sources {
            let value = if source.is_attached {
                self.isolate(&source.name, read(source))
            } else {
                Some(read(source)?)
            };
            values.extend(value.map(|value| (source, value)));
        }
        Ok(values)
    }

    /// Like [`Reader::read`], but merges the results for `question` into one ranking.
    pub fn search<'a>(
        &'a self,
        question: &str,
        search: impl FnMut(&'a Source) -> Result<Vec<SearchResult>>,
    ) -> Result<Vec<(&'a Source, SearchResult)>> {
        let (sources, lists): (Vec<_>, _) = self.read(search)?.into_iter().unzip();
        let merged = merge_results(question, lists, usize::MAX).into_iter();
        Ok(merged.map(|(index, hit)| (sources[index], hit)).collect())
    }

    /// Reads the graph of each space.
    pub(crate) fn with_graphs(mut self) -> Result<Self> {
        let views = self.read(|source| source.memory.view())?.into_iter();
        self.sources = views.map(|(source, view)| source.with_view(view)).collect();
        Ok(self)
    }

    fn isolate<T>(&self, name: &str, result: Result<T>) -> Option<T> {
        if let Err(error) = &result {
            let error = shorten(&error.to_string(), ERROR_CHARS);
            let problem = format!("the shared memory \"{name}\" cannot be read: {error}");
            self.problems.borrow_mut().push(problem);
        }
        result.ok()
    }
}

impl Source {
    /// A space of the personal store.
    pub fn personal(memory: impl Into<Arc<Memory>>) -> Self {
        Self::new(PERSONAL, memory.into(), None)
    }

    /// A space in the store of `shared`. Fails if the members cannot be read.
    pub fn shared(
        name: &str,
        memory: impl Into<Arc<Memory>>,
        shared: Arc<SharedMemory>,
    ) -> Result<Self> {
        Ok(Self::new(name, memory.into(), Some(Shared::read(shared)?)))
    }

    pub(crate) fn new(name: &str, memory: Arc<Memory>, shared: Option<Arc<Shared>>) -> Self {
        Self {
            name: name.into(),
            memory,
            view: Arc::default(),
            is_labelled: shared.is_some(),
            shared,
            is_attached: false,
            copied_to: Vec::new(),
        }
    }

    pub(crate) fn with_view(&self, view: Arc<GraphView>) -> Self {
        Self {
            view,
            ..self.clone()
        }
    }

    /// Returns whether colleagues can write to this space.
    pub fn is_shared(&self) -> bool {
        self.shared.is_some()
    }

    /// Returns the name that results carry, or `None` if the user has no shared memory.
    pub fn label(&self) -> Option<&str> {
        self.is_labelled.then_some(&self.name)
    }

    /// Returns who wrote a pattern, or `None` in the personal memory.
    pub fn author(&self, pattern: &Pattern) -> Option<String> {
        Some(self.shared.as_ref()?.membership.author(pattern))
    }

    /// Returns whether an attached memory has corrected its copy of a personal fact.
    pub fn has_corrected_copy(&self, fact: &Pattern) -> bool {
        let mut memories = self.copied_to.iter();
        memories.any(|shared| shared.copies().has_corrected(fact))
    }
}

impl Shared {
    pub fn read(memory: Arc<SharedMemory>) -> Result<Arc<Self>> {
        Ok(Arc::new(Self {
            membership: memory.membership()?,
            memory,
            copies: OnceLock::new(),
        }))
    }

    /// A memory that cannot be read has no copies.
    fn copies(&self) -> &Copies {
        self.copies.get_or_init(|| {
            let table = self.memory.memory().searcher().table();
            table.map_or_default(|table| Copies::of(&table))
        })
    }
}
