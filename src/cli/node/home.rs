//! Creates the [`Home`] of a command, which prints its problems and progress.

use consilience::Store;
use consilience_memory::home::{Home, HomeOptions};

use crate::failure::{Code, Result};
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
    let mut options = HomeOptions::default();
    // The long-running commands run no workflows, so this does not affect them.
    options.is_short_lived = true;
    options.skips_shared = cli.memory.is_some();
    options.cluster_key = key.cluster_key;
    options.report = Some(|problem| say!("{problem}"));
    options.progress = Some(|| Box::new(progress("syncing", None)));
    Ok(Home::new(store, cli.store()?, options))
}
