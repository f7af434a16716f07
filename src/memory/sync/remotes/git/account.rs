//! Finds the settings with which the user's own git would log in to a repository.
//!
//! Git runs in a cache, where an `includeIf "gitdir:…"` that selects a work account does not match.
//! A sync inside a clone of the same URL therefore includes the files that the user's global
//! configuration selects for that clone, and records the clone for later syncs.
//!
//! A clone's own configuration is never used, because it can name commands.

use std::path::{Path, PathBuf};
use std::{env, fs};

use itertools::Itertools;

use super::command::Git;
use super::failure::Cause;
use crate::error::{Context, Error, Result};

/// A file next to the cache, with the path of the clone whose account has worked.
const CLONE_FILE: &str = "clone";
const LIST: [&str; 5] = [
    "config",
    "--list",
    "--null",
    "--show-scope",
    "--show-origin",
];
/// The starts of the keys that can affect a login.
const LOGIN_KEYS: [&str; 5] = [
    "core.sshcommand",
    "core.askpass",
    "credential.",
    "http.",
    "url.",
];

#[derive(Clone, PartialEq)]
struct Setting {
    /// Whether it is from the global or the system configuration, or from a file that they include.
    is_global: bool,
    file: String,
    key: String,
    value: String,
}

impl Setting {
    /// Lists the settings that apply in a clone, or else in the cache. A configuration that cannot
    /// be read counts as empty: if it matters, the next command reports it.
    fn list(git: &Git, clone: Option<&Path>) -> Vec<Self> {
        let listing = match clone {
            Some(clone) => git.in_clone(clone, &LIST),
            None => git.local(&LIST),
        };
        let parse = |(scope, origin, entry): (&str, &str, &str)| {
            let (key, value) = entry.split_once('\n').unwrap_or((entry, "true"));
            Some(Self {
                is_global: matches!(scope, "global" | "system"),
                file: origin.strip_prefix("file:")?.into(),
                key: key.into(),
                value: value.into(),
            })
        };
        let listing = listing.unwrap_or_default();
        listing.split('\0').tuples().filter_map(parse).collect()
    }

    /// Returns `NAME`, if the key is `section.NAME.variable`.
    fn subsection(&self, section: &str, variable: &str) -> Option<&str> {
        let (first, rest) = self.key.split_once('.')?;
        let (name, last) = rest.rsplit_once('.')?;
        (first == section && last == variable).then_some(name)
    }

    fn is_remote(&self, url: &str) -> bool {
        let [own, other] = [self.value.as_str(), url]
            .map(|url| url.trim_end_matches('/').trim_end_matches(".git"));
        self.subsection("remote", "url").is_some() && own == other
    }

    fn affects_login(&self) -> bool {
        LOGIN_KEYS.iter().any(|start| self.key.starts_with(start))
    }
}

/// The user's settings for one repository.
pub struct Account {
    /// The settings that git finds by itself.
    general: Vec<Setting>,
    /// The further global settings that apply in `clone`.
    included: Vec<Setting>,
    /// The global login settings of `clone`, in order, from the first included setting on.
    /// Repeating them lets what follows an `includeIf` override the included file.
    repeated: Vec<Setting>,
    clone: Option<PathBuf>,
}

impl Account {
    pub fn find(git: &Git) -> Self {
        let mut account = Self {
            general: Setting::list(git, None),
            included: Vec::new(),
            repeated: Vec::new(),
            clone: None,
        };
        if !account.has_condition("") {
            return account;
        }

        let recorded = fs::read_to_string(git.directory.join(CLONE_FILE)).map(PathBuf::from);
        for clone in recorded.into_iter().chain(current_clone()) {
            let mut settings = Setting::list(git, Some(&clone));
            // Another server must not get the credentials of the directory that the user is in.
            let has_url = settings.iter().any(|setting| setting.is_remote(git.url));
            settings.retain(|setting| setting.is_global);
            let mut included = settings.clone();
            included.retain(|setting| !account.general.contains(setting));
            if has_url && included.iter().any(Setting::affects_login) {
                account.repeated = settings
                    .into_iter()
                    .skip_while(|setting| !included.contains(setting))
                    .filter(Setting::affects_login)
                    // Git would send such a header twice.
                    .filter(|setting| !setting.key.ends_with(".extraheader"))
                    .collect();
                account.included = included;
                account.clone = Some(clone);
                break;
            }
        }
        account
    }

    /// Returns the keys and values that select this account. They also disable the hooks that
    /// its settings define, which git 2.54 and later run despite `core.hooksPath`.
    pub fn overrides(&self) -> Vec<(String, String)> {
        let files = self
            .included
            .iter()
            .map(|setting| ("include.path".into(), setting.file.clone()));
        let repeated = self.repeated.iter().cloned();
        let repeated = repeated.map(|setting| (setting.key, setting.value));
        let settings = self.general.iter().chain(&self.included);
        let hooks = settings.filter_map(|setting| setting.subsection("hook", "event"));
        let hooks = hooks.map(|name| (format!("hook.{name}.enabled"), "false".into()));
        files.chain(repeated).chain(hooks).dedup().collect()
    }

    /// Makes later syncs find this account from any directory.
    pub fn record(&self, git: &Git) -> Result<()> {
        let Some(clone) = self.clone.as_deref().and_then(Path::to_str) else {
            return Ok(());
        };
        let path = git.directory.join(CLONE_FILE);
        fs::write(&path, clone).context(path.display())
    }

    /// Adds to a refused login what may differ from the git in the user's terminal.
    pub fn explain(&self, git: &Git, error: Error) -> Error {
        if Cause::of(&error) != Cause::Login {
            return error;
        }

        let mut hints = Vec::new();
        let lacks_agent = cfg!(unix) && env::var_os("SSH_AUTH_SOCK").is_none();
        if lacks_agent && error.to_string().contains("Permission denied (") {
            hints.push("this process has no SSH_AUTH_SOCK, which a key in an ssh agent needs");
        }
        let here = current_clone().map(|clone| Setting::list(git, Some(&clone)));
        if here
            .iter()
            .flatten()
            .any(|setting| !setting.is_global && setting.affects_login())
        {
            hints
                .push("the login settings in a clone's .git/config are not used, only global ones");
        }
        if self.clone.is_none() && self.has_condition("gitdir") {
            hints.push(
                "settings under includeIf \"gitdir:\" apply only after `consilience sync` in a \
                 clone of this URL",
            );
        }

        if hints.is_empty() {
            return error;
        }
        error.with_hint(&hints.join("; "))
    }

    /// Whether the condition of an `includeIf` starts with `start`.
    fn has_condition(&self, start: &str) -> bool {
        self.general
            .iter()
            .filter_map(|setting| setting.subsection("includeif", "path"))
            .any(|condition| condition.starts_with(start))
    }
}

fn current_clone() -> Option<PathBuf> {
    let directory = env::current_dir().ok()?;
    let root = directory
        .ancestors()
        .find(|root| root.join(".git").exists())?;
    Some(root.into())
}
