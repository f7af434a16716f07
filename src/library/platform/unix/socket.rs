//! Connections between processes of the same user, over Unix domain sockets.

use std::fs::{self, File, Permissions};
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{self, Path, PathBuf};
use std::time::Duration;

/// The longest socket path, in bytes. Linux allows 4 more than macOS.
const PATH_MAX: usize = 103;

/// Accepts connections from other processes.
#[derive(Debug)]
pub struct Listener(UnixListener);

impl Listener {
    /// Creates the file `path`, through which only the current user can connect. Fails if it
    /// exists.
    pub fn bind(path: &Path) -> io::Result<Self> {
        let listener = with_short_path(path, |path| UnixListener::bind(path))?;
        fs::set_permissions(path, Permissions::from_mode(0o600))?;
        Ok(Self(listener))
    }

    /// Waits for the next connection.
    pub fn accept(&mut self) -> io::Result<Stream> {
        let (stream, _) = self.0.accept()?;
        Ok(Stream(stream))
    }
}

/// One end of a connection.
#[derive(Debug)]
pub struct Stream(UnixStream);

impl Stream {
    /// Connects to the [`Listener`] that has created `path`.
    pub fn connect(path: &Path) -> io::Result<Self> {
        with_short_path(path, |path| UnixStream::connect(path)).map(Self)
    }

    /// Limits how long a read waits. It can be repeated after it has timed out.
    pub fn set_read_timeout(&mut self, timeout: Duration) -> io::Result<()> {
        unless_closed(self.0.set_read_timeout(Some(timeout)))
    }

    /// Limits how long a write waits. It can be repeated if it fails with `WouldBlock`.
    pub fn set_write_timeout(&mut self, timeout: Duration) -> io::Result<()> {
        unless_closed(self.0.set_write_timeout(Some(timeout)))
    }

    /// Creates another handle to the same connection.
    pub fn try_clone(&self) -> io::Result<Self> {
        self.0.try_clone().map(Self)
    }

    /// Ends the reads of all handles of an accepted connection. Written data is still delivered.
    pub fn disconnect(&self) {
        // This fails only if the connection has already ended.
        let _ = self.0.shutdown(Shutdown::Both);
    }
}

impl Read for Stream {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer)
    }
}

impl Write for Stream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// macOS rejects socket options once the other end has closed. Its last message can still be read.
fn unless_closed(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
        result => result,
    }
}

/// Calls `open` with a path to the same file that is short enough for a socket address.
fn with_short_path<T>(path: &Path, open: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
    let is_too_long = path.as_os_str().len() > PATH_MAX;
    let parts = path.parent().zip(path.file_name());
    let Some((directory, name)) = parts.filter(|_| is_too_long) else {
        return open(path);
    };

    let handle = File::open(directory)?;
    let alias = PathBuf::from(format!("/proc/self/fd/{}", handle.as_raw_fd()));
    if alias.exists() {
        return open(&alias.join(name));
    }

    // Without `/proc`, use a temporary symbolic link. `TMPDIR` itself may be too long.
    let mut builder = tempfile::Builder::new();
    builder.permissions(Permissions::from_mode(0o700));
    let temporary = builder.tempdir_in("/tmp").or_else(|_| builder.tempdir())?;
    let alias = temporary.path().join("s");
    symlink(path::absolute(directory)?, &alias)?;
    open(&alias.join(name))
}
