//! Shim state: the watched directory, the open files under it, the log and the faults to inject.

use std::ffi::{CString, c_char, c_int, c_void};
use std::os::unix::ffi::OsStringExt;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::Duration;

use crate::real::{self, libc};

/// Descriptors beyond this cannot be watched; the default limit of a process is 1,024.
const DESCRIPTORS_MAX: usize = 4_096;
/// The reserved handle of the acknowledgement file.
const ACKS: u32 = u32::MAX;
/// Set in a handle whose file was opened for appending.
pub const APPENDS: u32 = 1 << 30;

/// The kinds of log records.
///
/// A record is `length: u32, kind: u8, body`, all little-endian; the length counts kind and body. A
/// handle is a number that one process gives to one open file and never again; paths are relative
/// to `$SHIM_DIR`.
///
/// - 0 start of a process: empty.
/// - 1 open: handle u32, flags u32, path.
/// - 2 write: handle u32, offset u64, data.
/// - 3 sync: handle u32, how u8: 0 `fsync`, 1 `fdatasync`, 2 `sync_file_range`.
/// - 4 set the length: handle u32, length u64.
/// - 5 rename: length of the first path u32, from, to.
/// - 6 unlink: path.
/// - 7 mkdir: path.
/// - 8 rmdir: path.
/// - 9 acknowledgement: data.
/// - 10 fault: what failed u8: 2 a write, 3 a sync, 4 for want of space; path.
#[derive(Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum Kind {
    Start = 0,
    Open = 1,
    Write = 2,
    Sync = 3,
    SetLength = 4,
    Rename = 5,
    Unlink = 6,
    Mkdir = 7,
    Rmdir = 8,
    Ack = 9,
    Fault = 10,
}

/// The kind of file that a watched descriptor refers to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Watched {
    File(u32),
    Acks,
}

/// Maps each file descriptor to its handle, or to 0 if it is not watched.
static HANDLES: [AtomicU32; DESCRIPTORS_MAX] = [const { AtomicU32::new(0) }; DESCRIPTORS_MAX];

/// The settings of the process, read once.
pub struct Watch {
    dir: Vec<u8>,
    acks: Vec<u8>,
    lift_file: Option<CString>,
    kill_at: Option<u64>,
    fail_sync: Option<u64>,
    fail_write: Option<u64>,
    sync_delay: Option<Duration>,
    state: Mutex<State>,
}

/// The mutable state. Its lock is held across a call and the write of its log record.
pub struct State {
    log: Option<c_int>,
    /// The path of each handle; the first handle is 1.
    paths: Vec<Vec<u8>>,
    /// Handles whose next sync must fail too.
    pending_errors: Vec<u32>,
    records: u64,
    syncs: u64,
    writes: u64,
    pub quota_left: Option<u64>,
}

/// Returns the settings of this process, or `None` if no directory is watched.
pub fn watch() -> Option<&'static Watch> {
    static WATCH: OnceLock<Option<Watch>> = OnceLock::new();
    WATCH.get_or_init(Watch::from_environment).as_ref()
}

/// Looks up a descriptor. Returns `None` if it is not watched.
pub fn watched(fd: c_int) -> Option<(&'static Watch, Watched)> {
    let handle = HANDLES
        .get(usize::try_from(fd).ok()?)?
        .load(Ordering::Relaxed);
    match handle {
        0 => None,
        ACKS => Some((watch()?, Watched::Acks)),
        handle => Some((watch()?, Watched::File(handle))),
    }
}

/// Gives the descriptor `to` the same handle as `from`.
pub fn copy_handle(from: c_int, to: c_int) {
    let of = |fd: c_int| usize::try_from(fd).ok().and_then(|at| HANDLES.get(at));
    if let (Some(from), Some(to)) = (of(from), of(to)) {
        to.store(from.load(Ordering::Relaxed), Ordering::Relaxed);
    }
}

/// Stops watching a descriptor.
pub fn clear_handle(fd: c_int) {
    if let Some(handle) = usize::try_from(fd).ok().and_then(|at| HANDLES.get(at)) {
        handle.store(0, Ordering::Relaxed);
    }
}

fn variable(name: &str) -> Option<Vec<u8>> {
    std::env::var_os(name).map(OsStringExt::into_vec)
}

fn number(name: &str) -> Option<u64> {
    let text = variable(name)?;
    let number = std::str::from_utf8(&text)
        .ok()
        .and_then(|text| text.parse().ok());
    Some(number.expect("the variable is a number"))
}

fn c_string(bytes: Vec<u8>) -> CString {
    CString::new(bytes).expect("environment variables contain no NUL bytes")
}

impl Watch {
    fn from_environment() -> Option<Self> {
        let dir = variable("SHIM_DIR")?;
        let acks = [&dir[..], b".acks"].concat();
        let log = variable("SHIM_LOG").map(|path| {
            let path = c_string(path);
            let flags = real::O_WRONLY | real::O_CREAT | real::O_APPEND | real::O_CLOEXEC;
            // SAFETY: the path is a C string.
            let log = unsafe { libc::openat(real::AT_FDCWD, path.as_ptr(), flags, 0o600) };
            assert!(log >= 0, "failed to open the log");
            log
        });
        let state = State {
            log,
            paths: Vec::new(),
            pending_errors: Vec::new(),
            records: 0,
            syncs: 0,
            writes: 0,
            quota_left: number("SHIM_QUOTA_BYTES"),
        };
        state.append(Kind::Start, &[]);
        Some(Self {
            dir,
            acks,
            lift_file: variable("SHIM_LIFT").map(c_string),
            kill_at: number("SHIM_KILL_AT"),
            fail_sync: number("SHIM_FAIL_SYNC"),
            fail_write: number("SHIM_FAIL_WRITE"),
            sync_delay: number("SHIM_SYNC_DELAY_MS").map(Duration::from_millis),
            state: Mutex::new(state),
        })
    }

    pub fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns `path` relative to the watched directory, or `None` if it is outside.
    pub fn relative_path<'a>(&self, path: &'a [u8]) -> Option<&'a [u8]> {
        match path.strip_prefix(&self.dir[..])? {
            [] => Some(&[]),
            [b'/', rest @ ..] => Some(rest),
            _ => None,
        }
    }

    /// Starts watching a newly opened descriptor if its path is watched.
    pub fn adopt(&self, state: &mut State, fd: c_int, path: &[u8], flags: c_int) {
        let handle = if path == self.acks {
            ACKS
        } else if let Some(path) = self.relative_path(path) {
            state.paths.push(path.to_vec());
            let number =
                u32::try_from(state.paths.len()).expect("the number of opened files fits in a u32");
            let (handle, flag_bytes) = (number.to_le_bytes(), flags.to_le_bytes());
            self.record(state, Kind::Open, &[&handle, &flag_bytes, path]);
            number
                | if flags & real::O_APPEND == 0 {
                    0
                } else {
                    APPENDS
                }
        } else {
            0
        };
        let slot = usize::try_from(fd).ok().and_then(|at| HANDLES.get(at));
        match slot {
            Some(slot) => slot.store(handle, Ordering::Relaxed),
            None => assert!(handle == 0, "too many open files to watch them all"),
        }
    }

    /// Writes one record, then kills the process if the count has reached `SHIM_KILL_AT`.
    pub fn record(&self, state: &mut State, kind: Kind, parts: &[&[u8]]) {
        state.append(kind, parts);
        state.records += 1;
        if self.kill_at == Some(state.records) {
            // SAFETY: this kills only the current process, before it can make another call.
            unsafe { real::kill(real::getpid(), real::SIGKILL) };
        }
    }

    /// Waits as long as a slow disk takes to sync.
    pub fn delay_sync(&self, state: &mut State, handle: u32) {
        if let Some(delay) = self.sync_delay
            && self.fault(state, Kind::Sync, handle)
        {
            std::thread::sleep(delay);
        }
    }

    /// Whether this sync must fail. As on Linux, a writeback error is reported
    /// once through every open handle.
    pub fn sync_fails(&self, state: &mut State, handle: u32) -> bool {
        state.syncs += 1;
        if let Some(at) = state
            .pending_errors
            .iter()
            .position(|pending| *pending == handle)
        {
            state.pending_errors.swap_remove(at);
            return self.fault(state, Kind::Sync, handle);
        }
        if self.fail_sync != Some(state.syncs) || !self.fault(state, Kind::Sync, handle) {
            return false;
        }
        let path = |handle| state.path(handle);
        let open = HANDLES.iter().map(|other| other.load(Ordering::Relaxed));
        let others = open.filter(|other| ![0, ACKS, handle].contains(other));
        let same = others
            .filter(|other| path(*other) == path(handle))
            .collect();
        state.pending_errors = same;
        true
    }

    /// Whether this write is the one that must fail.
    pub fn write_fails(&self, state: &mut State, handle: u32) -> bool {
        state.writes += 1;
        self.fail_write == Some(state.writes) && self.fault(state, Kind::Write, handle)
    }

    /// Returns how many bytes of a write to `span`, in a file of `size` bytes, fit within the
    /// quota, or `None` if none do.
    pub fn grant_space(
        &self,
        state: &mut State,
        handle: u32,
        size: u64,
        span: (u64, u64),
    ) -> Option<u64> {
        let (start, end) = span;
        let quota = state.quota_left.unwrap_or(u64::MAX);
        let shortfall = end.saturating_sub(size).saturating_sub(quota);
        match (end - start).saturating_sub(shortfall) {
            0 if end > start && self.fault(state, Kind::SetLength, handle) => None,
            0 => Some(end - start),
            granted => Some(granted),
        }
    }

    /// Records a fault and returns `true`, unless the `SHIM_LIFT` file has disabled faults.
    fn fault(&self, state: &mut State, kind: Kind, handle: u32) -> bool {
        // SAFETY: the path is a C string; mode 0 (`F_OK`) tests for existence.
        let exists = |path: &CString| unsafe { real::access(path.as_ptr(), 0) } == 0;
        if self.lift_file.as_ref().is_some_and(exists) {
            state.quota_left = None;
            return false;
        }
        let path = state.path(handle).to_vec();
        self.record(state, Kind::Fault, &[&[kind as u8], &path]);
        true
    }
}

impl State {
    fn path(&self, handle: u32) -> &[u8] {
        &self.paths[(handle & !APPENDS) as usize - 1]
    }

    /// Updates the remaining quota after a file has changed size.
    pub fn account(&mut self, before: u64, after: u64) {
        if let Some(quota) = &mut self.quota_left {
            *quota = (*quota + before).saturating_sub(after);
        }
    }

    fn append(&self, kind: Kind, parts: &[&[u8]]) {
        let Some(log) = self.log else { return };
        let size: usize = parts.iter().map(|part| part.len()).sum();
        let length = u32::try_from(size + 1)
            .expect("a record is smaller than 4 GiB")
            .to_le_bytes();
        let mut record = Vec::with_capacity(size + 5);
        record.extend_from_slice(&length);
        record.push(kind as u8);
        for part in parts {
            record.extend_from_slice(part);
        }
        let mut rest = &record[..];
        while !rest.is_empty() {
            // SAFETY: the buffer is `rest`.
            let wrote = unsafe { libc::write(log, rest.as_ptr().cast::<c_void>(), rest.len()) };
            rest = &rest[usize::try_from(wrote).expect("failed to write the log")..];
        }
    }
}

/// Returns the length of an open file, preserving its offset.
pub fn length(fd: c_int) -> u64 {
    // SAFETY: lseek takes any descriptor and any position.
    unsafe {
        let at = real::lseek(fd, 0, real::SEEK_CUR);
        let length = real::lseek(fd, 0, real::SEEK_END);
        real::lseek(fd, at, real::SEEK_SET);
        u64::try_from(length).unwrap_or(0)
    }
}

/// Returns the length of the file at a path, or 0 if it does not exist.
pub unsafe fn length_at(dir: c_int, path: *const c_char) -> u64 {
    // SAFETY: the caller's path is a C string.
    let fd = unsafe { libc::openat(dir, path, real::O_CLOEXEC, 0) };
    if fd < 0 {
        return 0;
    }
    let length = length(fd);
    // SAFETY: the descriptor is ours.
    unsafe { libc::close(fd) };
    // Some systems report `i64::MAX` as the length of a directory, which must not be counted.
    if i64::try_from(length).is_ok_and(|length| length < i64::MAX) {
        length
    } else {
        0
    }
}
