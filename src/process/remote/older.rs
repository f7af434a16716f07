//! Converts calls for a lock holder of an older version, so that callers see only current calls.
//!
//! A search is always sent in the oldest form that can express it, which every version accepts. If
//! the lock holder rejects a call as unknown, [`emulate`] gets the same result from older calls. A
//! call without such an equivalent fails with
//! [`ErrorReason::ProcessTooOld`](crate::ErrorReason::ProcessTooOld).

use crate::model::Pattern;
use crate::process::calls::Call;
use crate::process::continuations::find_continuations;
use crate::process::network::NetworkCall;
use crate::process::reply::{Decoded, FromReply, Reply};
use crate::search::{SearchHit, Selection, over_fetch};
use crate::tombstone::space_of;
use crate::writer::{Erasure, Error, Result};

/// Sends calls to the lock holder.
pub trait Caller {
    fn call<T: FromReply>(&self, call: &Call) -> Result<T>;
}

/// Returns an equivalent call that more versions know, if there is one.
pub fn older_form(call: &Call) -> Option<Call> {
    match call {
        Call::SearchWhere(_, _, count, selection) | Call::SimilarWhere(_, _, count, selection)
            if is_indexed(selection) =>
        {
            Some(search_by_fields(call, *count))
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
            let top = |count| holder.call::<Vec<SearchHit>>(&search_by_fields(call, count));
            let select = |hit: SearchHit| Ok(selection.includes(&hit.0).then_some(hit));
            Reply::SearchHits(over_fetch(*count, top, select)?)
        }
        Call::CheckIndex => {
            tracing::warn!(error = %rejection, "skipped checking the index against the log");
            Reply::Count(0)
        }
        Call::Candidates(..) => Reply::Candidates(None),
        Call::Continuations(space, ids) => {
            let mut found = Vec::new();
            for space in [space.clone(), space_of(space)] {
                found.extend(find_continuations(ids, |id| {
                    let call = Call::Get(space.clone(), id.clone());
                    holder
                        .call::<Option<Pattern>>(&call)
                        .map(|pattern| pattern.is_some())
                })?);
            }
            found.sort();
            found.dedup();
            Reply::Ids(found)
        }
        // Such a lock holder cannot drop spaces.
        Call::Generation(_) => Reply::Number(0),
        // Such a lock holder records nothing to wait for.
        Call::AwaitsTombstones(_) => Reply::from(false),
        // Such a lock holder has no data that needs a later dump format.
        Call::Format => Reply::Number(1),
        _ => return Err(rejection),
    })
}

/// Emulates [`Call::EraseNow`], and returns the id of the request. This is separate from
/// [`emulate`] because the lock holder chooses that id itself, and ignores the events.
pub fn erase(holder: &impl Caller, erasure: Erasure) -> Result<String> {
    let Decoded(id) = holder.call(&Call::Network(NetworkCall::Erase(erasure.keys)))?;
    Ok(id)
}

/// Whether `selection` only requires some fields, which the older forms can express.
fn is_indexed(selection: &Selection) -> bool {
    selection.episodes.is_empty() && selection.filter.indexed_part().is_exact
}

/// Converts a search to a form that requires only the indexed fields of its selection, and that
/// returns `count` results. Leaves other calls unchanged.
fn search_by_fields(call: &Call, count: usize) -> Call {
    let fields = |selection: &Selection| selection.filter.indexed_part().fields;
    match call.clone() {
        Call::SearchWhere(space, words, _, selection) => match fields(&selection) {
            Some(fields) => Call::SearchAmong(space, words, count, fields),
            None => Call::Search(space, words, count),
        },
        Call::SimilarWhere(space, query, _, selection) => match fields(&selection) {
            Some(fields) => Call::SimilarAmong(space, query, count, fields),
            None => Call::Similar(space, query, count),
        },
        call => call,
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;
    use crate::model::codec::encode;
    use crate::model::{Metadata, SpaceName};
    use crate::process::{Access, Local};
    use crate::search::Filter;
    use crate::writer::ErrorReason;

    fn space() -> SpaceName {
        SpaceName::new("s").unwrap()
    }

    fn searches(filters: &[Filter]) -> [Call; 2] {
        let selection = Selection {
            filter: Filter::all(filters.to_vec()),
            episodes: [].into(),
        };
        [
            Call::SearchWhere(space(), "w".into(), 3, selection.clone()),
            Call::SimilarWhere(space(), vec![1.0], 3, selection),
        ]
    }

    #[test]
    fn a_search_is_sent_in_its_oldest_form() {
        let sent = |filters| searches(filters).map(|call| Some(encode(&older_form(&call)?)));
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
        fn call<T: FromReply>(&self, call: &Call) -> Result<T> {
            self.1.borrow_mut().push(encode(call));
            self.0.call(call)
        }
    }

    #[test]
    fn an_emulated_call_has_the_result_type_of_the_real_one() {
        fn check<T: FromReply>(holder: &Recorder, call: &Call) -> Vec<Vec<u8>> {
            holder.0.call::<T>(call).unwrap();
            let rejection = Error::locked(ErrorReason::ProcessTooOld, "unknown call");
            T::from_reply(emulate(holder, call, rejection).unwrap()).unwrap();
            holder.1.take()
        }
        let access = Access::private(Local::in_memory().unwrap());
        access.call::<()>(&Call::CreateSpace(space())).unwrap();
        let holder = Recorder(access, RefCell::default());

        check::<usize>(&holder, &Call::CheckIndex);
        check::<u32>(&holder, &Call::Generation(space()));
        check::<u32>(&holder, &Call::Format);

        for search in searches(&[Filter::range("a", 1..)]) {
            assert_eq!(check::<Vec<SearchHit>>(&holder, &search).len(), 1);
        }
    }
}
