//! The calls that a store accepts, and their dispatch.
//!
//! Local and remote callers use the same [`Call`] type and the same [`dispatch`] function. A result
//! is only serialized when it goes to another process.

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::continuations::continuations;
use super::local::Local;
use super::network::NetworkCall;
use super::reply::Reply;
use super::survivors::record_survivors;
use crate::model::{Change, Dot, EpisodeId, Key, Metadata, PatternId, SpaceName, Versions};
use crate::replica::erasure::{self, Erasure, Review};
use crate::replica::{BatchOutcome, Client, Position, Response, State, VersionRow};
use crate::search::Selection;
use crate::writer::{Cursor, Result, SpaceReplica, Writes};

/// See [`Call::Version`].
pub const VERSION: u32 = 6;
/// How long to wait for a response before the lock holder counts as unresponsive. Blocking calls
/// add their own timeout.
pub const TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for full scans, and for writes, which can queue behind them.
const LONG_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// A request to the store.
///
/// Different versions of the program can share a store, so the encoding of an existing call and its
/// response must never change. Add a new variant instead.
#[derive(Clone, Serialize, Deserialize)]
pub enum Call {
    Spaces,
    CreateSpace(SpaceName),
    View(SpaceName),
    Get(SpaceName, PatternId),
    Ids(SpaceName, Key),
    Page(SpaceName, Key),
    Citing(SpaceName, EpisodeId),
    /// Like `FullHistory`, but omits changes that are not in the log.
    History(SpaceName, PatternId),
    FullHistory(SpaceName, PatternId),
    States(SpaceName, Key),
    Hashes(SpaceName, Vec<Dot>),
    End(SpaceName),
    ChangesSince(SpaceName, Position),
    Versions(SpaceName),
    Digests(SpaceName),
    EventsSince(SpaceName, Versions),
    Apply(SpaceName, Arc<Vec<u8>>),
    Write(SpaceName, Writes),
    /// Like `Write`, for a report from a consolidation engine.
    Report(SpaceName, Writes),
    Restore(SpaceName, Arc<Vec<State>>),
    Dimensions(SpaceName),
    /// Long-polls for changes. The last field is the timeout in milliseconds.
    Changes(SpaceName, Option<Cursor>, u64),
    /// One step of a pull. All steps must use the same connection.
    Pull(SpaceName, Option<Response>),
    AcceptLoss(SpaceName),
    Status,
    Verify,
    Repair,
    Compact,
    Network(NetworkCall),
    /// Handshake, which immediately returns [`VERSION`]. Older clients use this number to learn
    /// which calls the lock holder supports, because a lock holder before version 6 closes the
    /// connection on an unknown call.
    Version(u32),
    /// Like `Apply`, but reports what is missing.
    Take(SpaceName, Arc<Vec<u8>>),
    /// Detects forks, and returns this replica's version rows.
    Compare(SpaceName, Vec<VersionRow>),
    /// Returns the replica id and the recent incarnations.
    #[serde(rename = "Life")]
    Incarnations,
    /// Gives this clone its own replica id. The field is the time of cloning, if known.
    Separate(Option<u64>),
    /// Lists the erasure requests that the store knows.
    Erasures,
    AddErasures(Vec<Erasure>),
    /// Executes the pending erasure requests of other nodes.
    EraseDue,
    /// Removes patterns and keeps their content in tombstones. The string names who removed them.
    Forget(SpaceName, Vec<PatternId>, String),
    /// Erases patterns that have just been removed. Returns whether the store may have peers.
    EraseNow(Erasure),
    Format,
    Matching(SpaceName, Metadata),
    /// Counts the patterns for which the index differs from the log.
    CheckIndex,
    /// Full-text search within a selection.
    SearchWhere(SpaceName, String, usize, Selection),
    /// Vector search within a selection.
    SimilarWhere(SpaceName, Vec<f32>, usize, Selection),
    /// Returns a number that changes when the space is dropped and added again.
    Generation(SpaceName),
    /// Keeps the search indexes up to date until the lock holder closes the store.
    IndexInBackground,
    /// Returns the percentage of the running search index update that is done, if there is one.
    IndexingProgress(SpaceName),
    /// Like `EraseNow`, for a local space, about which other nodes must learn nothing.
    ErasePrivate(Erasure),
    /// Returns how far the store is with each erasure request.
    ErasureProgress,
    /// Returns a page of the texts in the log, including removed ones.
    LoggedTexts(SpaceName, Position),
    /// Returns whether the lock holder has opened the store in shared mode.
    AllowsTakeover,
    /// Like `Write`, for removals that no evidence undoes.
    RemoveForever(SpaceName, Writes),
    /// Drops a space without waiting for another node.
    ForceDrop(SpaceName),
    /// Returns whether a space that was added again is still missing its earlier tombstones.
    AwaitsTombstones(SpaceName),
    /// Returns the ids of the patterns that may be selected, unless those are many.
    Candidates(SpaceName, Selection),
    /// Returns the continuations of some patterns, including removed ones.
    Continuations(SpaceName, Vec<PatternId>),
    /// Returns whether a space has neither patterns nor tombstones.
    IsVacant(SpaceName),

    // Older forms of `SearchWhere` and `SimilarWhere`, which select everything or the patterns with
    // some metadata. Only `remote/older.rs` creates them, and `dispatch` converts them back.
    Search(SpaceName, String, usize),
    SearchAmong(SpaceName, String, usize, Metadata),
    Similar(SpaceName, Vec<f32>, usize),
    SimilarAmong(SpaceName, Vec<f32>, usize, Metadata),
}

impl Call {
    /// Converts an older form of a search to the current one. Leaves other calls unchanged.
    fn into_current_form(self) -> Self {
        let select = |fields: Option<Metadata>| Selection::of_fields(fields.as_ref());
        match self {
            Self::Search(space, words, count) => {
                Self::SearchWhere(space, words, count, select(None))
            }
            Self::SearchAmong(space, words, count, fields) => {
                Self::SearchWhere(space, words, count, select(Some(fields)))
            }
            Self::Similar(space, query, count) => {
                Self::SimilarWhere(space, query, count, select(None))
            }
            Self::SimilarAmong(space, query, count, fields) => {
                Self::SimilarWhere(space, query, count, select(Some(fields)))
            }
            call => call,
        }
    }

    pub fn timeout(&self) -> Duration {
        match self {
            Self::Verify
            | Self::CheckIndex
            | Self::History(..)
            | Self::FullHistory(..)
            | Self::ErasureProgress
            | Self::LoggedTexts(..)
            // These may have to build the search index.
            | Self::Search(..)
            | Self::SearchAmong(..)
            | Self::SearchWhere(..)
            | Self::Similar(..)
            | Self::SimilarAmong(..)
            | Self::SimilarWhere(..)
            | Self::Citing(..)
            | Self::Matching(..)
            | Self::Candidates(..)
            | Self::Dimensions(_) => LONG_TIMEOUT,
            _ if self.is_write() => LONG_TIMEOUT,
            Self::Network(call) => call.timeout().saturating_add(TIMEOUT).min(LONG_TIMEOUT),
            _ => TIMEOUT,
        }
    }

    /// Whether the call fails on a read-only store.
    pub fn is_write(&self) -> bool {
        matches!(
            self,
            Self::Apply(..)
                | Self::Take(..)
                | Self::Write(..)
                | Self::Report(..)
                | Self::Restore(..)
                | Self::Pull(..)
                | Self::AcceptLoss(_)
                | Self::Repair
                | Self::Compact
                | Self::Separate(_)
                | Self::Erasures
                | Self::AddErasures(_)
                | Self::EraseDue
                | Self::Forget(..)
                | Self::RemoveForever(..)
                | Self::ForceDrop(_)
                | Self::EraseNow(_)
                | Self::ErasePrivate(_)
        )
    }
}

/// Executes a call. `client` is the state of the pull in progress on this connection.
pub fn dispatch(local: &Local, client: &mut Client, call: Call) -> Result<Reply> {
    if call.is_write() {
        local.check_writable()?;
    }

    let writer = &local.writer;
    let search = &local.search;
    Ok(match call {
        Call::Spaces => Reply::from(local.spaces()),
        Call::AllowsTakeover => Reply::from(local.allows_takeover),
        Call::CreateSpace(name) => Reply::from(local.create_space(&name)?),
        Call::View(space) => Reply::from(writer.totals(&space)?),
        Call::Get(space, id) => Reply::from(writer.get(&space, &id)?),
        Call::Ids(space, from) => Reply::from(writer.ids(&space, from)?),
        Call::Page(space, from) => Reply::from(writer.page(&space, from)?),
        Call::Citing(space, episode) => Reply::from(search.citing(&space, &episode)?),
        Call::History(space, id) => Reply::from(writer.history(&space, &id, false)?),
        Call::FullHistory(space, id) => Reply::from(writer.history(&space, &id, true)?),
        Call::States(space, from) => Reply::from(writer.states(&space, from)?),
        Call::Hashes(space, dots) => Reply::from(writer.hashes(&space, dots)?),
        Call::End(space) => Reply::from(writer.end(&space)?),
        Call::ChangesSince(space, since) => Reply::from(writer.changes_since(&space, since)?),
        Call::Versions(space) => {
            Reply::from(writer.inspect(&space, |replica| Ok(replica.versions().clone()))?)
        }
        Call::Digests(space) => Reply::from(writer.digests(&space)?),
        Call::EventsSince(space, versions) => {
            Reply::from(writer.inspect(&space, move |replica| replica.events_since(&versions))?)
        }
        Call::Apply(space, events) => {
            Reply::from(writer.apply(&space, events)? == BatchOutcome::All)
        }
        Call::Take(space, events) => Reply::from(writer.apply(&space, events)?),
        Call::Compare(space, theirs) => {
            // A read-only store cannot record forks.
            let theirs = if local.check_writable().is_ok() {
                theirs
            } else {
                Vec::new()
            };
            Reply::from(writer.inspect(&space, move |replica| replica.compare(&theirs))?)
        }
        Call::Write(space, changes) => {
            record_survivors(writer, search, &local.recent_tombstones, &space, &changes)?;
            Reply::from(writer.write(&space, changes)?)
        }
        Call::Forget(space, ids, by) => {
            let removal = |id: &PatternId| (Change::Remove(id.clone()), 0);
            let removals: Vec<_> = ids.iter().map(removal).collect();
            record_survivors(writer, search, &local.recent_tombstones, &space, &removals)?;
            Reply::from(writer.forget(space, ids, by)?)
        }
        Call::RemoveForever(space, removals) => {
            record_survivors(writer, search, &local.recent_tombstones, &space, &removals)?;
            Reply::from(writer.remove_forever(space, removals)?)
        }
        Call::ForceDrop(space) => Reply::from(writer.force_drop(space)?),
        Call::AwaitsTombstones(space) => Reply::from(writer.awaits_tombstones(space)?),
        Call::Report(space, changes) => Reply::from(writer.report(space, changes)?),
        Call::Restore(space, states) => Reply::from(writer.bring_back(space, states)?),
        Call::Dimensions(space) => Reply::from(search.dimensions(&space)?),
        Call::Changes(space, cursor, wait) => {
            Reply::from(writer.changes(&space, cursor, Duration::from_millis(wait))?)
        }
        Call::Pull(space, response) => Reply::from(writer.load_step(&space, client, response)?),
        Call::AcceptLoss(space) => Reply::from(writer.run(&space, SpaceReplica::accept_loss)?),
        Call::Status => Reply::from(local.status()?),
        Call::Verify => Reply::from(writer.verify()?),
        Call::CheckIndex => Reply::from(writer.check_index()?.mismatches),
        Call::Repair => Reply::from(writer.repair()?),
        Call::Compact => Reply::from(local.compact()?),
        Call::Network(call) => Reply::Encoded(local.call_network(call)?),
        Call::Version(_) => Reply::from(VERSION),
        Call::Incarnations => Reply::from(local.incarnations()),
        Call::Separate(copied) => Reply::from(local.separate_since(copied)?),
        Call::Erasures => Reply::from(erasure::current(&mut &*writer)?),
        Call::AddErasures(new) => Reply::from(erasure::add(&mut &*writer, &new)?),
        Call::EraseDue => Reply::from(local.eraser.erase_due()?),
        Call::Generation(space) => Reply::from(writer.generation(&space)?),
        Call::IndexInBackground => Reply::from(search.index_in_background()?),
        Call::IndexingProgress(space) => Reply::from(search.progress(&space)?),
        Call::Format => Reply::from(writer.format()),
        Call::Candidates(space, selection) => Reply::from(search.candidates(&space, &selection)?),
        Call::Continuations(space, ids) => Reply::from(continuations(writer, &space, &ids)?),
        Call::IsVacant(space) => Reply::from(erasure::is_vacant(&mut &*writer, &space)?),
        Call::Matching(space, metadata) => Reply::from(search.matching(&space, &metadata)?),
        Call::SearchWhere(space, words, count, selection) => {
            Reply::from(search.full_text(&space, &words, count, &selection)?)
        }
        Call::SimilarWhere(space, query, count, selection) => {
            Reply::from(search.similar(&space, &query, count, &selection, |_| true)?)
        }
        Call::EraseNow(erasure) => Reply::from(local.erase(erasure)?),
        Call::ErasePrivate(erasure) => Reply::from(local.eraser.erase_private(erasure)?),
        Call::ErasureProgress => Reply::from(Review::of_stored(&mut &*writer)?.progress()),
        Call::LoggedTexts(space, from) => {
            Reply::from(writer.inspect(&space, move |replica| replica.logged_texts(from))?)
        }
        Call::Search(..) | Call::SearchAmong(..) | Call::Similar(..) | Call::SimilarAmong(..) => {
            dispatch(local, client, call.into_current_form())?
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Pattern;
    use crate::model::codec::encode;
    use crate::process::decode;

    #[test]
    fn older_clients_can_decode_patterns() {
        /// The fields of a pattern in the first version.
        #[derive(Deserialize)]
        struct Old {
            id: PatternId,
            label: Option<String>,
            is_conflict: bool,
        }
        let local = Local::in_memory().unwrap();
        let space = SpaceName::new("s").unwrap();
        local.create_space(&space).unwrap();
        let observation = crate::Observation::new("p").label("a label").text("a text");
        local
            .writer
            .write(&space, vec![observation.into_change().unwrap()])
            .unwrap();
        let call = Call::Get(space, PatternId::new("p").unwrap());
        let reply = dispatch(&local, &mut Client::default(), call)
            .unwrap()
            .into_bytes();
        let old = decode::<Option<Old>>(&reply).unwrap().unwrap();
        assert_eq!(
            (old.id.as_str(), old.label.as_deref()),
            ("p", Some("a label"))
        );
        assert!(!old.is_conflict);
        let new: Option<Pattern> = decode(&reply).unwrap();
        assert_eq!(new.unwrap().text.unwrap(), "a text");
    }

    /// Other versions depend on this encoding. Calls may be added, but never changed.
    #[test]
    fn the_encoding_of_calls_is_stable() {
        let space = || SpaceName::new("s").unwrap();
        let pattern = || PatternId::new("p").unwrap();
        let calls: [(Call, &[u8]); 8] = [
            (Call::Spaces, b"\xa6Spaces"),
            (Call::Get(space(), pattern()), b"\x81\xa3Get\x92\xa1s\xa1p"),
            (
                Call::Changes(space(), None, 5),
                b"\x81\xa7Changes\x93\xa1s\xc0\x05",
            ),
            (
                Call::Network(NetworkCall::Peers),
                b"\x81\xa7Network\xa5Peers",
            ),
            (Call::Version(2), b"\x81\xa7Version\x02"),
            (
                Call::Apply(space(), Arc::new(vec![1, 200])),
                b"\x81\xa5Apply\x92\xa1s\x92\x01\xcc\xc8",
            ),
            (
                Call::Write(space(), Arc::default()),
                b"\x81\xa5Write\x92\xa1s\x90",
            ),
            (Call::EraseDue, b"\xa8EraseDue"),
        ];
        for (call, bytes) in calls {
            assert_eq!(encode(&call), bytes);
        }
    }
}
