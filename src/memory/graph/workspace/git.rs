//! Reads the main worktree and the remote of a repository from its files. Running `git` would slow
//! down every hook, and can run programs that the repository's configuration names.

use std::env;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use itertools::Itertools;

use super::remote::{Aliases, Remote};
use super::ssh::Hosts;
use crate::platform::{directory_from_env, file_number};
use crate::support::files::read_small_file;

/// The most `insteadOf` settings that count, because each is checked against all others.
const REWRITES_MAX: usize = 100;

pub struct Repository {
    root: PathBuf,
    /// In a linked worktree, `MAIN/.git/worktrees/NAME`.
    git_directory: PathBuf,
}

impl Repository {
    /// `root` contains `.git`, which is a directory or a file that points to one.
    pub fn at(root: &Path) -> Self {
        let link = read_small_file(&root.join(".git")).unwrap_or_default();
        let target = root.join(link.strip_prefix("gitdir:").map_or(".git", str::trim));
        Self {
            root: root.into(),
            git_directory: target.canonicalize().unwrap_or(target),
        }
    }

    pub fn containing(path: &Path) -> Option<Self> {
        path.ancestors()
            .find(|root| root.join(".git").exists())
            .map(Self::at)
    }

    /// Returns the root of the repository whose submodule this is. That repository holds the git
    /// directory, which it does not for a clone that merely lies inside it.
    pub fn superproject(&self) -> Option<PathBuf> {
        let outer = Self::containing(self.root.parent()?)?;
        let modules = outer.git_directory.join("modules");
        (self.git_directory.starts_with(modules) && self.git_directory.is_dir())
            .then_some(outer.root)
    }

    /// In a linked worktree, returns the git directory of the main one.
    fn common_directory(&self) -> Option<&Path> {
        self.git_directory
            .parent()
            .filter(|path| path.ends_with("worktrees"))?
            .parent()
    }

    /// A bare repository such as `shop.git` has no main worktree, and stands for it.
    pub fn main_worktree(&self) -> PathBuf {
        match self.common_directory() {
            Some(bare) if bare.extension().is_some_and(|extension| extension == "git") => bare,
            common => common.and_then(Path::parent).unwrap_or(&self.root),
        }
        .into()
    }

    /// Returns the name of the main worktree, which all worktrees share.
    pub fn name(&self) -> Option<String> {
        let path = self.main_worktree();
        Some(path.file_name()?.to_str()?.trim_end_matches(".git").into())
    }

    /// Translates a canonical path in a linked worktree to the main one. The main repository has to
    /// list the worktree, because any downloaded directory can claim to be one.
    pub fn in_main_worktree(&self, path: &Path) -> Option<PathBuf> {
        let listed = read_small_file(&self.git_directory.join("gitdir"))?;
        let listed = self.git_directory.join(listed.trim()).canonicalize().ok()?;
        let relative = path.strip_prefix(&self.root).ok()?;
        (listed == self.root.join(".git")).then(|| self.main_worktree().join(relative))
    }

    fn main_git_directory(&self) -> &Path {
        self.common_directory().unwrap_or(&self.git_directory)
    }

    /// Returns the URL of `origin`, or else of the first remote.
    pub fn remote(&self) -> Option<Remote> {
        let config = read_small_file(&self.main_git_directory().join("config"))?;
        let (_, url) =
            settings(&config, "[remote ", "url").min_by_key(|(name, _)| *name != "origin")?;

        let home = env::home_dir();
        let global = home.as_deref().map_or_default(global_config);
        let rewrites = [&global, &config]
            .into_iter()
            .flat_map(|config| settings(config, "[url ", "insteadOf"));
        let rewrites = rewrites.map(|(replacement, prefix)| (prefix.into(), replacement.into()));
        let aliases = Aliases {
            rewrites: rewrites.take(REWRITES_MAX).collect(),
            hosts: home.as_deref().map_or_default(Hosts::read),
        };
        Remote::new(url, &aliases)
    }

    /// Returns the URL that was cloned, until git expires that entry of its reflog.
    pub fn cloned_from(&self) -> Option<String> {
        let log = read_small_file(&self.main_git_directory().join("logs/HEAD"))?;
        Some(log.lines().next()?.split_once("\tclone: from ")?.1.into())
    }

    /// Identifies this clone on this machine. Where the file system has creation times, the result
    /// survives a move, and differs for a later clone at the same path.
    pub fn identity(&self) -> String {
        let directory = self.main_git_directory();
        if let Ok(metadata) = directory.metadata()
            && let Ok(created) = metadata.created()
            && let Ok(created) = created.duration_since(UNIX_EPOCH)
        {
            return format!("{} {}", file_number(&metadata), created.as_nanos());
        }
        directory.display().to_string()
    }
}

/// Returns the text of the user's git configuration, without the files that it includes.
fn global_config(home: &Path) -> String {
    let files = if let Some(file) = env::var_os("GIT_CONFIG_GLOBAL") {
        vec![file.into()]
    } else {
        let base = directory_from_env("XDG_CONFIG_HOME").unwrap_or_else(|| home.join(".config"));
        vec![base.join("git/config"), home.join(".gitconfig")]
    };
    files
        .iter()
        .filter_map(|file| read_small_file(file))
        .join("\n")
}

/// Returns the subsection and value of each `key` in the sections that start with `header`.
fn settings<'a>(
    config: &'a str,
    header: &str,
    key: &str,
) -> impl Iterator<Item = (&'a str, &'a str)> {
    let mut section = "";
    config.lines().map(str::trim).filter_map(move |line| {
        if line.starts_with('[') {
            section = line;
        }
        let (name, value) = line.split_once('=')?;
        let subsection = section
            .strip_prefix(header)?
            .split('"')
            .nth(1)
            .unwrap_or_default();
        name.trim()
            .eq_ignore_ascii_case(key)
            .then(|| (subsection, value.trim().trim_matches('"')))
    })
}
