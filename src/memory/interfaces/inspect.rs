//! Looks up the writers, the values and the beliefs of patterns, for all views of them.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use consilience::{Field, FieldValue, Pattern, PeerStatus, Space, Store, WrittenValue};
use serde_json::Value;

use crate::error::Result;
use crate::support::store::{default_if_offline, saved_peers};
use crate::sync::backup::recorded_names;
use crate::sync::sharing::Membership;

/// The digits of a replica id that stand for it if it is no peer. Named replicas share their first
/// ones.
const SHORT_ID_DIGITS: usize = 6;

/// The names of the replicas that have written to a store.
#[derive(Debug)]
pub struct Writers {
    own_replica: String,
    names: BTreeMap<String, String>,
    /// The short ids of the replicas that are peers, as `peers` shows them.
    short_ids: BTreeMap<String, String>,
}

impl Writers {
    /// Reads the names in a running store, a stopped one or a dump.
    ///
    /// A recorded name comes first. A node without one, such as one that replicates only some
    /// spaces, has the name that it has told this node. A replica of a shared memory otherwise has
    /// the name of its member. Damaged settings only cost their names.
    pub fn read(store: &Store) -> Result<Self> {
        let mut names = BTreeMap::new();
        let mut short_ids = BTreeMap::new();
        for peer in store.directory().iter().flat_map(|path| saved_peers(path)) {
            if let Some(replica) = peer.replica.map(|id| format!("{id:016x}")) {
                short_ids.insert(replica.clone(), PeerStatus::short_id(&peer.id).into());
                names.insert(replica, peer.name);
            }
        }
        if let Ok(membership) = Membership::read(store, None) {
            names.extend(membership.owners().clone());
        }
        names.extend(default_if_offline(store.cluster().replicas())?);
        names.extend(recorded_names(store).unwrap_or_default().0);
        names.retain(|_, name| !name.is_empty());

        let own_replica = store.cluster().replica_id()?;
        Ok(Self {
            own_replica,
            names,
            short_ids,
        })
    }

    /// Sets the name of this node, unless it has one.
    #[must_use]
    pub fn with_default_name(mut self, name: &str) -> Self {
        self.names
            .entry(self.own_replica.clone())
            .or_insert_with(|| name.into());
        self
    }

    /// Adds the names that another store knows, which replace those of the same replicas.
    #[must_use]
    pub fn with_names_of(mut self, other: Self) -> Self {
        self.names.extend(other.names);
        self.short_ids.extend(other.short_ids);
        self
    }

    /// Returns the name of a replica, if both are known.
    pub fn name(&self, replica: Option<&str>) -> Option<&str> {
        self.names.get(replica?).map(String::as_str)
    }

    /// Whether a replica is that of this store.
    pub fn is_own(&self, replica: Option<&str>) -> bool {
        replica == Some(&self.own_replica)
    }

    /// Describes the author of a change for people: as "this node", or by its
    /// [`short_name`](Self::short_name).
    pub fn describe(&self, replica: Option<&str>) -> String {
        match self.name(replica) {
            Some(name) if self.is_own(replica) => format!("this node ({name})"),
            None if self.is_own(replica) => "this node".into(),
            _ => self.short_name(replica),
        }
    }

    /// Returns the name of a replica. A short id stands in for a missing name, and follows one that
    /// other replicas have too.
    pub fn short_name(&self, replica: Option<&str>) -> String {
        let Some(id) = replica else {
            return "unknown".into();
        };
        let short_id = self.short_ids.get(id).map_or(short_id(id), String::as_str);
        match self.name(replica) {
            Some(name) if self.names.values().filter(|each| *each == name).count() > 1 => {
                format!("{name} ({short_id})")
            }
            name => name.unwrap_or(short_id).into(),
        }
    }
}

/// Returns the end of a replica id, by which people can tell it from others.
pub fn short_id(replica: &str) -> &str {
    let start = replica.len().saturating_sub(SHORT_ID_DIGITS);
    replica.get(start..).unwrap_or(replica)
}

/// Returns the distinct values of one field, in the order of `values`.
pub fn distinct_values(values: &[WrittenValue], field: Field) -> Vec<&FieldValue> {
    let mut distinct = Vec::new();
    for WrittenValue { value, .. } in values {
        if value.field() == field && !distinct.contains(&value) {
            distinct.push(value);
        }
    }
    distinct
}

/// Converts a value to JSON, in full.
pub fn value_json(value: &FieldValue) -> Value {
    let text = value.to_string();
    match value.field() {
        Field::Label | Field::Text => text.into(),
        // The text has the shortest form of each `f32`, which widening it would lose.
        _ => serde_json::from_str(&text).unwrap_or_else(|_| text.into()),
    }
}

/// A belief and its patterns.
#[derive(Debug)]
pub struct RankedBelief {
    /// The members, combined into one pattern.
    pub combined: Arc<Pattern>,
    /// At least one. The first has the most episodes, and stands for the belief in listings.
    pub members: Vec<Arc<Pattern>>,
}

/// Returns the beliefs of a space, starting with the one that has the most episodes. They are named
/// and ordered as in [`consilience::Inspector::groups`].
pub fn ranked_beliefs(space: &Space) -> Result<Vec<RankedBelief>> {
    let beliefs = space.readable().current_beliefs()?;
    let patterns = space.readable().snapshot()?;

    let mut ranked = Vec::new();
    for belief in beliefs.iter() {
        let members = belief.members.iter().filter_map(|id| patterns.get(id));
        let mut members: Vec<_> = members.cloned().collect();
        members.sort_by_key(|member| (Reverse(member.episodes.len()), member.id.clone()));
        // All members may have been removed between the two reads.
        if !members.is_empty() {
            let combined = belief.pattern.clone();
            ranked.push(RankedBelief { combined, members });
        }
    }
    ranked.sort_by_cached_key(|belief| {
        (
            Reverse(belief.combined.episodes.len()),
            belief.members[0].id.clone(),
        )
    });
    Ok(ranked)
}
