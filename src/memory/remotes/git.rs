//! Keeps the files of a shared folder under one ref of a git repository.
//!
//! A sync fetches the ref, checks it out into a private directory, runs the folder protocol there,
//! and pushes the result with a compare-and-swap. If another machine was faster, the sync starts
//! over from the new tip. Nothing is ever merged.
//!
//! No write can be lost: the local repository and the checkout are only caches, and each exchange
//! writes the events that are missing from the fetched files. That also repairs a deleted ref, and a
//! server that was restored from a backup.

mod checkout;
mod command;
mod repository;
mod tree;

use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::thread::sleep;
use std::time::Duration;

use consilience::exchange::{Exchanged, Exchanger};
use consilience::platform;

use self::checkout::Checkout;
use self::repository::Repository;
use self::tree::Tree;
use crate::error::{ErrorKind, Result};
use crate::sharing::PERSONAL;

/// How often a sync starts over because other machines have pushed first.
const RACES_MAX: u64 = 12;
/// The random pause after a failed push grows by up to this many milliseconds with each attempt.
const PAUSE_STEP_MS: u64 = 150;
/// A history below this size is kept even if the live files are smaller, in bytes.
const HISTORY_MIN: u64 = 32 * 1024;

/// The place of one memory in a git repository. The caller must hold the lock of the link.
pub struct GitRemote<'a> {
    repository: Repository<'a>,
    checkout: Checkout,
    /// The usual ref, which clones do not fetch.
    hidden_ref: String,
    branch: String,
    uses_branch: bool,
}

/// The commits to which the two refs of a memory point on the server.
#[derive(PartialEq)]
struct Tips {
    hidden: Option<String>,
    branch: Option<String>,
}

impl<'a> GitRemote<'a> {
    /// The caches go into `directory`. Setting `cancelled` kills the running git command.
    pub fn new(
        url: &'a str,
        memory: &str,
        uses_branch: bool,
        directory: &'a Path,
        cancelled: &'a AtomicBool,
    ) -> Self {
        // A shared store uses a folder with this name directly, without a subdirectory.
        let name = match memory {
            PERSONAL => PERSONAL.into(),
            id => format!("shared-{id}"),
        };
        Self {
            repository: Repository::new(url, directory, cancelled),
            checkout: Checkout::new(directory.join(&name)),
            hidden_ref: format!("refs/consilience/{name}"),
            branch: format!("refs/heads/consilience/{name}"),
            uses_branch,
        }
    }

    /// The folder that the exchanger of [`GitRemote::sync`] must use.
    pub fn checkout_directory(&self) -> PathBuf {
        self.checkout.directory().into()
    }

    /// Syncs in both directions, and returns once the server has accepted the store's changes.
    pub fn sync(&self, exchanger: &mut Exchanger) -> Result<Exchanged> {
        exchanger.set_atomic();
        let mut outcome = Exchanged::default();
        let Err(error) = self.sync_with_retries(exchanger, &mut outcome) else {
            if outcome.has_outdated_key {
                // Erasures no longer reach the caches.
                self.repository.delete()?;
                platform::remove_dir_all(self.checkout.directory())?;
            }
            return Ok(outcome);
        };

        // Erased data must leave this machine even while the server is unreachable.
        let mut purges =
            || self.checkout.exists() && exchanger.run().is_ok_and(|offline| offline.has_purged);
        if outcome.has_purged || purges() {
            self.repository.delete()?;
        }
        Err(error)
    }

    fn sync_with_retries(&self, exchanger: &mut Exchanger, outcome: &mut Exchanged) -> Result<()> {
        let mut tips = self.list_tips()?;
        let mut races = 0;
        let mut is_rebuilt = false;
        loop {
            let error = match self.attempt(&tips, exchanger, outcome) {
                Err(error) if !matches!(error.kind(), ErrorKind::Store(_)) => error,
                result => return result,
            };

            let pause = getrandom::u64().unwrap_or_default() % (PAUSE_STEP_MS * (races + 1));
            sleep(Duration::from_millis(PAUSE_STEP_MS + pause));
            let current = self.list_tips()?;
            if current != tips && races < RACES_MAX {
                tips = current;
                races += 1;
            } else if !is_rebuilt && self.repository.rebuild_after(&error)? {
                is_rebuilt = true;
            } else {
                return Err(error);
            }
        }
    }

    fn list_tips(&self) -> Result<Tips> {
        let mut refs = self
            .repository
            .list_remote(&[&self.hidden_ref, &self.branch])?;
        Ok(Tips {
            hidden: refs.remove(&self.hidden_ref),
            branch: refs.remove(&self.branch),
        })
    }

    /// Exchanges with the files at `tips`, and pushes the result unless the tips have moved.
    fn attempt(
        &self,
        tips: &Tips,
        exchanger: &mut Exchanger,
        outcome: &mut Exchanged,
    ) -> Result<()> {
        let repository = &self.repository;
        // Once one machine has created the branch, all others follow.
        let uses_branch = self.uses_branch || tips.branch.is_some();
        let (target, expected) = if uses_branch {
            (&self.branch, &tips.branch)
        } else {
            (&self.hidden_ref, &tips.hidden)
        };
        let (source, base) = match &tips.branch {
            Some(_) => (&self.branch, &tips.branch),
            None => (&self.hidden_ref, &tips.hidden),
        };

        let mut tree = match base {
            Some(commit) => repository.fetch(source, commit)?,
            None => Tree::default(),
        };
        self.checkout.reset(&tree, repository)?;
        let received_earlier = outcome.received;
        *outcome = exchanger.run()?;
        outcome.received += received_earlier;

        let mut tip = base.clone();
        if let Some(new_files) = self.checkout.changes(&mut tree)? {
            let parent = match base {
                Some(base) if !outcome.has_purged && !self.is_history_too_large(base)? => {
                    Some(base.as_str())
                }
                _ => None,
            };
            tip = Some(repository.commit(parent, &mut tree, &new_files)?);
            self.checkout.record(&tree)?;
        }
        if tip != *expected {
            repository.push(target, expected.as_deref(), tip.as_deref())?;
        }

        if uses_branch
            && tips.hidden.is_some()
            && let Err(error) = repository.push(&self.hidden_ref, tips.hidden.as_deref(), None)
        {
            let name = &self.hidden_ref;
            outcome.problems.push(format!(
                "cannot delete {name}, which the branch replaces: {error}"
            ));
        }
        tip.map_or_else(|| repository.delete(), |tip| repository.prune(&tip))
    }

    /// Whether the history takes more space than the live files. A commit without a parent resends
    /// those, so this rule at most doubles both the size of the ref and the traffic.
    fn is_history_too_large(&self, commit: &str) -> Result<bool> {
        let live = self.checkout.size()?;
        Ok(self.repository.reachable_size(commit)? > live + live.max(HISTORY_MIN))
    }
}

/// Fails unless the user can read the repository. Temporary files go into `directory`.
pub fn check_access(url: &str, directory: &Path) -> Result<()> {
    let cancelled = AtomicBool::new(false);
    Repository::new(url, directory, &cancelled)
        .list_remote(&["HEAD"])
        .map(drop)
}
