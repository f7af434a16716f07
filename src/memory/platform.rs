//! Everything in this package that differs between operating systems.

pub mod assistants;
pub mod child;

pub use system::{
    claude_desktop_directory, data_directory, host_name, program_name, settings_directory,
};

#[cfg(unix)]
mod system {
    use std::fs;
    use std::path::{Path, PathBuf};

    use nix::unistd::gethostname;

    use super::directory_from_env;

    /// The directory for the user's application data.
    pub fn data_directory() -> Option<PathBuf> {
        let data = directory_from_env("XDG_DATA_HOME");
        data.or_else(|| Some(directory_from_env("HOME")?.join(".local/share")))
    }

    /// The directory in which desktop applications keep their settings.
    pub fn settings_directory(home: &Path) -> PathBuf {
        if cfg!(target_os = "macos") {
            home.join("Library/Application Support")
        } else {
            directory_from_env("XDG_CONFIG_HOME").unwrap_or_else(|| home.join(".config"))
        }
    }

    /// The directory in which Claude Desktop looks for its configuration.
    pub fn claude_desktop_directory(home: &Path) -> PathBuf {
        settings_directory(home).join("Claude")
    }

    /// The name of the program at `path`.
    pub fn program_name(path: &str) -> &str {
        path.rsplit('/').next().unwrap_or(path)
    }

    /// Returns the host name of this machine.
    pub fn host_name() -> String {
        read_host_name(Path::new("/etc/hostname"))
    }

    /// Reads the host name from a file. Falls back to `gethostname`, because macOS has no such
    /// file.
    fn read_host_name(file: &Path) -> String {
        match fs::read_to_string(file).unwrap_or_default().trim() {
            "" => gethostname().unwrap_or_default().to_string_lossy().into(),
            name => name.into(),
        }
    }

    #[test]
    fn host_name_falls_back_to_gethostname() {
        assert_ne!(read_host_name(Path::new("/does/not/exist")), "");
    }
}

#[cfg(windows)]
mod system {
    use std::path::{Path, PathBuf};
    use std::{env, fs};

    use super::directory_from_env;

    /// The directory for the user's application data. It is outside of `AppData`, because Windows
    /// redirects the writes of packaged applications and their MCP servers there to a private copy.
    pub fn data_directory() -> Option<PathBuf> {
        Some(env::home_dir()?.join(r".local\share"))
    }

    /// The directory in which Claude Desktop looks for its configuration.
    pub fn claude_desktop_directory(home: &Path) -> PathBuf {
        let local = directory_from_env("LOCALAPPDATA");
        let local = local.unwrap_or_else(|| home.join(r"AppData\Local"));

        // The packaged application has a private copy of `AppData`.
        let packages = fs::read_dir(local.join("Packages"))
            .into_iter()
            .flatten()
            .flatten();
        packages
            .filter(|package| {
                package
                    .file_name()
                    .as_encoded_bytes()
                    .starts_with(b"Claude_")
            })
            .map(|package| package.path().join(r"LocalCache\Roaming\Claude"))
            .find(|directory| directory.is_dir())
            .unwrap_or_else(|| settings_directory(home).join("Claude"))
    }

    /// The directory in which desktop applications keep their settings.
    pub fn settings_directory(home: &Path) -> PathBuf {
        directory_from_env("APPDATA").unwrap_or_else(|| home.join(r"AppData\Roaming"))
    }

    /// The name of the program at `path`, without an extension that marks it as executable.
    pub fn program_name(path: &str) -> &str {
        let file = path.rsplit(['/', '\\']).next().unwrap_or(path);
        match file.rsplit_once('.') {
            Some((name, extension))
                if ["exe", "cmd", "bat"].contains(&&*extension.to_lowercase()) =>
            {
                name
            }
            _ => file,
        }
    }

    /// Returns the host name of this machine.
    pub fn host_name() -> String {
        env::var("COMPUTERNAME").unwrap_or_default().to_lowercase()
    }

    #[test]
    fn program_names_omit_the_directory_and_the_extension() {
        assert_eq!(
            program_name(r"C:\Program Files\consilience.EXE"),
            "consilience"
        );
        assert_eq!(program_name("C:/nodejs/npx.cmd"), "npx");
        assert_eq!(program_name("index.js"), "index.js");
    }
}

/// Reads a directory from an environment variable. Relative paths are ignored.
pub fn directory_from_env(variable: &str) -> Option<std::path::PathBuf> {
    std::env::var_os(variable)
        .map(std::path::PathBuf::from)
        .filter(|directory| directory.is_absolute())
}
