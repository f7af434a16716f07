//! Compacts the whole log on request, for an erasure, a repair or `compact`.
//!
//! The pass cuts at the end of the log, so no earlier record survives it. A pass that is already in
//! progress has an earlier cut, and is finished first. The caller's thread submits one step at a
//! time, and does the waiting for the index, so that the writer thread does not have to.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use consilience_crdt::model::SpaceName;
use consilience_crdt::replica::Position;
use tracing::Span;

use super::state::{Origin, Pass};
use crate::concurrency::lock;
use crate::error::{Error, ErrorKind, Result};
use crate::platform::environment;
use crate::storage::Index;
use crate::writer::handle::Writer;
use crate::writer::system::milliseconds;
use crate::writer::thread::WriterThread;
use crate::writer::thread::job::OWN_COMMIT;

/// How often a request lets the index fail. The writer thread then rebuilds it, in memory if it
/// cannot be written.
const REBUILDS_MAX: usize = 2;

/// Why the log is rewritten.
#[derive(Clone)]
enum Request {
    Compaction,
    /// The function tells whether a space may hold data that is being erased.
    Erasure(Arc<dyn Fn(&SpaceName) -> bool + Send + Sync>),
}

impl Request {
    /// Whether the copies of this space's data must be discarded, because they may hold what has
    /// been removed: the states that a catch-up has fetched, and what readers have derived.
    fn resets(&self, space: &SpaceName) -> bool {
        match self {
            Self::Compaction => true,
            Self::Erasure(is_erased) => is_erased(space),
        }
    }
}

/// The state of a request after one of its steps.
struct Progress {
    /// The cut of the request's own pass, once that has begun.
    cut: Option<Position>,
    is_finished: bool,
    /// The index, and whether the next step syncs it.
    index: Arc<dyn Index>,
    is_syncing: bool,
}

impl Writer {
    /// Rewrites the log without outdated records and expired text. Fails if the log has damaged
    /// records or missing contents: rewriting it could lose patterns, so that is left to a repair.
    pub fn compact(&self) -> Result<()> {
        self.check_no_damaged_records()?;
        self.check_no_missing_contents()?;
        self.expire_all(milliseconds(environment::now()))?;
        self.rewrite()
    }

    /// Like [`Writer::compact`], but keeps what catch-ups have fetched for other spaces. Any peer
    /// can cause an erasure at any time, so this also keeps text whose expiry is not confirmed.
    pub fn compact_for_erasure(
        &self,
        is_erased: impl Fn(&SpaceName) -> bool + Send + Sync + 'static,
    ) -> Result<()> {
        self.check_no_damaged_records()?;
        self.expire_all(self.shared.confirmed_time.load(Ordering::Relaxed))?;
        self.rewrite_and_renew(&Request::Erasure(Arc::new(is_erased)))
    }

    /// Renews the index, and deletes the other files that may have data of the erased spaces. Fails
    /// if the log has damaged records, because only the index shows which patterns they affect.
    pub fn purge_derived_files(&self, is_erased: impl Fn(&SpaceName) -> bool) -> Result<()> {
        self.check_no_damaged_records()?;
        let _maintenance = lock(&self.shared.maintenance);
        self.purge_index(&is_erased)
    }

    fn check_no_damaged_records(&self) -> Result<()> {
        let records = self.damaged_records()?;
        if records > 0 {
            let message =
                format!("the log has damaged records ({records}): repair the store first");
            return Err(Error::new(ErrorKind::Damaged, message));
        }
        Ok(())
    }

    /// Copies all readable data to new log files and deletes the old ones. Fails if there is not
    /// enough free disk space.
    pub fn rewrite(&self) -> Result<()> {
        self.rewrite_and_renew(&Request::Compaction)
    }

    /// Runs the pass in progress, if there is one, until it ends or cannot go on.
    pub(in crate::writer) fn finish_pass(&self) {
        let step = |writer: &mut WriterThread| Ok(writer.step_in_background());
        while let Ok(true) = self.wait(OWN_COMMIT, step) {}
    }

    fn rewrite_and_renew(&self, request: &Request) -> Result<()> {
        let _maintenance = lock(&self.shared.maintenance);
        let _span = tracing::debug_span!("compaction", kind = %"rewrite").entered();
        let result = self.rewrite_log(request);
        let result = result.and_then(|()| self.purge_index(&|space| request.resets(space)));
        tracing::debug!(ok = result.is_ok(), "compaction ended");
        result
    }

    fn rewrite_log(&self, request: &Request) -> Result<()> {
        let rebuilds = || self.inspect_store(|writer| Ok(writer.rebuilds));
        let first = rebuilds()?;
        let mut known = first;
        let mut cut = None;
        loop {
            let request = request.clone();
            let span = Span::current();
            let step = move |writer: &mut WriterThread| writer.step_request(cut, &request, &span);
            let progress = match self.wait(OWN_COMMIT, step) {
                Ok(progress) => progress,
                Err(error) => {
                    let before = std::mem::replace(&mut known, rebuilds()?);
                    if known == before || known > first + REBUILDS_MAX {
                        return Err(error);
                    }
                    continue;
                }
            };
            if progress.is_finished {
                return Ok(());
            }

            cut = progress.cut;
            // The writer thread handles a failure.
            drop(progress.index.drain());
            if progress.is_syncing {
                drop(progress.index.sync());
            }
        }
    }
}

impl WriterThread {
    /// Runs one step for a request. `cut` is that of the previous step.
    fn step_request(
        &mut self,
        mut cut: Option<Position>,
        request: &Request,
        span: &Span,
    ) -> Result<Progress> {
        self.check_open()?;
        self.resume_pass(Origin::Request, || span.clone())?;
        let is_finished = self.compaction.pass.is_none()
            && cut.is_some_and(|cut| cut <= lock(&self.disk).log().start());

        if self.compaction.pass.is_some() {
            self.step_pass()?;
        } else if !is_finished && self.merging_spaces.is_empty() {
            // Otherwise the commit after this job advances the merges.
            cut = Some(self.begin_request(request, span.clone())?);
        }
        Ok(Progress {
            cut,
            is_finished,
            index: self.index.clone(),
            is_syncing: self.compaction.pass.as_ref().is_some_and(Pass::is_syncing),
        })
    }

    /// Begins a pass at the end of the log, and returns its cut. Fails without writing anything
    /// unless the disk has space for all of it.
    fn begin_request(&mut self, request: &Request, span: Span) -> Result<Position> {
        let mut size = self.live_size();
        for (name, replica) in &self.replicas {
            if !request.resets(name) {
                size = size + replica.fetched_size();
            }
        }
        self.check_space_for(size)?;

        for (name, replica) in &mut self.replicas {
            if request.resets(name) {
                replica.drop_fetched()?;
                self.touched_spaces.insert(name.clone());
                replica.storage().mark_changed();
            }
        }
        let cut = lock(&self.disk).seal_files()?;
        self.begin_pass(cut, Origin::Request, span)?;
        Ok(cut)
    }
}
