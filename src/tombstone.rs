//! Tombstones, which keep consolidation engines from restoring manually removed data.
//!
//! A pattern that was removed, or had episodes retracted, has a **tombstone**: a pattern with the
//! same id in a hidden companion space. That space is replicated along with the main one, and
//! exists as soon as any node has a feed for it, uses its trash or sets its belief threshold. A
//! tombstone holds the episodes and the embedding of the removed pattern, plus **markers**: episodes
//! that start with a NUL character and record what has happened since.
//!
//! This module performs no I/O. It turns patterns and tombstones into verdicts and into changes,
//! which its callers store. `docs/design/engines.md` gives the reasons for the design.
//!
//! # The rules
//!
//! [`judge`] gives the [`Verdict`] on a **candidate**: a stored pattern, or an engine's report.
//! Readers of beliefs, feeds, the trash and removals all ask it, and decide nothing themselves.
//!
//! Which tombstones apply:
//!
//! 1. A tombstone is **active** from the removal of its pattern until a manual write to that id or
//!    a restore. A retraction of episodes does not make it active.
//! 2. A tombstone **covers** the stored pattern with its id. In a space that has a feed by meaning,
//!    it also covers the patterns with a similar embedding, except for its **survivors**: those
//!    that were visible and kept at the time of the removal. If it records no survivors, as after a
//!    removal of more than 100 patterns, it covers only the similar patterns with which it shares
//!    an episode.
//! 3. A report by id is judged against the tombstone with its id. If no pattern has that id, it is
//!    also judged against the similar tombstones whose old evidence it cites.
//! 4. A report by meaning is judged against all similar tombstones, and the one with the id under
//!    which it would be stored. The exception is a report that is at least as close to a visible
//!    pattern as to any tombstone. Unless that pattern has an active tombstone itself, the report
//!    is only judged against the tombstones that cover the pattern.
//!
//! The verdict:
//!
//! 5. A tombstone is ignored if it is inactive, or if it covers a pattern with a manual write. If
//!    no tombstone remains, the candidate is [`Verdict::Unaffected`]. Otherwise, the evidence of the
//!    remaining tombstones is pooled.
//! 6. **Old** evidence is the episodes of the removed pattern, those that engines wrote before
//!    their node knew of the removal, and those that were reported before a later removal of a
//!    covered pattern.
//! 7. **New** evidence is the episodes that the tombstones record as reported since the removal,
//!    and those of a report that is about to be recorded. An old or retracted episode is never new.
//! 8. The episodes of the covered patterns are not new evidence, because their author may not have
//!    known of the removal. They count only if earlier versions wrote all of the tombstones, since
//!    those versions let a pattern return without recording why.
//! 9. With more new evidence than old, the candidate has [`Verdict::Returned`]. If it would take
//!    the episodes of the covered patterns to get there, it is [`Verdict::Unconfirmed`]. Otherwise,
//!    a tie included, it is [`Verdict::Suppressed`].
//!
//! Readers hide an unconfirmed or suppressed pattern, and feeds do not store such a report. A
//! report that returns is stored with only the new evidence. Whatever the verdict, an engine cannot
//! add a retracted episode again.

mod content;
mod coverage;
mod evidence;
mod index;
mod marker;
mod record;
mod restore;
mod survivors;
#[cfg(test)]
mod tests;
mod threshold;
mod updates;
mod verdict;

pub use self::content::{expire, keep_content, real_embedding, real_label, without_text};
pub use self::coverage::{Overrides, Related, Suspect};
pub use self::evidence::Admission;
pub use self::index::{Entry, TombstoneIndex};
pub use self::marker::{BY_MEANING, THRESHOLD_SETTING, space_of};
pub use self::record::Tombstone;
pub use self::threshold::Threshold;
pub use self::updates::{restore, retracted, updates_for};
pub use self::verdict::{Candidate, Cover, Judgement, Verdict, judge};
