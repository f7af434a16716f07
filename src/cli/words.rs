//! Commands about what is remembered, by the names and words that people use instead of ids.

use std::time::Duration;

use consilience::{Forgotten, HeldBack, Pattern, Store};
use itertools::Itertools;
use serde_json::{Value, json};

use super::changes::{Remove, erase_all};
use super::cluster::host_name;
use super::memory::known::{NAMED, about, all_words, has_parts, meant, statement, text};
use super::memory::{Memory, about_entity, has_name, mentions};
use super::output::{confirm, quoted, start};
use super::source::{open, space};
use super::{Cli, Code, Failure, Result, ensure, since};

/// How long to wait for the other connected nodes.
const ERASE_TIMEOUT: Duration = Duration::from_secs(60);

/// The memories of the space that a command is about. What it changes is said by this machine.
fn memory(cli: &Cli, store: &Store) -> Result<Memory> {
    let memory = Memory::new(space(cli, store)?);
    memory.start_session(&format!("command line@{}", host_name()));
    Ok(memory)
}

/// Gives the memory that a text means another text.
pub fn correct(old: &str, new: &str, cli: &Cli) -> Result<()> {
    let memory = memory(cli, &open(cli)?)?;
    let known = memory.known()?;
    let has_all = |pattern: &&Pattern| has_parts(&all_words(pattern), old);
    let found = meant(old, known.observations().map(|pattern| (text(pattern), pattern)));
    let found = found.unwrap_or_else(|_| known.observations().filter(has_all).collect());
    ensure(!found.is_empty(), format!("no memory has all of these words: {old}"))?;
    let [only] = found[..] else {
        let named = found.iter().take(NAMED);
        let named = named.map(|one| format!("\"{}: {}\"", about(one), start(text(one)))).join(", ");
        let more = if found.len() > NAMED { " and others" } else { "" };
        let why = format!("several memories have these words: {named}{more}");
        return Err((why + ". Add a word of the right one").into());
    };
    memory.correct(only, new)?;
    say!("\"{}\" is now \"{}\"", start(text(only)), start(new));
    Ok(())
}

/// Removes all that is known about a name, or also erases it.
pub fn remove_about(name: &str, options: &Remove, cli: &Cli) -> Result<()> {
    if name.trim().is_empty() {
        return Err(Failure::new(Code::Usage, "the name after --about is empty"));
    }
    let store = open(cli)?;
    let memory = memory(cli, &store)?;
    let known = memory.known()?;
    let name = &match known.meant(name) {
        Ok((name, _)) => name.to_owned(),
        Err(unclear) if unclear.known.len() > 1 => return Err(unclear.into()),
        Err(mut unclear) => unclear.known.pop().unwrap_or_else(|| name.to_owned()),
    };
    let own = about_entity(&known, name);
    let patterns = memory.space.snapshot()?;
    let mut found: Vec<&Pattern> = own.iter().filter_map(|id| Some(&**patterns.get(id)?)).collect();
    found.extend(mentions(&known, name));
    let mut deleted = if options.erase { memory.forgotten(name)? } else { Vec::new() };
    // A part of a word is enough to find something, but not to erase it.
    deleted.retain(|one| has_name(&all_words(&one.pattern), name));
    found.extend(deleted.iter().map(|one| &one.pattern));
    ensure(!found.is_empty(), format!("nothing is remembered about \"{name}\""))?;
    cli.rows("about text=memory", found.iter().copied().map(row))?;
    let count = found.len();
    let what = if options.erase { "Erase" } else { "Remove" };
    let question = format!("{what} all of this on all machines ({count})?");
    ensure(options.yes || confirm(&question)?, "nothing is removed")?;
    if options.erase {
        let ids = found.iter().map(|pattern| pattern.id.to_string()).sorted().dedup();
        return erase_all(&store, &memory.space, ids.collect(), ERASE_TIMEOUT, cli);
    }
    memory.forget(found.iter().map(|pattern| &pattern.id))?;
    let command = format!("consilience removed {} --bring-back", quoted(name));
    say!("removed {count}. For 90 days, `{command}` undoes it");
    Ok(())
}

fn row(pattern: &Pattern) -> Value {
    json!({ "pattern": pattern.id, "about": about(pattern), "text": statement(pattern) })
}

/// Lists what was removed and can be brought back, or brings it back: what people have removed by its name, and what engines
/// still report.
pub fn removed(words: &[String], bring_back: bool, cli: &Cli) -> Result<()> {
    let (memory, words) = (memory(cli, &open(cli)?)?, words.join(" "));
    let forgotten = memory.forgotten(&words)?;
    if bring_back && !forgotten.is_empty() {
        memory.bring_back(forgotten.iter().map(|one| &one.pattern.id))?;
        for Forgotten { pattern, .. } in &forgotten {
            say!("brought back \"{}\"", start(&statement(pattern)));
        }
        return Ok(());
    }
    let mut held = memory.space.held_back()?;
    held.retain(|one| {
        let label = one.label.as_ref().map_or("", |label| label.as_str());
        has_parts(&format!("{} {label}", one.pattern), &words)
    });
    if held.is_empty() && forgotten.is_empty() {
        let what = if words.is_empty() { "" } else { " with these words" };
        say!(
            "nothing{what} was deleted by an assistant or `remove --about` in the last 90 days, or is reported by \
             engines. `load --restore` brings back other patterns from a backup"
        );
        return ensure(words.is_empty(), "");
    }
    let is_exact = |one: &&HeldBack| words.to_lowercase() == one.pattern.as_str().to_lowercase();
    let exact = held.iter().find(is_exact).or(held.first().filter(|_| held.len() == 1));
    if let Some(one) = exact.filter(|_| bring_back) {
        memory.space.bring_back(&one.pattern)?;
        say!("brought back \"{}\"", one.pattern);
        return Ok(());
    }
    let rows = forgotten.iter().map(|Forgotten { pattern, at, by, .. }| {
        let mut row = row(pattern);
        row["removed_at"] = json!(since::timestamp(*at));
        row["removed"] = json!(since::date(*at));
        row["removed_by"] = json!(by);
        row
    });
    cli.rows("about text=memory removed removed_by=by", rows)?;
    let rows = held.iter().map(|one| {
        json!({
            "pattern": one.pattern,
            "label": one.label,
            "episodes": one.episodes,
            "new": one.episodes.len(),
            "known": one.removed,
        })
    });
    cli.rows("pattern label new=new_episodes known=earlier_episodes", rows)?;
    ensure(!bring_back, "several have these words: name one of them")
}
