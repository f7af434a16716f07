//! The names and sync states of other nodes, as operators see them.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::time::{Duration, SystemTime};

use libp2p::PeerId;

use super::admission::Refusal;
use super::roster::{GONE, SILENCE};
use crate::error::Result;
use crate::net::error::{invalid, own_peer};
use crate::net::proto::cluster::{Cluster, KnownNode};
use crate::net::proto::links::peer::Peer;
use crate::net::proto::sync::session::Session;
use crate::net::proto::sync::spaces::Spaces;
use crate::net::proto::time::Now;
use crate::process::{PeerState, PeerStatus};

/// A shorter prefix or suffix of an id could match a peer by chance.
const PARTIAL_ID_MIN: usize = 4;
/// A link is silent once nothing has arrived for this long, although a request is waiting.
const ANSWER_DELAY_MAX: Duration = Duration::from_millis(800);

/// The status of all known nodes, except for those that have been away for very long.
pub fn list(cluster: &Cluster, spaces: &Spaces, now: Now) -> Vec<PeerStatus> {
    cluster
        .nodes()
        .filter(|node| !is_gone(node, cluster, now))
        .map(|node| describe(&node, cluster, spaces, now))
        .collect()
}

fn describe(node: &KnownNode<'_>, cluster: &Cluster, spaces: &Spaces, now: Now) -> PeerStatus {
    let peer = node.peer;
    let is_allowed = cluster.peers.rules().allows(&node.id, now.instant);
    let is_in_table = cluster.peers.get(&node.id).is_some();

    let mut report = None;
    if !peer.is_linked() && (is_allowed || !is_in_table) {
        report = relayed_state(node, cluster, now);
    }
    let relayed = report.filter(|_| is_allowed).map(|(state, _)| state);
    let through_others = !matches!(relayed, None | Some(PeerState::Unreachable { .. }));

    let address = peer.linked_address().or(node.addresses().first());
    PeerStatus {
        id: node.id.to_string(),
        name: node.name().into(),
        address: address.map(ToString::to_string),
        state: relayed.unwrap_or_else(|| direct_state(&node.id, peer, cluster, spaces, now)),
        traffic: peer.traffic(),
        last_contact: report.map(|(_, seen)| seen).or(peer.last_contact),
        failure: if through_others {
            None
        } else {
            spaces.problem(node).or_else(|| peer.problem())
        },
        pulls: peer.pulls,
        comparing: peer.comparing,
        arrivals: peer.arrivals,
        replica: node.replica().map(|replica| replica.to_string()),
        unconfirmed_events: if through_others {
            0
        } else {
            cluster.own_writes.saturating_sub(peer.confirmed_writes)
        },
        through_others,
        zone: node.info().map_or_default(|info| info.zone.clone()),
    }
}

/// Whether a node has been away for too long to be listed. Its addresses are still kept.
pub fn is_gone(node: &KnownNode<'_>, cluster: &Cluster, now: Now) -> bool {
    if node.peer.is_linked() || cluster.peers.rules().singles_out(&node.id, now.instant) {
        return false;
    }
    match node.peer.last_contact {
        Some(contact) => now.seconds_since(contact) > GONE,
        None => !cluster.is_small() && node.row.is_none(),
    }
}

/// The state of a peer, judged from this node's own connections and pulls.
pub fn direct_state(
    id: &PeerId,
    peer: &Peer,
    cluster: &Cluster,
    spaces: &Spaces,
    now: Now,
) -> PeerState {
    let unreachable = PeerState::Unreachable {
        since: peer.last_contact,
    };
    match cluster.peers.rules().check(id, now.instant) {
        Err(Refusal::Revoked) => return PeerState::Revoked,
        Err(Refusal::NotAdmitted) => return PeerState::NotAdmitted,
        Err(Refusal::Isolated | Refusal::CoolingDown) => return unreachable,
        Ok(()) => {}
    }
    if peer.needs_upgrade {
        return PeerState::NeedsUpgrade;
    }
    if !peer.is_linked() && (peer.failure.is_some() || peer.addresses.is_empty()) {
        return unreachable;
    }
    let Some(session) = spaces.session(id).filter(|_| peer.is_linked()) else {
        return PeerState::Connecting;
    };

    let node = cluster.node(*id);
    let mut is_in_sync = spaces.absent(&node).next().is_none();
    if !is_in_sync && spaces.limit_problem(&node).is_none() {
        return PeerState::Connecting;
    }

    // Recent events get no grace period on a link that cannot be carrying them.
    let is_silent = session.pulling_since().is_some_and(|asked| {
        now.since(peer.last_received().map_or(asked, |last| last.max(asked))) > ANSWER_DELAY_MAX
    });
    let mut missing_events = 0;
    for (_, progress) in session
        .pending()
        .filter(|(space, _)| spaces.replicates(space))
    {
        if !progress.is_known() {
            return PeerState::Connecting;
        }
        is_in_sync &= progress.is_in_sync(now.instant) && !(is_silent && progress.behind() > 0);
        missing_events = progress.behind().saturating_add(missing_events);
    }

    if is_in_sync {
        PeerState::InSync
    } else {
        PeerState::Behind {
            events: missing_events.max(1),
        }
    }
}

/// The state of a node according to its last heartbeat, and the time of that state.
///
/// Returns `None` if this node's own experience with the node is more recent.
pub fn relayed_state(
    node: &KnownNode<'_>,
    cluster: &Cluster,
    now: Now,
) -> Option<(PeerState, SystemTime)> {
    let row = node.row?;
    node.info()?;
    let mut seen = cluster.clock.to_wall(row.seen, now);

    // A failing node may send its last heartbeat to another neighbor slightly after our last
    // contact with it.
    if let Some(contact) = node.peer.last_contact
        && contact + Duration::from_secs(SILENCE) >= seen
    {
        // Only in a large cluster do healthy nodes close connections.
        if cluster.is_small() || node.peer.redial.failures() > 0 {
            return None;
        }
        seen = seen.max(contact);
    }

    if row.is_lost() || now.seconds_since(seen) > cluster.roster.late_after() {
        return Some((PeerState::Unreachable { since: Some(seen) }, seen));
    }
    // Event counts over different sets of spaces cannot be compared.
    if node.group() != Some(cluster.own.spaces) {
        return Some((PeerState::Connecting, seen));
    }

    let missing_here = row.heartbeat.events.saturating_sub(cluster.own_events);
    let state = match row.missing.unwrap_or(0).max(missing_here) {
        // The heartbeat is too old to tell whether the node was behind, or has caught up since.
        0 if row.missing.is_none() && row.heartbeat.events < cluster.own_events => {
            PeerState::Connecting
        }
        0 => PeerState::InSync,
        events => PeerState::Behind { events },
    };
    Some((state, seen))
}

/// Whether a node is connected, directly or through others.
pub fn is_reachable(node: &KnownNode<'_>, cluster: &Cluster, now: Now) -> bool {
    node.peer.is_linked()
        || relayed_state(node, cluster, now)
            .is_some_and(|(state, _)| !matches!(state, PeerState::Unreachable { .. }))
}

/// Whether this node has neighbors, and has pulled each common space from each of them once.
pub fn has_pulled_all(cluster: &Cluster, spaces: &Spaces, now: Now) -> bool {
    let mut has_pulled = false;
    for (id, peer) in cluster.peers.iter() {
        match direct_state(id, peer, cluster, spaces, now) {
            PeerState::InSync | PeerState::Behind { .. } => {
                let mut pending = spaces.session(id).into_iter().flat_map(Session::pending);
                if !pending.all(|(_, progress)| progress.was_pulled()) {
                    return false;
                }
                has_pulled = true;
            }
            PeerState::Connecting if peer.is_linked() || cluster.is_small() => return false,
            _ => {}
        }
    }
    has_pulled
}

/// Whether this node has pulled all that a neighbor offers and this node replicates.
pub fn has_pulled_from(id: &PeerId, cluster: &Cluster, spaces: &Spaces) -> bool {
    let Some(session) = spaces.session(id).filter(|_| cluster.peers.is_linked(id)) else {
        return false;
    };
    !spaces.has_unseen_spaces(id) && session.pending().all(|(_, progress)| progress.was_pulled())
}

/// Records which writes each neighbor has, and logs those that have caught up or fallen behind.
pub fn update(cluster: &mut Cluster, spaces: &Spaces, now: Now) {
    let states: Vec<_> = cluster
        .peers
        .iter()
        .map(|(id, peer)| (*id, direct_state(id, peer, cluster, spaces, now)))
        .collect();

    for (id, state) in states {
        let is_in_sync = match state {
            PeerState::InSync => true,
            PeerState::Behind { .. } => false,
            _ => continue,
        };
        let pending = spaces.session(&id).into_iter().flat_map(Session::pending);
        let missing = pending.map(|(_, progress)| progress.missing_there());
        let missing = missing.fold(0, u64::saturating_add);

        let peer = cluster.peers.get_or_insert(id);
        let confirmed = cluster.own_writes.saturating_sub(missing);
        peer.confirmed_writes = peer.confirmed_writes.max(confirmed);
        if peer.set_in_sync(is_in_sync) {
            tracing::info!(peer = %id, "{state}");
        }
    }
}

/// Maps replica ids, in hexadecimal, to the names of their nodes.
pub fn replica_names(cluster: &Cluster) -> BTreeMap<String, String> {
    let own = (cluster.own.replica, cluster.own_id(), &*cluster.own.name);
    let others = cluster
        .nodes()
        .filter_map(|node| Some((node.replica()?, node.id, node.name())));

    let mut names = BTreeMap::new();
    for (replica, id, name) in [own].into_iter().chain(others) {
        names
            .entry(format!("{:016x}", replica.0))
            .or_insert_with(|| name_or_id(name, &id));
    }
    names
}

pub fn name_or_id(name: &str, id: &PeerId) -> String {
    if name.is_empty() {
        id.to_string()
    } else {
        name.into()
    }
}

/// Finds the id of the one node whose name is `text`, or whose id starts or ends with it.
pub fn find_peer(cluster: &Cluster, text: &str) -> Result<String> {
    let is_match = |id: &str, name: &str| {
        let matches_name = !text.is_empty() && name == text;
        let matches_id = id.starts_with(text) || id.ends_with(text);
        matches_name || (text.len() >= PARTIAL_ID_MIN && matches_id)
    };
    let matches: Vec<(String, &str)> = cluster
        .nodes()
        .map(|node| (node.id.to_string(), node.name()))
        .filter(|(id, name)| is_match(id, name))
        .collect();

    match &matches[..] {
        [] if is_match(&cluster.own_id().to_string(), &cluster.own.name) => Err(own_peer()),
        [] => Err(invalid(format!(
            "no known peer has the name or id \"{text}\": use a full peer id like 12D3KooW…"
        ))),
        [(id, _)] => Ok(id.clone()),
        _ => {
            let mut message = format!("several peers match \"{text}\"; use one of these ids:");
            for (id, name) in &matches {
                // Peers choose their own names, so they are escaped.
                let _ = write!(message, "\n  {id} {name:?}");
            }
            Err(invalid(message))
        }
    }
}
