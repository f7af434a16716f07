//! The error type of the store, and conversions from the errors of lower layers.

use std::error::Error as StdError;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::{fmt, io};

use consilience_crdt::model::{Invalid, SpaceName};
use consilience_crdt::replica;
use serde::{Deserialize, Serialize};

pub type Result<T, E = Error> = std::result::Result<T, E>;

/// An error from a store operation. The message describes the problem, [`Error::kind`] classifies
/// it so that a program can react, and [`Error::reason`] tells apart cases of the same kind.
///
/// The message is complete: it includes the text of the error that `source()` returns.
/// Serialization keeps only the kind and the message. Equality ignores the reason and the source.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Error {
    kind: ErrorKind,
    message: String,
    #[serde(skip)]
    suspended: Option<u32>,
    #[serde(skip)]
    reason: Option<ErrorReason>,
    #[serde(skip)]
    source: Option<Source>,
}

/// The cause of an [`Error`]. It is never mutated, so a panic cannot leave it inconsistent.
type Source = Arc<AssertUnwindSafe<Box<dyn StdError + Send + Sync>>>;

/// The category of an [`Error`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ErrorKind {
    /// An argument is invalid. Nothing was changed.
    Invalid,
    /// A space, pattern or peer does not exist, old changes are no longer available, or no process
    /// has the store open.
    NotFound,
    /// The stored data of a pattern cannot be read. A peer may restore it.
    Damaged,
    /// The disk failed or is full, or another I/O operation failed, such as listening on a port.
    /// The message says whether a write may have happened.
    Storage,
    /// The store is read-only.
    ReadOnly,
    /// The directory contains no store.
    NoStore,
    /// The store is already open, in this process or another one, or the process that has it open
    /// cannot serve the call. [`Error::reason`] says which.
    Locked,
    /// The store uses the disk format of another version.
    Format,
    /// A peer cannot be reached.
    Unreachable,
    /// The store is not connected: call `Cluster::connect` first.
    NotConnected,
    /// The store is in another cluster: see `Cluster::leave_and_join`.
    OtherCluster,
    /// The operation timed out.
    Timeout,
    /// The store is overloaded, or the space is being dropped. Try again later.
    Busy,
    /// The store has failed and must be reopened, or the space was dropped from this node:
    /// [`Error::reason`] is then [`ErrorReason::SpaceDropped`].
    Closed,
}

/// The specific condition behind an [`Error`], where its [`ErrorKind`] covers several.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
#[non_exhaustive]
pub enum ErrorReason {
    /// The store is already open, in this process or another one.
    StoreInUse,
    /// The process that has the store open is suspended: see [`Error::suspended_process`].
    ProcessSuspended,
    /// The process that has the store open runs another version than this one. The message names
    /// the older process, which has to be restarted. Nothing was changed.
    ProcessTooOld,
    /// The process that has the store open did not respond in time. The call may still take effect.
    ProcessUnresponsive,
    /// The process that has the store open closed the connection, usually because it exited. The
    /// call may have taken effect.
    ProcessDisconnected,
    /// Another socket is listening on the address.
    AddressInUse,
    /// The address does not belong to this machine.
    AddressNotLocal,
    /// The disk is full, or the user's quota is exhausted.
    DiskFull,
    /// The operating system denied access to a file, socket or port.
    PermissionDenied,
    /// The space is being dropped from this node, and accepts no writes unless the drop fails.
    /// Nothing was changed.
    SpaceDropping,
    /// The space was dropped from this node. Its handles work again once it is added again.
    SpaceDropped,
    /// A shared folder holds only the files of another cluster. Nothing was changed.
    OtherKey,
    /// The store was copied or restored, and syncs with nothing until it is
    /// [released](crate::Cluster::release).
    StoreCopied,
    /// A deletion has applied on this node, but may not reach the others, because this node is
    /// damaged or does not replicate the space. Repeat it on another node.
    DeletedOnlyHere,
}

impl ErrorReason {
    const ALL: [Self; 14] = [
        Self::StoreInUse,
        Self::ProcessSuspended,
        Self::ProcessTooOld,
        Self::ProcessUnresponsive,
        Self::ProcessDisconnected,
        Self::AddressInUse,
        Self::AddressNotLocal,
        Self::DiskFull,
        Self::PermissionDenied,
        Self::SpaceDropping,
        Self::SpaceDropped,
        Self::OtherKey,
        Self::StoreCopied,
        Self::DeletedOnlyHere,
    ];

    /// Returns a name that is stable across versions, such as `disk_full`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::StoreInUse => "store_in_use",
            Self::ProcessSuspended => "process_suspended",
            Self::ProcessTooOld => "process_too_old",
            Self::ProcessUnresponsive => "process_unresponsive",
            Self::ProcessDisconnected => "process_disconnected",
            Self::AddressInUse => "address_in_use",
            Self::AddressNotLocal => "address_not_local",
            Self::DiskFull => "disk_full",
            Self::PermissionDenied => "permission_denied",
            Self::SpaceDropping => "space_dropping",
            Self::SpaceDropped => "space_dropped",
            Self::OtherKey => "other_key",
            Self::StoreCopied => "store_copied",
            Self::DeletedOnlyHere => "deleted_only_here",
        }
    }

    /// The inverse of [`ErrorReason::as_str`].
    pub(crate) fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|reason| reason.as_str() == name)
    }

    fn from_io(kind: io::ErrorKind) -> Option<Self> {
        match kind {
            io::ErrorKind::AddrInUse => Some(Self::AddressInUse),
            io::ErrorKind::AddrNotAvailable => Some(Self::AddressNotLocal),
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Some(Self::DiskFull),
            io::ErrorKind::PermissionDenied => Some(Self::PermissionDenied),
            _ => None,
        }
    }
}

impl Error {
    pub(crate) fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
            suspended: None,
            reason: None,
            source: None,
        }
    }

    /// Creates an error that has `source` as its cause and repeats its message.
    pub(crate) fn wrap(kind: ErrorKind, source: impl StdError + Send + Sync + 'static) -> Self {
        Self::new(kind, source.to_string()).with_source(source)
    }

    /// Creates an error that has `source` as its cause, and derives the reason from it.
    pub(crate) fn from_io(kind: ErrorKind, message: impl Into<String>, source: io::Error) -> Self {
        Self {
            reason: ErrorReason::from_io(source.kind()),
            ..Self::new(kind, message).with_source(source)
        }
    }

    /// Creates an error of kind [`ErrorKind::Locked`]. `reason` is required, because callers handle
    /// each case differently.
    pub(crate) fn locked(reason: ErrorReason, message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Locked, message).with_reason(reason)
    }

    /// The error for a store that is held by the suspended process with this id.
    pub(crate) fn suspended(process: u32) -> Self {
        let message = format!(
            "process {process} has the store open but is suspended: resume it with `kill -CONT {process}`"
        );
        Self {
            suspended: Some(process),
            ..Self::locked(ErrorReason::ProcessSuspended, message)
        }
    }

    /// Names no other space, because a server may pass the message on to one tenant.
    pub(crate) fn no_space(name: &SpaceName) -> Self {
        let message = format!("no space \"{name}\" in this store");
        Self::new(ErrorKind::NotFound, message)
    }

    /// The error for a deletion that has applied here, but may reach no other node, and `why`.
    pub(crate) fn deleted_only_here(kind: ErrorKind, why: &str) -> Self {
        let message =
            format!("the deletion has applied on this node, but may not reach the others: {why}");
        Self::new(kind, message).with_reason(ErrorReason::DeletedOnlyHere)
    }

    /// Returns the category of this error.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Returns the specific condition behind this error, if [`ErrorReason`] has one for it.
    ///
    /// ```
    /// use consilience::{ErrorReason, Store};
    ///
    /// # let directory = tempfile::tempdir()?;
    /// let _first = Store::open(&directory)?;
    /// let error = Store::open(&directory).err().expect("the store is open");
    /// assert_eq!(error.reason(), Some(ErrorReason::StoreInUse));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn reason(&self) -> Option<ErrorReason> {
        self.reason
    }

    /// Returns the id of the process that has the store open, if the call failed because that
    /// process is suspended. Calls succeed again once it resumes or exits.
    pub fn suspended_process(&self) -> Option<u32> {
        self.suspended
    }

    /// Whether the error affects only the pattern being read or written.
    pub(crate) fn is_about_one_pattern(&self) -> bool {
        matches!(self.kind, ErrorKind::Invalid | ErrorKind::Damaged)
    }

    /// Whether the space was dropped or is being dropped.
    pub(crate) fn is_about_a_drop(&self) -> bool {
        matches!(
            self.reason,
            Some(ErrorReason::SpaceDropping | ErrorReason::SpaceDropped)
        )
    }

    /// Whether the whole store is closed, as opposed to one dropped space.
    pub(crate) fn is_store_closed(&self) -> bool {
        self.kind == ErrorKind::Closed && !self.is_about_a_drop()
    }

    #[must_use]
    pub(crate) fn with_reason(mut self, reason: ErrorReason) -> Self {
        self.reason = Some(reason);
        self
    }

    #[must_use]
    pub(crate) fn with_source(mut self, source: impl StdError + Send + Sync + 'static) -> Self {
        self.source = Some(Arc::new(AssertUnwindSafe(Box::new(source))));
        self
    }

    /// Appends `hint` to the message.
    pub(crate) fn with(mut self, hint: &str) -> Self {
        self.message += hint;
        self
    }

    /// Prefixes the message with the operation that was attempted.
    #[must_use]
    pub(crate) fn context(mut self, context: &str) -> Self {
        self.message = format!("{context}: {}", self.message);
        self
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl StdError for Error {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        Some(self.source.as_ref()?.0.as_ref())
    }
}

impl PartialEq for Error {
    fn eq(&self, other: &Self) -> bool {
        self.kind == other.kind
            && self.message == other.message
            && self.suspended == other.suspended
    }
}

impl Eq for Error {}

impl From<Invalid> for Error {
    fn from(error: Invalid) -> Self {
        Self::wrap(ErrorKind::Invalid, error)
    }
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        let kind = match error.kind() {
            io::ErrorKind::ReadOnlyFilesystem => ErrorKind::ReadOnly,
            io::ErrorKind::InvalidData => ErrorKind::Damaged,
            _ => ErrorKind::Storage,
        };

        Self::from_io(kind, error.to_string(), error)
    }
}

impl From<replica::Error> for Error {
    fn from(error: replica::Error) -> Self {
        match error {
            replica::Error::Storage(error) => error.into(),
            replica::Error::Invalid(error) => error.into(),
            replica::Error::Lost(_) => Self::wrap(ErrorKind::Damaged, error),
            replica::Error::Replaced => {
                Self::wrap(ErrorKind::Busy, error).with_reason(ErrorReason::SpaceDropping)
            }
            other => Self::wrap(ErrorKind::Invalid, other),
        }
    }
}

/// The error for a job that the writer thread will never run.
pub fn closed() -> Error {
    Error::new(
        ErrorKind::Closed,
        "the store is closed, or its writer thread has failed",
    )
}
