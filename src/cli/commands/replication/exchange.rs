//! `consilience exchange` and `--exchange`: sync with a folder without saving it as a remote.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use consilience::exchange::{Exchanged, adopt_key, is_other_key};
use consilience::platform::with_owner;
use consilience::{Store, Ticket};
use consilience_memory::remotes::{BackgroundSync, Remotes, UnsavedFolder};
use consilience_memory::sharing::{PERSONAL, SharedMemories};
use consilience_memory::support::text::{bytes, quoted};
use serde_json::json;

use crate::failure::{Code, Context, Failure, Result, ensure};
use crate::node::remotes;
use crate::node::scope::{Scope, named_space};
use crate::options::Cli;
use crate::stores::source::open_or_create;
use crate::ui::output::Stdout;
use crate::ui::terminal::say;

#[derive(clap::Args)]
pub struct Exchange {
    /// The shared folder. It must exist and may contain other files
    folder: PathBuf,
    /// A file with the cluster key of another machine of your own that already uses the folder.
    /// With colleagues, use --memory instead. The store keeps the key if it has never been
    /// connected [default: cluster.key in the store]
    #[arg(long = "cluster-key", value_name = "FILE")]
    key: Option<PathBuf>,
    /// Do not ask for confirmation before uploading this store's patterns with a new --cluster-key
    #[arg(long)]
    yes: bool,
}

pub fn exchange(options: &Exchange, cli: &Cli) -> Result<()> {
    // Check the directory first, so that a wrong path does not create a store.
    fs::read_dir(&options.folder)
        .map_err(|error| with_owner(error, &options.folder))
        .context(options.folder.display())?;
    let store = open_or_create(cli)?;
    if let Some(key) = &options.key {
        if is_other_key(cli.store()?, key) {
            let policy = store.cluster().space_policy()?;
            // A store that keeps the key sends its other spaces with the next exchange.
            let policy = if store.cluster().membership().has_used_network() {
                policy.exchanging(cli.space.clone())
            } else {
                policy.requesting(named_space(cli))
            };
            let ticket = Ticket::from_key_file(key)?;
            Scope::new(&store, &policy)?.confirm_upload(&ticket, options.yes)?;
        }
        adopt_key(cli.store()?, key)?;
        if is_other_key(cli.store()?, key) {
            let file = key.to_string_lossy();
            let join = cli.hint(&format!("join --replace {}", quoted(&file)));
            say!(
                "warning: the store keeps its own key, because it has used the network before. \
                 Pass --cluster-key each time, or run `{join}`"
            );
        }
    }

    let folder = folder(&options.folder, options.key.clone(), cli);
    if folder.space.is_none() {
        Scope::of_peers(&store)?.report_withheld();
    }
    let remotes = remotes::covered(&store, cli.store()?, cli).through(folder);
    let mut reports = Vec::new();
    let listed = remotes.sync_each(None, |report| reports.push(report));

    let mut own = Ok(());
    let mut problems = Vec::from_iter(listed.err().map(|error| error.to_string()));
    for report in reports {
        let shared = (!report.link.is_own()).then(|| report.link.memory());
        match (report.result, shared) {
            // For a shared memory, an outdated key is only a warning.
            (Ok(outcome), _) if outcome.has_outdated_key && report.link.memory_id() == PERSONAL => {
                own = Err(Failure::new(Code::Invalid, outcome.problems.join("\n")));
            }
            (Ok(outcome), _) => print_exchange(&outcome, shared, cli)?,
            (Err(error), Some(name)) => problems.push(format!("shared memory \"{name}\": {error}")),
            (Err(error), None) => own = Err(error.into()),
        }
    }
    own?;
    ensure(problems.is_empty(), problems.join("\n"))
}

/// Describes the folder at `path`, limited by `--space`.
pub fn folder(path: &Path, cluster_key: Option<PathBuf>, cli: &Cli) -> UnsavedFolder {
    let mut folder = UnsavedFolder::new(path);
    folder.cluster_key = cluster_key;
    folder.space.clone_from(&cli.space);
    folder
}

/// Syncs with the folder of `--exchange`, if one is given, until the result is dropped.
pub fn start(
    folder: Option<UnsavedFolder>,
    store: &Store,
    memories: Option<Arc<SharedMemories>>,
    cli: &Cli,
) -> Result<Option<BackgroundSync>> {
    let Some(folder) = folder else {
        return Ok(None);
    };
    let remotes = Remotes::of_store(store, cli.store()?, memories).through(folder);
    Ok(Some(BackgroundSync::start(remotes, |problem| {
        say!("{problem}");
    })?))
}

/// Prints the outcome for the selected store, or for the shared memory with this name.
fn print_exchange(report: &Exchanged, memory: Option<&str>, cli: &Cli) -> Result<()> {
    let mut row = json!({
        "received_changes": report.received,
        "written_changes": report.written,
        "files": report.files,
        "bytes": report.bytes,
        "size": bytes(report.bytes),
        "problems": report.problems,
    });
    let fields = "received_changes=changes_received written_changes=changes_written files=files_in_the_folder size";
    let mut fields = fields.to_owned();
    if let Some(name) = memory {
        row["memory"] = name.into();
        fields.insert_str(0, "memory=shared_memory ");
        if !cli.json {
            writeln!(Stdout)?;
        }
    }
    cli.block(&fields, &row)?;
    for problem in &report.problems {
        say!("{problem}");
    }
    Ok(())
}
