//! Who deleted a fact, as the trash records it.
//!
//! The trash stores one name for each deletion, which replicates and is shown to users as it is.
//!
//! | name | deleter |
//! |---|---|
//! | `command line on HOST` | [`Deleter::CommandLine`] |
//! | `re-import` | [`Deleter::Import`] |
//! | any other, usually `CLIENT on HOST` | [`Deleter::Client`] |

use consilience::Forgotten;

/// The session name prefix of CLI commands. The author recorded for their deletions also starts
/// with it.
pub const COMMAND_LINE: &str = "command line";
const IMPORT: &str = "re-import";

/// Who moved a fact to the trash. A variant with a field holds the whole stored name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Deleter<'a> {
    /// A user, with a command.
    CommandLine(&'a str),
    /// An import, because no file states the fact any more.
    Import,
    /// An assistant, the web UI or another program.
    Client(&'a str),
}

impl<'a> Deleter<'a> {
    pub fn of(deletion: &'a Forgotten) -> Self {
        Self::parse(&deletion.by)
    }

    fn parse(name: &'a str) -> Self {
        match name {
            IMPORT => Self::Import,
            _ if name.starts_with(COMMAND_LINE) => Self::CommandLine(name),
            _ => Self::Client(name),
        }
    }

    /// Returns the name that the trash stores.
    pub const fn name(self) -> &'a str {
        match self {
            Self::CommandLine(name) | Self::Client(name) => name,
            Self::Import => IMPORT,
        }
    }
}

/// Returns whether one command or tool call deleted both patterns.
pub fn is_same_deletion(left: &Forgotten, right: &Forgotten) -> bool {
    left.at == right.at && left.by == right.by
}

/// Returns the name that the trash stores for the deletions of a session: `claude@laptop-1a2b`
/// becomes "claude on laptop".
pub fn deleter_name(session: &str) -> String {
    let (name, _suffix) = session.rsplit_once('-').unwrap_or_default();
    name.replacen('@', " on ", 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_names_are_parsed_and_printed_unchanged() {
        let command = "command line on my-laptop";
        assert_eq!(deleter_name("command line@my-laptop-1a2b"), command);
        for (name, deleter) in [
            (command, Deleter::CommandLine(command)),
            ("re-import", Deleter::Import),
            ("re-import on pc", Deleter::Client("re-import on pc")),
            ("", Deleter::Client("")),
        ] {
            assert_eq!(Deleter::parse(name), deleter);
            assert_eq!(deleter.name(), name);
        }
    }
}
