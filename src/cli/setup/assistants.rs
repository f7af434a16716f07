//! Where assistants keep their configuration, and how the memory server is added to it.
//!
//! What else is in a file stays as it is, with its comments.

use std::path::{Path, PathBuf};

use jsonc_parser::ParseOptions;
use jsonc_parser::cst::{CstInputValue, CstNode, CstObject, CstObjectProp, CstRootNode};
use serde_json::{Value, json};
use toml_edit::{Array, DocumentMut, Item, Table, TomlError, value};

use crate::folder_of;
use crate::output::quoted;

/// The entry of the memory server in a configuration.
const NAME: &str = "memory";
/// Its name if another server has that one.
const OTHER_NAME: &str = "consilience";
/// The events at which Claude Code takes what a command prints as context.
const EVENTS: [&str; 2] = ["SessionStart", "UserPromptSubmit"];
/// What the entry of the official memory server has.
const OFFICIAL: &str = "server-memory";

/// An assistant that speaks the Model Context Protocol.
pub struct Assistant {
    pub name: &'static str,
    /// It exists if the assistant is installed.
    folder: PathBuf,
    pub file: PathBuf,
    form: Form,
}

#[derive(Clone, Copy)]
enum Form {
    /// JSON, with the servers in this object. Some want to know the type of a server.
    Json {
        servers: &'static str,
        has_type: bool,
    },
    Toml,
    /// Settings of Claude Code, which takes what a command prints at these events as context.
    Hooks,
}

/// A file as it should be.
pub struct Edited {
    pub text: String,
    /// The replaced entry of the official memory server, if there was one.
    pub official: Option<Value>,
}

impl Assistant {
    /// All that are known, installed or not.
    pub fn all(home: &Path) -> Vec<Self> {
        let settings = if cfg!(target_os = "macos") {
            home.join("Library/Application Support")
        } else {
            folder_of("XDG_CONFIG_HOME").unwrap_or_else(|| home.join(".config"))
        };
        let codex = folder_of("CODEX_HOME").unwrap_or_else(|| home.join(".codex"));
        let json = |servers, has_type| Form::Json { servers, has_type };
        let typical = json("mcpServers", false);
        let new = |name, folder: PathBuf, file: &str, form| {
            let file = folder.join(file);
            Self { name, folder, file, form }
        };
        let claude = folder_of("CLAUDE_CONFIG_DIR");
        let file = claude.as_deref().unwrap_or(home).join(".claude.json");
        let folder = claude.unwrap_or_else(|| home.join(".claude"));
        vec![
            Self { name: "Claude Code", folder, file, form: json("mcpServers", true) },
            new("Claude Desktop", settings.join("Claude"), "claude_desktop_config.json", typical),
            new("Cursor", home.join(".cursor"), "mcp.json", typical),
            new("VS Code", settings.join("Code/User"), "mcp.json", json("servers", true)),
            new("Windsurf", home.join(".codeium/windsurf"), "mcp_config.json", typical),
            new("Gemini CLI", home.join(".gemini"), "settings.json", typical),
            new("Codex", codex, "config.toml", Form::Toml),
        ]
    }

    pub fn is_installed(&self) -> bool {
        self.folder.is_dir() || self.file.is_file()
    }

    /// The hooks of Claude Code. Somebody has asked for them, so it is installed.
    pub fn hooks(home: &Path) -> Self {
        let folder = folder_of("CLAUDE_CONFIG_DIR");
        let file = folder.unwrap_or_else(|| home.join(".claude")).join("settings.json");
        Self { name: "Claude Code, hooks", folder: home.into(), file, form: Form::Hooks }
    }

    /// Adds the memory server to a configuration, or replaces the official one. `None` if it is there already. Fails if the
    /// text is not as the assistant needs it.
    pub fn add(&self, text: &str, command: &[String]) -> Result<Option<Edited>, String> {
        let server = [command, &["mcp".into()]].concat();
        let mut new = entry(&server);
        if let Form::Json { has_type: true, .. } = self.form {
            new["type"] = "stdio".into();
        }
        match self.form {
            Form::Json { servers, .. } => add_to_json(text, servers, &new),
            Form::Toml => add_to_toml(text, &server),
            Form::Hooks => add_hooks(text, &[command, &["recall".into()]].concat()),
        }
    }

    /// Takes the memory server out of a configuration that has changed since. What it has replaced comes back from the text
    /// before that.
    pub fn remove(&self, text: &str, before: &str) -> Result<String, String> {
        match self.form {
            Form::Json { servers, .. } => remove_from_json(text, before, servers),
            Form::Toml => remove_from_toml(text, before),
            Form::Hooks => remove_hooks(text),
        }
    }
}

/// The entry of the memory server in JSON.
pub fn entry(command: &[String]) -> Value {
    json!({ "command": command[0], "args": command[1..] })
}

fn is_official(entry: &Value) -> bool {
    entry.to_string().contains(OFFICIAL)
}

/// Python can start the command as a module.
fn is_ours(entry: &Value) -> bool {
    let command = entry["command"].as_str().unwrap_or_default();
    let has = |word: &str| entry["args"].as_array().is_some_and(|all| all.contains(&word.into()));
    (command.ends_with("consilience") || has("consilience")) && has("mcp")
}

/// Whether an entry does what the new one would. It can have more arguments.
fn is_like(entry: &Value, new: &Value) -> bool {
    let arguments = |entry: &Value| entry["args"].as_array().cloned().unwrap_or_default();
    let known = arguments(entry);
    entry["command"] == new["command"] && arguments(new).iter().all(|one| known.contains(one))
}

/// The name for a new entry, and the official one that it replaces. `None` if there is one already that does the same.
fn place(entries: Vec<(String, Value)>, new: &Value) -> Option<(String, Option<Value>)> {
    let is_free = entries.iter().all(|(name, _)| name != NAME);
    let mut known = entries.into_iter().filter(|(_, entry)| is_ours(entry) || is_official(entry));
    match known.next() {
        Some((_, old)) if is_like(&old, new) => None,
        Some((name, old)) => Some((name, Some(old).filter(is_official))),
        None => Some((if is_free { NAME } else { OTHER_NAME }.into(), None)),
    }
}

/// The object of a JSON file, which can have comments. An empty file has an empty one.
fn parse(text: &str) -> Result<(CstRootNode, CstObject), String> {
    let text = text.trim_start_matches('\u{feff}');
    let text = if text.trim().is_empty() { "{}\n" } else { text };
    let root = CstRootNode::parse(text, &ParseOptions::default());
    let root = root.map_err(|error| error.to_string())?;
    let object = root.object_value().ok_or("it is no JSON object")?;
    Ok((root, object))
}

fn add_to_json(text: &str, servers: &str, new: &Value) -> Result<Option<Edited>, String> {
    let (root, object) = parse(text)?;
    let found = object.object_value_or_create(servers);
    let servers = found.ok_or_else(|| format!("\"{servers}\" is no JSON object"))?;
    let entries = servers.properties().into_iter().filter_map(|entry| {
        Some((entry.decoded_name()?, entry.to_serde_value().unwrap_or_default()))
    });
    let Some((name, official)) = place(entries.collect(), new) else { return Ok(None) };
    match servers.get(&name) {
        Some(old) => old.set_value(input(new)),
        None => drop(servers.append(&name, input(new))),
    }
    Ok(Some(Edited { text: root.to_string(), official }))
}

fn remove_from_json(text: &str, before: &str, servers: &str) -> Result<String, String> {
    let ((root, object), (_, before)) = (parse(text)?, parse(before)?);
    let before = before.object_value(servers);
    let Some(all) = object.object_value(servers) else { return Ok(text.into()) };
    for entry in all.properties() {
        if is_ours(&entry.to_serde_value().unwrap_or_default()) {
            let name = entry.decoded_name().unwrap_or_default();
            let old = before.as_ref().and_then(|before| before.get(&name)?.to_serde_value());
            match old {
                Some(old) => entry.set_value(input(&old)),
                None => entry.remove(),
            }
        }
    }
    if all.properties().is_empty() && before.is_none() {
        object.get(servers).into_iter().for_each(CstObjectProp::remove);
    }
    Ok(root.to_string())
}

/// Lets Claude Code call a command at each of the events.
fn add_hooks(text: &str, command: &[String]) -> Result<Option<Edited>, String> {
    let (root, object) = parse(text)?;
    let hooks = object.object_value_or_create("hooks").ok_or("\"hooks\" is no JSON object")?;
    let command: Vec<String> = command.iter().map(|part| quoted(part)).collect();
    let hook = json!({ "type": "command", "command": command.join(" "), "timeout": 5 });
    let (hook, mut is_changed) = (json!({ "hooks": [hook] }), false);
    for event in EVENTS {
        let all = hooks.array_value_or_create(event);
        let all = all.ok_or_else(|| format!("\"{event}\" is no list"))?;
        let known = all.elements().into_iter().find(is_our_hook);
        if known.as_ref().and_then(CstNode::to_serde_value).as_ref() != Some(&hook) {
            known.into_iter().for_each(CstNode::remove);
            all.append(input(&hook));
            is_changed = true;
        }
    }
    Ok(is_changed.then(|| Edited { text: root.to_string(), official: None }))
}

fn is_our_hook(hook: &CstNode) -> bool {
    let text = hook.to_string();
    text.contains("consilience") && text.contains("recall")
}

fn remove_hooks(text: &str) -> Result<String, String> {
    let (root, object) = parse(text)?;
    for event in EVENTS {
        let hooks = object.object_value("hooks");
        let Some(all) = hooks.as_ref().and_then(|hooks| hooks.array_value(event)) else { continue };
        all.elements().into_iter().filter(is_our_hook).for_each(CstNode::remove);
        if all.elements().is_empty() {
            hooks.and_then(|hooks| hooks.get(event)).into_iter().for_each(CstObjectProp::remove);
        }
    }
    Ok(root.to_string())
}

/// A value for [`CstObject::append`].
fn input(value: &Value) -> CstInputValue {
    match value {
        Value::Null => CstInputValue::Null,
        Value::Bool(value) => (*value).into(),
        Value::Number(number) => CstInputValue::Number(number.to_string()),
        Value::String(text) => text.as_str().into(),
        Value::Array(values) => CstInputValue::Array(values.iter().map(input).collect()),
        Value::Object(fields) => {
            let fields = fields.iter().map(|(name, value)| (name.clone(), input(value)));
            CstInputValue::Object(fields.collect())
        }
    }
}

fn add_to_toml(text: &str, command: &[String]) -> Result<Option<Edited>, String> {
    let mut document = parse_toml(text)?;
    let servers = document.entry("mcp_servers").or_insert_with(|| {
        let mut table = Table::new();
        table.set_implicit(true);
        Item::Table(table)
    });
    let servers = servers.as_table_like_mut().ok_or("\"mcp_servers\" is no table")?;
    let entries = servers.iter().map(|(name, entry)| (name.to_owned(), as_json(entry)));
    let place = place(entries.collect(), &entry(command));
    let Some((name, official)) = place else { return Ok(None) };
    let mut table = Table::new();
    table["command"] = value(&command[0]);
    table["args"] = value(command[1..].iter().collect::<Array>());
    servers.insert(&name, Item::Table(table));
    Ok(Some(Edited { text: document.to_string(), official }))
}

fn parse_toml(text: &str) -> Result<DocumentMut, String> {
    text.parse().map_err(|error: TomlError| error.to_string().trim().replace('\n', " "))
}

fn as_json(entry: &Item) -> Value {
    let text = |item: Option<&Item>| item.and_then(Item::as_str).unwrap_or_default().to_owned();
    let arguments = entry.get("args").and_then(Item::as_array).into_iter().flatten();
    let arguments: Vec<&str> = arguments.filter_map(toml_edit::Value::as_str).collect();
    let file = text(entry.get("env").and_then(|env| env.get("MEMORY_FILE_PATH")));
    json!({ "command": text(entry.get("command")), "args": arguments, "env": { "MEMORY_FILE_PATH": file } })
}

fn remove_from_toml(text: &str, before: &str) -> Result<String, String> {
    let (mut document, before) = (parse_toml(text)?, parse_toml(before)?);
    let servers = document.get_mut("mcp_servers").and_then(Item::as_table_like_mut);
    let Some(servers) = servers else { return Ok(text.into()) };
    let ours = servers.iter().filter(|(_, entry)| is_ours(&as_json(entry)));
    let ours: Vec<String> = ours.map(|(name, _)| name.to_owned()).collect();
    for name in ours {
        match before.get("mcp_servers").and_then(|before| before.get(&name)) {
            Some(old) => drop(servers.insert(&name, old.clone())),
            None => drop(servers.remove(&name)),
        }
    }
    Ok(document.to_string())
}
