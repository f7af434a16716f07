//! `consilience setup`: adds the memory server to the assistants on this machine.

mod assistants;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

use serde_json::json;

use self::assistants::{Assistant, Edited, entry};
use super::arguments::ClusterKey;
use super::files::replace;
use super::mcp::import;
use super::memory::Memory;
use super::output::{Stdout, confirm};
use super::source::{open_or_create, space_of_assistant};
use super::{Cli, Code, Context, Failure, Result, cluster, ensure, mcp};

/// What the name of a file gets when it is changed for the first time, and kept beside the new one.
const BACKUP: &str = ".before-consilience";

#[derive(clap::Args)]
#[allow(clippy::struct_excessive_bools)] // each is an option
pub struct Setup {
    /// Do not ask
    #[arg(long)]
    yes: bool,
    /// Take it back: all files become what they were. Memories stay: `mcp --export` writes them for another server
    #[arg(long, conflicts_with_all = ["print", "hooks", "join"])]
    undo: bool,
    /// Only print the entry, for an assistant that this does not know
    #[arg(long, conflicts_with = "hooks")]
    print: bool,
    /// Also let Claude Code look into the memory at the start of a session and with each prompt, without being asked
    #[arg(long)]
    hooks: bool,
    /// Also join the cluster of a ticket, which `invite` has printed on another machine
    #[arg(long, value_name = "TICKET", conflicts_with = "print")]
    join: Option<String>,
}

/// What becomes of the configuration of an assistant.
struct Change {
    assistant: Assistant,
    old: String,
    edited: Result<Option<Edited>, String>,
}

impl Change {
    fn new(assistant: Assistant, command: &[String]) -> Self {
        let old = match fs::read_to_string(&assistant.file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
            old => old.map_err(|error| error.to_string()),
        };
        let edited = old.clone().and_then(|old| assistant.add(&old, command));
        Self { assistant, old: old.unwrap_or_default(), edited }
    }

    /// The new file, if something changes.
    fn new_file(&self) -> Option<&Edited> {
        self.edited.as_ref().ok()?.as_ref()
    }

    fn describe(&self) -> String {
        match &self.edited {
            Err(why) => format!("cannot be changed: {why}"),
            Ok(None) => "is set up already".into(),
            Ok(Some(Edited { official: None, .. })) => "adds the memory".into(),
            Ok(Some(_)) => "replaces the official memory server".into(),
        }
    }

    fn write(&self) -> Result<()> {
        let Some(Edited { text, .. }) = self.new_file() else { return Ok(()) };
        let backup = backup(&self.assistant.file);
        // The first one has what was there before all changes.
        if !backup.exists() {
            replace(&backup, &self.old)?;
        }
        replace(&self.assistant.file, text)
    }
}

pub fn setup(options: &Setup, program: &[OsString], cli: &Cli) -> Result<()> {
    let mut command = cli.command(program)?;
    if options.print {
        command.push("mcp".into());
        let entry = json!({ "mcpServers": { "memory": entry(&command) } });
        return Ok(writeln!(Stdout, "{entry:#}")?);
    }
    let home = env::home_dir().ok_or_else(|| Failure::new(Code::Usage, "HOME is not set"))?;
    let mut assistants = Assistant::all(&home);
    if options.hooks || options.undo {
        assistants.push(Assistant::hooks(&home));
    }
    if options.undo {
        return undo(assistants, &command, cli);
    }
    assistants.retain(Assistant::is_installed);
    let changes = assistants.into_iter().map(|assistant| Change::new(assistant, &command));
    let changes: Vec<Change> = changes.collect();
    let why = "found no assistant on this machine. `consilience setup --print` prints what to add to another one";
    ensure(!changes.is_empty(), why)?;
    let rows = changes.iter().map(|change| {
        let Assistant { name, file, .. } = &change.assistant;
        json!({ "assistant": name, "change": change.describe(), "file": file })
    });
    cli.rows("assistant change file", rows)?;
    let memories = official_memories(&changes, &home);
    for memory in &memories {
        say!("what the official memory server remembers is imported: {}", memory.display());
    }
    let is_new = changes.iter().any(|change| change.new_file().is_some()) || !memories.is_empty();
    ensure(!is_new || options.yes || confirm("Write this?")?, "nothing is written")?;
    // If this fails, the official server is still there.
    for file in memories {
        let memory = Memory::new(space_of_assistant(cli, &open_or_create(cli)?)?);
        mcp::files::import(&memory, &file, import::read(&file)?, cli)?;
    }
    let is_complete = changes.iter().all(|change| change.edited.is_ok());
    for change in changes {
        // The assistant may have written to its file while somebody was reading the question.
        let change = Change::new(change.assistant, &command);
        change.write().context(change.assistant.file.display())?;
    }
    if let Some(ticket) = &options.join {
        cluster::join(ticket.clone(), false, ClusterKey { cluster_key: None }, cli)?;
    }
    if is_new {
        say!("start the assistants again. `consilience setup --undo` takes it back");
    }
    ensure(is_complete, "")
}

/// The files in which the official memory server that is replaced keeps its memories: the one in its configuration, or those
/// beside its code.
fn official_memories(changes: &[Change], home: &Path) -> BTreeSet<PathBuf> {
    let mut found = BTreeSet::new();
    for entry in changes.iter().filter_map(|change| change.new_file()?.official.as_ref()) {
        let path = entry["env"]["MEMORY_FILE_PATH"].as_str();
        if let Some(path) = path.filter(|path| !path.is_empty()) {
            found.insert(PathBuf::from(path));
            continue;
        }
        // Each version that npx has started keeps its memories beside its code.
        let packages = fs::read_dir(home.join(".npm/_npx")).into_iter().flatten().flatten();
        let code = "node_modules/@modelcontextprotocol/server-memory/dist";
        let code = packages.map(|package| package.path().join(code));
        found.extend(code.flat_map(|code| ["memory.jsonl", "memory.json"].map(|n| code.join(n))));
    }
    found.retain(|file| {
        let is_there = file.is_file();
        if !is_there && !file.starts_with(home.join(".npm")) {
            say!("cannot find what the official memory server remembers: {}. `mcp --import` adds it later", file.display());
        }
        is_there
    });
    found
}

/// Makes files what they were. What the assistants have changed since stays.
fn undo(assistants: Vec<Assistant>, command: &[String], cli: &Cli) -> Result<()> {
    let mut rows = Vec::new();
    for assistant in assistants {
        let (file, backup) = (&assistant.file, backup(&assistant.file));
        let Ok(before) = fs::read_to_string(&backup) else { continue };
        let now = match fs::read_to_string(file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                drop(fs::remove_file(&backup));
                continue;
            }
            now => now.context(file.display())?,
        };
        let is_ours = matches!(assistant.add(&before, command), Ok(Some(new)) if new.text == now);
        let restore = || -> Result<()> {
            let old = if is_ours { before } else { assistant.remove(&now, &before)? };
            if old.is_empty() {
                fs::remove_file(file)?;
            } else {
                replace(file, &old)?;
            }
            Ok(fs::remove_file(&backup)?)
        };
        restore().context(file.display())?;
        rows.push(json!({ "assistant": assistant.name, "file": file }));
    }
    if rows.is_empty() {
        say!("nothing to take back");
    }
    cli.rows("assistant file", rows)
}

fn backup(file: &Path) -> PathBuf {
    let mut name = file.as_os_str().to_owned();
    name.push(BACKUP);
    name.into()
}
