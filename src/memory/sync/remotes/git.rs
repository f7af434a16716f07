//! Keeps the files of a shared folder under one ref of a git repository.
//!
//! A sync fetches the ref, checks it out into a private directory, runs the folder protocol there,
//! and pushes the result with a compare-and-swap. If another machine was faster, the sync starts
//! over from the new tip. Nothing is ever merged.
//!
//! No write can be lost: the local repository and the checkout are only caches, and each exchange
//! writes the events that are missing from the fetched files. That also repairs a deleted ref, and
//! a server that was restored from a backup.

mod account;
mod checkout;
mod command;
mod failure;
mod login;
mod repository;
mod tree;

use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::thread::sleep;
use std::time::Duration;

use consilience::exchange::{Exchanged, Exchanger};
use consilience::platform;

use self::checkout::Checkout;
pub use self::command::has_ssh_askpass;
use self::failure::Cause;
pub use self::failure::{has_askpass_failed, is_inaccessible, is_refused_login};
use self::repository::{Repository, delete_cache};
use self::tree::Tree;
use crate::error::{Error, ErrorKind, Result};
use crate::sync::sharing::names::PERSONAL;

/// How often a sync starts over because other machines have pushed first.
const RACES_MAX: u64 = 12;
/// How often a sync replaces the cache: once for damage, and once for the hash function.
const REBUILDS_MAX: u32 = 2;
/// The random pause after a failed push grows by up to this many milliseconds with each attempt.
const PAUSE_STEP_MS: u64 = 150;
/// A history below this size is kept even if the live files are smaller, in bytes.
const HISTORY_MIN: u64 = 32 * 1024;

/// The place of one memory in a git repository. The caller must hold the lock of the link.
pub struct GitRemote<'a> {
    url: &'a str,
    directory: &'a Path,
    cancelled: &'a AtomicBool,
    checkout: Checkout,
    /// The usual ref, which clones do not fetch.
    hidden_ref: String,
    branch: String,
    uses_branch: bool,
    /// Whether git may run an askpass program.
    pub may_prompt: bool,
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
            url,
            directory,
            cancelled,
            checkout: Checkout::new(directory.join(&name)),
            hidden_ref: format!("refs/consilience/{name}"),
            branch: format!("refs/heads/consilience/{name}"),
            uses_branch,
            may_prompt: true,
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
        if let Err(error) = self.sync_with_retries(exchanger, &mut outcome) {
            self.purge_caches(&outcome)?;
            self.purge_offline(exchanger)?;
            return Err(error);
        }
        if outcome.has_outdated_key {
            self.purge_caches(&outcome)?;
        }
        Ok(outcome)
    }

    /// Deletes erased data from the caches, which must happen even while the server is unreachable.
    pub fn purge_offline(&self, exchanger: &mut Exchanger) -> Result<()> {
        exchanger.set_atomic();
        if self.checkout.exists()
            && let Ok(outcome) = exchanger.run()
        {
            self.purge_caches(&outcome)?;
        }
        Ok(())
    }

    /// Deletes the caches that may hold erased data after an exchange that was not pushed.
    fn purge_caches(&self, outcome: &Exchanged) -> Result<()> {
        if outcome.has_purged || outcome.has_outdated_key {
            delete_cache(self.directory)?;
        }
        if outcome.has_outdated_key {
            // Erasures no longer reach the checkout.
            platform::remove_dir_all(self.checkout.directory())?;
        }
        Ok(())
    }

    fn sync_with_retries(&self, exchanger: &mut Exchanger, outcome: &mut Exchanged) -> Result<()> {
        let repository =
            Repository::open(self.url, self.directory, self.cancelled, self.may_prompt)?;
        let fetch = || -> Result<Tips> {
            let [branch, hidden] = repository.fetch([&self.branch, &self.hidden_ref])?;
            Ok(Tips { hidden, branch })
        };
        let is_final = |error: &Error| {
            matches!(error.kind(), ErrorKind::Store(_)) || Cause::of(error).is_lack_of_access()
        };

        let mut races = 0;
        let mut race = || -> Result<()> {
            let mut tips = fetch()?;
            loop {
                let error = match self.attempt(&repository, &tips, exchanger, outcome) {
                    Err(error) if !is_final(&error) && races < RACES_MAX => error,
                    result => return result,
                };
                races += 1;
                let pause = getrandom::u64().unwrap_or_default() % (PAUSE_STEP_MS * races);
                sleep(Duration::from_millis(PAUSE_STEP_MS + pause));

                let current = fetch()?;
                if current == tips {
                    return Err(error);
                }
                tips = current;
            }
        };

        for _ in 0..REBUILDS_MAX {
            match race() {
                Err(error) if !is_final(&error) && repository.rebuild_after(&error)? => {}
                result => return result,
            }
        }
        race()
    }

    /// Exchanges with the files at `tips`, and pushes the result unless the tips have moved.
    fn attempt(
        &self,
        repository: &Repository,
        tips: &Tips,
        exchanger: &mut Exchanger,
        outcome: &mut Exchanged,
    ) -> Result<()> {
        // Once one machine has created the branch, all others follow.
        let uses_branch = self.uses_branch || tips.branch.is_some();
        let (target, expected) = if uses_branch {
            (&self.branch, &tips.branch)
        } else {
            (&self.hidden_ref, &tips.hidden)
        };
        let base = tips.branch.as_deref().or(tips.hidden.as_deref());

        let mut tree = match base {
            Some(commit) => repository.tree(commit)?,
            None => Tree::default(),
        };
        self.checkout.reset(&tree, repository)?;
        let received_earlier = outcome.received;
        *outcome = exchanger.run_changed()?;
        outcome.received += received_earlier;

        let has_purged = outcome.has_purged;
        let push = |tip: Option<&str>| {
            let result = repository.push(target, expected.as_deref(), tip);
            let needs_force = has_purged && expected.is_some();
            result.map_err(|error| explain_rejection(error, needs_force, uses_branch))
        };

        let mut tip = base.map(String::from);
        if let Some(new_files) = self.checkout.changes(&mut tree)? {
            // No data may ever be added to a history that holds erased data.
            let history = base.filter(|_| !has_purged);
            let parent = match history {
                Some(base) if self.is_history_too_large(repository, base)? => None,
                history => history,
            };
            tip = Some(repository.commit(parent, &mut tree, &new_files)?);
            self.checkout.record(&tree)?;

            match (push(tip.as_deref()), history, parent) {
                // Dropping this history would only have saved space.
                (Err(error), Some(base), None) if Cause::of(&error) == Cause::Rejected => {
                    tip = Some(repository.commit(history, &mut tree, &[])?);
                    push(tip.as_deref())?;
                    repository.record_refusal(base)?;
                    outcome.problems.push(format!(
                        "the host has refused a force push to {target}: until it allows them, \
                         the history grows, and an erasure or a new key cannot be sent"
                    ));
                }
                // The other machines must learn of a new key even so, or they keep the old one.
                (Err(error), None, _) if Cause::of(&error) == Cause::Rejected => {
                    if let Some(base) = expected
                        && let Some(announcements) =
                            commit_announcements(repository, base, new_files)?
                    {
                        push(Some(&announcements))?;
                    }
                    return Err(error);
                }
                (result, ..) => result?,
            }
        } else if tip != *expected {
            push(base)?;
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
    ///
    /// After a refusal, the history must double before the next attempt.
    fn is_history_too_large(&self, repository: &Repository, commit: &str) -> Result<bool> {
        let kept = self.checkout.size()?.max(repository.refused_size());
        let history = kept.max(HISTORY_MIN);
        let limit = kept.saturating_add(history);
        if repository.reachable_size(commit)? <= limit {
            return Ok(false);
        }

        // New commits have their whole trees in the cache, although only deltas were sent. The
        // lower limit keeps the next commits from repacking again.
        repository.repack()?;
        Ok(repository.reachable_size(commit)? > limit - history / 4)
    }
}

/// Makes a child of `base` that only adds the empty files among `new_files`, which are the
/// announcements of keys. Returns `None` if there are none.
fn commit_announcements(
    repository: &Repository,
    base: &str,
    mut new_files: Vec<(String, PathBuf)>,
) -> Result<Option<String>> {
    new_files.retain(|(_, path)| path.metadata().is_ok_and(|file| file.len() == 0));
    if new_files.is_empty() {
        return Ok(None);
    }
    let mut tree = repository.tree(base)?;
    Ok(Some(repository.commit(
        Some(base),
        &mut tree,
        &new_files,
    )?))
}

/// Adds what the host must allow to the error of a push that it has rejected.
fn explain_rejection(error: Error, needs_force: bool, uses_branch: bool) -> Error {
    match Cause::of(&error) {
        Cause::Rejected if needs_force => error.with_hint(
            "after an erasure or a new key, the history must be replaced, which needs the \
             permission to force push",
        ),
        Cause::Rejected if !uses_branch => {
            error.with_hint("if the host accepts only branches, add the remote again with --branch")
        }
        _ => error,
    }
}

/// Fails unless the user can read the repository. Temporary files go into `directory`.
pub fn check_access(url: &str, directory: &Path) -> Result<()> {
    let cancelled = AtomicBool::new(false);
    Repository::open(url, directory, &cancelled, true)?.check_access()
}
