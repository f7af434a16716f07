//! The `mcp` command, which serves, imports or exports facts.
//!
//! The server starts before the store is open, so that a locked store does not delay the first
//! response. The main thread then opens the store, starts syncing and serves the optional web UI
//! until the client disconnects or a signal arrives.

use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;
use std::{process, thread};

use consilience::{ErrorKind, Store, lock};
use consilience_memory::home::{Home, RunOptions};
use consilience_memory::mcp::ClientMemories;
use consilience_memory::sharing::SharedMemories;
use consilience_memory::support::system::host_name;
use consilience_memory::support::text::{preview, quoted};
use consilience_memory::{Import, ImportLedger, Imported, Memory, Outcome, Retraction};
use itertools::Itertools;
use serde_json::json;

use crate::commands::maintenance::name_shared_memories;
use crate::commands::replication::exchange;
use crate::failure::{Code, Failure, Result, ensure};
use crate::node::{home, last_sync, mcp_http};
use crate::options::{Cli, Monitoring};
use crate::stores::client_memories::{binding_directory, client_memories};
use crate::stores::source::{named_space, open_or_create, space_of_assistant};
use crate::ui::input::open_decoded;
use crate::ui::signals::on_termination;
use crate::ui::terminal::{Streams, confirm, is_interactive, say};

/// The interval between attempts to open the store.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between attempts to start the web UI.
const WEB_UI_RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// After a signal, the process exits within this time, even if a shared folder or another process
/// is slow. Completed writes are already durable.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_millis(1500);
/// A dry run starts a new table after this many rows, because a table is laid out in memory.
const TABLE_ROWS_MAX: usize = 10_000;

#[derive(clap::Args)]
pub struct Mcp {
    /// Import facts from a memory server's file, or from a Markdown file or directory of notes,
    /// then exit. Importing again retracts the lines and files that are gone
    ///
    /// Relations, and facts that were read from a pipe, are never retracted. An import reads at
    /// most 64 MB, except from an uncompressed file of the official memory server.
    #[arg(long, value_name = "PATH", conflicts_with = "export")]
    import: Option<PathBuf>,
    /// Show what would be imported and retracted, without writing anything
    #[arg(long, requires = "import")]
    dry_run: bool,
    /// Do not ask for confirmation before importing into a shared memory
    #[arg(long, requires = "import")]
    yes: bool,
    /// Write the facts to this file, in the format of the official memory server, then exit.
    /// Names the shared memories and other spaces, which it leaves out
    #[arg(long, value_name = "FILE")]
    export: Option<PathBuf>,
    /// Also sync through this shared folder, for machines that are never online together (see
    /// `exchange`)
    #[arg(long, value_name = "FOLDER")]
    exchange: Option<PathBuf>,
    /// Wait for the end of stdin, upload unsent changes, and exit
    #[arg(long, hide = true)]
    last_sync: bool,
    #[command(flatten)]
    monitoring: Monitoring,
}

pub fn mcp(options: Mcp, program: &[OsString], cli: &Cli) -> Result<()> {
    if options.last_sync {
        return last_sync::run(cli);
    }
    let memory = Arc::new(LazyMemory {
        is_server: options.import.is_none(),
        cli: cli.clone(),
        opened: Mutex::default(),
    });
    if let Some(path) = &options.import {
        return confirm_and_import(path, &options, &memory, cli);
    }
    if let Some(path) = &options.export {
        let (home, memory) = memory.open()?;
        return export(home.store(), memory.primary(), path, cli);
    }
    serve(options, &memory, program, cli)
}

fn confirm_and_import(path: &Path, options: &Mcp, memory: &LazyMemory, cli: &Cli) -> Result<()> {
    let parsed = Import::read_with(path, open_decoded)?;
    if options.dry_run {
        return show_import(&parsed, cli);
    }
    let (home, memory) = memory.open()?;
    if memory.primary().space().inspect().is_shared()? {
        say!(
            "every member can read what you import from {}, and the names of its files. \
                 --dry-run lists the facts",
            path.display()
        );
        ensure(
            options.yes || confirm("Share this?")?,
            "nothing was imported",
        )?;
    }
    import_tracked(home.store(), memory.primary(), path, &parsed, cli)
}

/// Answers the client until it disconnects, or a signal arrives.
fn serve(options: Mcp, memory: &Arc<LazyMemory>, program: &[OsString], cli: &Cli) -> Result<()> {
    let (exit_sender, exit_receiver) = channel();
    let signal_sender = exit_sender.clone();
    let mut start_last_sync = last_sync::prepare(program, cli)?;
    let opened = Arc::<OnceLock<Store>>::default();
    let watched = opened.clone();
    on_termination(move || {
        // Another process that has the store open does the upload, with its own choice of spaces.
        let is_holder = watched.get().is_some_and(|store| !store.is_attached());
        let _child = is_holder.then(&mut start_last_sync);
        let _ = signal_sender.send(Ok(()));
        thread::sleep(SHUTDOWN_TIMEOUT);
        process::exit(0);
    })?;

    // Start serving now, so that the client gets its first response before the store is open.
    let shared = memory.clone();
    consilience_memory::mcp::start(
        move || shared.open().map(|(_, memory)| memory),
        move |result| drop(exit_sender.send(result.map_err(Failure::from))),
    )?;

    let Some(home) = memory.wait_until_open(&exit_receiver)? else {
        return Ok(());
    };
    opened.get_or_init(|| home.store().clone());
    run_services(options, &home, &exit_receiver, cli)
}

/// Runs the nodes, the shared folder and the web UI until the exit, and then closes the stores.
fn run_services(
    options: Mcp,
    home: &Home,
    exit_receiver: &Receiver<Result<()>>,
    cli: &Cli,
) -> Result<()> {
    let store = home.store();
    home.record_name();
    let mut services = RunOptions::default();
    services.prepares_search = true;
    home.run(services)?;
    let mut folder = options
        .exchange
        .map(|path| exchange::folder(&path, None, cli));
    if let Some(folder) = &mut folder {
        folder.needs_ownership = true;
        if store.is_attached() {
            say!("another process has the store open: shared folder sync starts when it exits");
        }
    }
    let exchange = exchange::start(folder, store, home.served_memories(), cli)?;
    if is_interactive(Streams::Stdin) {
        say!("waiting for an assistant: add this command to its configuration");
    }
    let result = serve_web_ui(
        &options.monitoring,
        store,
        home.served_memories().as_ref(),
        cli,
        exit_receiver,
    );

    // Dropping the background sync runs one final exchange.
    drop(exchange);
    // Close explicitly, because other threads still hold handles to the store.
    home.close();
    result
}

/// Opens the store on first use, because a client may call a tool before the main thread opens it.
struct LazyMemory {
    /// An import does not belong to the project of the working directory.
    is_server: bool,
    cli: Cli,
    opened: Mutex<Option<(Arc<Home>, Arc<ClientMemories>)>>,
}

impl LazyMemory {
    /// Retries while the store is locked. Returns `None` if the server exits first.
    fn wait_until_open(&self, exit_receiver: &Receiver<Result<()>>) -> Result<Option<Arc<Home>>> {
        let mut last_message = String::new();
        loop {
            match self.open() {
                Ok((home, _)) => return Ok(Some(home)),
                // Tool calls fail with the same message until the other process resumes or exits.
                Err(Failure {
                    code: Code::Locked,
                    message,
                }) if message != last_message => {
                    say!("{message}");
                    last_message = message;
                }
                Err(failure) if failure.code != Code::Locked => return Err(failure),
                Err(_) => {}
            }
            if let Ok(result) = exit_receiver.recv_timeout(POLL_INTERVAL) {
                return result.map(|()| None);
            }
        }
    }

    /// Returns the store and the memory, opening them if necessary.
    fn open(&self) -> Result<(Arc<Home>, Arc<ClientMemories>)> {
        let mut opened = lock(&self.opened);
        if let Some(opened) = &*opened {
            return Ok(opened.clone());
        }
        let store = open_or_create(&self.cli)?;
        let home = Arc::new(home::of(&store, &self.cli)?);
        let shared = home.served_memories();
        let directory = binding_directory(&self.cli);
        let memory = Arc::new(client_memories(&self.cli, &store, shared, directory)?);
        if self.is_server {
            memory
                .primary()
                .work_in(&std::env::current_dir().unwrap_or_default());
        }
        Ok(opened.insert((home, memory)).clone())
    }
}

/// Serves the web UI, if `--http` was given, until the client disconnects. While another assistant
/// holds the address, keeps retrying, so that the UI is available as long as any of them runs.
fn serve_web_ui(
    monitoring: &Monitoring,
    store: &Store,
    memories: Option<&Arc<SharedMemories>>,
    cli: &Cli,
    exit_receiver: &Receiver<Result<()>>,
) -> Result<()> {
    let store_path = cli.store()?;
    let start = || {
        monitoring.start(
            store,
            store_path,
            &host_name(),
            memories.cloned(),
            mcp_http::opener(store, memories.cloned(), cli),
        )
    };
    let mut started = start();
    if let Err(Failure { message, .. }) = &started {
        say!(
            "{message}. If another assistant is serving the web UI, this server takes over \
             when it exits"
        );
    }
    while started.is_err() {
        if let Ok(result) = exit_receiver.recv_timeout(WEB_UI_RETRY_INTERVAL) {
            return result;
        }
        started = start();
    }

    if let Ok(Some(server)) = &started {
        // Assistants copy stderr to logs, which other users may be able to read.
        if io::stderr().is_terminal() {
            say!("to view and edit facts: {}", server.memories_url());
        } else {
            say!(
                "to view and edit facts: {}memories?token=TOKEN",
                server.url()
            );
        }
        if let Some(instructions) = mcp_http::instructions(server) {
            say!("{instructions}");
        }
    }
    exit_receiver.recv().unwrap_or(Ok(()))
}

/// Writes `memory` to a file, and names everything else in the store.
fn export(store: &Store, memory: &Memory, path: &Path, cli: &Cli) -> Result<()> {
    memory.export(path)?;

    name_shared_memories(store, "export", "mcp --export FILE", cli);
    for space in store.status_without_roots()?.spaces {
        let name = space.name.as_str();
        if space.patterns > 0 && !space.name.is_local() && name != memory.space().name() {
            let command = cli.hint(&format!("--space {} mcp --export FILE", quoted(name)));
            say!("the export leaves out the space \"{name}\". To export it, run `{command}`");
        }
    }
    Ok(())
}

/// Adds parsed facts without retracting any, and prints how many are new. Returns whether the
/// whole input could be read.
pub fn import(memory: &Memory, path: &Path, parsed: Import, cli: &Cli) -> Result<bool> {
    let is_complete = parsed.is_complete();
    report_warnings(&parsed);
    report_import(&memory.import(path, parsed)?, cli)?;
    Ok(is_complete)
}

/// Adds parsed facts, and retracts those that their files no longer state.
fn import_tracked(
    store: &Store,
    memory: &Memory,
    path: &Path,
    parsed: &Import,
    cli: &Cli,
) -> Result<()> {
    report_warnings(parsed);
    let ledger = ImportLedger::open(store, cli.store()?)?;
    report_import(&memory.import_tracked(path, parsed, &ledger)?, cli)?;
    ensure(parsed.is_complete(), "")
}

fn report_warnings(parsed: &Import) {
    for warning in parsed.warnings() {
        say!("{warning}");
    }
}

fn report_import(imported: &Imported, cli: &Cli) -> Result<()> {
    for message in &imported.skipped {
        say!("{message}");
    }
    for retraction in &imported.retracted {
        say!("retracted {}", describe(retraction));
    }
    if imported.revised > 0 {
        say!("facts that changed with their lines: {}", imported.revised);
    }
    let is_removed = |retraction: &Retraction| retraction.outcome == Outcome::Removed;
    if imported.retracted.iter().any(is_removed) {
        say!("a retracted fact returns with its line, or with `removed WORDS --bring-back`");
    }

    let mut row = json!({
        "entities": imported.entities,
        "observations": imported.observations,
        "relations": imported.relations,
    });
    let mut fields = "entities=new_entities observations relations".to_owned();
    if !imported.retracted.is_empty() {
        row["retracted"] = json!(imported.retracted.len());
        fields.push_str(" retracted");
    }
    cli.rows(&fields, [row])
}

fn describe(retraction: &Retraction) -> String {
    let note = match retraction.outcome {
        Outcome::Kept => " (kept: it has another source or was edited)",
        Outcome::Moved => " (moved under the name of its project)",
        _ => "",
    };
    format!(
        "from {}{note}: {}",
        retraction.file.display(),
        retraction.memory
    )
}

/// Returns what an import would retract. Creates neither the store nor the space.
fn preview_retractions(parsed: &Import, cli: &Cli) -> Result<Vec<Retraction>> {
    let options = Store::options().shared().read_only().create(false);
    let store = match options.open(cli.store()?) {
        Err(error) if error.kind() == ErrorKind::NoStore => return Ok(Vec::new()),
        store => store?,
    };
    let space = match space_of_assistant(cli, &store) {
        // The space does not exist, and a read-only store cannot create it.
        Err(_) if store.spaces()?.is_empty() || is_missing_space(cli, &store)? => {
            return Ok(Vec::new());
        }
        space => space?,
    };

    let ledger = ImportLedger::open(&store, cli.store()?)?;
    Ok(Memory::new(space).preview_retractions(parsed, &ledger)?)
}

fn is_missing_space(cli: &Cli, store: &Store) -> Result<bool> {
    let spaces = store.spaces()?;
    let named = named_space(cli);
    Ok(named.is_some_and(|name| !spaces.iter().any(|space| space.as_str() == name)))
}

/// Prints the entities, facts and relations that an import would add, and what it would retract.
fn show_import(parsed: &Import, cli: &Cli) -> Result<()> {
    report_warnings(parsed);
    let row = |about: &str, text: &str| {
        let text = if cli.json { text.into() } else { preview(text) };
        json!({ "about": about, "text": text })
    };

    let entities = parsed.entities().iter().flat_map(|entity| {
        let name = &entity.name;
        let heading = if entity.kind.is_empty() {
            name.clone()
        } else {
            format!("{name} ({})", entity.kind)
        };
        let facts = entity.observations.iter().map(move |text| row(name, text));
        [row(name, &heading)].into_iter().chain(facts)
    });
    let relations = parsed.relations().iter();
    let relations = relations.map(|relation| row(&relation.from, &relation.to_string()));
    for rows in &entities.chain(relations).chunks(TABLE_ROWS_MAX) {
        cli.rows("about text=fact", rows)?;
    }

    match preview_retractions(parsed, cli) {
        Ok(retractions) => {
            for retraction in &retractions {
                say!("would retract {}", describe(retraction));
            }
        }
        Err(failure) => say!("cannot tell what would be retracted: {failure}"),
    }
    ensure(parsed.is_complete(), "")
}
