//! `consilience forget`: removes nodes that no longer exist, and optionally their opinions.

use std::collections::{BTreeMap, BTreeSet};
use std::thread::sleep;
use std::time::Duration;

use consilience::{PeerId, PeerState, PeerStatus, ReplacedPeer, Store};
use itertools::Itertools;

use super::cluster::{find_peer, may_know_peers};
use crate::failure::{Code, Result, ensure, require};
use crate::node::home;
use crate::options::Cli;
use crate::ui::terminal::{Streams, confirm, is_interactive, say};

/// A dial to a machine that is switched off has failed after this many seconds.
const DIAL_SECONDS: u32 = 16;

#[derive(clap::Args)]
pub struct Forget {
    /// Peer names, ids, or id prefixes or suffixes. A peer that still exists will reappear
    #[arg(required_unless_present = "opinions", value_name = "PEER")]
    peers: Vec<String>,
    /// Also remove the confidences of these peers or replica ids on all nodes, except for a
    /// pattern's last one. Without PEER, offers those of all replicas that are no longer peers.
    /// Shows them and asks for confirmation
    #[arg(long)]
    opinions: bool,
    /// Do not ask for confirmation
    #[arg(long, requires = "opinions")]
    yes: bool,
}

/// The nodes that a store knows or has known.
struct Nodes {
    own_replica: String,
    peers: Vec<PeerStatus>,
    replaced: Vec<ReplacedPeer>,
}

/// The data that the command removes.
#[derive(Default)]
struct NodesToForget {
    peers: BTreeSet<String>,
    replicas: BTreeSet<String>,
}

pub fn forget(options: &Forget, cli: &Cli) -> Result<()> {
    let home = home::open(cli)?;
    let store = home.store();
    let may_have_peers = may_know_peers(store);
    let (peers, replaced) = if may_have_peers {
        home.connect_for_membership()?;
        if options.opinions {
            wait_for_dials(store)?;
        }
        (store.cluster().peers()?, store.cluster().replaced_peers()?)
    } else {
        (Vec::new(), Vec::new())
    };
    let nodes = Nodes {
        own_replica: store.status_without_roots()?.replica,
        peers,
        replaced,
    };
    let mut counts = BTreeMap::new();
    if options.opinions {
        counts = store.maintenance().opinion_counts()?;
    }

    // An unknown name must fail the command before it changes anything.
    let mut selection = NodesToForget::default();
    for text in &options.peers {
        if counts.contains_key(text) {
            selection.replicas.insert(text.clone());
        } else {
            nodes.select(text, store, &mut selection)?;
        }
    }

    if options.opinions {
        if options.peers.is_empty() {
            counts.retain(|replica, _| nodes.user_of(replica, &selection).is_none());
        } else {
            counts.retain(|replica, _| selection.replicas.contains(replica));
        }
        for replica in counts.keys() {
            let user = nodes.user_of(replica, &selection);
            let why = format!(
                "the replica {replica} is in use by {}",
                user.iter().join("")
            );
            ensure(user.is_none(), why)?;
        }
        remove_opinions(store, &counts, &nodes, options, cli)?;
    }

    for peer in selection.peers {
        let peer: PeerId = peer.parse()?;
        let was_known = may_have_peers && store.cluster().forget(&peer)?;
        ensure(was_known, format!("no peer {peer}"))?;
    }
    Ok(())
}

impl Nodes {
    /// Selects the nodes that `text` names. A name stands for the replaced nodes that had it, and
    /// not for their successor, which may only be restarting.
    fn select(&self, text: &str, store: &Store, selection: &mut NodesToForget) -> Result<()> {
        let mut is_replaced = false;
        for node in &self.replaced {
            if node.id == text || (node.name == text && !text.is_empty()) {
                is_replaced = true;
                selection.peers.insert(node.id.clone());
                selection.replicas.extend(node.replica.clone());
            }
        }

        if !is_replaced {
            let id = find_peer(store, text)?.to_string();
            let peer = self.peers.iter().find(|peer| peer.id == id);
            selection
                .replicas
                .extend(peer.and_then(|peer| peer.replica.clone()));
            selection.peers.insert(id);
        }
        Ok(())
    }

    /// Names the node that will still write as `replica` after the command.
    fn user_of(&self, replica: &str, selection: &NodesToForget) -> Option<String> {
        if replica == self.own_replica {
            return Some("this node".into());
        }
        let is_user = |peer: &&PeerStatus| {
            let is_gone = is_away(peer) && selection.peers.contains(&peer.id);
            peer.replica.as_deref() == Some(replica) && !is_gone
        };
        self.peers.iter().find(is_user).map(ToString::to_string)
    }

    fn describe(&self, replica: &str) -> String {
        let is_replica = |known: &Option<String>| known.as_deref() == Some(replica);
        if let Some(peer) = self.peers.iter().find(|peer| is_replica(&peer.replica)) {
            format!("{}, {}", peer.name, peer.state)
        } else if let Some(node) = self.replaced.iter().find(|node| is_replica(&node.replica)) {
            format!("{}, replaced", node.name)
        } else {
            "unknown: gone, or syncs only through a remote".into()
        }
    }
}

/// Gives a node that has just started the time to find out which peers are away.
fn wait_for_dials(store: &Store) -> Result<()> {
    let is_dialed = |peer: &PeerStatus| peer.state == PeerState::Connecting && !peer.through_others;
    for _ in 0..DIAL_SECONDS {
        if !store.cluster().peers()?.iter().any(is_dialed) {
            break;
        }
        sleep(Duration::from_secs(1));
    }
    Ok(())
}

fn is_away(peer: &PeerStatus) -> bool {
    matches!(
        peer.state,
        PeerState::Unreachable { .. } | PeerState::Revoked | PeerState::NotAdmitted
    )
}

/// Shows the replicas in `counts`, and removes their opinions once the user has agreed.
fn remove_opinions(
    store: &Store,
    counts: &BTreeMap<String, usize>,
    nodes: &Nodes,
    options: &Forget,
    cli: &Cli,
) -> Result<()> {
    if counts.is_empty() {
        say!("no pattern has a confidence from such a node");
        return Ok(());
    }

    say!("this removes the confidences of these replicas, in all spaces and on all nodes:");
    for (replica, count) in counts {
        say!(
            "  {replica} ({}), patterns: {count}",
            nodes.describe(replica)
        );
    }
    let is_named = !options.peers.is_empty();
    let named = cli.hint("forget --opinions --yes REPLICA...");
    require(
        is_named || is_interactive(Streams::StdinAndStderr),
        Code::Usage,
        format!("nothing was changed. Without a terminal, name the replicas: `{named}`"),
    )?;
    ensure(
        (is_named && options.yes) || confirm("Remove them?")?,
        "nothing was changed",
    )?;

    let replicas = counts.keys().map(String::as_str).collect_vec();
    let changed = store.maintenance().remove_opinions(&replicas)?;
    say!("patterns changed: {changed}. A pattern keeps its last confidence");
    Ok(())
}
