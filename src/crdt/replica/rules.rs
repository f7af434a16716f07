//! Names the rules that convergence depends on, so that tests can disable one at a time and show
//! that it is needed.

use std::cell::Cell;

/// A rule that replication depends on. For each, a history in `tests` fails without it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    /// An event is applied only directly after the previous one of its actor.
    InOrder,
    /// An event is applied only after all events that it removes. Otherwise their entries would be
    /// resurrected when they arrive.
    Causal,
    /// A catch-up refetches patterns that changed on the peer since the comparison.
    ChangedThere,
    /// A catch-up refetches patterns that changed locally since the comparison.
    ChangedHere,
    /// Remote events are not applied during a merge. The peer may already have removed their
    /// entries, and would never send that removal again.
    Pause,
    /// A merge stores its progress in the same batch as its result. Otherwise a repeated merge step
    /// would resurrect entries removed after it.
    Progress,
    /// Each index batch includes the log position up to which the index is complete.
    Position,
    /// An unfinished merge completes before later log records are replayed. Otherwise it would
    /// resurrect entries that they remove.
    MergeFirst,
    /// A local write during a merge carries all of its embeddings and texts. Otherwise a replay,
    /// which completes the merge first, could find them removed.
    AttachContents,
    /// Compaction drops a record only if every pattern it refers to has a later snapshot.
    Snapshot,
    /// Any state with the digest of a lost pattern restores it.
    Digest,
    /// After a fork, the reader of an older file translates its events to their unique dots,
    /// because the writer may never do so.
    TranslateDots,
    /// Shared folder files carry the hash of each actor's newest event, which reveals forks.
    Hashes,
    /// Files and dumps name the forked actors.
    Forks,
    /// Opinions that a store wrote before it was cloned are hidden by newer ones, not replaced.
    Hide,
    /// A catch-up does not log the entries that this replica has removed, which may be erased.
    SkipRemoved,
    /// An erasure request is due again when the replicas that it concerns change.
    Stamp,
    /// The digest of a version vector covers the hash of each actor's newest event. Otherwise a
    /// fork would pass for damage.
    DigestHashes,
    /// The digest of a version vector covers the forked actors. Otherwise they would not spread.
    DigestForks,
    /// An abridged state is used only if it has the peer's digest once it is completed. Otherwise
    /// a retracted episode would stay.
    VerifyAbridged,
    /// The blocks of a large pattern are written before its head. Otherwise a crash could take the
    /// pattern's only row before its episodes are in blocks.
    BlocksFirst,
    /// A large pattern that a crash has left half written is repaired before the log is replayed.
    /// Otherwise its head would not match its blocks.
    RepairTorn,
    /// The repair must reproduce the checksum. A replayed fork would otherwise drop episodes.
    VerifyRollback,
    /// After a crash, the table of episodes and the shared counts are derived again.
    DeriveTorn,
    /// A change to the table of episodes also changes the shared counts.
    SharedCounts,
    /// The writer also retracts the deleted episodes that meet through the changes of a peer.
    RetractForPeers,
    /// A space whose rows have changed without a check is searched for deleted episodes.
    SearchUnchecked,
}

thread_local! { static OFF: Cell<Option<Rule>> = const { Cell::new(None) }; }

impl Rule {
    /// Whether the rule is in force on this thread. Without the feature `internals`, it always is.
    pub fn holds(self) -> bool {
        cfg!(not(feature = "internals")) || OFF.get() != Some(self)
    }

    /// Returns the rule that is switched off on this thread.
    #[cfg(feature = "internals")]
    pub fn switched_off() -> Option<Self> {
        OFF.get()
    }
}

/// Runs a closure on this thread with one rule switched off.
#[cfg(feature = "internals")]
pub fn without<T>(rule: Option<Rule>, run: impl FnOnce() -> T) -> T {
    let before = OFF.replace(rule);
    let result = run();
    OFF.set(before);
    result
}
