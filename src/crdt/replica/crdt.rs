//! A replica as a CRDT, in the traits of the `crdts` crate.
//!
//! [`CvRDT`] merges two states, and [`CmRDT`] applies one event. Both run the code that nodes run,
//! so `tests/crdt/laws.rs` checks the laws of the real merge. The traits cannot report
//! a storage error, so only in-memory replicas implement them.

use std::convert::Infallible;

use crdts::{CmRDT, CvRDT};

use super::apply::{Applied, Verified};
use super::error::{Error, Result};
use super::memory::Memory;
use super::pull::client::Client;
use super::pull::message::Outcome;
use super::pull::server::pull_with;
use super::state::Replica;
use super::storage::Storage;
use crate::model::Event;

impl<S: Storage> Replica<S> {
    /// Pulls from `peer` in process, with the same protocol that nodes use over the network, and
    /// completes any merge.
    pub fn pull_from<T: Storage>(&mut self, peer: &mut Replica<T>) -> Result<Outcome> {
        let mut client = Client::default();
        let outcome = pull_with(peer, |response| match response {
            None => client.pull(self),
            Some(response) => client.receive(self, response),
        })?;
        self.merge_all()?;
        Ok(outcome)
    }
}

/// After a fork, `a.merge(b)` may be incomplete until `b` has merged `a`.
impl CvRDT for Replica<Memory> {
    type Validation = Infallible;

    fn validate_merge(&self, _: &Self) -> Result<(), Infallible> {
        Ok(())
    }

    fn merge(&mut self, mut other: Self) {
        other
            .merge_all()
            .and_then(|()| self.pull_from(&mut other))
            .expect("in-memory storage cannot fail");
    }
}

/// The error for an event that cannot be applied yet.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[error("event cannot be applied: {0:?}")]
pub struct NotNext(Applied);

impl CmRDT for Replica<Memory> {
    type Op = Event;
    type Validation = NotNext;

    fn validate_op(&self, event: &Event) -> Result<(), NotNext> {
        // A malformed event never becomes ready.
        let Verified { event, hash } =
            Verified::new(event.clone()).map_err(|_| NotNext(Applied::Early))?;
        let event = self.renamed(event, hash).ok_or(NotNext(Applied::Early))?;
        match self.check(&event, hash) {
            Ok(Applied::New | Applied::Known) => Ok(()),
            Ok(other) => Err(NotNext(other)),
            Err(_) => Err(NotNext(Applied::Early)),
        }
    }

    /// Applies an event that [`CmRDT::validate_op`] accepts, and ignores others.
    fn apply(&mut self, event: Event) {
        let applied = Replica::apply(self, &event);
        debug_assert!(
            !matches!(applied, Err(Error::Storage(_))),
            "in-memory storage cannot fail"
        );
    }
}
