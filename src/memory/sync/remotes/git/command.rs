//! Runs the user's `git`, with their configuration and credentials, but without a terminal.
//!
//! Input and output go through unnamed temporary files. Unlike a pipe, a file cannot block when a
//! process that git has started, such as a shared ssh connection, outlives it.

use std::env;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use itertools::Itertools;

use super::failure::{Cause, Failure, is_wrong_password};
use super::login::{self, Password};
use super::tree::{ENTRIES_MAX, LISTED_BYTES_MAX};
use crate::error::{Context, Error, ErrorKind, Result, require};
use crate::platform::child::{kill_with_descendants, without_terminal};
use crate::platform::owner::run_as_owner_of;
use crate::sync::remotes::location::{Login, SCHEMES, redact};

/// The name of the bare repository in a link's directory.
pub const CACHE: &str = "git";
/// The first version with `rev-list --disk-usage`.
const VERSION_MIN: (u32, u32) = (2, 31);
/// A transfer that reports no progress for this long is killed. So is an askpass program or a
/// credential helper that it waits for.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
/// Any command is killed after this long.
const TOTAL_TIMEOUT: Duration = Duration::from_mins(30);
/// The most text that a command may print, in bytes. The longest is the listing of a full remote.
const TEXT_MAX: u64 = (ENTRIES_MAX * LISTED_BYTES_MAX) as u64;
/// The most bytes of progress reports and other messages.
const STDERR_MAX: u64 = 16 * 1024 * 1024;
/// How much of the end of stderr is searched for the cause of a failure, in bytes.
const STDERR_TAIL: u64 = 4096;

/// These point git to another repository, for example while one of its hooks runs this program.
const REPOSITORY_VARIABLES: [&str; 12] = [
    "GIT_ALTERNATE_OBJECT_DIRECTORIES",
    "GIT_COMMON_DIR",
    "GIT_CONFIG",
    "GIT_DEFAULT_HASH",
    "GIT_DIR",
    "GIT_GRAFT_FILE",
    "GIT_INDEX_FILE",
    "GIT_NAMESPACE",
    "GIT_OBJECT_DIRECTORY",
    "GIT_QUARANTINE_PATH",
    "GIT_SHALLOW_FILE",
    "GIT_WORK_TREE",
];

const ENVIRONMENT: [(&str, &str); 3] = [
    ("GIT_TERMINAL_PROMPT", "0"),
    ("GCM_INTERACTIVE", "never"),
    // Messages are parsed.
    ("LANGUAGE", "en"),
];

const CONFIGURATION: [&str; 11] = [
    "core.hooksPath=/dev/null",
    // Encrypted files do not compress.
    "core.compression=0",
    // A tree lists the files of all spaces, so it must travel as a delta. This is git's default.
    "pack.window=10",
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
    /// Further settings, as keys and values.
    pub overrides: Vec<(String, String)>,
    /// Whether git may run an askpass program.
    pub may_prompt: bool,
}

#[derive(Clone, Copy, PartialEq)]
enum Mode<'a> {
    /// Works on the cache, and prints text.
    Local,
    /// Works on the cache, and prints as much as its input asks for.
    Filter,
    /// Reads from one of the user's clones.
    InClone(&'a Path),
    Transfer,
}

impl Git<'_> {
    /// Fails if git is known to be too old. Any other problem is left to the next command.
    pub fn check_version(&self) -> Result<()> {
        let text = self.local(&["version"]).unwrap_or_default();
        let numbers = text.split([' ', '.', '\n']).flat_map(str::parse::<u32>);
        let version = numbers.take(2).collect_tuple().unwrap_or(VERSION_MIN);
        let (major, minor) = VERSION_MIN;
        let why = format!(
            "needs git {major}.{minor} or later, but found {}",
            text.trim()
        );
        require(version >= VERSION_MIN, ErrorKind::Io, why)
    }

    pub fn repository(&self) -> PathBuf {
        self.directory.join(CACHE)
    }

    pub fn temporary_file(&self) -> Result<File> {
        tempfile::tempfile_in(self.directory).context(self.directory.display())
    }

    /// Runs a local command, and returns what it prints.
    pub fn local(&self, arguments: &[&str]) -> Result<String> {
        read_text(self.run(arguments, Stdio::null(), Mode::Local)?)
    }

    /// Runs a command in one of the user's clones. It must be one that starts no other program.
    pub fn in_clone(&self, clone: &Path, arguments: &[&str]) -> Result<String> {
        read_text(self.run(arguments, Stdio::null(), Mode::InClone(clone))?)
    }

    /// Runs a local command on the whole content of `input`, and returns its output.
    pub fn filter(&self, arguments: &[&str], mut input: File) -> Result<File> {
        input.rewind()?;
        self.run(arguments, input.into(), Mode::Filter)
    }

    /// Runs a command that contacts the server. Its failure is [`ErrorKind::Unreachable`].
    pub fn transfer(&self, options: &[&str], refs: &[&str]) -> Result<String> {
        let Some(login) = Login::of(self.url) else {
            let arguments = [options, &["--", self.url], refs].concat();
            return read_text(self.run(&arguments, Stdio::null(), Mode::Transfer)?);
        };

        let url = redact(self.url, self.url);
        let arguments = [options, &["--", &url], refs].concat();
        let attempt = |password| {
            let mut command = self.command(Mode::Transfer);
            login::configure(&mut command, &login, password);
            read_text(self.execute(command, &arguments, Stdio::null(), Mode::Transfer)?)
        };
        // A name alone is a token or an account. Git, too, tries both in this order.
        match attempt(Password::FromUrl) {
            Err(error) if login.password.is_none() && is_wrong_password(&error) => {
                attempt(Password::FromUser)
            }
            result => result,
        }
    }

    fn command(&self, mode: Mode) -> Command {
        let mut command = Command::new("git");
        for variable in REPOSITORY_VARIABLES {
            command.env_remove(variable);
        }
        if let Mode::InClone(clone) = mode {
            command.arg("-C").arg(clone);
        } else {
            command.env("GIT_DIR", self.repository());
            run_as_owner_of(self.directory, &mut command);
        }

        // A value may hold a token, and other users can see arguments.
        for (index, (key, value)) in self.overrides.iter().enumerate() {
            let variable = format!("CONSILIENCE_GIT_SETTING_{index}");
            command.arg(format!("--config-env={key}={variable}"));
            command.env(variable, value);
        }

        // This lets `includeIf "hasconfig:remote.*.url:…"` match as it does in a clone.
        let remote = format!("remote.consilience.url={}", redact(self.url, self.url));
        for setting in [remote.as_str()].into_iter().chain(CONFIGURATION) {
            command.args(["-c", setting]);
        }

        // Desktops set SSH_ASKPASS to a dialog, which git and ssh open for lack of a terminal.
        if !self.may_prompt || !has_ssh_askpass() {
            command
                .env_remove("SSH_ASKPASS")
                .env("SSH_ASKPASS_REQUIRE", "never");
            if mode == Mode::Transfer
                && let Some(ssh) = self.openssh_command()
            {
                // Otherwise ssh tries empty passwords, which can lock the account.
                command.env("GIT_SSH_COMMAND", format!("{ssh} -o BatchMode=yes"));
            }
        }
        if !self.may_prompt {
            // An empty value also disables `core.askPass`.
            command.env("GIT_ASKPASS", "");
        }
        command
            .current_dir(self.directory)
            .env("GIT_ALLOW_PROTOCOL", SCHEMES.join(":"))
            .envs(ENVIRONMENT);
        without_terminal(&mut command);
        command
    }

    /// Returns the command with which git would connect, unless that is another program than `ssh`.
    fn openssh_command(&self) -> Option<String> {
        let command = match env::var_os("GIT_SSH_COMMAND") {
            Some(command) => command.into_string().ok()?,
            None => match self.local(&["config", "--get", "core.sshCommand"]) {
                Ok(command) => command.trim().into(),
                Err(_) if env::var_os("GIT_SSH").is_some() => return None,
                Err(_) => "ssh".into(),
            },
        };
        let program = Path::new(command.split_whitespace().next()?).file_name()?;
        (program == "ssh" || program == "ssh.exe").then_some(command)
    }

    fn run(&self, arguments: &[&str], input: Stdio, mode: Mode) -> Result<File> {
        self.execute(self.command(mode), arguments, input, mode)
    }

    fn execute(
        &self,
        mut command: Command,
        arguments: &[&str],
        input: Stdio,
        mode: Mode,
    ) -> Result<File> {
        let mut stdout = self.temporary_file()?;
        let stderr = self.temporary_file()?;
        let mut child = command
            .args(arguments)
            .stdin(input)
            .stdout(stdout.try_clone()?)
            .stderr(stderr.try_clone()?)
            .spawn()
            .map_err(|error| match error.kind() {
                io::ErrorKind::PermissionDenied => {
                    let directory = self.directory.display();
                    io::Error::new(
                        error.kind(),
                        format!("{error}, as the owner of {directory}"),
                    )
                }
                _ => error,
            })
            .context("cannot run git")?;

        let status = self.wait(arguments[0], &mut child, &stdout, &stderr, mode);
        let status = status.inspect_err(|_| kill_with_descendants(&mut child))?;
        if !status.success() {
            let kind = match mode {
                Mode::Transfer => ErrorKind::Unreachable,
                _ => ErrorKind::Io,
            };
            let mut failure = Failure::parse(arguments[0], &self.last_messages(stderr)?);
            if failure.message.is_empty() {
                failure.message = status.to_string();
            }
            return Err(Error::with_source(kind, failure));
        }
        stdout.rewind()?;
        Ok(stdout)
    }

    fn wait(
        &self,
        command: &str,
        child: &mut Child,
        stdout: &File,
        stderr: &File,
        mode: Mode,
    ) -> Result<ExitStatus> {
        let start = Instant::now();
        let mut last_progress = start;
        let mut printed = 0;
        let why = loop {
            let status = child.try_wait()?;
            if mode != Mode::Filter && stdout.metadata()?.len() > TEXT_MAX {
                let why = format!("git {command}: the output is longer than {TEXT_MAX} bytes");
                return Err(Error::new(ErrorKind::Io, why));
            }
            if let Some(status) = status {
                return Ok(status);
            }
            let length = stderr.metadata()?.len();
            if length > printed || matches!(mode, Mode::Local | Mode::Filter) {
                printed = length;
                last_progress = Instant::now();
            }

            if self.cancelled.load(Ordering::Relaxed) {
                break "the program exited before git had finished";
            } else if last_progress.elapsed() > STALL_TIMEOUT {
                break "timed out: the server does not respond, or the login waits for an answer";
            } else if start.elapsed() > TOTAL_TIMEOUT {
                break "timed out: git takes too long";
            } else if printed > STDERR_MAX {
                break "the server sends too many messages";
            }

            // Most commands end within milliseconds.
            sleep(
                (start.elapsed() / 32).clamp(Duration::from_micros(200), Duration::from_millis(50)),
            );
        };

        let failure = Failure {
            command: command.into(),
            cause: Cause::NoAnswer,
            message: why.into(),
        };
        Err(Error::with_source(ErrorKind::Unreachable, failure))
    }

    /// Returns the last lines of stderr, without credentials.
    fn last_messages(&self, mut stderr: File) -> Result<String> {
        let start = stderr.metadata()?.len().saturating_sub(STDERR_TAIL);
        stderr.seek(SeekFrom::Start(start))?;
        let text = redact(self.url, &read_text(stderr.take(STDERR_TAIL))?);

        // A partial first line could end in a part of the credentials.
        Ok(text
            .split(['\n', '\r'])
            .skip(usize::from(start > 0))
            .join("\n"))
    }
}

/// Reads the rest of a command's output.
pub fn read_text(mut output: impl Read) -> Result<String> {
    let mut bytes = Vec::new();
    output.read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into())
}

/// Whether the user wants ssh to run an askpass program.
pub fn has_ssh_askpass() -> bool {
    env::var_os("SSH_ASKPASS_REQUIRE").is_some_and(|value| value == "force")
}
