//! [`Workspace`]: the directory that an assistant works in, with its project and its space.

mod former;
pub mod git;
mod remote;
mod ssh;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::{env, iter};

use consilience::{Space, SpaceName, Store};
use serde_json::Value;

use self::git::Repository;
use self::remote::Remote;
use crate::graph::record::{Place, Project, Record, hash};
use crate::support::files::read_small_file;
use crate::support::store::{DEFAULT_SPACE, shared_spaces};

/// Words that are ignored in the name of a project.
const FILLER_WORDS: [&str; 4] = ["project", "repo", "repository", "the"];
/// The files in which assistants keep a project's own MCP servers.
const MCP_FILES: [&str; 3] = [".mcp.json", ".cursor/mcp.json", ".vscode/mcp.json"];
/// Only this many entries of the project's parent directory are checked for other repositories.
const MAX_NEIGHBORS: usize = 500;

/// A project name without case, separators and filler words, so that "Ledger API" and `ledger-api`
/// are equal.
pub type Key = String;

/// The directory that an assistant works in.
#[derive(Clone)]
pub struct Workspace {
    pub working_directory: PathBuf,
    /// The working directory and its parents, up to the root of its repository. Excludes the home
    /// directory and what is above it.
    directories: Vec<PathBuf>,
    /// The name of the repository, which differs from that of the directory in a linked worktree.
    pub repository: Option<Key>,
    remote: Option<Remote>,
    /// In a submodule, the repository around it, whose facts hold here too.
    superproject: Option<Box<Self>>,
}

impl Workspace {
    pub fn new(working_directory: &Path) -> Self {
        let home = env::home_dir().unwrap_or_default();
        let mut directories = Vec::new();
        let mut repository = None;
        let mut remote = None;
        let mut superproject = None;
        for directory in working_directory.ancestors() {
            if home.starts_with(directory) || directory.parent().is_none() {
                break;
            }
            directories.push(directory.to_owned());
            if directory.join(".git").exists() {
                let found = Repository::at(directory);
                repository = found.name().and_then(|name| directory_key(name.as_ref()));
                remote = found.remote();
                superproject = found.superproject().map(|root| Self::new(&root).into());
                break;
            }
        }
        Self {
            working_directory: working_directory.into(),
            directories,
            repository,
            remote,
            superproject,
        }
    }

    /// Stands for every project of this name, without a directory.
    pub fn named(name: &str) -> Self {
        Self {
            working_directory: PathBuf::new(),
            directories: Vec::new(),
            repository: Some(key(name)).filter(|name| !name.is_empty()),
            remote: None,
            superproject: None,
        }
    }

    /// Returns the project that statements record here. `None` outside of a repository.
    pub fn project(&self) -> Option<Project> {
        let remote = self.remote.as_ref();
        let written = remote.map(|remote| &remote.written);
        let name = self.repository.as_ref().or(written)?;
        Some(Project {
            id: hash(written.unwrap_or(name)),
            name: hash(name),
            canonical: hash(remote.map_or(name, |remote| &remote.canonical)),
        })
    }

    /// Records the remote of this clone in a personal store. Returns the project ids of the other
    /// remotes that the clone has had.
    pub fn track_remote(&self, store_directory: &Path) -> BTreeSet<u64> {
        let (Some(remote), Some(root)) = (&self.remote, self.directories.last()) else {
            return BTreeSet::new();
        };
        &former::track(&Repository::at(root), remote, store_directory) - &remote.ids
    }

    /// Returns the projects in the `records` of a fact, or none if this project is among them.
    pub fn other_projects(&self, records: &[Record]) -> Vec<Project> {
        let mut others = Vec::new();
        for record in records {
            match record.place {
                Place::In(project) if self.is_project(project) => return Vec::new(),
                Place::In(project) => others.push(project),
                Place::Unknown | Place::Everywhere => {}
            }
        }
        others
    }

    /// Returns whether a recorded project is this one. Names count unless both have a remote, so a
    /// repository keeps its facts when it gets its first remote.
    pub fn is_project(&self, project: Project) -> bool {
        self.with_superprojects()
            .any(|level| level.is_own_project(project))
    }

    fn with_superprojects(&self) -> impl Iterator<Item = &Self> {
        iter::successors(Some(self), |level| level.superproject.as_deref())
    }

    fn is_own_project(&self, project: Project) -> bool {
        match &self.remote {
            Some(remote) if project.id != project.name => {
                remote.ids.contains(&project.id) || remote.ids.contains(&project.canonical)
            }
            _ if self.repository.is_some() => self
                .repository_names()
                .any(|name| hash(&name) == project.name),
            _ => self.keys().any(|name| hash(&name) == project.name),
        }
    }

    fn repository_names(&self) -> impl Iterator<Item = Key> {
        let in_remote = self
            .remote
            .iter()
            .filter_map(|remote| remote.written.rsplit('/').next());
        in_remote.map(key).chain(self.repository.clone())
    }

    /// Returns the project's own space. Local spaces are never chosen, because a downloaded
    /// repository controls both its name and its configuration.
    pub fn space(&self, store: &Store) -> Option<Space> {
        let spaces = shared_spaces(store).ok()?;
        let configured: Vec<String> = self.configured_spaces().collect();
        let mut names = spaces
            .iter()
            .map(SpaceName::as_str)
            .filter(|name| self.owns_directly(name));
        let is_configured = |name: &&str| configured.iter().any(|space| space == name);
        match names.clone().find(is_configured).or_else(|| names.next()) {
            Some(name) => store.existing_space(name).ok(),
            None => self.superproject.as_ref()?.space(store),
        }
    }

    /// Returns whether `space` is the project's own.
    pub fn owns(&self, space: &str) -> bool {
        self.with_superprojects()
            .any(|level| level.owns_directly(space))
    }

    fn owns_directly(&self, space: &str) -> bool {
        space != DEFAULT_SPACE
            && (self.is_named(space) || self.configured_spaces().any(|name| name == space))
    }

    /// Returns whether the project has this name. In a repository, the names of subdirectories such
    /// as `api` do not count.
    pub fn is_named(&self, name: &str) -> bool {
        match &self.repository {
            Some(repository) => *repository == key(name),
            None => self.keys().any(|known| known == key(name)),
        }
    }

    /// Returns the names of the working directory and of its repository, without those of the
    /// directories above them.
    pub fn own_names(&self) -> impl Iterator<Item = Key> {
        let directory = self.directories.first().and_then(|it| directory_key(it));
        self.repository_names().chain(directory)
    }

    /// Returns the names under which the project may be known.
    pub fn keys(&self) -> impl Iterator<Item = Key> {
        let directories = self.directories.iter();
        let names = directories.filter_map(|directory| directory_key(directory));
        names.chain(self.with_superprojects().flat_map(Self::repository_names))
    }

    /// Returns the names of the git repositories next to the project, which are projects too.
    pub fn neighbors(&self) -> impl Iterator<Item = Key> {
        let parent = self.directories.last().and_then(|root| root.parent());
        let parent = parent.filter(|_| self.repository.is_some());
        let entries = parent.and_then(|parent| parent.read_dir().ok());
        let entries = entries.into_iter().flatten().flatten().take(MAX_NEIGHBORS);
        entries
            .map(|entry| entry.path())
            .filter(|directory| directory.join(".git").is_dir())
            .filter_map(|directory| directory_key(&directory))
    }

    fn configured_spaces(&self) -> impl Iterator<Item = String> {
        let directories = self.directories.iter();
        let files = directories.flat_map(|directory| MCP_FILES.map(|file| directory.join(file)));
        files.filter_map(|file| configured_space(&read_small_file(&file)?))
    }
}

/// Splits a text into lower-case words.
pub fn words(text: &str) -> Vec<String> {
    let words = text.split(|c: char| !c.is_alphanumeric());
    let words = words.filter(|word| !word.is_empty());
    words.map(str::to_lowercase).collect()
}

pub fn key(name: &str) -> Key {
    let mut words = words(name);
    words.retain(|word| !FILLER_WORDS.contains(&word.as_str()));
    words.concat()
}

/// Like [`key`], without the subheadings in the name of an imported note, as in `bakery: Commands`.
pub fn entity_key(name: &str) -> Key {
    let mut parts = name.split(": ").map(key);
    parts.find(|part| !part.is_empty()).unwrap_or_default()
}

fn directory_key(directory: &Path) -> Option<Key> {
    Some(key(directory.file_name()?.to_str()?)).filter(|name| !name.is_empty())
}

/// Returns the `--space` of the first `consilience mcp` server in an MCP configuration.
fn configured_space(configuration: &str) -> Option<String> {
    let configuration: Value = serde_json::from_str(configuration).ok()?;
    let servers = ["mcpServers", "servers"].map(|name| configuration[name].as_object());
    let mut servers = servers.into_iter().flatten().flat_map(|map| map.values());

    servers.find_map(|server| {
        let arguments = server["args"].as_array()?.iter();
        let arguments: Vec<&str> = arguments.filter_map(Value::as_str).collect();
        if !arguments.contains(&"mcp") || !server.to_string().contains("consilience") {
            return None;
        }
        let separate = arguments.windows(2).find(|pair| pair[0] == "--space");
        let joined = arguments
            .iter()
            .find_map(|word| word.strip_prefix("--space="));
        let variable = server["env"]["CONSILIENCE_SPACE"].as_str();
        let name = separate.map(|pair| pair[1]).or(joined).or(variable)?;
        Some(name.to_owned())
    })
}
