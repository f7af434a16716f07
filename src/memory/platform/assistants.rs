//! The differences between systems that matter for configuring assistants.

use std::path::{Path, PathBuf};

use super::{directory_from_env, settings_directory};

/// Whether Codex and Gemini CLI run hook commands in PowerShell instead of a POSIX shell.
pub const HOOKS_USE_POWERSHELL: bool = cfg!(windows);

/// The directory in which an assistant keeps the user's settings and instructions.
pub struct UserDirectory {
    /// The default path, relative to the home directory.
    standard: &'static str,
    /// The environment variable that moves the directory.
    variable: &'static str,
    /// The name of the directory, if the variable holds its parent.
    child: Option<&'static str>,
}

impl UserDirectory {
    pub const CLAUDE_CODE: Self = Self::new(".claude", "CLAUDE_CONFIG_DIR", None);
    pub const CODEX: Self = Self::new(".codex", "CODEX_HOME", None);
    pub const COPILOT: Self = Self::new(".copilot", "COPILOT_HOME", None);
    pub const GEMINI: Self = Self::new(".gemini", "GEMINI_CLI_HOME", Some(".gemini"));
    /// `OpenCode` follows the XDG convention on every system.
    pub const OPENCODE: Self = Self::new(".config/opencode", "XDG_CONFIG_HOME", Some("opencode"));
    pub const ALL: [Self; 5] = [
        Self::CLAUDE_CODE,
        Self::CODEX,
        Self::COPILOT,
        Self::GEMINI,
        Self::OPENCODE,
    ];

    const fn new(
        standard: &'static str,
        variable: &'static str,
        child: Option<&'static str>,
    ) -> Self {
        Self {
            standard,
            variable,
            child,
        }
    }

    /// Returns the path that applies unless the environment sets another one.
    pub fn standard(&self, home: &Path) -> PathBuf {
        let mut path = home.to_owned();
        path.extend(self.standard.split('/'));
        path
    }

    /// Returns the path that the environment sets.
    pub fn configured(&self) -> Option<PathBuf> {
        let mut path = directory_from_env(self.variable)?;
        path.extend(self.child);
        Some(path)
    }

    /// Returns the path that the assistant uses.
    pub fn current(&self, home: &Path) -> PathBuf {
        self.configured().unwrap_or_else(|| self.standard(home))
    }
}

/// The directory in which Zed keeps its settings.
pub fn zed_directory(home: &Path) -> PathBuf {
    if cfg!(windows) {
        settings_directory(home).join("Zed")
    } else if cfg!(target_os = "macos") {
        home.join(".config/zed")
    } else {
        settings_directory(home).join("zed")
    }
}
