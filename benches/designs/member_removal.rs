//! Model checks the ways to replace the key of a shared memory when a member is removed.
//!
//! A breadth-first search visits every interleaving of two removals among four people, and returns
//! the shortest counterexample. Nodes merge all data if they have the same key, and may delay any
//! step, which covers being offline. Cryptography is symbolic: a key is a set of secrets, and using
//! it takes all of them. Dave is the attacker. He keeps every secret that is sent to him, and
//! reaches every node whose key he knows. The others follow the protocol, even if they are removed.
//!
//! - **Safety:** nothing that a node writes after it has adopted a key that excludes Dave reaches
//!   him. A key excludes Dave if one of its secrets was created by someone who had removed him or
//!   knew of his removal. A forged ticket that only claims to remove him does not exclude him.
//! - **Convergence:** once every ticket is accepted, all remaining members have the same key.

use std::collections::{BTreeSet, HashSet, VecDeque};

use Attack::{ForgeName, ForgeRotation, ForgeTicket, PlantIdentity, StartEarly};
use Machine::{Alice, AliceLaptop, Bob, Carol, Dave};
use Merge::{Newest, Replace, Union};
use Step::{Accepts, AcceptsForged, DavePlantsIdentity, Removes, Syncs};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Machine {
    Alice,
    Bob,
    Carol,
    Dave,
    AliceLaptop,
}

const MACHINES: [Machine; 5] = [Alice, Bob, Carol, Dave, AliceLaptop];

impl Machine {
    /// The machine's owner, as a bit in a set of people.
    fn person(self) -> u8 {
        1 << if self == AliceLaptop { Alice } else { self } as u8
    }
}

/// Secrets are bits. Everyone starts with this one.
const OLD: u8 = 1;
/// The secrets that the listed removals create.
const NEW: [u8; 2] = [2, 4];
/// Dave's own secret. It is the highest bit, because he can choose one that wins every tie.
const FORGED: u8 = 1 << 7;

/// The rule by which a node merges the key in a ticket into its own.
#[derive(Clone, Copy, PartialEq)]
enum Merge {
    Replace,
    /// The higher generation wins, and the secret breaks ties.
    Newest,
    Union,
}

/// What Dave can do besides reading. A design with signatures takes some of these away.
#[derive(Clone, Copy, PartialEq)]
enum Attack {
    /// Hands one member a stale ticket, or any other combination of the secrets that he knows.
    ForgeTicket,
    /// Claims in a forged ticket that someone was removed.
    ForgeName,
    /// Writes a rotation to a node that he can reach. Its envelopes then replicate.
    ForgeRotation,
    /// Adds a new identity to the member list of a node that he can reach.
    PlantIdentity,
    /// Starts these attacks while he is still a member.
    StartEarly,
}

#[derive(Clone, Copy)]
struct Model<'a> {
    merge: Merge,
    /// Whether accepting a ticket also tells the recipient who was removed.
    names_removed: bool,
    /// Whether a member whose key changes sends the new ticket to all members.
    reissues: bool,
    attacks: &'a [Attack],
    /// Who removes whom. Removals happen in any order, at any time.
    removals: &'a [(Machine, Machine)],
}

/// A ticket that is passed by hand, or an envelope that is encrypted to a member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Ticket {
    /// Stays 0 unless the newest key wins.
    generation: u8,
    secrets: u8,
    removed: u8,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Node {
    /// The node's key, and the people whom its owner believes to be removed.
    ticket: Ticket,
    /// Whether the node has data that must not reach Dave.
    confidential: bool,
    /// Whether its member list has Dave's new identity.
    planted: bool,
}

#[derive(Clone, Default, PartialEq, Eq, Hash)]
struct State {
    nodes: [Node; 5],
    in_flight: BTreeSet<(Machine, Ticket)>,
    created_secrets: u8,
    excluding_secrets: u8,
    known_to_dave: u8,
    removed_people: u8,
    /// One forgery per history keeps the search small.
    forged: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Step {
    Removes(Machine, Machine),
    /// The machine accepts a ticket with these secrets.
    Accepts(Machine, u8),
    AcceptsForged(Machine, u8),
    Syncs(Machine, Machine),
    DavePlantsIdentity(Machine),
}

impl<'a> Model<'a> {
    fn new(merge: Merge, attacks: &'a [Attack], removals: &'a [(Machine, Machine)]) -> Self {
        Self {
            merge,
            names_removed: true,
            reissues: false,
            attacks,
            removals,
        }
    }

    fn merged(&self, own: Ticket, received: Ticket) -> Ticket {
        let mut merged = match self.merge {
            Replace => received,
            Newest => own.max(received),
            Union => Ticket {
                secrets: own.secrets | received.secrets,
                ..own
            },
        };
        merged.removed = own.removed
            | if self.names_removed {
                received.removed
            } else {
                0
            };
        merged
    }

    /// Sends a ticket to every identity that `sender` believes to be a member.
    fn send(state: &mut State, sender: Machine, ticket: Ticket) {
        let node = state.nodes[sender as usize];
        for recipient in MACHINES {
            if recipient != sender && node.ticket.removed & recipient.person() == 0 {
                state.in_flight.insert((recipient, ticket));
            }
        }
        if node.planted || node.ticket.removed & Dave.person() == 0 {
            state.known_to_dave |= ticket.secrets;
        }
    }

    /// Switches a node's key. The node writes at once, which is the worst case for safety.
    fn adopt(state: &mut State, machine: Machine, ticket: Ticket) {
        let node = &mut state.nodes[machine as usize];
        node.ticket = ticket;
        node.confidential |= ticket.secrets & state.excluding_secrets != 0;
    }

    fn accept(&self, state: &mut State, machine: Machine, received: Ticket) {
        let own = state.nodes[machine as usize].ticket;
        let ticket = self.merged(own, received);
        Self::adopt(state, machine, ticket);

        if self.reissues && ticket != own {
            Self::send(state, machine, ticket);
        }
        if self.merge == Union {
            for sibling in MACHINES
                .into_iter()
                .filter(|m| m.person() == machine.person())
            {
                state.in_flight.insert((sibling, ticket));
            }
        }
    }

    fn remove(&self, state: &mut State, remover: Machine, target: Machine, secret: u8) {
        let own = state.nodes[remover as usize].ticket;
        let ticket = Ticket {
            generation: own.generation + u8::from(self.merge == Newest),
            secrets: secret | if self.merge == Union { own.secrets } else { 0 },
            removed: own.removed | target.person(),
        };
        state.created_secrets |= secret;
        state.removed_people |= target.person();
        if ticket.removed & Dave.person() != 0 {
            state.excluding_secrets |= secret;
        }
        Self::adopt(state, remover, ticket);
        Self::send(state, remover, ticket);
    }

    fn successors(&self, state: &State) -> Vec<(Step, State)> {
        let mut successors = Vec::new();
        let mut add = |step, change: &dyn Fn(&mut State)| {
            let mut next = state.clone();
            change(&mut next);
            if self.merge != Replace {
                // These merges only move forward, so a ticket without effect never gains one.
                next.in_flight.retain(|&(recipient, ticket)| {
                    let own = next.nodes[recipient as usize].ticket;
                    self.merged(own, ticket) != own
                });
            }
            successors.push((step, next));
        };

        for (index, &(remover, target)) in self.removals.iter().enumerate() {
            let secret = NEW[index];
            if state.created_secrets & secret == 0 {
                add(Removes(remover, target), &|next| {
                    self.remove(next, remover, target, secret);
                });
            }
        }
        for &(recipient, ticket) in &state.in_flight {
            add(Accepts(recipient, ticket.secrets), &|next| {
                next.in_flight.remove(&(recipient, ticket));
                self.accept(next, recipient, ticket);
            });
        }
        for (from, source) in MACHINES.into_iter().zip(state.nodes) {
            for (to, target) in MACHINES.into_iter().zip(state.nodes) {
                let has_news = (source.confidential && !target.confidential)
                    || (source.planted && !target.planted);
                if has_news && source.ticket.secrets == target.ticket.secrets {
                    add(Syncs(from, to), &|next| {
                        next.nodes[to as usize].confidential |= source.confidential;
                        next.nodes[to as usize].planted |= source.planted;
                    });
                }
            }
        }
        self.attack(state, &mut add);
        successors
    }

    fn attack(&self, state: &State, add: &mut impl FnMut(Step, &dyn Fn(&mut State))) {
        let can = |attack| self.attacks.contains(&attack);
        if state.forged || (state.removed_people & Dave.person() == 0 && !can(StartEarly)) {
            return;
        }

        for victim in [Alice, Bob, Carol, AliceLaptop] {
            let own = state.nodes[victim as usize].ticket;
            let reachable = own.secrets & !state.known_to_dave == 0;
            if can(PlantIdentity) && reachable {
                add(DavePlantsIdentity(victim), &|next| {
                    next.nodes[victim as usize].planted = true;
                });
            }

            let mut forgeries = Vec::new();
            if can(ForgeTicket) {
                let mut names = vec![0];
                if can(ForgeName) {
                    names.extend([Alice, Bob, Carol, Dave].map(Machine::person));
                }
                for secrets in (1..=u8::MAX).filter(|secrets| secrets & !state.known_to_dave == 0) {
                    forgeries.extend(names.iter().map(|&removed| Ticket {
                        generation: 0,
                        secrets,
                        removed,
                    }));
                }
            }
            if can(ForgeRotation) && reachable {
                let generation = own.generation + u8::from(self.merge == Newest);
                forgeries.push(Ticket {
                    generation,
                    secrets: FORGED,
                    removed: 0,
                });
            }
            for ticket in forgeries {
                add(AcceptsForged(victim, ticket.secrets), &|next| {
                    next.forged = true;
                    self.accept(next, victim, ticket);
                    if can(ForgeRotation) {
                        Self::send(next, victim, ticket);
                    }
                });
            }
        }
    }

    #[track_caller]
    fn assert_leaks(&self, shortest_trace: &[Step]) {
        assert_eq!(self.search(leaks).as_deref(), Some(shortest_trace));
    }

    #[track_caller]
    fn assert_safe_and_convergent(&self) {
        let trace = self.search(|state| leaks(state) || diverges(state));
        assert_eq!(trace, None, "removals: {:?}", self.removals);
    }

    /// Returns the shortest history that ends in a `bad` state, if there is one.
    fn search(&self, bad: fn(&State) -> bool) -> Option<Vec<Step>> {
        let mut initial = State {
            known_to_dave: OLD | FORGED,
            ..State::default()
        };
        for node in &mut initial.nodes {
            node.ticket.secrets = OLD;
        }

        let mut visited = HashSet::from([initial.clone()]);
        let mut queue = VecDeque::from([(initial, Vec::new())]);
        while let Some((state, trace)) = queue.pop_front() {
            if bad(&state) {
                return Some(trace);
            }
            for (step, next) in self.successors(&state) {
                if !visited.contains(&next) {
                    visited.insert(next.clone());
                    queue.push_back((next, [&trace[..], &[step]].concat()));
                }
            }
        }
        None
    }
}

/// Whether Dave can connect to a node that has confidential data.
fn leaks(state: &State) -> bool {
    state
        .nodes
        .iter()
        .any(|node| node.confidential && node.ticket.secrets & !state.known_to_dave == 0)
}

/// Whether the remaining members have different keys although every ticket was accepted.
fn diverges(state: &State) -> bool {
    let mut keys = MACHINES
        .into_iter()
        .filter(|machine| machine.person() & state.removed_people == 0)
        .map(|machine| state.nodes[machine as usize].ticket.secrets);
    let first = keys.next();
    state.in_flight.is_empty() && keys.any(|key| Some(key) != first)
}

const ONE_REMOVAL: &[(Machine, Machine)] = &[(Alice, Dave)];
const ON_ONE_MACHINE: &[(Machine, Machine)] = &[(Alice, Dave), (Alice, Carol)];
const ON_TWO_MACHINES: &[(Machine, Machine)] = &[(Alice, Dave), (AliceLaptop, Carol)];
const BY_TWO_PEOPLE: &[(Machine, Machine)] = &[(Alice, Dave), (Bob, Carol)];
const MUTUAL: &[(Machine, Machine)] = &[(Alice, Dave), (Dave, Alice)];

#[test]
fn automatic_distribution_needs_signed_admissions_and_a_union_of_keys() {
    // Without signatures, Bob is offline and takes Dave's rotation for a concurrent removal.
    Model::new(Newest, &[ForgeRotation], ONE_REMOVAL).assert_leaks(&[
        Removes(Alice, Dave),
        AcceptsForged(Bob, FORGED),
        Accepts(Alice, FORGED),
    ]);

    // With signed rotations, Dave gets onto the member list, early or through an offline member.
    for merge in [Newest, Union] {
        Model::new(merge, &[PlantIdentity, StartEarly], ONE_REMOVAL)
            .assert_leaks(&[DavePlantsIdentity(Alice), Removes(Alice, Dave)]);
    }
    Model::new(Newest, &[PlantIdentity], ON_ONE_MACHINE).assert_leaks(&[
        Removes(Alice, Dave),
        DavePlantsIdentity(Bob),
        Accepts(Bob, NEW[0]),
        Syncs(Bob, Alice),
        Removes(Alice, Carol),
    ]);

    // Signing admissions too is enough only while the owner uses a single machine.
    Model::new(Newest, &[], ON_ONE_MACHINE).assert_safe_and_convergent();
    Model::new(Newest, &[], ON_TWO_MACHINES).assert_leaks(&[
        Removes(Alice, Dave),
        Removes(AliceLaptop, Carol),
        Accepts(Alice, NEW[1]),
    ]);

    // A union of keys tolerates concurrent rotations, and even forged ones.
    Model::new(Union, &[], ON_TWO_MACHINES).assert_safe_and_convergent();
    Model::new(Union, &[ForgeRotation, StartEarly], ON_TWO_MACHINES).assert_safe_and_convergent();
}

#[test]
fn tickets_that_replace_the_key_leak_if_they_are_concurrent_or_stale() {
    Model::new(Replace, &[], ONE_REMOVAL).assert_safe_and_convergent();

    // Bob does not know of Dave's removal yet, and sends him the key that Alice then adopts.
    let concurrent = Model::new(Replace, &[], BY_TWO_PEOPLE);
    concurrent.assert_leaks(&[
        Removes(Alice, Dave),
        Removes(Bob, Carol),
        Accepts(Alice, NEW[1]),
    ]);
    assert!(concurrent.search(diverges).is_some());

    // Bob accepts two genuine tickets in the wrong order.
    Model::new(Replace, &[], ON_ONE_MACHINE).assert_leaks(&[
        Removes(Alice, Carol),
        Removes(Alice, Dave),
        Accepts(Bob, NEW[0]),
        Accepts(Bob, NEW[1]),
    ]);

    Model::new(Replace, &[ForgeTicket], ONE_REMOVAL)
        .assert_leaks(&[Removes(Alice, Dave), AcceptsForged(Alice, OLD)]);
}

/// Manual tickets that carry a grow-only set of secrets, and the names of the removed people.
fn secret_sets<'a>(attacks: &'a [Attack], removals: &'a [(Machine, Machine)]) -> Model<'a> {
    Model {
        reissues: true,
        ..Model::new(Union, attacks, removals)
    }
}

#[test]
#[ignore = "slow"]
fn sets_of_secrets_are_safe_and_converge_with_any_second_removal() {
    for remover in MACHINES {
        for target in [Alice, Bob, Carol, Dave] {
            if remover.person() != target.person() {
                let removals = [(Alice, Dave), (remover, target)];
                secret_sets(&[ForgeTicket, StartEarly], &removals).assert_safe_and_convergent();
            }
        }
    }
}

#[test]
fn sets_of_secrets_leak_unless_the_recipient_learns_who_was_removed() {
    // Bob passes the merged set to everyone whom he believes to be a member.
    let mut model = secret_sets(&[], BY_TWO_PEOPLE);
    model.names_removed = false;
    model.assert_leaks(&[Removes(Alice, Dave), Accepts(Bob, OLD | NEW[0])]);

    // The ticket of his own removal contains that set too.
    model.reissues = false;
    model.assert_leaks(&[
        Removes(Alice, Dave),
        Accepts(Bob, OLD | NEW[0]),
        Removes(Bob, Carol),
    ]);
}

#[test]
#[ignore = "slow"]
fn a_forged_ticket_can_split_the_members_but_leaks_nothing() {
    // No other node gets the forged secret unless its recipient passes the merged set on.
    let silent = Model::new(Union, &[ForgeTicket], BY_TWO_PEOPLE);
    assert_eq!(silent.search(leaks), None);
    assert!(silent.search(diverges).is_some());

    // A member whom the ticket falsely names as removed does not get it either.
    for removals in [BY_TWO_PEOPLE, MUTUAL] {
        let model = secret_sets(&[ForgeTicket, ForgeName, StartEarly], removals);
        assert_eq!(model.search(leaks), None);
        assert!(model.search(diverges).is_some());
    }
}
