//! Reads and writes the command line of one server entry.
//!
//! Most assistants use `command`, `args` and `env`. Cline can nest these under `transport`.
//! `OpenCode` keeps the whole command line in a `command` array, and calls the variables
//! `environment`. An existing entry keeps its form.

use serde_json::{Value, json};

use super::document::{fields, remove_field};

const TRANSPORT: &str = "transport";
/// The field with the variables that Codex passes on to a server, beyond a few basic ones.
const FORWARDED: &str = "env_vars";
/// The variables through which git finds the user's settings, ssh agent, keyring and proxy.
const GIT_VARIABLES: [&str; 11] = [
    "SSH_AUTH_SOCK",
    "GIT_ASKPASS",
    "GIT_CONFIG_GLOBAL",
    "GIT_SSH",
    "GIT_SSH_COMMAND",
    "XDG_CONFIG_HOME",
    "DBUS_SESSION_BUS_ADDRESS",
    "HTTPS_PROXY",
    "https_proxy",
    "NO_PROXY",
    "no_proxy",
];

/// The form in which an assistant expects a new entry.
#[derive(Clone, Copy, PartialEq)]
pub enum EntryFormat {
    /// Only `command` and `args`.
    Standard,
    /// Also `env_vars`.
    Codex,
    /// Also `"type": "stdio"`.
    Typed,
    /// Also `"type": "local"` and the list of available `tools`.
    Copilot,
    /// `"type": "local"` and a `command` array.
    OpenCode,
}

impl EntryFormat {
    /// Builds an entry from a program and its arguments. Panics if `command` is empty.
    pub fn entry(self, command: &[String]) -> Value {
        let mut entry = server_entry(command);
        match self {
            Self::Standard | Self::Codex => {}
            Self::Typed => entry["type"] = "stdio".into(),
            Self::Copilot => {
                entry["type"] = "local".into();
                entry["tools"] = all_tools();
            }
            Self::OpenCode => entry = json!({ "type": "local", "command": command }),
        }
        entry
    }

    /// Lets the server see the variables that git needs, unless the entry has a list of its own.
    /// Returns whether that changes the entry.
    pub fn forward_variables(self, entry: &mut Value) -> bool {
        let is_missing = self == Self::Codex && entry.get(FORWARDED).is_none();
        if is_missing {
            entry[FORWARDED] = json!(GIT_VARIABLES);
        }
        is_missing
    }
}

/// Reverts [`EntryFormat::forward_variables`], unless the user has changed the list since.
pub fn restore_variables(entry: &mut Value, original: &Value) {
    if original.is_object()
        && original.get(FORWARDED).is_none()
        && entry[FORWARDED] == json!(GIT_VARIABLES)
    {
        remove_field(entry, FORWARDED);
    }
}

/// Builds a server entry from a program and its arguments. Panics if `command` is empty.
pub fn server_entry(command: &[String]) -> Value {
    json!({ "command": command[0], "args": command[1..] })
}

/// The part of an entry that describes its process: the command line, `cwd` and the variables.
pub fn process(entry: &Value) -> &Value {
    let transport = entry.get(TRANSPORT).filter(|value| value.is_object());
    transport.unwrap_or(entry)
}

fn process_mut(entry: &mut Value) -> &mut Value {
    if entry.get(TRANSPORT).is_some_and(Value::is_object) {
        &mut entry[TRANSPORT]
    } else {
        entry
    }
}

/// The environment variables that an entry sets, or null.
pub fn environment(entry: &Value) -> &Value {
    let process = process(entry);
    if process["command"].is_array() {
        &process["environment"]
    } else {
        &process["env"]
    }
}

/// The program and arguments of an entry. `None` for a remote server or a malformed entry.
pub fn command_line(entry: &Value) -> Option<Vec<String>> {
    let process = process(entry);
    let word = |word: &Value| word.as_str().map(str::to_owned);
    if let Some(words) = process["command"].as_array() {
        return words.iter().map(word).collect();
    }
    let arguments = process["args"].as_array().into_iter().flatten();
    let words = [&process["command"]].into_iter().chain(arguments);
    words.map(word).collect()
}

/// Replaces the command line of an entry. Panics if `command` is empty.
pub fn set_command(entry: &mut Value, command: &[String]) {
    let process = process_mut(entry);
    if process["command"].is_array() {
        process["command"] = json!(command);
    } else {
        process["command"] = json!(command[0]);
        process["args"] = json!(command[1..]);
    }
}

/// Gives an entry the command line of `original`, and keeps its other fields.
pub fn copy_command(entry: &mut Value, original: &Value) {
    let Some(command) = command_line(original).filter(|words| !words.is_empty()) else {
        return;
    };
    set_command(entry, &command);
    if command.len() == 1 && process(original).get("args").is_none() {
        remove_field(process_mut(entry), "args");
    }
}

/// Whether an entry has no other fields than those of a new entry.
pub fn has_only_default_fields(entry: &Value) -> bool {
    fields(entry).all(|(key, value)| match key.as_str() {
        "command" | "args" | "type" => true,
        FORWARDED => *value == json!(GIT_VARIABLES),
        "tools" => *value == all_tools(),
        TRANSPORT => value.is_object() && has_only_default_fields(value),
        _ => false,
    })
}

fn all_tools() -> Value {
    json!(["*"])
}
