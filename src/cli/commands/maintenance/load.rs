//! The `load` command.

use std::collections::BTreeSet;
use std::io::{BufRead, Cursor};
use std::path::{Path, PathBuf};

use consilience::{FromCopy, LoadMode, Loaded, Store};
use consilience_memory::backup::Backup;
use consilience_memory::inspect::Writers;
use consilience_memory::sharing::SharedMemory;
use consilience_memory::support::files::display_name;
use consilience_memory::support::text::unknown_fields_warning;
use itertools::Itertools;
use serde_json::json;

use super::overwrite::Differences;
use crate::failure::{Context, Failure, Result, ensure};
use crate::options::Cli;
use crate::stores::source::open_or_create;
use crate::stores::{selected, upload};
use crate::ui::input;
use crate::ui::signals::explain_interruption;
use crate::ui::terminal::{Streams, confirm, confirm_if_interactive, say};

#[derive(clap::Args)]
#[allow(clippy::struct_excessive_bools)] // Each is a flag.
pub struct Load {
    /// Files to load, or - for stdin. A file is applied only if it is entirely readable
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Read the files as observations in JSON, CSV or TSV, even if they could be something else
    ///
    /// Without this option, a file is a dump if it starts with the header of one, or with
    /// --restore. `id` can replace `pattern`, and `source_episodes` can replace `episodes`.
    ///
    /// A file is in UTF-8, or in UTF-16 with a byte order mark. A table has a comma, a semicolon, a
    /// tab or | as its delimiter, and at most 256 MB and 1,048,576 rows. Its columns can have any
    /// order and letter case.
    /// Unknown columns, empty rows and a title above the header are skipped. Rows with the same
    /// pattern add up, and an empty cell sets nothing. A row that contradicts the previous ones is
    /// a further observation.
    ///
    /// A confidence or strength is written like 0.8, 0,8 or 80%, and metadata as a JSON object. A
    /// list is a JSON array, or has the form in which PostgreSQL, Python, numpy or DuckDB write it.
    /// A single id in braces is a list of PostgreSQL, unless its column has an upper-case GUID in
    /// braces or several ids in braces, and no cell that is clearly such a list. An id that may be
    /// misprinted, such as 412.0 or NULL, is an error: put such an episode into a JSON array,
    /// and load such a pattern from JSON. With tabs, \N is a missing value.
    ///
    /// In tables and JSON, a time is written like 2026-11-30T08:00:00Z, like 2026-11-30 for
    /// midnight in UTC, or as Unix time in 9, 10 or 13 digits. An ambiguous value, such as
    /// 01/02/2026, a time without a zone or an abbreviated list, is an error, and nothing of that
    /// file is loaded.
    #[arg(long)]
    as_observations: bool,
    /// Restore patterns, episodes and pins that were removed after the dump was written, on all
    /// nodes. Existing data is not replaced. Also recovers a lost store. To preview this, run
    /// `diff FILE STORE`
    ///
    /// What was erased or removed forever stays out. In a space that shares nothing with the dump,
    /// this is a plain load. Elsewhere, restored values are new events, so `diff` still lists their
    /// patterns afterwards. An engine's next report can change its restored confidence.
    #[arg(long, conflicts_with = "as_observations")]
    restore: bool,
    /// With --restore, also bring back the patterns and spaces that were erased or removed forever
    /// after the dump was written, on all nodes
    #[arg(long, requires = "restore")]
    include_erased: bool,
    /// With --restore, also give the patterns of one space their labels, texts, embeddings and
    /// metadata from the dump, on all nodes. Later edits are lost. Shows the changes, and asks
    ///
    /// New patterns, episodes and confidences stay, and so does a value where the dump has none.
    /// Conflicting texts return as a conflict, and other fields get the value that the dump shows.
    /// The new values count as manual writes of this node, so no engine replaces them.
    #[arg(long, requires = "restore")]
    overwrite: bool,
    /// Load a dump into a shared memory even if it appears to contain a new or erased secret
    #[arg(long, conflicts_with = "as_observations")]
    allow_secret: bool,
    /// Do not ask for confirmation before overwriting, or before loading into a shared memory or
    /// from another memory
    #[arg(long)]
    yes: bool,
}

impl Load {
    fn mode(&self) -> LoadMode {
        match (self.restore, self.include_erased) {
            (false, _) => LoadMode::Load,
            (true, false) => LoadMode::Restore,
            (true, true) => LoadMode::RestoreIncludingErased,
        }
    }
}

/// A file that is about to be stored.
enum Input<'a> {
    /// In JSON.
    Observations(Box<dyn BufRead>),
    Backup(Box<Backup<'a>>),
}

impl<'a> Input<'a> {
    fn open(store: &'a Store, path: &Path, options: &Load, cli: &Cli) -> Result<Self> {
        let name = display_name(path);
        let mut input = input::open(path)?;
        let mut is_observations = options.as_observations;
        if !is_observations && !options.restore && !options.allow_secret {
            (is_observations, input) = input::detect_observations(input).context(&name)?;
        }

        if is_observations {
            return Ok(Self::Observations(input::into_json(input).context(&name)?));
        }
        let backup = read_backup(store, input, &name, options.mode(), cli).context(&name)?;
        Ok(Self::Backup(Box::new(backup)))
    }

    fn store(self, store: &Store, name: &str, options: &Load, cli: &Cli) -> Result<Vec<Loaded>> {
        let (loaded, if_empty) = match self {
            Self::Observations(mut input) => (
                store.load_observations(&mut input, cli.space.as_deref())?,
                "the file is empty",
            ),
            Self::Backup(backup) => (
                load_backup(store, *backup, name, options, cli)?,
                "there is no space to load",
            ),
        };
        if loaded.is_empty() {
            say!("{name}: {if_empty}");
        }
        Ok(loaded)
    }
}

pub fn load(options: &Load, cli: &Cli) -> Result<()> {
    for path in &options.files {
        input::check(path)?;
    }

    let store = open_or_create(cli)?;
    let mut checked = match selected::as_shared(&store, cli)? {
        Some(memory) => review_upload(&store, &memory, options, cli)?.into_iter(),
        None => Vec::new().into_iter(),
    };
    let hint = "run the command again; loading a file twice is safe";
    explain_interruption(hint.into(), None);

    let mut rows = Vec::new();
    let mut removed = 0;
    let mut unknown = BTreeSet::new();
    let mut edited = BTreeSet::new();
    let result = options.files.iter().try_for_each(|path| {
        let name = display_name(path);
        let input = match checked.next() {
            Some(input) => input,
            None => Input::open(&store, path, options, cli)?,
        };
        for mut loaded in input.store(&store, &name, options, cli).context(&name)? {
            removed += loaded.removed;
            unknown.append(&mut loaded.unknown_fields);
            edited.append(&mut loaded.edited);
            rows.push(json!({
                "file": name,
                "space": loaded.space,
                "patterns": loaded.patterns,
                "changed": loaded.changed,
                "removed": loaded.removed,
            }));
        }
        Ok::<_, Failure>(())
    });

    // Files before a failed one have been stored, so report them before returning the error.
    cli.rows("file space patterns changed", rows)?;
    result?;

    if removed > 0 {
        let what = "patterns that were removed after the dump was written stay removed";
        say!("{what}: {removed}. Use `load --restore` to restore those that were not erased");
    }
    if let Some(warning) = unknown_fields_warning(&unknown) {
        say!("{warning}");
    }
    if let Some(first) = edited.first() {
        let why = "ignored manual edits in the dump, because only each pattern's events are read";
        let hint = "To change patterns, use `observe` or `load --as-observations`";
        say!(
            "{why} (edited patterns: {}, including \"{first}\"). {hint}",
            edited.len()
        );
    }
    Ok(())
}

/// Reads a dump. Of several spaces, it leaves out those that were dropped since.
fn read_backup<'a>(
    store: &'a Store,
    mut input: Box<dyn BufRead>,
    name: &str,
    mode: LoadMode,
    cli: &Cli,
) -> Result<Backup<'a>> {
    let mut backup = Backup::read(store, &mut input, cli.space.as_deref(), mode)?;
    // The progress bar of the input would overwrite a message.
    drop(input);

    // The load of a space that the user has chosen fails, and says why.
    if !backup.is_of_one_space() {
        for space in backup.dumps().dropped_spaces() {
            say!(
                "{name}: skipped the space \"{space}\", which was dropped from this node. Load it \
                 on a node that has it, with --space"
            );
            backup.skip_space(&space);
        }
    }
    Ok(backup)
}

fn load_backup(
    store: &Store,
    backup: Backup<'_>,
    name: &str,
    options: &Load,
    cli: &Cli,
) -> Result<Vec<Loaded>> {
    if let Some(warning) = backup.origin_warning() {
        say!("warning: {name}: {warning}. `--memory NAME` selects the memory to load into");
        let is_accepted =
            options.yes || confirm_if_interactive("Load it anyway?", Streams::StdinAndStderr)?;
        ensure(is_accepted, "the file was not loaded")?;
    }

    let mut differences = Differences::default();
    if options.overwrite {
        differences = Differences::review(backup.dumps(), &Writers::read(store)?, options.yes)?;
    } else if options.restore {
        differences = Differences::count(backup.dumps())?;
    }
    let mut report = backup.load()?;
    for notice in report.erasure_notices("`--restore --include-erased`") {
        say!("{name}: {notice}");
    }
    report.spaces.retain(|loaded| !loaded.is_erased_space);
    ensure(
        cli.space.is_none() || !report.spaces.is_empty(),
        "nothing was loaded",
    )?;
    if let Some(notice) = report.pause_notice() {
        let add = cli.hint("placement add SPACE");
        say!("{name}: {notice}. To replicate one, run `{add}`");
    }
    differences.finish(name)?;
    let mut hidden = 0;
    for copy in report.spaces.iter().filter_map(|loaded| loaded.copy) {
        match copy {
            FromCopy::Hidden(count) => hidden += count,
            FromCopy::Separated => say!(
                "{name}: a copy of this store is also in use, so this store has taken a new identity"
            ),
        }
    }
    if hidden > 0 {
        say!(
            "{name}: the dump is from a copy of this store, so the two count as one node. Patterns \
             that show only the newer of their confidences: {hidden}. To count both, run \
             `consilience separate` on the copy, and load a new dump of it"
        );
    }
    if report.added_pins > 0 {
        say!("{name}: restored pins: {}", report.added_pins);
    }
    if report.skipped_pins > 0 {
        let count = report.skipped_pins;
        let hint = "`load --restore` adds them, and anything else that was removed since";
        say!("{name}: pins that are only in the dump: {count}. {hint}");
    }
    for Loaded { space, .. } in report
        .spaces
        .iter()
        .filter(|each| each.has_skipped_tombstones)
    {
        say!(
            "warning: {name}: the trash and the other records of deletions were not loaded into \
             \"{space}\", because they come from an unrelated space. Engines and imports can add \
             deleted data again"
        );
    }
    Ok(report.spaces)
}

/// Reads the files, checks them for secrets, and asks the user to confirm their upload.
fn review_upload<'a>(
    store: &'a Store,
    memory: &SharedMemory,
    options: &Load,
    cli: &Cli,
) -> Result<Vec<Input<'a>>> {
    let mut checked = Vec::new();
    let mut bytes = 0;
    for path in &options.files {
        let name = display_name(path);
        // The load uses the copy that was checked, because a pipe cannot be read twice.
        checked.push(match Input::open(store, path, options, cli)? {
            Input::Observations(input) => {
                let content =
                    upload::read_observations(memory.space(), input, bytes).context(name)?;
                bytes += content.len() as u64;
                Input::Observations(Box::new(Cursor::new(content)))
            }
            Input::Backup(backup) => {
                if !options.allow_secret {
                    upload::check_dumps(memory.space(), backup.dumps()).context(name)?;
                }
                Input::Backup(backup)
            }
        });
    }

    let files = options
        .files
        .iter()
        .map(|path| display_name(path))
        .join(", ");
    let name = selected::name(memory, cli);
    say!("this uploads everything in {files} to all members of the shared memory \"{name}\"");
    if checked
        .iter()
        .any(|input| matches!(input, Input::Backup(_)))
    {
        list_uploaded_spaces(&checked)?;
        say!(
            "a dump includes history, such as who wrote what and when, and can include deleted text"
        );
        if memory.space().is_empty()? {
            say!("if you had pins in the former shared memory, pin its facts again");
        }
    }
    ensure(options.yes || confirm("Upload?")?, "nothing was loaded")?;
    Ok(checked)
}

fn list_uploaded_spaces(files: &[Input<'_>]) -> Result<()> {
    let mut spaces = BTreeSet::new();
    for file in files {
        let Input::Backup(backup) = file else {
            continue;
        };
        let paused = backup.dumps().spaces_to_pause()?;
        for (from, to, _) in backup.dumps().spaces() {
            if paused.contains(to) {
                say!("the space \"{to}\" will be paused, and stays on this machine");
            } else if !to.is_local() {
                spaces.insert(format!("\"{from}\""));
            } else if !to.is_internal() {
                say!("the local space \"{to}\" stays on this machine");
            }
        }
    }
    if !spaces.is_empty() {
        say!("spaces to upload: {}", spaces.iter().join(", "));
    }
    Ok(())
}
