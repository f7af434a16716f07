//! Chooses the gossip topics on which a node receives its spaces.
//!
//! Gossipsub visits every topic in each of its heartbeats, so a subscription costs time even while
//! its space is idle. A node therefore has at most [`SUBSCRIBED_MAX`] topics for single spaces. If
//! it has more spaces and selects all but a few, it uses the **shared topic**, which carries every
//! space. Any other node would receive too many unwanted spaces there, so it keeps a topic for each
//! of its first spaces. Pulls deliver the events of the rest.
//!
//! An author publishes on both kinds of topic. Neighbors know what a node receives from its hello,
//! and from whether it has subscribed to the shared topic.

use std::collections::{BTreeMap, BTreeSet};

use super::offer::precedence;
use crate::model::SpaceName;

/// The most spaces that have a topic of their own.
pub const SUBSCRIBED_MAX: usize = 256;

/// The kind of topic that carries the events of a space.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Topic {
    /// The topic of that space alone.
    Own,
    /// The topic of all spaces, whose messages name their space.
    Shared,
}

impl Topic {
    /// The topics on which the events of `space` are published. Every node subscribes to the member
    /// list's own topic.
    pub fn all_for(space: &SpaceName) -> &'static [Self] {
        if space.is_membership_space() {
            &[Self::Own]
        } else {
            &[Self::Own, Self::Shared]
        }
    }
}

/// The spaces whose gossip a node applies, each with the topic on which it arrives.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Subscription(BTreeMap<SpaceName, Topic>);

impl Subscription {
    /// The subscription of a node that offers these spaces.
    pub fn new(offered: &BTreeSet<SpaceName>, accepts_shared: bool) -> Self {
        if offered.len() > SUBSCRIBED_MAX && accepts_shared {
            let topic = |space: &SpaceName| {
                if Topic::all_for(space).contains(&Topic::Shared) {
                    (space.clone(), Topic::Shared)
                } else {
                    (space.clone(), Topic::Own)
                }
            };
            return Self(offered.iter().map(topic).collect());
        }

        let mut spaces: Vec<_> = offered.iter().collect();
        spaces.sort_by_cached_key(|space| precedence(space));
        let first = spaces.into_iter().take(SUBSCRIBED_MAX);
        Self(first.map(|space| (space.clone(), Topic::Own)).collect())
    }

    /// Leaves out `spaces`, without giving their topics to others.
    #[must_use]
    pub fn without(mut self, spaces: &BTreeSet<SpaceName>) -> Self {
        self.0.retain(|space, _| !spaces.contains(space));
        self
    }

    /// The topic on which `space` arrives, or `None` if only pulls deliver its events.
    pub fn topic(&self, space: &SpaceName) -> Option<Topic> {
        self.0.get(space).copied()
    }

    /// The spaces that arrive on this kind of topic.
    pub fn spaces_on(&self, topic: Topic) -> impl Iterator<Item = &SpaceName> {
        let spaces = self.0.iter().filter(move |(_, other)| **other == topic);
        spaces.map(|(space, _)| space)
    }

    /// Whether the node subscribes to the shared topic.
    pub fn has_shared_topic(&self) -> bool {
        self.spaces_on(Topic::Shared).next().is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::proto::ClusterKey;

    fn subscription(count: usize, selects_all: bool) -> Subscription {
        let name = |number: usize| SpaceName::new(&format!("!{number}")).unwrap();
        let member_list = ClusterKey([1; 32]).member_list();
        let spaces = (1..count).map(name).chain([member_list.clone()]).collect();
        let subscription = Subscription::new(&spaces, selects_all);
        assert_eq!(subscription.topic(&member_list), Some(Topic::Own));
        subscription
    }

    #[test]
    fn only_a_node_with_many_spaces_that_selects_all_uses_the_shared_topic() {
        for (count, selects_all, expected) in [
            (SUBSCRIBED_MAX, true, [SUBSCRIBED_MAX, 0]),
            (SUBSCRIBED_MAX + 1, true, [1, SUBSCRIBED_MAX]),
            (1000, false, [SUBSCRIBED_MAX, 0]),
        ] {
            let subscription = subscription(count, selects_all);
            let counts = [Topic::Own, Topic::Shared].map(|on| subscription.spaces_on(on).count());
            assert_eq!(counts, expected);
        }
    }
}
