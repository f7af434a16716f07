//! Schedules the exchange of erasure requests between the store and the member list, and reports
//! which nodes have completed a request. `erasure/list.rs` defines the exchange.

use std::collections::BTreeSet;
use std::time::Instant;

use consilience_crdt::model::SpaceName;

use super::status::is_reachable;
use crate::error::Result;
use crate::net::proto::backoff::back_off;
use crate::net::proto::cluster::Cluster;
use crate::net::proto::context::Context;
use crate::net::proto::output::Job;
use crate::net::proto::saved::SavedEntries;
use crate::net::proto::time::Now;
use crate::process::{Decision, ErasedNode};

#[derive(Default)]
pub struct Erasures {
    /// When to run [`Job::ShareErasures`] next. `None` if nothing has changed.
    next_run: Option<Instant>,
    /// The number of consecutive runs that have failed.
    failures: u32,
    is_running: bool,
}

impl Erasures {
    /// Starts a run, or schedules one, after the member list or the store's requests have changed.
    pub fn on_changed(&mut self, list: &SpaceName, cx: &mut Context) {
        self.next_run.get_or_insert(cx.now.instant);
        self.run_if_due(list, cx);
    }

    pub fn run_if_due(&mut self, list: &SpaceName, cx: &mut Context) {
        if !self.is_running && self.next_run.is_some_and(|time| time <= cx.now.instant) {
            self.next_run = None;
            self.is_running = true;
            cx.store(Job::ShareErasures(list.clone()));
        }
    }

    /// Takes the result of [`Job::ShareErasures`], and schedules a retry if it has failed.
    pub fn on_run_ended(&mut self, result: Result<()>, cx: &mut Context) {
        self.is_running = false;
        if let Err(error) = result {
            tracing::warn!(%error, "cannot share erasure requests with other nodes yet");
            self.failures += 1;
            self.next_run = Some(cx.now.instant + back_off(self.failures, cx.jitter()));
        } else {
            self.failures = 0;
        }
    }
}

/// Lists the nodes that must complete a request, starting with this one. `done` holds the peer ids
/// of those that have. A configured peer that has never answered is listed by its address.
pub fn progress(
    done: &BTreeSet<String>,
    configured: &SavedEntries,
    cluster: &Cluster,
    now: Now,
) -> Vec<ErasedNode> {
    let entry = |id: String, name: &str, is_connected| ErasedNode {
        is_done: done.contains(&id),
        id,
        name: name.to_owned(),
        is_connected,
    };

    let decisions = &cluster.peers.rules().decisions;
    let mut nodes = vec![entry(cluster.own_id().to_string(), &cluster.own.name, true)];
    for node in cluster.nodes() {
        let is_known = node.peer.is_known() || node.group().is_some();
        if is_known && decisions.get(&node.id) != Some(&Decision::Revoked) {
            let is_connected = is_reachable(&node, cluster, now);
            nodes.push(entry(node.id.to_string(), node.name(), is_connected));
        }
    }
    for (address, _) in configured.iter().filter(|(_, answer)| answer.is_none()) {
        nodes.push(ErasedNode {
            id: address.to_string(),
            name: address.to_string(),
            is_connected: false,
            is_done: false,
        });
    }
    nodes
}
