//! Commands that select facts by name or text instead of by id: `correct`, `remove --about` and
//! `removed`.

use std::time::Duration;

use consilience::{Forgotten, Pattern, Store};
use consilience_memory::support::text::{preview, quoted};
use consilience_memory::support::time;
use consilience_memory::{
    About, AboutOptions, Memory, check_text, entity_name, find_secret, statement, text,
};
use serde_json::{Value, json};

use super::changes::Remove;
use super::erase::{DROPS_HISTORY, Found, prepare_to_erase, report_erasure};
use super::shared_matches::{self, is_match, with_operands};
use crate::failure::{Code, Failure, Result, ensure};
use crate::options::Cli;
use crate::stores::client_memories::{command_line_memory, personal_store};
use crate::stores::source::{open, space, warn_if_quarantined};
use crate::ui::terminal::{Streams, confirm, confirm_if_interactive, say};

/// Opens the memory in the selected space, with a session that attributes changes to this machine's
/// command line.
fn memory(cli: &Cli, store: &Store) -> Result<Memory> {
    Ok(command_line_memory(space(cli, store)?))
}

/// Replaces the whole text of the fact that `old` identifies, after printing that text.
pub fn correct(old: &str, new: &str, yes: bool, cli: &Cli) -> Result<()> {
    let store = open(cli)?;
    let result = correct_in(&store, old, new, yes, cli);
    shared_matches::report(&store, cli, |memory| {
        let new = find_secret(new).map_or(new, |_| "NEW");
        let has_fact = memory.has_fact(old)?;
        Ok(with_operands("correct", &[old, new]).filter(|_| has_fact))
    });
    result
}

fn correct_in(store: &Store, old: &str, new: &str, yes: bool, cli: &Cli) -> Result<()> {
    let memory = memory(cli, store)?;
    let found = memory.find_fact(old)?;
    let fact = &found.pattern;
    check_text(new)?;

    say!(
        "old text about \"{}\": \"{}\"",
        entity_name(fact),
        text(fact)
    );
    for other in &fact.other_texts {
        say!("this also replaces the conflicting text \"{other}\"");
    }
    if !found.is_exact {
        let is_confirmed =
            yes || confirm_if_interactive("Replace this whole text?", Streams::Stdin)?;
        ensure(is_confirmed, "nothing was changed")?;
        // An assistant or a peer may have written while the question was waiting for an answer.
        let current = memory.space().find(&fact.id)?;
        let is_unchanged = current.is_some_and(|current| text(&current) == text(fact));
        ensure(
            is_unchanged,
            "the fact was changed concurrently: run the command again",
        )?;
    }

    memory.act_for_user(&personal_store(cli, store)?);
    for warning in memory.correct_with_warnings(fact, new)? {
        say!("{warning}");
    }
    say!("\"{}\" is now \"{}\"", preview(text(fact)), preview(new));
    let history = cli.hint_for_space(&format!("history {}", quoted(fact.id.as_str())));
    say!("`{history}` shows the old text");
    Ok(())
}

/// Moves the fact that `words` identify to a project. Without a name, it becomes general.
pub fn set_project(words: &str, project: Option<&str>, cli: &Cli) -> Result<()> {
    let project = project.filter(|name| !name.is_empty());
    let memory = memory(cli, &open(cli)?)?;
    let fact = memory.find_fact(words)?.pattern;
    memory.set_project(&fact, project)?;
    say!(
        "\"{}\" now holds in {}",
        preview(text(&fact)),
        project.unwrap_or("every project")
    );
    Ok(())
}

/// Removes every fact that is about a name or mentions it, and erases them with `--erase`.
pub fn remove_about(name: &str, options: &Remove, cli: &Cli) -> Result<()> {
    if name.trim().is_empty() {
        return Err(Failure::new(Code::Usage, "the name after --about is empty"));
    }
    let store = open(cli)?;
    let result = remove_about_in(&store, name, options, cli);
    shared_matches::report(&store, cli, |memory| {
        // The suggested command asks for confirmation.
        let purpose = AboutOptions {
            is_erasure: options.erase,
            is_unattended: false,
        };
        let about = memory.select_about(name, purpose);
        let has_matches =
            is_match(about.map(|about| about.memories.len() + about.old_texts.len() > 0))?;

        let separator = if name.starts_with('-') { '=' } else { ' ' };
        let erase = if options.erase { " --erase" } else { "" };
        Ok(has_matches.then(|| format!("remove --about{separator}{}{erase}", quoted(name))))
    });
    result
}

fn remove_about_in(store: &Store, name: &str, options: &Remove, cli: &Cli) -> Result<()> {
    let memory = memory(cli, store)?;
    warn_if_quarantined(cli, store, memory.space());
    let purpose = AboutOptions {
        is_erasure: options.erase,
        is_unattended: options.yes,
    };
    let about = memory.select_about(name, purpose)?;
    if about.is_substitute {
        say!("no entity named \"{name}\", using \"{}\"", about.name);
    }
    let name = &about.name;
    let selected = &about.memories;

    // Inflected forms of the name are not matched, and the user may want to remove them too.
    if let count @ 1.. = about.partial_matches {
        let list = cli.hint_for_space(&format!("ls --match {}", quoted(name)));
        let hint = if options.erase {
            format!(" and `{}`", cli.hint_for_space("removed"))
        } else {
            String::new()
        };
        say!(
            "keeping facts that contain \"{name}\" only inside a word ({count}): see `{list}`{hint}"
        );
    }
    if selected.is_empty() && about.old_texts.is_empty() {
        memory.space().check_complete()?;
        let similar = about.suggestions.join(", ");
        let hint = if similar.is_empty() {
            similar
        } else {
            format!(" (similar: {similar})")
        };
        return Err(format!("no facts about \"{name}\"{hint}").into());
    }

    cli.rows("about text=fact", selected.iter().map(row))?;
    for pattern in selected {
        for other in &pattern.other_texts {
            let text = preview(text(pattern));
            say!(
                "\"{text}\" has a conflicting version: \"{}\"",
                preview(other.as_str())
            );
        }
    }
    if options.erase {
        erase_about(store, &memory, &about, options.yes, cli)?;
        return Ok(memory.space().check_deletion_complete()?);
    }

    let count = selected.len();
    let question = format!("Remove these facts {} ({count})?", reach(cli));
    ensure(options.yes || confirm(&question)?, "nothing was removed")?;

    memory.forget(selected.iter().map(|pattern| &pattern.id))?;
    let undo = cli.hint_for_space(&format!("removed {} --bring-back", quoted(name)));
    say!("removed {count}. To undo this within 90 days, run `{undo}`");
    Ok(memory.space().check_deletion_complete()?)
}

/// Erases the listed facts, and the history of the space, which can mention the name too.
fn erase_about(store: &Store, memory: &Memory, about: &About, yes: bool, cli: &Cli) -> Result<()> {
    for text in &about.old_texts {
        say!("only the history mentions the name: \"{}\"", preview(text));
    }

    say!(
        "ids and hashes stay, against which a guess can be tested: change any password or code \
         that you erase"
    );

    let count = about.memories.len() + about.old_texts.len();
    let question = format!(
        "{DROPS_HISTORY} Erase these facts {} ({count})?",
        reach(cli)
    );
    ensure(yes || confirm(&question)?, "nothing was removed")?;

    let ids = about.memories.iter().map(|pattern| &pattern.id);
    prepare_to_erase(store)?;
    let timeout = Duration::from_secs(super::erase::TIMEOUT_SECONDS);
    let erased = memory.erase(ids, &personal_store(cli, store)?, timeout)?;
    report_erasure(store, memory.space(), &erased, Found::Something, cli)
}

/// Says whom a change affects, for a question.
fn reach(cli: &Cli) -> &'static str {
    if cli.personal_store.is_some() {
        "for all members"
    } else {
        "on all machines"
    }
}

fn row(pattern: &Pattern) -> Value {
    json!({ "pattern": pattern.id, "about": entity_name(pattern), "text": statement(pattern) })
}

/// Restores the deleted facts that `words` select, or else one suppressed pattern that engines
/// still report.
pub fn restore(words: &[String], yes: bool, cli: &Cli) -> Result<()> {
    let store = open(cli)?;
    let words = words.join(" ");
    let result = restore_in(&store, &words, yes, cli);
    shared_matches::report(&store, cli, |memory| {
        let selection = memory.select_deleted(&words);
        let has_matches = is_match(selection.map(|selection| !selection.memories.is_empty()))?;
        Ok(with_operands("removed --bring-back", &[&words]).filter(|_| has_matches))
    });
    result
}

fn restore_in(store: &Store, words: &str, yes: bool, cli: &Cli) -> Result<()> {
    let memory = memory(cli, store)?;
    let selection = memory.select_deleted(words)?;
    if selection.memories.is_empty() {
        return restore_suppressed(&memory, words, cli);
    }

    let patterns = || selection.memories.iter().map(|memory| &memory.pattern);
    if !selection.is_exact {
        for pattern in patterns() {
            say!(
                "selected \"{}: {}\"",
                entity_name(pattern),
                statement(pattern)
            );
        }
        let question = format!("Restore these facts {} ({})?", reach(cli), patterns().len());
        let is_confirmed = yes || confirm_if_interactive(&question, Streams::Stdin)?;
        ensure(is_confirmed, "nothing was restored")?;
    }

    memory.bring_back(patterns().map(|pattern| &pattern.id))?;
    for pattern in patterns() {
        let outcome = match memory.space().trash().get(&pattern.id)? {
            None => "restored",
            Some(_) => "already stored:",
        };
        say!("{outcome} \"{}\"", preview(&statement(pattern)));
    }
    if let Some(note) = selection.warning() {
        say!("{note}");
    }
    Ok(())
}

/// Restores the suppressed pattern whose id is `words`, or the only one that contains all of them.
/// Otherwise lists the near misses and fails.
fn restore_suppressed(memory: &Memory, words: &str, cli: &Cli) -> Result<()> {
    let candidates = memory.select_suppressed(words)?;
    if let [only] = &candidates[..] {
        memory.bring_back([&only.pattern])?;
        say!("restored \"{}\"", only.pattern);
        return Ok(());
    }
    list_removed(memory, words, cli)?;
    ensure(
        candidates.is_empty(),
        "several patterns contain these words: specify one by id",
    )?;
    Err(format!("\"{words}\" does not identify any of these: give the full name or text").into())
}

/// Lists the deleted facts and the suppressed patterns that contain `words`.
pub fn removed(words: &[String], cli: &Cli) -> Result<()> {
    let memory = memory(cli, &open(cli)?)?;
    let listed = list_removed(&memory, &words.join(" "), cli);
    memory.space().trash().check_complete()?;
    listed
}

fn list_removed(memory: &Memory, words: &str, cli: &Cli) -> Result<()> {
    let forgotten = memory.readable_forgotten(words)?;
    let held = memory.suppressed(words)?;
    if held.is_empty() && forgotten.is_empty() {
        let what = if words.is_empty() {
            ""
        } else {
            " with these words"
        };
        say!(
            "nothing{what} was deleted from a memory in the last 90 days, or was removed but is \
             still reported by an engine. To restore other patterns from a backup, use \
             `load --restore`"
        );
        return ensure(words.is_empty(), "");
    }

    let rows = forgotten.iter().map(|deletion| {
        let Forgotten {
            pattern, at, by, ..
        } = deletion;
        let mut row = row(pattern);
        row["removed_at"] = json!(time::timestamp(*at));
        row["removed"] = json!(time::date(*at));
        row["removed_by"] = json!(by);
        row["removal"] = "trash".into();
        row
    });
    cli.rows("about text=fact removed removed_by=by", rows)?;

    let rows = held.iter().map(|entry| {
        json!({
            "pattern": entry.pattern,
            "label": entry.label,
            "episodes": entry.episodes,
            "new": entry.episodes.len() + entry.deleted,
            "known": entry.removed,
            "removal": if entry.is_forever { "forever" } else { "until new evidence" },
        })
    });
    cli.rows(
        "pattern label new=new_episodes known=earlier_episodes removal",
        rows,
    )
}
