//! `consilience service`: generates a systemd unit, a launchd property list or a Windows script
//! that runs `serve` at login.

use std::any::TypeId;
use std::env;
use std::ffi::OsString;
use std::path::{PathBuf, absolute};

use clap::FromArgMatches;
use consilience_memory::support::system::expand_home;
use itertools::Itertools;

use super::serve::Serve;
use crate::failure::{Code, Failure, Result};
use crate::options::Cli;
use crate::platform::{SERVICE_MANAGER, ServiceManager};
use crate::ui::output::Stdout;
use crate::ui::terminal::say;

#[derive(clap::Args)]
pub struct Service {
    /// Print a property list for launchd (the default on macOS)
    #[arg(long)]
    launchd: bool,
    /// Print a unit for systemd (the default on Linux)
    #[arg(long, conflicts_with = "launchd")]
    systemd: bool,
    /// Print a script for the Startup folder (the default on Windows)
    #[arg(long, conflicts_with_all = ["launchd", "systemd"])]
    startup: bool,
    /// Options to pass to `serve`, such as --replicate or --no-spaces
    #[arg(last = true, value_name = "OPTION")]
    options: Vec<String>,
}

/// Prints the service file. `parser` is the definition of the whole command line.
pub fn service(
    options: Service,
    program: &[OsString],
    parser: clap::Command,
    cli: &Cli,
) -> Result<()> {
    let mut command = cli.command(program)?;
    command.push("serve".into());
    command.extend(with_absolute_paths(options.options, &parser)?);

    // Validate the options now. Otherwise an error would appear only in the system log.
    let checked = parser.try_get_matches_from(&command[program.len() - 1..]);
    let matches = checked.unwrap_or_else(|error| error.exit());
    if let Some((_, arguments)) = matches.subcommand() {
        let serve = Serve::from_arg_matches(arguments).unwrap_or_else(|error| error.exit());
        let serve_cli = Cli::from_arg_matches(arguments).unwrap_or_else(|error| error.exit());
        serve.filter(&serve_cli)?;
    }

    let manager = match (options.launchd, options.systemd, options.startup) {
        (true, ..) => ServiceManager::Launchd,
        (_, true, _) => ServiceManager::Systemd,
        (.., true) => ServiceManager::Startup,
        _ => SERVICE_MANAGER,
    };
    match manager {
        ServiceManager::Launchd => {
            Stdout::write_verbatim(&property_list(&command))?;
            let path = "~/Library/LaunchAgents/consilience.plist";
            say!("save this as {path}, and run: launchctl load {path}");
            say!("when macOS asks, allow consilience to access the local network");
        }
        ServiceManager::Systemd => {
            Stdout::write_verbatim(&unit(&command))?;
            let path = "~/.config/systemd/user/consilience.service";
            let hint = "To start it at boot instead of at login, run: loginctl enable-linger";
            say!("save this as {path}, and run: systemctl --user enable --now consilience. {hint}");
        }
        ServiceManager::Startup => {
            Stdout::write_verbatim(&startup_script(&command)?)?;
            let path = r"%APPDATA%\Microsoft\Windows\Start Menu\Programs\Startup\consilience.cmd";
            say!("save this in UTF-8 as {path}. It runs at each login; run it once to start now");
        }
    }
    Ok(())
}

/// Makes the paths among the options of `serve` absolute, because a service starts in another
/// directory.
fn with_absolute_paths(mut options: Vec<String>, parser: &clap::Command) -> Result<Vec<String>> {
    let serve = parser.find_subcommand("serve");
    let path_options: Vec<String> = [parser]
        .into_iter()
        .chain(serve)
        .flat_map(clap::Command::get_arguments)
        .filter(|option| option.get_value_parser().type_id() == TypeId::of::<PathBuf>())
        .filter_map(|option| Some(format!("--{}", option.get_long()?)))
        .collect();
    let takes_path = |name: &str| path_options.iter().any(|option| option == name);

    let mut expects_path = false;
    for word in &mut options {
        let path_start = match word.split_once('=') {
            _ if expects_path && !word.starts_with('-') => 0,
            Some((name, _)) if takes_path(name) => name.len() + 1,
            _ => word.len(),
        };
        expects_path = takes_path(word);

        // The parser reports a missing path.
        let path = word.split_off(path_start);
        if !path.is_empty() {
            word.push_str(&absolute(expand_home(path.into()))?.to_string_lossy());
        }
    }
    Ok(options)
}

fn unit(command: &[String]) -> String {
    // Inside quotes, systemd interprets only these four characters.
    let quote = |part: &String| {
        let part = part.replace('\\', "\\\\").replace('"', "\\\"");
        format!("\"{}\"", part.replace('%', "%%").replace('$', "$$"))
    };
    let command = command.iter().map(quote).join(" ");
    format!(include_str!("service/systemd.service"), command = command)
}

fn property_list(command: &[String]) -> String {
    let escape = |part: &str| part.replace('&', "&amp;").replace('<', "&lt;");
    let command = command
        .iter()
        .map(|part| format!("    <string>{}</string>\n", escape(part)));
    let log = env::home_dir()
        .unwrap_or_default()
        .join("Library/Logs/consilience.log");
    let command = command.collect::<String>();
    let log = escape(&log.display().to_string());
    format!(
        include_str!("service/launchd.plist"),
        command = command,
        log = log
    )
}

fn startup_script(command: &[String]) -> Result<String> {
    let mut line = String::new();
    for part in command {
        if part.contains(['"', '\r', '\n']) {
            let message = format!("a Windows script cannot pass the argument {part:?}");
            return Err(Failure::new(Code::Usage, message));
        }
        // Inside quotes, only `%` is special, and backslashes before the closing quote.
        let backslashes = &part[part.trim_end_matches('\\').len()..];
        line.extend([" \"", &part.replace('%', "%%"), backslashes, "\""]);
    }
    // Code page 65001 is UTF-8.
    Ok(format!(
        "@echo off\r\nchcp 65001 >nul\r\nstart \"consilience\" /min{line}\r\n"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn special_characters_in_arguments_are_escaped() {
        let command = ["/a b/c".to_owned(), "50 % \"x\" $HOME & <y>".to_owned()];
        let line = r#"ExecStart="/a b/c" "50 %% \"x\" $$HOME & <y>""#;
        assert!(unit(&command).contains(line), "{}", unit(&command));
        assert!(property_list(&command).contains("$HOME &amp; &lt;y></string>"));

        assert!(startup_script(&command).is_err());
        let command = [r"C:\a b\c.exe".to_owned(), r"50 % & D:\".to_owned()];
        let script = startup_script(&command).ok().unwrap();
        assert!(
            script.contains(r#"/min "C:\a b\c.exe" "50 %% & D:\\""#),
            "{script}"
        );
    }
}
