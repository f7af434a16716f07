//! Shows a URL that contains a secret in the user's browser.
//!
//! Other users can read the arguments of a process, so the browser does not receive the URL. It
//! receives the path of an owner-only HTML file that redirects to the URL.
//!
//! The crate `webbrowser` would leave the browser in this process group, where the Ctrl-C that ends
//! `open` also ends the browser. It also ignores `BROWSER` on macOS and Windows.

use std::ffi::OsString;
use std::io::{self, Write};
use std::path::{Path, absolute};
use std::process::{Command, Stdio};
use std::{env, thread};

use consilience::platform::{Visibility, temporary_file};
use consilience_memory::support::files::creating_in;
use tempfile::TempPath;

use crate::platform::{browser_file_directory, default_browser, detach};

/// Starts the first browser in `BROWSER` that can be started, or the default browser if the
/// variable is empty. `url` must not need HTML escaping.
///
/// Returns the redirect file, which is deleted on drop. Does not wait for the browser, but calls
/// `on_failure` from another thread if it exits with an error.
pub fn show(url: &str, on_failure: fn(&io::Error)) -> io::Result<TempPath> {
    let page = write_redirect(url).map_err(|error| {
        io::Error::other(format!("cannot write a file for the browser: {error}"))
    })?;

    let variable = env::var_os("BROWSER").unwrap_or_default();
    let mut commands: Vec<Command> = env::split_paths(&variable)
        .filter_map(|entry| command(&entry, &page))
        .collect();
    if commands.is_empty() {
        commands.push(default_browser(&page));
    }

    let mut problems = Vec::new();
    for mut command in commands {
        let name = command.get_program().display().to_string();
        command
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        detach(&mut command);
        match command.spawn() {
            Ok(mut browser) => {
                thread::Builder::new().spawn(move || match browser.wait() {
                    Ok(status) if status.success() => {}
                    Ok(status) => {
                        on_failure(&io::Error::other(format!("{name} failed ({status})")));
                    }
                    Err(error) => on_failure(&error),
                })?;
                return Ok(page);
            }
            Err(error) => problems.push(format!("cannot start {name}: {error}")),
        }
    }
    Err(io::Error::other(problems.join("; ")))
}

fn write_redirect(url: &str) -> io::Result<TempPath> {
    let mut builder = tempfile::Builder::new();
    builder.prefix("consilience-").suffix(".html");
    let directory = absolute(browser_file_directory())?;
    let create = || temporary_file(&builder, &directory, Visibility::Private);
    let mut file = creating_in(&directory, create)?;
    writeln!(
        file,
        "<!doctype html>\n<meta charset=\"utf-8\">\n\
         <meta http-equiv=\"refresh\" content=\"0; url={url}\">\n\
         <title>consilience</title>\n<a href=\"{url}\">Open the memory</a>"
    )?;
    Ok(file.into_temp_path())
}

/// Builds the command for one entry of `BROWSER`, or returns `None` if the entry is blank.
///
/// An entry is the path of a program, or a program and its arguments separated by whitespace. `%s`
/// in an argument stands for `page`, which is otherwise appended.
fn command(entry: &Path, page: &Path) -> Option<Command> {
    let words: Vec<&str> = match entry.to_str() {
        Some(text) if !entry.is_file() => text.split_whitespace().collect(),
        _ => {
            let mut command = Command::new(entry);
            command.arg(page);
            return Some(command);
        }
    };

    let (program, arguments) = words.split_first()?;
    let mut command = Command::new(program);
    for argument in arguments {
        let parts: Vec<OsString> = argument.split("%s").map(Into::into).collect();
        command.arg(parts.join(page.as_os_str()));
    }
    if !arguments.iter().any(|argument| argument.contains("%s")) {
        command.arg(page);
    }
    Some(command)
}
