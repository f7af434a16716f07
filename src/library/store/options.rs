//! [`OpenOptions`]: the ways to open a store in a directory.

use std::path::Path;

use consilience_crdt::model::ReplicaId;

use super::format0;
use super::handle::{Mode, Store};
use crate::directory::with_denial;
use crate::error::{Error, ErrorKind, ErrorReason, Result};
use crate::process::{Access, Claim};

/// Options for opening a store, returned by [`Store::options`].
///
/// ```
/// # use consilience::{ErrorKind, Store};
/// # let directory = tempfile::tempdir().unwrap();
/// # let path = directory.path();
/// let writer = Store::options().shared().open(path)?;
/// writer.space("default")?.cite("tea", ["ep-1"])?;
///
/// // Usually in another process:
/// let reader = Store::options().shared().read_only().open(path)?;
/// let space = reader.space("default")?;
/// assert_eq!(space.len()?, 1);
/// assert_eq!(space.remove("tea").unwrap_err().kind(), ErrorKind::ReadOnly);
/// # Ok::<(), consilience::Error>(())
/// ```
#[derive(Clone, Debug)]
#[must_use = "options do nothing until you call `open`"]
pub struct OpenOptions {
    sharing: Sharing,
    mode: Mode,
    create: bool,
    claims: bool,
    replica: Option<String>,
}

#[derive(Clone, Copy, Debug)]
enum Sharing {
    Exclusive,
    Shared,
    Attached,
}

impl Store {
    /// Opens the store in a directory, creating it if necessary.
    ///
    /// Only one process can have a store open at a time; to share it, see [`Store::options`]. A
    /// store in a read-only directory can still be read. After a `fork`, only the parent process
    /// can use the store. Do not move the directory while the store is open.
    ///
    /// A directory that was moved or restored from a backup keeps its node identity. If you copy
    /// the directory and use both, the two become separate nodes when they connect to each other,
    /// or when you call [`Maintenance::separate`](crate::Maintenance::separate) on one of them.
    /// A store with peers or remotes that was copied, restored or moved to another disk syncs with
    /// nothing until it is [released](crate::Cluster::release).
    pub fn open(folder: impl AsRef<Path>) -> Result<Self> {
        Self::options().open(folder)
    }

    /// Returns a builder for opening a store, with the defaults of [`Store::open`].
    pub fn options() -> OpenOptions {
        OpenOptions {
            sharing: Sharing::Exclusive,
            mode: Mode::ReadWrite,
            create: true,
            claims: false,
            replica: None,
        }
    }
}

impl OpenOptions {
    /// Lets several processes use the store. Overrides [`attached`](Self::attached).
    ///
    /// The first process opens the store and the others forward their calls to it. When it exits,
    /// another process takes over and interrupted calls are retried. It also steps aside for
    /// `Host::open` and `consilience serve`, unless it has connected the store itself.
    ///
    /// Only the process that has the store open can connect it to peers. See
    /// [`Store::when_opened`].
    pub fn shared(mut self) -> Self {
        self.sharing = Sharing::Shared;
        self
    }

    /// Opens the store for a server: processes that [share](Self::shared) it step aside, and
    /// opening waits for that.
    #[doc(hidden)]
    pub fn claimed(mut self) -> Self {
        self.claims = true;
        self
    }

    /// Only forwards calls to the process that has the store open, and never takes over from it.
    /// Opening fails if there is no such process. Overrides [`shared`](Self::shared).
    pub fn attached(mut self) -> Self {
        self.sharing = Sharing::Attached;
        self
    }

    /// Makes every call through this handle that would change the store or its cluster fail with
    /// [`ErrorKind::ReadOnly`]. The store is neither created nor
    /// migrated from an earlier format.
    ///
    /// This restricts the handle, not the files. Other processes can still write, and the process
    /// that has the store open still recovers from a crash, updates indexes and expires the trash.
    /// To keep the files unchanged, make the directory read-only.
    pub fn read_only(mut self) -> Self {
        self.mode = Mode::ReadOnly;
        self
    }

    /// Sets whether a missing store is created. Defaults to `true`. If `false`, opening a missing
    /// store fails with [`ErrorKind::NoStore`].
    pub fn create(mut self, create: bool) -> Self {
        self.create = create;
        self
    }

    /// Derives the replica id from `name`, so that a node that returns with an empty disk takes the
    /// place of its predecessor. Its confidences then replace those of the predecessor, and its
    /// peers [forget](crate::Cluster::replaced_peers) that node.
    ///
    /// **Give each node of a cluster its own name.** If two running nodes have the same one, the
    /// node that started later uses a random id until the other has stopped.
    ///
    /// An existing store keeps its confidences, which takes one pass over its patterns. If it was
    /// copied or had another name, they may be another node's, and count separately until they are
    /// [removed](crate::Maintenance::remove_opinions). The name is ignored if the store is
    /// read-only, or if another process has it open.
    pub fn replica(mut self, name: impl Into<String>) -> Self {
        self.replica = Some(name.into());
        self
    }

    /// Opens the store in `directory`.
    ///
    /// Fails with [`ErrorKind::Locked`] if the store is already open,
    /// unless it is [`shared`](Self::shared) or [`attached`](Self::attached).
    pub fn open(&self, directory: impl AsRef<Path>) -> Result<Store> {
        let directory = directory.as_ref();
        if self.replica.as_deref().map(str::trim) == Some("") {
            return Err(Error::new(ErrorKind::Invalid, "the replica name is empty"));
        }

        let must_exist = !self.create || self.mode == Mode::ReadOnly;
        let migrate = match self.mode {
            Mode::ReadWrite => format0::migrate,
            Mode::ReadOnly => format0::refuse,
        };

        let access = match self.sharing {
            Sharing::Exclusive if self.claims => Access::claim(directory, must_exist, migrate),
            Sharing::Shared if self.claims => Access::share(directory, must_exist, migrate)
                .map(|access| access.with_claim(Claim::of_store(directory))),
            Sharing::Exclusive => Access::open(directory, must_exist, migrate),
            Sharing::Shared => Access::share(directory, must_exist, migrate),
            Sharing::Attached => Access::attach(directory),
        };
        let access = match access {
            Ok(access) => access,
            Err(error) => return read_unmigrated(directory, error),
        };
        let store = Store::new(access, self.mode);
        if let (Some(name), Mode::ReadWrite) = (&self.replica, self.mode) {
            take_name(&store, name)?;
        }
        store.watch_claims()?;
        Ok(store)
    }
}

/// Handles the `error` of opening a store, whose cause may be a migration that cannot write.
fn read_unmigrated(directory: &Path, error: Error) -> Result<Store> {
    let cannot_write =
        error.kind() == ErrorKind::ReadOnly || error.reason() == Some(ErrorReason::DiskFull);
    if cannot_write && let Ok(Some(store)) = format0::read(directory) {
        tracing::warn!(%error, "opening a read-only copy of the store's patterns");
        return Ok(store);
    }

    match error.reason() {
        Some(ErrorReason::PermissionDenied) => Err(with_denial(error, directory)),
        _ => Err(error),
    }
}

fn take_name(store: &Store, name: &str) -> Result<()> {
    let replica = ReplicaId::from_name(name);
    let Some(local) = store.local() else {
        if store.incarnations()?.replica != replica {
            tracing::warn!(
                name,
                "ignoring the replica name: another process has the store open"
            );
        }
        return Ok(());
    };

    match local.take_name(replica) {
        Err(error)
            if error.kind() == ErrorKind::ReadOnly
                || error.reason() == Some(ErrorReason::DiskFull) =>
        {
            tracing::warn!(name, %error, "cannot save the replica name until the next start");
            Ok(())
        }
        result => result,
    }
}
