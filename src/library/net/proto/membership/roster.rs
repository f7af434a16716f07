//! The roster: the latest heartbeat of every node in the cluster, linked or not.
//!
//! Every [`INTERVAL`] seconds, each node sends one neighbor its own [`Heartbeat`] and a batch of
//! those that it has received. Traffic per node is therefore constant, and heartbeats get staler as
//! the cluster grows. A heartbeat carries an age instead of a timestamp, because clocks differ
//! between nodes.
//!
//! A heartbeat is evidence only under the cluster key with which it arrived. Once that key has been
//! replaced, its node counts as lost, and the heartbeat is not relayed.
//!
//! All times are in seconds. `now` counts from an arbitrary origin.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use crate::net::proto::links::overlay::NodeKey;

/// How often a node sends heartbeats, in seconds.
pub const INTERVAL: u64 = 10;
/// The number of relayed heartbeats in a regular message. Each takes about 20 bytes.
pub const BATCH: usize = 16;
/// The most relayed heartbeats in a message to a node whose roster is far from complete.
pub const BATCH_MAX: usize = 1024;
/// The capacity of the roster. See [`Roster::make_room`] for eviction.
const NODES_MAX: usize = 4096;
/// A node is forgotten after 90 days of silence. Its heartbeat has the same age on every node, so
/// none reintroduces it.
pub const GONE: u64 = 90 * 24 * 3600;
/// A heartbeat is late after this many seconds, plus the time for [`LATE_ROUNDS`] rounds.
const LATE_MIN: u64 = 60;
/// A round is the time that a node needs to relay its whole roster once.
const LATE_ROUNDS: u64 = 15;
/// Two heartbeats of a node that are at most this many seconds apart may be the same one.
const AGE_TOLERANCE: u64 = 2;
/// The longest silence on a working link, in seconds. A heartbeat that is no more than this much
/// newer than the last contact does not prove that a lost node has recovered.
pub const SILENCE: u64 = 15;
/// The initial send count of a failure or recovery, which keeps it in the next 12 messages.
const URGENT_SEND_COUNT: i32 = -12;
/// Events younger than this many seconds may still be in flight, and do not count as missing.
const GRACE: u64 = 10;
/// The number of changes to this node's event count that are remembered.
const HISTORY_MAX: usize = 1024;

/// Evidence that a node was alive, and how many events it had at the time.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Heartbeat {
    /// The node that the heartbeat originates from.
    pub node: NodeKey,
    /// Seconds since the node sent the heartbeat, rounded up. Zero unless it was relayed.
    pub age: u64,
    /// The node's total number of events.
    pub events: u64,
    /// The checksum of the node's description, which changes with its name or addresses.
    pub info_checksum: u16,
    /// Whether a neighbor has since failed to reach the node.
    pub is_lost: bool,
}

/// The roster entry of one node. `T` is the type of its description.
#[derive(Clone, Debug)]
pub struct Row<T> {
    /// When the node sent its latest heartbeat or, if it is lost, was last in contact.
    pub seen: u64,
    /// How many events the node was missing at its latest heartbeat. `None` if this node's history
    /// does not reach back that far.
    pub missing: Option<u64>,
    /// The node's description, and its checksum for comparison with [`Heartbeat::info_checksum`].
    info: Option<(u16, T)>,
    /// The latest heartbeat, with the age that it had on arrival.
    pub heartbeat: Heartbeat,
    /// How often the heartbeat has been relayed. Starts below zero if it is urgent.
    send_count: i32,
    /// Whether the cluster key has been replaced since the heartbeat arrived.
    has_old_key: bool,
}

impl<T> Row<T> {
    /// The description of the node, if it has been received.
    pub fn info(&self) -> Option<&T> {
        self.info.as_ref().map(|(_, info)| info)
    }

    /// Whether a neighbor of the node has reported it as unreachable, or the node has not been
    /// heard from under the current key.
    pub fn is_lost(&self) -> bool {
        self.heartbeat.is_lost || self.has_old_key
    }
}

/// The latest heartbeat and the description, of type `T`, of every other known node.
#[derive(Clone, Debug)]
pub struct Roster<T> {
    rows: BTreeMap<NodeKey, Row<T>>,
    /// The number of rows with a description. Others do not count towards the cluster size, because
    /// a member can forge heartbeats.
    described: usize,
    /// Nodes that the operator has removed, and when. Only a later heartbeat restores them.
    forgotten: BTreeMap<NodeKey, u64>,
    /// This node's event count over time, as `(since, events)`, oldest first.
    history: VecDeque<(u64, u64)>,
}

impl<T> Default for Roster<T> {
    fn default() -> Self {
        Self {
            rows: BTreeMap::new(),
            described: 0,
            forgotten: BTreeMap::new(),
            history: VecDeque::new(),
        }
    }
}

impl<T> Roster<T> {
    /// The number of nodes whose description is known.
    pub fn size(&self) -> usize {
        self.described
    }

    fn recount_described(&mut self) {
        self.described = self.rows.values().filter(|row| row.info.is_some()).count();
    }

    /// The number of described nodes whose heartbeat is not late. Zero after a long suspend or a
    /// key rotation.
    pub fn live_nodes(&self, now: u64) -> u64 {
        let late = now.saturating_sub(self.late_after());
        self.rows
            .values()
            .filter(|row| row.info.is_some() && !row.has_old_key && row.seen >= late)
            .count() as u64
    }

    /// Whether a neighbor that reports `known` live nodes is more than one batch behind, and should
    /// be sent up to [`BATCH_MAX`] heartbeats.
    pub fn knows_more_than(&self, known: u64, now: u64) -> bool {
        // In a cluster that overflows the roster, each node knows a different subset.
        let cap = NODES_MAX as u64 / 4 * 3;
        known.saturating_add(BATCH as u64) < self.live_nodes(now).min(cap)
    }

    /// Returns the row of a node.
    pub fn get(&self, node: NodeKey) -> Option<&Row<T>> {
        self.rows.get(&node)
    }

    /// Iterates over all rows in key order, including those without a description.
    pub fn iter(&self) -> impl Iterator<Item = (NodeKey, &Row<T>)> {
        self.rows.iter().map(|(node, row)| (*node, row))
    }

    /// Records this node's event count, against which later heartbeats are compared.
    pub fn record_own_events(&mut self, events: u64, now: u64) {
        if self.history.back().is_none_or(|(_, last)| *last != events) {
            self.history.push_back((now, events));
            if self.history.len() > HISTORY_MAX {
                self.history.pop_front();
            }
        }
    }

    /// Records a heartbeat or failure report, unless a newer one of the same node is known.
    pub fn receive(&mut self, heartbeat: Heartbeat, now: u64) {
        let node = heartbeat.node;
        let seen = now.saturating_sub(heartbeat.age);
        let is_forgotten = self.forgotten.get(&node).is_some_and(|at| seen <= *at);
        if heartbeat.age >= GONE || is_forgotten {
            return;
        }

        let send_count = match self.rows.get(&node) {
            Some(_) if heartbeat.is_lost => return self.mark_lost(node, seen),
            Some(row) => {
                // The apparent age of a heartbeat varies slightly with the path that it took.
                let margin = if row.is_lost() {
                    SILENCE
                } else {
                    AGE_TOLERANCE
                };
                let is_direct = heartbeat.age == 0;
                if !is_direct && seen <= row.seen + margin {
                    return;
                }
                if row.is_lost() {
                    URGENT_SEND_COUNT
                } else {
                    row.send_count.min(0)
                }
            }
            None => {
                if !self.make_room(seen) {
                    return;
                }
                0
            }
        };

        let settled = seen.saturating_sub(GRACE);
        let own_events = self.history.iter().rfind(|(since, _)| *since <= settled);
        let missing = own_events.map(|(_, events)| events.saturating_sub(heartbeat.events));

        let info = self.rows.remove(&node).and_then(|row| row.info);
        let row = Row {
            seen,
            missing,
            info,
            heartbeat,
            send_count,
            has_old_key: false,
        };
        self.forgotten.remove(&node);
        self.rows.insert(node, row);
    }

    /// Records that a neighbor cannot reach `node`, with which it was last in contact at `seen`.
    /// Ignored if the node has sent a clearly later heartbeat.
    pub fn mark_lost(&mut self, node: NodeKey, seen: u64) {
        let Some(row) = self.rows.get_mut(&node) else {
            return;
        };
        if row.is_lost() {
            row.seen = row.seen.max(seen);
        } else if seen + SILENCE >= row.seen {
            row.heartbeat.is_lost = true;
            row.seen = seen;
            row.send_count = URGENT_SEND_COUNT;
        }
    }

    /// Withdraws all heartbeats, because their nodes may not have the new cluster key. Keeps the
    /// descriptions, so that the nodes are still listed and can be dialed.
    pub fn on_key_replaced(&mut self) {
        for row in self.rows.values_mut() {
            row.has_old_key = true;
        }
    }

    /// Whether the description of a node is missing or out of date.
    pub fn needs_info(&self, node: NodeKey) -> bool {
        let is_current = |row: &Row<T>| {
            row.info
                .as_ref()
                .is_some_and(|(checksum, _)| *checksum == row.heartbeat.info_checksum)
        };
        self.rows.get(&node).is_some_and(|row| !is_current(row))
    }

    /// Returns whether a new node with a heartbeat from `seen` can be inserted.
    ///
    /// A full roster evicts many rows at once: first those without a description, then the oldest.
    fn make_room(&mut self, seen: u64) -> bool {
        if self.rows.len() < NODES_MAX {
            return true;
        }

        let rank = |row: &Row<T>| (row.info.is_some(), row.seen);
        let mut ranks: Vec<_> = self.rows.values().map(rank).collect();
        let cutoff = *ranks.select_nth_unstable(NODES_MAX / 32).1;

        let has_room = cutoff < (true, seen);
        if has_room {
            self.rows.retain(|_, row| rank(row) > cutoff);
            self.recount_described();
        }
        has_room
    }

    /// Stores a node's description, unless the stored one matches its latest heartbeat.
    pub fn set_info(&mut self, node: NodeKey, checksum: u16, info: T) {
        if self.needs_info(node)
            && let Some(row) = self.rows.get_mut(&node)
        {
            self.described += usize::from(row.info.is_none());
            row.info = Some((checksum, info));
        }
    }

    /// Selects up to `count` heartbeats to relay, and counts them as sent.
    ///
    /// Prefers those that were relayed least often, then the newest. Omits nodes that match `skip`.
    pub fn choose(
        &mut self,
        count: usize,
        now: u64,
        skip: impl Fn(NodeKey) -> bool,
    ) -> Vec<Heartbeat> {
        let rows = self.rows.iter_mut();
        let rows = rows.filter(|(node, row)| !row.has_old_key && !skip(**node));
        let mut rows: Vec<_> = rows.map(|(_, row)| row).collect();
        let order = |row: &&mut Row<T>| (row.send_count, u64::MAX - row.seen);
        if rows.len() > count {
            rows.select_nth_unstable_by_key(count, order);
            rows.truncate(count);
        }

        let heartbeat = |row: &mut Row<T>| {
            row.send_count += 1;
            Heartbeat {
                age: now.saturating_sub(row.seen) + 1,
                ..row.heartbeat
            }
        };
        rows.into_iter().map(heartbeat).collect()
    }

    /// Undoes the count of [`Self::choose`] for heartbeats that could not be sent.
    pub fn mark_unsent(&mut self, heartbeats: &[Heartbeat]) {
        for heartbeat in heartbeats {
            if let Some(row) = self.rows.get_mut(&heartbeat.node) {
                row.send_count -= 1;
            }
        }
    }

    /// The age in seconds beyond which a heartbeat is late, and its node probably down. Grows with
    /// the cluster.
    pub fn late_after(&self) -> u64 {
        LATE_MIN + LATE_ROUNDS * INTERVAL * self.described.div_ceil(BATCH) as u64
    }

    /// Forgets a node until it sends a new heartbeat.
    pub fn forget(&mut self, node: NodeKey, now: u64) {
        self.rows.remove(&node);
        self.forgotten.insert(node, now);
        self.recount_described();
    }

    /// Whether a node was passed to [`Roster::forget`], and has sent no heartbeat since.
    pub fn is_forgotten(&self, node: NodeKey) -> bool {
        self.forgotten.contains_key(&node)
    }

    /// The nodes that were passed to [`Roster::forget`], and when.
    pub fn forgotten(&self) -> impl Iterator<Item = (NodeKey, u64)> {
        self.forgotten.iter().map(|(node, last)| (*node, *last))
    }

    /// Removes all records that are at least [`GONE`] seconds old.
    pub fn expire(&mut self, now: u64) {
        self.rows.retain(|_, row| row.seen + GONE > now);
        self.forgotten.retain(|_, last| *last + GONE > now);
        self.recount_described();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Late enough that no age in these tests reaches back before time zero.
    const NOW: u64 = 2 * GONE;

    fn heartbeat(node: NodeKey, age: u64) -> Heartbeat {
        Heartbeat {
            node,
            age,
            events: 10,
            info_checksum: 1,
            is_lost: false,
        }
    }

    #[test]
    fn an_old_heartbeat_does_not_restore_an_expired_node() {
        let mut roster = Roster::<()>::default();
        let mut other = Roster::<()>::default();
        other.receive(heartbeat(7, 0), NOW);
        let later = NOW + GONE - 5;
        roster.receive(other.choose(1, later, |_| false)[0], later);
        roster.set_info(7, 1, ());
        assert_eq!(roster.size(), 1);
        roster.expire(later + 5);
        assert_eq!(roster.size(), 0);
        roster.receive(other.choose(1, later + 5, |_| false)[0], later + 5);
        assert!(roster.get(7).is_none());
        roster.receive(heartbeat(7, 0), later + 6);
        assert!(roster.get(7).is_some(), "it has returned");
    }

    #[test]
    fn only_a_new_heartbeat_restores_a_forgotten_node() {
        let mut roster = Roster::<()>::default();
        roster.receive(heartbeat(7, 100), NOW);
        roster.forget(7, NOW);
        roster.receive(heartbeat(7, 20), NOW + 10);
        assert!(roster.get(7).is_none());
        roster.receive(heartbeat(7, 5), NOW + 10);
        assert!(roster.get(7).is_some());
    }

    #[test]
    fn a_node_is_lost_until_it_sends_a_later_heartbeat() {
        let mut roster = Roster::<()>::default();
        let is_lost = |roster: &Roster<()>| roster.get(7).unwrap().is_lost();
        let lost = |age| Heartbeat {
            is_lost: true,
            ..heartbeat(7, age)
        };
        roster.receive(heartbeat(7, 100), NOW);
        for (heartbeat, expected, why) in [
            (lost(150), false, "it has sent a heartbeat after that"),
            (
                lost(105),
                true,
                "its last heartbeat went to another neighbor",
            ),
            (heartbeat(7, 95), true, "this may be that last heartbeat"),
            (heartbeat(7, 0), false, "the heartbeat is direct"),
            (lost(0), true, "it has failed at once"),
            (heartbeat(7, 0), false, "it has returned"),
            (lost(105), false, "the report is stale"),
            (lost(10), true, "it has failed again"),
        ] {
            roster.receive(heartbeat, NOW);
            assert_eq!(is_lost(&roster), expected, "{why}");
        }
        for node in 10..99 {
            roster.receive(heartbeat(node, 0), NOW);
        }
        assert_eq!(
            roster.choose(1, NOW, |_| false)[0],
            Heartbeat { age: 11, ..lost(0) },
            "urgent"
        );
    }

    #[test]
    fn only_events_older_than_the_grace_period_count_as_missing() {
        let mut roster = Roster::<()>::default();
        // Heartbeats from before this time cannot be compared.
        roster.record_own_events(12, NOW - 50);
        roster.record_own_events(10, NOW);
        roster.record_own_events(15, NOW + 100);
        // The node, the age of its heartbeat, and the expected number of missing events.
        for (node, age, missing) in [
            (0, 300, None),
            (1, 110, Some(0)),
            (2, 95, Some(0)),
            (3, 80, Some(5)),
            (4, 0, Some(5)),
        ] {
            roster.receive(heartbeat(node, age), NOW + 200);
            assert_eq!(roster.get(node).unwrap().missing, missing, "{age}");
        }
    }

    #[test]
    fn forged_nodes_do_not_evict_real_ones() {
        let mut roster = Roster::<()>::default();
        roster.receive(heartbeat(0, 100), NOW);
        roster.set_info(0, 1, ());
        for node in 1..2 * NODES_MAX as u64 {
            roster.receive(heartbeat(node, 0), NOW);
        }
        assert!(roster.get(0).is_some() && roster.size() == 1);
        assert!(roster.iter().count() <= NODES_MAX);
    }

    #[test]
    fn heartbeats_are_relayed_round_robin() {
        let mut roster = Roster::<()>::default();
        for node in 0..100 {
            roster.receive(heartbeat(node, node), NOW);
        }
        let mut sent: Vec<_> = (0..10)
            .flat_map(|_| roster.choose(10, NOW, |_| false))
            .collect();
        assert_eq!((sent[0].age, sent.len()), (1, 100), "the newest first");
        sent.sort_by_key(|heartbeat| heartbeat.node);
        sent.dedup_by_key(|heartbeat| heartbeat.node);
        assert_eq!(sent.len(), 100);
    }
}
