//! `consilience erase`, and the steps that `remove --about --erase` shares with it.

mod by_words;

use std::collections::BTreeSet;
use std::time::Duration;

use consilience::{Config, ErasedNode, Space, Store};
use consilience_memory::support::store::default_if_offline;
use consilience_memory::support::system::host_name;
use consilience_memory::support::text::quoted;
use consilience_memory::{Erased, Memory};
use itertools::Itertools;
use serde_json::json;

use super::changes::{Remove, ask_in_terminal, describe, show_wider_selection};
use super::ids::{self, WholeBelief};
use super::shared_matches;
use crate::failure::{Code, Result, ensure, require};
use crate::node::remotes;
use crate::node::scope::serve_again;
use crate::options::Cli;
use crate::stores::client_memories::personal_store;
use crate::stores::source::{is_dropped, open, reach, space, space_to_remove_from};
use crate::ui::terminal::{confirm, say};

/// Precedes the question before an erasure.
pub const DROPS_HISTORY: &str = "Erasing rewrites the log, which drops the history of everything.";
/// The number of patterns that `--all` shows before it asks.
const PREVIEW_PATTERNS: usize = 10;
/// How long an erasure waits for the other nodes by default.
pub const TIMEOUT_SECONDS: u64 = 60;

#[derive(clap::Args)]
pub struct Erase {
    /// The ids of the patterns, which may already have been removed. In a terminal, the words of a
    /// fact also work
    #[arg(required_unless_present_any = ["all", "episode"], value_name = "PATTERN")]
    patterns: Vec<String>,
    /// Erase everything that the space given by --space has held, for example to delete a user.
    /// Shows what it holds and asks for confirmation
    #[arg(long, conflicts_with_all = ["patterns", "force", "belief"])]
    all: bool,
    /// Erase these episodes instead of patterns, for example to delete a person. Nothing in the
    /// space can cite or quote them again
    #[arg(long, num_args = 1.., value_name = "ID", conflicts_with_all = ["patterns", "all", "force", "belief"])]
    episode: Vec<String>,
    /// How long to wait for the other connected nodes, in seconds
    #[arg(long, default_value_t = TIMEOUT_SECONDS)]
    timeout: u64,
    /// Accept ids that are unknown to this node, even if the store is not in a cluster or the id is
    /// an entity name or a word of a fact. Also accept a part of an engine's belief
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    belief: WholeBelief,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

impl From<&Remove> for Erase {
    /// Converts `remove --erase`.
    fn from(remove: &Remove) -> Self {
        Self {
            patterns: remove.patterns.clone(),
            all: remove.all,
            episode: Vec::new(),
            timeout: TIMEOUT_SECONDS,
            force: remove.force,
            belief: remove.belief,
            yes: remove.yes,
        }
    }
}

pub fn erase(options: &Erase, cli: &Cli) -> Result<()> {
    if options.all {
        return erase_all(options, cli);
    }
    if !options.episode.is_empty() {
        return erase_episodes(options, cli);
    }

    let store = open(cli)?;
    store.cluster().check_released()?;
    let result = erase_in(&store, options, cli);
    shared_matches::report_ids(&store, cli, "erase", &options.patterns, ids::find_to_erase);
    result
}

fn erase_all(options: &Erase, cli: &Cli) -> Result<()> {
    require(cli.space.is_some(), Code::Usage, "--all requires --space")?;
    let store = open(cli)?;
    if let Some(name) = &cli.space
        && is_dropped(&store, name.as_ref())
    {
        say!(
            "erase a dropped space on a node that has it. If none does, run `compact` on every node"
        );
    }
    let space = space(cli, &store)?;
    store.cluster().check_released()?;

    let ids = ids::all(&space)?;
    let trash = space.readable().trash().list()?;
    say!(
        "this erases all that space \"{}\" has held, {}: its patterns ({} here), its \
         trash ({}), and everything that was removed earlier, even with --forever",
        space.name(),
        reach(&space),
        ids.len(),
        trash.len()
    );
    for id in ids.iter().take(PREVIEW_PATTERNS) {
        say!("  {}", describe(&space, id)?);
    }
    if ids.len() > PREVIEW_PATTERNS {
        say!("  and {} more", ids.len() - PREVIEW_PATTERNS);
    }
    ensure(
        options.yes || confirm(&format!("{DROPS_HISTORY} Erase this space?"))?,
        "nothing was erased",
    )?;

    prepare_to_erase(&store)?;
    let timeout = Duration::from_secs(options.timeout);
    let erased = Memory::new(space.clone()).erase_all(&personal_store(cli, &store)?, timeout)?;
    let result = report_erasure(&store, &space, &erased, Found::Something, cli);
    if erased.nodes.iter().any(|node| !node.is_done) {
        say!(
            "a node cannot finish while it is away, has paused the space or writes to it: \
             repeat the command until all nodes have finished"
        );
    }
    result
}

fn erase_episodes(options: &Erase, cli: &Cli) -> Result<()> {
    ids::check_episodes(&options.episode)?;
    let store = open(cli)?;
    let space = space_to_remove_from(cli, &store)?;
    store.cluster().check_released()?;

    prepare_to_erase(&store)?;
    let timeout = Duration::from_secs(options.timeout);
    let erased = Memory::new(space.clone()).erase_episodes(&options.episode, timeout)?;
    report_erasure(&store, &space, &erased, Found::Something, cli)
}

fn erase_in(store: &Store, options: &Erase, cli: &Cli) -> Result<()> {
    // A user who has only joined a shared memory has no space.
    let space = space(cli, store).inspect_err(|_| {
        for words in &options.patterns {
            by_words::report_elsewhere(store, words, cli);
        }
    })?;

    let mut named = Vec::new();
    let mut unknown = Vec::new();
    for id in &options.patterns {
        match ids::find_to_erase(&space, id) {
            Ok(id) => named.push(id),
            Err(failure) if failure.code != Code::Negative => return Err(failure),
            Err(_) if options.force => {
                by_words::warn_if_stored(&space, id, cli)?;
                named.push(id.clone());
                unknown.push(id);
            }
            Err(failure) => {
                refuse_entity_name(&space, id, cli)?;
                if let Some(confirmed) = by_words::select(&space, id, cli)? {
                    named.extend(confirmed);
                    continue;
                }
                for other in ids::other_spaces_with(&space, id)? {
                    let name = quoted(other.name());
                    say!("another space has the pattern \"{id}\": add `--space {name}`");
                }
                if !ids::may_have_copies(&space) {
                    say!("nothing was erased");
                    return Err(failure);
                }
                named.push(id.clone());
                unknown.push(id);
            }
        }
    }

    let selected = options.belief.all(&space, named.clone())?;
    if !options.force {
        ids::require_whole_beliefs(&space, &selected)?;
    }
    let mut ends_forever = false;
    for removed in space.trash().suppressed()? {
        if removed.is_forever && selected.iter().any(|id| id == removed.pattern.as_str()) {
            say!(
                "\"{}\" was removed with --forever, which erasing it ends",
                removed.pattern
            );
            ends_forever = true;
        }
    }
    if has_meaning(&space, &selected)? {
        let forever = cli.hint_for_space("remove --belief ID --forever");
        say!(
            "engines never store the erased episodes again, but other episodes can rebuild the \
             meaning. If it returns, `{forever}` keeps the embedding and suppresses the meaning"
        );
    }
    let memory = Memory::new(space.clone());
    let has_live_copies = show_live_copies(&memory, &selected)?;
    if (show_wider_selection(&space, &named, &selected)? || ends_forever || has_live_copies)
        && !options.yes
    {
        ask_in_terminal(&format!("{DROPS_HISTORY} Erase"), selected.len())?;
    }
    let found = if unknown.len() == options.patterns.len() {
        Found::Nothing
    } else {
        Found::Something
    };

    prepare_to_erase(store)?;
    let timeout = Duration::from_secs(options.timeout);
    let erased = memory.erase_patterns(selected, &personal_store(cli, store)?, timeout)?;
    let reported = report_erasure(store, &space, &erased, found, cli);
    if !options.force && !unknown.is_empty() {
        return Err(space.inspect().no_trace_of(&unknown).into());
    }
    reported?;
    if options.belief.is_set() {
        space.check_deletion_complete()?;
    }
    Ok(())
}

/// Prints the deleted facts among `ids` that have been stated again, and returns whether there are
/// any. Erasing them erases the live facts too.
fn show_live_copies(memory: &Memory, ids: &[String]) -> Result<bool> {
    let restated = memory.restated(ids)?;
    for id in &restated {
        let fact = describe(memory.space(), id)?;
        say!("this also erases the same fact as it was stored again: {fact}");
    }
    Ok(!restated.is_empty())
}

/// Whether an engine may report to the space, and one of these patterns has or had an embedding.
fn has_meaning(space: &Space, ids: &[String]) -> Result<bool> {
    let Some(tombstones) = space.replication().tombstones()? else {
        return Ok(false);
    };
    let patterns = ids
        .iter()
        .flat_map(|id| [space.find(id), tombstones.find(id)]);
    Ok(patterns
        .flatten()
        .flatten()
        .any(|pattern| pattern.embedding.is_some()))
}

/// Fails if `id` is the name of an entity, current or deleted. Erasing it as a pattern id would
/// report success and leave the facts in place.
fn refuse_entity_name(space: &Space, id: &str, cli: &Cli) -> Result<()> {
    let is_name = Memory::new(space.clone()).is_entity_name(id)?;
    let remove = cli.hint_for_space(&format!("remove --about {} --erase", quoted(id)));
    ensure(
        !is_name,
        format!("\"{id}\" is the name of an entity, not a pattern id: use `{remove}`"),
    )
}

/// Lets an erasure reach the other nodes, if no other process is connected to them.
pub fn prepare_to_erase(store: &Store) -> Result<()> {
    if !store.is_attached() {
        store.cluster().connect_when_needed(Config {
            name: host_name(),
            ..Config::default()
        })?;
    }
    Ok(())
}

/// Whether this node had anything to erase.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Found {
    Something,
    Nothing,
}

/// Prints the progress of each node, and fails unless the erasure is complete.
pub fn report_erasure(
    store: &Store,
    space: &Space,
    erased: &Erased,
    found: Found,
    cli: &Cli,
) -> Result<()> {
    let is_address = |node: &ErasedNode| node.id.starts_with('/');
    let row = |node: &ErasedNode| {
        let id_suffix = &node.id[node.id.len().saturating_sub(8)..];
        let name = match (id_suffix, cli.json || is_address(node)) {
            ("", _) => host_name(),
            (_, true) => node.name.clone(),
            (_, false) => format!("{} ({id_suffix})", node.name),
        };
        let state = match (node.is_done, node.is_connected) {
            // The other nodes do not report whether they had anything.
            (true, _) if found == Found::Nothing => "checked",
            (true, _) => "erased",
            (false, true) => "not yet",
            (false, false) if is_address(node) => "never reached",
            (false, false) => "away; when it returns",
        };
        let is_erased = node.is_done && found == Found::Something;
        json!({ "node": name, "peer_id": node.id, "erased": is_erased, "state": state })
    };
    cli.rows("node state", erased.nodes.iter().map(row))?;
    if found == Found::Something {
        say!("backups are not affected and may still contain the data");
        remotes::explain_erasure(space, cli.store()?, cli);
        if space.inspect().is_shared().unwrap_or_default() {
            say!("members who were removed keep what they have received");
        }
    }

    let replaced = default_if_offline(store.cluster().replaced_peers())?;
    if !replaced.is_empty() {
        let names = replaced.iter().map(|node| match node.name.as_str() {
            "" => node.id.as_str(),
            name => name,
        });
        say!(
            "these nodes were replaced, and their former disks may still contain the data: {}",
            names.collect::<BTreeSet<_>>().iter().join(", ")
        );
    }
    if erased.nodes.iter().any(is_address) {
        say!("if a configured peer does not exist, start the server without it");
    }
    for message in &erased.messages {
        say!("{message}");
    }
    let mut others = erased.nodes.iter().skip(1);
    if !store.is_attached() && others.any(|node| !node.is_done) {
        let serve = serve_again(store);
        say!("run `consilience {serve}` now, so that the other nodes erase it too");
    }
    ensure(erased.is_complete(), "")
}
