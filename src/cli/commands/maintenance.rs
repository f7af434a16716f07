//! Commands that operate on whole spaces and stores (`dump`, `root`, `verify`, `repair` and
//! `compact`).

pub mod load;
mod losses;
mod overwrite;

use std::collections::BTreeMap;
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use consilience::platform::Visibility;
use consilience::{Damage, ErrorKind, Maintenance, Space, Store};
use consilience_memory::backup;
use consilience_memory::semantic::preserving_embeddings;
use consilience_memory::sharing::{self, Listed, SharedMemories};
use consilience_memory::support::files::replace_with;
use consilience_memory::support::text::{bytes, quoted};
use consilience_memory::support::time::date;
use consilience_memory::{Following, ImportLedger, remotes, web};
use itertools::Itertools;
use serde_json::{Value, json};

use crate::failure::{Code, Context, Result, ensure};
use crate::options::Cli;
use crate::stores::selected::command;
use crate::stores::shared::covered;
use crate::stores::source::{Source, open, report_other_spaces, space};
use crate::ui::output::{Stdout, progress};
use crate::ui::signals::explain_interruption;
use crate::ui::terminal::say;

pub fn dump(source: &Source, file: Option<&Path>, all: bool, cli: &Cli) -> Result<()> {
    let store = source.open(cli)?;
    let space = if all && cli.space.is_none() {
        None
    } else {
        let space = space(cli, &store).map_err(|mut failure| {
            if failure.code == Code::Usage {
                failure.message.push_str(" or --all");
            }
            failure
        })?;
        report_other_spaces(&space, "To include them, add --all", cli)?;
        Some(space)
    };
    match &space {
        None => name_shared_memories(&store, "dump", "dump --all", cli),
        Some(space) if !all && space.replication().versions()?.has_engine_writes() => say!(
            "this dump lacks the removals, the deleted episodes and the threshold of the space, so \
             an engine could report what was removed. To include them, add `--all --space {}`",
            quoted(space.name())
        ),
        Some(_) => {}
    }
    let dump = |output: &mut dyn Write| -> Result<()> {
        let mut output = BufWriter::new(output);
        let warnings = match &space {
            None => backup::write(&store, &mut output)?,
            Some(space) if all => backup::write_space(space, &mut output)?,
            Some(space) => space.dump(&mut output).map(|()| Vec::new())?,
        };
        for warning in warnings {
            say!("warning: {warning}");
        }
        Ok(output.flush()?)
    };

    let Some(path) = file.filter(|path| *path != Path::new("-")) else {
        return dump(&mut Stdout);
    };
    let written = replace_with(path, Visibility::Private, |file, unfinished| {
        if unfinished.is_some() {
            explain_interruption(format!("{} was not modified", path.display()), unfinished);
        }
        let _progress = progress("writing the dump", None);
        dump(file)
    });
    written.context(format!("cannot write {}", path.display()))
}

/// Names the shared memories that a backup of `store` leaves out. `kind` is the word for the
/// backup, and `arguments` are those of the command that writes one.
pub fn name_shared_memories(store: &Store, kind: &str, arguments: &str, cli: &Cli) {
    match left_out_memories(store, arguments, cli) {
        Ok(memories) => {
            for (name, command) in memories {
                say!(
                    "the {kind} leaves out the shared memory \"{name}\". To {kind} it, run \
                     `{command}`"
                );
            }
        }
        Err(failure) => {
            say!("warning: cannot list the shared memories, which no {kind} includes: {failure}");
        }
    }
}

/// Returns the name of each shared memory of `store`, and the command with `arguments` for it.
fn left_out_memories(store: &Store, arguments: &str, cli: &Cli) -> Result<Vec<(String, String)>> {
    if cli.shared_memory().is_some() {
        return Ok(Vec::new());
    }
    let Some(directory) = store.status_without_roots()?.folder else {
        return Ok(Vec::new());
    };
    // The argument of `dump` can name another store than `--store`.
    let mut cli = cli.clone();
    let selected = cli.store.as_ref().and_then(|path| path.canonicalize().ok());
    if selected != directory.canonicalize().ok() {
        cli.store = Some(directory);
        cli.is_default_store = false;
    }

    let listed = SharedMemories::new(store, cli.store()?).list()?;
    let attached = listed.iter().filter(|memory| memory.is_attached);
    let entries = attached.map(|memory| {
        (
            memory.name.clone(),
            cli.hint_for_memory(&memory.name, arguments),
        )
    });
    Ok(entries.collect())
}

pub fn root(source: &Source, cli: &Cli) -> Result<()> {
    let space = space(cli, &source.open(cli)?)?;
    report_other_spaces(&space, "Use --space, or `status` for all roots", cli)?;
    let root = space.replication().root()?.to_string();
    cli.line(&json!({ "space": space.name(), "root": root }), &root)
}

fn with_progress<T>(what: &str, run: impl FnOnce() -> T) -> T {
    let _progress = progress(what, None);
    run()
}

pub fn verify(cli: &Cli) -> Result<()> {
    let store = open(cli)?;
    let damage = with_progress("verifying the store", || store.maintenance().verify())?;
    let files = damaged_files(&store, cli)?;
    let memories = verify_shared_memories(&store, cli)?;
    report(&store, &damage, &files, &memories, cli)?;
    let repair = command("repair", cli);
    if damage.records > 0 {
        say!("run `{repair}` to remove the damaged records");
    } else if damage.lost.iter().any(|(_, id)| id.is_some()) {
        say!(
            "if a pattern only lacks its text or embedding, write that again. Otherwise run \
             `{repair}`, and sync with a peer or load a backup"
        );
    }
    if damage.index_mismatches > 0 {
        let count = damage.index_mismatches;
        say!("the index differs from the log for {count} patterns: run `{repair}`");
    }
    ensure(
        damage.is_empty() && files.is_empty() && memories.is_empty(),
        "",
    )
}

/// Verifies the attached memories that the command covers. Reports those that fail, and returns
/// their names.
fn verify_shared_memories(store: &Store, cli: &Cli) -> Result<Vec<String>> {
    let Some(memories) = covered(store, cli)? else {
        return Ok(Vec::new());
    };
    // `damaged_files` decides whether the cause is damage. The list may belong to another user.
    let listed = memories.list().unwrap_or_else(|error| {
        say!("warning: the shared memories were not verified: {error}");
        Vec::new()
    });

    let mut failed = Vec::new();
    for memory in listed.into_iter().filter(|memory| memory.is_attached) {
        if let Err(failure) = verify_shared_memory(&memory, cli) {
            let name = memory.name;
            let [verify, repair] =
                ["verify", "repair"].map(|verb| cli.hint_for_memory(&name, verb));
            say!("shared memory \"{name}\": {failure}. Run `{verify}` for details, or `{repair}`");
            failed.push(name);
        }
    }
    Ok(failed)
}

fn verify_shared_memory(memory: &Listed, cli: &Cli) -> Result<()> {
    let Listed {
        name, directory, ..
    } = memory;
    let has_log = directory
        .join("log")
        .read_dir()
        .is_ok_and(|mut files| files.next().is_some());
    let store = match Store::options().shared().create(false).open(directory) {
        // A memory that another of the user's machines has attached gets its store on first use.
        Err(error) if error.kind() == ErrorKind::NoStore && !has_log => {
            let sync = cli.hint_for_memory(name, "sync");
            say!("warning: the shared memory \"{name}\" has no data on this machine: run `{sync}`");
            return Ok(());
        }
        store => store?,
    };
    sharing::yield_to_server(&store, directory)?;

    let damage = with_progress("verifying a shared memory", || store.maintenance().verify())?;
    let files = damaged_own_files(&store, directory)?;
    ensure(
        damage.is_empty() && files.is_empty(),
        "its store is damaged",
    )
}

pub fn repair(accept_loss: bool, yes: bool, cli: &Cli) -> Result<()> {
    let store = open(cli).or_else(|failure| {
        // Try to repair the FORMAT file. If that is not the cause, report the original error.
        let may_be_format = matches!(failure.code, Code::Negative | Code::NoStore);
        if !may_be_format {
            return Err(failure);
        }
        match Maintenance::repair_directory(cli.store()?) {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::Format => return Err(error.into()),
            Err(_) => return Err(failure),
        }
        let effect = "this node's earlier writes are now attributed to another node";
        say!("replaced the damaged FORMAT file: {effect}");
        open(cli)
    })?;

    let damage = with_progress("repairing the store", || store.maintenance().repair())?;
    let files = damaged_files(&store, cli)?;
    report(&store, &damage, &files, &[], cli)?;
    if !damage.lost.is_empty() {
        losses::settle(&store, &damage, accept_loss, yes, cli)?;
    }
    ensure(files.is_empty(), "")
}

/// Returns each damaged file next to the log, and what to do about it.
///
/// `repair` does not replace these files, because their defaults are not safe: a node would accept
/// any peer, or share paused spaces.
fn damaged_files(store: &Store, cli: &Cli) -> Result<BTreeMap<PathBuf, String>> {
    let directory = cli.store()?;
    // Reading the list of memories restores its file from the replicated copy, if there is one.
    let _ = SharedMemories::new(store, directory).list();

    let mut files = damaged_own_files(store, directory)?;
    // A shared memory also depends on the lists and the bindings in the personal store.
    let personal = cli.personal_store()?;
    let lists = sharing::damaged_files(personal)
        .into_iter()
        .chain(remotes::damaged_file(personal));
    files.extend(lists.map(|(path, error)| (path, error.to_string())));
    Ok(files)
}

/// The part of [`damaged_files`] that concerns only the store in `directory`.
fn damaged_own_files(store: &Store, directory: &Path) -> Result<BTreeMap<PathBuf, String>> {
    let of_network = store.cluster().damaged_files().into_iter();
    let of_memories = ImportLedger::open(store, directory)?
        .damaged_files()
        .into_iter()
        .chain(remotes::damaged_state_files(directory))
        .chain(Following::of(directory).damaged_file())
        .chain(web::damaged_token_file(directory));
    Ok(of_network
        .map(|(path, error)| (path, error.to_string()))
        .chain(of_memories.map(|(path, error)| (path, error.to_string())))
        .collect())
}

fn report(
    store: &Store,
    damage: &Damage,
    files: &BTreeMap<PathBuf, String>,
    memories: &[String],
    cli: &Cli,
) -> Result<()> {
    let described = store.maintenance().known_damage()?;
    for problem in files.values().chain(&described) {
        say!("{problem}");
    }

    let row = |(space, id)| json!({ "space": space, "pattern": id });
    let rows: Vec<Value> = damage.lost.iter().sorted().cloned().map(row).collect();
    if cli.json {
        let mut report = json!({ "damaged_records": damage.records, "lost": rows });
        if damage.index_mismatches > 0 {
            report["index_mismatches"] = damage.index_mismatches.into();
        }
        if !files.is_empty() {
            report["damaged_files"] = files.keys().map(|path| path.to_string_lossy()).collect();
        }
        if !memories.is_empty() {
            report["damaged_memories"] = memories.into();
        }
        return cli.line(&report, "");
    }
    say!(
        "damaged records: {}, lost patterns: {}",
        damage.records,
        rows.len()
    );
    cli.rows("space pattern=lost_pattern", rows)
}

pub fn compact(cli: &Cli) -> Result<()> {
    let store = open(cli)?;
    let before = store.status_without_roots()?.log_bytes;
    let names = store.spaces()?;
    let spaces: Vec<_> = names
        .iter()
        .flat_map(|name| store.existing_space(name))
        .collect();
    let expired: usize = spaces.iter().flat_map(count_expired).sum();
    if expired > 0 {
        let today = date(SystemTime::now()).unwrap_or_default();
        say!(
            "warning: by this machine's date, {today}, texts in the trash have expired \
             ({expired}). Compacting deletes them on all machines"
        );
    }

    with_progress("compacting the log", || {
        preserving_embeddings(&spaces, || store.maintenance().compact())
    })?;
    let after = store.status_without_roots()?.log_bytes;
    let text = format!("log: {} before, {} after", bytes(before), bytes(after));
    cli.line(
        &json!({ "bytes_before": before, "bytes_after": after }),
        text,
    )
}

/// Counts the deleted patterns whose text is still stored, but too old to be restored.
fn count_expired(space: &Space) -> Result<usize> {
    let Some(tombstones) = space.replication().tombstones()? else {
        return Ok(0);
    };
    let mut count = 0;
    for tombstone in tombstones.readable().iter().flatten() {
        let id = &tombstone.id;
        // The store's own records have ids that start with NUL.
        let has_text = tombstone.text.is_some() && !id.as_str().starts_with('\0');
        if has_text
            && matches!(
                (space.trash().get(id), space.find(id)),
                (Ok(None), Ok(None))
            )
        {
            count += 1;
        }
    }
    Ok(count)
}
