//! The intercepted functions of the C library: see `README.md`. Each call and its record in the log
//! happen under one lock. `watch.rs` describes the format of the log.
//!
//! Environment variables control the shim:
//!
//! - `SHIM_DIR`: the absolute path of the directory to watch.
//! - `SHIM_LOG`: the file to which records are appended.
//! - `SHIM_KILL_AT`: the number of records after which the process is killed.
//! - `SHIM_QUOTA_BYTES`: how much the files may grow before writes fail with `ENOSPC`.
//! - `SHIM_FAIL_SYNC`: which sync fails with `EIO`, counted from 1. As on Linux, the file's other
//!   handles then fail their next sync.
//! - `SHIM_FAIL_WRITE`: which write fails with `EIO`, counted from 1.
//! - `SHIM_SYNC_DELAY_MS`: how much longer each sync takes.
//! - `SHIM_LIFT`: a file whose existence ends the quota, the failures and the delay.
//! - `SHIM_CLOCK`: a file with the seconds to add to the wall clock.
//!
//! After each successful write, the child writes to `$SHIM_DIR.acks`. The shim records that too, so
//! the log shows which writes must survive.

mod clock;
mod data;
mod names;
mod real;
mod watch;

use std::ffi::{VaList, c_char, c_int, c_uint, c_void};

use clock::Time;
use real::{AT_FDCWD, AT_REMOVEDIR, O_CREAT, O_TRUNC, O_WRONLY};

/// Exports C functions that forward their arguments to the hooks.
macro_rules! hooks {
    ($(fn $name:ident($($parameters:tt)*) -> $result:ty = $to:expr;)+) => { $(
        #[doc = concat!("As `", stringify!($name), "` of the C library.")]
        #[unsafe(no_mangle)]
        pub unsafe extern "C" fn $name($($parameters)*) -> $result {
            // SAFETY: the caller upholds the contract of the C function.
            unsafe { $to }
        }
    )+ };
}

const CREATES: c_int = O_WRONLY | O_CREAT | O_TRUNC;

/// Returns the mode of a call to `open`, which has one only if it may create a file.
unsafe fn mode(flags: c_int, mut arguments: VaList) -> c_uint {
    // `O_TMPFILE` consists of this bit and `O_DIRECTORY`, whose value depends on the processor.
    const TMPFILE_BIT: c_int = 0o20_000_000;
    if flags & (O_CREAT | TMPFILE_BIT) == 0 {
        return 0;
    }
    // SAFETY: with these flags, the caller must pass a mode.
    unsafe { arguments.next_arg() }
}

// On 64-bit Linux, the variadic argument of `fcntl` is passed like a fixed third argument.
hooks! {
    fn open(path: *const c_char, flags: c_int, rest: ...) -> c_int
        = names::openat(AT_FDCWD, path, flags, mode(flags, rest));
    fn open64(path: *const c_char, flags: c_int, rest: ...) -> c_int
        = names::openat(AT_FDCWD, path, flags, mode(flags, rest));
    fn openat(dir: c_int, path: *const c_char, flags: c_int, rest: ...) -> c_int
        = names::openat(dir, path, flags, mode(flags, rest));
    fn openat64(dir: c_int, path: *const c_char, flags: c_int, rest: ...) -> c_int
        = names::openat(dir, path, flags, mode(flags, rest));
    fn creat(path: *const c_char, mode: c_uint) -> c_int
        = names::openat(AT_FDCWD, path, CREATES, mode);
    fn creat64(path: *const c_char, mode: c_uint) -> c_int
        = names::openat(AT_FDCWD, path, CREATES, mode);
    fn close(fd: c_int) -> c_int = names::close(fd);
    fn fcntl(fd: c_int, command: c_int, argument: usize) -> c_int
        = names::fcntl(fd, command, argument);
    fn fcntl64(fd: c_int, command: c_int, argument: usize) -> c_int
        = names::fcntl(fd, command, argument);
    fn dup(fd: c_int) -> c_int = names::dup(fd);
    fn dup2(from: c_int, to: c_int) -> c_int = names::dup2(from, to);
    fn dup3(from: c_int, to: c_int, flags: c_int) -> c_int = names::dup3(from, to, flags);
    fn rename(from: *const c_char, to: *const c_char) -> c_int
        = names::renameat(AT_FDCWD, from, AT_FDCWD, to);
    fn renameat(from_dir: c_int, from: *const c_char, to_dir: c_int, to: *const c_char) -> c_int
        = names::renameat(from_dir, from, to_dir, to);
    fn unlink(path: *const c_char) -> c_int = names::unlinkat(AT_FDCWD, path, 0);
    fn rmdir(path: *const c_char) -> c_int = names::unlinkat(AT_FDCWD, path, AT_REMOVEDIR);
    fn unlinkat(dir: c_int, path: *const c_char, flags: c_int) -> c_int
        = names::unlinkat(dir, path, flags);
    fn mkdir(path: *const c_char, mode: c_uint) -> c_int = names::mkdirat(AT_FDCWD, path, mode);
    fn mkdirat(dir: c_int, path: *const c_char, mode: c_uint) -> c_int
        = names::mkdirat(dir, path, mode);
}

hooks! {
    fn clock_gettime(clock: c_int, time: *mut Time) -> c_int = clock::clock_gettime(clock, time);
}

hooks! {
    fn write(fd: c_int, data: *const c_void, size: usize) -> isize = data::write(fd, data, size);
    fn writev(fd: c_int, parts: *const c_void, count: c_int) -> isize
        = data::writev(fd, parts, count);
    fn pwrite(fd: c_int, data: *const c_void, size: usize, offset: i64) -> isize
        = data::pwrite(fd, data, size, offset);
    fn pwrite64(fd: c_int, data: *const c_void, size: usize, offset: i64) -> isize
        = data::pwrite(fd, data, size, offset);
    fn ftruncate(fd: c_int, length: i64) -> c_int = data::ftruncate(fd, length);
    fn ftruncate64(fd: c_int, length: i64) -> c_int = data::ftruncate(fd, length);
    fn fallocate(fd: c_int, mode: c_int, offset: i64, length: i64) -> c_int
        = data::fallocate(fd, mode, offset, length);
    fn fallocate64(fd: c_int, mode: c_int, offset: i64, length: i64) -> c_int
        = data::fallocate(fd, mode, offset, length);
    fn posix_fallocate(fd: c_int, offset: i64, length: i64) -> c_int
        = data::posix_fallocate(fd, offset, length);
    fn posix_fallocate64(fd: c_int, offset: i64, length: i64) -> c_int
        = data::posix_fallocate(fd, offset, length);
    fn fsync(fd: c_int) -> c_int = data::fsync(fd);
    fn fdatasync(fd: c_int) -> c_int = data::fdatasync(fd);
    fn sync_file_range(fd: c_int, offset: i64, length: i64, flags: c_uint) -> c_int
        = data::sync_file_range(fd, offset, length, flags);
    fn copy_file_range(
        from: c_int, from_at: *mut i64, to: c_int, to_at: *mut i64, size: usize, flags: c_uint
    ) -> isize = data::copy_file_range(from, from_at, to, to_at, size, flags);
    fn sendfile(to: c_int, from: c_int, from_at: *mut i64, size: usize) -> isize
        = data::sendfile(to, from, from_at, size);
    fn sendfile64(to: c_int, from: c_int, from_at: *mut i64, size: usize) -> isize
        = data::sendfile(to, from, from_at, size);
    fn splice(
        from: c_int, from_at: *mut i64, to: c_int, to_at: *mut i64, size: usize, flags: c_uint
    ) -> isize = data::splice(from, from_at, to, to_at, size, flags);
}
