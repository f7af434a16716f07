//! Parses the location of a remote, and decides what of it may be shown and passed on.
//!
//! Git runs with the user's credentials, so a URL from another machine must be of a few plain
//! forms. No URL can be taken for an option or a remote helper.

use std::fmt;
use std::path::{self, Path, PathBuf};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::error::{Context, Error, ErrorKind, Result, require};
use crate::support::system::expand_home;

/// The transports that git may use.
pub const SCHEMES: [&str; 5] = ["https", "http", "ssh", "git", "file"];
/// In bytes. This leaves room for an access token.
const LENGTH_MAX: usize = 2048;
const INVALID: ErrorKind = ErrorKind::Store(consilience::ErrorKind::Invalid);

/// The URL of a git repository, or the path of a shared folder. Formatting omits credentials.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Location(pub(super) Place);

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Place {
    Git(String),
    Folder(PathBuf),
}

/// The parts of `scheme://user@host/path`, or of `user@host:path`.
struct Url<'a> {
    scheme: Option<&'a str>,
    user: Option<&'a str>,
    /// Includes the port.
    host: &'a str,
    path: &'a str,
}

impl<'a> Url<'a> {
    /// Returns `None` for a path. As in git, a URL has a colon before its first slash.
    fn split(text: &'a str) -> Option<Self> {
        let (start, rest) = text.split_once(':')?;
        let is_drive = cfg!(windows) && start.len() == 1;
        if is_drive || start.contains(['/', '\\']) {
            return None;
        }

        let (scheme, (authority, path)) = match rest.strip_prefix("//") {
            Some(rest) => (Some(start), rest.split_once('/').unwrap_or((rest, ""))),
            None => (None, (start, rest)),
        };
        let (user, host) = match authority.rsplit_once('@') {
            Some((user, host)) => (Some(user), host),
            None => (None, authority),
        };
        Some(Self {
            scheme,
            user,
            host,
            path,
        })
    }

    fn is_http(&self) -> bool {
        matches!(self.scheme, Some("http" | "https"))
    }

    /// The user part, if it can be a token or has a password.
    fn credentials(&self) -> Option<&'a str> {
        self.user
            .filter(|user| self.is_http() || user.contains(':'))
    }

    /// The errors do not quote the URL, which may contain a token.
    fn check(&self) -> Result<()> {
        let is_known = match self.scheme {
            Some(scheme) => SCHEMES.contains(&scheme),
            // `user:token@host/path` lacks its scheme, and the token would be shown as a path.
            None => !self.path.starts_with(':') && !self.path.contains('@'),
        };
        let why = "a git URL must be user@host:path, or start with https://, http://, ssh://, git:// \
                   or file://";
        require(is_known, INVALID, why)?;

        let has_host = !self.host.is_empty() || self.scheme == Some("file");
        require(
            has_host && !self.path.is_empty(),
            INVALID,
            "a git URL needs a host and a path",
        )?;

        let login = self.user.filter(|_| !self.is_http()).unwrap_or_default();
        let parts = [login, self.host.trim_start_matches('['), self.path];
        let is_option = parts.iter().any(|part| part.starts_with('-'));
        require(
            !is_option,
            INVALID,
            "no part of a git URL may start with a dash",
        )?;

        // Otherwise a token could hide in what is shown and passed on.
        let is_ambiguous = self.is_http() && self.path.contains(['@', '?', '#']);
        require(
            !is_ambiguous,
            INVALID,
            "the path of an http URL must not contain @, ? or #",
        )
    }

    /// Whether the URL has one of the forms that are accepted from other machines.
    fn is_portable(&self) -> bool {
        let is_plain = |part: &str, symbols: &str| {
            part.chars()
                .all(|letter| letter.is_ascii_alphanumeric() || symbols.contains(letter))
        };
        let (has_form, path_symbols) = match self.scheme {
            Some("https") => (self.user.is_none(), "._-/~+%"),
            // Git decodes an ssh URL before it looks for the host, so `%` could hide another one.
            Some("ssh") => (true, "._-/~+"),
            None => (self.user.is_some(), "._-/~+%"),
            Some(_) => return false,
        };
        has_form
            && self
                .user
                .is_none_or(|user| !user.is_empty() && is_plain(user, "._-"))
            && is_plain(self.host, "._-:[]")
            && is_plain(self.path, path_symbols)
    }
}

impl FromStr for Location {
    type Err = Error;

    /// Parses what the user has typed. A path is made absolute, and need not exist.
    fn from_str(text: &str) -> Result<Self> {
        let why = format!("a remote must have 1 to {LENGTH_MAX} bytes, and no control characters");
        let is_valid = (1..=LENGTH_MAX).contains(&text.len()) && !text.contains(char::is_control);
        require(is_valid, INVALID, why)?;

        if let Some(url) = Url::split(text) {
            url.check()?;
            return Ok(Self(Place::Git(text.into())));
        }
        let path = path::absolute(expand_home(text.into()))?;
        Ok(Self(Place::Folder(path.components().collect())))
    }
}

impl Location {
    /// Parses a URL from a ticket or from another machine. Accepts only `https://` without a user,
    /// `ssh://` and `user@host:path`, in plain ASCII.
    pub fn from_others(text: &str) -> Result<Self> {
        let why = "only a plain https://, ssh:// or user@host:path URL is accepted from others";
        require(
            Url::split(text).is_some_and(|url| url.is_portable()),
            INVALID,
            why,
        )?;
        text.parse()
    }

    /// Returns the remote of a ticket. Fails unless [`Location::from_others`] accepts it.
    pub fn of_ticket(ticket: &consilience::Ticket) -> Result<Option<Self>> {
        let location = ticket.remote().map(|url| Self::from_others(&url));
        location
            .transpose()
            .context("the ticket's remote is refused")
    }

    /// Fails if this is the path of a folder that cannot be read, or that is a git repository.
    /// With `uses_branch`, fails for every folder.
    pub fn check(&self, uses_branch: bool) -> Result<()> {
        let Some(folder) = self.folder() else {
            return Ok(());
        };
        require(!uses_branch, ErrorKind::Usage, "a branch needs a git URL")?;

        let path = folder.display();
        folder
            .read_dir()
            .context(format_args!("shared folder {path}"))?;

        let is_bare = folder.join("HEAD").is_file() && folder.join("objects").is_dir();
        require(
            !is_bare && !folder.join(".git").exists(),
            ErrorKind::Store(consilience::ErrorKind::Invalid),
            format!(
                "a path is used as a shared folder, but this one is a git repository: use file://{path}"
            ),
        )
    }

    /// Returns the location without credentials, or `None` if other machines would not accept it.
    pub fn for_others(&self) -> Option<Self> {
        Self::from_others(&self.to_string()).ok()
    }

    /// Returns the path of a shared folder, or `None` for a git repository.
    pub fn folder(&self) -> Option<&Path> {
        match &self.0 {
            Place::Folder(path) => Some(path),
            Place::Git(_) => None,
        }
    }

    /// Returns whether two locations differ at most in their credentials.
    pub fn is_same_place(&self, other: &Self) -> bool {
        self.to_string() == other.to_string()
    }

    /// A name for files and records, which does not depend on the credentials.
    pub(super) fn id(&self) -> String {
        blake3::hash(self.to_string().as_bytes()).to_hex()[..16].into()
    }
}

/// Removes the credentials of `url` from `text`. Git quotes URLs with or without their password.
pub fn redact(url: &str, text: &str) -> String {
    let Some(credentials) = Url::split(url).and_then(|url| url.credentials()) else {
        return text.into();
    };
    let user = credentials.split(':').next().unwrap_or_default();
    text.replace(&format!("{credentials}@"), "")
        .replace(&format!("{user}@"), "")
}

/// The credentials in an HTTP URL, decoded.
pub struct Login {
    /// The scheme, host and port of the only server that may receive them.
    pub origin: String,
    /// The name of an account or, without a password, possibly a token.
    pub user: String,
    pub password: Option<String>,
}

impl Login {
    /// Returns `None` unless `url` is an HTTP URL with a user part.
    pub fn of(url: &str) -> Option<Self> {
        let url = Url::split(url).filter(Url::is_http)?;
        let mut parts = url.credentials()?.splitn(2, ':').map(percent_decode);
        Some(Self {
            origin: format!("{}://{}", url.scheme?, url.host),
            user: parts.next()?,
            password: parts.next(),
        })
    }
}

fn percent_decode(text: &str) -> String {
    // Only in a form do these characters have a meaning.
    let field = format!("={}", text.replace('+', "%2B").replace('&', "%26"));
    let fields = form_urlencoded::parse(field.as_bytes());
    fields.map(|(_, value)| value).collect()
}

impl fmt::Display for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            Place::Git(url) => f.write_str(&redact(url, url)),
            Place::Folder(path) => path.display().fmt(f),
        }
    }
}

impl fmt::Debug for Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_and_remote_helpers_are_refused_from_anyone() {
        for text in [
            "",
            "ext::sh -c id",
            "git@ext::id",
            "helper://host/path",
            "--upload-pack=id:path",
            "-oProxyCommand@host:path",
            "git@-host:path",
            "git@host:-path",
            "ssh://-oProxyCommand/path",
            "ssh://[-host]/path",
            "https://host/a\nb",
            "https://to/ken@host/path",
            "https://host/path?token=1",
        ] {
            assert!(text.parse::<Location>().is_err(), "{text}");
            assert!(Location::from_others(text).is_err(), "{text}");
        }
    }

    #[test]
    fn others_can_name_only_plain_https_and_ssh_urls() {
        for text in [
            "https://host:8443/a%20b.git",
            "ssh://git@[::1]:22/~/a",
            "git@host:a/b.git",
        ] {
            assert_eq!(Location::from_others(text).unwrap().to_string(), text);
        }
        for text in [
            "/srv/folder",
            "file:///srv/a.git",
            "http://host/a",
            "git://host/a",
            "alias:a",
            "https://trusted.example@host/a",
            "https://h\u{43e}st/a",
            "ssh://%2dhost/a",
            "ssh://host/%40%5bother%5d/a",
            "git@`id`:a",
            "git@host:a b",
        ] {
            assert!(text.parse::<Location>().is_ok(), "{text}");
            assert!(Location::from_others(text).is_err(), "{text}");
        }
    }

    #[test]
    fn credentials_are_neither_shown_nor_passed_on() {
        for url in ["https://token@host/a", "https://token:p@ss@host/a"] {
            let location: Location = url.parse().unwrap();
            assert_eq!(format!("{location:?}"), "https://host/a");
            assert_eq!(location.for_others(), "https://host/a".parse().ok());
            assert_eq!(
                redact(url, "for 'https://token@host'"),
                "for 'https://host'"
            );
        }
    }
}
