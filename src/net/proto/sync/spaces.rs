//! Which spaces this node replicates, and the pulls that keep them in sync with its neighbors.
//!
//! Neighbors list their spaces in a [`Hello`]. This node creates those that it is missing, unless
//! its [`Selection`] excludes them or they have no events yet. It pulls every space that both have
//! according to the [`Schedule`].

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::time::{Duration, Instant};

use libp2p::PeerId;

use super::progress::{Comparison, Progress};
use super::schedule::{Ended, Schedule};
use crate::model::SpaceName;
use crate::net::proto::cluster::{Cluster, KnownNode};
use crate::net::proto::context::Context;
use crate::net::proto::input::{Pulled, StoredSpaces};
use crate::net::proto::output::{Action, Job};
use crate::net::proto::placement::selection::Selection;
use crate::net::proto::saved::SavedSpaces;
use crate::net::proto::wire::{
    CONTACTS_MAX, Contact, Hello, SET_KEYS_MAX, SPACES_MAX, SpaceKey, SpaceSet, space_key,
};
use crate::replica::Outcome;
use crate::tombstone;

/// A neighbor announces its gossip topics within this time.
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(4);
/// This space spreads even without events, because programs choose their space by whether it
/// exists.
const DEFAULT_SPACE: &str = "default";

pub struct Spaces {
    /// The spaces that the application wants to replicate.
    selection: Selection,
    announced: SpaceSet,
    /// All spaces in the store.
    stored: Vec<SpaceName>,
    /// The application spaces without events, and their tombstone spaces. A mistyped name must not
    /// spread through the cluster.
    unused: BTreeSet<SpaceName>,
    /// The stored spaces that are offered to peers, including the member list.
    offered: BTreeSet<SpaceName>,
    /// The keys of the offered spaces, apart from the member list.
    keys: BTreeMap<SpaceName, SpaceKey>,
    /// The spaces that are being dropped, and their tombstone spaces. Peers can pull them, but this
    /// node receives none of their events.
    draining: BTreeSet<SpaceName>,
    is_creating: bool,
    /// The description that neighbors last received.
    hello: Hello,
    schedule: Schedule,
    /// The sync progress of each connected peer, for each space that both nodes offer.
    progress: BTreeMap<PeerId, BTreeMap<SpaceName, Progress>>,
}

impl Spaces {
    /// Nothing is offered until [`Self::refresh`] is called.
    pub fn new(selection: Selection, stored: StoredSpaces) -> Self {
        let mut spaces = Self {
            announced: selection.to_set(),
            selection,
            stored: Vec::new(),
            unused: BTreeSet::new(),
            offered: BTreeSet::new(),
            keys: BTreeMap::new(),
            draining: BTreeSet::new(),
            is_creating: false,
            hello: Hello::default(),
            schedule: Schedule::default(),
            progress: BTreeMap::new(),
        };
        spaces.set_stored(stored);
        spaces
    }

    pub fn selection(&self) -> &Selection {
        &self.selection
    }

    /// Call [`Self::refresh`] afterwards.
    pub fn set_overrides(&mut self, overrides: SavedSpaces) {
        self.selection.set_overrides(overrides);
    }

    /// The selected spaces, in the form that is announced to other nodes.
    pub fn announced(&self) -> &SpaceSet {
        &self.announced
    }

    pub fn offered(&self) -> &BTreeSet<SpaceName> {
        &self.offered
    }

    /// The keys of the offered spaces, apart from the member list.
    pub fn offered_keys(&self) -> impl Iterator<Item = SpaceKey> {
        self.keys.values().copied()
    }

    pub fn key(&self, space: &SpaceName) -> SpaceKey {
        let cached = self.keys.get(space).copied();
        cached.unwrap_or_else(|| space_key(space))
    }

    pub fn stored(&self) -> &[SpaceName] {
        &self.stored
    }

    pub fn is_stored(&self, space: &SpaceName) -> bool {
        self.stored.contains(space)
    }

    /// Call [`Self::refresh`] afterwards.
    pub fn set_stored(&mut self, stored: StoredSpaces) {
        self.stored = stored.existing;
        let unused = stored
            .unused
            .into_iter()
            .filter(|space| !space.is_local() && *space != DEFAULT_SPACE);
        self.unused = unused
            .flat_map(|space| [tombstone::space_of(&space), space])
            .collect();
        self.selection.set_dropped(stored.dropped);
    }

    /// Sets the application spaces that are being dropped. Returns whether that has changed, in
    /// which case [`Self::refresh`] must be called.
    pub fn set_draining<'a>(&mut self, spaces: impl Iterator<Item = &'a SpaceName>) -> bool {
        let draining = spaces.flat_map(|space| [space.clone(), tombstone::space_of(space)]);
        let previous = mem::replace(&mut self.draining, draining.collect());
        previous != self.draining
    }

    /// Whether `space` is a selected application space, or holds the tombstones of one.
    pub fn replicates(&self, space: &SpaceName) -> bool {
        self.selection.contains(space)
    }

    /// The spaces that this node and a neighbor should both have eventually.
    pub fn shared_with(&self, node: &KnownNode<'_>) -> BTreeSet<SpaceName> {
        let Some(hello) = node.peer.hello() else {
            return BTreeSet::new();
        };

        // The neighbor may not have created a space yet. An announcement is stale if the neighbor
        // has since gone back to a version that makes none. A full list may have been truncated.
        let announcement = node.announcement.filter(|entry| {
            node.peer.accepts_placement() && entry.spaces.listed().len() < SET_KEYS_MAX
        });
        let is_wanted =
            |key| hello.all_spaces || announcement.is_some_and(|entry| entry.spaces.contains(key));
        let ours = self
            .keys
            .iter()
            .filter(|(space, key)| is_wanted(**key) && !self.unused.contains(*space));

        let theirs = hello.spaces.iter().filter(|space| {
            self.replicates(space)
                && (self.offered.contains(*space) || !hello.unused.contains(*space))
        });
        theirs
            .chain(ours.map(|(space, _)| space))
            .cloned()
            .collect()
    }

    /// The neighbors that offer a space which this node offers too.
    pub fn neighbors_with(&self, space: &SpaceName) -> Vec<PeerId> {
        self.progress
            .iter()
            .filter(|(_, spaces)| spaces.contains_key(space))
            .map(|(peer, _)| *peer)
            .collect()
    }

    pub fn progress(&self, peer: &PeerId, space: &SpaceName) -> Option<&Progress> {
        self.progress.get(peer)?.get(space)
    }

    /// Recomputes the offered spaces, after the store, the selection or the key has changed.
    pub fn refresh(&mut self, member_list: &SpaceName, cluster: &Cluster, cx: &mut Context) {
        let mut spaces = self.stored.clone();
        spaces.retain(|space| self.replicates(space));

        // If there are too many, application spaces take precedence over tombstones.
        spaces.sort_by_key(SpaceName::is_of_removed);
        if spaces.len() > SPACES_MAX {
            let count = spaces.len();
            tracing::warn!("only {SPACES_MAX} of {count} spaces are replicated");
            spaces.truncate(SPACES_MAX);
        }
        self.announced = self.selection.to_set();
        self.keys = spaces
            .iter()
            .map(|space| (space.clone(), self.key(space)))
            .collect();

        if spaces.len() == SPACES_MAX {
            tracing::warn!(
                "too many spaces to replicate the member list: admissions and revocations apply \
                 only to this node"
            );
        } else if self.is_stored(member_list) {
            spaces.push(member_list.clone());
        }

        self.offered = spaces.into_iter().collect();
        cx.network(Action::Subscribe(&self.offered - &self.draining));
        self.create_missing(cluster, cx);
        self.update_hello(cluster, cx);
        for (peer, _) in cluster.peers.iter() {
            self.reschedule(*peer, cluster, cx);
        }
        self.start_pulls(cluster, cx);
    }

    /// Sends this node's description to all neighbors, if it has changed.
    pub fn update_hello(&mut self, cluster: &Cluster, cx: &mut Context) {
        let neighbors = cluster
            .peers
            .iter()
            .filter(|(_, peer)| peer.is_linked())
            .map(|(id, peer)| Contact {
                id: *id,
                addresses: peer.addresses.clone(),
            });
        let hello = Hello {
            name: cluster.own.name.clone(),
            spaces: self.offered.iter().cloned().collect(),
            all_spaces: self.selection.is_everything(),
            peers: neighbors.take(CONTACTS_MAX).collect(),
            unused: &self.unused & &self.offered,
        };

        if hello != self.hello {
            self.hello = hello.clone();
            cx.network(Action::SetHello(hello));
        }
    }

    /// Creates the spaces that peers offer and this node is missing, one batch at a time.
    pub fn create_missing(&mut self, cluster: &Cluster, cx: &mut Context) {
        if self.is_creating {
            return;
        }

        let missing: BTreeSet<_> = cluster
            .peers
            .iter()
            .filter_map(|(_, peer)| peer.hello())
            .flat_map(|hello| {
                hello
                    .spaces
                    .iter()
                    .filter(|space| !hello.unused.contains(*space))
            })
            .filter(|space| !self.offered.contains(*space) && self.replicates(space))
            .collect();
        let free_slots = SPACES_MAX.saturating_sub(self.keys.len());
        let batch: Vec<_> = missing.into_iter().take(free_slots).cloned().collect();

        if !batch.is_empty() {
            self.is_creating = true;
            cx.store(Job::CreateSpaces(batch));
        }
    }

    /// After a failure, the next attempt waits for a periodic [`Self::create_missing`].
    pub fn on_created(&mut self, all_created: bool, cluster: &Cluster, cx: &mut Context) {
        self.is_creating = false;
        if all_created {
            self.create_missing(cluster, cx);
        }
    }

    /// Schedules pulls of exactly those spaces that both this node and `peer` offer.
    pub fn reschedule(&mut self, peer: PeerId, cluster: &Cluster, cx: &Context) {
        let Some(hello) = cluster.peers.get(&peer).and_then(|peer| peer.hello()) else {
            return;
        };

        let common: BTreeSet<_> = hello
            .spaces
            .iter()
            .filter(|space| self.offered.contains(*space))
            .cloned()
            .collect();
        let progress = self.progress.entry(peer).or_default();
        progress.retain(|space, _| common.contains(space));
        for space in &common {
            progress.entry(space.clone()).or_default();
        }
        self.schedule
            .set(peer, &(&common - &self.draining), cx.now.instant);
    }

    /// Stops syncing with a peer. Returns how many events were missing on either side.
    pub fn on_disconnected(&mut self, peer: PeerId, now: Instant) -> u64 {
        self.schedule.set(peer, &BTreeSet::new(), now);
        let progress = self.progress.remove(&peer).unwrap_or_default();
        let missing = progress.values().map(Progress::behind);
        missing.fold(0, u64::saturating_add)
    }

    pub fn on_committed(&mut self, space: &SpaceName, local_events: u64, now: Instant) {
        self.schedule.changed(space, now);
        for spaces in self.progress.values_mut() {
            if let Some(progress) = spaces.get_mut(space) {
                progress.changed(local_events, now);
            }
        }
    }

    /// Makes a pull due now.
    pub fn request_pull(&mut self, peer: PeerId, space: &SpaceName, now: Instant) {
        self.schedule.request(peer, space, now);
    }

    pub fn on_compared(
        &mut self,
        peer: PeerId,
        space: &SpaceName,
        at: Instant,
        comparison: Comparison,
        now: Instant,
    ) {
        if comparison.missing_here > 0 {
            self.request_pull(peer, space, now);
        }
        if let Some(progress) = self.progress_mut(&peer, space) {
            progress.reported(comparison, at);
        }
    }

    pub fn on_pulled(&mut self, pulled: &Pulled, cluster: &mut Cluster, cx: &mut Context) {
        let Pulled { peer, space, .. } = pulled;
        if let Some(state) = cluster.peers.connected_mut(peer)
            && let Some(Outcome::UpToDate { .. } | Outcome::Merging { .. }) = pulled.outcome
        {
            state.pulls += 1;
            state.comparing += pulled.comparing;
            if let Some(Outcome::UpToDate { has_all }) = pulled.outcome {
                state.needs_upgrade = false;
                if let Some(progress) = self.progress_mut(peer, space) {
                    progress.pulled(pulled.started, has_all);
                }
            }
        }

        let ended = match pulled.outcome {
            Some(Outcome::UpToDate { has_all: true }) => Ended::Equal,
            Some(Outcome::Merging { was_damaged: true }) => {
                tracing::error!(%space, %peer, "equal versions, but different patterns: repairing");
                Ended::Differ
            }
            Some(_) => Ended::Differ,
            None => Ended::Failed,
        };
        self.schedule
            .ended(*peer, space, ended, cx.now.instant, cx.jitter());
    }

    /// Starts all pulls that are due.
    pub fn start_pulls(&mut self, cluster: &Cluster, cx: &mut Context) {
        let now = cx.now.instant;
        self.schedule
            .poll_idle(now, cx.jitter(), |peers| cluster.partner(peers, cx));

        while let Some((peer, space)) = self.schedule.next(now) {
            if cluster.peers.is_linked(&peer) {
                cx.network(Action::Pull(peer, space));
            } else {
                self.schedule
                    .ended(peer, &space, Ended::Failed, now, cx.jitter());
            }
        }
    }

    /// Has the transport reconnect neighbors that should have announced gossip topics and did not.
    ///
    /// Gossipsub announces topics only on the first connection to a peer. After a restart that can
    /// be a dead one, and the announcement is never repeated.
    pub fn check_subscriptions(&self, cluster: &Cluster, cx: &mut Context) {
        let mut expected = Vec::new();
        for (id, peer) in cluster.peers.iter() {
            let is_overdue = peer
                .link()
                .is_some_and(|link| cx.now.since(link.opened) > SUBSCRIBE_TIMEOUT);
            let shares_space = self.progress.get(id).is_some_and(|p| !p.is_empty());
            if is_overdue && shares_space && !peer.is_without_gossip {
                expected.push(*id);
            }
        }

        if !expected.is_empty() {
            cx.network(Action::RequireSubscriptions(expected));
        }
    }

    fn progress_mut(&mut self, peer: &PeerId, space: &SpaceName) -> Option<&mut Progress> {
        self.progress.get_mut(peer)?.get_mut(space)
    }
}
