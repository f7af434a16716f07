//! Keeps the admission rules in step with the replicated member list.
//!
//! The member list is a hidden space (see `net/member_list.rs`). Its name depends on the cluster
//! key, so a node that has been in several clusters has several lists, and shares only the current
//! one.
//!
//! A decision takes effect at once on the node that makes it, even if the disk is full, and stays
//! pending until the list contains it. The saved state has a copy of all decisions, which applies
//! after a restart until the list has been read.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use consilience_crdt::model::SpaceName;
use libp2p::PeerId;

use super::admission::Decisions;
use crate::error::Result;
use crate::net::proto::context::{Context, Safeguard};
use crate::net::proto::input::MemberList;
use crate::net::proto::links::peers::Peers;
use crate::net::proto::output::Job;
use crate::net::proto::saved::SavedPeer;
use crate::process::Decision;

/// Maximum number of entries in a member list. A longer list is ignored, and the entries read
/// earlier remain in effect. The limit exists because any member can write to the list, and each
/// entry takes about 1 KB on every node.
pub const MEMBERS_MAX: usize = 4096;

/// Changes to the member list. `None` removes a peer.
type Changes = BTreeMap<PeerId, Option<Decision>>;

/// What a node knows of the member list, and the changes that the node has yet to write to it.
pub struct MemberListState {
    /// The space that holds the list.
    list: SpaceName,
    /// The decisions that the list is known to contain.
    listed: Decisions,
    /// Local changes that are not in the list yet.
    pending: Changes,
    /// The saved revocations that no read of the list has shown since the start.
    unconfirmed: BTreeSet<PeerId>,
    read: Read,
}

/// At most one read of the list is in progress at a time.
#[derive(PartialEq, Eq)]
enum Read {
    Idle,
    Running,
    /// The list has changed since the running read began.
    Outdated,
}

impl MemberListState {
    /// Starts an empty list, to which `decisions` are yet to be written.
    pub fn new(list: SpaceName, decisions: Decisions) -> Self {
        let pending = decisions
            .into_iter()
            .map(|(peer, decision)| (peer, Some(decision)))
            .collect();
        Self {
            list,
            listed: Decisions::new(),
            pending,
            unconfirmed: BTreeSet::new(),
            read: Read::Idle,
        }
    }

    /// Restores the saved decisions.
    ///
    /// A decision becomes pending if `list` may not contain it: it was saved without
    /// `listed_in`, or the cluster key or the store has been replaced.
    pub fn restore(list: SpaceName, is_stored: bool, saved: &[SavedPeer]) -> Self {
        let mut membership = Self::new(list, Decisions::new());
        for peer in saved {
            let Some(decision) = peer.decision else {
                continue;
            };
            if is_stored && peer.listed_in.as_ref() == Some(&membership.list) {
                membership.listed.insert(peer.id, decision);
                if decision == Decision::Revoked {
                    membership.unconfirmed.insert(peer.id);
                }
            } else {
                membership.pending.insert(peer.id, Some(decision));
            }
        }
        membership
    }

    pub fn list(&self) -> &SpaceName {
        &self.list
    }

    /// The decisions in force: the listed ones, overridden by the pending ones.
    pub fn decisions(&self) -> Decisions {
        let mut decisions = self.listed.clone();
        for (peer, decision) in &self.pending {
            apply(&mut decisions, *peer, *decision);
        }
        decisions
    }

    /// The list, if it contains the current decision about `peer`.
    pub fn listed_in(&self, peer: &PeerId) -> Option<SpaceName> {
        let is_listed = self.listed.contains_key(peer) && !self.pending.contains_key(peer);
        is_listed.then(|| self.list.clone())
    }

    /// Creates the list if necessary, writes all pending changes, and reads it.
    ///
    /// Call this at the start, and periodically to retry after errors.
    pub fn synchronize(&mut self, is_stored: bool, cx: &mut Context) {
        if !is_stored {
            cx.store(Job::CreateMemberList(self.list.clone()));
        }
        if !self.pending.is_empty() {
            cx.store(Job::WriteMembers {
                list: self.list.clone(),
                changes: self.pending.clone(),
                is_retry: true,
            });
        }
        self.read(cx);
    }

    /// Applies a local decision at once, and writes it to the list. `None` removes the peer.
    pub fn decide(
        &mut self,
        peer: PeerId,
        decision: Option<Decision>,
        peers: &mut Peers,
        cx: &mut Context,
    ) {
        self.pending.insert(peer, decision);
        peers.set_decisions(self.decisions(), cx);

        cx.store(Job::WriteMembers {
            list: self.list.clone(),
            changes: Changes::from([(peer, decision)]),
            is_retry: false,
        });
        self.read(cx);
    }

    pub fn on_written(&mut self, changes: Changes, result: Result<()>, cx: &mut Context) {
        if let Err(error) = result {
            tracing::warn!(%error, "cannot share admissions and revocations with other nodes yet");
            return;
        }

        for (peer, decision) in changes {
            // Otherwise a newer decision is pending.
            if self.pending.get(&peer) == Some(&decision) {
                self.pending.remove(&peer);
                apply(&mut self.listed, peer, decision);
            }
        }
        cx.save_soon();
    }

    /// Reads the list, now or after the running read.
    pub fn read(&mut self, cx: &mut Context) {
        if self.read == Read::Idle {
            self.read = Read::Running;
            cx.store(Job::ReadMembers(self.list.clone()));
        } else if cx.is_enabled(Safeguard::RereadMembers) {
            self.read = Read::Outdated;
        }
    }

    pub fn on_read(&mut self, result: Result<MemberList>, peers: &mut Peers, cx: &mut Context) {
        let list = result.unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the member list");
            MemberList::default()
        });

        // While parts of the list are unread or damaged, earlier decisions remain in force.
        self.unconfirmed
            .retain(|peer| !list.decisions.contains_key(peer));
        if list.is_complete {
            self.listed.clear();
            // Only an admission ends a revocation, so the log has lost these.
            for peer in mem::take(&mut self.unconfirmed) {
                self.pending.entry(peer).or_insert(Some(Decision::Revoked));
            }
        }
        self.listed.extend(list.decisions);
        peers.set_decisions(self.decisions(), cx);

        let was_outdated = mem::replace(&mut self.read, Read::Idle) == Read::Outdated;
        if was_outdated || list.has_more {
            self.read(cx);
        }
    }
}

fn apply(decisions: &mut Decisions, peer: PeerId, decision: Option<Decision>) {
    match decision {
        Some(decision) => decisions.insert(peer, decision),
        None => decisions.remove(&peer),
    };
}
