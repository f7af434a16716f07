//! The types that the implementations for all operating systems have in common.

/// Who may read a new file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Visibility {
    /// Only the current user.
    Private,
    /// The current user, and the group if it can write the directory. Such a group can replace any
    /// file there anyway, and may take turns in using a store. On Windows, only the current user.
    Store,
    /// Whoever the umask allows, or on Windows, the permissions of the directory.
    Default,
}

/// The kind of a file lock. Locks are held by an open file: use a `LockFile` if one must end
/// promptly. They do not keep anyone from reading or writing the file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Lock {
    /// Can be held through several open files at once.
    Shared,
    /// Excludes all other locks.
    Exclusive,
}

/// The properties that tell a file from its copies and from its earlier states.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FileInfo {
    /// Identifies the volume. May change after a reboot.
    pub device: u64,
    /// Identifies the file within its volume.
    pub inode: u64,
    /// The creation time in nanoseconds since the Unix epoch, or 0 if it is unknown or unreliable.
    pub created: u128,
    /// The time of the last change to the data or metadata, as seconds and a fraction.
    pub changed: (i64, i64),
}

impl FileInfo {
    /// Whether both describe the same file, at a time when that file exists.
    pub fn is_same_file(&self, other: &Self) -> bool {
        self.device == other.device && self.inode == other.inode
    }
}
