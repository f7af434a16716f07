//! Keeps root from leaving files in another account's store, which that account could not open.
//!
//! On Linux, a thread has separate ids for the files that it creates. Root sets them to those of
//! the store's owner, and keeps its capabilities, so it can still use every path. Each file has the
//! right owner from the start, whichever code creates it and even if the process is killed.
//!
//! For other users, and on other systems, these functions change nothing.

pub use system::{create_files_for, creating_in, run_as_owner_of};

#[cfg(target_os = "linux")]
mod system {
    use std::os::unix::fs::MetadataExt;
    use std::os::unix::process::CommandExt;
    use std::path::{Path, PathBuf, absolute};
    use std::process::Command;
    use std::sync::{Mutex, MutexGuard, PoisonError};

    use nix::unistd::{Gid, Uid, User, setfsgid, setfsuid};
    use rustix::thread::{CapabilitySet, capabilities, set_capabilities};

    /// The canonical directories of the stores of other accounts that this process has selected.
    static STORES: Mutex<Vec<(PathBuf, Account)>> = Mutex::new(Vec::new());

    fn stores() -> MutexGuard<'static, Vec<(PathBuf, Account)>> {
        STORES.lock().unwrap_or_else(PoisonError::into_inner)
    }

    #[derive(Clone, Copy)]
    struct Account {
        user: Uid,
        group: Gid,
    }

    impl Account {
        fn of_process() -> Self {
            Self {
                user: Uid::effective(),
                group: Gid::effective(),
            }
        }

        fn of_file(path: &Path) -> Option<Self> {
            let metadata = path.metadata().ok()?;
            Some(Self {
                user: metadata.uid().into(),
                group: metadata.gid().into(),
            })
        }

        /// Makes this account the owner of the thread's new files, and returns the previous one.
        /// Returns `None` if the process lacks the right, as root may in a container.
        fn assume(self) -> Option<Self> {
            let rights = capabilities(None).ok()?;
            let needed = CapabilitySet::SETUID | CapabilitySet::SETGID;
            if !rights.effective.contains(needed) {
                return None;
            }

            let previous = Self {
                group: setfsgid(self.group),
                user: setfsuid(self.user),
            };
            // The kernel has just cleared the capabilities that concern files.
            if let Err(error) = set_capabilities(None, rights) {
                tracing::warn!(%error, "only the files of user {} are accessible", self.user);
            }
            Some(previous)
        }
    }

    /// If root calls this, the new files of this thread, and of the threads that it starts, belong
    /// to the owner of `store`. Call it before opening the store.
    pub fn create_files_for(store: &Path) {
        if !Uid::effective().is_root() || !store.is_dir() {
            return;
        }

        // The owner of a volume's top directory says nothing about who uses it. A store that root
        // creates is root's.
        let owner_of = |name: &str| Account::of_file(&store.join(name));
        let owner = owner_of("FORMAT").or_else(|| owner_of("log"));
        let mut stores = stores();
        if let Some(owner) = owner.filter(|owner| !owner.user.is_root()) {
            if let Ok(store) = store.canonicalize()
                && owner.assume().is_some()
            {
                stores.push((store, owner));
            }
        } else if !stores.is_empty() {
            Account::of_process().assume();
        }
    }

    /// Runs `create`, which creates files in `directory`. They belong to the owner of a store only
    /// in that store and in that account's own directories. Elsewhere they stay root's, so that a
    /// service cannot change root's backups or settings.
    pub fn creating_in<T>(directory: &Path, create: impl FnOnce() -> T) -> T {
        if stores().is_empty() {
            return create();
        }

        let owner = owner_in(directory).unwrap_or_else(Account::of_process);
        let previous = owner.assume();
        let result = create();
        previous.and_then(Account::assume);
        result
    }

    fn owner_in(directory: &Path) -> Option<Account> {
        let directory = absolute(directory).ok()?;
        let existing = directory
            .ancestors()
            .find_map(|path| path.canonicalize().ok())?;
        let user = Account::of_file(&existing)?.user;
        let matches = |(store, owner): &&(PathBuf, Account)| {
            existing.starts_with(store) || owner.user == user
        };
        stores().iter().find(matches).map(|(_, owner)| *owner)
    }

    /// Runs `command` as the owner of a store, if that account owns `directory`. A new program
    /// does not inherit the ids for files, so it gets the account itself, with its home directory.
    pub fn run_as_owner_of(directory: &Path, command: &mut Command) {
        let Some(Account { user, group }) = Account::of_file(directory) else {
            return;
        };
        if !stores().iter().any(|(_, owner)| owner.user == user) {
            return;
        }

        command.uid(user.as_raw()).gid(group.as_raw());
        if let Ok(Some(account)) = User::from_uid(user) {
            command.env("HOME", account.dir);
        }
    }
}

#[cfg(not(target_os = "linux"))]
mod system {
    use std::path::Path;
    use std::process::Command;

    /// Has no effect on this system.
    pub fn create_files_for(_store: &Path) {}

    /// Runs `create`.
    pub fn creating_in<T>(_directory: &Path, create: impl FnOnce() -> T) -> T {
        create()
    }

    pub fn run_as_owner_of(_directory: &Path, _command: &mut Command) {}
}
