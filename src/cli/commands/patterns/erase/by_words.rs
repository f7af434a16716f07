//! Handles an argument of `erase` that is no id, but occurs in what is stored.
//!
//! Only a person who has seen the matches can confirm them, so `--yes` has no effect here.

use consilience::{Pattern, Space, Store};
use consilience_memory::support::text::quoted;
use consilience_memory::{Memory, entity_name};
use itertools::Itertools;

use crate::commands::patterns::shared_matches::{self, has_facts, with_operands};
use crate::failure::{Result, ensure};
use crate::options::Cli;
use crate::ui::terminal::{Streams, confirm, is_interactive, say};

/// With more matches than this, the words are probably not those that the user has meant.
const MATCHES_MAX: usize = 20;
/// The most characters that are shown of each text.
const TEXT_CHARS: usize = 200;

/// Returns the ids of the facts that contain `words`, once the user has confirmed them. Returns
/// `None` if no memory has the words, and fails in all other cases.
pub fn select(space: &Space, words: &str, cli: &Cli) -> Result<Option<Vec<String>>> {
    let is_elsewhere = report_elsewhere(space.store(), words, cli);
    let memory = Memory::new(space.clone());
    let mut facts = Vec::new();
    let mut found = None;
    // In another program's space, ids are ordinary words, which its other patterns may mention.
    if has_facts(space)? {
        facts = memory.facts_containing(words)?;
        found = command(&memory, &facts, words)?;
    }
    let Some(command) = found else {
        ensure(!is_elsewhere, "nothing was erased")?;
        return Ok(None);
    };

    match facts.len() {
        0 => say!("that is no id, but an earlier text in the history contains it"),
        count => say!("that is no id. Live or deleted facts that contain it: {count}"),
    }
    for fact in facts.iter().take(MATCHES_MAX) {
        let texts = fact.text.iter().chain(&fact.other_texts);
        let texts = texts.map(|text| consilience::excerpt(text.as_str(), words, TEXT_CHARS));
        say!(
            "  {}: {}: {}",
            fact.id,
            entity_name(fact),
            texts.format(" / ")
        );
    }
    ensure(
        (1..=MATCHES_MAX).contains(&facts.len()) && is_interactive(Streams::StdinAndStderr),
        format!(
            "nothing was erased. To erase the text, run `{}`",
            cli.hint_for_space(&command)
        ),
    )?;
    let question = "Erase these on all nodes, and drop the history of everything?";
    ensure(confirm(question)?, "nothing was erased")?;
    Ok(Some(facts.iter().map(|fact| fact.id.to_string()).collect()))
}

/// Says which facts stay, because `--force` takes their `words` for an id.
pub fn warn_if_stored(space: &Space, words: &str, cli: &Cli) -> Result<()> {
    let memory = Memory::new(space.clone());
    if has_facts(space)?
        && let Some(command) = command(&memory, &memory.facts_containing(words)?, words)?
    {
        let command = cli.hint_for_space(&command);
        say!(
            "warning: --force erases only an id, so this text stays. To erase it, run `{command}`"
        );
    }
    Ok(())
}

/// Names the other memories that contain `words`, and returns whether there are any.
pub fn report_elsewhere(store: &Store, words: &str, cli: &Cli) -> bool {
    shared_matches::report(store, cli, |memory| {
        command(memory, &memory.facts_containing(words)?, words)
    })
}

/// Returns the arguments of the command that erases `words` from a memory, if it has them.
fn command(
    memory: &Memory,
    facts: &[Pattern],
    words: &str,
) -> consilience_memory::Result<Option<String>> {
    if facts.len() > MATCHES_MAX
        || facts.is_empty() && !memory.logged_texts_containing(words)?.is_empty()
    {
        return Ok(Some(format!("remove --about={} --erase", quoted(words))));
    }
    Ok(with_operands(
        "erase",
        &facts.iter().map(|fact| &fact.id).collect_vec(),
    ))
}
