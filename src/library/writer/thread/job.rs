//! The unit of work of the writer thread, and whether it can share a commit.

use super::{Completion, WriterThread};
use crate::error::Result;

/// A unit of work for the writer thread.
pub struct Job {
    /// Does the work, and returns the callback to run after the commit.
    pub run: Box<dyn FnOnce(&mut WriterThread) -> Completion + Send>,
    pub kind: JobKind,
}

#[derive(Clone, Copy)]
pub struct JobKind {
    /// Whether the job needs a commit of its own, because it may roll back.
    pub needs_own_commit: bool,
    /// Whether the job only writes patterns, so that it can run on the fast open path: see
    /// `start.rs`.
    pub is_fast_path: bool,
}

/// A job that is committed on its own.
pub const OWN_COMMIT: JobKind = JobKind {
    needs_own_commit: true,
    is_fast_path: false,
};

/// A job that can share a group commit.
pub const GROUP_COMMIT: JobKind = JobKind {
    needs_own_commit: false,
    is_fast_path: false,
};

impl JobKind {
    /// Creates a job that calls `done` once the result of `run` is durable.
    pub fn job<T: Send + 'static>(
        self,
        run: impl FnOnce(&mut WriterThread) -> Result<T> + Send + 'static,
        done: impl FnOnce(Result<T>) + Send + 'static,
    ) -> Job {
        let run = move |writer: &mut WriterThread| -> Completion {
            let result = run(writer);
            Box::new(move |committed| done(result.and_then(|value| committed.map(|()| value))))
        };

        Job {
            run: Box::new(run),
            kind: self,
        }
    }
}

/// Creates a job that commits its own changes. Its result stands even if the commit that follows
/// it fails, for example because of a merge in another space.
pub fn self_committing<T: Send + 'static>(
    run: impl FnOnce(&mut WriterThread) -> Result<T> + Send + 'static,
    done: impl FnOnce(Result<T>) + Send + 'static,
) -> Job {
    Job {
        run: Box::new(move |writer| {
            let result = run(writer);
            Box::new(move |_| done(result))
        }),
        kind: OWN_COMMIT,
    }
}
