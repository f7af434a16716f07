//! Replicates erasure requests through the member list, which reaches every node of a cluster
//! whatever spaces it has.
//!
//! A request stays in the list until it expires, because no node knows all the members that are
//! offline. The list holds it in one of two forms:
//!
//! - A **notice** is a pattern with the id of the request. Its episodes are the fields of the
//!   request, `since-TIME`, and `done-PEER` for each node that has completed it. A request for a
//!   whole space counts only `vacated-PEER`.
//! - An **archive** is a pattern named `erasures-DAY-NUMBER`, for many requests of that day. Its
//!   episodes have the form `ID/FIELD`.
//!
//! The newest [`ErasureIo::NOTICES_MAX`] requests are notices, and the others are archived. That
//! bounds the number of patterns.
//!
//! Every node restores this state from the requests that it holds, so a request survives the
//! removal of its notice, and follows the cluster to the new member list after a key rotation.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use consilience_crdt::model::{Change, EpisodeId, Invalid, PatternId, SpaceName};
use consilience_crdt::replica;
use consilience_crdt::replica::{Replica, Storage};

use super::request::{DAY_SECS, Erasure, ErasureIo, ID_PREFIX, RETENTION_SECS};
use super::stored::{
    self, Episodes, Held, cite, decode, fields, plan_additions, read_held, values,
};

/// The prefix that the ids of notices and archives have in common.
const COMMON_PREFIX: &str = "eras";
const ARCHIVE_PREFIX: &str = "erasures-";
/// Prefix of a notice's time, in seconds since the Unix epoch.
const SINCE: &str = "since-";
/// Episode prefix, followed by the peer id of a node that has completed the request.
const DONE: &str = "done-";
/// Like [`DONE`], for a node that confirms a request for a whole space.
const VACATED: &str = "vacated-";
/// An archive takes no further request once it would exceed this many episodes. Reading a pattern
/// takes time in proportion to its size.
const ARCHIVE_EPISODES: usize = 4096;

/// Returns the peer ids of the nodes that have completed a request. Empty if the member list has no
/// notice of it.
pub fn acknowledgements<S: Storage>(
    list: &Replica<S>,
    request: &PatternId,
) -> replica::Result<BTreeSet<String>> {
    let episodes = list.entries(request)?.into_episodes();
    let prefix = match decode(request, 0, episodes.iter().map(EpisodeId::as_str)) {
        Some(erasure) if erasure.is_whole() => VACATED,
        Some(_) => DONE,
        None => return Ok(BTreeSet::new()),
    };
    Ok(values(&episodes, prefix).map(Into::into).collect())
}

/// Copies requests in both directions between a store and the member list `name`, and acknowledges
/// those that the store has completed. `node` is the store's peer id.
pub fn share<I: ErasureIo>(io: &mut I, name: &SpaceName, node: &str) -> Result<(), I::Error> {
    let now = io.now();
    let list = List::new(stored::read_patterns(io, name, COMMON_PREFIX)?);
    let done = format!("{DONE}{node}");

    let mut held = read_held(io)?;
    let additions = plan_additions(&held, &list.requests(&held, &done, now), now)?;
    if !additions.is_empty() {
        io.write(&stored::space(), additions)?;
        held = read_held(io)?;
    }

    if io.has_stray_files() {
        // Without its marks, a request does not count as completed.
        for request in held.values_mut() {
            request.marks.clear();
        }
    }
    let changes = list.plan(&held, node, now, I::NOTICES_MAX)?;
    stored::write(io, name, changes)
}

/// The patterns of a member list that are about erasure.
struct List {
    /// Includes what is left when an acknowledgement is concurrent with the removal of a notice.
    notices: BTreeMap<PatternId, Episodes>,
    /// `None` for an invalid request. Archiving it again would not make it valid.
    archived: BTreeMap<PatternId, Option<Erasure>>,
    /// The number of episodes in each archive, by day and number.
    archives: BTreeMap<(u64, u32), usize>,
}

impl List {
    fn new(patterns: Vec<(PatternId, Episodes)>) -> Self {
        let mut list = Self {
            notices: BTreeMap::new(),
            archived: BTreeMap::new(),
            archives: BTreeMap::new(),
        };
        for (id, episodes) in patterns {
            if let Some((day, number)) = parse_archive_id(&id) {
                list.archives.insert((day, number), episodes.len());
                list.archived.extend(read_archive(day, &episodes));
            } else if id.as_str().starts_with(ID_PREFIX) {
                list.notices.insert(id, episodes);
            }
        }
        list
    }

    fn notice(&self, id: &PatternId, now: u64) -> Option<Erasure> {
        let episodes = self.notices.get(id)?;
        let at = stored::time(episodes, SINCE).unwrap_or(now);
        decode(id, at, episodes.iter().map(EpisodeId::as_str))
    }

    /// Returns all requests in the list. `done` is this node's acknowledgement.
    fn requests(&self, held: &BTreeMap<PatternId, Held>, done: &str, now: u64) -> Vec<Erasure> {
        let notices = self.notices.iter().filter_map(|(id, episodes)| {
            let mut erasure = self.notice(id, now)?;
            // A wrong clock must not keep a node from ever carrying out a request.
            if erasure.is_expired(now) && !held.contains_key(id) && !episodes.contains(done) {
                erasure.at = now;
            }
            Some(erasure)
        });
        self.archived
            .values()
            .flatten()
            .cloned()
            .chain(notices)
            .collect()
    }

    /// Plans the changes after which the list has every request that the store holds.
    fn plan(
        mut self,
        held: &BTreeMap<PatternId, Held>,
        node: &str,
        now: u64,
        notices_max: usize,
    ) -> Result<Vec<Change>, Invalid> {
        let is_notice = |erasure: &Erasure| self.notice(&erasure.id, now).is_some();
        let mut unarchived: Vec<&Held> = held.values().collect();
        unarchived.retain(|Held { erasure, .. }| {
            // A request is not added on its last day, when another node may have just removed it.
            let end = now + if is_notice(erasure) { 0 } else { DAY_SECS };
            !erasure.is_expired(end) && !self.archived.contains_key(&erasure.id)
        });
        unarchived.sort_by_key(|held| Reverse(held.erasure.at));
        let (recent, older) = unarchived.split_at(notices_max.min(unarchived.len()));

        let mut changes = Vec::new();
        for request in recent {
            let Held { erasure, .. } = request;
            let mut episodes = Vec::new();
            if !is_notice(erasure) {
                episodes.extend(fields(erasure));
            }

            let listed = self.notices.get(&erasure.id);
            if listed.is_none_or(|listed| stored::time(listed, SINCE).is_none()) {
                episodes.push(format!("{SINCE}{}", erasure.at));
            }
            for (prefix, applies) in [
                (DONE, request.was_completed()),
                (VACATED, request.was_vacated()),
            ] {
                let acknowledgement = format!("{prefix}{node}");
                if applies && listed.is_none_or(|listed| !listed.contains(&*acknowledgement)) {
                    episodes.push(acknowledgement);
                }
            }
            if !episodes.is_empty() {
                changes.push(cite(&erasure.id, episodes)?);
            }
        }

        let older = older.iter().map(|held| &held.erasure);
        changes.extend(self.archive(older, now)?);
        for request in recent {
            self.notices.remove(&request.erasure.id);
        }
        changes.extend(self.notices.into_keys().map(Change::Remove));
        Ok(changes)
    }

    /// Plans the changes that archive some requests.
    ///
    /// Expired archives are only removed along with such a write. Otherwise a node with a wrong
    /// clock would remove archives as fast as the others restore them.
    fn archive<'a>(
        &mut self,
        requests: impl Iterator<Item = &'a Erasure>,
        now: u64,
    ) -> Result<Vec<Change>, Invalid> {
        let mut additions = BTreeMap::<_, Vec<String>>::new();
        for erasure in requests {
            let day = erasure.at / DAY_SECS;
            let count = fields(erasure).count();
            let is_full = |size: &usize| size + count > ARCHIVE_EPISODES;
            let mut number = 0;
            while self.archives.get(&(day, number)).is_some_and(is_full) {
                number += 1;
            }

            *self.archives.entry((day, number)).or_default() += count;
            let episodes = fields(erasure).map(|field| format!("{}/{field}", erasure.id));
            additions.entry((day, number)).or_default().extend(episodes);
        }
        if additions.is_empty() {
            return Ok(Vec::new());
        }

        let mut changes = Vec::new();
        for (archive, episodes) in additions {
            changes.push(cite(&archive_id(archive)?, episodes)?);
        }
        for archive in self.archives.keys() {
            if now.saturating_sub(end_of(archive.0)) > RETENTION_SECS {
                changes.push(Change::Remove(archive_id(*archive)?));
            }
        }
        Ok(changes)
    }
}

fn archive_id((day, number): (u64, u32)) -> Result<PatternId, Invalid> {
    PatternId::new(&format!("{ARCHIVE_PREFIX}{day}-{number}"))
}

fn parse_archive_id(id: &PatternId) -> Option<(u64, u32)> {
    let (day, number) = id.as_str().strip_prefix(ARCHIVE_PREFIX)?.split_once('-')?;
    Some((day.parse().ok()?, number.parse().ok()?))
}

/// The last second of a day, which counts as the time of its archived requests.
fn end_of(day: u64) -> u64 {
    day.saturating_mul(DAY_SECS).saturating_add(DAY_SECS - 1)
}

fn read_archive(
    day: u64,
    episodes: &Episodes,
) -> impl Iterator<Item = (PatternId, Option<Erasure>)> {
    let mut requests = BTreeMap::<&str, Vec<&str>>::new();
    for (id, field) in episodes
        .iter()
        .filter_map(|text| text.as_str().split_once('/'))
    {
        requests.entry(id).or_default().push(field);
    }
    requests.into_iter().filter_map(move |(id, fields)| {
        let id = PatternId::new(id).ok()?;
        let erasure = decode(&id, end_of(day), fields);
        Some((id, erasure))
    })
}
