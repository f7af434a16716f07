//! Creates the [`Home`] of a command, which prints its problems and progress.

use std::path::Path;

use consilience::{SpacePolicy, Store, Ticket};
use consilience_memory::home::{Home, HomeOptions};
use consilience_memory::support::text::quoted;

use super::scope::{Scope, named_space};
use crate::failure::{Code, Result, require};
use crate::options::{Cli, ClusterKey};
use crate::stores::source;
use crate::ui::output::progress;
use crate::ui::terminal::say;

/// Opens an existing store for a short-lived command.
pub fn open(cli: &Cli) -> Result<Home> {
    of(&source::open(cli)?, cli)
}

/// Like [`open`], but returns `None` if there is no store yet.
pub fn existing(cli: &Cli) -> Result<Option<Home>> {
    match open(cli) {
        Err(failure) if failure.code == Code::NoStore => Ok(None),
        home => home.map(Some),
    }
}

/// Wraps the store in `cli.store`.
pub fn of(store: &Store, cli: &Cli) -> Result<Home> {
    with_key(store, ClusterKey { cluster_key: None }, cli)
}

/// Like [`of`], for a command that accepts `--cluster-key`.
pub fn with_key(store: &Store, key: ClusterKey, cli: &Cli) -> Result<Home> {
    let sent = |policy: SpacePolicy| policy.requesting(named_space(cli));
    check_key_file(store, key.cluster_key.as_deref(), sent, cli)?;
    let mut options = HomeOptions::default();
    // The long-running commands run no workflows, so this does not affect them.
    options.is_short_lived = true;
    options.skips_shared = cli.memory.is_some();
    options.cluster_key = key.cluster_key;
    options.report = Some(|problem| say!("{problem}"));
    options.progress = Some(|| Box::new(progress("syncing", None)));
    Ok(Home::new(store, cli.store()?, options))
}

/// Fails if adopting the key in `file` would send facts or the keys of shared memories to another
/// cluster, until the user has agreed with `join --accept-key`. `sent` turns the store's policy
/// into the one that the command is going to follow.
pub fn check_key_file(
    store: &Store,
    file: Option<&Path>,
    sent: impl FnOnce(SpacePolicy) -> SpacePolicy,
    cli: &Cli,
) -> Result<()> {
    // Only the process that has the store open uses the file.
    let Some(file) = file.filter(|_| !store.is_attached()) else {
        return Ok(());
    };
    if !store.cluster().enters_other_cluster(file)? {
        return Ok(());
    }

    let policy = sent(store.cluster().space_policy()?);
    let needs_consent = Scope::new(store, &policy)?.needs_consent(&Ticket::from_key_file(file)?)?;
    let path = file.to_string_lossy();
    let accept = cli.hint_for_store(&format!("join --accept-key {}", quoted(&path)));
    let why = format!(
        "{path} holds the key of another cluster, which gets facts and keys only after a yes. If \
         its machines are your own, run `{accept}` first"
    );
    require(!needs_consent, Code::Usage, why)
}
