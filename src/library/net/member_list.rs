//! The format of the member list, which records the peers that were admitted or revoked.
//!
//! The list is a hidden space with one pattern per peer. A decision is an episode with a random
//! suffix, and replaces the episodes that its node has seen. Concurrent decisions therefore both
//! survive, and a revocation among them wins.

use std::collections::BTreeMap;
use std::{io, mem};

use consilience_crdt::model::{Change, Digest, Entries, EpisodeId, Key, PatternId};
use consilience_crdt::replica::{self, Replica, Storage};
use libp2p::PeerId;

use super::proto::{MEMBERS_MAX, MemberList};
use crate::process::Decision;

/// The most patterns that one job reads. A hostile member can make them large, and other jobs wait
/// for the writer thread.
const READ_BATCH: usize = 16;

/// Reads a member list incrementally.
#[derive(Default)]
pub struct Reader {
    /// The digest of each pattern when it was read, and its decision if it has one.
    cache: BTreeMap<Key, (Digest, Option<(PeerId, Decision)>)>,
    is_too_long: bool,
}

impl Reader {
    /// Reads a batch of changed patterns, and returns all decisions that are known so far.
    pub fn read<S: Storage>(&mut self, replica: &Replica<S>) -> Result<MemberList, replica::Error> {
        let was_too_long = mem::replace(&mut self.is_too_long, replica.len() > MEMBERS_MAX);
        if self.is_too_long && !was_too_long {
            tracing::error!(
                "more than {MEMBERS_MAX} peers have been admitted or revoked; further decisions of \
                 other nodes are ignored"
            );
        }

        let has_more = !self.is_too_long && self.read_batch(replica)?;
        Ok(MemberList {
            decisions: self
                .cache
                .values()
                .filter_map(|(_, entry)| *entry)
                .collect(),
            is_complete: !self.is_too_long && !has_more && replica.lost().is_empty(),
            has_more,
        })
    }

    /// Returns whether more changed patterns remain.
    fn read_batch<S: Storage>(&mut self, replica: &Replica<S>) -> Result<bool, replica::Error> {
        let mut digests = replica.digests()?;
        self.cache.retain(|key, _| digests.contains_key(key));

        // A damaged pattern keeps its cached decision until a peer restores it.
        digests.retain(|key, digest| {
            let is_cached = self.cache.get(key).is_some_and(|(read, _)| read == digest);
            !is_cached && !replica.lost().contains_key(key)
        });

        let has_more = digests.len() > READ_BATCH;
        for (key, digest) in digests.into_iter().take(READ_BATCH) {
            let entry = replica.storage().pattern(&key)?.and_then(|stored| {
                let peer = stored.pattern.as_str().parse().ok()?;
                Some((peer, decision(&stored.entries)?))
            });
            self.cache.insert(key, (digest, entry));
        }
        Ok(has_more)
    }
}

/// Plans the writes that record `decisions`, where `None` removes a peer.
///
/// Only a new admission overrides a revocation; a retry or a removal does not. `random` supplies
/// the suffixes, which must be unique in the cluster.
pub fn plan<S: Storage>(
    replica: &Replica<S>,
    decisions: &BTreeMap<PeerId, Option<Decision>>,
    is_retry: bool,
    mut random: impl FnMut() -> io::Result<u64>,
) -> Result<Vec<(Change, u64)>, replica::Error> {
    let mut changes = Vec::new();
    for (peer, wanted) in decisions {
        let id = PatternId::new(&peer.to_string())?;
        let current = decision(&replica.entries(&id)?);
        let is_missing = current != *wanted && current != Some(Decision::Revoked);
        let is_new_decision = !is_retry && wanted.is_some();
        if !is_missing && !is_new_decision {
            continue;
        }

        // The episodes of a damaged pattern are unknown, so they cannot be removed.
        if !replica.lost().contains_key(&replica.key(&id)) {
            changes.push(Change::Remove(id.clone()));
        }
        if let Some(decision) = wanted {
            let suffix = random()?;
            let episode = EpisodeId::new(&format!("{}{suffix:016x}", prefix(*decision)))?;
            changes.push(Change::CiteMissing(id, [episode].into()));
        }
    }

    // Only opinions have a timestamp.
    Ok(changes.into_iter().map(|change| (change, 0)).collect())
}

/// Draws a suffix for [`plan`] from the system's random source.
pub fn random_suffix() -> io::Result<u64> {
    getrandom::u64().map_err(|error| io::Error::other(error.to_string()))
}

/// The start of the episode id that records a decision.
fn prefix(decision: Decision) -> &'static str {
    match decision {
        Decision::Admitted => "admitted-",
        Decision::Revoked => "revoked-",
    }
}

fn decision(entries: &Entries) -> Option<Decision> {
    let is_recorded = |decision: &Decision| {
        let mut episodes = entries.iter().flat_map(|(_, entry)| &entry.episodes);
        episodes.any(|episode| episode.as_str().starts_with(prefix(*decision)))
    };
    [Decision::Revoked, Decision::Admitted]
        .into_iter()
        .find(is_recorded)
}

#[cfg(test)]
mod tests {
    use consilience_crdt::model::ReplicaId;
    use consilience_crdt::replica::Memory;

    use super::*;

    const ADMITTED: Option<Decision> = Some(Decision::Admitted);
    const REVOKED: Option<Decision> = Some(Decision::Revoked);

    fn replica() -> Replica<Memory> {
        let random = Box::new(|| getrandom::u64().unwrap());
        Replica::open("members", ReplicaId(1), Memory::default(), random).unwrap()
    }

    fn write(replica: &mut Replica<Memory>, peer: PeerId, new: Option<Decision>, is_retry: bool) {
        for (change, at) in plan(replica, &[(peer, new)].into(), is_retry, random_suffix).unwrap() {
            replica.write(&change, at).unwrap();
        }
    }

    fn read_all(reader: &mut Reader, replica: &Replica<Memory>) -> MemberList {
        loop {
            let list = reader.read(replica).unwrap();
            if !list.has_more {
                return list;
            }
        }
    }

    #[test]
    fn only_a_new_admission_overrides_a_revocation() {
        let mut replica = replica();
        let mut reader = Reader::default();
        let peer = PeerId::random();
        for (decision, is_retry, expected) in [
            (ADMITTED, true, ADMITTED),
            (REVOKED, true, REVOKED),
            (ADMITTED, true, REVOKED),
            (None, false, REVOKED),
            (ADMITTED, false, ADMITTED),
            (None, false, None),
        ] {
            write(&mut replica, peer, decision, is_retry);
            let list = read_all(&mut reader, &replica);
            assert_eq!(list.decisions.get(&peer), expected.as_ref());
        }
    }

    #[test]
    fn a_lost_decision_counts_as_soon_as_a_peer_restores_it() {
        let mut replica = replica();
        let peer = PeerId::random();
        write(&mut replica, peer, REVOKED, false);
        let key = replica.key(&PatternId::new(&peer.to_string()).unwrap());
        let state = replica.state(&key).unwrap().unwrap();
        replica.lose(key).unwrap();

        let mut reader = Reader::default();
        let damaged = read_all(&mut reader, &replica);
        assert!(damaged.decisions.is_empty() && !damaged.is_complete);

        assert!(replica.restore_lost(state).unwrap());
        let restored = read_all(&mut reader, &replica);
        assert_eq!(restored.decisions, [(peer, Decision::Revoked)].into());
        assert!(restored.is_complete);
    }

    #[test]
    #[ignore = "slow"]
    fn decisions_beyond_the_limit_are_ignored() {
        let mut replica = replica();
        let mut reader = Reader::default();
        for _ in 0..MEMBERS_MAX {
            write(&mut replica, PeerId::random(), REVOKED, false);
        }
        let before = read_all(&mut reader, &replica);
        assert!(before.decisions.len() == MEMBERS_MAX && before.is_complete);

        write(&mut replica, PeerId::random(), REVOKED, false);
        let after = read_all(&mut reader, &replica);
        assert_eq!(after.decisions, before.decisions);
        assert!(!after.is_complete, "earlier decisions must stay in force");
    }
}
