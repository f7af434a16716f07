//! Abridged states, which leave out the episodes that the client of a catch-up should already have.
//!
//! The server omits the episodes of the entries that the client's version vector covers. It still
//! sends every dot, opinion and description, and the digest of the whole state.
//!
//! The client's copy of such an entry can differ, because entries shrink: either side may have
//! retracted an episode. Using that copy unchecked would keep a retracted episode, and the repair
//! of the differing roots would then restore it on every node. So the client accepts the completed
//! state only if it has the server's digest, and otherwise asks for the whole one. The log and the
//! merge never see an abridged state.

use std::collections::BTreeSet;

use super::bitmap;
use super::message::Abridgement;
use crate::model::codec::entries_digest;
use crate::model::{Digest, Dot, Entries, Entry, Versions};
use crate::replica::error::Result;
use crate::replica::rules::Rule;
use crate::replica::state::AnyReplica;
use crate::replica::storage::State;

/// The total length of the episode ids in a state.
pub(super) fn id_bytes(entries: &Entries) -> usize {
    let episodes = entries.iter().flat_map(|(_, entry)| &entry.episodes);
    episodes.map(|episode| episode.as_str().len()).sum()
}

/// Abridges entries whose digest is `digest`, for a client with these versions.
///
/// Returns `None` unless that omits at least half of the episodes. The rest would be sent twice if
/// the client could not complete the state.
pub(super) fn abridge(
    entries: &Entries,
    digest: Digest,
    client: &Versions,
) -> Option<(Entries, Abridgement)> {
    let is_omitted = |(dot, entry): (&Dot, &Entry)| {
        client.get(&dot.actor) >= dot.counter && !entry.episodes.is_empty()
    };
    let count = |(_, entry): (&Dot, &Entry)| entry.episodes.len();
    let omitted: usize = entries
        .iter()
        .filter(|item| is_omitted(*item))
        .map(count)
        .sum();
    if omitted == 0 || 2 * omitted < entries.iter().map(count).sum() {
        return None;
    }

    let abridged = entries.iter().map(|(dot, entry)| {
        if is_omitted((dot, entry)) {
            (dot.clone(), with_episodes_of(entry, None))
        } else {
            (dot.clone(), entry.clone())
        }
    });
    let abridgement = Abridgement {
        digest,
        omitted: bitmap::pack(entries.iter().map(is_omitted)),
    };
    Some((abridged.collect(), abridgement))
}

/// Returns the entries of an abridged state with the omitted episodes, or `None` if this replica
/// has other episodes than the peer.
///
/// The episodes come from a state that a catch-up has fetched earlier, which reflects the peer's
/// retractions, or else from this replica's own entries.
pub(super) fn complete(
    replica: &AnyReplica,
    state: &State,
    abridgement: &Abridgement,
) -> Result<Option<Entries>> {
    let omitted = bitmap::unpack(&abridgement.omitted, state.entries.len())?;
    let key = replica.key(&state.pattern);
    let fetched = replica.fetched_state(&key)?.map(|fetched| fetched.entries);
    let sources = [fetched.unwrap_or_default(), replica.entries_at(&key)?];

    let entries = state.entries.iter().zip(omitted);
    let entries = entries.map(|((dot, entry), is_omitted)| {
        if is_omitted {
            let source = sources.iter().find_map(|source| source.get(dot));
            (dot.clone(), with_episodes_of(entry, source))
        } else {
            (dot.clone(), entry.clone())
        }
    });
    let entries: Entries = entries.collect();
    let is_whole = entries_digest(&entries) == abridgement.digest;
    Ok((is_whole || !Rule::VerifyAbridged.holds()).then_some(entries))
}

/// Copies an entry, but with the episodes of `source`, or with none.
fn with_episodes_of(entry: &Entry, source: Option<&Entry>) -> Entry {
    Entry {
        episodes: source.map_or_else(BTreeSet::new, |source| source.episodes.clone()),
        opinion: entry.opinion,
        description: entry.description.clone(),
    }
}
