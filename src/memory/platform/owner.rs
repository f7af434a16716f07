//! Keeps root from leaving files in another account's store, which that account could not open.
//!
//! On Linux, a thread has separate ids for access to files. Root sets them to those of the store's
//! owner, so each file has the right owner from the start, whichever code creates it and even if
//! the process is killed. Root can then still read every file, but write only where the owner can.
//! A link that the owner has put into the store thus cannot redirect a write to root's files.
//!
//! For other users, and on other systems, these functions change nothing.

pub use system::{acts_as_owner, create_files_for, creating_in, run_as_owner_of};

#[cfg(target_os = "linux")]
mod system {
    use std::ffi::CString;
    use std::fs::Metadata;
    use std::os::unix::fs::MetadataExt;
    use std::os::unix::process::CommandExt;
    use std::path::{Path, PathBuf, absolute};
    use std::process::Command;
    use std::sync::{Mutex, MutexGuard, PoisonError};

    use nix::unistd::{Gid, Uid, User, getgrouplist, getgroups, setfsgid, setfsuid, setgroups};
    use rustix::thread::{CapabilitySet, capabilities, set_capabilities};

    /// The depth to which a store is searched for root's files. It reaches the logs of shared
    /// memories, but not the objects of git.
    const SEARCH_DEPTH: u32 = 4;

    /// The absolute paths of the stores of other accounts that this process has selected.
    static STORES: Mutex<Vec<(PathBuf, Account)>> = Mutex::new(Vec::new());

    fn stores() -> MutexGuard<'static, Vec<(PathBuf, Account)>> {
        STORES.lock().unwrap_or_else(PoisonError::into_inner)
    }

    #[derive(Clone, Copy)]
    struct Account {
        user: Uid,
        group: Gid,
        /// The capabilities that a thread keeps while it has these ids.
        rights: CapabilitySet,
    }

    impl Account {
        fn of_process() -> Self {
            Self {
                user: Uid::effective(),
                group: Gid::effective(),
                rights: CapabilitySet::all(),
            }
        }

        fn of_file(path: &Path) -> Option<Self> {
            let metadata = path.metadata().ok()?;
            let mut writing = CapabilitySet::CHOWN | CapabilitySet::FOWNER | CapabilitySet::FSETID;
            // In a container, root usually has one capability for both reading and writing.
            let permitted = capabilities(None).ok()?.permitted;
            if permitted.contains(CapabilitySet::DAC_READ_SEARCH) {
                writing |= CapabilitySet::DAC_OVERRIDE;
            }
            Some(Self {
                user: metadata.uid().into(),
                group: metadata.gid().into(),
                rights: CapabilitySet::all() - writing,
            })
        }

        /// Makes the thread use files as this account, and returns the previous one. Returns
        /// `None` if the process may not do that, as can happen to root in a container.
        fn assume(self) -> Option<Self> {
            let mut sets = capabilities(None).ok()?;
            let needed = CapabilitySet::SETUID | CapabilitySet::SETGID;
            if !sets.effective.contains(needed) {
                return None;
            }

            let previous = Self {
                group: setfsgid(self.group),
                user: setfsuid(self.user),
                rights: sets.effective,
            };
            // The kernel has just cleared or set all capabilities that concern files.
            sets.effective = sets.permitted & self.rights;
            if let Err(error) = set_capabilities(None, sets) {
                tracing::warn!(%error, "only the files of user {} are accessible", self.user);
            }
            Some(previous)
        }

        /// Gives the process this account's supplementary groups, through which a service often
        /// has access to a shared folder.
        fn adopt_groups(self) -> Option<()> {
            let name = CString::new(User::from_uid(self.user).ok()??.name).ok()?;
            setgroups(&getgrouplist(&name, self.group).ok()?).ok()
        }

        fn can_write(self, file: &Metadata) -> bool {
            let group = Gid::from(file.gid());
            let is_in_group =
                group == self.group || getgroups().unwrap_or_default().contains(&group);
            let permission = if is_in_group { 0o020 } else { 0o002 };
            file.uid() == self.user.as_raw() || file.mode() & permission != 0
        }

        /// Finds a file below `directory` that this account cannot write. Follows no links.
        fn foreign_file(self, directory: &Path, depth: u32) -> Option<PathBuf> {
            for entry in directory.read_dir().ok()?.flatten() {
                let Ok(metadata) = entry.metadata() else {
                    continue;
                };
                if entry.file_name() == "lost+found" {
                    continue;
                }
                if !self.can_write(&metadata) {
                    return Some(entry.path());
                }
                if metadata.is_dir()
                    && depth > 1
                    && let Some(found) = self.foreign_file(&entry.path(), depth - 1)
                {
                    return Some(found);
                }
            }
            None
        }
    }

    /// If root calls this, this thread and those that it starts write as the owner of `store`. Call
    /// it before opening the store.
    ///
    /// `outputs` are the other paths that the library will write. If the owner cannot write one of
    /// them, or a file of the store, root keeps all its rights and logs a warning.
    pub fn create_files_for(store: &Path, outputs: &[&Path]) {
        if !Uid::effective().is_root() || !store.is_dir() {
            return;
        }

        // The owner of a volume's top directory says nothing about who uses it. A store that root
        // creates is root's.
        let owner_of = |name: &str| Account::of_file(&store.join(name));
        let owner = owner_of("FORMAT").or_else(|| owner_of("log"));
        let Some(mut owner) = owner.filter(|owner| !owner.user.is_root()) else {
            if !stores().is_empty() {
                Account::of_process().assume();
            }
            return;
        };
        let Ok(store) = absolute(store) else {
            return;
        };
        if let Some((_, selected)) = stores().iter().find(|(known, _)| *known == store) {
            selected.assume();
            return;
        }

        owner.adopt_groups();
        let is_closed = |path: &PathBuf| {
            let nearest = path.ancestors().find_map(|path| path.metadata().ok());
            nearest.is_some_and(|nearest| !owner.can_write(&nearest))
        };
        let outputs = outputs.iter().filter_map(|path| absolute(path).ok());
        let closed = outputs.chain([store.clone()]).find(is_closed);
        if let Some(path) = closed.or_else(|| owner.foreign_file(&store, SEARCH_DEPTH)) {
            tracing::warn!(
                "user {} owns the store but cannot write {}, so this command writes with the \
                 rights of root",
                owner.user,
                path.display()
            );
            owner.rights = CapabilitySet::all();
        }
        if owner.assume().is_some() {
            stores().push((store, owner));
        }
    }

    /// Whether root writes as the owner of a store.
    pub fn acts_as_owner() -> bool {
        !stores().is_empty()
    }

    /// Runs `create`, which changes `directory`. It acts as the owner of a store if that account
    /// controls where the path leads. Elsewhere it acts as root, so that a service cannot change
    /// root's backups or settings. The caller must not have resolved the links in `directory`.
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
        let nearest = directory.ancestors().find(|path| path.exists())?;
        // If the path has a link, the owner of any directory above may have made it.
        let is_direct = nearest.canonicalize().is_ok_and(|target| target == nearest);
        let deciding = nearest
            .ancestors()
            .take(if is_direct { 1 } else { usize::MAX });
        let users: Vec<Uid> = deciding
            .filter_map(|path| Some(path.metadata().ok()?.uid().into()))
            .collect();
        let matches = |(store, owner): &&(PathBuf, Account)| {
            directory.starts_with(store) || users.contains(&owner.user)
        };
        stores().iter().find(matches).map(|(_, owner)| *owner)
    }

    /// Runs `command` as the owner of a store, if that account owns `directory`. A new program
    /// does not inherit the ids for files, so it gets the account itself, with its home directory.
    /// It must not run as root, because the settings of a repository can name other programs.
    pub fn run_as_owner_of(directory: &Path, command: &mut Command) {
        let Some(Account { user, group, .. }) = Account::of_file(directory) else {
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
    pub fn create_files_for(_store: &Path, _outputs: &[&Path]) {}

    /// Returns `false` on this system.
    pub fn acts_as_owner() -> bool {
        false
    }

    /// Runs `create`.
    pub fn creating_in<T>(_directory: &Path, create: impl FnOnce() -> T) -> T {
        create()
    }

    pub fn run_as_owner_of(_directory: &Path, _command: &mut Command) {}
}
