//! Selects the store and space that a command operates on.
//!
//! A store is opened directly, reached through the process that already has it open, or built from
//! a dump. The space comes from `--space` or `CONSILIENCE_SPACE`, or is inferred from the store.

use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use consilience::{
    Error, ErrorKind, ErrorReason, OpenOptions, Space, SpaceName, SpaceStatus, Store, Versions,
    list_spaces,
};
use consilience_memory::Kind;
use consilience_memory::sharing::yield_to_server;
use consilience_memory::support::files::{create_files_for, display_name};
use consilience_memory::support::store::{DEFAULT_SPACE, shared_spaces};

use crate::failure::{Code, Context, Failure, Result};
use crate::options::Cli;
use crate::ui::input;
use crate::ui::terminal::say;

/// How long to wait for another process that is opening or closing the store.
pub const OTHER_PROCESS_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The argument of commands that read one store or dump.
#[derive(clap::Args)]
pub struct Source {
    /// A store, a dump, or - for a dump on stdin [default: --store]
    source: Option<PathBuf>,
}

impl Source {
    pub fn open(&self, cli: &Cli) -> Result<Store> {
        read(self.select(cli).store()?)
    }

    /// Returns the options with this argument, if it was given, in place of `--store`.
    pub fn select(&self, cli: &Cli) -> Cli {
        let Some(path) = &self.source else {
            return cli.clone();
        };
        create_files_for(path, &[]);
        Cli {
            store: Some(path.clone()),
            memory: None,
            is_default_store: false,
            personal_store: None,
            ..cli.clone()
        }
    }
}

/// Opens an existing store. If another process has it open, attaches to that process and carries on
/// if it exits.
pub fn open(cli: &Cli) -> Result<Store> {
    share(Store::options().create(false), cli.store()?)
}

/// Like [`open`], but creates the store if it is missing.
pub fn open_or_create(cli: &Cli) -> Result<Store> {
    share(Store::options(), cli.store()?)
}

/// Opens a store in such a way that a server can start while the command is running.
fn share(options: OpenOptions, directory: &Path) -> Result<Store> {
    let store = options.shared().open(directory)?;
    yield_to_server(&store, directory)?;
    Ok(store)
}

/// Like [`open`], but does not take over when the other process exits. Meant for commands that run
/// indefinitely, which would otherwise keep a program that uses `Store::open` from restarting.
pub fn open_to_watch(cli: &Cli) -> Result<Store> {
    let folder = cli.store()?;
    let attempt = || {
        let attached = Store::options().attached().open(folder);
        attached.or_else(|_| Store::options().shared().create(false).open(folder))
    };
    retry(OTHER_PROCESS_TIMEOUT, ErrorKind::Locked, attempt)
}

/// Retries errors of the given kind for up to `limit`, because another process may be in the middle
/// of opening or closing the store. Fails immediately if that process is suspended, or runs another
/// version.
pub fn retry<T>(limit: Duration, kind: ErrorKind, run: impl Fn() -> Result<T, Error>) -> Result<T> {
    let start = Instant::now();
    let is_transient = |error: &Error| {
        let needs_user = matches!(
            error.reason(),
            Some(ErrorReason::ProcessSuspended | ErrorReason::ProcessTooOld)
        );
        error.kind() == kind && !needs_user
    };
    loop {
        match run() {
            Err(error) if is_transient(&error) && start.elapsed() < limit => sleep(RETRY_INTERVAL),
            result => return Ok(result?),
        }
    }
}

/// Any existing path that is not a directory is read as a dump, including a pipe.
pub fn is_dump(path: &Path) -> bool {
    path == Path::new("-") || path.exists() && !path.is_dir()
}

/// Opens a store or a dump to read it.
pub fn read(path: &Path) -> Result<Store> {
    if !is_dump(path) {
        create_files_for(path, &[]);
        return share(Store::options().create(false), path);
    }
    let store = Store::from_dump(&mut *input::open(path)?);
    store.context(display_name(path))
}

/// Returns the selected space, which must exist.
pub fn space(cli: &Cli, store: &Store) -> Result<Space> {
    match store.existing_space(default_space(cli, store)?) {
        Err(error)
            if error.kind() == ErrorKind::NotFound && store.maintenance().may_lack_spaces()? =>
        {
            let repair = cli.hint("repair");
            Err(
                format!("{error}, but its log is damaged and may have lost it: run `{repair}`")
                    .into(),
            )
        }
        Err(error)
            if error.kind() == ErrorKind::NotFound
                && !is_dropped(store, DEFAULT_SPACE)
                && named_space(cli).is_none()
                && store.spaces()?.is_empty() =>
        {
            Err(Failure::new(
                Failure::from(error).code,
                "there are no facts or patterns of your own yet",
            ))
        }
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let mut known = store.spaces()?;
            known.retain(|name| !name.is_internal());
            let known = if known.is_empty() {
                "none".into()
            } else {
                list_spaces(known)
            };
            Err(format!("{error} (it has: {known})").into())
        }
        space => Ok(space?),
    }
}

/// Names the spaces that a command has left out by choosing `selected` itself.
pub fn report_other_spaces(selected: &Space, advice: &str, cli: &Cli) -> Result<()> {
    if named_space(cli).is_some() {
        return Ok(());
    }
    let store = selected.store();
    let mut others = user_spaces(store)?;
    others.retain(|name| {
        *name != selected.name()
            && !store
                .existing_space(name)
                .is_ok_and(|space| is_unused(&space))
    });
    if !others.is_empty() {
        let name = selected.name();
        let others = list_spaces(&others);
        say!("this covers only the space \"{name}\", and leaves out {others}. {advice}");
    }
    Ok(())
}

/// Returns the replicated spaces, and the local ones that the user has created.
pub fn user_spaces(store: &Store) -> Result<Vec<SpaceName>> {
    let mut spaces = store.spaces()?;
    spaces.retain(|space| !space.is_internal());
    Ok(spaces)
}

/// Says where a change to a space takes effect.
pub fn reach(space: &Space) -> &'static str {
    match SpaceName::new(space.name()) {
        Ok(name) if name.is_local() => "on this node",
        _ => "on all nodes",
    }
}

/// Opens a store or dump and returns the selected space, for read-only commands.
pub fn space_to_read(cli: &Cli) -> Result<Space> {
    space(cli, &read(cli.store()?)?)
}

/// Returns the selected space, creating it if it is missing.
pub fn space_to_write(cli: &Cli, store: &Store) -> Result<Space> {
    let space = store.space(default_space(cli, store)?)?;
    warn_if_quarantined(cli, store, &space);
    Ok(space)
}

/// Returns the selected space, which must exist, in order to remove something from it.
pub fn space_to_remove_from(cli: &Cli, store: &Store) -> Result<Space> {
    let space = space(cli, store)?;
    warn_if_quarantined(cli, store, &space);
    Ok(space)
}

/// Warns if changes to `space` may not leave this node.
pub fn warn_if_quarantined(cli: &Cli, store: &Store, space: &Space) {
    if store.maintenance().has_damaged_log(space.name()) == Ok(true) {
        let repair = cli.hint("repair");
        say!(
            "warning: the log of this store is damaged, so other nodes may refuse its changes until \
             `{repair}` succeeds"
        );
    }
}

/// Returns the space that an assistant writes to.
///
/// If no space is named, this is "default", so that a project's own memory stays separate. If a
/// store or its cluster already keeps its memory in its only space, it is that space instead.
pub fn space_of_assistant(cli: &Cli, store: &Store) -> Result<Space> {
    if is_dropped(store, DEFAULT_SPACE) || is_memory_elsewhere(store)? {
        return space_to_write(cli, store);
    }

    // Create "default" even if another space is named. Otherwise, the next assistant that names no
    // space would adopt the named one as its memory.
    let default = store.space(DEFAULT_SPACE)?;
    named_space(cli).map_or(Ok(default), |name| Ok(store.space(name)?))
}

/// Returns whether the store has no "default" space, but has other spaces that an assistant wrote
/// to or that come from a cluster.
fn is_memory_elsewhere(store: &Store) -> Result<bool> {
    let shared = shared_spaces(store)?;
    if shared.is_empty() || shared.iter().any(|space| *space == DEFAULT_SPACE) {
        return Ok(false);
    }

    for space in shared {
        let ids = store.existing_space(space)?.readable().inspect().ids()?;
        if ids.iter().any(|id| Kind::of_id(id.as_str()).is_some()) {
            return Ok(true);
        }
    }
    Ok(store.cluster().membership().has_used_network())
}

pub fn is_dropped(store: &Store, space: &str) -> bool {
    let space = store.existing_space(space);
    space.is_err_and(|error| error.reason() == Some(ErrorReason::SpaceDropped))
}

/// Returns the space from `--space` or `CONSILIENCE_SPACE`.
pub fn named_space(cli: &Cli) -> Option<String> {
    // Not read through clap, because commands that cover several spaces ignore the variable.
    // The variable names a space of the personal store.
    let variable = space_variable().filter(|_| cli.personal_store.is_none());
    cli.space.clone().or(variable)
}

/// The value of `CONSILIENCE_SPACE`, unless it is unset or empty.
pub fn space_variable() -> Option<String> {
    std::env::var("CONSILIENCE_SPACE")
        .ok()
        .filter(|name| !name.is_empty())
}

/// Returns the name of the selected space: the one the user named, else the only replicated space
/// in use, else "default". Fails with a usage error if the choice is ambiguous.
fn default_space(cli: &Cli, store: &Store) -> Result<String> {
    if let Some(name) = named_space(cli) {
        return Ok(name);
    }
    let mut shared = shared_spaces(store)?;
    if shared.iter().any(|space| *space == DEFAULT_SPACE) {
        // An assistant with a space of its own leaves an unused "default" beside it.
        shared.retain(|space| *space != DEFAULT_SPACE);
        return Ok(match &shared[..] {
            [other] if is_unused(&store.existing_space(DEFAULT_SPACE)?) => other.to_string(),
            _ => DEFAULT_SPACE.into(),
        });
    }

    // Commands that used "default" before it was dropped must not switch to another space.
    if !shared.is_empty() && is_dropped(store, DEFAULT_SPACE) {
        return Ok(DEFAULT_SPACE.into());
    }

    if shared.len() > 1 {
        // This is slow for large stores.
        let status = store.status_without_roots()?.spaces;
        shared.retain(|name| {
            !status
                .iter()
                .any(|space| space.name == *name && is_emptied(space))
        });
    }

    match &shared[..] {
        [] => Ok(DEFAULT_SPACE.into()),
        [only] => Ok(only.to_string()),
        several => {
            let names = list_spaces(several);
            let why = format!("the store has several spaces ({names}): use --space");
            Err(Failure::new(Code::Usage, why))
        }
    }
}

/// Returns whether a space has never had any patterns. An unreadable space counts as used.
fn is_unused(space: &Space) -> bool {
    space.is_empty() == Ok(true) && space.replication().versions() == Ok(Versions::default())
}

/// Tells the user which spaces are local and therefore never sync with a peer.
pub fn report_local_spaces(store: &Store) -> Result<()> {
    let mut local = store.status_without_roots()?.spaces;
    local.retain(|space| space.name.is_local() && !space.name.is_internal() && !is_emptied(space));
    if !local.is_empty() {
        let names = list_spaces(local.iter().map(|space| &space.name));
        say!("local spaces (names that start with a dot) are not replicated: {names}");
    }
    Ok(())
}

/// Tells the user what to do about the log files that a store has set aside, if there are any.
pub fn report_stray_files(paths: &[String]) {
    if !paths.is_empty() {
        say!(
            "these log files come from another store or another copy, and are not used: {}. If you \
             have just restored a backup, they may be its data: do not sync, and restore it into \
             an empty directory. Otherwise delete them or move them elsewhere, because no erasure \
             is finished on this node until then",
            paths.join(", ")
        );
    }
}

/// Whether all patterns of a space have been removed.
pub fn is_emptied(space: &SpaceStatus) -> bool {
    space.patterns == 0 && space.lost == 0 && space.events > 0
}
