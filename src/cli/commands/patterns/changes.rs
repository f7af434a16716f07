//! Commands that modify patterns: `observe`, `cite`, `retract` and `remove`.

use std::collections::BTreeSet;
use std::io::{self, IsTerminal};

use consilience::{ErrorKind, Metadata, Observation, Pattern, Space, Store};
use consilience_memory::support::store::default_if;
use consilience_memory::support::text::preview;
use consilience_memory::{Content, Kind, Memory, secret_warning};

use super::ids::{self, WholeBelief};
use super::shared_matches;
use crate::failure::{Code, Result, ensure, require};
use crate::options::{Cli, ratio};
use crate::stores::client_memories::command_line_memory;
use crate::stores::selected::command;
use crate::stores::source::{open, open_or_create, space_to_remove_from, space_to_write};
use crate::stores::upload::refuse_secrets;
use crate::ui::input::{read_numbers, read_stdin};
use crate::ui::terminal::{Streams, confirm_if_interactive, say};

/// Number of patterns removed per batch.
const REMOVE_BATCH_SIZE: usize = 1_000;

#[derive(clap::Args)]
pub struct Observe {
    /// The pattern id. Choose a new one to create a pattern
    pattern: String,
    /// The ids of the episodes that support it
    #[arg(required_unless_present_any = [
        "confidence", "text", "label", "embedding", "metadata",
    ])]
    episodes: Vec<String>,
    /// Confidence in the pattern, from 0 to 1
    #[arg(long, value_parser = ratio, allow_negative_numbers = true)]
    confidence: Option<f64>,
    /// How well the episodes agree, from 0 to 1 [default: the confidence]
    #[arg(long, value_parser = ratio, allow_negative_numbers = true)]
    strength: Option<f64>,
    /// The text of the pattern, up to 64 KiB. - reads it from stdin, including the final newline
    #[arg(long, allow_hyphen_values = true)]
    text: Option<String>,
    /// A label of a few words that names the subject of the pattern
    #[arg(long)]
    label: Option<String>,
    /// An embedding for vector search: comma- or space-separated numbers, or a JSON array
    #[arg(long, value_name = "NUMBERS", allow_hyphen_values = true)]
    embedding: Option<String>,
    /// A JSON object of up to 16 KiB, for example {"user": "ada"}, which replaces earlier metadata
    #[arg(long, value_name = "JSON", value_parser = Metadata::from_json)]
    metadata: Option<Metadata>,
}

pub fn observe(options: Observe, cli: &Cli) -> Result<()> {
    ids::check_episodes(&options.episodes)?;
    let embedding = options
        .embedding
        .map(|numbers| read_numbers("--embedding", &numbers));
    let embedding = embedding.transpose()?;
    let text = if options.text.as_deref() == Some("-") {
        Some(read_stdin()?)
    } else {
        options.text
    };

    let space = space_to_write(cli, &open_or_create(cli)?)?;
    let id = ids::to_write(&space, &options.pattern)?;
    let mut label = options.label;

    let update = Content::Update {
        id: &id,
        label: label.as_deref(),
        text: text.as_deref(),
    };
    let episodes = options
        .episodes
        .iter()
        .map(|episode| Content::Text(episode));
    let contents = [Content::Text(&id), update].into_iter().chain(episodes);
    refuse_secrets(&space, "the pattern", contents)?;
    if let Some(metadata) = &options.metadata {
        let metadata = serde_json::from_str(metadata.as_str()).unwrap_or_default();
        refuse_secrets(&space, "the metadata", [Content::Metadata(&metadata)])?;
    }

    if embedding.is_some() && label.is_none() {
        // The label of an embedding defaults to the one that the pattern has, or else its id.
        let existing = readable(&space, &id)?.and_then(|existing| existing.label);
        label = Some(existing.map_or(options.pattern, |label| label.to_string()));
    }

    // Write only the fields that were given.
    let mut observation = Observation::new(&id).episodes(&options.episodes);
    if let Some(confidence) = options.confidence {
        observation = observation.confidence(confidence);
    }
    if let Some(strength) = options.strength {
        observation = observation.strength(strength);
    }
    if let Some(text) = &text {
        observation = observation.text(text);
    }
    if let Some(label) = &label {
        observation = observation.label(label);
    }
    if let Some(metadata) = &options.metadata {
        observation = observation.metadata(metadata);
    }
    if let Some(embedding) = embedding.as_deref() {
        observation = observation.vector(embedding);
    }

    if space.observe_all([observation])? == 0 && io::stderr().is_terminal() {
        say!(
            "nothing has changed, so nothing was written. To keep episodes despite a concurrent \
             removal, use `cite`"
        );
    }
    if let Some(warning) = text.and_then(|text| secret_warning(&space, &[id.as_ref()], &text)) {
        say!("{warning}");
    }
    Ok(())
}

pub fn cite(pattern: &str, episodes: &[String], cli: &Cli) -> Result<()> {
    ids::check_episodes(episodes)?;
    let space = space_to_write(cli, &open_or_create(cli)?)?;
    let id = ids::to_write(&space, pattern)?;
    let texts = episodes.iter().chain([&id]);
    refuse_secrets(&space, "the pattern", texts.map(|text| Content::Text(text)))?;
    let is_new = matches!(space.find(&id), Ok(None));
    space.cite(&id, episodes)?;
    if is_new {
        say!("created the pattern \"{id}\"");
    }
    Ok(())
}

pub fn retract(pattern: &str, episodes: &[String], confidence: bool, cli: &Cli) -> Result<()> {
    let space = space_to_remove_from(cli, &open(cli)?)?;
    let id = ids::find_to_remove(&space, pattern)?;

    let is_retracted = episodes.is_empty() || space.retract(&id, episodes)?;
    ensure(
        is_retracted,
        format!("pattern \"{id}\" has none of these episodes"),
    )?;

    let is_withdrawn = !confidence || space.withdraw(&id)?;
    ensure(
        is_withdrawn,
        format!("this node has not set a confidence for \"{id}\""),
    )?;

    let remaining = readable(&space, &id)?.filter(|remaining| remaining.episodes.is_empty());
    if remaining.is_some_and(|remaining| remaining.confidence.is_some()) {
        let hint = "`retract --confidence` withdraws this node's confidence";
        say!("\"{id}\" has no episodes left but still has a confidence: {hint}");
    }
    Ok(())
}

#[derive(clap::Args)]
#[command(group = clap::ArgGroup::new("for_good").args(["forever", "erase"]))]
#[allow(clippy::struct_excessive_bools)] // Each is a command-line flag.
pub struct Remove {
    /// The ids of the patterns
    #[arg(required_unless_present_any = ["all", "name"], conflicts_with = "all", value_name = "PATTERN")]
    pub patterns: Vec<String>,
    /// Remove all patterns in the space given by --space, on all nodes. Bypasses the trash
    #[arg(long)]
    pub all: bool,
    #[command(flatten)]
    pub belief: WholeBelief,
    /// Keep engines from storing the same meaning again, whatever evidence they find, until
    /// `removed --bring-back`. Keeps the embedding, and bypasses the trash. Also accepts patterns
    /// that are already removed
    #[arg(long, conflicts_with_all = ["all", "name"])]
    forever: bool,
    /// With --forever, remove only the named patterns, although others keep their belief alive.
    /// With --erase, the same as for `erase`
    #[arg(long, requires = "for_good", conflicts_with_all = ["belief", "all", "name"])]
    pub force: bool,
    /// Remove all facts that are about this name or mention it. Lists them first and asks for
    /// confirmation. `removed` can restore them
    ///
    /// The name matches whole words in one space. In Chinese, Japanese and Thai, it also matches
    /// inside longer words.
    #[arg(long = "about", value_name = "NAME", conflicts_with_all = ["patterns", "all", "belief"])]
    pub name: Option<String>,
    /// Also erase them from the disks of all machines, like `erase`. This cannot be undone, and
    /// drops the history of everything
    #[arg(long)]
    pub erase: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    pub yes: bool,
}

/// Removes patterns by id, or with `--all`. `--about` is in `words.rs`.
pub fn remove(options: &Remove, cli: &Cli) -> Result<()> {
    let why = "--all requires --space";
    require(!options.all || cli.space.is_some(), Code::Usage, why)?;

    let store = open(cli)?;
    let result = remove_in(&store, options, cli);
    if !options.all {
        shared_matches::report_ids(
            &store,
            cli,
            "remove",
            &options.patterns,
            ids::find_to_remove,
        );
    }
    result
}

fn remove_in(store: &Store, options: &Remove, cli: &Cli) -> Result<()> {
    let Remove {
        patterns,
        all,
        belief,
        ..
    } = options;

    let space = space_to_remove_from(cli, store)?;
    // Resolve all ids first, so that nothing is removed if one is unknown.
    let (ids, is_wider) = if *all {
        (ids::all(&space)?, false)
    } else {
        let ids = patterns.iter().map(|id| {
            if options.forever && space.trash().was_removed(id)? {
                return Ok(id.clone());
            }
            ids::find_to_remove(&space, id)
        });
        let named = ids.collect::<Result<Vec<_>>>()?;
        let selected = belief.all(&space, named.clone())?;
        let is_wider = show_wider_selection(&space, &named, &selected)?;
        (selected, is_wider)
    };

    if (*all || options.forever) && includes_stored_fact(&space, &ids) {
        let option = if *all { "--all" } else { "--forever" };
        say!("{option} bypasses the trash, so `removed` cannot restore the text of a fact");
    }
    if options.forever && !options.force {
        ids::require_whole_beliefs(&space, &ids)?;
    }
    let rest = if *all {
        None
    } else {
        ids::rest_of_beliefs(&space, &ids)?
    };
    if is_wider && !options.yes {
        ask_in_terminal("Remove", ids.len())?;
    }

    let memory = command_line_memory(space.clone());
    for batch in ids.chunks(REMOVE_BATCH_SIZE) {
        if options.forever {
            space.trash().remove_forever(batch)?;
        } else if *all {
            space.remove_all(batch)?;
        } else {
            remove_named(&memory, batch, cli)?;
        }
    }
    if ids.len() > patterns.len() && !all {
        say!("removed {}", ids.join(", "));
    }
    if let Some(rest) = rest {
        let whole = cli.hint_for_space("remove --belief ID");
        say!("{rest}, and remains: `{whole}` removes them");
    }
    if belief.is_set() {
        space.check_deletion_complete()?;
    }
    ensure(
        !all || space.is_empty()?,
        format!("damaged patterns remain: run `{}`", command("verify", cli)),
    )
}

/// Reads a pattern unless it is damaged, which must not keep it from being changed.
fn readable(space: &Space, id: &str) -> Result<Option<Pattern>> {
    Ok(default_if(ErrorKind::Damaged, space.find(id))?)
}

/// Whether any id belongs to an entity, fact or relation that exists, even if it is unreadable.
fn includes_stored_fact(space: &Space, ids: &[String]) -> bool {
    ids.iter()
        .filter(|id| Kind::of_id(id).is_some())
        .any(|id| !matches!(space.find(id), Ok(None)))
}

/// Moves entities, facts and relations to the trash, and removes other patterns without undo.
fn remove_named(memory: &Memory, ids: &[String], cli: &Cli) -> Result<()> {
    let (facts, others): (Vec<_>, Vec<_>) = ids.iter().partition(|id| Kind::of_id(id).is_some());
    if let Some(first) = facts.first() {
        let removed = memory.forget(&facts)?;
        let id = if facts.len() == 1 {
            first.as_str()
        } else {
            "ID"
        };
        let undo = cli.hint_for_space(&format!("removed {id} --bring-back"));
        say!("removed {removed}. To undo this within 90 days, run `{undo}`");
    }
    memory.space().remove_all(others)?;
    Ok(())
}

/// Prints the selection if it includes patterns that the user did not name, and returns whether it
/// does. It goes to stderr, so that programs find only the result of the command on stdout.
pub fn show_wider_selection(space: &Space, named: &[String], selected: &[String]) -> Result<bool> {
    let named: BTreeSet<&String> = named.iter().collect();
    if selected.iter().all(|id| named.contains(id)) {
        return Ok(false);
    }

    say!("--belief selects {} patterns:", selected.len());
    for id in selected {
        say!("  {}", describe(space, id)?);
    }
    Ok(true)
}

/// Returns the id of a pattern, with its label and the start of its text.
pub fn describe(space: &Space, id: &str) -> Result<String> {
    let mut parts = vec![id.to_owned()];
    if let Some(pattern) = readable(space, id)? {
        parts.extend(pattern.label.map(|label| label.to_string()));
        parts.extend(pattern.text.map(|text| preview(text.as_ref())));
    }
    Ok(parts.join(": "))
}

/// Fails if the user declines. Does not prompt without a terminal, so scripts keep working.
pub fn ask_in_terminal(verb: &str, count: usize) -> Result<()> {
    let question = match count {
        1 => format!("{verb} this pattern on all nodes?"),
        _ => format!("{verb} these {count} patterns on all nodes?"),
    };
    ensure(
        confirm_if_interactive(&question, Streams::StdinAndStderr)?,
        "nothing was removed",
    )
}
