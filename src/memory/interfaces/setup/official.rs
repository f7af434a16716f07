//! Recognizes the official memory server in a configuration, and finds its memory file.
//!
//! The server resolves its file against the directory of its own code: `MEMORY_FILE_PATH` if that
//! is set, otherwise `memory.jsonl`, or the legacy `memory.json` if the former does not exist.
//! Finding the file therefore means finding the installation that the entry starts.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::{env, fs, mem};

use itertools::Itertools;
use serde_json::Value;

use super::entry::{environment, process};
use super::variables::expand;
use crate::facts::import::parse::{Import, Opener};
use crate::platform::program_name;

const PACKAGE: &str = "@modelcontextprotocol/server-memory";
const EXECUTABLE: &str = "mcp-server-memory";
const IMAGE: &str = "mcp/memory";
/// The directory of the server's code inside its Docker image.
const IMAGE_CODE: &str = "/app/dist";
const FILE_VARIABLE: &str = "MEMORY_FILE_PATH";
/// The names of the memory file, in the order in which the server tries them.
const DEFAULT_FILES: [&str; 2] = ["memory.jsonl", "memory.json"];

/// An entry that starts the official memory server.
pub struct OfficialServer {
    launch: Launch,
    words: Vec<String>,
    entry: Value,
}

enum Launch {
    Npx,
    /// The installed executable or the script, by path or by its name in `PATH`.
    Program(String),
    Container,
    /// A shell command, or a package runner whose cache we do not know.
    Other,
}

impl OfficialServer {
    /// Returns `None` unless `words`, the command line of `entry`, start the official server.
    pub fn recognize(words: Vec<String>, entry: &Value) -> Option<Self> {
        let runner = program_name(words.first()?);
        let is_node = ["node", "nodejs", "bun"].contains(&runner);
        let launch = if ["docker", "podman"].contains(&runner) {
            words
                .iter()
                .any(|word| is_image(word))
                .then_some(Launch::Container)?
        } else if ["npx", "npm"].contains(&runner) {
            words
                .iter()
                .any(|word| is_package(word))
                .then_some(Launch::Npx)?
        } else if runner == EXECUTABLE || is_script(&words[0]) {
            Launch::Program(words[0].clone())
        } else if let Some(script) = words.iter().find(|word| is_node && is_script(word)) {
            Launch::Program(script.clone())
        } else {
            let mut tokens = words.iter().flat_map(|word| word.split_whitespace());
            tokens
                .any(|token| is_package(token) || token == EXECUTABLE)
                .then_some(Launch::Other)?
        };
        Some(Self {
            launch,
            words,
            entry: process(entry).clone(),
        })
    }

    /// Returns the memory files of this server, or why none was found.
    ///
    /// There can be several, because npx installs each requested version separately. `project` is
    /// the directory that the entry applies to.
    pub fn memory_files(&self, project: Option<&str>) -> Result<Vec<PathBuf>, String> {
        if matches!(self.launch, Launch::Container) {
            return Ok(vec![self.container_file()?]);
        }
        let configured = self.variable(FILE_VARIABLE);
        if configured.is_none() && self.entry.get("envFile").is_some() {
            return Err(format!("its envFile may set {FILE_VARIABLE}"));
        }

        let directories = self.code_directories(project);
        let mut files = Vec::new();
        if let Some(configured) = configured {
            // Some assistants expand variables, and others pass the value on as it is.
            for path in expand(configured).into_iter().chain([configured.into()]) {
                if path.is_absolute() {
                    files.push(path);
                } else {
                    files.extend(directories.iter().map(|directory| directory.join(&path)));
                }
            }
        } else {
            for directory in directories {
                let candidates = DEFAULT_FILES.map(|name| directory.join(name));
                files.extend(candidates.into_iter().find(|file| file.exists()));
            }
        }

        let files = files.iter().filter_map(|file| file.canonicalize().ok());
        let files: Vec<PathBuf> = files
            .filter(|file| file.is_file())
            .sorted()
            .dedup()
            .collect();
        if files.is_empty() {
            let name = configured.unwrap_or(DEFAULT_FILES[0]);
            return Err(format!("its memory file {name} was not found"));
        }
        Ok(files)
    }

    /// The value of an environment variable that the entry sets.
    fn variable(&self, name: &str) -> Option<&str> {
        environment(&self.entry)[name]
            .as_str()
            .filter(|value| !value.is_empty())
    }

    /// The directories that the server may run from.
    fn code_directories(&self, project: Option<&str>) -> Vec<PathBuf> {
        let working_directory = self.entry["cwd"].as_str().or(project).and_then(expand);
        let code = format!("node_modules/{PACKAGE}/dist");
        match &self.launch {
            Launch::Program(program) => self
                .locate(program, working_directory.as_deref())
                .into_iter()
                .collect(),
            Launch::Npx => {
                // npx looks in the project first, then in the global packages, then in its cache.
                let ancestors = working_directory.iter().flat_map(|path| path.ancestors());
                let local = ancestors
                    .map(|path| path.join(&code))
                    .find(|path| path.is_dir());
                if let Some(local) = local.filter(|_| self.words.iter().any(|word| word == PACKAGE))
                {
                    return vec![local];
                }
                let cached = self
                    .npm_cache()
                    .and_then(|cache| fs::read_dir(cache.join("_npx")).ok());
                let cached = cached.into_iter().flatten().flatten();
                let cached = cached.map(|installation| installation.path().join(&code));
                cached.chain(self.locate(EXECUTABLE, None)).collect()
            }
            Launch::Container | Launch::Other => Vec::new(),
        }
    }

    /// The directory of the script behind a program. Node resolves symbolic links too.
    fn locate(&self, program: &str, working_directory: Option<&Path>) -> Option<PathBuf> {
        let path = if program == EXECUTABLE {
            let search_path = self
                .variable("PATH")
                .and_then(expand)
                .map(PathBuf::into_os_string);
            let search_path = search_path.or_else(|| env::var_os("PATH"))?;
            let mut candidates = env::split_paths(&search_path).map(|path| path.join(program));
            candidates.find(|path| path.is_file())?
        } else {
            working_directory
                .unwrap_or(Path::new(""))
                .join(expand(program)?)
        };
        let script = path.canonicalize().ok().filter(|_| path.is_absolute())?;
        script.parent().map(Path::to_owned)
    }

    fn npm_cache(&self) -> Option<PathBuf> {
        let names = ["npm_config_cache", "NPM_CONFIG_CACHE"];
        let from_entry = names
            .iter()
            .find_map(|name| self.variable(name).map(str::to_owned));
        let configured = from_entry.or_else(|| names.iter().find_map(|name| env::var(name).ok()));
        let configured = configured.or_else(|| {
            let npmrc = fs::read_to_string(env::home_dir()?.join(".npmrc")).ok()?;
            let mut settings = npmrc.lines().rev().filter_map(|line| line.split_once('='));
            let (_, cache) = settings.find(|(key, _)| key.trim() == "cache")?;
            Some(cache.trim().trim_matches('"').to_owned())
        });
        expand(configured.as_deref().unwrap_or("~/.npm"))
    }

    /// The memory file of a container, if it is mounted from this machine.
    fn container_file(&self) -> Result<PathBuf, String> {
        let configured =
            self.option_values("-e", "--env")
                .find_map(|setting| match setting.split_once('=') {
                    Some((name, value)) => (name == FILE_VARIABLE).then_some(value),
                    None => self.variable(setting).filter(|_| setting == FILE_VARIABLE),
                });
        let names = configured.map_or(DEFAULT_FILES.to_vec(), |name| vec![name]);
        for name in names {
            let inside = Path::new(IMAGE_CODE).join(name);
            for volume in self.option_values("-v", "--volume") {
                // Split at the last `:/`, because the source can contain a colon (`${env:HOME}`).
                let Some(colon) = volume.rfind(":/") else {
                    continue;
                };
                let source = &volume[..colon];
                let mount_point = volume[colon + 1..].split(':').next().unwrap_or_default();
                let Ok(relative) = inside.strip_prefix(mount_point) else {
                    continue;
                };
                let Some(mut file) = expand(source).filter(|path| path.is_absolute()) else {
                    return Err(format!("its facts are in the Docker volume {source}"));
                };
                file.extend(relative);
                if file.is_file() {
                    return Ok(file);
                }
            }
        }
        Err("its memory file was not found outside the container".into())
    }

    /// The values of a repeatable option of `docker run`.
    fn option_values<'a>(&'a self, short: &'a str, long: &'a str) -> impl Iterator<Item = &'a str> {
        self.words
            .iter()
            .tuple_windows()
            .filter_map(move |(word, next)| {
                if word == short || word == long {
                    Some(next.as_str())
                } else {
                    word.strip_prefix(long)?.strip_prefix('=')
                }
            })
    }
}

/// Checks whether memory files can be imported, reading each file once.
pub struct ImportChecker {
    open: Opener,
    /// For each file, whether all of it can be imported, or why it cannot be read.
    checked: BTreeMap<PathBuf, Result<bool, String>>,
    /// The warnings from reading the files.
    warnings: Vec<String>,
}

impl ImportChecker {
    pub fn new(open: Opener) -> Self {
        Self {
            open,
            checked: BTreeMap::new(),
            warnings: Vec::new(),
        }
    }

    pub fn take_warnings(&mut self) -> Vec<String> {
        mem::take(&mut self.warnings)
    }

    /// Returns the readable files and, if some facts cannot be imported, the reason.
    pub fn check(&mut self, files: Result<Vec<PathBuf>, String>) -> (Vec<PathBuf>, Option<String>) {
        let mut problem = files.as_ref().err().cloned();
        let mut readable = Vec::new();
        for file in files.unwrap_or_default() {
            let result = self.checked.entry(file.clone()).or_insert_with(|| {
                let parsed =
                    Import::read_with(&file, self.open).map_err(|error| error.to_string())?;
                self.warnings.extend(parsed.warnings());
                Ok(parsed.is_complete())
            });
            match result {
                Ok(true) => readable.push(file),
                Ok(false) => {
                    problem = Some(format!("parts of {} cannot be imported", file.display()));
                    readable.push(file);
                }
                Err(message) => {
                    problem = Some(format!("its memory file cannot be read ({message})"));
                }
            }
        }
        (readable, problem)
    }
}

fn is_package(word: &str) -> bool {
    let version = word.trim_start_matches("--package=").strip_prefix(PACKAGE);
    version.is_some_and(|version| version.is_empty() || version.starts_with('@'))
}

fn is_image(word: &str) -> bool {
    let tag = word.trim_start_matches("docker.io/").strip_prefix(IMAGE);
    tag.is_some_and(|tag| tag.is_empty() || tag.starts_with([':', '@']))
}

/// Whether a path names the server's script, in an installed package or a built checkout.
fn is_script(word: &str) -> bool {
    let Some(package) = word.strip_suffix("/dist/index.js") else {
        return false;
    };
    let manifest_name = || {
        let manifest = fs::read(expand(package)?.join("package.json")).ok()?;
        Some(serde_json::from_slice::<Value>(&manifest).ok()?["name"].take())
    };
    package.ends_with(PACKAGE) || manifest_name().is_some_and(|name| name == PACKAGE)
}
