//! Jobs that use the replicas of several spaces, and so share one commit.

use consilience_crdt::model::SpaceName;

use super::handle::Writer;
use super::thread::WriterThread;
use super::thread::job::GROUP_COMMIT;
use crate::error::Result;
use crate::storage::SpaceReplica;

/// The replicas of all spaces, as a job of [`Writer::submit_batch`] sees them.
pub struct Replicas<'a>(&'a mut WriterThread);

impl Replicas<'_> {
    /// Returns the replica of a space. Fails if the space does not exist.
    pub fn get(&mut self, space: &SpaceName) -> Result<&mut SpaceReplica> {
        self.0.replica(space)
    }
}

impl Writer {
    /// Like [`Writer::submit`], for any number of spaces. `done` gets an error if the commit fails.
    pub fn submit_batch<T: Send + 'static>(
        &self,
        run: impl FnOnce(&mut Replicas<'_>) -> T + Send + 'static,
        done: impl FnOnce(Result<T>) + Send + 'static,
    ) {
        self.send(GROUP_COMMIT.job(move |writer| Ok(run(&mut Replicas(writer))), done));
    }
}
