//! The simulated network.
//!
//! Pulls use connections that delay frames but keep them in order. Gossip can be dropped,
//! duplicated or delivered late. Each connection has a unique number, so frames still in flight are
//! discarded when it closes.

use consilience_crdt::model::Event;
use consilience_crdt::model::codec::frames;
use consilience_crdt::replica::{Applied, Next, Outcome, Replica, Request, Response};

use super::{Cluster, End, Link, Process, Result, Task, pair};
use crate::disk::Medium;

impl<M: Medium> Cluster<M> {
    fn is_reachable(&self, a: usize, b: usize) -> bool {
        let is_up = |node: usize| matches!(self.nodes[node].process, Process::Up(_));
        let is_cut = self
            .partitions
            .get(&pair(a, b))
            .is_some_and(|end| *end > self.now);
        a != b && is_up(a) && is_up(b) && !is_cut
    }

    /// Whether two nodes can sync. Clones with the same peer id cannot.
    fn is_connected(&self, a: usize, b: usize) -> bool {
        self.is_reachable(a, b) && self.nodes[a].key != self.nodes[b].key
    }

    pub(super) fn is_current(&self, a: usize, b: usize, link: u64) -> bool {
        self.links
            .get(&pair(a, b))
            .is_some_and(|current| current.number == link)
    }

    fn is_hostile(&self, node: usize, peer: usize) -> bool {
        self.links
            .get(&pair(node, peer))
            .is_some_and(|link| link.hostile == Some(node))
    }

    /// Calls `run` with the node's end of its connection to `peer` and its replica, connecting
    /// first if necessary. An error closes the connection.
    pub(super) fn with_end<T>(
        &mut self,
        node: usize,
        peer: usize,
        run: impl FnOnce(
            &mut End,
            &mut Replica<M>,
        ) -> std::result::Result<T, consilience_crdt::replica::Error>,
    ) -> Option<T> {
        if !self.is_connected(node, peer) {
            return None;
        }

        self.scheduled += 1;
        let new_link = || Link {
            number: self.scheduled,
            ends: [End::default(), End::default()],
            last_arrival: [0; 2],
            hostile: None,
        };
        let mut link = self
            .links
            .remove(&pair(node, peer))
            .unwrap_or_else(new_link);
        let end = &mut link.ends[usize::from(node > peer)];

        let changed = self.change(node, |replica| Ok(run(end, replica)));
        match changed
            .map_err(|what| self.failure.get_or_insert(what))
            .ok()??
        {
            Ok(result) => {
                self.links.insert(pair(node, peer), link);
                return Some(result);
            }
            Err(_) if link.hostile.is_some() => {
                self.totals.count("connections closed after an error");
            }
            Err(error) => {
                let what = format!("node {node} closed the connection to {peer}: {error}");
                self.failure.get_or_insert(what);
            }
        }
        None
    }

    pub(super) fn send<T: serde::Serialize>(
        &mut self,
        from: usize,
        to: usize,
        is_request: bool,
        message: &T,
    ) {
        let delay = self
            .random
            .between(self.network.delay.0, self.network.delay.1);
        let arrival = self.now + delay;

        let Some(link) = self.links.get_mut(&pair(from, to)) else {
            return;
        };
        let last_arrival = &mut link.last_arrival[usize::from(from > to)];
        *last_arrival = arrival.max(*last_arrival);
        let delay = *last_arrival - self.now;
        let link = link.number;

        for frame in frames(message) {
            self.schedule(
                delay,
                Task::Frame {
                    from,
                    to,
                    link,
                    is_request,
                    frame,
                },
            );
        }
    }

    pub(super) fn pull(&mut self, node: usize, peer: usize) {
        let (node_id, node_key) = self.identity(node);
        let (peer_id, peer_key) = self.identity(peer);
        if self.is_reachable(node, peer) && (node_id == peer_id || node_key == peer_key) {
            let met = self.meet(node, peer);
            self.failure = self.failure.take().or(met.err());
        }
        if self.is_hostile(node, peer) {
            return;
        }

        let next = self.with_end(node, peer, |end, replica| {
            if end.client.is_idle() {
                end.client.pull(replica)
            } else {
                Ok(Next::Wait)
            }
        });
        self.proceed(node, peer, next);
    }

    fn proceed(&mut self, node: usize, peer: usize, next: Option<Next>) {
        match next {
            Some(Next::Send(requests)) => {
                for request in requests {
                    if let Request::Finish { .. } = request {
                        self.totals.count("catch-up Finish requests");
                    }
                    self.send(node, peer, true, &request);
                }
            }
            Some(Next::Done(Outcome::Merging { was_damaged })) => {
                if was_damaged && !self.has_silent_loss {
                    let what = format!(
                        "node {node} has the same events as node {peer} but different patterns"
                    );
                    self.failure.get_or_insert(what);
                }
                self.totals.count(if was_damaged {
                    "repairs"
                } else {
                    "catch-ups completed"
                });
                if !self.network.is_manual {
                    self.schedule(1, Task::Tick { node });
                }
            }
            _ => {}
        }
    }

    pub(super) fn receive(&mut self, from: usize, to: usize, is_request: bool, frame: &[u8]) {
        if self.is_hostile(to, from) {
            return;
        }
        if is_request {
            let received = self.with_end(to, from, |end, replica| {
                let request = end.requests.push::<Request>(frame)?;
                let is_complete = request.is_some();
                if let Some(request) = request {
                    end.server.receive(replica, request)?;
                }
                Ok(is_complete)
            });
            if received == Some(true) {
                self.answer(to, from);
            }
        } else {
            let mut is_abridged = false;
            let next = self.with_end(to, from, |end, replica| {
                let response = end.responses.push::<Response>(frame)?;
                is_abridged = matches!(response, Some(Response::Abridged { .. }));
                response.map_or(Ok(Next::Wait), |response| {
                    end.client.receive(replica, response)
                })
            });
            if is_abridged {
                self.totals.count("abridged states");
            }
            self.proceed(to, from, next);
        }
    }

    /// Sends one response and schedules the next, so that other tasks can interleave with a pull.
    pub(super) fn answer(&mut self, node: usize, peer: usize) {
        let answer = self.with_end(node, peer, |end, replica| {
            Ok((end.server.next(replica)?, end.server.is_behind()))
        });
        match answer {
            Some((Some(response), _)) => {
                self.send(node, peer, false, &response);
                let link = self
                    .links
                    .get(&pair(node, peer))
                    .map_or(0, |link| link.number);
                self.schedule(1, Task::Answer { node, peer, link });
            }
            Some((None, true)) if !self.network.is_manual => self.pull(node, peer),
            _ => {}
        }
    }

    pub(super) fn disconnect(&mut self, a: usize, b: usize) {
        if let Some(link) = self.links.remove(&pair(a, b)) {
            let is_busy = link.ends.iter().any(|end| !end.client.is_idle());
            self.totals.count(if is_busy {
                "pulls interrupted"
            } else {
                "idle links broken"
            });
        }
    }

    pub(crate) fn disconnect_all(&mut self, node: usize) {
        for peer in 0..self.nodes.len() {
            self.disconnect(node, peer);
        }
    }

    pub(super) fn gossip(&mut self, from: usize, event: &Event) {
        for to in 0..self.nodes.len() {
            if self.random.percent(self.network.lost) || !self.is_connected(from, to) {
                self.totals.count("gossip lost");
                continue;
            }

            let copies = 1 + u64::from(self.random.percent(self.network.twice));
            for copy in 0..copies {
                let mut delay = self
                    .random
                    .between(self.network.delay.0, self.network.delay.1);
                if self.random.percent(self.network.late) {
                    delay += self.random.between(0, 20_000);
                    self.totals.count("gossip late");
                }
                if copy > 0 {
                    self.totals.count("gossip duplicated");
                }
                self.schedule(
                    delay,
                    Task::Gossip {
                        from,
                        to,
                        event: event.clone(),
                    },
                );
            }
        }
    }

    pub(super) fn gossip_arrives(&mut self, from: usize, to: usize, event: &Event) -> Result<()> {
        match self.change(to, |replica| replica.apply(event))? {
            None | Some(Applied::New | Applied::Known) => {}
            _ if self.network.is_manual => {}
            _ => self.pull(to, from),
        }
        Ok(())
    }
}
