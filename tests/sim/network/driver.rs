//! Plays `net/driver.rs`: starts and stops nodes, feeds them inputs, and performs their outputs.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::time::Duration;

use consilience::error::Result;
use consilience::net::proto::membership::admission::Rules;
use consilience::net::proto::membership::clone_detection::{Greeter, Greeting};
use consilience::net::proto::{
    Action, Attempt, ConnectionId, DialId, Input, Keys, Offered, Output, Setup, State,
    Subscription, TICK,
};
use consilience::writer::Journal;
use consilience_crdt::model::{Actor, SpaceName};
use libp2p::PeerId;

use super::Simulation;
use super::checks::DECISION_DELAY_MAX;
use super::clones::Separation;
use super::connections::Packet;
use super::dials::Dial;
use super::gossip::Source;
use super::machine::{Files, PORT, Process, ProcessId};
use super::streams::{Answer, Stream, Work};
use super::writer::{Task, Writer};

/// Something that happens to a running node.
pub enum Event {
    Tick,
    Input(Input),
    /// The handshakes of a dial have ended, at all addresses that answer.
    Dialed(Dial),
    DialFailed(DialId, Vec<Attempt>),
    Packet(ConnectionId, Packet),
    Ping(ConnectionId),
    Close(ConnectionId),
    /// A timer of the link to a peer has expired. Holds the timer's id.
    LinkTimer(PeerId, u64),
    /// The link to a peer can take the next page of its offer.
    Flush(PeerId),
    /// The link to a peer can take the next frame of a long answer.
    SendAnswers(PeerId, Stream, Vec<(SpaceName, Answer)>),
    /// The writer thread has reached a task.
    Task(Task),
    /// The driver learns of a commit.
    Committed(SpaceName, Source),
    /// A clone handshake with a peer is attempted, after this many failures.
    Greet(PeerId, u32),
    /// A clone handshake has ended, and this node must take new ids.
    Yield(Separation),
    /// The process ends.
    Stop(Exit),
}

/// How a process ends.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Exit {
    /// Saves the state, and closes all connections.
    Clean,
    /// The operating system closes the connections.
    Killed,
    /// Peers notice only the silence.
    PowerCut,
}

impl Exit {
    pub const ALL: [Self; 3] = [Self::Clean, Self::Killed, Self::PowerCut];
}

impl Simulation {
    pub(super) fn start(&mut self, node: usize) {
        let run = self.new_id();
        let machine = &mut self.machines[node];
        let files = machine.files.clone();
        let address = machine.address.clone();

        let setup = Setup {
            id: files.peer,
            replica: files.replica,
            name: format!("node {node}"),
            key: files.key.clone(),
            entry_points: files.entry_points,
            space_filter: files.spaces,
            stored_spaces: machine.store.all_spaces(),
            saved: files.saved,
            seed: self.random.number(),
            disabled: self.scenario.disabled,
        };
        let (state, outputs) = State::start(setup, self.timeline.now());

        machine.is_powered = true;
        machine.process = Some(Process {
            id: ProcessId { node, run },
            state,
            greeter: Greeter::new(Greeting {
                is_moved: files.is_moved,
                started: self.timeline.milliseconds(),
                nonce: 0,
                replica: files.replica,
            }),
            writer: Writer::default(),
            actor: Actor(run),
            new_actors: BTreeMap::new(),
            fences: BTreeMap::new(),
            decisions_due: self.timeline.elapsed() + DECISION_DELAY_MAX,
            keys: Keys {
                current: files.key,
                joining: None,
            },
            rules: Rules::default(),
            offered: Offered::default(),
            subscription: Subscription::default(),
            dials: BTreeMap::new(),
            connections: BTreeMap::new(),
            links: BTreeMap::new(),
            inbound: BTreeMap::new(),
            served: BTreeMap::new(),
            journal: Journal::default(),
            seen_gossip: BTreeSet::new(),
        });
        self.log(node, format_args!("starts as {}", files.peer));
        self.perform_all(node, outputs);

        let addresses = Input::LocalAddresses {
            listeners: vec![address.clone()],
            all: vec![address.clone()],
            announced: vec![address],
        };
        for input in [addresses, Input::NetworkChanged, Input::Listening(PORT)] {
            self.handle(node, input);
        }
        self.schedule(node, Duration::ZERO, Event::Tick);
    }

    pub(super) fn stop(&mut self, node: usize, exit: Exit) {
        self.log(node, format_args!("stops: {exit:?}"));
        if exit == Exit::Clean {
            let now = self.timeline.now();
            let outputs = self.process(node).state.stop(now);
            self.perform_all(node, outputs);
        }
        if exit != Exit::PowerCut {
            for connection in self.process(node).connection_ids() {
                self.send(node, connection, Packet::Fin);
            }
        }

        // The callers see that the driver has stopped.
        self.calls.retain(|_, call| call.node != node);
        self.machines[node].process = None;
        self.machines[node].is_powered = exit != Exit::PowerCut;
    }

    pub(super) fn is_running(&self, id: ProcessId) -> bool {
        let process = self.machines[id.node].process.as_ref();
        process.is_some_and(|process| process.id == id)
    }

    pub(super) fn schedule(&mut self, node: usize, delay: Duration, event: Event) {
        let process = self.process(node).id;
        self.timeline.schedule(self.now() + delay, process, event);
    }

    pub(super) fn on_event(&mut self, node: usize, event: Event) {
        match event {
            Event::Tick => {
                self.report_traffic(node);
                self.handle(node, Input::Tick);
                self.check_first_sync(node);
                self.schedule(node, TICK, Event::Tick);
            }
            Event::Input(input) => self.handle(node, input),
            Event::Dialed(dial) => self.on_dialed(node, &dial),
            Event::DialFailed(dial, attempts) => {
                self.process(node).dials.remove(&dial);
                self.handle(node, Input::DialFailed(dial, attempts));
            }
            Event::Packet(connection, packet) => self.on_packet(node, connection, packet),
            Event::Ping(connection) => self.ping(node, connection),
            Event::Close(connection) => self.close(node, connection),
            Event::LinkTimer(peer, timer) => self.on_link_timer(node, peer, timer),
            Event::Flush(peer) => self.flush(node, peer),
            Event::SendAnswers(peer, stream, answers) => {
                self.send_answers(node, peer, stream, answers);
            }
            Event::Task(task) => self.run_task(node, task),
            Event::Committed(space, source) => self.on_committed(node, space, source),
            Event::Greet(peer, failures) => self.greet(node, peer, failures),
            Event::Yield(separation) => self.separate(node, separation),
            Event::Stop(exit) => {
                self.totals.count("nodes stopped");
                if !self.process(node).fences.is_empty() {
                    self.totals.count("nodes stopped during a drop");
                }
                self.stop(node, exit);
            }
        }
    }

    /// Passes an input to the state machine, preceded by the spaces that may have changed.
    pub(super) fn handle(&mut self, node: usize, input: Input) {
        let changes = self.machines[node].store.changed_spaces();
        if !changes.is_empty() {
            self.handle(node, Input::StoredSpaces(changes));
        }

        let now = self.timeline.now();
        let outputs = self.process(node).state.handle(input, now);
        self.perform_all(node, outputs);
    }

    fn perform_all(&mut self, node: usize, outputs: Vec<Output>) {
        let mut queue = VecDeque::from(outputs);
        while let Some(output) = queue.pop_front() {
            self.log(node, format_args!("{output:?}"));
            if let Some(result) = self.perform(node, output) {
                let now = self.timeline.now();
                queue.extend(self.process(node).state.handle(result, now));
            }
        }
    }

    /// Returns the result of the output, if it has one and that is known at once.
    fn perform(&mut self, node: usize, output: Output) -> Option<Input> {
        match output {
            Output::Network(action) => self.perform_action(node, action),
            Output::Store(job) => self.start_job(node, job).map(Input::JobDone),
            Output::Save(call, saved) => {
                let result = self.save(node, |files| files.saved = saved);
                Some(Input::Saved(call, result))
            }
            Output::SaveKey(call, key) => {
                // The node switches to another member list, which it has yet to read.
                self.expect_decisions(node, Duration::ZERO);
                let result = self.save(node, |files| files.key = key);
                Some(Input::Saved(Some(call), result))
            }
            Output::Reply(call, result) => {
                self.on_reply(node, call, result.is_ok());
                None
            }
        }
    }

    fn perform_action(&mut self, node: usize, action: Action) -> Option<Input> {
        match action {
            Action::SetKeys(keys) => self.process(node).keys = keys,
            Action::SetRules(rules) => self.process(node).rules = rules,
            Action::Offer(update) => self.update_offer(node, update),
            Action::CloseStream(peer, stream) => self.close_stream(node, peer, stream),
            Action::Subscribe(subscription) => self.process(node).subscription = subscription,
            Action::Dial(id, target) => return self.dial(node, id, target),
            Action::Close(connection) => self.close_soon(node, connection),
            Action::Disconnect(peer) => {
                for connection in self.process(node).connections_to(peer) {
                    self.close_soon(node, connection);
                }
            }
            Action::OpenLink(peer) => self.open_link(node, peer),
            Action::CloseLink(peer) => self.close_link(node, peer),
            Action::Greet(peer) => {
                let delay = self.round_trip();
                self.schedule(node, delay, Event::Greet(peer, 0));
            }
            Action::Pull(peer, spaces) => return self.queue_work(node, peer, Work::Pull(spaces)),
            Action::AbortPull(peer) => self.abort_pull(node, peer),
            Action::Poll(peer) => return self.queue_work(node, peer, Work::Poll),
            Action::Send(peer, message) => return self.queue_message(node, peer, message),
            Action::RequireSubscriptions(_)
            | Action::ThrottleDiscovery(_)
            | Action::StopDiscovery => {}
        }
        None
    }

    /// Changes the node's files atomically, unless the disk fails.
    pub(super) fn save(&mut self, node: usize, change: impl FnOnce(&mut Files)) -> Result<()> {
        if self.injects(self.faults.failed_saves, "failed saves") {
            return Err(io::Error::from(io::ErrorKind::StorageFull).into());
        }
        change(&mut self.machines[node].files);
        Ok(())
    }
}
