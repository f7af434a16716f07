//! Interprets the messages of a git command that has failed. Performs no I/O.

use std::error::Error as _;
use std::{error, fmt};

use itertools::Itertools;

use crate::error::Error;
use crate::support::text::shorten;

/// The longest error message, in characters.
const MESSAGE_MAX: usize = 400;
/// Git's wording when an HTTP server answers a name and a password with 401.
const WRONG_PASSWORD: &str = "Authentication failed";

/// Why a git command has failed.
#[derive(Clone, Copy, PartialEq, Debug)]
pub enum Cause {
    /// The server has received a push, and has not accepted it.
    Rejected,
    /// The server's repository uses the other hash function.
    HashFunction,
    /// The server cannot be reached, or git was killed while it waited.
    NoAnswer,
    /// The server refuses the login, or does not show the repository to this account.
    Login,
    /// A git that was killed has left a lock in the cache.
    Locked,
    Other,
}

/// The wordings of git and OpenSSH. The first one that occurs decides.
const WORDINGS: [(&str, Cause); 15] = [
    ("[remote rejected]", Cause::Rejected),
    ("mismatched algorithms: client", Cause::HashFunction),
    ("this repository's hash algorithm", Cause::HashFunction),
    ("this repository's object format", Cause::HashFunction),
    ("ssh: connect to host", Cause::NoAnswer),
    ("ssh: Could not resolve hostname", Cause::NoAnswer),
    ("Could not read from remote repository", Cause::Login),
    (WRONG_PASSWORD, Cause::Login),
    ("terminal prompts disabled", Cause::Login),
    ("The requested URL returned error: 40", Cause::Login),
    ("fatal: repository '", Cause::Login),
    ("fatal: remote error:", Cause::Login),
    ("fatal: unable to access", Cause::NoAnswer),
    ("fatal: unable to connect", Cause::NoAnswer),
    (".lock': ", Cause::Locked),
];

/// The wordings, in lower case, that tell a refusal from a connection that has merely broken.
const REFUSALS: [&str; 8] = [
    "denied",
    "authentication fail",
    "host key verification failed",
    "terminal prompts disabled",
    "not found",
    "not be found",
    "error: 401",
    "error: 403",
];

impl Cause {
    pub fn of(error: &Error) -> Self {
        Failure::behind(error).map_or(Self::Other, |failure| failure.cause)
    }

    /// Whether another attempt would only wait or ask for a login again.
    pub fn is_lack_of_access(self) -> bool {
        matches!(self, Self::NoAnswer | Self::Login)
    }
}

/// The source of the [`Error`] of a git command.
#[derive(Debug)]
pub struct Failure {
    /// The subcommand, such as `fetch`.
    pub command: String,
    pub cause: Cause,
    pub message: String,
}

impl Failure {
    /// Condenses `stderr` to one line, without progress reports and advice.
    pub fn parse(command: &str, stderr: &str) -> Self {
        let wording = WORDINGS.iter().find(|(words, _)| stderr.contains(words));
        let message = stderr
            .split(['\n', '\r'])
            .map(str::trim)
            .filter(|line| !is_noise(line))
            .map(|line| line.trim_start_matches("fatal: ").trim_end_matches('.'))
            .join("; ");
        Self {
            command: command.into(),
            cause: wording.map_or(Cause::Other, |(_, cause)| *cause),
            message: shorten(&message.replace(char::is_control, " "), MESSAGE_MAX),
        }
    }

    fn behind(error: &Error) -> Option<&Self> {
        error.source()?.downcast_ref()
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "git {}: {}", self.command, self.message)
    }
}

impl error::Error for Failure {}

/// Whether a sync could not even read the repository, so that other memories would fail there too.
pub fn is_inaccessible(error: &Error) -> bool {
    Failure::behind(error)
        .is_some_and(|failure| failure.command == "fetch" && failure.cause.is_lack_of_access())
}

/// Whether the login will fail again, unless the user changes something.
pub fn is_refused_login(error: &Error) -> bool {
    Failure::behind(error).is_some_and(|failure| {
        let message = failure.message.to_lowercase();
        failure.cause == Cause::Login && REFUSALS.iter().any(|words| message.contains(words))
    })
}

/// Whether an HTTP server has asked for other credentials than those that git has sent.
pub fn is_wrong_password(error: &Error) -> bool {
    Failure::behind(error).is_some_and(|failure| failure.message.contains(WRONG_PASSWORD))
}

/// Whether an askpass program has failed, as it does when the user dismisses its prompt. ssh does
/// not report that, so any denial counts if `has_ssh_askpass` is set.
pub fn has_askpass_failed(error: &Error, has_ssh_askpass: bool) -> bool {
    let Some(Failure { message, .. }) = Failure::behind(error) else {
        return false;
    };
    message.contains("unable to read askpass response")
        || has_ssh_askpass && message.contains("Permission denied")
}

fn is_noise(line: &str) -> bool {
    // OpenSSH warns like this about older servers, on every connection.
    if line.starts_with("** ") {
        return true;
    }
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
