//! Reads host aliases from `~/.ssh/config`. Running `ssh -G` would slow down every hook, and
//! runs the commands of `Match exec`.

use std::net::IpAddr;
use std::path::{Path, PathBuf};

use itertools::Itertools;

use crate::support::files::read_small_file;

/// The most files that are read, which ends a cycle of `Include` lines.
const FILES_MAX: usize = 32;
/// With another value for one of these settings, a host name and path can mean another repository.
const PLAIN_SETTINGS: [(&str, &str); 4] = [
    ("port", "22"),
    ("user", "git"),
    ("proxyjump", "none"),
    ("proxycommand", "none"),
];

/// The `Host` sections of a configuration, in lower case. `Match` sections never apply.
#[derive(Default)]
pub struct Hosts {
    sections: Vec<Section>,
    files: usize,
}

struct Section {
    patterns: Vec<String>,
    keyword: String,
    value: String,
}

/// The host that an alias stands for.
pub struct Target {
    pub host: String,
    /// Whether the alias also selects a tunnel, proxy, port or account.
    pub is_indirect: bool,
}

impl Hosts {
    pub fn read(home: &Path) -> Self {
        let mut hosts = Self::default();
        hosts.add_file(home, &home.join(".ssh/config"), vec!["*".into()]);
        hosts
    }

    fn add_file(&mut self, home: &Path, file: &Path, mut patterns: Vec<String>) {
        self.files += 1;
        if self.files > FILES_MAX {
            return;
        }

        for line in read_small_file(file).unwrap_or_default().lines() {
            let words = line
                .split([' ', '\t', '=', '"'])
                .filter(|word| !word.is_empty());
            let mut words = words.take_while(|word| !word.starts_with('#'));
            match words.next().unwrap_or_default().to_lowercase().as_str() {
                "host" => patterns = words.map(str::to_lowercase).collect(),
                "match" => patterns.clear(),
                "include" if patterns == ["*"] => {
                    for file in words.flat_map(|pattern| included(home, pattern)) {
                        self.add_file(home, &file, patterns.clone());
                    }
                }
                keyword => self.sections.push(Section {
                    patterns: patterns.clone(),
                    keyword: keyword.into(),
                    value: words.next().unwrap_or_default().to_lowercase(),
                }),
            }
        }
    }

    /// Returns the first `HostName` that applies to `alias`.
    pub fn resolve(&self, alias: &str) -> Option<Target> {
        let setting = |keyword: &str| {
            let mut sections = self.sections.iter();
            let first =
                sections.find(|section| section.keyword == keyword && section.applies_to(alias))?;
            Some(first.value.as_str()).filter(|value| !value.is_empty())
        };
        let host = setting("hostname")?.replace("%h", alias);
        let is_plain = PLAIN_SETTINGS
            .iter()
            .all(|(keyword, plain)| setting(keyword).is_none_or(|value| value == *plain));
        let is_local = host == "localhost"
            || host
                .parse()
                .is_ok_and(|address: IpAddr| address.is_loopback());
        Some(Target {
            host,
            is_indirect: is_local || !is_plain,
        })
    }

    /// Returns the names that may stand for `host`.
    pub fn aliases(&self, host: &str) -> impl Iterator<Item = &String> {
        let sections = self
            .sections
            .iter()
            .filter(move |section| section.keyword == "hostname" && section.value == host);
        sections.flat_map(|section| &section.patterns)
    }
}

impl Section {
    fn applies_to(&self, alias: &str) -> bool {
        let mut negated = self
            .patterns
            .iter()
            .filter_map(|pattern| pattern.strip_prefix('!'));
        self.patterns.iter().any(|pattern| matches(pattern, alias))
            && !negated.any(|pattern| matches(pattern, alias))
    }
}

/// Returns the files of an `Include` line, whose last component can have a wildcard.
fn included(home: &Path, pattern: &str) -> Vec<PathBuf> {
    let path = match pattern.strip_prefix("~/") {
        Some(relative) => home.join(relative),
        None => home.join(".ssh").join(pattern),
    };
    let pattern = path.file_name().unwrap_or_default().to_string_lossy();
    let entries = path.parent().and_then(|parent| parent.read_dir().ok());
    let entries = entries.into_iter().flatten().flatten();
    let matching = entries.filter(|entry| matches(&pattern, &entry.file_name().to_string_lossy()));
    matching.map(|entry| entry.path()).sorted().collect()
}

/// Matches a pattern with at most one `*`.
fn matches(pattern: &str, name: &str) -> bool {
    match pattern.split_once('*') {
        Some((start, end)) => name
            .strip_prefix(start)
            .is_some_and(|rest| rest.ends_with(end)),
        None => pattern == name,
    }
}
