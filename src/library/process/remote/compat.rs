//! Converts calls for a lock holder of an earlier version, so that callers see only current calls.
//!
//! A search is always sent in the oldest form that can express it, which every version accepts. If
//! the lock holder rejects a call as unknown, [`emulate`] gets the same result from the calls of
//! earlier versions. A call without such an equivalent fails with
//! [`ErrorReason::ProcessTooOld`](crate::ErrorReason::ProcessTooOld).

use consilience_crdt::model::Change;
use consilience_crdt::model::codec::{encode, key};
use serde::de::DeserializeOwned;

use crate::deletion::SeriesEnds;
use crate::process::calls::{Call, Reply, Request};
use crate::process::network::NetworkCall;
use crate::process::status::QuickStatus;
use crate::search::{PatternSelection, SearchHit, over_fetch};
use crate::tombstone::space_of;
use crate::writer::{DumpChanges, DumpStart, Erasure, Error, ErrorKind, Result};

/// The target of this module's log messages. It is also the name of a Python logger, so it must not
/// follow the path of the module.
const LOG_TARGET: &str = "consilience::process::remote::older";

/// Something that the lock holders of earlier versions cannot do, and that callers must know before
/// they write. The variants are listed in the order of introduction, so each implies the earlier
/// ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Capability {
    Trash,
    /// Compaction expires the texts in the trash.
    Expiry,
    #[cfg(feature = "net")]
    ChosenSpaces,
}

impl Capability {
    /// Returns a read that was introduced along with the capability. The handshake cannot tell,
    /// because all of these versions report the same number.
    pub fn witness(self) -> Call {
        match self {
            Self::Trash => Call::Format,
            Self::Expiry => Call::ErasureProgress,
            #[cfg(feature = "net")]
            Self::ChosenSpaces => Call::AllowsTakeover,
        }
    }
}

/// Sends calls to the lock holder.
pub trait Caller {
    fn call<T: DeserializeOwned>(&self, request: &Request<T>) -> Result<T>;
}

/// Returns an equivalent call that more versions know, if there is one.
pub fn form_for_earlier_versions(call: &Call) -> Option<Call> {
    match call {
        Call::SearchWhere(_, _, count, selection) | Call::SimilarWhere(_, _, count, selection)
            if is_indexed(selection) =>
        {
            Some(search_by_fields(call, *count).call)
        }
        _ => None,
    }
}

/// Gets the result of a call that the lock holder has rejected as unknown, or returns `rejection`.
pub fn emulate(holder: &impl Caller, call: &Call, rejection: Error) -> Result<Reply> {
    Ok(match call {
        Call::SearchWhere(_, _, count, selection) | Call::SimilarWhere(_, _, count, selection)
            if !is_indexed(selection) =>
        {
            let top = |count| holder.call(&search_by_fields(call, count));
            let select = |hit: SearchHit| Ok(selection.includes(&hit.0).then_some(hit));
            let hits = over_fetch(*count, top, select)?;
            match call {
                Call::SearchWhere(..) => Reply::SearchWhere(hits),
                _ => Reply::SimilarWhere(hits),
            }
        }
        Call::CheckIndex => {
            tracing::warn!(
                target: LOG_TARGET,
                error = %rejection,
                "skipped checking the index against the log"
            );
            Reply::CheckIndex(0)
        }
        // Such a lock holder rewrites hidden opinions only when it connects.
        Call::OutrankPredecessors(_) => Reply::OutrankPredecessors(()),
        // Such a lock holder goes only by the digests of erased episodes.
        Call::SpaceErasure(_) => Reply::SpaceErasure(None),
        Call::RecordWrites(..) => Reply::RecordWrites(()),
        Call::Network(NetworkCall::AwaitsFirstSync) => Reply::Encoded(encode(&false)),
        Call::QuickStatus => Reply::QuickStatus(QuickStatus {
            status: holder.call(&Call::status())?,
            unknown_roots: [].into(),
        }),
        Call::StateDigest(space) => Reply::StateDigest(holder.call(&Call::view(space.clone()))?),
        Call::PatternCount(space) => {
            Reply::PatternCount(holder.call(&Call::view(space.clone()))?.1)
        }
        // Such a lock holder reports damage only when it is asked to verify the store.
        Call::KnownDamage => Reply::KnownDamage(Vec::new()),
        Call::StrayFiles => Reply::StrayFiles(Vec::new()),
        Call::HasDamagedLog(_) => Reply::HasDamagedLog(false),
        Call::StartDump(space) => Reply::StartDump(DumpStart {
            position: holder.call(&Call::end(space.clone()))?,
            generation: None,
        }),
        Call::DumpChanges(space, start, _) => {
            let end = holder.call(&Call::changes_since(space.clone(), start.position))?;
            let mut changes = DumpChanges {
                end: Some((end.versions, end.root)),
                ..DumpChanges::default()
            };
            for (id, state) in end.changed {
                match state {
                    Some(state) => changes.states.push(state),
                    None => changes.removed.push(key(space.as_str(), &id)),
                }
            }
            Reply::DumpChanges(changes)
        }
        Call::RemoveWithTombstones(space, removals) => {
            let remove = |space| holder.call(&Call::write(space, removals.clone()));
            let patterns = remove(space.clone())?;
            let tombstones = match remove(space_of(space)) {
                Err(error) if error.kind() == ErrorKind::NotFound => 0,
                count => count?,
            };
            Reply::RemoveWithTombstones([patterns, tombstones])
        }
        // Such a lock holder records only the episodes that are new.
        Call::Add(space, id, episodes, at) => {
            let citation = vec![(Change::CiteMissing(id.clone(), episodes.clone()), *at)];
            Reply::Add(holder.call(&Call::write(space.clone(), citation.into()))?)
        }
        Call::Candidates(..) => Reply::Candidates(None),
        Call::Continuations(space, ids) => {
            let mut found = Vec::new();
            for space in [space.clone(), space_of(space)] {
                found.extend(SeriesEnds::default().find_continuations(ids, |id| {
                    let pattern = holder.call(&Call::get(space.clone(), id.clone()));
                    pattern.map(|pattern| pattern.is_some())
                })?);
            }
            found.sort();
            found.dedup();
            Reply::Continuations(found)
        }
        // Such a lock holder cannot drop spaces, and does not list the hidden ones.
        Call::Generation(space) => {
            let spaces = holder.call(&Call::spaces())?;
            if !space.is_hidden() && !spaces.contains(space) {
                return Err(Error::no_space(space, &spaces));
            }
            Reply::Generation(0)
        }
        // Such a lock holder records nothing to wait for.
        Call::AwaitsTombstones(_) => Reply::AwaitsTombstones(false),
        // Such a lock holder has no data that needs a later dump format.
        Call::Format => Reply::Format(1),
        Call::Network(NetworkCall::ConfiguredPeers | NetworkCall::ReplacedPeers) => {
            Reply::Encoded(encode(&Vec::<()>::new()))
        }
        _ => return Err(rejection),
    })
}

/// Emulates [`Call::EraseNow`], and returns the id of the request. This is separate from
/// [`emulate`] because the lock holder chooses that id itself, and ignores the events.
pub fn erase(holder: &impl Caller, erasure: Erasure) -> Result<String> {
    holder.call(&Call::network(&NetworkCall::erase(erasure.keys)))
}

/// Whether `selection` only requires some fields, which the calls of earlier versions can express.
fn is_indexed(selection: &PatternSelection) -> bool {
    selection.episodes.is_empty() && selection.filter.indexed_part().is_exact
}

/// Converts a search to a form that requires only the indexed fields of its selection, and that
/// returns `count` results.
fn search_by_fields(call: &Call, count: usize) -> Request<Vec<SearchHit>> {
    let fields = |selection: &PatternSelection| selection.filter.indexed_part().fields;
    match call.clone() {
        Call::SearchWhere(space, words, _, selection) => match fields(&selection) {
            Some(fields) => Call::search_among(space, words, count, fields),
            None => Call::search(space, words, count),
        },
        Call::SimilarWhere(space, query, _, selection) => match fields(&selection) {
            Some(fields) => Call::similar_among(space, query, count, fields),
            None => Call::similar(space, query, count),
        },
        _ => unreachable!("the call is a search"),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use consilience_crdt::model::{Metadata, SpaceName};

    use super::*;
    use crate::process::{Access, Local};
    use crate::search::Filter;
    use crate::writer::ErrorReason;

    fn space() -> SpaceName {
        SpaceName::new("s").unwrap()
    }

    fn searches(filters: &[Filter]) -> [Request<Vec<SearchHit>>; 2] {
        let selection = PatternSelection {
            filter: Filter::all(filters.to_vec()),
            episodes: [].into(),
        };
        [
            Call::search_where(space(), "w".into(), 3, selection.clone()),
            Call::similar_where(space(), vec![1.0], 3, selection),
        ]
    }

    #[test]
    fn a_search_is_sent_in_its_oldest_form() {
        let sent = |filters| {
            searches(filters).map(|search| Some(encode(&form_for_earlier_versions(&search.call)?)))
        };
        let encoded = |calls: [Call; 2]| calls.map(|call| Some(encode(&call)));

        let plain = [
            Call::Search(space(), "w".into(), 3),
            Call::Similar(space(), vec![1.0], 3),
        ];
        assert_eq!(sent(&[]), encoded(plain));

        let fields = Metadata::from_json(r#"{"a": 1}"#).unwrap();
        let equality = [Filter::fields(&fields)];
        let among = [
            Call::SearchAmong(space(), "w".into(), 3, fields.clone()),
            Call::SimilarAmong(space(), vec![1.0], 3, fields),
        ];
        assert_eq!(sent(&equality), encoded(among));

        let range = [Filter::range("a", 1..)];
        assert_eq!(sent(&range), [None, None]);
    }

    /// Executes calls on a store in memory, and records their encodings.
    struct Recorder(Access, RefCell<Vec<Vec<u8>>>);

    impl Caller for Recorder {
        fn call<T: DeserializeOwned>(&self, request: &Request<T>) -> Result<T> {
            self.1.borrow_mut().push(encode(&request.call));
            self.0.call(request)
        }
    }

    #[test]
    fn an_emulated_call_has_the_result_type_of_the_real_one() {
        fn check<T: DeserializeOwned>(holder: &Recorder, request: &Request<T>) -> Vec<Vec<u8>> {
            let rejection = Error::locked(ErrorReason::ProcessTooOld, "unknown call");
            let reply = emulate(holder, &request.call, rejection).unwrap();
            request.result(reply).unwrap();
            holder.1.take()
        }
        let access = Access::private(Local::in_memory().unwrap());
        access.call(&Call::create_space(space())).unwrap();
        let holder = Recorder(access, RefCell::default());

        check(&holder, &Call::check_index());
        check(&holder, &Call::generation(space()));
        check(&holder, &Call::format());
        check(&holder, &Call::quick_status());
        check(&holder, &Call::pattern_count(space()));
        check(&holder, &Call::state_digest(space()));
        check(&holder, &Call::awaits_tombstones(space()));
        check(&holder, &Call::continuations(space(), Vec::new()));
        check(
            &holder,
            &Call::candidates(space(), PatternSelection::of_fields(None)),
        );

        for search in searches(&[Filter::range("a", 1..)]) {
            assert_eq!(check(&holder, &search).len(), 1);
        }
    }
}
