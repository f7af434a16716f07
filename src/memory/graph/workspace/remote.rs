//! Decides which URLs are the same git repository.
//!
//! Statements record the hash of a URL as it is written in their clone. Hashes cannot be normalized
//! afterwards, so a [`Remote`] lists its spellings.

use std::collections::BTreeSet;

use itertools::Itertools;

use super::ssh::Hosts;
use crate::graph::record::hash;

/// Other names under which a public host serves the same paths.
const ALTERNATIVE_HOSTS: [(&str, &str); 4] = [
    ("ssh.github.com", "github.com"),
    ("www.github.com", "github.com"),
    ("altssh.gitlab.com", "gitlab.com"),
    ("altssh.bitbucket.org", "bitbucket.org"),
];
const AZURE_SSH_HOSTS: [&str; 2] = ["ssh.dev.azure.com", "vs-ssh.visualstudio.com"];

/// The URL of a repository. All forms are [normalized](normalize).
#[derive(Clone)]
pub struct Remote {
    pub written: String,
    /// The form that all clones agree on, whatever the settings of their machines.
    pub canonical: String,
    /// The hashes of all known forms, including the other two.
    pub ids: BTreeSet<u64>,
}

/// The settings that change the meaning of a URL.
pub struct Aliases {
    /// The prefixes of git's `insteadOf`, and their replacements.
    pub rewrites: Vec<(String, String)>,
    pub hosts: Hosts,
}

impl Remote {
    /// Returns `None` if `url` is empty.
    pub fn new(url: &str, aliases: &Aliases) -> Option<Self> {
        let written = Some(normalize(url)).filter(|written| !written.is_empty())?;
        let canonical = aliases.resolve(url);
        let mut spellings: BTreeSet<_> = public_forms(&canonical).into_iter().collect();

        let mut urls = Vec::new();
        for (host, path) in spellings.iter().filter_map(|form| form.split_once('/')) {
            urls.extend(
                aliases
                    .hosts
                    .aliases(host)
                    .map(|alias| format!("{alias}:{path}")),
            );
        }
        let forms = urls
            .iter()
            .map(|url| normalize(url))
            .chain(spellings.clone())
            .collect_vec();
        for (prefix, replacement) in &aliases.rewrites {
            let replacement = normalize(replacement);
            for rest in forms
                .iter()
                .filter_map(|form| form.strip_prefix(&replacement))
            {
                urls.extend(
                    [rest, rest.trim_start_matches('/')].map(|rest| format!("{prefix}{rest}")),
                );
            }
        }

        // Another setting can take precedence over the one that suggested a URL.
        urls.retain(|url| aliases.resolve(url) == canonical);
        spellings.extend(urls.iter().map(|url| normalize(url)));
        spellings.extend(public_forms(&written));
        spellings.insert(written.clone());
        Some(Self {
            written,
            canonical,
            ids: spellings.iter().map(|form| hash(form)).collect(),
        })
    }
}

impl Aliases {
    /// Returns the [canonical](Remote::canonical) form of a URL.
    fn resolve(&self, url: &str) -> String {
        let rewrites = self.rewrites.iter();
        let matching = rewrites
            .filter_map(|(prefix, replacement)| Some((replacement, url.strip_prefix(prefix)?)));
        let url = match matching.min_by_key(|(_, rest)| rest.len()) {
            Some((replacement, rest)) => format!("{replacement}{rest}"),
            None => url.into(),
        };

        let is_ssh = match url.split_once("://") {
            Some((scheme, _)) => scheme.contains("ssh"),
            None => url.contains(':'),
        };
        let mut form = normalize(&url);
        if let Some((alias, path)) = form.split_once('/')
            && is_ssh
            && !is_public(alias)
            && let Some(target) = self.hosts.resolve(alias)
            && (!target.is_indirect || is_public(&target.host))
        {
            form = format!("{}/{path}", target.host);
        }
        public_forms(&form).swap_remove(0)
    }
}

fn is_public(host: &str) -> bool {
    AZURE_SSH_HOSTS.contains(&host)
        || ALTERNATIVE_HOSTS
            .iter()
            .any(|(other, main)| host == *other || host == *main)
}

/// Returns the forms under which a host offers a repository, starting with the canonical one.
fn public_forms(form: &str) -> Vec<String> {
    let Some((host, path)) = form.split_once('/') else {
        return vec![form.into()];
    };
    if let Some(forms) = azure_forms(host, path) {
        return forms;
    }

    let alternative = ALTERNATIVE_HOSTS.iter().find(|(other, _)| *other == host);
    let host = alternative.map_or(host, |(_, main)| main);
    let others = ALTERNATIVE_HOSTS.iter().filter(|(_, main)| *main == host);
    let hosts = [host].into_iter().chain(others.map(|(other, _)| *other));
    hosts.map(|host| format!("{host}/{path}")).collect()
}

fn azure_forms(host: &str, path: &str) -> Option<Vec<String>> {
    let (organization, path) = if AZURE_SSH_HOSTS.contains(&host) {
        path.strip_prefix("v3/")?.split_once('/')?
    } else if host == "dev.azure.com" {
        path.split_once('/')?
    } else {
        (
            host.strip_suffix(".visualstudio.com")?,
            path.trim_start_matches("defaultcollection/"),
        )
    };
    // A URL can omit a project that has the name of the repository.
    let (project, name) = match path.split('/').collect_vec()[..] {
        ["_git", name] => (name, name),
        [project, "_git", name] | [project, name] => (project, name),
        _ => return None,
    };

    let mut forms = Vec::new();
    for base in [
        format!("dev.azure.com/{organization}"),
        format!("{organization}.visualstudio.com"),
        format!("{organization}.visualstudio.com/defaultcollection"),
    ] {
        forms.push(format!("{base}/{project}/_git/{name}"));
        if project == name {
            forms.push(format!("{base}/_git/{name}"));
        }
    }
    forms.extend(AZURE_SSH_HOSTS.map(|host| format!("{host}/v3/{organization}/{project}/{name}")));
    Some(forms)
}

/// Returns `HOST/PATH` in lower case, without the scheme, credentials, port and `.git`.
pub fn normalize(url: &str) -> String {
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
