//! Connections between processes of the same user, over named pipes.
//!
//! Pipes live in a namespace of their own, which all users share. So a listener picks a random
//! name, and writes it to the file where Unix has the socket. The pipe admits only its owner, and a
//! client checks that owner, because another user could take the name after a crash.
//!
//! All I/O is overlapped, which is the only way to give it a timeout.

use std::ffi::OsStr;
use std::fmt;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::windows::fs::OpenOptionsExt;
use std::os::windows::io::AsRawHandle;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{mem, ptr, thread};

use windows_sys::Win32::Foundation::{
    ERROR_BROKEN_PIPE, ERROR_IO_PENDING, ERROR_NO_DATA, ERROR_OPERATION_ABORTED, ERROR_PIPE_BUSY,
    ERROR_PIPE_CONNECTED, ERROR_PIPE_NOT_CONNECTED, HANDLE, WAIT_OBJECT_0,
};
use windows_sys::Win32::Storage::FileSystem::{
    FILE_FLAG_FIRST_PIPE_INSTANCE, FILE_FLAG_OVERLAPPED, PIPE_ACCESS_DUPLEX, ReadFile,
    SECURITY_IDENTIFICATION, WriteFile,
};
use windows_sys::Win32::System::IO::{CancelIoEx, GetOverlappedResult, OVERLAPPED};
use windows_sys::Win32::System::Pipes::{
    ConnectNamedPipe, CreateNamedPipeW, PIPE_REJECT_REMOTE_CLIENTS, PIPE_TYPE_BYTE,
    PIPE_UNLIMITED_INSTANCES,
};
use windows_sys::Win32::System::Threading::{CreateEventW, INFINITE, WaitForSingleObject};

use super::file::create_file;
use super::security::{Descriptor, is_own};
use super::win32::{check, has_code, own_handle, wide};
use crate::platform::types::Visibility;

/// The start of each pipe name. 32 random hexadecimal digits follow.
const PREFIX: &str = r"\\.\pipe\consilience-";
/// The buffer size in each direction, and the most bytes per read or write.
const BUFFER_SIZE: u32 = 64 * 1024;
/// How long a client waits while the listener is busy with other new connections.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A cancelled write may have been read in part, which makes the connection unusable. So a write
/// waits at least this long.
const WRITE_TIMEOUT_MIN: Duration = Duration::from_secs(30);

/// Accepts connections from other processes.
pub struct Listener {
    name: Vec<u16>,
    /// The instance of the pipe to which the next client connects.
    next: File,
}

impl fmt::Debug for Listener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Listener").finish_non_exhaustive()
    }
}

impl Listener {
    /// Creates the file `path`, through which only the current user can connect. Fails if it
    /// exists.
    pub fn bind(path: &Path) -> io::Result<Self> {
        let random = || getrandom::u64().map_err(|error| io::Error::other(error.to_string()));
        let id = format!("{:016x}{:016x}", random()?, random()?);
        let name = wide(OsStr::new(&format!("{PREFIX}{id}")))?;
        let next = create_instance(&name, FILE_FLAG_FIRST_PIPE_INSTANCE)?;

        create_file(path, Visibility::Private)?.write_all(id.as_bytes())?;
        Ok(Self { name, next })
    }

    /// Waits for the next connection.
    pub fn accept(&mut self) -> io::Result<Stream> {
        // SAFETY: `overlapped` keeps its arguments valid until the operation has ended.
        let connect = |pipe, state| unsafe { ConnectNamedPipe(pipe, state) };
        let result = overlapped(&self.next, None, &AtomicBool::new(false), connect);

        let pipe = mem::replace(&mut self.next, create_instance(&self.name, 0)?);
        match result {
            // These codes mean that the client came first, and has possibly left already.
            Err(error) if !has_code(&error, &[ERROR_PIPE_CONNECTED, ERROR_NO_DATA]) => Err(error),
            _ => Ok(Stream::new(pipe)),
        }
    }
}

fn create_instance(name: &[u16], flags: u32) -> io::Result<File> {
    let descriptor = Descriptor::private()?;
    let attributes = descriptor.attributes();
    // SAFETY: the name is NUL-terminated, all pointers outlive the call, and the handle is new.
    let pipe = unsafe {
        own_handle(CreateNamedPipeW(
            name.as_ptr(),
            PIPE_ACCESS_DUPLEX | FILE_FLAG_OVERLAPPED | flags,
            PIPE_TYPE_BYTE | PIPE_REJECT_REMOTE_CLIENTS,
            PIPE_UNLIMITED_INSTANCES,
            BUFFER_SIZE,
            BUFFER_SIZE,
            0,
            &raw const attributes,
        ))
    };
    pipe.map(File::from)
}

/// One end of a connection.
pub struct Stream {
    pipe: File,
    read_timeout: Option<Duration>,
    write_timeout: Option<Duration>,
    /// Shared by all handles of the connection.
    is_disconnected: Arc<AtomicBool>,
}

impl fmt::Debug for Stream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Stream").finish_non_exhaustive()
    }
}

#[allow(clippy::unnecessary_wraps, reason = "the setters can fail on Unix")]
impl Stream {
    fn new(pipe: File) -> Self {
        Self {
            pipe,
            read_timeout: None,
            write_timeout: None,
            is_disconnected: Arc::default(),
        }
    }

    /// Connects to the [`Listener`] that has created `path`.
    pub fn connect(path: &Path) -> io::Result<Self> {
        let id = fs::read(path)?;
        if id.len() != 32 || !id.iter().all(u8::is_ascii_hexdigit) {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        let name = format!("{PREFIX}{}", String::from_utf8_lossy(&id));

        let mut options = OpenOptions::new();
        options
            .read(true)
            .write(true)
            .custom_flags(FILE_FLAG_OVERLAPPED);
        // Do not let the listener act on behalf of this process.
        options.security_qos_flags(SECURITY_IDENTIFICATION);

        let deadline = Instant::now() + CONNECT_TIMEOUT;
        let pipe = loop {
            match options.open(&name) {
                Err(error) if has_code(&error, &[ERROR_PIPE_BUSY]) && Instant::now() < deadline => {
                    thread::sleep(Duration::from_millis(1));
                }
                result => break result?,
            }
        };

        if !is_own(&pipe)? {
            let message = "the pipe belongs to another user";
            return Err(io::Error::new(io::ErrorKind::PermissionDenied, message));
        }
        Ok(Self::new(pipe))
    }

    /// Limits how long a read waits. It can be repeated after it has timed out.
    pub fn set_read_timeout(&mut self, timeout: Duration) -> io::Result<()> {
        self.read_timeout = Some(timeout);
        Ok(())
    }

    /// Limits how long a write waits, to no less than 30 s. A timeout ends the connection.
    pub fn set_write_timeout(&mut self, timeout: Duration) -> io::Result<()> {
        self.write_timeout = Some(timeout.max(WRITE_TIMEOUT_MIN));
        Ok(())
    }

    /// Creates another handle to the same connection.
    pub fn try_clone(&self) -> io::Result<Self> {
        let pipe = self.pipe.try_clone()?;
        Ok(Self {
            pipe,
            is_disconnected: self.is_disconnected.clone(),
            ..*self
        })
    }

    /// Ends the reads of all handles of an accepted connection. Written data is still delivered.
    pub fn disconnect(&self) {
        // `DisconnectNamedPipe` would discard a reply that the client has not read yet.
        self.is_disconnected.store(true, Ordering::SeqCst);
        // SAFETY: the handle is valid. The call fails only if no operation is pending.
        unsafe { CancelIoEx(self.pipe.as_raw_handle(), ptr::null()) };
    }
}

impl Read for Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = chunk_length(buffer);
        // SAFETY: the buffer has `length` bytes, and `overlapped` waits until the read has ended.
        let read = |pipe, state| unsafe {
            ReadFile(pipe, buffer.as_mut_ptr(), length, ptr::null_mut(), state)
        };
        match overlapped(&self.pipe, self.read_timeout, &self.is_disconnected, read) {
            Err(_) if self.is_disconnected.load(Ordering::SeqCst) => Ok(0),
            Err(error) if has_code(&error, &[ERROR_BROKEN_PIPE, ERROR_PIPE_NOT_CONNECTED]) => Ok(0),
            result => result,
        }
    }
}

impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = chunk_length(bytes);
        // SAFETY: there are `length` bytes, and `overlapped` waits until the write has ended.
        let write = |pipe, state| unsafe {
            WriteFile(pipe, bytes.as_ptr(), length, ptr::null_mut(), state)
        };
        overlapped(&self.pipe, self.write_timeout, &self.is_disconnected, write).map_err(|error| {
            match error.kind() {
                io::ErrorKind::TimedOut => {
                    io::Error::new(io::ErrorKind::BrokenPipe, "the other process does not read")
                }
                _ => error,
            }
        })
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn chunk_length(bytes: &[u8]) -> u32 {
    u32::try_from(bytes.len()).map_or(BUFFER_SIZE, |length| length.min(BUFFER_SIZE))
}

/// Starts an overlapped operation, and returns the number of bytes that it has transferred.
///
/// The operation has always ended when this returns. It is cancelled after `timeout`, or at once if
/// `is_cancelled` is set.
fn overlapped(
    pipe: &File,
    timeout: Option<Duration>,
    is_cancelled: &AtomicBool,
    start: impl FnOnce(HANDLE, *mut OVERLAPPED) -> i32,
) -> io::Result<usize> {
    // SAFETY: the attributes and the name are optional, and the handle is new.
    let event = unsafe { own_handle(CreateEventW(ptr::null(), 1, 0, ptr::null())) }?;
    let pipe = pipe.as_raw_handle();
    let mut state = OVERLAPPED {
        hEvent: event.as_raw_handle(),
        ..OVERLAPPED::default()
    };
    let state = &raw mut state;

    let is_pending = match check(start(pipe, state)) {
        Ok(()) => false,
        Err(error) if has_code(&error, &[ERROR_IO_PENDING]) => true,
        Err(error) => return Err(error),
    };

    // The flag is read after the start, so a concurrent `disconnect` cannot miss the operation.
    let timeout = if is_cancelled.load(Ordering::SeqCst) {
        Some(Duration::ZERO)
    } else {
        timeout
    };
    let milliseconds = timeout.and_then(|timeout| u32::try_from(timeout.as_millis()).ok());
    let milliseconds = milliseconds.unwrap_or(INFINITE);
    let mut count = 0;
    // SAFETY: `state` belongs to the operation, and the last call waits until that has ended.
    let result = unsafe {
        if is_pending && WaitForSingleObject(event.as_raw_handle(), milliseconds) != WAIT_OBJECT_0 {
            CancelIoEx(pipe, state);
        }
        check(GetOverlappedResult(pipe, state, &raw mut count, 1))
    };

    match result {
        Err(error) if has_code(&error, &[ERROR_OPERATION_ABORTED]) => {
            Err(io::ErrorKind::TimedOut.into())
        }
        result => result.map(|()| count as usize),
    }
}
