//! Issues commands, and checks their replies.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use consilience::net::proto::{CallId, Command, Input};
use consilience_crdt::model::{SpaceName, Versions};

use super::store::includes;
use super::{FOUNDER, Simulation};

// How long `net/handle.rs` waits for a reply, in addition to the command's own timeout.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// A barrier must cover a link once it has worked for this long. Until then, the neighbors of its
/// ends may not have been told about it.
pub const LINK_AGE_MIN: Duration = Duration::from_secs(2);

/// A command that has not been answered.
pub struct Call {
    pub node: usize,
    pub deadline: Duration,
    promise: Promise,
}

/// The guarantee that a successful command gives.
pub enum Promise {
    Nothing,
    /// This node stays revoked.
    Banned(usize),
    InSync(Barrier),
    /// The caller replicates this space.
    Added(SpaceName),
    /// The caller has deleted this space. After an error, it still has the space.
    Dropped(SpaceName),
    /// The connected replicas of each space have these events, which the caller had at this time.
    Replicated(Duration, Vec<(SpaceName, Versions)>),
}

/// The situation in which a barrier was started.
pub struct Barrier {
    /// The pairs of nodes whose streams had worked for long enough, with the id of the first one's
    /// link.
    links: BTreeMap<(usize, usize), u64>,
    /// The caller's state when the command started.
    spaces: Vec<(SpaceName, Versions)>,
    /// The nodes that shared their peer id with a clone. Others cannot tell them apart.
    ambiguous: BTreeSet<usize>,
}

impl Simulation {
    pub(super) fn call(&mut self, node: usize, command: Command, promise: Promise) -> CallId {
        let timeout = match command {
            Command::Join(_) | Command::LeaveAndJoin(_) => CONNECT_TIMEOUT,
            Command::SyncWith(_, timeout) => timeout + CONNECT_TIMEOUT,
            Command::WaitInSync(timeout) | Command::DropSpace(_, timeout) => timeout + CALL_TIMEOUT,
            _ => CALL_TIMEOUT,
        };
        let id = CallId(self.new_id());
        let call = Call {
            node,
            deadline: self.now() + timeout,
            promise,
        };
        self.calls.insert(id, call);

        self.log(node, format_args!("{id:?} is {command:?}"));
        self.report_traffic(node);
        self.handle(node, Input::Command(id, command));
        id
    }

    pub(super) fn wait_in_sync(&mut self, node: usize, timeout: Duration) {
        let store = &self.machines[node].store;
        let names = store.names().into_iter().filter(|name| !name.is_local());
        let barrier = Barrier {
            links: self.established_links(),
            spaces: names
                .map(|name| (name.clone(), store.versions(&name)))
                .collect(),
            ambiguous: self.ambiguous_nodes(),
        };
        self.call(node, Command::WaitInSync(timeout), Promise::InSync(barrier));
    }

    pub(super) fn on_reply(&mut self, node: usize, id: CallId, is_ok: bool) {
        let Some(call) = self.calls.remove(&id).filter(|call| call.node == node) else {
            return self.fail(format!("node {node} answered {id:?}, which is not open"));
        };

        match call.promise {
            Promise::Banned(banned) if is_ok && node == FOUNDER => self.banned.push(banned),
            Promise::InSync(barrier) if is_ok => self.check_barrier(node, &barrier),
            Promise::Added(space) if is_ok => self.on_added(node, &space),
            Promise::Dropped(space) => self.check_drop_reply(node, &space, is_ok),
            Promise::Replicated(started, spaces) if is_ok => {
                self.check_replicated(node, started, &spaces);
            }
            _ => {}
        }
    }

    /// Checks that the caller's events are on all nodes that were connected to it throughout. A
    /// stream that has failed is no excuse, as long as its link has lasted.
    fn check_barrier(&mut self, caller: usize, barrier: &Barrier) {
        self.totals.count("barriers passed");
        let ambiguous = &barrier.ambiguous | &self.ambiguous_nodes();
        let has_lasted = |a: usize, b: usize| {
            let is_kept = |a, b| {
                let before = barrier.links.get(&(a, b));
                before.is_some() && before.copied() == self.link_id(a, b)
            };
            is_kept(a, b) && is_kept(b, a) && !ambiguous.contains(&a) && !ambiguous.contains(&b)
        };

        for node in self.reachable(caller, has_lasted) {
            if node != caller && self.linked_since(caller, node).is_none() {
                self.totals.count("indirect nodes behind a barrier");
            }
            for (space, versions) in &barrier.spaces {
                if !includes(&self.machines[node].store.versions(space), versions) {
                    self.fail(format!(
                        "the barrier of node {caller} passed, but node {node} is missing events of \
                         space {space}"
                    ));
                }
            }
        }
    }

    fn established_links(&self) -> BTreeMap<(usize, usize), u64> {
        let nodes = 0..self.machines.len();
        let pairs = nodes
            .clone()
            .flat_map(|a| nodes.clone().map(move |b| (a, b)));
        let with_id = |(a, b)| {
            let is_established = self.linked_since(a, b)? + LINK_AGE_MIN <= self.now();
            is_established.then_some(((a, b), self.link_id(a, b)?))
        };
        pairs.filter_map(with_id).collect()
    }

    fn link_id(&self, from: usize, to: usize) -> Option<u64> {
        let links = &self.machines[from].process.as_ref()?.links;
        Some(links.get(&self.machines[to].files.peer)?.id)
    }

    fn ambiguous_nodes(&self) -> BTreeSet<usize> {
        let is_ambiguous = |node: &usize| {
            let peer = self.machines[*node].files.peer;
            self.machines
                .iter()
                .filter(|m| m.files.peer == peer)
                .count()
                > 1
        };
        (0..self.machines.len()).filter(is_ambiguous).collect()
    }
}
