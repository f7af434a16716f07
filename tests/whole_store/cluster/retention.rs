//! A retention job, and what deleted episodes must not do to beliefs.

use std::collections::BTreeSet;

use consilience::Error;

use super::Cluster;
use crate::whole_store::checks::episodes_of;
use crate::whole_store::oracle::{Subject, number_of};
use crate::whole_store::plan::{Action, TENANTS, TOPICS};

type Result<T = ()> = std::result::Result<T, Error>;

impl Cluster {
    /// Deletes all but the `count` newest episodes of each topic, which this node's engine then no
    /// longer has. That must neither hide another episode nor bring one back.
    pub(super) fn retain(&mut self, node: usize, tenant: usize, count: usize) -> Result {
        let mut expired = Vec::new();
        for topic in 0..TOPICS {
            let episodes = self.oracle.episodes_of(tenant, Some(Subject::Topic(topic)));
            expired.extend(episodes.into_iter().rev().skip(count));
        }
        self.nodes[node]
            .found
            .retain(|episode| !expired.contains(episode));

        let is_predictable = self.is_undisturbed(node) && !self.is_erased[tenant];
        let before = is_predictable
            .then(|| self.served(node, tenant))
            .transpose()?;
        self.delete(node, tenant, &expired, Vec::new())?;

        if let Some(mut expected) = before.filter(|_| self.is_undisturbed(node)) {
            expected.retain(|episode| !expired.contains(episode));
            let served = self.served(node, tenant)?;
            assert_eq!(
                served, expected,
                "{}: a deletion changes a verdict",
                self.nodes[node]
            );
        }
        Ok(())
    }

    /// The episodes of all beliefs that a node serves.
    fn served(&self, node: usize, tenant: usize) -> Result<BTreeSet<usize>> {
        let beliefs = self.nodes[node].host().tenant(TENANTS[tenant])?.beliefs();
        let episodes = beliefs.iter().flat_map(|belief| episodes_of(belief));
        Ok(episodes.map(|id| number_of(id.as_str())).collect())
    }

    /// Checks that no belief is still without the embedding that a deletion or an erasure took,
    /// although this node's engine has just reported all of its episodes.
    pub(super) fn check_healed(&self, number: usize, tenant: usize) -> Result {
        let node = &self.nodes[number];
        let space = node.space(tenant)?;
        let tombstones = space.replication().tombstones()?.unwrap().snapshot()?;
        let erased = consilience::tombstone::Tombstones::from(tombstones).erased;

        let beliefs = node.host().tenant(TENANTS[tenant])?.beliefs();
        let with_embedding = beliefs
            .iter()
            .filter(|belief| !belief.embedding().is_empty());
        let admitted: BTreeSet<_> = with_embedding
            .flat_map(|belief| episodes_of(belief))
            .collect();
        let is_admitted = |id: &consilience::EpisodeId| {
            let episode = number_of(id.as_str());
            let Subject::Topic(topic) = self.oracle.episodes[episode].subject else {
                return false;
            };
            // Feeds drop what is older than an erasure of the tenant, even one that has failed.
            let since = usize::try_from(self.oracle.episodes[episode].step).unwrap();
            let mut later = self.performed.iter().skip(since);
            node.found.contains(&episode)
                && !later.any(|step| (step.1, step.2) == (tenant, Action::EraseTenant))
                && (admitted.contains(id) || !self.removals.contains_key(&(tenant, topic)))
        };

        for belief in beliefs
            .iter()
            .filter(|belief| belief.embedding().is_empty())
        {
            let is_remainder = matches!(space.get(belief.id())?, Some(pattern)
                if erased.is_automatic_without_embedding(&pattern));
            assert!(
                !(is_remainder && episodes_of(belief).iter().all(is_admitted)),
                "{node}: a report has not healed a belief\n{beliefs:?}"
            );
        }
        Ok(())
    }
}
