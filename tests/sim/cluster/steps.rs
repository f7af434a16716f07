//! Executes the steps of a plan: writes, network faults and node faults.
//!
//! A step that does not apply, such as a crash of a node that is already down, is skipped. Any
//! subset of a plan's steps is therefore a valid plan, which shrinking relies on.

use consilience_crdt::model::codec::frames;
use consilience_crdt::model::{Change, ReplicaId};
use consilience_crdt::replica::{Error, Replica, Request, Response};

use super::{Cluster, NODES_MAX, Node, Process, Result, Task, episode, observation, pair, pattern};
use crate::Random;
use crate::disk::Medium;
use crate::plan::Step;

impl<M: Medium> Cluster<M> {
    pub(super) fn execute(&mut self, step: Step) -> Result<()> {
        let count = self.nodes.len();
        match step {
            Step::Observe {
                node,
                pattern,
                contents,
            } => {
                return self.write(node % count, &observation(pattern, contents));
            }
            Step::Retract {
                node,
                pattern: number,
                episode: episode_number,
            } => {
                let change = Change::Retract(pattern(number), [episode(episode_number)].into());
                return self.write(node % count, &change);
            }
            Step::Remove {
                node,
                pattern: number,
            } => {
                return self.write(node % count, &Change::Remove(pattern(number)));
            }
            Step::Pull { node, peer } => self.pull(node % count, peer % count),
            Step::Gossip { node, peer, back } => {
                self.late_gossip(node % count, peer % count, back)?;
            }
            Step::Merge { node } => {
                self.change(node % count, |replica| replica.merge_next(1))?;
            }
            Step::Rewrite { node, steps } => self.rewrite(node % count, steps)?,
            Step::Partition { a, b, ms } if a % count != b % count => {
                self.disconnect(a % count, b % count);
                self.partitions
                    .insert(pair(a % count, b % count), self.now + ms);
                self.totals.count("partitions");
            }
            Step::Disconnect { a, b } => self.disconnect(a % count, b % count),
            Step::Heal => self.heal_and_converge()?,
            Step::Exchange { node } => self.exchange(node % count, true)?,
            Step::SyncOffline { through_dumps } => self.sync_offline(through_dumps)?,
            Step::Join if count < NODES_MAX => {
                let key = self.random.number();
                self.join(ReplicaId(key), key, M::default());
                self.totals.count("nodes joined");
            }
            Step::CloneNode { node } if count < NODES_MAX => {
                let (id, key) = self.identity(node % count);
                // The original may never have connected, in which case the clone gets its own peer
                // id.
                let key = if self.random.percent(30) {
                    self.random.number()
                } else {
                    key
                };
                if let Some(replica) = self.replica(node % count) {
                    let disk = replica.storage().clone();
                    let clock = self.nodes[node % count].clock;
                    self.join(id, key, disk);
                    self.nodes[count].clock = clock;
                    self.nodes[count].since = self.now + clock;
                    self.nodes[count].cloned_at = self.now;
                    self.nodes[node % count].cloned_at = self.now;
                    self.totals.count("nodes cloned");
                }
            }
            Step::Partition { .. } | Step::Join | Step::CloneNode { .. } => {}
            Step::Misbehave { node, peer, seed } => {
                self.misbehave(node % count, peer % count, seed);
            }
            _ => self.fault(step)?,
        }
        Ok(())
    }

    pub(super) fn write(&mut self, node: usize, change: &Change) -> Result<()> {
        let now = self.now + self.nodes[node].clock;
        let mut events = Vec::new();
        let written = self.change(node, |replica| match replica.write(change, now) {
            Err(Error::Lost(_)) => Ok(()),
            result => result.map(|new| events = new),
        })?;

        // An event that hit a full disk may or may not survive the restart, so the oracle must know
        // it either way.
        for event in &events {
            self.oracle.add(event);
        }
        self.opinions.record(node, change, &events, self.now);

        let pattern = change.pattern();
        let is_lost = |replica: &mut Replica<M>| replica.lost().contains_key(&replica.key(pattern));
        if written.is_none() || self.replica(node).is_some_and(is_lost) {
            // The event may be lost, or be older than an entry that the node can no longer read.
            self.opinions.forget_pattern(pattern);
        }
        if written.is_none() {
            return Ok(());
        }

        for event in events {
            self.totals.count("writes");
            if !self.network.is_manual {
                self.gossip(node, &event);
            }
        }
        Ok(())
    }

    fn rewrite(&mut self, node: usize, steps: usize) -> Result<()> {
        let started = self.nodes[node].started;
        let mut current = self.nodes[node].rewrite.take();
        if current
            .take_if(|(begun_by, _)| *begun_by != started)
            .is_some()
        {
            self.totals.count("rewrites interrupted");
        }

        let unfinished = self.change(node, |replica| {
            let mut rewrite = match current {
                Some((_, rewrite)) => rewrite,
                None => replica.cut_log()?,
            };
            // On a tight disk, a rewrite drops the oldest records before it has copied the others.
            if steps.is_multiple_of(3) {
                let until = replica.storage().log_start().midpoint(rewrite.cut());
                let until = until.min(rewrite.cut());
                replica.truncate_during(&mut rewrite, until)?;
                return Ok(Some(rewrite));
            }
            for _ in 0..steps {
                if !replica.step_rewrite(&mut rewrite)? {
                    return Ok(None);
                }
            }
            Ok(Some(rewrite))
        })?;
        match unfinished {
            Some(Some(rewrite)) => self.nodes[node].rewrite = Some((started, rewrite)),
            Some(None) => self.totals.count("rewrites completed"),
            None => {}
        }
        Ok(())
    }

    fn late_gossip(&mut self, node: usize, peer: usize, back: usize) -> Result<()> {
        let Some(replica) = self.replica(node) else {
            return Ok(());
        };
        let disk = replica.storage();
        let at = disk
            .log_end()
            .saturating_sub(1 + back as u64)
            .max(disk.log_start());
        if let Ok((record, _)) = disk.read(at)
            && let consilience_crdt::replica::Record::Event { event, .. } = &*record
        {
            self.gossip_arrives(node, peer, event)?;
        }
        Ok(())
    }

    /// Injects a fault into a single node, if that node is up.
    fn fault(&mut self, step: Step) -> Result<()> {
        let (Step::Crash { node, .. }
        | Step::Fill { node, .. }
        | Step::Truncate { node, .. }
        | Step::Lose { node, .. }
        | Step::BackUp { node }
        | Step::Restore { node }
        | Step::Suspend { node }
        | Step::Resume { node }
        | Step::Destroy { node }) = step
        else {
            return Ok(());
        };
        let node = node % self.nodes.len();
        if !matches!(self.nodes[node].process, Process::Up(_)) {
            return Ok(());
        }
        match step {
            Step::Crash { keep, ms, .. } => {
                self.crash(node, keep, ms);
                self.totals.count("crashes");
                return Ok(());
            }
            Step::Fill { bytes, .. } => {
                let fill = |replica: &mut Replica<M>| {
                    replica.storage_mut().set_free(Some(bytes));
                    Ok(())
                };
                return self.change(node, fill).map(drop);
            }
            Step::Truncate { percent, .. } => {
                self.totals.count("logs truncated");
                let truncate = |replica: &mut Replica<M>| {
                    let start = replica.storage().log_start();
                    let end = replica.storage().log_end();
                    replica.truncate(start + (end - start) * percent / 100)
                };
                return self.change(node, truncate).map(drop);
            }
            Step::Lose {
                pattern: number, ..
            } => {
                let lose = |replica: &mut Replica<M>| {
                    let key = replica.key(&pattern(number));
                    let before = replica.lost().len();
                    replica.lose_contents(key)?;
                    Ok(replica.lost().len() > before)
                };
                self.opinions.forget_pattern(&pattern(number));
                if self.change(node, lose)? == Some(true) {
                    self.totals.count("patterns damaged");
                }
                return Ok(());
            }
            _ => {}
        }

        let Process::Up(mut replica) =
            std::mem::replace(&mut self.nodes[node].process, Process::Gone)
        else {
            return Ok(());
        };
        match step {
            Step::BackUp { .. } => {
                let disk = replica.storage().clone();
                let last = replica.last_written();
                self.backups.push((node, self.identity(node), disk, last));
            }
            Step::Restore { .. } => {
                if let Some(restored) = self.restore(node)? {
                    *replica = restored;
                }
            }
            Step::Suspend { .. } => {
                let mut random = Random::new(self.random.number());
                let process = replica.clone_process(Box::new(move || random.number()));
                self.suspended.push((self.identity(node), process));
            }
            Step::Resume { .. } if !self.suspended.is_empty() => {
                // Several processes can continue from the same snapshot.
                let at = self.random.below(self.suspended.len());
                let mut random = Random::new(self.random.number());
                let (id, ref process) = self.suspended[at];
                *replica = process.clone_process(Box::new(move || random.number()));
                self.restart(node, id);
                self.disconnect_all(node);
                self.totals
                    .count("processes resumed from a memory snapshot");
            }
            Step::Destroy { .. } if self.nodes.len() > 2 => {
                let is_up = |node: &Node<M>| !matches!(node.process, Process::Gone);
                if self.nodes.iter().any(is_up) {
                    self.disconnect_all(node);
                    self.opinions.forget_node(node);
                    self.totals.count("nodes destroyed");
                    return Ok(());
                }
            }
            _ => {}
        }

        self.nodes[node].durable = replica.versions().clone();
        self.nodes[node].process = Process::Up(replica);
        Ok(())
    }

    /// Starts a node from its last backup, if there is one.
    fn restore(&mut self, node: usize) -> Result<Option<Replica<M>>> {
        let mut backups = self.backups.iter().filter(|(owner, ..)| *owner == node);
        let Some((_, id, disk, last)) = backups.next_back() else {
            return Ok(None);
        };
        let id = *id;
        let disk = disk.clone();
        let last = last.clone();

        // A process cannot detect the rollback of a whole disk, and then continues its old actor.
        let last = last.filter(|_| self.random.percent(50));
        self.restart(node, id);
        self.nodes[node].since = self.now + self.nodes[node].clock;
        let replica = self.open(node, disk, last.as_ref())?;
        self.disconnect_all(node);
        self.totals.count("backups restored");
        Ok(Some(replica))
    }

    /// Sends the peer a corrupt, unexpected or invalid message, which must not change its state.
    fn misbehave(&mut self, node: usize, peer: usize, seed: u64) {
        let mut random = Random::new(seed);
        self.disconnect(node, peer);
        if self.with_end(node, peer, |_, _| Ok(())).is_none() {
            return;
        }

        let mut link = 0;
        if let Some(new) = self.links.get_mut(&pair(node, peer)) {
            new.hostile = Some(node);
            link = new.number;
        }
        self.schedule(
            5_000,
            Task::HangUp {
                a: node,
                b: peer,
                link,
            },
        );
        self.pull(peer, node);
        self.totals.count("misbehaving peers");

        let noise: Vec<u8> = (0..random.below(200))
            .map(|_| random.number().to_le_bytes()[0])
            .collect();
        let key = consilience_crdt::model::codec::digest(&noise);
        match random.below(14) {
            0 => self.send(node, peer, random.percent(50), &noise),
            1 => self.send(node, peer, false, &Response::Events(noise)),
            2 => self.send(node, peer, false, &Response::States(noise)),
            3 => self.send(node, peer, false, &Response::Unmatched(vec![u32::MAX])),
            4 => self.send(
                node,
                peer,
                false,
                &Response::Contents(vec![None; noise.len()]),
            ),
            5 => self.send(node, peer, true, &Request::Get(vec![key; noise.len()])),
            6 => self.send(
                node,
                peer,
                true,
                &Request::Contents(vec![(key, key); noise.len()]),
            ),
            7 => {
                let compare = Request::Compare {
                    levels: 9,
                    nodes: Vec::new(),
                    digests: noise,
                };
                self.send(node, peer, true, &compare);
            }
            8 => {
                let finish = Request::Finish {
                    since: random.number(),
                    patterns: vec![key],
                    may_abridge: random.percent(50),
                };
                self.send(node, peer, true, &finish);
            }
            9 => self.send(node, peer, false, &Response::Buckets(noise)),
            10 => {
                let abridged = Response::Abridged {
                    omitted_bytes: random.below(1000),
                    pieces: noise,
                };
                self.send(node, peer, false, &abridged);
            }
            11 | 12 => {
                if random.percent(50) {
                    let versions = random.number();
                    let root = Some(random.number());
                    self.send(node, peer, true, &Request::Check { versions, root });
                }
                let pull = Request::Pull {
                    root: Some(key),
                    versions: Vec::new(),
                    equal_buckets: noise,
                };
                self.send(node, peer, true, &pull);
            }
            _ => {
                let mut frame = frames(&Request::Contents(vec![(key, key)])).remove(0);
                let at = random.below(frame.len());
                frame[at] ^= 1 << random.below(8);
                let is_request = true;
                let task = Task::Frame {
                    from: node,
                    to: peer,
                    link,
                    is_request,
                    frame,
                };
                self.schedule(1, task);
            }
        }
    }
}
