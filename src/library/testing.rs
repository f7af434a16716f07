//! Lets tests reach into real stores: it gives them a log that they control, and scripts the work
//! that a store otherwise does in the background, which is pulls and erasures.

use consilience_crdt::model::SpaceName;
use consilience_crdt::replica::{Client, Error, Next, Outcome, Replica, Server};

use crate::directory::{Heard, Source};
use crate::error::Result;
use crate::process::{Access, Local};
use crate::storage::{SpaceReplica, TemporaryFiles};
use crate::store::{Mode, Store};
use crate::tombstone::space_of;

const LOCAL: &str = "this process has the store open";

/// Creates an in-memory store whose log is in `files`, so that a test can fill its disk.
pub fn store_with_log(files: TemporaryFiles) -> Result<Store> {
    let access = Access::private(Local::with_log(files)?);
    Ok(Store::new(access, Mode::ReadWrite))
}

/// Returns a space and the space of its tombstones.
pub fn with_tombstones(space: &str) -> Result<[SpaceName; 2]> {
    let space = SpaceName::new(space)?;
    let tombstones = space_of(&space);
    Ok([space, tombstones])
}

/// Pulls a space through the writer threads of both stores, as the network does. The connection
/// breaks after `responses_max` responses. The result is then [`Outcome::Busy`].
pub fn pull(to: &Store, from: &Store, space: &SpaceName, responses_max: usize) -> Result<Outcome> {
    Ok(Link::default().pull(to, from, space, responses_max)?.0)
}

/// Pulls a space from the known peer with this id, and records its answer about any lost data, as
/// the network does. A peer without the space answers too.
pub fn pull_from_peer(to: &Store, from: &Store, space: &SpaceName, id: &str) -> Result<Outcome> {
    let (mut outcome, mut link) = Link::default().pull(to, from, space, usize::MAX)?;
    if let Outcome::Merging { .. } = outcome {
        (outcome, link) = link.pull(to, from, space, usize::MAX)?;
    }

    let local = to.local().expect(LOCAL);
    let is_lacked = from.local().expect(LOCAL).writer.space(space).is_none();
    let heard = match (
        link.client.take_answer(),
        local.writer.losses()?.remove(space),
    ) {
        (Some(answer), _) => Some((Source::of(id.into(), &answer), answer.loss)),
        (None, Some(loss)) if is_lacked => Some((Source::OtherPeer(id.into()), loss.id)),
        (None, _) => None,
    };
    if let (Some((source, loss)), Some(directory)) = (heard, local.folder()) {
        Heard::record(directory, &source, &[(space.clone(), loss)]);
    }
    if matches!(outcome, Outcome::UpToDate { .. } | Outcome::Quarantined) {
        to.maintenance().note_whole_source()?;
    }
    Ok(outcome)
}

/// Both ends of the pulls of one space.
#[derive(Default)]
struct Link {
    client: Client,
    server: Server,
}

impl Link {
    fn pull(
        self,
        to: &Store,
        from: &Store,
        space: &SpaceName,
        responses_max: usize,
    ) -> Result<(Outcome, Self)> {
        let [to, from] = [to, from].map(|store| store.local().expect(LOCAL).writer.clone());
        if from.space(space).is_none() {
            return Ok((Outcome::UpToDate { has_all: false }, self));
        }
        to.create_space(space)?;

        let Self {
            mut client,
            mut server,
        } = self;
        let mut next;
        (next, client) = to.run(space, move |replica| Ok((client.pull(replica)?, client)))?;
        for _ in 0..responses_max {
            let requests = match next {
                Next::Send(requests) => requests,
                Next::Wait => Vec::new(),
                Next::Done(outcome) => {
                    to.run(space, Replica::merge_all)?;
                    return Ok((outcome, Self { client, server }));
                }
            };

            let response;
            (response, server) = from.run(space, move |replica| {
                for request in requests {
                    server.receive(replica, request)?;
                }
                let response = server.next(replica)?;
                Ok((response.ok_or(Error::Unexpected("no response"))?, server))
            })?;
            (next, client) = to.run(space, move |replica| {
                Ok((client.receive(replica, response)?, client))
            })?;
        }
        Ok((Outcome::Busy, Self::default()))
    }
}

/// Returns the spaces whose table, shared counts or samples do not follow from their patterns.
pub fn misderived_spaces(store: &Store) -> Result<Vec<SpaceName>> {
    let writer = &store.local().expect(LOCAL).writer;
    let check = |name: &SpaceName, replica: &SpaceReplica| {
        Ok(replica
            .storage()
            .check_derived_rows()
            .err()
            .map(|_| name.clone()))
    };
    let results = writer.inspect_each(writer.spaces(), check)?;
    Ok(results.into_iter().flatten().collect())
}

/// Makes the next pulls compare Merkle roots, as a store with large patterns does once an hour.
pub fn resume_roots(store: &Store) -> Result<()> {
    let local = store.local().expect(LOCAL);
    for space in local.writer.spaces() {
        local.writer.inspect(&space, |replica| {
            replica.resume_root();
            Ok(())
        })?;
    }
    Ok(())
}

/// Carries out the erasures that are due, as an idle store does after its backoff.
pub fn finish_erasures(store: &Store) -> Result<()> {
    let local = store.local().expect(LOCAL);
    local.writer.commits()?;
    local.eraser.review()
}
