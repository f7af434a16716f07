//! Finds the spaces that a remote does not get, and its copies of them that are out of date.
//!
//! A remote keeps what it has received before a space was excluded, and new machines download that
//! copy. An erasure in such a space stays on record until a sync has delivered it.

use std::collections::{BTreeMap, BTreeSet};

use consilience::{ErrorKind, SpaceName, SpacePolicy, Store, Versions, Withheld};
use serde::{Deserialize, Serialize};

use crate::error::Result;
use crate::support::store::{default_if, shared_spaces};
use crate::support::text::quoted;

/// A remote's copy of a space, which syncs do not bring up to date. See
/// [`Link::describe`](super::Link::describe).
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct StaleCopy {
    /// The name of the space.
    pub space: SpaceName,
    /// Whether the copy may hold data that has been erased from this store.
    pub has_undelivered_erasure: bool,
    /// Why the space is not sent, unless it is.
    withheld: Option<Withheld>,
    /// Whether the erasure is too old for a sync to deliver it.
    has_expired: bool,
}

impl StaleCopy {
    /// Continues a sentence that begins with the remote. `program` is the start of a command line
    /// for the copy's memory. The advice names `remote`, because other remotes may never have had
    /// the space.
    pub(super) fn describe(&self, program: &str, remote: &str) -> String {
        let name = quoted(self.space.as_str());
        let reason = self.withheld.map(|reason| format!(" ({reason})"));
        let reason = reason.unwrap_or_default();
        let copy = format!("has a stale copy of the space \"{}\"{reason}", self.space);
        let sync = format!("`{program} sync {} --space {name}`", quoted(remote));
        if !self.has_undelivered_erasure {
            return format!("{copy}. To upload all of that space once, run {sync}");
        }

        let steps = if self.withheld == Some(Withheld::Dropped) {
            format!("run `{program} placement add {name}`, sync, and erase the data again")
        } else if self.has_expired {
            format!("repeat it with --force, because it has expired, and run {sync}")
        } else {
            format!("run {sync}")
        };
        format!(
            "{copy}. An erasure has not been delivered, so that copy may hold the erased data. To \
             deliver it, which uploads the rest of the space too, {steps}"
        )
    }
}

/// Which erasures one remote has received.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Deliveries {
    /// The ids of the erasure requests that were in force at the last successful sync.
    known: BTreeSet<String>,
    /// The spaces in which the remote has missed one of those, or an older one.
    missed: BTreeSet<SpaceName>,
}

/// The ids of a store's erasure requests, and of those that concern each space of interest.
pub struct Requests {
    ids: BTreeSet<String>,
    by_space: BTreeMap<SpaceName, Vec<String>>,
}

impl Requests {
    /// Reads the requests for the spaces that `policy` withholds or that `deliveries` lists.
    pub fn read(store: &Store, policy: &SpacePolicy, deliveries: &Deliveries) -> Result<Self> {
        let requests = default_if(ErrorKind::ReadOnly, store.erasures())?;
        let mut spaces = deliveries.missed.clone();
        if !requests.is_empty() {
            spaces.extend(withheld_spaces(store, policy)?.into_keys());
        }
        let ids_for = |space: SpaceName| {
            let concerned = requests.iter().filter(|request| request.may_affect(&space));
            let ids = concerned.map(|request| request.id.to_string()).collect();
            (space, ids)
        };
        Ok(Self {
            ids: requests.iter().map(|each| each.id.to_string()).collect(),
            by_space: spaces.into_iter().map(ids_for).collect(),
        })
    }

    fn concerning(&self, space: &SpaceName) -> &[String] {
        self.by_space.get(space).map_or(&[], Vec::as_slice)
    }
}

impl Deliveries {
    fn is_pending(&self, space: &SpaceName, requests: &Requests) -> bool {
        let mut ids = requests.concerning(space).iter();
        self.missed.contains(space) || ids.any(|id| !self.known.contains(id))
    }

    /// Records a successful sync, before which the store had `requests`. The remote holds the
    /// spaces in `exchanged` and `skipped`, and no others.
    pub fn record(
        &mut self,
        requests: Requests,
        exchanged: &BTreeMap<SpaceName, Versions>,
        skipped: &BTreeMap<SpaceName, Versions>,
    ) {
        let is_missed = |space: &&SpaceName| {
            if exchanged.contains_key(*space) {
                // An exchange replaces files only for a request that is in force.
                self.missed.contains(*space) && requests.concerning(space).is_empty()
            } else {
                skipped.contains_key(*space) && self.is_pending(space, &requests)
            }
        };
        self.missed = requests
            .by_space
            .keys()
            .filter(is_missed)
            .cloned()
            .collect();
        self.known = requests.ids;
    }
}

/// Returns the store's spaces that remotes do not get, apart from the local ones.
pub fn withheld_spaces(
    store: &Store,
    policy: &SpacePolicy,
) -> Result<BTreeMap<SpaceName, Withheld>> {
    let with_reason = |space| Some((policy.withholds(&space)?, space));
    let withheld = shared_spaces(store)?.into_iter().filter_map(with_reason);
    Ok(withheld.map(|(reason, space)| (space, reason)).collect())
}

/// Whether `space` has changes beyond those in `held`. A space that cannot be read may have.
pub fn is_ahead(store: &Store, space: &SpaceName, held: &BTreeMap<SpaceName, Versions>) -> bool {
    let own = store.existing_space(space);
    match own.and_then(|own| own.replication().versions()) {
        Ok(own) => own.missing_in(held.get(space).unwrap_or(&Versions::default())) > 0,
        Err(_) => true,
    }
}

/// Lists the stale copies of a remote that has the changes in `held`. That is `None` if no sync has
/// recorded them, in which case the remote may hold any space.
pub fn stale_copies(
    store: &Store,
    policy: &SpacePolicy,
    held: Option<&BTreeMap<SpaceName, Versions>>,
    deliveries: &Deliveries,
) -> Result<Vec<StaleCopy>> {
    let requests = Requests::read(store, policy, deliveries)?;
    let withheld = withheld_spaces(store, policy)?;
    let mut spaces = shared_spaces(store)?;
    spaces.retain(|space| held.is_none_or(|held| held.contains_key(space)));

    let mut copies = dropped_copies(store, policy, held, deliveries)?;
    for space in spaces {
        let has_undelivered_erasure = deliveries.is_pending(&space, &requests);
        let has_expired = has_undelivered_erasure && requests.concerning(&space).is_empty();
        let withheld = withheld.get(&space).copied();
        let is_behind = || held.is_some_and(|held| is_ahead(store, &space, held));
        if has_expired || withheld.is_some() && (has_undelivered_erasure || is_behind()) {
            copies.push(StaleCopy {
                space,
                has_undelivered_erasure,
                withheld,
                has_expired,
            });
        }
    }
    Ok(copies)
}

/// Lists the copies of dropped spaces that have missed an erasure. Other nodes may keep such a copy
/// up to date, so it does not count as stale otherwise.
fn dropped_copies(
    store: &Store,
    policy: &SpacePolicy,
    held: Option<&BTreeMap<SpaceName, Versions>>,
    deliveries: &Deliveries,
) -> Result<Vec<StaleCopy>> {
    let requests = default_if(ErrorKind::ReadOnly, store.erasures())?;
    let mut copies = Vec::new();
    for (space, versions) in held.into_iter().flatten() {
        let is_missed = deliveries.missed.contains(space)
            || requests
                .iter()
                .any(|request| versions.precedes_erasure(request, space));
        if is_missed && policy.withholds(space) == Some(Withheld::Dropped) {
            copies.push(StaleCopy {
                space: space.clone(),
                has_undelivered_erasure: true,
                withheld: Some(Withheld::Dropped),
                has_expired: false,
            });
        }
    }
    Ok(copies)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missed_erasure_stays_on_record_until_a_request_in_force_is_delivered() {
        let space = SpaceName::new("diary").unwrap();
        let requests = |ids: &[&str]| {
            let ids: Vec<String> = ids.iter().map(ToString::to_string).collect();
            Requests {
                ids: ids.iter().cloned().collect(),
                by_space: [(space.clone(), ids)].into(),
            }
        };
        let (none, it) = (
            BTreeMap::new(),
            [(space.clone(), Versions::default())].into(),
        );

        let mut deliveries = Deliveries::default();
        for (ids, exchanged, skipped, is_pending) in [
            (&["first"][..], &it, &none, false),
            (&["first"], &none, &it, false),
            (&["first", "second"], &none, &it, true),
            (&[], &none, &it, true),
            (&[], &it, &none, true),
            (&["third"], &it, &none, false),
            (&["third", "fourth"], &none, &none, false),
        ] {
            deliveries.record(requests(ids), exchanged, skipped);
            assert_eq!(
                deliveries.is_pending(&space, &requests(ids)),
                is_pending,
                "{ids:?}"
            );
        }
    }
}
