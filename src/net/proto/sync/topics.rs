//! Chooses the spaces whose gossip this node subscribes to.
//!
//! Gossipsub visits every topic in each of its heartbeats, so a subscription costs time even while
//! its space is idle. A node with many spaces therefore subscribes only to some, and replaces idle
//! ones with those that change. Pulls deliver the events of the others.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use super::offer::precedence;
use crate::model::SpaceName;

/// The most spaces with a subscription.
pub const SUBSCRIBED_MAX: usize = 256;
/// A space keeps its subscription for this long after a change. That limits the traffic for
/// subscriptions when more spaces are active than can have one.
const HOLD: Duration = Duration::from_secs(60);

#[derive(Default)]
pub struct Topics {
    /// The subscribed spaces, each with the time of its last change.
    subscribed: BTreeMap<SpaceName, Option<Instant>>,
}

impl Topics {
    pub fn spaces(&self) -> BTreeSet<SpaceName> {
        self.subscribed.keys().cloned().collect()
    }

    pub fn contains(&self, space: &SpaceName) -> bool {
        self.subscribed.contains_key(space)
    }

    /// Sets the spaces to choose from. The member list always gets a subscription.
    pub fn set_candidates(&mut self, spaces: &BTreeSet<SpaceName>) {
        self.subscribed.retain(|space, _| spaces.contains(space));

        let mut candidates: Vec<_> = spaces.iter().collect();
        candidates.sort_by_cached_key(|space| precedence(space));
        for space in candidates {
            if self.subscribed.len() == SUBSCRIBED_MAX {
                if !space.is_membership_space() || self.contains(space) {
                    break;
                }
                self.subscribed.pop_last();
            }
            self.subscribed.entry(space.clone()).or_default();
        }
    }

    /// Records a change to one of the candidates. Returns whether the subscriptions have changed.
    pub fn on_changed(&mut self, space: &SpaceName, now: Instant) -> bool {
        if let Some(changed) = self.subscribed.get_mut(space) {
            *changed = Some(now);
            return false;
        }

        let idle = self.subscribed.iter().filter(|(other, changed)| {
            changed.is_none_or(|at| at + HOLD <= now) && !other.is_membership_space()
        });
        let Some((oldest, _)) = idle.min_by_key(|(_, changed)| **changed) else {
            return false;
        };
        self.subscribed.remove(&oldest.clone());
        self.subscribed.insert(space.clone(), Some(now));
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::proto::ClusterKey;

    #[test]
    fn changed_spaces_replace_idle_ones_but_not_the_member_list() {
        let name = |number: usize| SpaceName::new(&format!("{number:03}")).unwrap();
        let member_list = ClusterKey([1; 32]).member_list();
        let mut spaces: BTreeSet<_> = (0..1000).map(name).collect();
        let mut topics = Topics::default();
        topics.set_candidates(&spaces);
        spaces.insert(member_list.clone());
        topics.set_candidates(&spaces);

        let now = Instant::now();
        let replaced = (500..1000).filter(|number| topics.on_changed(&name(*number), now));
        assert_eq!(replaced.count(), SUBSCRIBED_MAX - 1);
        assert!(topics.on_changed(&name(999), now + HOLD));
        assert!(topics.contains(&name(999)) && topics.contains(&member_list));
        assert_eq!(topics.spaces().len(), SUBSCRIBED_MAX);
    }
}
