//! Converts between the words of a hook command and the command line that a shell reads.

use std::iter::Peekable;
use std::str::Chars;

use crate::support::text::quoted;

/// PowerShell also ends a literal string at a typographic quote.
const SINGLE_QUOTES: [char; 5] = ['\'', '\u{2018}', '\u{2019}', '\u{201a}', '\u{201b}'];

/// The shell in which an assistant runs its hooks.
#[derive(Clone, Copy)]
pub enum Shell {
    /// `sh` or `bash`, including Git Bash on Windows.
    Posix,
    PowerShell,
}

impl Shell {
    /// Returns a command line that runs `words` without expanding them.
    pub fn join(self, words: &[String]) -> String {
        let Some((program, arguments)) = words.split_first() else {
            return String::new();
        };
        let program = match self {
            Self::Posix => posix_program(program),
            // Without the call operator, PowerShell would read a quoted program as a string.
            Self::PowerShell => format!("& {}", powershell_word(program)),
        };
        program + &self.join_arguments(arguments)
    }

    /// Returns the part of a command line that follows the program, with its leading space.
    pub fn join_arguments(self, arguments: &[String]) -> String {
        let mut line = String::new();
        for argument in arguments {
            line.push(' ');
            line += &match self {
                Self::Posix => quoted(argument),
                Self::PowerShell => powershell_word(argument),
            };
        }
        line
    }

    /// Splits a command line into words. Variables and operators are not interpreted.
    ///
    /// Returns `None` if a quote is not closed.
    pub fn split(self, line: &str) -> Option<Vec<String>> {
        match self {
            Self::Posix => {
                let mut words = shlex::split(line)?;
                if let Some(program) = words.first_mut().filter(|word| has_drive(word)) {
                    *program = program.replace('/', "\\");
                }
                Some(words)
            }
            Self::PowerShell => split_powershell(line),
        }
    }
}

/// Writes a Windows path with forward slashes and no quotes if it can, because that form works in
/// both Git Bash and PowerShell. Claude Code and VS Code run the same hook in these two shells.
fn posix_program(program: &str) -> String {
    if has_drive(program) {
        let portable = program.replace('\\', "/");
        let (_, path) = portable.split_at("C:".len());
        if quoted(path) == path {
            return portable;
        }
    }
    quoted(program)
}

fn has_drive(path: &str) -> bool {
    matches!(path.as_bytes(), [drive, b':', b'/' | b'\\', ..] if drive.is_ascii_alphabetic())
}

fn powershell_word(word: &str) -> String {
    // A bare word with a digit or a dot could be read as a number or split into two arguments.
    if !word.is_empty() && word.chars().all(|c| c.is_ascii_alphabetic() || c == '-') {
        return word.to_owned();
    }
    let mut literal = String::from('\'');
    for character in word.chars() {
        if SINGLE_QUOTES.contains(&character) {
            literal.push(character);
        }
        literal.push(character);
    }
    literal + "'"
}

fn split_powershell(line: &str) -> Option<Vec<String>> {
    let line = line.trim_start();
    let mut characters = line.trim_prefix('&').chars().peekable();
    let mut words = Vec::new();
    let mut word: Option<String> = None;
    while let Some(character) = characters.next() {
        if character.is_whitespace() {
            words.extend(word.take());
            continue;
        }
        let word = word.get_or_insert_default();
        if SINGLE_QUOTES.contains(&character) {
            read_string(&mut characters, &SINGLE_QUOTES, word)?;
        } else if character == '"' {
            read_string(&mut characters, &['"'], word)?;
        } else {
            word.push(character);
        }
    }
    words.extend(word);
    Some(words)
}

/// Appends a PowerShell string to `word`, up to its closing quote. A doubled quote is literal.
fn read_string(characters: &mut Peekable<Chars>, quotes: &[char], word: &mut String) -> Option<()> {
    loop {
        let character = characters.next()?;
        if quotes.contains(&character) && characters.next_if(|c| quotes.contains(c)).is_none() {
            return Some(());
        }
        word.push(character);
    }
}

#[cfg(test)]
mod tests {
    use super::Shell;

    fn assert_round_trip(shell: Shell, words: &[&str], line: &str) {
        let words: Vec<String> = words.iter().map(|word| (*word).to_owned()).collect();
        assert_eq!(shell.join(&words), line);
        assert_eq!(shell.split(line), Some(words));
    }

    #[test]
    fn powershell_commands_use_the_call_operator_and_literal_strings() {
        assert_round_trip(
            Shell::PowerShell,
            &[r"C:\My Tools\c.exe", "--store", r"C:\O'Neil’s $x", "1kb"],
            r"& 'C:\My Tools\c.exe' --store 'C:\O''Neil’’s $x' '1kb'",
        );
    }

    #[test]
    fn powershell_commands_of_the_user_are_split_unless_a_quote_is_open() {
        let words = Shell::PowerShell.split(r#"C:\c.exe --store="C:\a b" recall | more"#);
        assert_eq!(
            words.unwrap(),
            [r"C:\c.exe", r"--store=C:\a b", "recall", "|", "more"]
        );
        assert_eq!(Shell::PowerShell.split("& 'c.exe recall"), None);
    }

    #[test]
    fn a_windows_program_is_quoted_for_git_bash_only_if_necessary() {
        assert_round_trip(
            Shell::Posix,
            &[r"C:\bin\c.exe", r"C:\store"],
            r"C:/bin/c.exe 'C:\store'",
        );
        assert_round_trip(Shell::Posix, &[r"C:\a b\c.exe"], r"'C:\a b\c.exe'");
    }
}
