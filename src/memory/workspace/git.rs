//! Reads the main worktree and the remote of a repository from its files. Running `git` would slow
//! down every hook, and can run programs that the repository's configuration names.

use std::path::{Path, PathBuf};

use crate::support::files::read_small_file;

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

    /// Returns the normalized URL of `origin`, or else of the first remote.
    pub fn remote(&self) -> Option<String> {
        let config = read_small_file(
            &self
                .common_directory()
                .unwrap_or(&self.git_directory)
                .join("config"),
        )?;
        let mut section = "";
        let urls = config.lines().map(str::trim).filter_map(|line| {
            if line.starts_with('[') {
                section = line;
            }
            let (name, url) = line.split_once('=')?;
            (section.starts_with("[remote ") && name.trim().eq_ignore_ascii_case("url"))
                .then_some((section, url))
        });
        let (_, url) = urls.min_by_key(|(section, _)| !section.contains("\"origin\""))?;
        Some(normalize(url.trim().trim_matches('"'))).filter(|url| !url.is_empty())
    }
}

/// Returns `HOST/PATH` in lower case, without the scheme, credentials, port and `.git`.
fn normalize(url: &str) -> String {
    let parts = match url.split_once("://") {
        Some((_, rest)) => rest.split_once('/'),
        None => url.split_once(':'),
    };
    let (authority, path) = parts.unwrap_or(("", url));
    let host = authority
        .rsplit('@')
        .next()
        .and_then(|host| host.split(':').next())
        .unwrap_or_default();
    let path = path.trim_matches('/').trim_end_matches(".git");
    format!("{host}/{path}").trim_matches('/').to_lowercase()
}

#[cfg(test)]
mod tests {
    #[test]
    fn all_spellings_of_a_remote_are_equal() {
        for url in [
            "git@example.org:Team/shop.git",
            "ssh://git@example.org:2222/team/shop",
            "https://ada:word@Example.org/team/shop.git/",
        ] {
            assert_eq!(super::normalize(url), "example.org/team/shop");
        }
    }
}
