//! Plays the writer thread and `net/jobs.rs`: tasks run in order, take time, and sometimes fail.
//!
//! Job results and commit notifications reach the driver through separate queues, so either can
//! overtake the other.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use consilience::error::Result;
use consilience::net::proto::{Input, Job, JobResult};
use consilience_crdt::model::{Actor, SpaceName};
use libp2p::PeerId;

use super::Simulation;
use super::checks::{DECISION_DELAY_MAX, RETRY_INTERVAL};
use super::driver::Event;
use super::gossip::Gossip;
use super::gossip::Source;
use super::store::{Applied, Delta, Space};
use super::streams::{Request, Response};
use crate::Random;

/// The longest time that a task takes, in milliseconds.
const TASK_MS: u64 = 4;
/// The longest time for which the transport collects commits, in milliseconds.
const COLLECT_MS: u64 = 5;

/// The times at which the queues of a writer thread will be empty.
#[derive(Default)]
pub struct Writer {
    tasks: Duration,
    results: Duration,
    commits: Duration,
}

pub enum Task {
    Job(Job),
    Serve(Request),
    Merge(Response),
    /// Applies a message that this peer has forwarded.
    Gossip(PeerId, Gossip),
}

impl Simulation {
    /// Starts a job. Returns its result if that is known at once.
    pub(super) fn start_job(&mut self, node: usize, job: Job) -> Option<JobResult> {
        if let Job::WriteMembers { .. } | Job::CreateMemberList(_) = &job {
            self.expect_decisions(node, Duration::ZERO);
        }
        self.submit(node, Task::Job(job));
        None
    }

    pub(super) fn submit(&mut self, node: usize, task: Task) {
        let now = self.now();
        let duration = self.delay(TASK_MS);
        let writer = &mut self.process(node).writer;
        writer.tasks = writer.tasks.max(now) + duration;

        let delay = writer.tasks.saturating_sub(now);
        self.schedule(node, delay, Event::Task(task));
    }

    pub(super) fn run_task(&mut self, node: usize, task: Task) {
        match task {
            Task::Job(job) => {
                if let Some(result) = self.run_job(node, job) {
                    let event = Event::Input(Input::JobDone(result));
                    let sync_ms = self.faults.sync_ms;
                    self.notify(node, event, sync_ms, |writer| &mut writer.results);
                }
            }
            Task::Serve(request) => self.serve(node, request),
            Task::Merge(response) => self.merge(node, response),
            Task::Gossip(from, gossip) => {
                if self.access_disk().is_ok()
                    && let Some(Applied::Gap) =
                        self.apply(node, &gossip.space, &gossip.delta, Source::Gossip)
                {
                    self.handle(node, Input::GossipGap(from, gossip.space));
                }
            }
        }
    }

    /// Writes an event on behalf of the application.
    pub(super) fn write(&mut self, node: usize, space: SpaceName) {
        let actor = self.process(node).actor;
        self.write_as(node, space, actor);
    }

    pub(super) fn write_as(&mut self, node: usize, space: SpaceName, actor: Actor) {
        let delta = self.machines[node].store.create(space.clone()).write(actor);
        self.commit(node, space, Source::Local(delta));
    }

    /// Applies the events of another node. Returns `None` if the space is missing.
    pub(super) fn apply(
        &mut self,
        node: usize,
        space: &SpaceName,
        delta: &Delta,
        source: Source,
    ) -> Option<Applied> {
        self.count_received(node, space, delta);
        let applied = self.machines[node].store.get_mut(space)?.apply(delta);
        if applied == Applied::New {
            self.commit(node, space.clone(), source);
        }
        Some(applied)
    }

    /// Returns a space, unless it is missing or the disk fails.
    pub(super) fn open_space(&mut self, node: usize, name: &SpaceName) -> Result<&mut Space> {
        self.access_disk()?;
        let space = self.machines[node].store.get_mut(name);
        space.ok_or_else(|| io::Error::from(io::ErrorKind::NotFound).into())
    }

    pub(super) fn access_disk(&mut self) -> Result<()> {
        if self.injects(self.faults.failed_tasks, "failed store tasks") {
            return Err(io::Error::other("the disk has failed").into());
        }
        Ok(())
    }

    fn run_job(&mut self, node: usize, job: Job) -> Option<JobResult> {
        Some(match job {
            Job::CreateSpaces(spaces) => {
                let mut all_created = true;
                for space in spaces {
                    let is_dropped = self.machines[node].store.is_dropped(&space);
                    if !is_dropped && self.access_disk().is_ok() {
                        self.machines[node].store.create(space);
                    } else {
                        all_created = false;
                    }
                }
                JobResult::CreateSpaces { all_created }
            }
            Job::CountEvents(name) => {
                let space = self.open_space(node, &name);
                let count = space.map(|space| space.versions().iter().map(|dot| dot.counter).sum());
                JobResult::CountEvents(name, count)
            }
            Job::CreateMemberList(list) => {
                self.access_disk().ok()?;
                let store = &mut self.machines[node].store;
                store.create_member_list(&list, &mut self.random);
                return None;
            }
            Job::ReadMembers(list) => {
                let result = self.open_space(node, &list).map(Space::read_members);
                if result.is_err() {
                    self.expect_decisions(node, RETRY_INTERVAL);
                }
                JobResult::ReadMembers(list, result)
            }
            Job::WriteMembers {
                list,
                changes,
                is_retry,
            } => {
                let random = Random::new(self.random.number());
                let space = self.open_space(node, &list);
                let written = space.map(|space| space.write_members(&changes, is_retry, random));
                match &written {
                    Ok(delta) if delta.event_count() == 0 => {}
                    Ok(delta) => self.commit(node, list.clone(), Source::Local(delta.clone())),
                    Err(_) => self.expect_decisions(node, RETRY_INTERVAL),
                }
                let result = written.map(drop);
                JobResult::WriteMembers {
                    list,
                    changes,
                    result,
                }
            }
            Job::ReadErasure { list, call, .. } => JobResult::ReadErasure {
                done: self.open_space(node, &list).map(|_| BTreeSet::new()),
                list,
                call,
            },
            Job::ShareErasures(_) => JobResult::ShareErasures(Ok(())),
            Job::AddSpace(call, space) => JobResult::AddSpace(call, self.add_space(node, space)),
            Job::BeginDrop(space) => {
                let result = self.begin_drop(node, &space);
                JobResult::BeginDrop(space, result)
            }
            Job::CancelDrop(space) => {
                self.process(node).fences.remove(&space);
                return None;
            }
            Job::FinishDrop(space) => {
                let result = self.finish_drop(node, &space);
                JobResult::FinishDrop(space, result)
            }
            Job::CheckReplica {
                peer,
                id,
                space,
                versions,
            } => JobResult::CheckReplica {
                result: self.check_replica(node, &space, &versions),
                peer,
                id,
                space,
            },
            Job::RestoreOpinions => return None,
        })
    }

    fn commit(&mut self, node: usize, space: SpaceName, source: Source) {
        if space.is_membership_space() {
            self.expect_decisions(node, Duration::ZERO);
        }
        self.machines[node].store.touch(&space);
        self.process(node).journal.record(&space);
        let event = Event::Committed(space, source);
        self.notify(node, event, COLLECT_MS, |writer| &mut writer.commits);
    }

    /// Delivers an event within `milliseconds`, but after the earlier events of the same queue.
    fn notify(
        &mut self,
        node: usize,
        event: Event,
        milliseconds: u64,
        queue: fn(&mut Writer) -> &mut Duration,
    ) {
        let earliest = self.now() + self.delay(milliseconds);
        let process = self.process(node);
        let id = process.id;
        let last = queue(&mut process.writer);
        *last = earliest.max(*last);

        let at = *last;
        self.timeline.schedule(at, id, event);
    }

    /// Gives the state machine time to bring its decisions in line with the member list, after
    /// waiting for `delay`.
    pub(super) fn expect_decisions(&mut self, node: usize, delay: Duration) {
        let due = self.now() + delay + DECISION_DELAY_MAX;
        let process = self.process(node);
        process.decisions_due = process.decisions_due.max(due);
    }
}
