//! Chooses the gossip topics on which a node receives its spaces.
//!
//! Gossipsub visits every topic in each of its heartbeats, so a subscription costs time even while
//! its space is idle. A node therefore has at most [`SUBSCRIBED_MAX`] topics for single spaces. If
//! it has more spaces and selects all but a few, it uses the **shared topic**, which carries every
//! space. Any other node would receive too many unwanted spaces there, so it keeps a topic for each
//! of its first spaces. Pulls deliver the events of the rest.
//!
//! An author publishes on both kinds of topic. Neighbors know what a node receives from its offer,
//! and from whether it has subscribed to the shared topic.
//!
//! A node keeps its topics during a long pull, because its neighbors disconnect a node that has
//! none.

use std::collections::BTreeSet;
use std::ops::Bound::{Excluded, Included, Unbounded};
use std::sync::LazyLock;

use consilience_crdt::model::SpaceName;

use super::offer::SpaceList;

/// The most spaces that have a topic of their own.
pub const SUBSCRIBED_MAX: usize = 256;

pub static SETTINGS: LazyLock<SpaceName> = LazyLock::new(SpaceName::settings);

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

/// The topics on which a node receives the spaces that it offers.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Subscription {
    /// The spaces with a topic of their own.
    own: BTreeSet<SpaceName>,
    /// Whether the others arrive on the shared topic.
    has_shared_topic: bool,
    /// The spaces whose gossip is not applied.
    excluded: BTreeSet<SpaceName>,
}

impl Subscription {
    /// The subscription of a node that offers these spaces. Visits at most [`SUBSCRIBED_MAX`].
    pub fn new(offered: &SpaceList, accepts_shared: bool) -> Self {
        let has_shared_topic = offered.len() > SUBSCRIBED_MAX && accepts_shared;
        let range = |bounds| offered.range::<str, _>(bounds).map(|(space, _)| space);
        // Local spaces start with a dot, which precedes the slash. Member lists come first among
        // those that are offered.
        let local = range((Included("."), Excluded("/")));
        let applications =
            range((Unbounded, Excluded("."))).chain(range((Included("/"), Unbounded)));
        let member_lists = local
            .clone()
            .take_while(|space| space.is_membership_space());

        let own = if has_shared_topic {
            member_lists.take(SUBSCRIBED_MAX).cloned().collect()
        } else {
            let settings = offered.get_key_value(&*SETTINGS).map(|(space, _)| space);
            let tombstones =
                local.filter(|space| !space.is_membership_space() && **space != *SETTINGS);
            let spaces = member_lists
                .chain(settings)
                .chain(applications)
                .chain(tombstones);
            spaces.take(SUBSCRIBED_MAX).cloned().collect()
        };
        Self {
            own,
            has_shared_topic,
            excluded: BTreeSet::new(),
        }
    }

    /// Leaves out `spaces`, without giving their topics to others.
    #[must_use]
    pub fn without(mut self, spaces: &BTreeSet<SpaceName>) -> Self {
        self.own.retain(|space| !spaces.contains(space));
        self.excluded.clone_from(spaces);
        self
    }

    /// The topic on which an offered `space` arrives, or `None` if only pulls deliver its events.
    pub fn topic(&self, space: &SpaceName) -> Option<Topic> {
        if self.own.contains(space) {
            return Some(Topic::Own);
        }
        let is_shared = self.has_shared_topic
            && !self.excluded.contains(space)
            && Topic::all_for(space).contains(&Topic::Shared);
        is_shared.then_some(Topic::Shared)
    }

    /// The spaces that have a topic of their own.
    pub fn own_topics(&self) -> &BTreeSet<SpaceName> {
        &self.own
    }

    /// Whether the node subscribes to the shared topic.
    pub fn has_shared_topic(&self) -> bool {
        self.has_shared_topic
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::proto::ClusterKey;
    use crate::net::proto::wire::Availability;

    fn subscription(count: usize, selects_all: bool) -> Subscription {
        let name = |number: usize| SpaceName::new(&format!("!{number}")).unwrap();
        let member_list = ClusterKey([1; 32]).member_list();
        let spaces = (1..count).map(name).chain([member_list.clone()]);
        let spaces = spaces.map(|space| (space, Availability::Used)).collect();
        let subscription = Subscription::new(&spaces, selects_all);
        assert_eq!(subscription.topic(&member_list), Some(Topic::Own));
        subscription
    }

    #[test]
    fn only_a_node_with_many_spaces_that_selects_all_uses_the_shared_topic() {
        for (count, selects_all, expected) in [
            (SUBSCRIBED_MAX, true, (SUBSCRIBED_MAX, false)),
            (SUBSCRIBED_MAX + 1, true, (1, true)),
            (1000, false, (SUBSCRIBED_MAX, false)),
        ] {
            let subscription = subscription(count, selects_all);
            let own = subscription.own_topics().len();
            assert_eq!((own, subscription.has_shared_topic()), expected);
        }
    }
}
