//! Tombstones, which keep consolidation engines from restoring manually removed data.
//!
//! A pattern that was removed, or had episodes retracted, has a **tombstone**: a pattern with the
//! same id in a hidden companion space. That space is replicated along with the main one, and
//! exists as soon as any node has a feed for it, uses its trash or sets its belief threshold. An
//! erasure creates it too, but only for its mark: see `erased/marks.rs`. A
//! tombstone holds the episodes and the embedding of the removed pattern, plus **markers**:
//! episodes that start with a NUL character and record what has happened since.
//!
//! This module performs no I/O. It turns patterns and tombstones into verdicts and into changes,
//! which its callers store. `docs/design/engines.md` gives the reasons for the design.
//!
//! # The rules
//!
//! `verdict::judge` gives the [`Verdict`] on a **candidate**: a stored pattern, or an engine's
//! report. Readers of beliefs, feeds, the trash and removals all ask it.
//!
//! Which tombstones apply:
//!
//! 1. A tombstone is **active** from the removal of its pattern until a restore, or a manual write
//!    to a pattern that it covers. A retraction of episodes does not make it active.
//! 2. A tombstone **covers** the stored pattern with its id. In a space that has a feed by meaning,
//!    it also covers the patterns with a similar embedding, except for its **survivors**: those
//!    that remained visible after the removal. If survivors were not recorded at all, as in a
//!    removal of more than 100 patterns, it covers only the similar patterns that cite one of its
//!    old or reported episodes. A pattern that a feed undid stays covered without its embedding.
//!    A pattern that has lost its embedding to a deletion, an erasure or damage is matched by
//!    its episodes: a retraction covers it if it cites a retracted episode, and a removal if it
//!    cites only old or retracted ones. The continuations of a survivor are survivors too.
//! 3. A report by id is judged against the tombstone with its id. If no pattern has that id, it is
//!    also judged against the similar tombstones whose old evidence it cites, or that were
//!    removed **forever**.
//! 4. A report by meaning goes to its **target**: the most similar visible pattern, or else its own
//!    id. If the target is a pattern without an active tombstone, and no tombstone is closer to the
//!    report, the report is judged against the tombstones that cover the target. Otherwise, it is
//!    judged against the target's tombstone and all similar ones. To be closer than one of its
//!    survivors, a tombstone must be so by more than the rounding error of its embedding.
//!
//! The verdict:
//!
//! 5. A tombstone is ignored if it is inactive, or if it covers a pattern with a manual write and
//!    is therefore about to be deactivated. If no tombstone remains, the candidate is
//!    [`Verdict::Unaffected`]. Otherwise, the evidence of the remaining tombstones is pooled.
//! 6. **Old** evidence is the episodes of the removed pattern, those that engines wrote before
//!    their node knew of the removal, and those that were reported before the latest removal of any
//!    of the pooled tombstones' patterns. It also includes the **backlog**: the unrecorded episodes
//!    whose time, or else the explicit time of their report, is before that of a removal.
//! 7. **New** evidence is the episodes that the tombstones record as reported since the removal,
//!    and those of a report that is about to be recorded. An old or retracted episode is never new.
//!    Feeds do not record the episodes of another node's unconfirmed pattern.
//! 8. The episodes of the covered patterns are not new evidence, because their author may not have
//!    known of the removal. They only count as new if no tombstone has the marker `tracked`, since
//!    a pattern can have returned against such tombstones without a record of why.
//! 9. With more new evidence than old, the candidate has [`Verdict::Returned`]. If it would take
//!    the episodes of the covered patterns to get there, it is [`Verdict::Unconfirmed`]. Otherwise,
//!    a tie included, it is [`Verdict::Suppressed`].
//! 10. A candidate that would return is [`Verdict::Overruled`] if a tombstone was removed forever,
//!     or if it needs evidence that is recorded without `in-time-` and may be backlog. Such
//!     evidence counts only if there are covered patterns, and the latest of their times, if they
//!     have any, is not before the removal.
//! 11. Evidence keeps its weight when its episode is deleted. An old episode leaves a
//!     **placeholder**. A reported one leaves its digest, unless the removal has no time. A
//!     candidate is overruled if it would return only without these digests. What was deleted
//!     before a removal is not old evidence for it: removing a pattern again drops the digests of
//!     new evidence from its own tombstone.
//!
//! Readers hide an unconfirmed, suppressed or overruled pattern, apart from a manual opinion on it,
//! and feeds do not store such a report. They never undo an overruled pattern. A report that
//! returns is stored with only the new evidence. Whatever the verdict, an engine cannot add a
//! retracted episode again, nor an erased, deleted or unmatched one to any pattern.
//!
//! # Limits
//!
//! - Survivors are recorded for up to 100 patterns in one removal, each with fewer than 100 similar
//!   ones. Their episodes are recorded until the tombstone holds about 16,384 episodes. Beyond
//!   that, a survivor keeps any retracted episode that an offline engine adds.
//! - A deletion or an erasure can destroy a pattern's embedding while an offline engine adds
//!   episodes to it. A later report can give the pattern an embedding again. If the user removes it
//!   first, feeds drop its episodes from all reports, but any other episode can start the belief
//!   again. Beyond the limits on survivors, its tombstone applies only to its own id.
//! - If a damaged log has lost the whole event with a pattern's embedding, nothing records that the
//!   pattern had one. Only the tombstone with its own id then covers it.
//! - The episodes that an offline engine wrote count as old only once a feed has undone them. Those
//!   that are deleted before that do not count at all.
//! - If an offline engine adds an episode to a pattern whose embedding was erased, the removal of a
//!   similar pattern hides that episode only if the removed pattern cited it.
//! - An episode whose id has more than 250 bytes never counts as new evidence.

mod content;
mod coverage;
mod deleted;
mod erased;
mod evidence;
mod exemptions;
mod hints;
mod index;
mod marker;
mod record;
mod restore;
mod retired;
mod sentinel;
mod survivors;
mod tally;
#[cfg(test)]
mod tests;
mod threshold;
mod unmatched;
mod updates;
mod verdict;

pub use self::content::{
    expire, has_lost_text, keep_content, keeps_content, keeps_mean, keeps_text, kept_opinions,
    real_embedding, real_label, rivals,
};
pub use self::coverage::{CoveredPattern, Overrides, Related};
pub use self::deleted::{ErasedHeader, Mentions, Retraction, deleted_digest, deletion_updates};
pub use self::erased::Erased;
pub use self::erased::copies::EngineCopy;
pub use self::erased::marks::{Extent, MARK_PREFIX, Marks, NewMark, UNTRACKED, untracked};
pub use self::evidence::{Admission, EpisodeTimes, Evidence};
pub use self::exemptions::SharedEpisodes;
pub use self::index::{TombstoneIndex, Tombstones};
pub use self::marker::salt::{Salt, tombstones_of};
#[cfg(feature = "internals")]
pub use self::marker::salted;
pub use self::marker::{
    ANY_EVIDENCE, BY_MEANING, EpisodeDigest, THRESHOLD_SETTING, has_engine_writes, is_blank,
    is_flag, is_marker, is_sentinel, source_of, space_of,
};
pub use self::record::Tombstone;
pub use self::retired::RetiredHeader;
pub use self::sentinel::{Sentinel, holds_digests};
pub use self::threshold::Threshold;
pub use self::updates::{
    Source, cited_again, forever, retracted, retraction_updates, updates_for, written_again,
};
pub use self::verdict::Verdict;
