//! Everything in this package that differs between operating systems.

pub mod assistants;
pub mod child;
pub mod owner;

pub use system::{
    claude_desktop_directory, data_directory, file_number, native_path, program_name,
    settings_directory,
};

#[cfg(unix)]
mod system {
    use std::path::{Path, PathBuf};

    use crate::platform::directory_from_env;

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

    /// A number that tells apart files that were created at the same time.
    pub fn file_number(metadata: &std::fs::Metadata) -> u64 {
        std::os::unix::fs::MetadataExt::ino(metadata)
    }

    /// The path that an assistant means by `path`.
    pub fn native_path(path: &str) -> PathBuf {
        path.into()
    }

    /// The name of the program at `path`.
    pub fn program_name(path: &str) -> &str {
        path.rsplit('/').next().unwrap_or(path)
    }
}

#[cfg(windows)]
mod system {
    use std::path::{Path, PathBuf};
    use std::{env, fs};

    use crate::platform::directory_from_env;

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

    /// The standard library has no stable access to the index of a file.
    pub fn file_number(_: &fs::Metadata) -> u64 {
        0
    }

    /// The path that an assistant means by `path`. Cursor sends that of a URL, as in `/c:/Users`.
    pub fn native_path(path: &str) -> PathBuf {
        match path.as_bytes() {
            [b'/', drive, b':', ..] if drive.is_ascii_alphabetic() => path[1..].into(),
            _ => path.into(),
        }
    }

    #[test]
    fn a_slash_before_a_drive_is_dropped() {
        assert_eq!(native_path("/c:/Users/ada"), Path::new(r"C:\Users\ada"));
        assert_eq!(native_path("//host/share"), Path::new("//host/share"));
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
