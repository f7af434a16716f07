//! Commands that form a cluster, sync with it and manage its membership.

use std::time::{Duration, SystemTime};

use consilience::{
    Admission, Decision, ErrorKind, Membership, NamedBy, PeerId, PlacementState, Store, list_spaces,
};
use consilience_memory::home::Home;
use consilience_memory::remotes::Location;
use consilience_memory::sharing::summarize_spaces;
use consilience_memory::support::time;
use itertools::Itertools;
use serde_json::json;

use crate::commands::team;
use crate::failure::{Code, Failure, Result, ensure, require};
use crate::node::scope::{
    Filter, Scope, SpaceOptions, keep_limits, report_inherited_limits, serve_again,
};
use crate::node::{home, remotes, ticket};
use crate::options::{Cli, ClusterKey};
use crate::stores::shared;
use crate::stores::source::{OTHER_PROCESS_TIMEOUT, open, report_local_spaces, retry};
use crate::ui::terminal::{Streams, confirm_if_interactive, say};

pub fn invite(
    address: &[String],
    rotate: bool,
    selection: &SpaceOptions,
    key: ClusterKey,
    cli: &Cli,
) -> Result<()> {
    if let Some(name) = cli.shared_memory() {
        refuse_for_shared_memory(selection, &key, cli)?;
        return team::share::invite(name, address, rotate, cli);
    }

    let requested = selection.filter(cli)?;
    let store = open(cli)?;
    let is_running = store.cluster().peer_id().is_ok();
    if is_running {
        refuse_other_spaces(selection, &requested, &store, cli)?;
    }

    // The list must be in force before any peer can use the ticket.
    let mut previous_lists = None;
    if let (Filter::Only(spaces), false) = (&requested, is_running) {
        let named = Some((spaces.clone(), NamedBy::Call));
        previous_lists = Some(store.cluster().change_lists(|lists| lists.named = named)?);
    }
    let filter = &Filter::of_store(&store)?;
    let scope = Scope::of_peers(&store)?;

    let invited =
        home::with_key(&store, key, cli).and_then(|home| Ok((home.invite(address, rotate)?, home)));
    if let (Err(_), Some(previous)) = (&invited, previous_lists) {
        store.cluster().change_lists(|lists| *lists = previous)?;
    }
    let (ticket, home) = invited?;
    remotes::explain_ticket(&ticket, &home.remotes(), None)?;
    cli.line(&json!({ "ticket": ticket.as_str() }), &ticket)?;

    say!("the ticket contains the cluster key: treat it like a password");
    describe_ticket(&store, filter, &scope)?;
    report_inherited_limits(&store, cli);
    let serve = serve_again(&store);
    if rotate {
        say!("all other nodes must rejoin with `join --replace`");
        for name in &scope.memories {
            let rotate = cli.hint_for_memory(name, "invite --rotate");
            say!(
                "a machine that you are locking out still has the key of \"{name}\": run `{rotate}`"
            );
        }
    }

    if address.is_empty() && ticket.remote().is_none() {
        ticket::warn_about_reach(&store, cli.store()?)?;
    }
    if !store.is_attached() && ticket.remote().is_none() {
        say!(
            "run `{}` now, so that other machines can join",
            cli.hint(&serve)
        );
    }
    Ok(())
}

/// Fails if an option was given that only applies to a personal cluster.
pub fn refuse_for_shared_memory(
    selection: &SpaceOptions,
    key: &ClusterKey,
    cli: &Cli,
) -> Result<()> {
    let option = selection.option_id(cli);
    let Some(option) = option.or(key.cluster_key.as_ref().map(|_| "cluster_key")) else {
        return Ok(());
    };
    let why = format!(
        "--{} cannot be used with a shared memory",
        option.replace('_', "-")
    );
    Err(Failure::new(Code::Usage, why))
}

/// Fails if the running node shares more than the user asked to share.
fn refuse_other_spaces(
    selection: &SpaceOptions,
    requested: &Filter,
    store: &Store,
    cli: &Cli,
) -> Result<()> {
    let Filter::Only(spaces) = requested else {
        return Ok(());
    };
    let others = match Filter::of_store(store)? {
        Filter::All => "all".to_owned(),
        Filter::Only(mut others) => {
            others.retain(|other| !spaces.contains(other));
            if others.is_empty() {
                return Ok(());
            }
            list_spaces(&others)
        }
    };

    let problem = match spaces.as_slice() {
        [] => String::new(),
        [space] => format!(", not only the space \"{space}\""),
        spaces => format!(", not only the spaces {}", list_spaces(spaces)),
    };
    let message = format!(
        "a ticket covers the whole store{problem}, and the running node replicates other spaces: \
         {others}. To share less, use a separate store, or restart the node with `{}`. To \
         share everything, omit --{}",
        cli.hint(&(selection.serve_arguments(cli) + keep_limits(store))),
        selection
            .option_id(cli)
            .unwrap_or_default()
            .replace('_', "-"),
    );
    Err(Failure::new(Code::Usage, message))
}

/// Tells the user what the holder of a new ticket can read and change.
fn describe_ticket(store: &Store, filter: &Filter, scope: &Scope) -> Result<()> {
    let spaces = summarize_spaces(&scope.shared);
    match filter {
        Filter::Only(names) if names.is_empty() => {
            say!(
                "the ticket grants access to every space that any node of the cluster replicates, now or \
                 later. This node currently replicates none"
            );
        }
        Filter::Only(names) if spaces.is_empty() => {
            let names = list_spaces(names.iter().filter(|name| !name.is_local()));
            say!(
                "the ticket grants access to the spaces that this node replicates, currently empty: {names}"
            );
        }
        Filter::Only(_) => {
            say!("the ticket grants access to the spaces that this node replicates: {spaces}");
        }
        _ if spaces.is_empty() && !scope.paused.is_empty() => {
            say!("the ticket grants access to the whole store, including future spaces");
        }
        _ if spaces.is_empty() => {
            say!("the ticket grants access to the whole store, which is currently empty");
        }
        Filter::All => {
            say!("the ticket grants access to the whole store, including future spaces: {spaces}");
        }
    }
    if !scope.memories.is_empty() {
        say!(
            "it also gives the new machine your shared memories: {}. It is meant for your own \
             machines: for a colleague, use `consilience share NAME`",
            scope.memories.join(", ")
        );
    }
    scope.report_withheld();

    if matches!(filter, Filter::Only(_)) && !store.cluster().peers()?.is_empty() {
        say!(
            "warning: the ticket also grants access to every space that the other nodes replicate"
        );
    }
    Ok(())
}

pub fn wait(timeout: u64, cli: &Cli) -> Result<()> {
    let folder = cli.store()?;
    let timeout = Duration::from_secs(timeout);

    // Retry, because `serve` may still be starting.
    let limit = OTHER_PROCESS_TIMEOUT.min(timeout);
    let served = retry(limit, ErrorKind::NotFound, || {
        Store::options().attached().open(folder)
    });
    let why = "the store is not being served: run `consilience serve --keep-limits`";
    let served = served.map_err(|failure| match failure.code {
        Code::Negative => Failure::new(Code::Unreachable, why),
        _ => failure,
    })?;
    retry(limit, ErrorKind::NotConnected, || {
        served.cluster().wait(timeout)
    })?;
    warn_about_unreachable_replicas(&served);
    report_local_spaces(&served)
}

/// Names the spaces that a barrier could not sync, because all of their other replicas are down.
fn warn_about_unreachable_replicas(store: &Store) {
    // The barrier has succeeded, even if the node has stopped since.
    let placements = store.cluster().placement().unwrap_or_default();
    let spaces = placements
        .iter()
        .filter(|entry| entry.state == PlacementState::Replicated)
        .filter(|entry| entry.replicas == 1 && entry.unreachable + entry.unknown > 0)
        .map(|entry| &entry.space)
        .join(", ");
    if !spaces.is_empty() {
        say!("warning: not synced, because no other replica is reachable: {spaces}");
    }
}

/// Whether a node of the store may know peers or decisions about them. Starting the node of any
/// other store creates its keys, which a command that changes nothing must avoid.
pub fn may_know_peers(store: &Store) -> bool {
    store.cluster().membership() != Membership::Private || store.cluster().has_run_node()
}

/// Resolves a name or a partial id. A store that is in a cluster must be connected.
pub fn find_peer(store: &Store, text: &str) -> Result<PeerId> {
    if may_know_peers(store) {
        return Ok(store.cluster().find_peer(text)?);
    }
    let why = format!("this store is in no cluster, so it knows no peer \"{text}\"");
    text.parse().map_err(|_| Failure::new(Code::Invalid, why))
}

/// Connects the store to manage its membership, and resolves `peers`. An unknown peer fails the
/// command before it changes anything.
fn connect_and_resolve(home: &Home, peers: Vec<String>) -> Result<Vec<PeerId>> {
    let store = home.store();
    if !may_know_peers(store) {
        for peer in &peers {
            find_peer(store, peer)?;
        }
    }
    home.connect_for_membership()?;
    peers
        .into_iter()
        .map(|peer| find_peer(store, &peer))
        .collect()
}

pub fn admit(peers: Vec<String>, admission: Option<String>, cli: &Cli) -> Result<()> {
    let home = home::open(cli)?;
    let store = home.store();
    if peers.is_empty() && admission.is_none() && !may_know_peers(store) {
        print_decisions(&[], cli)?;
        say!("this store is in no cluster");
        return Ok(());
    }

    for peer in connect_and_resolve(&home, peers)? {
        store.cluster().admit(&peer)?;
    }
    if let Some(admission) = admission {
        let is_listed = admission == "listed";
        store.cluster().set_admission(if is_listed {
            Admission::Listed
        } else {
            Admission::Open
        })?;
    }
    print_membership(store, cli)
}

pub fn revoke(peers: Vec<String>, cli: &Cli) -> Result<()> {
    let home = home::open(cli)?;
    let store = home.store();
    // A node with a damaged log applies each revocation before it fails.
    let peers = connect_and_resolve(&home, peers)?;
    let results: Vec<_> = peers
        .iter()
        .map(|peer| store.cluster().revoke(peer))
        .collect();
    for result in results {
        result?;
    }
    print_membership(store, cli)?;

    if !store.is_attached() {
        let serve = cli.hint(&serve_again(store));
        say!("run `{serve}` now, so that the other nodes refuse them too");
    }
    let why = "anyone with the cluster key can rejoin under a new peer id";
    let rotate = cli.hint("invite --rotate");
    say!("{why}: to lock a machine out, rotate the key with `{rotate}`");
    Ok(())
}

pub fn leave(is_confirmed: bool, cli: &Cli) -> Result<()> {
    if let Some(name) = cli.shared_memory() {
        return team::leave::leave(name, is_confirmed, cli);
    }

    let store = open(cli)?;
    let attached = shared::attached_names(&store, cli.store()?);
    if !attached.is_empty() && !is_confirmed {
        let question = "Disconnect this machine from your other ones? To leave a shared memory \
                        instead, use --memory NAME.";
        let is_confirmed = confirm_if_interactive(question, Streams::StdinAndStderr)?;
        ensure(is_confirmed, "nothing was changed")?;
    }

    let left = home::of(&store, cli)?.leave()?;
    explain_former_remotes(&left.former_remotes);
    if left.was_limited {
        say!("the store is no longer limited to the spaces that `join` had saved");
    }
    let hint = "The other nodes still list it: run `consilience forget` on them";
    say!("left the cluster and kept the local patterns. {hint}");
    for name in attached {
        let leave = cli.hint_for_memory(&name, "leave");
        say!("the shared memory \"{name}\" is still attached. To leave it too, run `{leave}`");
    }
    Ok(())
}

pub fn explain_former_remotes(locations: &[Location]) {
    for location in locations {
        say!("this machine no longer syncs with {location}, which stays with the old cluster");
    }
}

pub fn separate(since: Option<SystemTime>, starts: bool, cli: &Cli) -> Result<()> {
    let is_past = since.is_none_or(|since| since <= SystemTime::now());
    require(is_past, Code::Usage, "--since is in the future")?;
    let store = open(cli)?;
    if starts {
        let starts = store.maintenance().incarnations()?;
        let starts = starts.into_iter().filter_map(time::text);
        return cli.rows("started", starts.map(|start| json!({ "started": start })));
    }
    let peer = match since {
        Some(since) => store.maintenance().separate_since(since)?,
        None => store.maintenance().separate()?,
    };
    // Scripts expect an empty string, not null, if the store has no peer id yet.
    let peer = peer.map_or_default(String::from);
    cli.block("peer_id=new_peer_id", &json!({ "peer_id": peer }))?;
    if peer.is_empty() {
        say!("this store is now a node of its own. It gets a peer id when it first connects");
    }
    say!("once it syncs, its writes and erasures reach the cluster and remotes of the original");
    // Leaving a shared memory would detach it from the original too.
    if cli.shared_memory().is_none() {
        say!("to cut off a copy for good, run `{}`", cli.hint("leave"));
    }
    Ok(())
}

fn print_decisions(decisions: &[(PeerId, Decision)], cli: &Cli) -> Result<()> {
    let row = |(id, decision): &(PeerId, Decision)| json!({ "peer_id": id, "decision": decision });
    cli.rows("peer_id=peer decision", decisions.iter().map(row))?;
    if decisions.is_empty() {
        say!("no peers have been explicitly admitted or revoked");
    }
    Ok(())
}

fn print_membership(store: &Store, cli: &Cli) -> Result<()> {
    print_decisions(&store.cluster().decisions()?, cli)?;
    let who = match store.cluster().admission()? {
        Admission::Open => "all peers with the cluster key, except revoked ones",
        Admission::Listed => "only admitted peers",
    };
    say!("allowed to connect: {who}");
    Ok(())
}

pub fn isolate(peers: &[String], cli: &Cli) -> Result<()> {
    let peers: Vec<&str> = peers.iter().map(String::as_str).collect();
    Ok(open(cli)?.isolate(&peers)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn serve_hint_includes_the_store_unless_it_is_the_default() {
        let mut cli = Cli {
            store: Some("my store".into()),
            space: None,
            json: false,
            is_default_store: false,
            memory: None,
            personal_store: None,
        };
        assert_eq!(
            cli.hint("--space team serve"),
            "consilience --store 'my store' --space team serve"
        );

        cli.is_default_store = true;
        assert_eq!(cli.hint("serve"), "consilience serve");
    }
}
