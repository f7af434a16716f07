//! Builds the system call recorder in `shim/`, runs a test of this binary under it, and parses the
//! recording.

use std::fs::File;
use std::io::{Read as _, Seek as _};
use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use self::library::library;

mod library;

/// The Linux values of `O_CREAT` and `O_TRUNC`.
pub const CREATES: u32 = 0o100;
pub const TRUNCATES: u32 = 0o1000;

/// Time after which a child is considered hung. No assertion depends on this value.
const CHILD_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The system call used to sync a file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SyncCall {
    Fsync,
    Fdatasync,
    /// `sync_file_range`, which does not guarantee durability.
    Range,
}

/// The kind of an injected fault.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Cause {
    Write,
    Sync,
    Space,
}

/// A recorded call. Events are in the order in which the calls succeeded.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Event {
    /// A new process starts. Handles of earlier processes are no longer valid.
    Start,
    Open {
        handle: u32,
        flags: u32,
        path: String,
    },
    Write {
        handle: u32,
        offset: u64,
        data: Vec<u8>,
    },
    Sync {
        handle: u32,
        how: SyncCall,
    },
    SetLength {
        handle: u32,
        length: u64,
    },
    Rename {
        from: String,
        to: String,
    },
    Unlink(String),
    Mkdir(String),
    Rmdir(String),
    /// Data that the child wrote to its acknowledgement file.
    Ack(String),
    /// A fault was injected into a call on this file.
    Fault {
        cause: Cause,
        path: String,
    },
}

/// Creates a scratch directory, in memory if possible. Durability is modeled from the recording, so
/// no real disk is needed.
pub fn scratch() -> tempfile::TempDir {
    let memory = Path::new("/dev/shm");
    if memory.is_dir()
        && let Ok(dir) = tempfile::tempdir_in(memory)
    {
        return dir;
    }
    tempfile::tempdir().unwrap()
}

/// Returns a command that runs the current test in a child process, with `dir` as its input, and
/// records its calls in that directory.
pub fn child(dir: &Path) -> Command {
    let mut command = crate::support::child::command(dir);
    command.env("LD_PRELOAD", library()).env("SHIM_DIR", dir);
    command
}

/// Runs a child to completion and returns its output. Kills it after `CHILD_TIMEOUT`.
pub fn output(mut command: Command) -> Output {
    let mut captures = [tempfile::tempfile().unwrap(), tempfile::tempfile().unwrap()];
    command.stdin(Stdio::null());
    command
        .stdout(captures[0].try_clone().unwrap())
        .stderr(captures[1].try_clone().unwrap());
    let mut child = command.spawn().unwrap();

    let start = Instant::now();
    let mut hung = "";
    let status = loop {
        if let Some(status) = child.try_wait().unwrap() {
            break status;
        }
        if start.elapsed() > CHILD_TIMEOUT {
            hung = "\nit hung and was killed\n";
            child.kill().unwrap();
            break child.wait().unwrap();
        }
        std::thread::park_timeout(POLL_INTERVAL);
    };

    let read = |file: &mut File| {
        let mut text = Vec::new();
        file.rewind()
            .and_then(|()| file.read_to_end(&mut text))
            .unwrap();
        text
    };
    let stdout = read(&mut captures[0]);
    let mut stderr = read(&mut captures[1]);
    stderr.extend_from_slice(hung.as_bytes());
    Output {
        status,
        stdout,
        stderr,
    }
}

/// Parses a recording.
pub fn read_log(path: &Path) -> Vec<Event> {
    let bytes = std::fs::read(path).unwrap();
    let mut rest = &bytes[..];
    let mut events = Vec::new();
    while !rest.is_empty() {
        let length = u32_at(rest, 0) as usize;
        let (record, after) = rest[4..].split_at(length);
        events.push(event(record[0], &record[1..]));
        rest = after;
    }
    events
}

fn event(kind: u8, body: &[u8]) -> Event {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    let handle = || u32_at(body, 0);
    match kind {
        0 => Event::Start,
        1 => Event::Open {
            handle: handle(),
            flags: u32_at(body, 4),
            path: text(&body[8..]),
        },
        2 => Event::Write {
            handle: handle(),
            offset: u64_at(body, 4),
            data: body[12..].to_vec(),
        },
        3 => Event::Sync {
            handle: handle(),
            how: [SyncCall::Fsync, SyncCall::Fdatasync, SyncCall::Range][usize::from(body[4])],
        },
        4 => Event::SetLength {
            handle: handle(),
            length: u64_at(body, 4),
        },
        5 => {
            let (from, to) = body[4..].split_at(u32_at(body, 0) as usize);
            Event::Rename {
                from: text(from),
                to: text(to),
            }
        }
        6 => Event::Unlink(text(body)),
        7 => Event::Mkdir(text(body)),
        8 => Event::Rmdir(text(body)),
        9 => Event::Ack(text(body)),
        10 => {
            let cause = match body[0] {
                2 => Cause::Write,
                3 => Cause::Sync,
                _ => Cause::Space,
            };
            Event::Fault {
                cause,
                path: text(&body[1..]),
            }
        }
        other => panic!("unknown record kind {other} in the log"),
    }
}

fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    u32::from_le_bytes(bytes[offset..offset + 4].try_into().unwrap())
}

fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    u64::from_le_bytes(bytes[offset..offset + 8].try_into().unwrap())
}
