//! The `consilience` command line, as a library shared by the packages that install it.
//!
//! [`main`] parses the arguments, selects the store, dispatches to the command and maps failures to
//! exit codes. The crate uses the public API of `consilience` and some hidden items, and leaves
//! assistant memories to `consilience_memory`.
//!
//! | module | responsibility |
//! |---|---|
//! | `arguments` | the list of commands, their properties and their help |
//! | `commands` | the commands, by topic |
//! | `node`, `stores` | what commands share to run a node, and to open stores |
//! | `ui` | input, output and prompts |
//! | `options`, `failure`, `platform` | the global options; exit codes; operating systems |

mod arguments;
mod commands;
mod failure;
mod node;
mod options;
mod platform;
mod stores;
mod ui;

use consilience_memory::semantic::ModelDirectory;
use std::ffi::OsString;
use std::io::Write;
use std::path::{Path, PathBuf};

use clap::{ArgMatches, FromArgMatches};
use consilience_memory::support::files::create_files_for;
#[doc(hidden)] // for the Python package
pub use consilience_memory::support::files::replace_with;
#[doc(inline)]
pub use consilience_memory::support::system::{expand_home, host_name, memory_folder};
use tracing_subscriber::EnvFilter;

use arguments::{Arguments, Verb, ignored_options};
use commands::assistants::{copy, mcp, model, open, pin, recall, remember, setup};
use commands::patterns::{changes, conflicts, erase, history, projects, queries, threshold, words};
use commands::replication::{
    cluster, exchange, forget, join, placement, remote, serve, service, status, sync,
};
use commands::{demo, diff, maintenance, team};
use failure::{Code, Failure, Result};
use options::Cli;
use stores::shared;
use ui::output::Stdout;
use ui::terminal::{self, say};

/// Runs the command line with `arguments` and returns the exit code. Call it at most once per
/// process.
///
/// `program` is the command that starts this program in a new process: a path, followed by any
/// arguments that precede the program's own.
pub fn main(program: &[OsString], arguments: impl IntoIterator<Item = OsString>) -> u8 {
    let arguments = [OsString::from("consilience")].into_iter().chain(arguments);
    let matches = arguments::command().get_matches_from(arguments);
    let name = matches.subcommand_name().unwrap_or_default();
    let arguments = Arguments::from_arg_matches(&matches);
    let Arguments { mut cli, mut verb } = arguments.unwrap_or_else(|error| error.exit());
    cli.store = cli.store.map(expand_home);
    if let Verb::Sync(options) = &mut verb
        && let Some(store) = cli.store.clone().or_else(memory_folder)
    {
        options.recognize_remote(&store);
    }
    ignored_options::warn(&verb, &matches);

    if cli.store.is_none() {
        cli.is_default_store = true;
        cli.store =
            memory_folder().filter(|folder| verb.creates_default_store() || folder.exists());
        if let Some(folder) = cli.store.as_ref().filter(|_| verb.can_write()) {
            say!("using the store {}", folder.display());
        }
    }

    // `model` must not change a directory that only a store names.
    if let Some(store) = cli
        .store
        .as_ref()
        .filter(|_| !matches!(verb, Verb::Model(_)))
    {
        ModelDirectory::use_recorded(store);
    }

    log_to_stderr();
    if let Some(store) = &cli.store
        && !matches!(verb, Verb::Demo { .. })
    {
        create_files_for(store, &sync_paths(&matches));
    }
    // Short-lived commands exit too soon to need this, and the extra thread would slow them down.
    if !verb.is_short_lived() {
        platform::hand_over_when_suspended();
    }

    let result = match shared::select_memory(name, verb.memory_use(), &mut cli) {
        Ok(()) => run(verb, program, &cli),
        Err(failure) if verb.is_hook() => {
            say!("{failure}");
            Ok(())
        }
        Err(failure) => Err(failure),
    };
    match result.and_then(|()| Ok(Stdout.flush()?)) {
        Err(Failure { code, message }) if !Stdout::is_closed() => {
            if !message.is_empty() {
                say!("{message}");
            }
            if code == Code::Dropped {
                let add = cli.hint("placement add SPACE");
                say!("use a node that replicates the space, or run `{add}`");
            }
            code as u8
        }
        _ => 0,
    }
}

/// Returns the shared folder and the key file that the command names, which the library may write.
fn sync_paths(matches: &ArgMatches) -> Vec<&Path> {
    let Some((_, options)) = matches.subcommand() else {
        return Vec::new();
    };
    let path = |name| Some(options.try_get_one::<PathBuf>(name).ok()??.as_path());
    ["folder", "exchange", "cluster_key"]
        .into_iter()
        .filter_map(path)
        .collect()
}

/// Logs to stderr. Shows warnings and errors, except where `CONSILIENCE_LOG` sets another level.
pub fn log_to_stderr() {
    // A filter hides every target that it does not name, and takes any unknown word for a target.
    let directives = std::env::var("CONSILIENCE_LOG").unwrap_or_default();
    let filter =
        EnvFilter::try_new(format!("warn,{}", directives.trim())).unwrap_or_else(|error| {
            say!("warning: ignoring CONSILIENCE_LOG={directives}: {error}");
            "warn".into()
        });

    let subscriber = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(|| terminal::Log)
        .with_ansi(false)
        // Otherwise a failed write (closed pipe, full disk) would panic the logging thread.
        .log_internal_errors(false);
    // Has no effect if the process already has a subscriber.
    let _ = subscriber.try_init();
}

fn remove(options: &changes::Remove, cli: &Cli) -> Result<()> {
    match &options.name {
        Some(name) => words::remove_about(name, options, cli),
        None if options.erase => erase::erase(&options.into(), cli),
        None => changes::remove(options, cli),
    }
}

fn run(verb: Verb, program: &[OsString], cli: &Cli) -> Result<()> {
    match verb {
        Verb::Observe(options) => changes::observe(options, cli),
        Verb::Cite { pattern, episodes } => changes::cite(&pattern, &episodes, cli),
        Verb::Get {
            patterns,
            exact,
            belief,
        } => queries::get(&patterns, exact, belief, cli),
        Verb::Ls(options) => queries::list(&options, cli),
        Verb::Similar(options) => queries::similar(&options, cli),
        Verb::Search {
            words,
            count,
            filters,
        } => queries::search(&words, count, &filters, cli),
        Verb::Citing { episode } => queries::citing(&episode, cli),
        Verb::Beliefs {
            set_threshold: Some(cosine),
            ..
        } => threshold::set(cosine, cli),
        Verb::Beliefs {
            show_threshold: true,
            ..
        } => threshold::show(cli),
        Verb::Beliefs { similarity, .. } => queries::beliefs(similarity, cli),
        Verb::Conflicts => conflicts::conflicts(cli),
        Verb::History(options) => history::history(&options, cli),
        Verb::Retract {
            pattern,
            episodes,
            confidence,
        } => changes::retract(&pattern, &episodes, confidence, cli),
        Verb::Remove(options) => remove(&options, cli),
        Verb::Correct {
            old,
            new: Some(new),
            yes,
            ..
        } => words::correct(&old, &new, yes, cli),
        Verb::Correct {
            old, project, yes, ..
        } if project.as_deref() == Some(".") => projects::move_here(&old, yes, cli),
        Verb::Correct { old, project, .. } => words::set_project(&old, project.as_deref(), cli),
        Verb::Pin(options) => pin::pin(&options, cli),
        Verb::Removed {
            words,
            bring_back: true,
            yes,
        } => words::restore(&words, yes, cli),
        Verb::Removed { words, .. } => words::removed(&words, cli),
        Verb::Erase(options) => erase::erase(&options, cli),
        Verb::Watch { after, since } => queries::watch(after, since, cli),
        Verb::Serve(options) => serve::serve(options, cli),
        Verb::Mcp(options) => mcp::mcp(options, program, cli),
        Verb::Setup(options) => setup::setup(&options, program, cli),
        Verb::Recall(options) => recall::recall(&options, cli),
        Verb::Remember(options) => remember::remember(&options, cli),
        Verb::Copy(options) => copy::copy(&options, cli),
        Verb::Open(options) => open::open(&options, cli),
        Verb::Model(options) => model::model(&options, cli),
        Verb::Service(options) => service::service(options, program, arguments::command(), cli),
        Verb::Invite {
            address,
            rotate,
            selection,
            key,
        } => cluster::invite(&address, rotate, &selection, key, cli),
        Verb::Join(options) => join::confirm_and_join(options, cli),
        Verb::Status(source) => status::status(&source, cli),
        Verb::Wait { timeout } => cluster::wait(timeout, cli),
        Verb::Sync(options) => sync::sync(options, cli),
        Verb::Remote { action } => remote::remote(action, cli),
        Verb::Exchange(options) => exchange::exchange(&options, cli),
        Verb::Peers => status::peers(cli),
        Verb::Placement { action } => placement::placement(action, cli),
        Verb::Admit { peers, admission } => cluster::admit(peers, admission, cli),
        Verb::Revoke { peers } => cluster::revoke(peers, cli),
        Verb::Forget(options) => forget::forget(&options, cli),
        Verb::Leave { yes } => cluster::leave(yes, cli),
        Verb::Share(options) => team::share::share(&options, cli),
        Verb::Separate { since, starts } => cluster::separate(since, starts, cli),
        Verb::Isolate { peers } => cluster::isolate(&peers, cli),
        Verb::Dump { source, file, all } => maintenance::dump(&source, file.as_deref(), all, cli),
        Verb::Load(options) => maintenance::load::load(&options, cli),
        Verb::Root(source) => maintenance::root(&source, cli),
        Verb::Diff { a, b } => diff::diff(&a, &b, cli),
        Verb::Verify(source) => maintenance::verify(&source.select(cli)),
        Verb::Repair { accept_loss, yes } => maintenance::repair(accept_loss, yes, cli),
        Verb::Compact => maintenance::compact(cli),
        Verb::Demo { keep } => demo::demo(keep.as_deref(), program, cli),
        Verb::Completions { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut arguments::command(), "consilience", &mut script);
            Ok(Stdout.write_all(&script)?)
        }
        Verb::Man => Ok(clap_mangen::Man::new(arguments::command()).render(&mut Stdout)?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clap_definition_is_valid() {
        arguments::command().debug_assert();
    }
}
