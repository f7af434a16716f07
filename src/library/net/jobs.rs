//! Runs the state machine's store jobs on the writer thread, and collects their results.

use std::future::pending;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};

use consilience_crdt::model::{PatternId, SpaceName};
use libp2p::PeerId;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use super::member_list::{self, Reader};
use super::proto::{Job, JobResult};
use crate::concurrency::lock;
use crate::erasure;
use crate::error::Result;
use crate::writer::{SpaceReplica, Writer};

pub struct Jobs {
    writer: Writer,
    own_id: PeerId,
    /// Unbounded, but each result belongs to a job that the state machine has started.
    sender: UnboundedSender<JobResult>,
    results: UnboundedReceiver<JobResult>,
    /// The member list that was read last, and its reader.
    reader: Option<(SpaceName, Arc<Mutex<Reader>>)>,
    /// The thread of the last [`Job::ShareErasures`].
    sharer: Option<JoinHandle<()>>,
}

impl Jobs {
    pub fn new(writer: Writer, own_id: PeerId) -> Self {
        let (sender, results) = unbounded_channel();
        Self {
            writer,
            own_id,
            sender,
            results,
            reader: None,
            sharer: None,
        }
    }

    /// Waits for a job to end. Cancel safe.
    pub async fn next_result(&mut self) -> JobResult {
        match self.results.recv().await {
            Some(result) => result,
            // Cannot happen while `self` holds a sender.
            None => pending().await,
        }
    }

    /// Starts a job without blocking. Returns its result if that is known at once.
    pub fn start(&mut self, job: Job) -> Option<JobResult> {
        let writer = &self.writer;
        match job {
            Job::CreateSpaces(spaces) => self.create_spaces(spaces),
            Job::CountEvents(space) => {
                let name = space.clone();
                let done = self.report(|count| JobResult::CountEvents(name, count));
                writer.submit(&space, |replica| Ok(count_events(replica)), done);
            }
            Job::CreateMemberList(list) => writer.submit_space(list, |result| {
                if let Err(error) = result {
                    tracing::warn!(%error, "cannot create the member list");
                }
            }),
            Job::ReadMembers(list) => self.read_members(&list),
            Job::WriteMembers {
                list,
                changes,
                is_retry,
            } => {
                let decisions = changes.clone();
                let plan = move |replica: &SpaceReplica| {
                    member_list::plan(replica, &decisions, is_retry, member_list::random_suffix)
                };
                let space = list.clone();
                let done = self.report(|result| JobResult::WriteMembers {
                    list,
                    changes,
                    result: result.map(drop),
                });
                writer.submit_changes(&space, plan, done);
            }
            Job::ReadErasure {
                list,
                request,
                call,
            } => {
                let space = list.clone();
                let read = move |replica: &mut SpaceReplica| {
                    erasure::acknowledgements(replica, &PatternId::new(&request)?)
                };
                let done = self.report(move |done| JobResult::ReadErasure { list, call, done });
                writer.submit(&space, read, done);
            }
            Job::ShareErasures(list) => return self.share_erasures(list),
            Job::RestoreOpinions => writer.rewrite_hidden_opinions(),
            Job::AddSpace(call, space) => {
                let done = self.report(move |result| JobResult::AddSpace(call, result));
                writer.add_space(space, done);
            }
            Job::BeginDrop(space) => {
                let name = space.clone();
                let done = self.report(|result| JobResult::BeginDrop(name, result));
                writer.begin_drop(space, done);
            }
            Job::CancelDrop(space) => writer.cancel_drop(space),
            Job::FinishDrop(space) => {
                let name = space.clone();
                let done = self.report(|result| JobResult::FinishDrop(name, result));
                writer.finish_drop(space, done);
            }
            Job::CheckReplica {
                peer,
                id,
                space,
                versions,
            } => {
                let name = space.clone();
                let done = self.report(move |result| JobResult::CheckReplica {
                    peer,
                    id,
                    space,
                    result,
                });
                writer.check_replica(name, versions, done);
            }
        }
        None
    }

    /// Creates the callback that passes a job's result back to the driver.
    fn report<T, F>(&self, wrap: F) -> impl FnOnce(Result<T>) + Send + use<T, F>
    where
        F: FnOnce(Result<T>) -> JobResult + Send + 'static,
    {
        let sender = self.sender.clone();
        // Sending fails only if the driver has stopped.
        move |result| drop(sender.send(wrap(result)))
    }

    fn create_spaces(&self, spaces: Vec<SpaceName>) {
        let remaining = Arc::new(AtomicUsize::new(spaces.len()));
        let has_failed = Arc::new(AtomicBool::new(false));

        for space in spaces {
            let remaining = remaining.clone();
            let has_failed = has_failed.clone();
            let sender = self.sender.clone();
            self.writer.submit_space(space.clone(), move |result| {
                if let Err(error) = result {
                    tracing::warn!(%space, %error, "cannot create a space that a peer has");
                    has_failed.store(true, Ordering::SeqCst);
                }
                if remaining.fetch_sub(1, Ordering::SeqCst) == 1 {
                    let all_created = !has_failed.load(Ordering::SeqCst);
                    let _ = sender.send(JobResult::CreateSpaces { all_created });
                }
            });
        }
    }

    fn read_members(&mut self, list: &SpaceName) {
        self.reader.take_if(|(previous, _)| previous != list);
        let (_, reader) = self
            .reader
            .get_or_insert_with(|| (list.clone(), Arc::default()));

        let reader = reader.clone();
        let read = move |replica: &mut SpaceReplica| lock(&reader).read(replica);
        let name = list.clone();
        let done = self.report(|result| JobResult::ReadMembers(name, result));
        self.writer.submit(list, read, done);
    }

    /// Sharing waits for several jobs of the writer, so it runs on its own thread.
    fn share_erasures(&mut self, list: SpaceName) -> Option<JobResult> {
        let writer = self.writer.clone();
        let own_id = self.own_id.to_string();
        let done = self.report(JobResult::ShareErasures);
        let spawned = thread::Builder::new()
            .name("consilience-share".into())
            .spawn(move || done(erasure::share(&mut &writer, &list, &own_id)));
        match spawned {
            Ok(thread) => self.sharer = Some(thread),
            Err(error) => return Some(JobResult::ShareErasures(Err(error.into()))),
        }
        None
    }
}

impl Drop for Jobs {
    fn drop(&mut self) {
        // The thread's handle would otherwise keep the writer thread alive, and writing to the
        // directory, after the store has been dropped.
        if let Some(thread) = self.sharer.take() {
            // A panic of the thread has already been reported.
            let _ = thread.join();
        }

        // A command that syncs once may have just received requests.
        if let Some((list, _)) = &self.reader
            && let Err(error) = erasure::share(&mut &self.writer, list, &self.own_id.to_string())
        {
            tracing::debug!(%error, "cannot share erasure requests before the network stops");
        }
    }
}

fn count_events(replica: &SpaceReplica) -> u64 {
    let counters = replica.versions().iter().map(|dot| dot.counter);
    counters.fold(0, u64::saturating_add)
}
