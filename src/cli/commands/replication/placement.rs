//! `consilience placement`: lists and changes the spaces that this node replicates.
//!
//! A command checks all of its spaces before it changes the first one. Without a running node,
//! `pause` changes the saved settings, and `add` starts a node for a store that withholds spaces,
//! or for a shared memory without its space.

use std::collections::BTreeMap;
use std::time::Duration;

use consilience::{
    Config, Error, ErrorKind, PlacementState, SavedSpaces, SpaceName, SpacePlacement, SpaceStatus,
    Store, list_spaces,
};
use consilience_memory::sharing::{SharedMemory, describe_spaces};
use consilience_memory::support::system::host_name;
use serde_json::json;

use crate::failure::{Code, Failure, Result, ensure, require};
use crate::node::scope::{replicated_names, serve_again};
use crate::options::Cli;
use crate::stores::source::{is_dropped, open};
use crate::ui::output::progress;
use crate::ui::signals::explain_interruption;
use crate::ui::terminal::{Streams, confirm, confirm_if_interactive, say};

#[derive(clap::Subcommand)]
pub enum Action {
    /// Start or resume replicating spaces on this node
    ///
    /// Creates the spaces that are missing, including dropped ones. Their patterns arrive in the
    /// background: `consilience wait` waits for them. If a space already has patterns here, the
    /// command lists what it will share, and asks for confirmation if run in a terminal.
    Add {
        /// The spaces to replicate
        #[arg(required = true, value_name = "SPACE")]
        spaces: Vec<String>,
        /// Do not ask for confirmation before sharing this store's patterns
        #[arg(long)]
        yes: bool,
    },
    /// Stop replicating spaces, and keep their patterns
    ///
    /// A paused space stays readable and writable, but leaves this machine only if you name it to
    /// `sync` or `exchange`. `placement add` resumes it.
    Pause {
        /// The spaces to pause
        #[arg(required = true, value_name = "SPACE")]
        spaces: Vec<String>,
    },
    /// Delete spaces from this node, once another node has them
    ///
    /// Nothing is deleted on other nodes. The spaces are dropped one after another. Each rejects
    /// writes until another node confirms that it has all of the space's data on disk. If none does
    /// in time, the space is kept and the command exits with code 13.
    Drop {
        /// The spaces to drop
        #[arg(required = true, value_name = "SPACE")]
        spaces: Vec<String>,
        /// How long to wait for another node, in seconds per space
        #[arg(long, default_value_t = 60)]
        timeout: u64,
        /// Do not wait for another node. This deletes what may be the last copy. To erase a space
        /// on all nodes, use `erase --all`
        #[arg(long, conflicts_with = "timeout")]
        force: bool,
        /// Do not ask for confirmation
        #[arg(long)]
        yes: bool,
    },
}

pub fn placement(action: Option<Action>, cli: &Cli) -> Result<()> {
    let store = open(cli)?;
    let is_limited = |saved: &SavedSpaces| saved.list().is_some() || !saved.paused.is_empty();
    let is_memory_dropped =
        cli.shared_memory().is_some() && is_dropped(&store, SharedMemory::SPACE);
    if matches!(action, Some(Action::Add { .. }))
        && !store.is_attached()
        && (is_memory_dropped || is_limited(&store.cluster().saved_spaces()?))
    {
        store.cluster().connect_for_command(Config {
            name: host_name(),
            ..Config::default()
        })?;
    }

    // A pause, a forced drop, and undoing that drop need no node.
    let is_offline = store
        .cluster()
        .peer_id()
        .is_err_and(|error| error.kind() == ErrorKind::NotConnected);
    match &action {
        Some(Action::Drop {
            spaces,
            force: true,
            yes,
            ..
        }) => return force_drop(&store, &replicated_names(spaces)?, *yes, cli),
        Some(Action::Add { spaces, .. })
            if is_offline && spaces.iter().all(|space| is_dropped(&store, space)) =>
        {
            for space in spaces {
                store.cluster().add_space(space)?;
            }
            return print_states(spaces, PlacementState::NotReplicated, cli);
        }
        Some(Action::Pause { spaces }) if is_offline => {
            let names = replicated_names(spaces)?;
            for space in &names {
                store.existing_space(space)?;
            }
            for space in &names {
                store.cluster().pause_space(space.as_str())?;
            }
            explain_resuming(cli);
            return print_states(spaces, PlacementState::NotReplicated, cli);
        }
        _ => {}
    }

    let node = Node::new(&store, cli)?;
    match action {
        None => node.list(),
        Some(Action::Add { spaces, yes }) => node.add(&replicated_names(&spaces)?, yes),
        Some(Action::Pause { spaces }) => node.pause(&replicated_names(&spaces)?),
        Some(Action::Drop {
            spaces,
            timeout,
            yes,
            ..
        }) => node.drop_spaces(
            &replicated_names(&spaces)?,
            Duration::from_secs(timeout),
            yes,
        ),
    }
}

fn force_drop(store: &Store, spaces: &[SpaceName], is_confirmed: bool, cli: &Cli) -> Result<()> {
    for space in spaces
        .iter()
        .filter(|space| !is_dropped(store, space.as_str()))
    {
        check_not_shared_memory(space, cli)?;
        store.existing_space(space)?;
    }

    let mut stored = store.status_without_roots()?.spaces;
    stored.retain(|status| spaces.contains(&status.name));
    if !stored.is_empty() {
        say!(
            "this deletes what may be the last copy of: {}. Other nodes keep their copies, and \
             shared folders and remotes keep their files. This node also forgets what was removed \
             or erased, so an engine can store that again",
            describe_spaces(&stored)
        );
        say!(
            "the content stays in this node's files until `{}`. To erase it on all nodes, run `{}` \
             before the drop",
            cli.hint("compact"),
            cli.hint("erase --all --space SPACE")
        );
        ensure(
            is_confirmed || confirm("Delete this?")?,
            "nothing was dropped",
        )?;
    }

    for space in spaces {
        store.cluster().force_drop_space(space.as_str())?;
    }
    print_states(spaces, PlacementState::Dropped, cli)
}

fn explain_resuming(cli: &Cli) {
    let add = cli.hint("placement add SPACE");
    say!("to resume a paused space, run `{add}`");
}

/// Prints the result of a change for which no node has counted the replicas.
fn print_states(spaces: &[impl AsRef<str>], state: PlacementState, cli: &Cli) -> Result<()> {
    let rows = spaces
        .iter()
        .map(|space| json!({ "space": space.as_ref(), "state": state.to_string() }));
    cli.rows("space state", rows)
}

fn check_not_shared_memory(space: &SpaceName, cli: &Cli) -> Result<()> {
    if let Some(name) = cli.shared_memory() {
        let message = format!(
            "the shared memory \"{name}\" cannot be used without its space \"{space}\". To \
                 delete the local copy, run `{}`",
            cli.hint("leave")
        );
        require(*space != SharedMemory::SPACE, Code::Invalid, message)?;
    }
    Ok(())
}

/// The running node, with its placement at the start of the command.
struct Node<'a> {
    store: &'a Store,
    cli: &'a Cli,
    placements: BTreeMap<SpaceName, SpacePlacement>,
}

impl<'a> Node<'a> {
    /// Fails if no node is running.
    fn new(store: &'a Store, cli: &'a Cli) -> Result<Self> {
        let placements = store.cluster().placement();
        let placements = placements.map_err(|error| explain_missing_node(error, store, cli))?;
        let placements = placements
            .into_iter()
            .map(|placement| (placement.space.clone(), placement))
            .collect();
        Ok(Self {
            store,
            cli,
            placements,
        })
    }

    fn list(&self) -> Result<()> {
        if self.placements.is_empty() {
            let command = self.cli.hint("placement add SPACE");
            say!("this node has no spaces yet: `{command}` adds one");
        }
        print_rows(self.placements.values(), self.cli)
    }

    fn add(&self, spaces: &[SpaceName], is_confirmed: bool) -> Result<()> {
        for space in spaces {
            self.check_not_dropping(space)?;
        }

        let mut shared = self.statuses(spaces)?;
        shared.retain(|space| {
            space.events > 0 && self.state(&space.name) != Some(PlacementState::Replicated)
        });
        if !shared.is_empty() {
            say!(
                "adding shares with every node of the cluster that replicates the space: {}",
                describe_spaces(&shared)
            );
            ensure(
                is_confirmed || confirm_if_interactive("Share this?", Streams::StdinAndStderr)?,
                "nothing was added",
            )?;
        }

        self.change_each(spaces, |space| {
            Ok(self.store.cluster().add_space(space.as_str())?)
        })?;
        let wait = self.cli.hint(if self.store.is_attached() {
            "wait"
        } else {
            "sync"
        });
        say!("patterns from other nodes arrive in the background: `{wait}` waits for them");
        Ok(())
    }

    fn pause(&self, spaces: &[SpaceName]) -> Result<()> {
        for space in spaces {
            self.check_not_dropping(space)?;
            if self.state(space) != Some(PlacementState::Replicated) {
                self.store.existing_space(space)?;
            }
        }

        self.change_each(spaces, |space| {
            Ok(self.store.cluster().pause_space(space.as_str())?)
        })?;
        explain_resuming(self.cli);
        Ok(())
    }

    fn drop_spaces(
        &self,
        spaces: &[SpaceName],
        timeout: Duration,
        is_confirmed: bool,
    ) -> Result<()> {
        for space in spaces {
            self.check_may_drop(space)?;
        }

        let stored = self.statuses(spaces)?;
        if !stored.is_empty() {
            self.describe_drop(&stored);
            ensure(
                is_confirmed || confirm("Drop this?")?,
                "nothing was dropped",
            )?;
        }

        let list = self.cli.hint("placement");
        let later = if spaces.len() > 1 {
            ", but does not start the remaining ones"
        } else {
            ""
        };
        explain_interruption(
            format!("the node continues the current drop{later}. `{list}` shows the result"),
            None,
        );

        self.change_each(spaces, |space| {
            let _progress = progress(&format!("dropping {space}"), None);
            let dropped = self.store.cluster().drop_space(space.as_str(), timeout);
            dropped.map_err(|error| self.explain_failed_drop(space, error))
        })
    }

    fn describe_drop(&self, stored: &[SpaceStatus]) {
        say!(
            "dropping deletes from this node, once another node has the data: {}",
            describe_spaces(stored)
        );
        for space in stored {
            let placement = self.placements.get(&space.name);
            if placement.is_some_and(|placement| placement.replicas < 2) {
                say!(
                    "warning: no other reachable node replicates \"{}\". The space rejects writes \
                     until one does, or until the drop times out",
                    space.name
                );
            }
        }
    }

    fn explain_failed_drop(&self, space: &SpaceName, error: Error) -> Failure {
        match error.kind() {
            ErrorKind::Timeout => {
                let hint = "Run `consilience placement add` on another node, or raise --timeout. \
                            To delete the last copy, use --force";
                Failure::new(Code::Unreachable, format!("{error}. {hint}"))
            }
            // This process has taken over the store from the node, and repeated the call.
            ErrorKind::NotConnected => {
                let message = format!(
                    "the node stopped while dropping space \"{space}\": restart it, and run `{}` to \
                     see whether the space was kept",
                    self.cli.hint("placement")
                );
                Failure::new(Code::Unreachable, message)
            }
            _ => error.into(),
        }
    }

    fn check_may_drop(&self, space: &SpaceName) -> Result<()> {
        self.check_not_dropping(space)?;
        if self.state(space) == Some(PlacementState::Dropped) {
            return Ok(());
        }

        check_not_shared_memory(space, self.cli)?;
        self.store.existing_space(space)?;
        let message = format!(
            "cannot drop space \"{space}\": it is not replicated, so no other node can take it \
             over. `{}` would share it with the cluster",
            self.cli.hint("placement add SPACE")
        );
        let is_replicated = self.state(space) != Some(PlacementState::NotReplicated);
        require(is_replicated, Code::Invalid, message)
    }

    fn check_not_dropping(&self, space: &SpaceName) -> Result<()> {
        require(
            self.state(space) != Some(PlacementState::Dropping),
            Code::Io,
            format!("space \"{space}\" is being dropped: try again when the drop has ended"),
        )
    }

    /// Applies `change` to each space until one fails, and prints those that it has changed.
    fn change_each(
        &self,
        spaces: &[SpaceName],
        change: impl Fn(&SpaceName) -> Result<()>,
    ) -> Result<()> {
        for (index, space) in spaces.iter().enumerate() {
            let Err(failure) = change(space) else {
                continue;
            };
            // The report fails too if the node has stopped, and must not hide the first error.
            let _ = self.print_current(&spaces[..index]);
            let skipped = &spaces[index + 1..];
            if !skipped.is_empty() {
                say!("skipped after an error: {}", list_spaces(skipped));
            }
            return Err(failure);
        }
        self.print_current(spaces)
    }

    fn print_current(&self, spaces: &[SpaceName]) -> Result<()> {
        let mut placements = self.store.cluster().placement()?;
        placements.retain(|placement| spaces.contains(&placement.space));
        print_rows(&placements, self.cli)
    }

    fn state(&self, space: &SpaceName) -> Option<PlacementState> {
        Some(self.placements.get(space)?.state)
    }

    /// The status of each of `spaces` that is in the store.
    fn statuses(&self, spaces: &[SpaceName]) -> Result<Vec<SpaceStatus>> {
        let mut statuses = self.store.status_without_roots()?.spaces;
        statuses.retain(|status| spaces.contains(&status.name));
        Ok(statuses)
    }
}

fn explain_missing_node(error: Error, store: &Store, cli: &Cli) -> Failure {
    if error.kind() != ErrorKind::NotConnected {
        return error.into();
    }

    let serve = cli.hint(&serve_again(store));
    let message = if store.is_attached() {
        "the process that has the store open is not connected to a cluster: connect it with \
         `invite` or `join`. `drop --force` needs no cluster"
            .into()
    } else {
        format!(
            "no node is serving the store: run `{serve}`. With --no-spaces, the node replicates \
             only the spaces that you add"
        )
    };
    Failure::new(Code::Unreachable, message)
}

fn print_rows<'a>(
    placements: impl IntoIterator<Item = &'a SpacePlacement>,
    cli: &Cli,
) -> Result<()> {
    let placements = Vec::from_iter(placements);
    let mut columns = String::from("space state replicas unreachable_replicas=unreachable");
    if placements.iter().any(|placement| placement.unknown > 0) {
        columns += " unknown_replicas=unknown";
    }

    let rows = placements.into_iter().map(|placement| {
        json!({
            "space": placement.space,
            "state": placement.state.to_string(),
            "replicas": placement.replicas,
            "unreachable_replicas": placement.unreachable,
            "unknown_replicas": placement.unknown,
        })
    });
    cli.rows(&columns, rows)
}
