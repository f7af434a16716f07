//! The network's part in a repair: finds out which peers have yet to answer for the lost data.
//!
//! Ordinary pulls restore that data. The links ask about the spaces that are not pulled
//! (`transport/inquiries.rs`), and the state machine dials the nodes that are not linked.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use consilience_crdt::model::SpaceName;
use consilience_crdt::replica::{LossId, Replica};

use super::proto::{Input, Now, State};
use super::transport::Transport;
use crate::directory::{Heard, Source};
use crate::writer::{Writer, is_shared, unknown_spaces};

/// The least time between two rounds.
const INTERVAL: Duration = Duration::from_secs(1);
/// A round is followed by a pause of this multiple of its time, which grows with the lost spaces.
const PAUSE_FACTOR: u32 = 50;
/// The longest pause. A round also waits for the disk, and one stall must not put off a repair.
const PAUSE_MAX: Duration = Duration::from_secs(15);

pub struct Repairs {
    writer: Writer,
    directory: Option<PathBuf>,
    next_round: Instant,
    had_losses: bool,
}

impl Repairs {
    pub fn new(writer: Writer, directory: Option<PathBuf>) -> Self {
        Self {
            writer,
            directory,
            next_round: Instant::now(),
            had_losses: false,
        }
    }

    /// Runs a round if one is due.
    pub fn on_tick(&mut self, state: &State, transport: &Transport, now: Now) -> Option<Input> {
        if now.instant < self.next_round {
            return None;
        }
        let input = self.run(state, transport, now);
        let pause = PAUSE_FACTOR * now.instant.elapsed();
        self.next_round = Instant::now() + pause.clamp(INTERVAL, PAUSE_MAX);
        input
    }

    /// Ends the losses that need no further answer, and asks about the others.
    pub fn run(&mut self, state: &State, transport: &Transport, now: Now) -> Option<Input> {
        let directory = self.directory.as_deref()?;
        let all = self.writer.losses().ok()?;
        if all.is_empty() {
            return std::mem::take(&mut self.had_losses).then(|| {
                Heard::clear(directory);
                Input::Heard(None)
            });
        }
        self.had_losses = true;

        let list = state.cluster_key().member_list();
        let pulled = BTreeMap::from_iter(state.pulled_peers());
        let has_pulled_members = pulled.values().any(|has_all_spaces| *has_all_spaces)
            || !pulled.is_empty() && state.members(now).iter().all(|id| pulled.contains_key(id));
        let mut losses = Vec::new();
        for (space, loss) in all.into_iter().filter(|(space, _)| is_shared(space)) {
            let is_over = if space == unknown_spaces() {
                for peer in pulled.keys() {
                    let source = Source::Replica(peer.to_string());
                    Heard::record(directory, &source, &[(space.clone(), loss.id.clone())]);
                }
                has_pulled_members || has_heard_all(&space, &loss.id, state, directory, now)
            } else if !loss.concerns_others {
                // The space has no events, so even a peer without it is up to date.
                has_pulled_members
            } else if space == list {
                // This node writes its unsent decisions and requests again from its other files.
                has_heard_all(&space, &loss.id, state, directory, now)
            } else {
                // The list of a former key has passed its decisions on.
                space.is_membership_space()
            };
            if is_over {
                self.writer.submit(&space, Replica::accept_loss, drop);
            } else if loss.concerns_others {
                losses.push((space, loss.id));
            }
        }
        if losses.is_empty() {
            return Some(Input::Heard(None));
        }

        // Only the offers of such a peer can tell what it has.
        for peer in transport.inquire() {
            let mut absent = losses.clone();
            absent.retain(|(space, _)| {
                *space != unknown_spaces() && state.is_replica(&peer, space) == Some(false)
            });
            Heard::record(directory, &Source::OtherPeer(peer.to_string()), &absent);
        }

        let heard = Heard::read(directory);
        let has_answered = |peer: &&str| {
            let mut losses = losses.iter();
            losses.all(|(space, loss)| heard.has_peer(peer, space, loss))
        };
        let peers = heard.peers().filter(has_answered);
        let peers: BTreeSet<_> = peers.filter_map(|peer| peer.parse().ok()).collect();
        Some(Input::Heard(Some(peers)))
    }
}

/// Whether all other nodes have answered for a loss, and at least one of them is a neighbor.
fn has_heard_all(
    space: &SpaceName,
    loss: &LossId,
    state: &State,
    directory: &Path,
    now: Now,
) -> bool {
    let heard = Heard::read(directory);
    let mut members = state.members(now).into_iter();
    !state.pulled_peers().is_empty()
        && members.all(|id| heard.has_peer(&id.to_string(), space, loss))
}
