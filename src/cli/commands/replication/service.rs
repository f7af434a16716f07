//! `consilience service`: generates a systemd unit, a launchd property list or a Windows script
//! that runs `serve` at login.

use std::any::TypeId;
use std::env;
use std::ffi::OsString;
use std::path::{PathBuf, absolute};

use clap::parser::ValueSource;
use clap::{ArgMatches, FromArgMatches};
use consilience_memory::support::system::expand_home;
use itertools::Itertools;

use super::serve::Serve;
use crate::failure::{Code, Failure, Result};
use crate::options::Cli;
use crate::platform::{SERVICE_MANAGER, ServiceManager};
use crate::ui::output::Stdout;
use crate::ui::terminal::say;

/// The option that must not appear in a service file, which other users can often read.
const TOKEN_OPTION: &str = "http_token";
const TOKEN_VARIABLE: &str = "CONSILIENCE_HTTP_TOKEN";
/// The file in the home directory from which a service reads the token.
const ENVIRONMENT_FILE: &str = ".config/consilience/service.env";
/// Variables that affect `serve`, but have no option.
const OTHER_VARIABLES: [&str; 3] = ["CONSILIENCE_LOG", "CONSILIENCE_SPACE", "GIT_ASKPASS"];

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
    mut parser: clap::Command,
    cli: &Cli,
) -> Result<()> {
    let mut typed = cli.command(program)?;
    typed.push("serve".into());
    typed.extend(options.options);

    // Validate the options now. Otherwise an error would appear only in the system log.
    let checked = parser.try_get_matches_from_mut(&typed[program.len() - 1..]);
    let matches = checked.unwrap_or_else(|error| error.exit());
    let (definition, arguments) = parser
        .find_subcommand("serve")
        .zip(matches.subcommand_matches("serve"))
        .expect("the command is `serve`");
    let serve = Serve::from_arg_matches(arguments).unwrap_or_else(|error| error.exit());
    let mut serve_cli = Cli::from_arg_matches(arguments).unwrap_or_else(|error| error.exit());
    serve.filter(&serve_cli)?;

    serve_cli.store = serve_cli.store.map(expand_home);
    let mut command = serve_cli.command(program)?;
    command.push("serve".into());
    command.extend(options_in_force(definition, arguments)?);
    // The limits are read at each start, because a copy would overwrite later, narrower ones.
    command.extend((!serve.keeps_limits()).then(|| "--keep-limits".into()));
    command.extend(serve_cli.json.then(|| "--json".into()));
    let needs_token = match serve.monitoring.http {
        Some(address) => arguments.contains_id(TOKEN_OPTION) || !address.ip().is_loopback(),
        None => false,
    };

    let manager = match (options.launchd, options.systemd, options.startup) {
        (true, ..) => ServiceManager::Launchd,
        (_, true, _) => ServiceManager::Systemd,
        (.., true) => ServiceManager::Startup,
        _ => SERVICE_MANAGER,
    };
    match manager {
        ServiceManager::Launchd => {
            if needs_token {
                // launchd reads no file of variables.
                let script = format!(r#"set -a && . ~/{ENVIRONMENT_FILE} && exec "$0" "$@""#);
                command.splice(..0, ["/bin/sh".into(), "-c".into(), script]);
            }
            Stdout::write_verbatim(&property_list(&command))?;
            let path = "~/Library/LaunchAgents/consilience.plist";
            say!("save this as {path}, and run: launchctl load {path}");
            say!("when macOS asks, allow consilience to access the local network");
        }
        ServiceManager::Systemd => {
            Stdout::write_verbatim(&unit(&command, needs_token))?;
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

    if needs_token && matches!(manager, ServiceManager::Startup) {
        say!("the script leaves out the token: run `setx {TOKEN_VARIABLE} TOKEN` first");
    } else if needs_token {
        say!(
            "this leaves out the token: first write the line {TOKEN_VARIABLE}=TOKEN to \
             ~/{ENVIRONMENT_FILE}, and make that file readable only by you"
        );
    }
    for name in OTHER_VARIABLES
        .iter()
        .filter(|name| env::var_os(name).is_some())
    {
        say!("warning: a service does not inherit {name} from this shell");
    }
    Ok(())
}

/// Returns the options of `serve` that were typed or set by a variable, except for the token. Paths
/// become absolute, because a service starts in another directory.
fn options_in_force(serve: &clap::Command, arguments: &ArgMatches) -> Result<Vec<String>> {
    let mut words = Vec::new();
    let own = serve
        .get_arguments()
        .filter(|option| !option.is_global_set());
    for option in own.sorted_by_key(|option| arguments.index_of(option.get_id().as_str())) {
        let id = option.get_id().as_str();
        let is_set = arguments.value_source(id) > Some(ValueSource::DefaultValue);
        let Some(name) = option.get_long().filter(|_| is_set && id != TOKEN_OPTION) else {
            continue;
        };
        if !option.get_action().takes_values() {
            words.push(format!("--{name}"));
            continue;
        }

        for value in arguments.get_raw(id).into_iter().flatten() {
            let mut value = value.to_owned();
            if option.get_value_parser().type_id() == TypeId::of::<PathBuf>() {
                value = absolute(expand_home(value.into()))?.into();
            }
            match value.to_string_lossy() {
                value if value.starts_with('-') => words.push(format!("--{name}={value}")),
                value => words.extend([format!("--{name}"), value.into()]),
            }
        }
    }
    Ok(words)
}

fn unit(command: &[String], needs_token: bool) -> String {
    // Inside quotes, systemd interprets only these four characters.
    let quote = |part: &String| {
        let part = part.replace('\\', "\\\\").replace('"', "\\\"");
        format!("\"{}\"", part.replace('%', "%%").replace('$', "$$"))
    };
    let command = command.iter().map(quote).join(" ");
    let environment = needs_token.then(|| format!("EnvironmentFile=%h/{ENVIRONMENT_FILE}\n"));
    format!(
        include_str!("service/systemd.service"),
        command = command,
        environment = environment.unwrap_or_default()
    )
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
        assert!(
            unit(&command, false).contains(line),
            "{}",
            unit(&command, false)
        );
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
