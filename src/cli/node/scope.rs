//! Which spaces other nodes receive from a store, described for the user before they are shared.

use std::path::PathBuf;

use consilience::{Claim, SpaceName, SpacePolicy, SpaceStatus, Store, Ticket, Withheld};
use consilience_memory::Kind;
use consilience_memory::sharing::{SharedMemories, describe_upload, summarize_spaces};
use consilience_memory::support::store::describe_erasures;
use consilience_memory::support::text::quoted;
use itertools::Itertools;

use crate::failure::{Code, Result, ensure, require};
use crate::options::Cli;
use crate::stores::shared::attached_names;
use crate::ui::terminal::{Streams, confirm, is_interactive, say};

// The options that limit a node to some spaces, as alternatives to `--space`. This is not a doc
// comment, because clap would turn it into help text.
#[derive(clap::Args)]
pub struct SpaceOptions {
    /// Replicate only this space and those from `placement add`. Can be repeated [default: the
    /// spaces that the store has saved, or else all]
    #[arg(long, value_name = "SPACE")]
    replicate: Vec<String>,
    /// Replicate only the spaces from `placement add`
    #[arg(long, conflicts_with = "replicate")]
    no_spaces: bool,
}

impl SpaceOptions {
    /// The filter that these options or `--space` ask for. Fails if both are given.
    pub fn filter(&self, cli: &Cli) -> Result<Filter> {
        if self.replicate.is_empty() && !self.no_spaces {
            return Filter::from_option(cli.space.as_deref());
        }

        // clap would report this conflict only if `--space` follows the command.
        let why = "--space cannot be used with --replicate or --no-spaces";
        require(cli.space.is_none(), Code::Usage, why)?;
        Ok(Filter::Only(replicated_names(&self.replicate)?))
    }

    /// The clap id of the option that limits the spaces, if one was given.
    pub fn option_id(&self, cli: &Cli) -> Option<&'static str> {
        if self.no_spaces {
            Some("no_spaces")
        } else if self.replicate.is_empty() {
            cli.space.as_ref().map(|_| "space")
        } else {
            Some("replicate")
        }
    }

    /// The arguments that start a node with the same spaces, quoted for a shell.
    pub fn serve_arguments(&self, cli: &Cli) -> String {
        if let Some(space) = &cli.space {
            return format!("--space {} serve", quoted(space));
        }

        let mut arguments = String::from("serve");
        if self.no_spaces {
            arguments.push_str(" --no-spaces");
        }
        for space in &self.replicate {
            arguments.extend([" --replicate ", &quoted(space)]);
        }
        arguments
    }
}

/// Parses the names of spaces that can be replicated, and removes duplicates.
pub fn replicated_names(names: &[String]) -> Result<Vec<SpaceName>> {
    let mut spaces = Vec::new();
    for name in names {
        let space = SpaceName::new(name).map_err(consilience::Error::from)?;
        let why =
            format!("space \"{space}\" is never replicated, because its name starts with a dot");
        require(!space.is_local(), Code::Invalid, why)?;
        if !spaces.contains(&space) {
            spaces.push(space);
        }
    }
    Ok(spaces)
}

/// The spaces that a node is configured to replicate. The saved placement takes precedence.
pub enum Filter {
    /// Every space, including those created later. As an option, it lifts no saved limit.
    All,
    /// Only these spaces.
    Only(Vec<SpaceName>),
}

impl Filter {
    /// The spaces that the store has saved, with its additions and pauses.
    pub fn of_store(store: &Store) -> Result<Self> {
        let saved = store.cluster().saved_spaces()?;
        let Some(list) = saved.list() else {
            return Ok(Self::All);
        };
        let listed = list.iter().chain(&saved.added).sorted().dedup();
        let replicated = listed.filter(|space| !saved.paused.contains(*space));
        Ok(Self::Only(replicated.cloned().collect()))
    }

    /// The filter that `--space` asks for.
    pub fn from_option(space: Option<&str>) -> Result<Self> {
        let Some(space) = space else {
            return Ok(Self::All);
        };
        let space = SpaceName::new(space).map_err(consilience::Error::from)?;
        Ok(Self::Only(vec![space]))
    }

    /// The value for [`Config::spaces`](consilience::Config::spaces).
    pub fn to_config(&self) -> Option<Vec<String>> {
        match self {
            Self::All => None,
            Self::Only(spaces) => Some(spaces.iter().map(ToString::to_string).collect()),
        }
    }
}

/// Returns the space of `--space`, if that is a valid name.
pub fn named_space(cli: &Cli) -> Option<SpaceName> {
    SpaceName::new(cli.space.as_deref()?).ok()
}

/// Returns what must follow `serve` in our advice, because a plain `serve` lifts the saved
/// addresses and turns mDNS on.
pub fn keep_limits(store: &Store) -> &'static str {
    // A server also runs the nodes of the shared memories, which have limits of their own.
    let has_shared = |directory: PathBuf| !matches!(SharedMemories::new(store, &directory).list(), Ok(list) if list.is_empty());
    match store.cluster().saved_spaces() {
        Ok(saved)
            if saved.limits.listen.is_empty()
                && !saved.limits.no_mdns
                && !store.directory().is_some_and(has_shared) =>
        {
            ""
        }
        _ => " --keep-limits",
    }
}

/// Returns the arguments that start a server with the saved limits.
pub fn serve_again(store: &Store) -> String {
    format!("serve{}", keep_limits(store))
}

/// Names the saved limits, unless a running server does.
pub fn report_inherited_limits(store: &Store, cli: &Cli) {
    if !matches!(cli.store(), Ok(directory) if Claim::of_store(directory).is_held_by_other())
        && let Err(failure) = report_limits(store)
    {
        say!(
            "cannot read this node's limits, so it shares nothing: {}",
            failure.message
        );
    }
}

/// Names the saved limits, and how to lift them.
pub fn report_limits(store: &Store) -> Result<()> {
    let mut limits = store.cluster().saved_spaces()?.limits;
    let mut remedies = Vec::new();
    if let Filter::Only(spaces) = Filter::of_store(store)? {
        limits.spaces = Some(spaces);
        remedies.push("`serve --lift-limits` replicates all spaces");
    }
    if !limits.listen.is_empty() || limits.no_mdns {
        remedies.push("a server without --keep-limits sets its own addresses and mDNS");
    }

    if !limits.is_empty() {
        say!("this node's limits are: {limits} ({})", remedies.join("; "));
    }
    report_withheld_memories(store);
    Ok(())
}

/// Names the shared memories of a limited store, which its personal channels do not carry.
fn report_withheld_memories(store: &Store) {
    let is_limited = matches!(store.cluster().saved_spaces(), Ok(saved) if saved.list().is_some());
    let directory = store.directory().filter(|_| is_limited);
    let names = directory.map_or_default(|directory| attached_names(store, &directory));
    if !names.is_empty() {
        say!(
            "this store is limited to certain spaces, so these shared memories sync only through \
             their own peers and remotes: {}",
            names.join(", ")
        );
    }
}

/// The spaces of a store that have data, split by the answers of a [`SpacePolicy`].
///
/// Local spaces and spaces that were never written to are in none of the lists.
pub struct Scope {
    store: Store,
    /// The spaces that peers receive.
    pub shared: Vec<SpaceStatus>,
    /// The spaces that stay on this node because they are not on its list.
    pub excluded: Vec<SpaceStatus>,
    /// The spaces that stay on this node until they are added again.
    pub paused: Vec<SpaceStatus>,
    /// The names of the shared memories, whose keys peers receive.
    pub memories: Vec<String>,
    /// Describes the store's erasure requests, which peers carry out too.
    erasures: Option<&'static str>,
}

impl Scope {
    /// Returns the scope of the network, as the store is now.
    pub fn of_peers(store: &Store) -> Result<Self> {
        Self::new(store, &store.cluster().space_policy()?)
    }

    pub fn new(store: &Store, policy: &SpacePolicy) -> Result<Self> {
        let status = store.status_without_roots()?;
        let memories = status
            .folder
            .filter(|_| policy.sends_settings())
            .map(|folder| attached_names(store, &folder));
        let mut scope = Self {
            shared: Vec::new(),
            store: store.clone(),
            excluded: Vec::new(),
            paused: Vec::new(),
            memories: memories.unwrap_or_default(),
            erasures: describe_erasures(store)?,
        };
        for space in status.spaces.into_iter().filter(|space| space.events > 0) {
            match policy.withholds(&space.name) {
                None => scope.shared.push(space),
                Some(Withheld::Local | Withheld::Dropped) => {}
                Some(Withheld::Paused) => scope.paused.push(space),
                Some(_) => scope.excluded.push(space),
            }
        }
        Ok(scope)
    }

    /// Describes what the other nodes of a cluster receive. Returns `None` if that is nothing.
    pub fn describe_upload(&self) -> Option<String> {
        let content = self.describe_content()?;
        Some(format!(
            "joining uploads to every node of the cluster: {content}"
        ))
    }

    /// Lists the shared spaces, keys and erasures. Returns `None` if there are none.
    pub fn describe_content(&self) -> Option<String> {
        describe_upload(&self.shared, &self.memories, self.erasures)
    }

    /// Lists what a store is about to upload to the cluster of `ticket`, and fails if the user
    /// declines, or cannot be asked although [that is needed](Scope::needs_consent).
    pub fn confirm_upload(&self, ticket: &Ticket, is_confirmed: bool) -> Result<()> {
        self.report_withheld();
        let Some(upload) = self.describe_upload() else {
            return Ok(());
        };
        say!("{upload}");
        if is_confirmed {
            return Ok(());
        }

        if is_interactive(Streams::StdinAndStderr) {
            say!("to share only some facts with other people, use a ticket from `share` instead");
            return ensure(confirm("Upload this?")?, "nothing was uploaded");
        }
        let why = "nothing was uploaded, because facts and keys go to another cluster only after a \
                   yes. If its machines are your own, use --yes. If they are a colleague's, ask for a \
                   ticket from `share`";
        require(!self.needs_consent(ticket)?, Code::Usage, why)
    }

    /// Whether facts, even deleted ones, or the keys of shared memories would go to another cluster.
    pub fn needs_consent(&self, ticket: &Ticket) -> Result<bool> {
        if self.store.cluster().has_key_family_of(ticket)? {
            return Ok(false);
        }
        if !self.memories.is_empty() {
            return Ok(true);
        }

        for status in &self.shared {
            let space = self.store.existing_space(&status.name)?;
            let mut ids = space.readable().inspect().ids()?;
            ids.extend(
                space
                    .readable()
                    .trash()
                    .list()?
                    .into_iter()
                    .map(|deleted| deleted.pattern.id),
            );
            if ids.iter().any(|id| Kind::of_id(id.as_str()).is_some()) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Lists the spaces and the shared memories that are not sent.
    pub fn report_withheld(&self) {
        if !self.paused.is_empty() {
            say!(
                "paused, and therefore not shared: {}",
                summarize_spaces(&self.paused)
            );
        }
        if !self.excluded.is_empty() {
            say!(
                "not shared until you run `placement add`: {}",
                summarize_spaces(&self.excluded)
            );
        }
        report_withheld_memories(&self.store);
    }
}
