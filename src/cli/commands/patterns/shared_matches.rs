//! Tells the user when a command that changes one space also matches in another personal space, or
//! in a shared memory.
//!
//! The lookup runs after the command, whether that has succeeded or not, and only prints messages.

use consilience::{PatternId, Space, Store};
use consilience_memory::support::text::quoted;
use consilience_memory::{ErrorKind, Kind, Memory, Source};
use itertools::Itertools;

use crate::failure::Result;
use crate::options::Cli;
use crate::stores::selected::{as_shared, open_to_read};
use crate::stores::source::{space, user_spaces};
use crate::ui::terminal::say;

/// The arguments of the command that changes the matches in a space, if there are any.
type Found = consilience_memory::Result<Option<String>>;

/// Calls `find` for each shared memory of `store` unless `--memory` is given, and for each other
/// personal space with facts unless `--space` is given. Returns whether any has matches.
pub fn report(store: &Store, cli: &Cli, find: impl Fn(&Memory) -> Found) -> bool {
    report_sources(store, cli, |source| {
        // `find` can load a whole space, which for an engine's patterns takes gigabytes.
        if source.is_shared() || has_facts(source.memory.space())? {
            return find(&source.memory);
        }
        Ok(None)
    })
}

/// Like [`report`], for a command that takes ids, which `find` resolves. Another personal space is
/// only asked for the ids of facts that it has, because other ids mean nothing there.
pub fn report_ids(
    store: &Store,
    cli: &Cli,
    command: &str,
    ids: &[String],
    find: fn(&Space, &str) -> Result<String>,
) {
    report_sources(store, cli, |source| {
        let space = source.memory.space();
        let mut found = Vec::new();
        for id in ids {
            if source.is_shared()
                || Kind::of_id(id).is_some()
                    && (space.find(id)?.is_some() || space.trash().get(id)?.is_some())
            {
                found.extend(find(space, id));
            }
        }
        Ok(with_operands(command, &found))
    });
}

fn report_sources(store: &Store, cli: &Cli, find: impl Fn(&Source) -> Found) -> bool {
    let mut reader = open_to_read(store, cli).unwrap_or_default();
    if cli.space.is_none() && matches!(as_shared(store, cli), Ok(None)) {
        let selected = space(cli, store).ok();
        let names = user_spaces(store).unwrap_or_default();
        for other in names.iter().flat_map(|name| store.existing_space(name)) {
            if Some(other.name()) != selected.as_ref().map(Space::name) {
                reader.add(Source::personal(Memory::new(other)));
            }
        }
    }

    for problem in reader.problems() {
        say!("warning: {problem}");
    }
    let mut has_matches = false;
    for source in reader.sources() {
        let (what, option, name) = if source.is_shared() {
            ("shared memory", "--memory", source.name.as_str())
        } else {
            ("space", "--space", source.memory.space().name())
        };
        match find(source) {
            Ok(None) => {}
            Ok(Some(arguments)) => {
                has_matches = true;
                // A pin is the user's own, wherever its fact is.
                let is_for_all = source.is_shared() && !arguments.starts_with("pin ");
                let reach = if is_for_all { " for all members" } else { "" };
                say!(
                    "the {what} \"{name}\" has matches, which this command leaves unchanged. To \
                     change them{reach}, run `{}`",
                    cli.hint_for_store(&format!("{option} {} {arguments}", quoted(name)))
                );
            }
            Err(error) => say!("warning: cannot search the {what} \"{name}\": {error}"),
        }
    }
    has_matches
}

/// Returns whether a space has live or deleted facts, and not only the patterns of other programs.
pub fn has_facts(space: &Space) -> consilience_memory::Result<bool> {
    let is_fact = |id: &PatternId| Kind::of_id(id.as_str()).is_some();
    if space.readable().inspect().ids()?.iter().any(is_fact) {
        return Ok(true);
    }
    let deleted = space.readable().trash().list()?;
    Ok(deleted.iter().any(|deleted| is_fact(&deleted.pattern.id)))
}

/// Converts the result of a selection by name. A name that is rejected as ambiguous has several
/// matches, and a blank one has none.
pub fn is_match(result: consilience_memory::Result<bool>) -> consilience_memory::Result<bool> {
    result.or_else(|error| match error.kind() {
        ErrorKind::Rejected => Ok(true),
        ErrorKind::Usage => Ok(false),
        _ => Err(error),
    })
}

/// Appends quoted positional arguments to `command`. Returns `None` if there are none.
pub fn with_operands(command: &str, operands: &[impl AsRef<str>]) -> Option<String> {
    let words = operands.iter().map(AsRef::as_ref);
    let has_hyphen = words.clone().any(|word| word.starts_with('-'));
    let separator = if has_hyphen { " -- " } else { " " };
    let words = words.map(quoted).join(" ");
    (!operands.is_empty()).then(|| format!("{command}{separator}{words}"))
}
