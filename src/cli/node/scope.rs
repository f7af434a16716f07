//! Which spaces other nodes receive from a store, described for the user before they are shared.

use std::path::PathBuf;

use consilience::{
    Channel, Claim, ErrorKind, SpaceName, SpacePolicy, SpaceStatus, Store, Withheld,
};
use consilience_memory::sharing::{SharedMemories, describe_upload, summarize_spaces};
use consilience_memory::support::store::describe_erasures;
use consilience_memory::support::text::quoted;

use crate::failure::{Code, Result, ensure, require};
use crate::options::Cli;
use crate::stores::shared::attached_names;
use crate::ui::terminal::{Streams, confirm_if_interactive, is_interactive, say};

// The options that limit a node to some spaces, as alternatives to `--space`. This is not a doc
// comment, because clap would turn it into help text.
#[derive(clap::Args)]
pub struct SpaceOptions {
    /// Replicate only this space and those from `placement add`. Can be repeated [default: the
    /// spaces that `join` has saved, or else all]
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
    /// The spaces that `join` has saved, or else every space, including those created later.
    All,
    /// Only these spaces.
    Only(Vec<SpaceName>),
}

impl Filter {
    /// Asks the other process that has the store open.
    ///
    /// Returns `None` if there is no such process, or if it does not run a node.
    pub fn of_running_node(store: &Store) -> Result<Option<Self>> {
        if !store.is_attached() {
            return Ok(None);
        }
        match store.cluster().space_filter() {
            Ok(Some(spaces)) if !is_saved_choice(&spaces, store)? => Ok(Some(Self::Only(spaces))),
            Ok(_) => Ok(Some(Self::All)),
            Err(error) if error.kind() == ErrorKind::NotConnected => Ok(None),
            Err(error) => Err(error.into()),
        }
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

    /// Whether `other` includes every space that this filter does.
    pub fn is_within(&self, other: &Self) -> bool {
        match self {
            Self::All => matches!(other, Self::All),
            Self::Only(spaces) => spaces.iter().all(|space| other.includes(space)),
        }
    }

    /// Whether peers may receive this space, unless it is local.
    pub fn includes(&self, space: &SpaceName) -> bool {
        match self {
            Self::All => true,
            Self::Only(spaces) => spaces.contains(space),
        }
    }
}

/// Whether the spaces of the running node are just those that the store has saved.
fn is_saved_choice(running: &[SpaceName], store: &Store) -> Result<bool> {
    let saved = store.cluster().saved_spaces()?;
    let (Some(chosen), None) = (&saved.chosen, &saved.limits.spaces) else {
        return Ok(false);
    };
    let policy = store.cluster().space_policy()?.ignoring_node();
    let is_sent = |space| policy.withholds(space, Channel::Peers).is_none();
    let mut expected = chosen.iter().filter(|space| is_sent(space));
    Ok(expected.all(|space| running.contains(space)) && running.iter().all(is_sent))
}

/// Returns what must follow `serve` in our advice, because a plain `serve` lifts the saved limits.
pub fn keep_limits(store: &Store) -> &'static str {
    // A server also runs the nodes of the shared memories, which have limits of their own.
    let has_shared = |directory: PathBuf| !matches!(SharedMemories::new(store, &directory).list(), Ok(list) if list.is_empty());
    match store.cluster().saved_spaces() {
        Ok(saved) if saved.limits.is_empty() && !store.directory().is_some_and(has_shared) => "",
        _ => " --keep-limits",
    }
}

/// Returns the arguments that start a server with the saved limits.
pub fn serve_again(store: &Store) -> String {
    format!("serve{}", keep_limits(store))
}

/// Names the limits that the node has inherited from a server that is no longer running.
pub fn report_inherited_limits(store: &Store, cli: &Cli) {
    if matches!(cli.store(), Ok(directory) if Claim::of_store(directory).is_held_by_other()) {
        return;
    }
    match store.cluster().saved_spaces() {
        Ok(saved) if saved.limits.is_empty() => {}
        Ok(saved) => {
            let mut limits = saved.limits;
            if let Some(spaces) = &mut limits.spaces {
                spaces.retain(|space| !saved.added.contains(space));
                spaces.extend(saved.added);
            }
            say!(
                "the limits of the last server still apply: {limits}. A server without \
                 --keep-limits lifts them"
            );
        }
        Err(error) => say!("cannot read this node's limits, so it shares nothing: {error}"),
    }
}

/// Returns the value of [`Config::spaces`](consilience::Config::spaces) for a command that syncs as
/// a side effect. There, `--space` can narrow the saved choice, but never widen it.
pub fn narrowed_spaces(store: &Store, cli: &Cli) -> Result<Option<Vec<String>>> {
    let mut filter = Filter::from_option(cli.space.as_deref())?;
    if let Filter::Only(spaces) = &mut filter {
        let policy = store.cluster().space_policy()?.ignoring_node();
        spaces.retain(|space| policy.withholds(space, Channel::Peers).is_none());
    }
    Ok(filter.to_config())
}

/// The spaces of a store that have data, split by the answers of a [`SpacePolicy`].
///
/// Local spaces and spaces that were never written to are in none of the lists.
pub struct Scope {
    /// The spaces that peers receive.
    pub shared: Vec<SpaceStatus>,
    /// The spaces that stay on this node only while the running program limits it.
    pub withheld: Vec<SpaceStatus>,
    /// The spaces that stay on this node because `join` or the last server has left them out.
    pub not_chosen: Vec<SpaceStatus>,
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
        Self::new(store, &store.cluster().space_policy()?, Channel::Peers)
    }

    pub fn new(store: &Store, policy: &SpacePolicy, channel: Channel) -> Result<Self> {
        let status = store.status_without_roots()?;
        let memories = status.folder.map(|folder| attached_names(store, &folder));
        let mut scope = Self {
            shared: Vec::new(),
            withheld: Vec::new(),
            not_chosen: Vec::new(),
            paused: Vec::new(),
            memories: memories.unwrap_or_default(),
            erasures: describe_erasures(store)?,
        };
        for space in status.spaces.into_iter().filter(|space| space.events > 0) {
            match policy.withholds(&space.name, channel) {
                None => scope.shared.push(space),
                Some(Withheld::Local | Withheld::Dropped) => {}
                Some(Withheld::Paused) => scope.paused.push(space),
                Some(Withheld::NotNamed) => scope.withheld.push(space),
                Some(_) => scope.not_chosen.push(space),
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

    /// Lists what a store is about to upload to a cluster, and fails if the user declines.
    pub fn confirm_upload(&self, is_confirmed: bool) -> Result<()> {
        self.warn_about_withheld();
        let Some(upload) = self.describe_upload() else {
            return Ok(());
        };
        say!("{upload}");
        if is_interactive(Streams::StdinAndStderr) {
            say!("to share only some facts with other people, use a ticket from `share` instead");
        }

        ensure(
            is_confirmed || confirm_if_interactive("Upload this?", Streams::StdinAndStderr)?,
            "nothing was uploaded",
        )
    }

    /// Lists the spaces that are not shared, and warns that the filter is not permanent.
    pub fn warn_about_withheld(&self) {
        if !self.paused.is_empty() {
            say!(
                "paused, and therefore not shared: {}",
                summarize_spaces(&self.paused)
            );
        }
        if !self.not_chosen.is_empty() {
            say!(
                "not shared until you run `placement add`: {}",
                summarize_spaces(&self.not_chosen)
            );
        }
        if !self.withheld.is_empty() {
            say!(
                "warning: not shared for now: {}. The running program has not saved its limits, \
                 so an assistant, or any command that syncs after it, shares these spaces",
                summarize_spaces(&self.withheld)
            );
        }
    }
}
