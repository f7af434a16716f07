//! The supported assistants, and where each keeps its configuration.
//!
//! An [`Assistant`] stands for one file. The list also has files that are not in use, because undo
//! must find every file that `setup` may have changed.

use std::fmt;
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::config::Config;
use super::entry::EntryFormat;
use super::hooks::{HookFormat, our_events};
use super::servers::{Layout, ServerKind};
use super::vscode;
use crate::platform::assistants::{UserDirectory, zed_directory};
use crate::platform::{claude_desktop_directory, directory_from_env, settings_directory};

const STANDARD: Layout = Layout::new("mcpServers", EntryFormat::Standard);

/// An assistant that speaks the Model Context Protocol.
pub struct Assistant {
    /// The product name, such as "Claude Code".
    pub name: &'static str,
    /// The configuration file, which may not exist yet.
    pub file: PathBuf,
    is_installed: bool,
    /// Other files that the assistant merges with `file`.
    merged_files: Vec<PathBuf>,
    pub(super) contents: Contents,
    /// Whether the user asked for the hooks in `contents`. Otherwise, existing ones are updated.
    pub(super) adds_hooks: bool,
}

impl fmt::Debug for Assistant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Assistant")
            .field("name", &self.name)
            .field("file", &self.file)
            .finish_non_exhaustive()
    }
}

/// What `setup` can edit in a configuration file. A file has one backup, so undo reverts both.
#[derive(Clone, Copy)]
pub struct Contents {
    pub servers: Option<Layout>,
    pub hooks: Option<HookFormat>,
}

impl Assistant {
    /// Returns all supported assistants, whether or not they are installed.
    pub fn all(home: &Path) -> Vec<Self> {
        let zed = Layout::new("context_servers", EntryFormat::Standard);
        let mut assistants = vec![
            claude_code(home),
            Self::new(
                "Claude Desktop",
                claude_desktop_directory(home),
                "claude_desktop_config.json",
                STANDARD,
            ),
            Self::new("Cursor", home.join(".cursor"), "mcp.json", STANDARD),
        ];
        assistants.extend(vs_code(home));
        assistants.push(Self::new(
            "Windsurf",
            home.join(".codeium/windsurf"),
            "mcp_config.json",
            STANDARD,
        ));
        assistants.extend(gemini_cli(home));
        assistants.push(Self::new(
            "Codex",
            UserDirectory::CODEX.current(home),
            "config.toml",
            Layout::new("mcp_servers", EntryFormat::Codex),
        ));
        assistants.extend(antigravity(home));
        assistants.extend([
            copilot_cli(home),
            Self::new("Kiro", home.join(".kiro"), "settings/mcp.json", STANDARD),
            cline(home),
            Self::new("Zed", zed_directory(home), "settings.json", zed),
            Self::new(
                "Zed, Flatpak",
                flatpak_settings(home, "dev.zed.Zed").join("zed"),
                "settings.json",
                zed,
            ),
        ]);
        assistants.extend(opencode(home));
        assistants
    }

    /// Like [`all`](Self::all), but plans also add hooks to the assistants that support them.
    pub fn all_with_hooks(home: &Path) -> Vec<Self> {
        let mut assistants = Self::all(home);
        for assistant in &mut assistants {
            assistant.adds_hooks = true;
        }
        assistants.extend(Self::hook_files(home));
        assistants
    }

    /// Like [`all`](Self::all), followed by the writable files that already have a `recall` hook.
    /// Plans update those hooks, and add none.
    pub fn all_with_existing_hooks(home: &Path) -> Vec<Self> {
        let mut assistants = Self::all(home);
        for mut file in Self::hook_files(home) {
            if let Some(format) = file.contents.hooks
                && let Ok(config) = Config::read(&file.file)
                && !our_events(config.settings(), format).is_empty()
                && config.check_writable().is_ok()
            {
                file.adds_hooks = false;
                assistants.push(file);
            }
        }
        assistants
    }

    /// The files that have hooks and no servers.
    fn hook_files(home: &Path) -> [Self; 3] {
        let codex = UserDirectory::CODEX.current(home);
        let codex_hooks =
            Self::hook_file("Codex, hooks", codex.join("hooks.json"), HookFormat::CODEX);
        let cursor = home.join(".cursor");
        let cursor_hooks = Self::hook_file(
            "Cursor, hooks",
            cursor.join("hooks.json"),
            HookFormat::CURSOR,
        );
        [
            Self::hooks(home),
            codex_hooks.used_if(codex.is_dir()),
            cursor_hooks.used_if(cursor.is_dir()),
        ]
    }

    /// Returns whether the assistant was installed, and used this file, when it was listed.
    pub fn is_installed(&self) -> bool {
        self.is_installed
    }

    /// Returns whether the assistant runs the hooks that `setup` can add.
    pub fn runs_hooks(&self) -> bool {
        self.contents.hooks.is_some()
            || ["Claude Code", "Codex", "Cursor", "VS Code"]
                .iter()
                .any(|name| self.name.starts_with(name))
    }

    /// Returns whether the file has a `recall` hook.
    pub fn has_hooks(&self) -> bool {
        let config = self
            .contents
            .hooks
            .and_then(|format| Some((format, Config::read(&self.file).ok()?)));
        config.is_some_and(|(format, config)| !our_events(config.settings(), format).is_empty())
    }

    /// Returns the entry for the hooks of Claude Code, which VS Code can run too. It always counts
    /// as installed, because the user requested the hooks explicitly.
    pub fn hooks(home: &Path) -> Self {
        let default = UserDirectory::CLAUDE_CODE.standard(home);
        let directory = UserDirectory::CLAUDE_CODE.current(home);
        let format = if directory == default && vs_code(home).iter().any(Self::is_installed) {
            HookFormat::CLAUDE_CODE_AND_VS_CODE
        } else {
            HookFormat::CLAUDE_CODE
        };
        Self::hook_file(
            "Claude Code, hooks",
            directory.join("settings.json"),
            format,
        )
    }

    /// Reads the files that the assistant merges with this one. Unreadable files are left out.
    pub(super) fn merged_settings(&self) -> Vec<Value> {
        let configs = self.merged_files.iter().flat_map(|file| Config::read(file));
        configs.map(|config| config.settings().clone()).collect()
    }

    /// An assistant that is installed if `directory` exists, and lists its servers in `file` there.
    fn new(name: &'static str, directory: impl Into<PathBuf>, file: &str, layout: Layout) -> Self {
        let directory = directory.into();
        Self {
            name,
            file: directory.join(file),
            is_installed: directory.is_dir(),
            merged_files: Vec::new(),
            contents: Contents {
                servers: Some(layout),
                hooks: None,
            },
            adds_hooks: false,
        }
    }

    fn hook_file(name: &'static str, file: PathBuf, format: HookFormat) -> Self {
        Self {
            name,
            file,
            is_installed: true,
            merged_files: Vec::new(),
            contents: Contents {
                servers: None,
                hooks: Some(format),
            },
            adds_hooks: true,
        }
    }

    /// Unless the assistant uses the file, it counts as not installed, so only undo changes it.
    fn used_if(mut self, is_used: bool) -> Self {
        self.is_installed &= is_used;
        self
    }
}

fn claude_code(home: &Path) -> Assistant {
    let configured = UserDirectory::CLAUDE_CODE.configured();
    let layout = Layout::new("mcpServers", EntryFormat::Typed);
    let parent = configured.as_deref().unwrap_or(home);
    let mut assistant = Assistant::new("Claude Code", parent, ".claude.json", layout);
    let directory = UserDirectory::CLAUDE_CODE.current(home);
    assistant.is_installed = directory.is_dir() || assistant.file.is_file();
    assistant
}

fn vs_code(home: &Path) -> Vec<Assistant> {
    let layout = Layout::new("servers", EntryFormat::Typed);
    let settings = settings_directory(home);
    let flatpak = flatpak_settings(home, "com.visualstudio.code");
    let installations = [
        ("VS Code", "VS Code, profile", settings.join("Code/User")),
        (
            "VS Code Insiders",
            "VS Code Insiders, profile",
            settings.join("Code - Insiders/User"),
        ),
        (
            "VS Code, Flatpak",
            "VS Code, Flatpak profile",
            flatpak.join("Code/User"),
        ),
    ];

    let mut assistants = Vec::new();
    for (name, profile_name, directory) in installations {
        assistants.push(Assistant::new(name, &directory, "mcp.json", layout));
        for profile in vscode::profiles(&directory) {
            let assistant = Assistant::new(profile_name, profile.directory, "mcp.json", layout);
            assistants.push(assistant.used_if(profile.has_own_servers));
        }
    }
    assistants
}

fn gemini_cli(home: &Path) -> Vec<Assistant> {
    let in_directory = |directory: PathBuf| {
        let home = directory.parent().unwrap_or(home);
        let mut assistant = Assistant::new("Gemini CLI", &directory, "settings.json", STANDARD);
        assistant.contents.hooks = Some(HookFormat::GEMINI_CLI);
        if antigravity(home).iter().any(Assistant::is_installed) {
            // The directory alone does not show that Gemini CLI has run.
            let files = ["settings.json", "installation_id", "projects.json"];
            assistant.is_installed = files.iter().any(|file| directory.join(file).exists());
        }
        assistant
    };
    let standard = UserDirectory::GEMINI.standard(home);
    let configured = UserDirectory::GEMINI.configured();
    match configured.filter(|configured| *configured != standard) {
        // The standard directory can hold an entry although the variable is set.
        Some(configured) => vec![
            in_directory(configured),
            in_directory(standard).used_if(false),
        ],
        None => vec![in_directory(standard)],
    }
}

fn antigravity(home: &Path) -> [Assistant; 2] {
    let in_directory = |name| {
        let directory = home.join(".gemini").join(name);
        Assistant::new("Antigravity", directory, "mcp_config.json", STANDARD)
    };
    let current = in_directory("config");
    // Versions that do not create `config` read the file in `antigravity`.
    let legacy = in_directory("antigravity").used_if(!current.is_installed());
    [current, legacy]
}

fn copilot_cli(home: &Path) -> Assistant {
    let directory = UserDirectory::COPILOT.current(home);
    let layout = Layout::new("mcpServers", EntryFormat::Copilot);
    Assistant::new("Copilot CLI", directory, "mcp-config.json", layout)
}

fn cline(home: &Path) -> Assistant {
    let settings = "settings/cline_mcp_settings.json";
    let mut assistant = if let Some(data) = directory_from_env("CLINE_DATA_DIR") {
        Assistant::new("Cline CLI", data, settings, STANDARD)
    } else {
        let directory = directory_from_env("CLINE_DIR").unwrap_or_else(|| home.join(".cline"));
        Assistant::new(
            "Cline CLI",
            directory,
            &format!("data/{settings}"),
            STANDARD,
        )
    };
    if let Some(file) = directory_from_env("CLINE_MCP_SETTINGS_PATH") {
        assistant.is_installed |= file.is_file();
        assistant.file = file;
    }
    assistant
}

/// `OpenCode` merges up to three files. `setup` edits the one that has a memory server, or else
/// the existing one that takes precedence.
fn opencode(home: &Path) -> [Assistant; 3] {
    let directory = UserDirectory::OPENCODE.current(home);
    let layout = Layout::new("mcp", EntryFormat::OpenCode);
    let names = ["config.json", "opencode.json", "opencode.jsonc"];

    let existing = names
        .into_iter()
        .filter(|name| directory.join(name).exists());
    let edited = existing.max_by_key(|name| {
        Config::read(&directory.join(name)).map_or(ServerKind::Other, |config| {
            ServerKind::best_in(config.settings(), layout)
        })
    });
    let edited = edited.unwrap_or("opencode.json");

    names.map(|name| {
        let mut assistant = Assistant::new("OpenCode", &directory, name, layout);
        let others = names.iter().filter(|other| **other != name);
        assistant.merged_files = others.map(|other| directory.join(other)).collect();
        assistant.used_if(name == edited)
    })
}

/// The directory in which an application that was installed with Flatpak keeps its settings.
fn flatpak_settings(home: &Path, application: &str) -> PathBuf {
    home.join(".var/app").join(application).join("config")
}
