//! `consilience setup`: adds the memory server to the assistants on this machine.
//!
//! The command validates its input and plans every edit in memory, shows a diff, asks for
//! confirmation, and only then writes. Configuration files are written last, so a failed import or
//! join leaves every assistant as it was. A file that cannot be changed does not stop the others.

use std::collections::BTreeSet;
use std::env;
use std::ffi::OsString;
use std::io::Write;
use std::path::{Path, PathBuf};

use consilience::{SpaceName, Ticket};
use consilience_memory::semantic::ModelDirectory;
use consilience_memory::setup::{Assistant, Plan, Planner, Target, Undo, server_entry};
use consilience_memory::sharing::check_member_name;
use consilience_memory::{Import, Memory};
use serde_json::json;

use super::{mcp, offers};
use crate::commands::replication::{join, remote};
use crate::failure::{Code, Context, Failure, Result, ensure, require};
use crate::node::remotes;
use crate::options::Cli;
use crate::stores::source::{open_or_create, space_of_assistant};
use crate::ui::input::open_decoded;
use crate::ui::output::{Stdout, printable};
use crate::ui::terminal::{Streams, confirm, confirm_if_interactive, is_interactive, say};

#[derive(clap::Args)]
#[allow(clippy::struct_excessive_bools)] // Each is a command-line flag.
pub struct Setup {
    /// Do not ask for confirmation. On its own, this adds no hooks, follows no notes and downloads
    /// no model
    #[arg(long)]
    yes: bool,
    /// Revert the changes made by `setup`, keeping later edits. Facts are not deleted: use
    /// `mcp --export` to move them to another server
    #[arg(long, conflicts_with_all = ["print", "hooks", "join"])]
    undo: bool,
    /// Only print the configuration entry, for an assistant that `setup` does not support
    #[arg(long, conflicts_with = "hooks")]
    print: bool,
    /// Also add hooks that recall facts automatically at the start of a session and with each
    /// prompt, in Claude Code, Codex, Cursor, Gemini CLI and VS Code
    #[arg(long)]
    hooks: bool,
    /// Also import the notes that Claude Code keeps, and their later changes, into your personal
    /// memory. --yes alone does not agree to that
    #[arg(long, conflicts_with_all = ["print", "undo"])]
    follow: bool,
    /// Also join a cluster or a shared memory, using a ticket from `invite` or `share`
    #[arg(long, value_name = "TICKET", conflicts_with = "print")]
    join: Option<String>,
    /// Your name in the shared memory, as its other members see it [default: your login name]
    #[arg(long = "as", value_name = "PERSON", requires = "join")]
    member: Option<String>,
    /// Also replace entries whose facts would be left behind: an official memory server that
    /// cannot be imported, or an entry for another store
    #[arg(long, conflicts_with_all = ["print", "undo"])]
    replace: bool,
}

pub fn setup(options: &Setup, program: &[OsString], cli: &Cli) -> Result<()> {
    if options.print {
        let mut command = cli.command(program)?;
        command.push("mcp".into());
        let entry = json!({ "mcpServers": { "memory": server_entry(&command) } });
        return Ok(writeln!(Stdout, "{entry:#}")?);
    }

    let home = env::home_dir().ok_or_else(|| Failure::new(Code::Usage, "HOME is not set"))?;
    let can_ask = !options.yes && !cli.json && is_interactive(Streams::StdinAndStderr);
    let mut assistants = if options.undo || offers::hooks(&home, options.hooks, can_ask)? {
        Assistant::all_with_hooks(&home)
    } else {
        Assistant::all_with_existing_hooks(&home)
    };
    if options.undo {
        return undo(&assistants, &target(program, options, cli)?, options, cli);
    }

    let ticket = options.join.clone().map(join::read_ticket).transpose()?;
    let joins_cluster = ticket
        .as_ref()
        .is_some_and(|ticket| ticket.shared_key().is_none());
    if let Some(name) = &options.member {
        let why =
            "the ticket is for a personal cluster, not a shared memory: ask for one from `share`";
        require(!joins_cluster, Code::Invalid, why)?;
        check_member_name(name)?;
    }
    if let Some(space) = &cli.space {
        SpaceName::new(space.as_str()).map_err(consilience::Error::from)?;
    }
    assistants.retain(Assistant::is_installed);
    if assistants.is_empty() && ticket.is_some() {
        say!("the ticket was not used: run `consilience join TICKET` to join without an assistant");
    }
    let message = "no supported assistant found on this machine: run `consilience setup --print` \
                   to get the entry for another assistant";
    ensure(!assistants.is_empty(), message)?;
    if let Some(ticket) = &ticket {
        remotes::confirm_ticket(ticket, options.yes, cli)?;
    }

    let mut planner = Planner::new(target(program, options, cli)?, open_decoded);
    let plans: Vec<_> = assistants
        .iter()
        .map(|assistant| planner.plan(assistant).map_err(Failure::from))
        .collect();
    print_warnings(&mut planner);
    show_plans(&assistants, &plans, cli)?;
    let imports: BTreeSet<&PathBuf> = plans.iter().flatten().flat_map(Plan::imports).collect();
    for file in &imports {
        say!(
            "will import the official memory server's facts from {}",
            file.display()
        );
    }
    if cli.space.is_none() && env::var_os("CONSILIENCE_SPACE").is_some_and(|name| !name.is_empty())
    {
        say!(
            "CONSILIENCE_SPACE applies to imports, but is not written to the entries: use --space"
        );
    }
    if joins_cluster && !imports.is_empty() {
        say!("joining uploads the imported facts to the other machines of the cluster");
    }
    let has_changes = plans.iter().flatten().any(Plan::has_changes);
    let upload = match &ticket {
        Some(ticket) => join::describe_upload(ticket, cli)?,
        None => None,
    };
    if let Some((upload, _)) = &upload {
        say!("{upload}");
    }
    // Like `join`, an upload without facts or keys needs confirmation only in a terminal.
    let is_terminal = is_interactive(Streams::StdinAndStderr);
    let must_confirm_upload = joins_cluster && !imports.is_empty()
        || matches!(upload, Some((_, needs_consent)) if needs_consent || is_terminal);
    let must_ask = !options.yes && (has_changes || must_confirm_upload);
    ensure(
        !must_ask || confirm("Apply these changes?")?,
        "nothing was changed",
    )?;

    if ticket.is_some() || plans.iter().any(Result::is_ok) {
        prepare_store(&imports, ticket, options, cli).context("no configuration was changed")?;
    }

    let (has_written, exit_code) = apply(&mut planner, &assistants, plans);
    offers::follow(options.follow, can_ask, cli)?;
    if has_written {
        suggest_next_steps(options, cli)?;
    }
    exit_code.map_or(Ok(()), |code| Err(Failure::new(code, "")))
}

/// Returns whether any file was written, and the exit code if one was skipped.
fn apply(
    planner: &mut Planner,
    assistants: &[Assistant],
    plans: Vec<Result<Plan>>,
) -> (bool, Option<Code>) {
    let mut exit_code = None;
    let mut has_written = false;
    for (assistant, plan) in assistants.iter().zip(plans) {
        let applied = plan.and_then(|plan| {
            planner.apply(assistant, &plan)?;
            Ok(plan.has_changes())
        });
        print_warnings(planner);
        match applied {
            Ok(has_changes) => has_written |= has_changes,
            Err(failure) => {
                say!("skipped {}: {}", assistant.file.display(), failure.message);
                exit_code = Some(failure.code);
            }
        }
    }
    (has_written, exit_code)
}

fn suggest_next_steps(options: &Setup, cli: &Cli) -> Result<()> {
    if !options.yes {
        super::model::propose(cli)?;
    }
    // The assistants are set up, whether or not this works.
    if let Err(failure) = remote::propose(!options.yes, cli) {
        say!("no remote was added: {failure}");
    }
    say!("restart your assistants. To revert these changes, run `consilience setup --undo`");
    Ok(())
}

fn target(program: &[OsString], options: &Setup, cli: &Cli) -> Result<Target> {
    let mut target = Target::new(program, cli.store()?, cli.space.as_deref())?;
    if options.replace {
        target.allow_replacing();
    }
    Ok(target)
}

fn print_warnings(planner: &mut Planner) {
    for warning in planner.take_warnings() {
        say!("{warning}");
    }
}

/// Prints a row for each assistant, followed by the diffs and messages.
fn show_plans(assistants: &[Assistant], plans: &[Result<Plan>], cli: &Cli) -> Result<()> {
    let rows = assistants.iter().zip(plans).map(|(assistant, plan)| {
        let (change, diff) = match plan {
            Ok(plan) => (plan.summary().to_owned(), plan.diff()),
            Err(failure) => (format!("cannot be changed: {}", failure.message), &[][..]),
        };
        let file = assistant.file.to_string_lossy();
        json!({ "assistant": assistant.name, "change": change, "file": file, "diff": diff })
    });
    cli.rows("assistant change file", rows)?;

    for (assistant, plan) in assistants.iter().zip(plans) {
        let Ok(plan) = plan else { continue };
        print_diff(&assistant.file, plan.diff(), cli)?;
        for message in plan.messages() {
            say!("{}: {message}", assistant.name);
        }
    }
    Ok(())
}

/// Prints the diff of a file. With `--json`, the diff is part of the file's row instead.
fn print_diff(file: &Path, lines: &[String], cli: &Cli) -> Result<()> {
    if cli.json || lines.is_empty() {
        return Ok(());
    }
    writeln!(Stdout, "\n{}", printable(&file.to_string_lossy()))?;
    for line in lines {
        writeln!(Stdout, "{}", printable(line))?;
    }
    // Messages and the confirmation prompt go to stderr, and must come after the diff.
    Ok(Stdout.flush()?)
}

/// Creates the store, imports the files of the official server, and joins the cluster.
fn prepare_store(
    imports: &BTreeSet<&PathBuf>,
    ticket: Option<Ticket>,
    options: &Setup,
    cli: &Cli,
) -> Result<()> {
    for file in imports {
        let memory = Memory::new(space_of_assistant(cli, &open_or_create(cli)?)?);
        // Read again: the official server may have written while the user was deciding.
        let parsed = Import::read_with(file, open_decoded)?;
        let is_complete = mcp::import(&memory, file, parsed, cli)?;
        let message = format!("{} was only partly imported", file.display());
        ensure(is_complete || options.replace, message)?;
    }
    if let Some(ticket) = ticket {
        join::join(&ticket, options.member.as_deref(), cli)?;
    }

    // This comes after joining, because the cluster may keep its facts in another space.
    let store = match open_or_create(cli) {
        // A locked store exists, and the memory server waits for it.
        Err(failure) if failure.code == Code::Locked => return Ok(()),
        store => store?,
    };
    if let Some(models) = ModelDirectory::for_user()
        && let Err(error) = models.record_in(cli.personal_store()?)
    {
        say!("warning: assistants may not find the model: {error}");
    }
    if let Err(failure) = space_of_assistant(cli, &store) {
        say!("the memory server may fail to start: {}", failure.message);
    }
    Ok(())
}

/// Runs `setup --undo`.
fn undo(assistants: &[Assistant], target: &Target, options: &Setup, cli: &Cli) -> Result<()> {
    let mut exit_code = None;
    let mut skip = |assistant: &Assistant, failure: Failure| {
        say!("skipped {}: {}", assistant.file.display(), failure.message);
        exit_code = Some(failure.code);
    };

    let mut steps = Vec::new();
    for assistant in assistants {
        match Undo::plan(assistant, target) {
            Ok(step) => steps.extend(step),
            Err(error) => skip(assistant, error.into()),
        }
    }

    let existing = steps.iter().filter(|step| step.assistant().file.exists());
    let rows = existing.map(|step| {
        let file = step.assistant().file.to_string_lossy();
        json!({ "assistant": step.assistant().name, "file": file, "diff": step.diff() })
    });
    cli.rows("assistant file", rows)?;
    for step in &steps {
        show_undo(step, cli)?;
    }
    let discards_edits = steps.iter().any(Undo::discards_edits);
    if discards_edits && !options.yes {
        let is_confirmed = confirm_if_interactive("Apply these changes?", Streams::Stdin)?;
        ensure(is_confirmed, "nothing was changed")?;
    }

    for step in &steps {
        if let Err(error) = step.apply(target) {
            skip(step.assistant(), error.into());
        }
    }
    if !offers::stop_following(cli)? && steps.is_empty() && exit_code.is_none() {
        say!("nothing to undo");
    }
    exit_code.map_or(Ok(()), |code| Err(Failure::new(code, "")))
}

fn show_undo(undo: &Undo, cli: &Cli) -> Result<()> {
    print_diff(&undo.assistant().file, undo.diff(), cli)?;
    let name = undo.assistant().name;
    if undo.discards_edits() {
        say!("{name}: also removes settings that you added, such as arguments, a store or a space");
    }
    for entry in undo.remaining_entries() {
        say!("{name}: \"{entry}\" still runs consilience, as you configured it");
    }
    Ok(())
}
