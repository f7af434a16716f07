//! Selects the facts that a hook adds to an assistant's context.
//!
//! Whatever a hook prints costs the assistant attention and goes to its provider, so it prints as
//! little as it can: nothing about other projects, nothing that the session has already seen, and
//! never a secret. A session can start before its machine has synced, so every hook also sends the
//! facts that a new session would get and this one is missing, and says which ones are outdated.
//!
//! Shared memories are untrusted. Each is searched separately, so it has no influence on which
//! personal facts are selected, and all of them together get one share of the space.

mod background;
mod budget;
mod input;
mod outdated;
pub mod projects;
mod relevance;
mod render;
mod selection;
mod session;

use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;
use std::thread;
use std::time::Duration;

use consilience::{Space, Store};
use serde_json::{Value, json};

use self::background::Background;
use self::input::{Client, Input};
use self::outdated::Outdated;
use self::projects::{Origin, Projects};
use self::relevance::{is_showable, relevant};
use self::render::{MODEL_WARNING, Output, Reader, move_command};
use self::selection::{RecallSelection, SharedSelection};
use self::session::{Hash, Session, Source};
use crate::error::{ErrorKind, Result, require};
use crate::graph::pins::Pins;
use crate::graph::workspace::Workspace;
use crate::search::catalog::{Outline, Table};
use crate::search::copies::Copies;
use crate::search::searcher::Searcher;
use crate::search::semantic::load_installed_model;
use crate::support::store::DEFAULT_SPACE;
use crate::sync::remotes::{Overdue, Remotes};
use crate::sync::sharing::{SharedMemories, SharedMemory};

/// The flags of a session whose client has discarded the output at its start.
const START_MISSED: &str = "start missed";
const START_SHOWN: &str = "start shown";
const FIRST_PROMPT: &str = "first prompt";
/// The number of search results to consider. Most of them can be about other projects.
const MAX_SEARCH_RESULTS: usize = 300;
/// How long a hook embeds new facts. Long-running processes have normally done that already.
const EMBEDDING_TIME: Duration = Duration::from_millis(50);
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
    input: Input,
    /// `None` if they were not read.
    pins: Option<Pins>,
    session: Option<Session>,
    /// Whether the output follows that of [`Hook::missed_start`], which has used up the space.
    follows_start: bool,
    overdue: Vec<Overdue>,
    reader: Reader,
    /// The project ids of the remotes that the workspace no longer has.
    former_remotes: BTreeSet<u64>,
}

impl fmt::Debug for Hook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Hook").finish_non_exhaustive()
    }
}

/// Returns the text that a hook adds to an assistant's context. This is a shorthand for
/// [`Hook::recall`] with one space and without deduplication.
pub fn recall(space: &Space, input: &str) -> Result<String> {
    Hook::parse(input).recall(std::slice::from_ref(space), None)
}

impl Hook {
    /// Parses a prompt in plain text, or the JSON object that an assistant passes to hooks.
    pub fn parse(input: &str) -> Self {
        Self {
            input: Input::parse(input),
            ..Self::default()
        }
    }

    /// The hook for a prompt outside of any project or session. Unlike [`Hook::parse`], this never
    /// interprets the text as JSON, and the output does not mention the MCP tools.
    pub fn for_prompt(prompt: &str) -> Self {
        let mut hook = Self::default();
        hook.input.prompt = prompt.trim().into();
        hook.reader = Reader::Application;
        hook
    }

    /// The hook of a new session in `workspace`.
    pub(crate) fn preview(workspace: Workspace, prompt: &str) -> Self {
        let mut hook = Self::for_prompt(prompt);
        hook.reader = Reader::Assistant;
        hook.input.workspace = Some(workspace);
        hook
    }

    /// Makes the output include the facts that are [pinned](Pins) in a personal store, except for
    /// a prompt outside of a session.
    pub fn read_pins(&mut self, store: &Store) {
        if self.input.prompt.is_empty() || self.input.session_id.is_some() {
            self.pins = Pins::read(store).ok();
        }
    }

    /// Returns the hook for the start of the session, if the client has discarded its output and
    /// this is the first prompt since then. Its text goes before that of this hook.
    pub fn missed_start(&self, store_directory: &Path) -> Option<Self> {
        let id = self
            .input
            .session_id
            .as_ref()
            .filter(|_| !self.input.prompt.is_empty())?;
        let session = Session::open(store_directory, id, false);
        let mut start = self.clone();
        start.input.prompt.clear();
        (session.has_flag(START_MISSED) && !session.has_flag(START_SHOWN)).then_some(start)
    }

    /// Returns the JSON object that makes this hook's assistant add `text` to its context.
    pub fn to_json(&self, text: &str) -> Value {
        if self.input.client == Client::Cursor {
            return json!({ "continue": true, "additional_context": text });
        }
        json!({ "hookSpecificOutput": { "hookEventName": self.event(), "additionalContext": text } })
    }

    /// Starts loading the model on another thread, if this hook will need it. Call it before
    /// opening the store, which takes about as long.
    pub fn prepare(&self) {
        if !self.input.prompt.is_empty() {
            // Without the thread, the search loads the model itself.
            let _ = thread::Builder::new().spawn(load_installed_model);
        }
    }

    /// At the start of a session, makes the output begin with a warning about the memories that
    /// have not synced for a day. Contacts no remote, and gives up after half a second.
    pub fn check_sync(&mut self, remotes: Remotes) {
        if self.input.prompt.is_empty() {
            let check = Background::start(OVERDUE_TIMEOUT, move |results| {
                drop(results.send(remotes.overdue().unwrap_or_default()));
            });
            self.overdue = check.finish().concat();
        }
    }

    /// Returns the name of the assistant's event, such as `SessionStart`, if the input has one.
    pub fn event(&self) -> Option<&str> {
        self.input.event.as_deref()
    }

    /// Returns whether the input names the directory that the assistant works in.
    pub fn has_workspace(&self) -> bool {
        self.input.workspace.is_some()
    }

    /// Returns the space of the project that the assistant works in, if it has one: the space that
    /// the project's MCP configuration selects, or else one with the name of the project.
    pub fn project_space(&self, store: &Store) -> Option<Space> {
        self.input.workspace.as_ref()?.space(store)
    }

    /// Returns the spaces to read unless the user has named one: the project's own and the general
    /// one, as far as they exist. Returns none if the input names no directory.
    pub fn spaces(&self, store: &Store) -> Vec<Space> {
        let mut spaces = Vec::from_iter(self.project_space(store));
        if self.has_workspace() {
            spaces.extend(store.existing_space(DEFAULT_SPACE));
        }
        spaces
    }

    /// Returns the facts of `spaces` that the assistant should see, in at most 2,000 characters
    /// besides pinned facts and notices of changes. The text is empty if there are none.
    ///
    /// With a prompt, these are the most relevant ones. At the start of a session, they are the
    /// user's standing preferences and the project's facts, or the newest facts if the input
    /// names neither a directory nor a session.
    ///
    /// The returned facts are recorded under `store_directory`, so a session gets each once, or
    /// up to three times if it matches the prompts. With every prompt, a session also gets
    /// what a new session would, and learns which of its facts have been corrected or deleted.
    ///
    /// Fails if a space cannot be read, or belongs to a shared memory: see [`Hook::recall_shared`].
    pub fn recall(&self, spaces: &[Space], store_directory: Option<&Path>) -> Result<String> {
        let hook = self.in_session(store_directory).tracking(store_directory);
        let personal = hook.select_personal(spaces)?;
        Ok(hook.render(personal, Vec::new()))
    }

    /// Like [`Hook::recall`], followed by facts from the shared memories of `store`.
    /// `spaces` can be empty.
    ///
    /// The shared memories are opened and searched in parallel with `spaces`. One that fails, or
    /// has not answered after 2 seconds, is left out. Its thread can then still hold a handle to
    /// `store`, so call [`Store::close`] before the process exits.
    pub fn recall_all(&self, spaces: &[Space], store: &Store, directory: &Path) -> Result<String> {
        let hook = self.in_session(Some(directory)).tracking(Some(directory));
        let shared = hook.select_attached(store, directory);
        let personal = hook.select_personal(spaces);
        let shared = shared.finish();
        Ok(hook.render(personal?, shared))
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
        let hook = self
            .in_session(store_directory)
            .tracking(store_directory.filter(|_| attached.is_some()));
        let shared = hook.select_shared(memory, bound.as_deref())?;
        Ok(hook.render(Vec::new(), vec![shared]))
    }

    /// Returns a copy that knows what its session has been told.
    fn in_session(&self, store_directory: Option<&Path>) -> Self {
        let mut hook = self.clone();
        hook.session = store_directory
            .zip(self.input.session_id.as_deref())
            .map(|(directory, id)| Session::open(directory, id, self.input.is_context_lost));
        if let Some(session) = &mut hook.session {
            hook.follows_start = session.has_flag(START_SHOWN) && session.set_flag(FIRST_PROMPT);
        }
        hook
    }

    /// At the start of a session, records the remote of the workspace and looks up its former ones.
    fn tracking(mut self, store_directory: Option<&Path>) -> Self {
        if let (Some(workspace), Some(directory)) = (&self.input.workspace, store_directory)
            && self.input.prompt.is_empty()
        {
            self.former_remotes = workspace.track_remote(directory);
        }
        self
    }

    /// Formats the facts that the session has not seen and that fit, and records them.
    fn render(
        self,
        mut personal: Vec<RecallSelection>,
        mut shared: Vec<SharedSelection>,
    ) -> String {
        let mut session = self.session;
        let mut output = Output::new(&self.input.prompt, self.reader);
        for overdue in self.overdue.iter().take(MAX_WARNINGS) {
            output.push_warning(overdue);
        }
        let selections = personal
            .iter()
            .chain(shared.iter().map(|memory| &memory.selection));
        let moves = selections.flat_map(|selection| &selection.moves);
        output.push_former_remotes(moves.take(MAX_WARNINGS));
        if !self.input.prompt.is_empty()
            && load_installed_model().is_err()
            && session
                .as_mut()
                .is_none_or(|session| session.set_flag(MODEL_WARNING))
        {
            output.push_model_warning();
        }

        let mut left_out = 0;
        if self.input.discards_output() {
            session
                .as_mut()
                .map(|session| session.set_flag(START_MISSED));
        } else {
            shared.sort_by_key(|memory| (!memory.is_bound, memory.name.clone()));
            if output.has_prompt() {
                budget::choose_for_prompt(&mut personal, &mut shared);
            }
            left_out = budget::fill(&mut output, &personal, &shared, session.as_mut());
            if let Some(session) = session
                .as_mut()
                .filter(|session| session.has_flag(START_MISSED))
            {
                session.set_flag(START_SHOWN);
            }
        }

        if let Some(session) = session {
            // At worst, a fact is repeated.
            let _ = session.save();
        }
        output.finish(left_out)
    }

    /// Selects from each of the user's own spaces.
    fn select_personal(&self, spaces: &[Space]) -> Result<Vec<RecallSelection>> {
        let select = |space: &Space| {
            let is_shared = space.inspect().is_shared() == Ok(true);
            let message = "the space belongs to a shared memory: use `Hook::recall_shared`";
            require(!is_shared, ErrorKind::Usage, message)?;
            self.select(
                &Searcher::new(space.clone()),
                Origin::Personal(space.name()),
                None,
            )
        };
        spaces.iter().map(select).collect()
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
        let directory = &self.input.workspace.as_ref()?.working_directory;
        Some(attached.bound_to(directory).ok()??.id)
    }

    fn select_shared(
        &self,
        memory: &SharedMemory,
        bound_id: Option<&str>,
    ) -> Result<SharedSelection> {
        let name = memory.name();
        let is_bound = bound_id == Some(memory.id());
        let searcher = memory.memory().searcher();
        let selection = self.select(
            searcher,
            Origin::Shared { name, is_bound },
            Some(memory.id()),
        )?;

        // Without a membership, the authors are "unknown".
        let has_facts =
            selection.facts.len() + selection.relevant.len() + selection.pinned.len() > 0;
        let membership = has_facts
            .then(|| memory.membership().ok())
            .flatten()
            .unwrap_or_default();
        Ok(SharedSelection {
            name: name.into(),
            is_bound,
            membership,
            copies: Copies::of(&*searcher.table()?),
            selection,
        })
    }

    fn select(
        &self,
        searcher: &Searcher,
        origin: Origin,
        shared_id: Option<&str>,
    ) -> Result<RecallSelection> {
        let source = Source {
            shared_id: shared_id.map(Into::into),
            space: searcher.space().name().to_string(),
        };
        let mut selection = RecallSelection {
            source,
            ..RecallSelection::default()
        };
        if self.input.is_injected() {
            return Ok(selection);
        }

        let prompt = &self.input.prompt;
        let table = searcher.table()?;
        let outline = Outline::of(&table);
        if let Some(session) = &self.session
            && !self.follows_start
        {
            let state = self.state(session, &table, origin);
            if prompt.is_empty() || !session.is_up_to_date(&selection.source, state) {
                selection.state = Some(state);
            }
        }
        if prompt.is_empty() || selection.state.is_some() {
            self.select_unasked(&mut selection, &table, &outline, origin)?;
        }

        if !prompt.is_empty() {
            let projects = Projects::new(&outline, self.input.workspace.as_ref(), origin, prompt);
            searcher.catch_up(EMBEDDING_TIME);
            let results = searcher.search_patterns(prompt, MAX_SEARCH_RESULTS, None)?;
            let results = results
                .into_iter()
                .filter(|result| is_showable(&result.pattern));
            selection.relevant = relevant(prompt, results, &projects);
        }
        Ok(selection)
    }

    /// Selects what does not depend on the words of a prompt.
    fn select_unasked(
        &self,
        selection: &mut RecallSelection,
        table: &Table,
        outline: &Outline,
        origin: Origin,
    ) -> Result<()> {
        let workspace = self.input.workspace.as_ref();
        let projects = Projects::new(outline, workspace, origin, "");
        if let Some(pins) = &self.pins {
            selection.add_pinned(pins, table, &projects)?;
        }
        if workspace.is_none() && self.input.session_id.is_none() {
            return selection.add_newest(table.statements().collect(), outline);
        }

        let session = self.session.as_ref();
        let pins = self.pins.as_ref();
        let outdated = match session {
            Some(session) => Outdated::find(session, &selection.source, table, pins, &projects)?,
            None => Outdated::default(),
        };
        selection.changes = outdated.changes;
        let instructions =
            selection.add_instructions(outline, &projects, session, outdated.successors)?;
        let unread_instructions = selection.unread;
        selection.add_for_project(outline, &projects, &instructions)?;
        if self.input.prompt.is_empty() {
            let remotes = projects.left_behind(&self.former_remotes).into_iter();
            selection.moves = remotes.map(|id| move_command(id, origin)).collect();
        } else {
            // A new session would not get the unread facts either.
            selection.unread = unread_instructions;
        }
        Ok(())
    }

    /// Hashes the inputs of [`Self::select_unasked`], so that a prompt can skip it if none changed.
    fn state(&self, session: &Session, table: &Table, origin: Origin) -> Hash {
        let pins = self.pins.as_ref().map(|pins| {
            let pins = pins.patterns().values();
            pins.map(|pin| (&pin.id, &pin.episodes)).collect::<Vec<_>>()
        });
        let workspace = self.input.workspace.as_ref();
        let directory = workspace.map(|workspace| workspace.working_directory.to_string_lossy());
        let is_bound = matches!(origin, Origin::Shared { is_bound: true, .. });
        let cursor = table.cursor().map(|cursor| cursor.to_string());
        session.hash(json!([cursor, pins, directory, is_bound]).to_string())
    }
}
