//! Warnings about options that a command accepts but does not use.
//!
//! Scripts may pass such options, so a warning never changes the exit code. Only options typed on
//! the command line count. An environment variable applies to every command of a shell, so it is
//! reported only where the user could rely on it to keep data private.

use clap::ArgMatches;
use clap::parser::ValueSource;
use itertools::Itertools;

use super::terminal::say;
use crate::stores::source::space_variable;

/// Options that have no effect on some commands. Options are named by their clap ids.
struct Rule {
    commands: &'static [&'static str],
    options: &'static [&'static str],
    when: When,
    /// Completes the sentence "--option has no effect: ...".
    reason: &'static str,
}

/// The other arguments under which a [`Rule`] applies.
enum When {
    Always,
    /// At least one of these arguments was typed.
    With(&'static [&'static str]),
    /// None of these arguments was typed.
    Without(&'static [&'static str]),
}

/// `invite`, `join` and `serve` also check options whose effect depends on a running process.
const RULES: &[Rule] = &[
    Rule {
        commands: &["status", "wait", "verify", "repair", "compact", "separate"],
        options: &["space"],
        when: When::Always,
        reason: "this command covers the whole store",
    },
    Rule {
        commands: &["sync"],
        options: &["space"],
        when: When::Always,
        reason: "this command syncs every replicated space. `--space NAME serve` syncs only one",
    },
    Rule {
        commands: &["peers", "admit", "revoke", "forget", "leave", "isolate"],
        options: &["space"],
        when: When::Always,
        reason: "cluster membership applies to the whole store",
    },
    Rule {
        commands: &["share"],
        options: &["space"],
        when: When::Always,
        reason: "a shared memory is a new, separate store",
    },
    Rule {
        commands: &["placement"],
        options: &["space"],
        when: When::Always,
        reason: "this command lists every space, and changes only those in its arguments",
    },
    // clap reports this conflict only if `--space` follows the command.
    Rule {
        commands: &["dump"],
        options: &["space"],
        when: When::With(&["all"]),
        reason: "--all dumps every space",
    },
    Rule {
        commands: &["status", "dump", "root"],
        options: &["store", "memory"],
        when: When::With(&["source"]),
        reason: "the argument names the store or dump to read",
    },
    Rule {
        commands: &["diff"],
        options: &["store", "memory"],
        when: When::Always,
        reason: "the arguments name the stores or dumps to compare",
    },
    Rule {
        commands: &["demo", "completions", "man"],
        options: &["store", "space", "memory"],
        when: When::Always,
        reason: "this command does not use your store",
    },
    Rule {
        commands: &[
            "observe", "cite", "retract", "correct", "wait", "forget", "leave", "isolate",
        ],
        options: &["json"],
        when: When::Always,
        reason: "this command prints nothing to stdout",
    },
    Rule {
        commands: &["remove"],
        options: &["json"],
        when: When::Without(&["name"]),
        reason: "this command prints nothing to stdout",
    },
    Rule {
        commands: &["dump", "recall", "service", "completions", "man"],
        options: &["json"],
        when: When::Always,
        reason: "this command has only one output format",
    },
    // clap does not enforce `requires` if the required option conflicts with a typed one.
    Rule {
        commands: &["remove"],
        options: &["erase"],
        when: When::Without(&["name"]),
        reason: "it requires --about. Use `consilience erase` to erase patterns by id",
    },
    Rule {
        commands: &["remove"],
        options: &["yes"],
        when: When::Without(&["name", "belief"]),
        reason: "there is nothing to confirm",
    },
    Rule {
        commands: &["remove"],
        options: &["belief"],
        when: When::With(&["all"]),
        reason: "--all removes every pattern of the space",
    },
    Rule {
        commands: &["similar"],
        options: &["exact"],
        when: When::With(&["vector"]),
        reason: "--vector does not look up a pattern id",
    },
    Rule {
        commands: &["exchange"],
        options: &["yes"],
        when: When::Without(&["key"]),
        reason: "there is nothing to confirm without --cluster-key",
    },
    Rule {
        commands: &["serve", "mcp"],
        options: &["http_token"],
        when: When::Without(&["http"]),
        reason: "it requires --http",
    },
    Rule {
        commands: &["mcp"],
        options: &["exchange", "http", "alarm_after", "http_token"],
        when: When::With(&["import", "export"]),
        reason: "--import and --export exit without starting the server",
    },
    Rule {
        commands: &["mcp"],
        options: &["json"],
        when: When::Without(&["import"]),
        reason: "only --import prints a table",
    },
    Rule {
        commands: &["mcp"],
        options: &["dry_run"],
        when: When::Without(&["import"]),
        reason: "it requires --import",
    },
    Rule {
        commands: &["setup"],
        options: &["yes", "json"],
        when: When::With(&["print"]),
        reason: "--print only prints the entry",
    },
    Rule {
        commands: &["erase"],
        options: &["yes"],
        when: When::Without(&["belief"]),
        reason: "there is nothing to confirm",
    },
];

/// Commands that share every space, even if `CONSILIENCE_SPACE` names one.
const SHARING: [&str; 6] = ["invite", "join", "sync", "exchange", "serve", "open"];

/// Prints a warning for each typed option that the command is going to ignore.
pub fn warn(matches: &ArgMatches) {
    let Some((command, arguments)) = matches.subcommand() else {
        return;
    };

    for rule in RULES {
        if rule.commands.contains(&command) && rule.when.applies_to(arguments) {
            let typed = rule.options.iter().filter(|id| is_typed(arguments, id));
            warn_about(typed.copied(), rule.reason);
        }
    }

    if SHARING.contains(&command)
        && !is_typed(arguments, "space")
        && let Some(space) = space_variable()
    {
        say!("warning: CONSILIENCE_SPACE does not limit `{command}` to the space \"{space}\"");
    }
}

/// Warns that the options with these clap ids have no effect. Prints nothing if there are none.
pub fn warn_about<'a>(options: impl IntoIterator<Item = &'a str>, reason: &str) {
    let flags = options
        .into_iter()
        .map(|id| format!("--{}", id.replace('_', "-")))
        .collect_vec();
    match flags.as_slice() {
        [] => {}
        [flag] => say!("warning: {flag} has no effect: {reason}"),
        flags => say!("warning: {} have no effect: {reason}", flags.join(", ")),
    }
}

impl When {
    fn applies_to(&self, arguments: &ArgMatches) -> bool {
        match self {
            Self::Always => true,
            Self::With(ids) => ids.iter().any(|id| is_typed(arguments, id)),
            Self::Without(ids) => !ids.iter().any(|id| is_typed(arguments, id)),
        }
    }
}

fn is_typed(arguments: &ArgMatches, id: &str) -> bool {
    arguments.value_source(id) == Some(ValueSource::CommandLine)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::arguments;

    #[test]
    fn rules_name_existing_commands_and_options() {
        let mut program = arguments::command();
        program.build();
        for name in SHARING {
            assert!(program.find_subcommand(name).is_some(), "{name}");
        }

        for rule in RULES {
            for name in rule.commands {
                let command = program.find_subcommand(name).unwrap();
                let find = |id: &str| command.get_arguments().find(|known| known.get_id() == id);
                for id in rule.options {
                    let flag = find(id).and_then(clap::Arg::get_long);
                    assert_eq!(flag, Some(id.replace('_', "-").as_str()), "{name}");
                }
                if let When::With(ids) | When::Without(ids) = rule.when {
                    assert!(ids.iter().all(|id| find(id).is_some()), "{name}: {ids:?}");
                }
            }
        }
    }
}
