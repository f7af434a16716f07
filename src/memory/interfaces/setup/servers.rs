//! Adds the memory server to the MCP servers of a configuration, and reverts that.
//!
//! Only `command` and `args` of an existing entry ever change, and in Codex a missing `env_vars`.
//! Its `env`, timeouts and tool permissions belong to the user. Claude Code also lists servers
//! under `projects.<path>`, where they take precedence over a top-level entry of the same name.

use std::collections::BTreeSet;

use serde_json::Value;

use super::document::{fields, object_at, prune, remove_field};
use super::effects::Effects;
use super::entry::{
    EntryFormat, command_line, copy_command, environment, has_only_default_fields,
    restore_variables, set_command,
};
use super::invocation::{Invocation, Target};
use super::official::{ImportChecker, OfficialServer};

const SUBCOMMAND: &str = "mcp";
const PROJECTS: &str = "projects";
/// The key inside `mcp` under which `OpenCode` also accepts servers.
const NESTED: &str = "servers";

/// How a configuration file lists its MCP servers.
#[derive(Clone, Copy)]
pub struct Layout {
    /// The key of the object that maps names to servers.
    key: &'static str,
    format: EntryFormat,
}

impl Layout {
    pub const fn new(key: &'static str, format: EntryFormat) -> Self {
        Self { key, format }
    }

    /// Whether `servers` holds a second map of servers, as opposed to a server called "servers".
    fn has_nested(self, servers: &Value) -> bool {
        let nested = servers[NESTED].as_object();
        self.format == EntryFormat::OpenCode
            && nested.is_some_and(|nested| nested.values().all(Value::is_object))
    }

    /// The names and entries of the servers that apply to all projects.
    fn entries(self, settings: &Value) -> impl Iterator<Item = (&String, &Value)> {
        let servers = &settings[self.key];
        let nested = self.has_nested(servers).then(|| &servers[NESTED]);
        fields(servers).chain(nested.into_iter().flat_map(fields))
    }
}

/// Adds or updates our entry, and replaces the official server where that loses no facts.
///
/// `merged` holds the other files that the assistant merges with this one. A new entry avoids the
/// names of their servers, which it would override.
pub fn add(
    settings: &mut Value,
    merged: &[Value],
    layout: Layout,
    target: &Target,
    import_checker: &mut ImportChecker,
    effects: &mut Effects,
) -> Result<(), String> {
    let taken_names = merged
        .iter()
        .chain([&*settings])
        .flat_map(|settings| layout.entries(settings))
        .map(|(name, _)| name.clone())
        .collect();
    let mut editor = Editor {
        layout,
        taken_names,
        target,
        import_checker,
        effects,
    };

    let mut servers = object_at(settings, layout.key)?;
    if layout.has_nested(servers) && best_match(&servers[NESTED]) >= best_match(servers) {
        servers = &mut servers[NESTED];
    }
    let name = editor.edit_top_level(servers);
    for (project, servers) in project_servers(settings, layout) {
        editor.edit_project(project, servers, &name);
        for (name, kept) in our_entries(servers) {
            let warning = kept.import_warning(&format!("\"{name}\" in {project}"));
            editor.effects.messages.extend(warning);
        }
    }
    for (name, entry) in layout.entries(settings) {
        let warning =
            invocation(entry).and_then(|kept| kept.import_warning(&format!("\"{name}\"")));
        effects.messages.extend(warning);
    }
    Ok(())
}

/// The server that an entry runs, ordered by how strongly `setup` prefers to edit that entry.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub enum ServerKind {
    Other,
    Official,
    Ours,
}

impl ServerKind {
    /// The most preferred kind among the servers of a file.
    pub fn best_in(settings: &Value, layout: Layout) -> Self {
        let kinds = layout.entries(settings).map(|(_, entry)| Self::of(entry));
        kinds.max().unwrap_or(Self::Other)
    }

    fn of(entry: &Value) -> Self {
        if invocation(entry).is_some() {
            Self::Ours
        } else if is_official(entry) {
            Self::Official
        } else {
            Self::Other
        }
    }
}

fn best_match(servers: &Value) -> ServerKind {
    let kinds = fields(servers).map(|(_, entry)| ServerKind::of(entry));
    kinds.max().unwrap_or(ServerKind::Other)
}

struct Editor<'a> {
    layout: Layout,
    taken_names: BTreeSet<String>,
    target: &'a Target,
    import_checker: &'a mut ImportChecker,
    effects: &'a mut Effects,
}

impl Editor<'_> {
    /// Returns the name of our entry.
    fn edit_top_level(&mut self, servers: &mut Value) -> String {
        let command = self.target.invocation(SUBCOMMAND).words();
        let new_entry = self.layout.format.entry(&command);

        let existing = our_entries(servers).into_iter().min_by_key(|(name, old)| {
            let env = environment(&servers[name]);
            (
                !self.target.matches(old, env),
                !self.target.has_store_of(old, env),
            )
        });
        let has_entry = existing.is_some();
        let name = if let Some((name, old)) = existing {
            // An earlier run may have added our entry beside an official server that it kept.
            let mut entry = servers[&name].clone();
            restore_variables(&mut entry, &new_entry);
            let is_redundant = self.target.may_replace() && entry == new_entry;
            if is_redundant && let Some(replaced) = self.replace_official(servers, None) {
                remove_field(servers, &name);
                replaced
            } else {
                let label = format!("\"{name}\"");
                let new =
                    self.target
                        .update(&old, environment(&servers[&name]), &label, self.effects);
                if new != old {
                    set_command(&mut servers[&name], &new.words());
                }
                name
            }
        } else if let Some(replaced) = self.replace_official(servers, None) {
            replaced
        } else {
            let name = default_names().find(|name| !self.taken_names.contains(name));
            let name = name.expect("there are more names than entries");
            servers[&name] = new_entry;
            name
        };
        if self.layout.format.forward_variables(&mut servers[&name]) {
            self.effects.updates_entry |= has_entry;
        }

        if servers[&name]["disabled"] == true || servers[&name]["enabled"] == false {
            self.effects
                .messages
                .push(format!("\"{name}\" is disabled and will remain disabled"));
        }
        for (other, _) in fields(servers).filter(|(_, entry)| is_official(entry)) {
            self.effects.messages.push(format!(
                "keeps the official server \"{other}\" alongside \"{name}\""
            ));
        }
        name
    }

    fn edit_project(&mut self, project: &str, servers: &mut Value, top_level_name: &str) {
        let existing = our_entries(servers);
        if existing.is_empty() {
            self.replace_official(servers, Some(project));
        }
        // A project that has its own store or space keeps it.
        for (name, old) in existing {
            let new = self.target.relocate(&old);
            if new != old && self.target.has_store_of(&old, environment(&servers[&name])) {
                set_command(&mut servers[&name], &new.words());
                self.effects.updates_entry = true;
            }
        }
        if servers
            .get(top_level_name)
            .is_some_and(|entry| invocation(entry).is_none())
        {
            self.effects.messages.push(format!(
                "in {project}, the project's own \"{top_level_name}\" overrides the top-level entry"
            ));
        }
    }

    /// Replaces one official server, and returns its name.
    ///
    /// Any other official servers are kept, because the user separated their memories on purpose.
    fn replace_official(&mut self, servers: &mut Value, project: Option<&str>) -> Option<String> {
        let (name, official) = fields(servers)
            .filter_map(|(name, entry)| Some((name.clone(), official(entry)?)))
            .min_by_key(|(name, _)| name != "memory")?;
        let location = project.map_or_default(|project| format!(" in {project}"));
        let label = format!("the official server \"{name}\"{location}");

        let (files, problem) = self.import_checker.check(official.memory_files(project));
        if let Some(problem) = problem {
            if !self.target.may_replace() {
                self.effects.messages.push(format!(
                    "keeps {label}: {problem}. Import its file with `consilience mcp --import \
                     FILE`, then run `setup --replace`"
                ));
                return None;
            }
            self.effects
                .messages
                .push(format!("replaces {label} although {problem}"));
        }
        self.effects.imports.extend(files);
        self.effects.replaces_official = true;
        set_command(
            &mut servers[&name],
            &self.target.invocation(SUBCOMMAND).words(),
        );
        Some(name)
    }
}

/// Reverts what [`add`] did to `original`, and keeps all other changes in `settings`.
///
/// Returns whether that discards something that the user added to our entry, including a store
/// or space that differs from `target`.
pub fn revert(settings: &mut Value, original: &Value, layout: Layout, target: &Target) -> bool {
    let mut discards_edits = false;
    for (project, servers) in project_servers(settings, layout) {
        discards_edits |= restore_entries(servers, &original[PROJECTS][project][layout.key]);
    }
    let Some(servers) = settings.get_mut(layout.key) else {
        return discards_edits;
    };
    let original_servers = &original[layout.key];
    if layout.has_nested(servers) {
        discards_edits |= revert_top_level(&mut servers[NESTED], &original_servers[NESTED], target);
    }
    discards_edits |= revert_top_level(servers, original_servers, target);

    prune(settings, layout.key, original);
    discards_edits
}

fn revert_top_level(servers: &mut Value, original_servers: &Value, target: &Target) -> bool {
    let mut discards_edits = false;
    let ours = our_entries(servers);
    let originally_ours = our_entries(original_servers);
    // `add` switches the store or space of at most one entry.
    let switched = originally_ours.iter().find_map(|(name, old)| {
        let current = invocation(&servers[name])?;
        (current.store != old.store || current.space != old.space).then_some((name, old, current))
    });
    if let Some((name, old, current)) = switched {
        discards_edits |= !target.equals(&current, environment(&servers[name]));
        if current.extra == old.extra || is_bare(&servers[name]) {
            restore(&mut servers[name], &original_servers[name]);
        } else {
            let mut restored = old.clone();
            restored.extra = current.extra;
            set_command(&mut servers[name], &restored.words());
        }
    }

    let has_replaced = ours
        .iter()
        .any(|(name, _)| is_official(&original_servers[name]));
    if originally_ours.is_empty() && !has_replaced {
        let is_added = |name: &String| {
            original_servers.get(name).is_none() && ours.iter().any(|(ours, _)| ours == name)
        };
        let added = default_names()
            .take(fields(servers).count() + 2)
            .find(is_added);
        if let Some(entry) = added.and_then(|name| remove_field(servers, &name)) {
            let is_target =
                invocation(&entry).is_some_and(|old| target.equals(&old, environment(&entry)));
            discards_edits |= !is_bare(&entry) || !is_target;
        }
    }
    discards_edits | restore_entries(servers, original_servers)
}

/// Restores replaced official servers, and the program paths of our own entries.
///
/// Returns whether that discards arguments that the user added.
fn restore_entries(servers: &mut Value, original_servers: &Value) -> bool {
    let mut discards_edits = false;
    for (name, current) in our_entries(servers) {
        let original = &original_servers[&name];
        let entry = &mut servers[&name];
        restore_variables(entry, original);
        if is_official(original) {
            discards_edits |= !current.extra.is_empty();
            restore(entry, original);
        } else if let Some(old) = invocation(original).filter(|old| old.store == current.store) {
            let mut restored = current.clone();
            restored.launcher.clone_from(&old.launcher);
            if restored == current {
                continue;
            }
            if restored == old || is_bare(entry) {
                restore(entry, original);
            } else {
                set_command(entry, &restored.words());
            }
        }
    }
    discards_edits
}

/// The names of the top-level entries that start our memory server.
pub fn our_names(settings: &Value, layout: Layout) -> Vec<String> {
    layout
        .entries(settings)
        .filter(|(_, entry)| invocation(entry).is_some())
        .map(|(name, _)| name.clone())
        .collect()
}

/// The names for a new entry, in order of preference.
fn default_names() -> impl Iterator<Item = String> {
    let numbered = (2..u32::MAX).map(|number| format!("consilience-{number}"));
    ["memory".to_owned(), "consilience".to_owned()]
        .into_iter()
        .chain(numbered)
}

fn project_servers(
    settings: &mut Value,
    layout: Layout,
) -> impl Iterator<Item = (&String, &mut Value)> {
    let projects = settings.get_mut(PROJECTS).and_then(Value::as_object_mut);
    let projects = projects.into_iter().flatten();
    projects.filter_map(move |(path, project)| Some((path, project.get_mut(layout.key)?)))
}

fn our_entries(servers: &Value) -> Vec<(String, Invocation)> {
    fields(servers)
        .filter_map(|(name, entry)| Some((name.clone(), invocation(entry)?)))
        .collect()
}

fn invocation(entry: &Value) -> Option<Invocation> {
    Invocation::parse(&command_line(entry)?, SUBCOMMAND)
}

fn official(entry: &Value) -> Option<OfficialServer> {
    OfficialServer::recognize(command_line(entry)?, entry)
}

fn is_official(entry: &Value) -> bool {
    official(entry).is_some()
}

/// Whether our entry has nothing but what `setup` writes.
fn is_bare(entry: &Value) -> bool {
    has_only_default_fields(entry)
        && invocation(entry).is_some_and(|invocation| invocation.extra.is_empty())
}

/// Gives our entry the command line of `original`.
fn restore(entry: &mut Value, original: &Value) {
    if is_bare(entry) {
        // A bare entry may have replaced one with other fields.
        entry.clone_from(original);
        return;
    }
    copy_command(entry, original);
}
