//! Warnings about options that a command accepts but does not use.
//!
//! Scripts may pass such options, so a warning never changes the exit code. Only options typed on
//! the command line count. An environment variable applies to every command of a shell, so it is
//! reported only where the user could rely on it to keep data private.

use clap::ArgMatches;
use clap::parser::ValueSource;

use super::Verb;
use crate::stores::source::space_variable;
use crate::ui::terminal::{say, warn_about_options};

/// Options that have no effect on some commands. Options are named by their clap ids.
struct Rule {
    /// Returns whether the rule is about a command.
    commands: fn(&Verb) -> bool,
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

/// Builds a [`Rule::commands`] from variants of [`Verb`].
macro_rules! commands {
    ($($variant:ident),+) => { |verb| matches!(verb, $(Verb::$variant { .. })|+) };
}

/// `invite`, `join` and `serve` also check options whose effect depends on a running process.
const RULES: &[Rule] = &[
    Rule {
        commands: commands![Status, Wait, Verify, Repair, Compact, Separate],
        options: &["space"],
        when: When::Always,
        reason: "this command covers the whole store",
    },
    Rule {
        commands: |verb| matches!(verb, Verb::Sync(options) if options.remote.is_none()),
        options: &["space"],
        when: When::With(&["address"]),
        reason: "this command syncs every replicated space with that peer",
    },
    Rule {
        commands: commands![Peers, Admit, Revoke, Forget, Leave, Isolate],
        options: &["space"],
        when: When::Always,
        reason: "cluster membership applies to the whole store",
    },
    Rule {
        commands: commands![Share],
        options: &["space"],
        when: When::Always,
        reason: "a shared memory is a new, separate store",
    },
    Rule {
        commands: commands![Placement],
        options: &["space"],
        when: When::Always,
        reason: "this command lists every space, and changes only those in its arguments",
    },
    Rule {
        commands: commands![Status, Dump, Root, History, Verify],
        options: &["store", "memory"],
        when: When::With(&["source"]),
        reason: "the argument names the store or dump to read",
    },
    Rule {
        commands: commands![Diff],
        options: &["store", "memory"],
        when: When::Always,
        reason: "the arguments name the stores or dumps to compare",
    },
    Rule {
        commands: commands![Demo, Completions, Man],
        options: &["store", "space", "memory"],
        when: When::Always,
        reason: "this command does not use your store",
    },
    Rule {
        commands: commands![
            Observe, Cite, Retract, Correct, Wait, Forget, Leave, Isolate
        ],
        options: &["json"],
        when: When::Always,
        reason: "this command prints nothing to stdout",
    },
    Rule {
        commands: commands![Remove],
        options: &["json"],
        when: When::Without(&["name", "erase"]),
        reason: "this command prints nothing to stdout",
    },
    Rule {
        commands: commands![Dump, Recall, Service, Completions, Man],
        options: &["json"],
        when: When::Always,
        reason: "this command has only one output format",
    },
    Rule {
        commands: commands![Remove],
        options: &["yes"],
        when: When::Without(&["name", "belief", "all", "forever", "erase"]),
        reason: "there is nothing to confirm",
    },
    Rule {
        commands: commands![Remove],
        options: &["belief"],
        when: When::With(&["all"]),
        reason: "--all removes every pattern of the space",
    },
    Rule {
        commands: commands![Similar],
        options: &["exact"],
        when: When::With(&["vector"]),
        reason: "--vector does not look up a pattern id",
    },
    Rule {
        commands: commands![Exchange],
        options: &["yes"],
        when: When::Without(&["key"]),
        reason: "there is nothing to confirm without --cluster-key",
    },
    Rule {
        commands: commands![Serve, Mcp],
        options: &["http_token"],
        when: When::Without(&["http"]),
        reason: "it requires --http",
    },
    Rule {
        commands: commands![Mcp],
        options: &["exchange", "http", "alarm_after", "http_token"],
        when: When::With(&["import", "export"]),
        reason: "--import and --export exit without starting the server",
    },
    Rule {
        commands: commands![Mcp],
        options: &["json"],
        when: When::Without(&["import"]),
        reason: "only --import prints a table",
    },
    Rule {
        commands: commands![Mcp],
        options: &["dry_run"],
        when: When::Without(&["import"]),
        reason: "it requires --import",
    },
    Rule {
        commands: commands![Setup],
        options: &["yes", "json"],
        when: When::With(&["print"]),
        reason: "--print only prints the entry",
    },
];

/// Prints a warning for each typed option that the command is going to ignore.
pub fn warn(verb: &Verb, matches: &ArgMatches) {
    let Some((command, arguments)) = matches.subcommand() else {
        return;
    };

    for rule in RULES {
        if (rule.commands)(verb) && rule.when.applies_to(arguments) {
            let typed = rule.options.iter().filter(|id| is_typed(arguments, id));
            warn_about_options(typed.copied(), rule.reason);
        }
    }

    if verb.shares_every_space()
        && !is_typed(arguments, "space")
        && let Some(space) = space_variable()
    {
        say!("warning: CONSILIENCE_SPACE does not limit `{command}` to the space \"{space}\"");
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
    use clap::Parser;

    use super::*;
    use crate::arguments::{self, Arguments};

    /// Parses a command with as many operands as it requires. "bash" is valid for all of them.
    fn parse(name: &str) -> Option<Verb> {
        let words = ["consilience", name, "bash", "bash"];
        let parsed =
            (2..=words.len()).find_map(|len| Arguments::try_parse_from(&words[..len]).ok());
        parsed.map(|arguments| arguments.verb)
    }

    #[test]
    fn rules_name_existing_options() {
        let mut program = arguments::command();
        program.build();
        let commands: Vec<_> = program
            .get_subcommands()
            .filter_map(|command| Some((command, parse(command.get_name())?)))
            .collect();

        for rule in RULES {
            let covered = || commands.iter().filter(|(_, verb)| (rule.commands)(verb));
            assert!(covered().next().is_some(), "{}", rule.reason);
            for (command, _) in covered() {
                let name = command.get_name();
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
