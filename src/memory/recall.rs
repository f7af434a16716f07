//! Selects the memories that a hook adds to an assistant's context.
//!
//! Whatever a hook prints costs the assistant attention and goes to its provider, so it prints as
//! little as it can: nothing about other projects, nothing that the session has already seen, and
//! never a secret.
//!
//! Shared memories are untrusted. Each is searched separately, so it has no influence on which
//! personal memories are selected, and its results only get the remaining space.

mod background;
mod projects;
mod relevance;
mod render;
mod session;
mod workspace;

use std::cmp::Reverse;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use consilience::{Pattern, Space, Store};
use serde_json::Value;

use self::background::Background;
use self::projects::{Origin, Projects, Scope};
use self::relevance::{is_somebodys_preference, preferences, relevant};
use self::render::{Label, MODEL_WARNING, Output, has_secret};
use self::session::Session;
use self::workspace::Workspace;
use crate::catalog::{Entry, Outline, Table};
use crate::error::{ErrorKind, Result, require};
use crate::graph::view::{Kind, is_memory};
use crate::remotes::{Overdue, Remotes};
use crate::retrieval::search::{SearchResult, Searcher};
use crate::semantic::load_installed_model;
use crate::sharing::{SharedMemories, SharedMemory};
use crate::support::json::well_formed;

/// The number of search results to consider. Most of them can be about other projects.
const MAX_SEARCH_RESULTS: usize = 300;
/// How long a hook embeds new memories. Long-running processes have normally done that already.
const EMBEDDING_TIME: Duration = Duration::from_millis(50);
/// More memories than this never fit into the output.
const MAX_SESSION_START_MEMORIES: usize = 200;
/// The number of standing preferences that go before the project's facts at the start of a session.
const LEADING_PREFERENCES: usize = 10;
/// How long shared memories get to answer. Assistants discard all output of a hook that takes 5
/// seconds, and opening a locked store takes longer than that to fail.
const SHARED_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the check for memories that have not synced may take. It can ask another process.
const OVERDUE_TIMEOUT: Duration = Duration::from_millis(500);
/// The most warnings at the start of a session. They take space from the facts.
const MAX_WARNINGS: usize = 3;

/// The input of a hook.
#[derive(Clone, Default)]
pub struct Hook {
    /// Empty at the start of a session.
    prompt: String,
    workspace: Option<Workspace>,
    session_id: Option<String>,
    event: Option<String>,
    /// Whether the assistant has just dropped the session's context.
    is_context_lost: bool,
    overdue: Vec<Overdue>,
}

/// The memories to show from one shared memory.
struct SharedSelection {
    id: String,
    name: String,
    is_bound: bool,
    /// Best first, each with its author.
    memories: Vec<(SearchResult, String)>,
}

/// Returns the text that a hook adds to an assistant's context. This is a shorthand for
/// [`Hook::recall`] with one space and without deduplication.
pub fn recall(space: &Space, input: &str) -> Result<String> {
    Hook::parse(input).recall(std::slice::from_ref(space), None)
}

impl Hook {
    /// Parses a prompt in plain text, or the JSON object that an assistant passes to hooks.
    pub fn parse(input: &str) -> Self {
        let json = well_formed(input.as_bytes());
        let Ok(Value::Object(fields)) = serde_json::from_slice(&json) else {
            return Self {
                prompt: input.trim().into(),
                ..Self::default()
            };
        };
        let field = |name: &str| {
            let value = fields.get(name)?.as_str()?.trim();
            (!value.is_empty()).then_some(value)
        };
        Self {
            prompt: without_hook_context(field("prompt").unwrap_or_default()).into(),
            workspace: field("cwd").map(|directory| Workspace::new(&PathBuf::from(directory))),
            session_id: field("session_id").or(field("sessionId")).map(Into::into),
            event: field("hook_event_name")
                .or(field("hookEventName"))
                .map(Into::into),
            is_context_lost: matches!(field("source"), Some("clear" | "compact")),
            overdue: Vec::new(),
        }
    }

    /// Starts loading the model on another thread, if this hook will need it. Call it before
    /// opening the store, which takes about as long.
    pub fn prepare(&self) {
        if !self.prompt.is_empty() {
            // Without the thread, the search loads the model itself.
            let _ = thread::Builder::new().spawn(load_installed_model);
        }
    }

    /// At the start of a session, makes the output begin with a warning about the memories that
    /// have not synced for a day. Contacts no remote, and gives up after half a second.
    pub fn check_sync(&mut self, remotes: Remotes) {
        if self.prompt.is_empty() {
            let check = Background::start(OVERDUE_TIMEOUT, move |results| {
                drop(results.send(remotes.overdue().unwrap_or_default()));
            });
            self.overdue = check.finish().concat();
        }
    }

    /// Returns the name of the assistant's event, such as `SessionStart`, if the input has one.
    pub fn event(&self) -> Option<&str> {
        self.event.as_deref()
    }

    /// Returns whether the input names the directory that the assistant works in.
    pub fn has_workspace(&self) -> bool {
        self.workspace.is_some()
    }

    /// Returns the space of the project that the assistant works in, if it has one: the space that
    /// the project's MCP configuration selects, or else one with the name of the project.
    pub fn project_space(&self, store: &Store) -> Option<Space> {
        self.workspace.as_ref()?.space(store)
    }

    /// Returns the memories of `spaces` that the assistant should see, in at most 2,000 characters.
    /// The text is empty if there are none.
    ///
    /// With a prompt, these are the most relevant ones. At the start of a session, they are the
    /// user's standing preferences and the project's facts, or the newest memories if the input
    /// names neither a directory nor a session.
    ///
    /// The returned memories are recorded under `store_directory`, so a session gets each once.
    ///
    /// Fails if a space cannot be read, or belongs to a shared memory: see [`Hook::recall_shared`].
    pub fn recall(&self, spaces: &[Space], store_directory: Option<&Path>) -> Result<String> {
        let personal = self.select_personal(spaces)?;
        Ok(self.render(&personal, Vec::new(), store_directory))
    }

    /// Like [`Hook::recall`], followed by as much from the shared memories of `store` as still
    /// fits. `spaces` can be empty.
    ///
    /// The shared memories are opened and searched in parallel with `spaces`. One that fails, or
    /// has not answered after 2 seconds, is left out. Its thread can then still hold a handle to
    /// `store`, so call [`Store::close`] before the process exits.
    pub fn recall_all(&self, spaces: &[Space], store: &Store, directory: &Path) -> Result<String> {
        let shared = self.select_attached(store, directory);
        let personal = self.select_personal(spaces);
        let shared = shared.finish();
        Ok(self.render(&personal?, shared, Some(directory)))
    }

    /// Like [`Hook::recall`] for one shared memory. The text marks each line as written by a
    /// colleague, and has no standing preferences. `attached` provides the bound directories.
    pub fn recall_shared(
        &self,
        memory: &SharedMemory,
        attached: Option<&SharedMemories>,
        store_directory: Option<&Path>,
    ) -> Result<String> {
        let bound = attached.and_then(|attached| self.bound_id(attached));
        let shared = self.select_shared(memory, bound.as_deref())?;
        Ok(self.render(&[], vec![shared], store_directory))
    }

    /// Formats the memories that the session has not seen and that fit, and records them.
    fn render(
        &self,
        personal: &[SearchResult],
        mut shared: Vec<SharedSelection>,
        store_directory: Option<&Path>,
    ) -> String {
        let mut session = store_directory
            .zip(self.session_id.as_deref())
            .map(|(directory, id)| Session::open(directory, id, self.is_context_lost));
        let mut output = Output::new(&self.prompt);
        for overdue in self.overdue.iter().take(MAX_WARNINGS) {
            output.push_warning(overdue);
        }
        if !self.prompt.is_empty()
            && load_installed_model().is_err()
            && session
                .as_mut()
                .is_none_or(|session| session.insert_warning(MODEL_WARNING))
        {
            output.push_model_warning();
        }

        // Returns `false` if the memory is new and does not fit.
        let mut show = |fact: &SearchResult, shared: Option<(&str, Label)>| {
            let pattern = &fact.pattern;
            let (id, label) = shared.unzip();
            if let Some(session) = &session
                && session.has_seen(id, pattern)
            {
                return true;
            }
            let fits = match label {
                Some(label) => output.push_shared(fact, label),
                None => output.push(fact),
            };
            if fits && let Some(session) = &mut session {
                session.insert(id, pattern);
            }
            fits
        };

        for pattern in personal {
            if !show(pattern, None) {
                break;
            }
        }

        // The shared memories take turns, so that none of them can displace the others.
        shared.sort_by_key(|selection| (!selection.is_bound, selection.name.clone()));
        let longest = shared.iter().map(|selection| selection.memories.len());
        for rank in 0..longest.max().unwrap_or(0) {
            for selection in &shared {
                if let Some((pattern, author)) = selection.memories.get(rank) {
                    let memory = &selection.name;
                    show(pattern, Some((&selection.id, Label { memory, author })));
                }
            }
        }

        if let Some(session) = session {
            // At worst, a memory is repeated.
            let _ = session.save();
        }
        output.finish()
    }

    /// Returns the memories to show from the user's own spaces, best first.
    fn select_personal(&self, spaces: &[Space]) -> Result<Vec<SearchResult>> {
        let mut memories = Vec::new();
        for space in spaces {
            let is_shared = space.inspect().is_shared() == Ok(true);
            let message = "the space belongs to a shared memory: use `Hook::recall_shared`";
            require(!is_shared, ErrorKind::Usage, message)?;
            memories.extend(self.select(space, Origin::Personal(space.name()))?);
        }
        memories.sort_by_key(|(priority, _)| *priority);
        Ok(memories.into_iter().map(|(_, pattern)| pattern).collect())
    }

    /// Starts selecting from the attached memories, with one thread for each.
    fn select_attached(&self, store: &Store, directory: &Path) -> Background<SharedSelection> {
        let hook = self.clone();
        let store = store.clone();
        let directory = directory.to_owned();

        Background::start(SHARED_TIMEOUT, move |results| {
            let attached = SharedMemories::new(&store, &directory);
            let mut listed = attached.list().unwrap_or_default();
            listed.retain(|memory| memory.is_attached);
            if listed.is_empty() {
                return;
            }

            let bound = hook.bound_id(&attached);
            let select = |id: &str| {
                // With a handle of its own, each thread also closes its store.
                let attached = SharedMemories::new(&store, &directory);
                let memory = attached.open(id);
                match memory.and_then(|memory| hook.select_shared(&memory, bound.as_deref())) {
                    Ok(selection) => drop(results.send(selection)),
                    Err(error) => tracing::debug!(%error, "the hook skips a shared memory"),
                }
            };
            thread::scope(|scope| {
                for memory in &listed {
                    let _ = thread::Builder::new().spawn_scoped(scope, || select(&memory.id));
                }
            });
        })
    }

    /// Returns the id of the shared memory that the working directory is bound to.
    fn bound_id(&self, attached: &SharedMemories) -> Option<String> {
        let directory = &self.workspace.as_ref()?.working_directory;
        Some(attached.bound_to(directory).ok()??.id)
    }

    fn select_shared(
        &self,
        memory: &SharedMemory,
        bound_id: Option<&str>,
    ) -> Result<SharedSelection> {
        let name = memory.name();
        let is_bound = bound_id == Some(memory.id());
        let selected = self.select(memory.space(), Origin::Shared { name, is_bound })?;

        let mut memories = Vec::new();
        if !selected.is_empty() {
            // Without a membership, the authors are "unknown".
            let membership = memory.membership().unwrap_or_default();
            for (_, fact) in selected {
                let author = membership.author(&fact.pattern);
                memories.push((fact, author));
            }
        }
        Ok(SharedSelection {
            id: memory.id().into(),
            name: name.into(),
            is_bound,
            memories,
        })
    }

    /// Returns the memories to show from one space, best first.
    fn select(&self, space: &Space, origin: Origin) -> Result<Vec<(Priority, SearchResult)>> {
        let searcher = Searcher::new(space.clone());
        let table = searcher.table()?;
        let outline = Outline::of(&table);
        let projects = Projects::new(&outline, self.workspace.as_ref(), origin, &self.prompt);
        if self.prompt.is_empty() {
            return self.for_session_start(&table, &outline, &projects, origin);
        }

        searcher.catch_up(EMBEDDING_TIME);
        let results = searcher
            .search(&self.prompt, MAX_SEARCH_RESULTS, None)?
            .into_iter();
        let results = results.filter(|result| is_showable(&result.pattern));
        let relevant = relevant(&self.prompt, results, &projects).into_iter();
        Ok(relevant.map(|fact| (Priority::First, fact)).collect())
    }

    fn for_session_start(
        &self,
        table: &Table,
        outline: &Outline,
        projects: &Projects,
        origin: Origin,
    ) -> Result<Vec<(Priority, SearchResult)>> {
        let scope = |entry: Entry| projects.scope(entry.name(), &entry.text());
        let with = |priority: Priority| move |pattern| (priority, pattern);
        if self.workspace.is_none() && self.session_id.is_none() {
            let memories = newest(table.statements().collect(), |_| true)?.into_iter();
            return Ok(memories.map(with(Priority::First)).collect());
        }

        if let Origin::Shared { .. } = origin {
            // Authors can be forged. A rule that is shown at the start of every session would act
            // as a standing preference, whatever its heading says.
            let facts = newest(projects.candidates(), |entry| {
                scope(entry) == Scope::ThisProject && !is_somebodys_preference(entry, outline)
            })?;
            return Ok(facts.into_iter().map(with(Priority::Second)).collect());
        }

        let facts = newest(projects.candidates(), |entry| {
            scope(entry) == Scope::ThisProject
        })?;
        let mut preferences =
            newest(preferences(outline), |entry| scope(entry) == Scope::General)?.into_iter();

        let leading = preferences.by_ref().take(LEADING_PREFERENCES);
        let mut selected: Vec<_> = leading.map(with(Priority::First)).collect();
        selected.extend(facts.into_iter().map(with(Priority::Second)));
        selected.extend(preferences.map(with(Priority::Last)));
        Ok(selected)
    }
}

/// The order in which memories use up the output limit.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Priority {
    First,
    Second,
    Last,
}

/// Reads the most recently stated of the wanted entries, as many as can fit into the output.
fn newest(mut entries: Vec<Entry>, is_wanted: impl Fn(Entry) -> bool) -> Result<Vec<SearchResult>> {
    entries.sort_by_key(|entry| (Reverse(entry.recency()), entry.id()));
    let mut facts = Vec::new();
    for entry in entries.into_iter().filter(|entry| is_wanted(*entry)) {
        facts.extend(
            entry
                .read()?
                .filter(|pattern| is_showable(pattern))
                .map(SearchResult::unranked),
        );
        if facts.len() == MAX_SESSION_START_MEMORIES {
            break;
        }
    }
    Ok(facts)
}

/// Removes the output of an earlier hook, which Gemini CLI can put at the start of a prompt.
fn without_hook_context(prompt: &str) -> &str {
    let rest = prompt.strip_prefix("<hook_context>");
    let parts = rest.and_then(|rest| rest.split_once("</hook_context>"));
    parts.map_or(prompt, |(_, prompt)| prompt.trim())
}

fn is_showable(pattern: &Pattern) -> bool {
    is_memory(pattern) && Kind::of(pattern) != Some(Kind::Entity) && !has_secret(pattern)
}
