//! Runs the user's `git`, with their configuration and credentials, but never with a prompt.
//!
//! Input and output go through unnamed temporary files. Unlike a pipe, a file cannot block when a
//! process that git has started, such as a shared ssh connection, outlives it.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use itertools::Itertools;

use crate::error::{Context, Error, ErrorKind, Result, require};
use crate::platform::child::{kill_with_descendants, without_terminal};
use crate::remotes::location::{SCHEMES, redact};
use crate::support::text::shorten;

/// A transfer that reports no progress for this long is killed.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Any command is killed after this long.
const TOTAL_TIMEOUT: Duration = Duration::from_mins(30);
/// The most text that a command may print, in bytes.
const TEXT_MAX: u64 = 16 * 1024 * 1024;
/// How much of the end of stderr is searched for the cause of a failure, in bytes.
const STDERR_TAIL: u64 = 4096;
/// The longest error message, in characters.
const MESSAGE_MAX: usize = 400;

/// These point git to another repository, for example while one of its hooks runs this program.
const REPOSITORY_VARIABLES: [&str; 10] = [
    "GIT_ALTERNATE_OBJECT_DIRECTORIES",
    "GIT_COMMON_DIR",
    "GIT_DEFAULT_HASH",
    "GIT_GRAFT_FILE",
    "GIT_INDEX_FILE",
    "GIT_NAMESPACE",
    "GIT_OBJECT_DIRECTORY",
    "GIT_QUARANTINE_PATH",
    "GIT_SHALLOW_FILE",
    "GIT_WORK_TREE",
];

const ENVIRONMENT: [(&str, &str); 5] = [
    ("GIT_TERMINAL_PROMPT", "0"),
    // An empty value also overrides `core.askPass`.
    ("GIT_ASKPASS", ""),
    ("SSH_ASKPASS_REQUIRE", "never"),
    ("GCM_INTERACTIVE", "never"),
    // Messages are parsed.
    ("LANGUAGE", "en"),
];

const CONFIGURATION: [&str; 11] = [
    "core.hooksPath=/dev/null",
    // Encrypted files do not compress.
    "core.compression=0",
    "pack.window=0",
    // With all objects in packs and no reflog, one `repack` deletes everything that is unreachable.
    "fetch.unpackLimit=1",
    "fastimport.unpackLimit=0",
    "core.logAllRefUpdates=false",
    "repack.writeBitmaps=false",
    "fetch.writeCommitGraph=false",
    "maintenance.auto=false",
    "gc.auto=0",
    // The user's push options are meant for code, and can open a merge request.
    "push.pushOption=",
];

/// Runs commands on the bare repository `git` in a directory.
pub struct Git<'a> {
    pub url: &'a str,
    pub directory: &'a Path,
    pub cancelled: &'a AtomicBool,
}

#[derive(Clone, Copy, PartialEq)]
enum Reach {
    Local,
    Server,
}

impl Git<'_> {
    pub fn repository(&self) -> PathBuf {
        self.directory.join("git")
    }

    pub fn temporary_file(&self) -> Result<File> {
        tempfile::tempfile_in(self.directory).context(self.directory.display())
    }

    /// Runs a local command, and returns what it prints.
    pub fn local(&self, arguments: &[&str]) -> Result<String> {
        read_text(self.run(arguments, Stdio::null(), Reach::Local)?)
    }

    /// Runs a local command on the whole content of `input`, and returns its output.
    pub fn filter(&self, arguments: &[&str], mut input: File) -> Result<File> {
        input.rewind()?;
        self.run(arguments, input.into(), Reach::Local)
    }

    /// Runs a command that contacts the server. Its failure is [`ErrorKind::Unreachable`].
    pub fn transfer(&self, options: &[&str], refs: &[&str]) -> Result<String> {
        let arguments = [options, &["--", self.url], refs].concat();
        read_text(self.run(&arguments, Stdio::null(), Reach::Server)?)
    }

    fn run(&self, arguments: &[&str], input: Stdio, reach: Reach) -> Result<File> {
        let mut stdout = self.temporary_file()?;
        let stderr = self.temporary_file()?;

        let mut command = Command::new("git");
        for variable in REPOSITORY_VARIABLES {
            command.env_remove(variable);
        }
        for setting in CONFIGURATION {
            command.args(["-c", setting]);
        }
        command
            .args(arguments)
            .current_dir(self.directory)
            .env("GIT_DIR", self.repository())
            .env("GIT_ALLOW_PROTOCOL", SCHEMES.join(":"))
            .envs(ENVIRONMENT)
            .stdin(input)
            .stdout(stdout.try_clone()?)
            .stderr(stderr.try_clone()?);
        without_terminal(&mut command);

        let mut child = command.spawn().context("cannot run git")?;
        let status = self.wait(&mut child, &stderr, reach);
        let status = status.inspect_err(|_| kill_with_descendants(&mut child))?;
        if !status.success() {
            let kind = match reach {
                Reach::Local => ErrorKind::Io,
                Reach::Server => ErrorKind::Unreachable,
            };
            let cause = self.cause(stderr)?.unwrap_or_else(|| status.to_string());
            return Err(Error::new(kind, format!("git {}: {cause}", arguments[0])));
        }
        stdout.rewind()?;
        Ok(stdout)
    }

    fn wait(&self, child: &mut Child, stderr: &File, reach: Reach) -> Result<ExitStatus> {
        let start = Instant::now();
        let mut last_progress = start;
        let mut printed = 0;
        loop {
            if let Some(status) = child.try_wait()? {
                return Ok(status);
            }
            let length = stderr.metadata()?.len();
            if length > printed || reach == Reach::Local {
                printed = length;
                last_progress = Instant::now();
            }

            let check = |condition, why| require(condition, ErrorKind::Unreachable, why);
            check(
                !self.cancelled.load(Ordering::Relaxed),
                "the program exited before git had finished",
            )?;
            check(
                last_progress.elapsed() < STALL_TIMEOUT,
                "timed out: the server does not respond",
            )?;
            check(
                start.elapsed() < TOTAL_TIMEOUT,
                "timed out: git takes too long",
            )?;
            check(printed < TEXT_MAX, "the server sends too many messages")?;

            // Most commands end within milliseconds.
            sleep(
                (start.elapsed() / 32).clamp(Duration::from_micros(200), Duration::from_millis(50)),
            );
        }
    }

    /// Condenses stderr to one line, without progress reports, advice and credentials.
    fn cause(&self, mut stderr: File) -> Result<Option<String>> {
        let start = stderr.metadata()?.len().saturating_sub(STDERR_TAIL);
        stderr.seek(SeekFrom::Start(start))?;
        let text = redact(self.url, &read_text(stderr)?);

        // A partial first line could end in a part of the credentials.
        let lines = text.split(['\n', '\r']).skip(usize::from(start > 0));
        let lines = lines.map(str::trim).filter(|line| !is_noise(line));
        let cause = lines
            .map(|line| line.trim_start_matches("fatal: ").trim_end_matches('.'))
            .join("; ");
        let cause = cause.replace(char::is_control, " ");
        Ok((!cause.is_empty()).then(|| shorten(&cause, MESSAGE_MAX)))
    }
}

fn is_noise(line: &str) -> bool {
    let line = line.trim_start_matches("remote:").trim_start();
    let starts = [
        "hint:",
        "To ",
        "Total ",
        "Enumerating objects",
        "Please make sure",
        "and the repository",
        "error: failed to push",
    ];
    line.is_empty() || line.contains("% (") || starts.iter().any(|start| line.starts_with(start))
}

/// Reads the rest of a command's output.
pub fn read_text(output: File) -> Result<String> {
    let mut bytes = Vec::new();
    if output.take(TEXT_MAX).read_to_end(&mut bytes)? as u64 == TEXT_MAX {
        return Err(io::Error::other("the output of git is too long").into());
    }
    Ok(String::from_utf8_lossy(&bytes).into())
}
