//! Both ends of an inquiry, with which a damaged node learns who has a replica of its spaces.
//!
//! Offers cannot tell that. A peer may withhold its replica, and its space of the same name may be
//! an unrelated one.

use std::collections::BTreeMap;

use consilience_crdt::model::codec::digest;
use consilience_crdt::model::{Digest, SpaceName};
use consilience_crdt::replica::LossId;

use super::channel::{Channel, FRAME_TIMEOUT, Fault, Shared};
use crate::concurrency::unblock;
use crate::directory::Heard;
use crate::net::proto::wire::{BATCH_SPACES_MAX, Holding, SoughtSpace, StreamMessage};
use crate::writer::unknown_spaces;

/// The most actors in one inquiry, which then takes less than a megabyte.
const ACTORS_MAX: usize = 65_536;

fn name_digest(space: &SpaceName) -> Digest {
    digest(space.as_str().as_bytes())
}

/// Returns the losses that the peer with this id has yet to answer for, each with its id.
pub async fn unheard(shared: &Shared, peer: &str) -> Result<Vec<(SpaceName, LossId)>, Fault> {
    let mut losses = shared.writer.losses()?;
    losses.retain(|space, loss| loss.concerns_others && *space != unknown_spaces());
    let Some(directory) = shared.directory.clone().filter(|_| !losses.is_empty()) else {
        return Ok(Vec::new());
    };

    let heard = unblock(move || Heard::read(&directory)).await;
    let losses = losses.into_iter().map(|(space, loss)| (space, loss.id));
    Ok(losses
        .filter(|(space, loss)| !heard.has_peer(peer, space, loss))
        .collect())
}

/// Asks about the first of `spaces`, and about as many more as fit into one message.
pub async fn ask(channel: &mut Channel, mut spaces: Vec<SpaceName>) -> Result<Vec<Holding>, Fault> {
    spaces.truncate(BATCH_SPACES_MAX);
    let job = channel.shared.run_batch(move |replicas| {
        let mut sought = Vec::new();
        let mut total = 0;
        for space in spaces {
            let actors = &replicas.get(&space)?.versions().dots;
            total += actors.len();
            if total > ACTORS_MAX && !sought.is_empty() {
                break;
            }
            sought.push(SoughtSpace {
                name: name_digest(&space),
                actors: (total <= ACTORS_MAX).then(|| actors.keys().copied().collect()),
            });
        }
        Ok(sought)
    });
    let sought = job.await?;

    let count = sought.len();
    channel.send(StreamMessage::Inquiry(sought)).await?;
    let holdings: Vec<Holding> = channel.receive(FRAME_TIMEOUT).await?;
    if holdings.len() != count {
        return Err(Fault::Peer(
            "it sent an invalid answer to an inquiry".into(),
        ));
    }
    Ok(holdings)
}

/// Answers an inquiry.
pub async fn answer(channel: &mut Channel, sought: Vec<SoughtSpace>) -> Result<(), Fault> {
    if sought.len() > BATCH_SPACES_MAX {
        return Err(Fault::Peer("it asked about too many spaces".into()));
    }
    let shared = &channel.shared;
    let with_digest = |space: SpaceName| (name_digest(&space), space);
    let stored: BTreeMap<_, _> = shared
        .writer
        .spaces()
        .into_iter()
        .map(with_digest)
        .collect();

    let job = shared.run_batch(move |replicas| {
        let mut related = Vec::new();
        for SoughtSpace { name, actors } in sought {
            let Some(space) = stored.get(&name) else {
                related.push(None);
                continue;
            };
            let replica = replicas.get(space)?;
            // A merge adds its version vector last.
            let is_related = replica.is_merging()
                || actors.is_none_or(|actors| {
                    actors.iter().any(|actor| replica.versions().get(actor) > 0)
                });
            related.push(is_related.then(|| space.clone()));
        }
        Ok(related)
    });
    let related = job.await?;

    let holding = |space: Option<SpaceName>| match space {
        None => Holding::Nothing,
        Some(space) if shared.offered.borrow().spaces().contains_key(&space) => Holding::Offered,
        Some(_) => Holding::Withheld,
    };
    let holdings: Vec<_> = related.into_iter().map(holding).collect();
    channel.send(holdings).await
}
