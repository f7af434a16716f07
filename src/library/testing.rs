//! Lets tests reach into real stores: it gives them a log that they control, and scripts the work
//! that a store otherwise does in the background, which is pulls and erasures.

use consilience_crdt::model::SpaceName;
use consilience_crdt::replica::{Client, Error, Next, Outcome, Replica, Server};

use crate::process::{Access, Local};
use crate::storage::{SpaceReplica, TemporaryFiles};
use crate::store::{Mode, Store};
use crate::tombstone::space_of;
use crate::writer::Result;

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
    let [to, from] = [to, from].map(|store| store.local().expect(LOCAL).writer.clone());
    if from.space(space).is_none() {
        return Ok(Outcome::UpToDate { has_all: false });
    }
    to.create_space(space)?;

    let mut server = Server::default();
    let (mut next, mut client) = to.run(space, |replica| {
        let mut client = Client::default();
        Ok((client.pull(replica)?, client))
    })?;
    for _ in 0..responses_max {
        let requests = match next {
            Next::Send(requests) => requests,
            Next::Wait => Vec::new(),
            Next::Done(outcome) => {
                to.run(space, Replica::merge_all)?;
                return Ok(outcome);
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
    Ok(Outcome::Busy)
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
