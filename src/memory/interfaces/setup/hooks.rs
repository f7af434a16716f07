//! Adds the `recall` hooks to the settings of an assistant, and reverts that.
//!
//! Each event has a list of groups, and each group has a list of hooks. The user can add hooks to
//! our group, so edits apply to individual hooks, and change only their `command`.

use serde_json::{Value, json};

use super::document::{object_at, prune, remove_field};
use super::effects::Effects;
use super::invocation::{Invocation, Target};
use super::shell::Shell;
use crate::platform::assistants::HOOKS_USE_POWERSHELL;

const SUBCOMMAND: &str = "recall";
/// Gemini CLI and VS Code add only JSON output to the context. These arguments can be missing from
/// an installed hook.
const JSON_OUTPUT: [&str; 2] = ["--format", "json"];
/// Ends each command, in POSIX shells and in PowerShell. Assistants block the prompt after some
/// exit codes: Gemini CLI after any above 1, such as the 127 of a program that is gone, and the
/// others after 2. An installed hook may lack this ending.
const ALWAYS_SUCCEED: &str = "; exit 0";
const OTHER_STORE: &str = "the hooks still read another store or space: add --hooks to switch them";
/// Bounds how long a prompt waits for a busy store.
const TIMEOUT_SECONDS: u32 = 5;
const SYSTEM_SHELL: Shell = if HOOKS_USE_POWERSHELL {
    Shell::PowerShell
} else {
    Shell::Posix
};

/// How an assistant declares its hooks.
#[derive(Clone, Copy)]
pub struct HookFormat {
    /// The events for the start of a session and for a prompt.
    events: [&'static str; 2],
    /// In the unit that the assistant expects.
    timeout: u32,
    shell: Shell,
    /// The `name` of a new hook. If set, undo removes only hooks with this name. That is needed
    /// where the file also lists servers, so that its backup does not imply `setup --hooks`.
    name: Option<&'static str>,
    /// The step that the user must take before a new or changed hook runs.
    next_step: Option<&'static str>,
    /// Whether events list their hooks without groups, in a file that needs a `version`.
    is_flat: bool,
}

impl HookFormat {
    pub const CLAUDE_CODE: Self = Self {
        events: ["SessionStart", "UserPromptSubmit"],
        timeout: TIMEOUT_SECONDS,
        shell: Shell::Posix,
        name: None,
        next_step: None,
        is_flat: false,
    };
    /// The hooks of Claude Code on a machine that has VS Code, which reads the same file.
    pub const CLAUDE_CODE_AND_VS_CODE: Self = Self {
        next_step: Some(
            "VS Code also runs these hooks if you enable its setting chat.useClaudeHooks",
        ),
        ..Self::CLAUDE_CODE
    };
    pub const CODEX: Self = Self {
        shell: SYSTEM_SHELL,
        next_step: Some("new and changed hooks run only after you trust them with /hooks in Codex"),
        ..Self::CLAUDE_CODE
    };
    pub const CURSOR: Self = Self {
        events: ["sessionStart", "beforeSubmitPrompt"],
        shell: SYSTEM_SHELL,
        is_flat: true,
        ..Self::CLAUDE_CODE
    };
    pub const GEMINI_CLI: Self = Self {
        events: ["SessionStart", "BeforeAgent"],
        timeout: TIMEOUT_SECONDS * 1000,
        shell: SYSTEM_SHELL,
        name: Some("consilience"),
        next_step: None,
        is_flat: false,
    };

    fn new_hook(self, target: &Target) -> Value {
        let mut invocation = target.invocation(SUBCOMMAND);
        invocation.extra = JSON_OUTPUT.map(str::to_owned).into();
        let command = self.command(&invocation);
        let mut hook = json!({ "type": "command", "command": command, "timeout": self.timeout });
        if let Some(name) = self.name {
            hook["name"] = name.into();
        }
        hook
    }

    fn invocation(self, hook: &Value) -> Option<Invocation> {
        Invocation::parse(&self.shell.split(bare_command(hook)?)?, SUBCOMMAND)
    }

    fn command(self, invocation: &Invocation) -> String {
        self.shell.join(&invocation.words()) + ALWAYS_SUCCEED
    }

    /// Gives a plain hook the current form of the command line for `invocation`.
    fn rewrite(self, hook: &mut Value, mut invocation: Invocation, effects: &mut Effects) {
        invocation.extra = JSON_OUTPUT.map(str::to_owned).into();
        let command = self.command(&invocation);
        if hook["command"] != command {
            hook["command"] = command.into();
            effects.updates_entry = true;
        }
    }

    /// Whether a hook runs `recall` with no wrapper, arguments of the user or shell expansion in
    /// its store and space, so that its command can be parsed and rewritten safely.
    fn is_plain(self, hook: &Value) -> bool {
        let Some(invocation) = self.invocation(hook) else {
            return false;
        };
        let arguments = self
            .shell
            .join_arguments(&invocation.words()[invocation.launcher.len()..]);
        let is_quoted = bare_command(hook).is_some_and(|command| command.ends_with(&arguments));
        let mut values = invocation.store.iter().chain(&invocation.space);
        let is_literal =
            is_quoted || values.all(|value| !value.starts_with('~') && !value.contains(['$', '`']));
        let is_customized = !invocation.extra.is_empty() && invocation.extra != JSON_OUTPUT;
        is_literal && !invocation.is_wrapped() && !is_customized
    }
}

/// Adds our hook to each event, or updates the one that is there.
pub fn add(
    settings: &mut Value,
    format: HookFormat,
    target: &Target,
    effects: &mut Effects,
) -> Result<(), String> {
    let original = settings["hooks"].clone();
    if format.is_flat && settings.is_object() && settings.get("version").is_none() {
        settings["version"] = 1.into();
    }
    let events = object_at(settings, "hooks")?;
    for event in format.events {
        if events.get(event).is_none() {
            events[event] = json!([]);
        }
        let groups = events[event].as_array_mut();
        let groups = groups.ok_or_else(|| format!("expected an array at \"{event}\""))?;

        let label = format!("the {event} hook");
        match best_match(groups, format, target) {
            Some((old, hook)) if format.is_plain(hook) => {
                let new = target.update(&old, &Value::Null, &label, effects);
                // A hook that stays on another store may run a version without `--format`.
                if target.has_store_of(&new, &Value::Null) {
                    format.rewrite(hook, new, effects);
                }
            }
            Some(_) => {
                effects.messages.push(format!(
                    "keeps {label}, which runs a customized `recall` command"
                ));
                effects.keeps_entry = true;
            }
            None if format.is_flat => groups.push(format.new_hook(target)),
            None => groups.push(json!({ "hooks": [format.new_hook(target)] })),
        }
    }
    report(settings, &original, format, effects);
    Ok(())
}

/// Brings the hooks that read the target store up to date. Adds none, and switches none to another
/// store or space.
pub fn update(settings: &mut Value, format: HookFormat, target: &Target, effects: &mut Effects) {
    let original = settings["hooks"].clone();
    for event in format.events {
        let groups = settings.pointer_mut(&format!("/hooks/{event}"));
        if let Some(groups) = groups.and_then(Value::as_array_mut)
            && let Some((old, hook)) = best_match(groups, format, target)
            && format.is_plain(hook)
        {
            if target.has_store_of(&old, &Value::Null) {
                format.rewrite(hook, target.relocate(&old), effects);
            }
            if !target.matches(&old, &Value::Null) {
                effects.keeps_entry = true;
                effects.messages.push(OTHER_STORE.into());
            }
        }
    }
    report(settings, &original, format, effects);
}

/// Returns the `recall` hook of an event that is most likely the one that `setup` wrote.
fn best_match<'a>(
    groups: &'a mut [Value],
    format: HookFormat,
    target: &Target,
) -> Option<(Invocation, &'a mut Value)> {
    let hooks = groups.iter_mut().flat_map(hooks_mut);
    hooks
        .filter_map(|hook| Some((format.invocation(hook)?, hook)))
        .min_by_key(|(old, hook)| {
            (
                !format.is_plain(hook),
                !target.matches(old, &Value::Null),
                !target.has_store_of(old, &Value::Null),
            )
        })
}

/// Tells the user what is left to do, after the hooks have changed from `original`.
fn report(settings: &Value, original: &Value, format: HookFormat, effects: &mut Effects) {
    for event in format.events {
        let label = format!("the {event} hook");
        for hook in hooks_of(&settings["hooks"][event]) {
            let kept = format.invocation(hook);
            let warning = kept.and_then(|kept| kept.import_warning(&label));
            effects.messages.extend(warning);
        }
    }
    if settings["hooks"] != *original {
        effects.messages.extend(format.next_step.map(str::to_owned));
    }
}

/// Reverts what [`add`] did to `original`, and keeps all other changes in `settings`.
///
/// Returns whether that discards a hook whose store or space differs from `target`.
pub fn revert(settings: &mut Value, original: &Value, format: HookFormat, target: &Target) -> bool {
    let Some(events) = settings.get_mut("hooks") else {
        return false;
    };
    let mut discards_edits = false;
    for event in format.events {
        let Some(groups) = events.get_mut(event).and_then(Value::as_array_mut) else {
            continue;
        };
        let original_hooks: Vec<&Value> = hooks_of(&original["hooks"][event]).collect();
        let commands: Vec<Value> = groups
            .iter()
            .flat_map(hooks_in)
            .map(|hook| hook["command"].clone())
            .collect();
        let replaced = original_hooks
            .iter()
            .find(|old| format.invocation(old).is_some() && !commands.contains(&old["command"]));
        let is_written_by_setup = |hook: &Value| {
            // An updated hook keeps the name that it had.
            let has_our_name = match replaced {
                _ if format.name.is_none() => true,
                Some(old) => hook["name"] == old["name"],
                None => hook["name"].as_str() == format.name,
            };
            format.is_plain(hook)
                && has_our_name
                && original_hooks
                    .iter()
                    .all(|old| old["command"] != hook["command"])
        };

        // The user may have added a similar hook for another store.
        let mut candidates = Vec::new();
        for (group, hooks) in groups.iter().enumerate() {
            for (index, hook) in hooks_in(hooks).enumerate() {
                if let Some(current) = format
                    .invocation(hook)
                    .filter(|_| is_written_by_setup(hook))
                {
                    let is_other_store = !target.has_store_of(&current, &Value::Null);
                    let differs = !target.equals(&current, &Value::Null);
                    candidates.push((is_other_store, differs, group, index));
                }
            }
        }
        let Some((_, differs, group, index)) = candidates.into_iter().min() else {
            continue;
        };
        discards_edits |= differs;

        if let Some(replaced) = replaced {
            hooks_mut(&mut groups[group])[index]["command"] = replaced["command"].clone();
        } else if let Some(Value::Array(hooks)) = groups[group].get_mut("hooks")
            && hooks.len() > 1
        {
            hooks.remove(index);
        } else {
            groups.remove(group);
        }
        prune(events, event, &original["hooks"]);
    }
    prune(settings, "hooks", original);
    if format.is_flat && settings.get("hooks").is_none() && original.get("version").is_none() {
        remove_field(settings, "version");
    }
    discards_edits
}

/// The events that have a hook that runs `recall`.
pub fn our_events(settings: &Value, format: HookFormat) -> Vec<String> {
    let has_hook = |event: &&str| {
        hooks_of(&settings["hooks"][event]).any(|hook| format.invocation(hook).is_some())
    };
    format
        .events
        .into_iter()
        .filter(has_hook)
        .map(str::to_owned)
        .collect()
}

/// The command of a hook, without [`ALWAYS_SUCCEED`].
fn bare_command(hook: &Value) -> Option<&str> {
    let command = hook["command"].as_str()?;
    Some(command.trim_suffix(ALWAYS_SUCCEED))
}

fn hooks_of(groups: &Value) -> impl Iterator<Item = &Value> {
    groups.as_array().into_iter().flatten().flat_map(hooks_in)
}

/// In a flat list, each hook is its own group.
fn hooks_in(group: &Value) -> impl Iterator<Item = &Value> {
    group["hooks"]
        .as_array()
        .map_or(std::slice::from_ref(group), Vec::as_slice)
        .iter()
}

fn hooks_mut(group: &mut Value) -> &mut [Value] {
    if !group["hooks"].is_array() {
        return std::slice::from_mut(group);
    }
    group["hooks"]
        .as_array_mut()
        .map_or(&mut [], Vec::as_mut_slice)
}
