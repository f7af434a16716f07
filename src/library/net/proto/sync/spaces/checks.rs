//! Lets the simulator compare the state that is kept up to date with one that is computed anew.

use std::collections::BTreeSet;

use libp2p::PeerId;

use super::Spaces;
use crate::net::proto::sync::offer::{SpaceList, availability_in};

impl Spaces {
    /// Returns the first space that has not been reconciled since it changed.
    pub fn check(&self) -> Result<(), String> {
        let theirs = self.neighbors.values().flat_map(|each| each.offered.keys());
        let names = self.stored.names().chain(self.offered.keys()).chain(theirs);
        let names: BTreeSet<_> = names.collect();

        for &space in &names {
            if self.own(space).availability != availability_in(&self.offered, space) {
                return Err(format!("the availability of {space} is stale"));
            }
        }
        for (peer, neighbor) in &self.neighbors {
            let [mut common, mut here, mut there] = [const { BTreeSet::new() }; 3];
            for &space in &names {
                let standing = neighbor.classify(space, self.own(space));
                common.extend(standing.is_common.then_some(space));
                here.extend(standing.is_only_here.then_some(space));
                there.extend(standing.is_only_there.then_some(space));
            }
            let session = self.schedule.session(peer);
            if common != session.iter().flat_map(|each| each.spaces()).collect()
                || !neighbor.only_here().keys().eq(here)
                || !neighbor.only_there().iter().eq(there)
            {
                return Err(format!("the comparison with {peer} is stale"));
            }
        }

        let missing = names
            .iter()
            .filter_map(|space| Some((self.missing_kind(space)?, (*space).clone())));
        if self.missing != missing.collect() {
            return Err("the missing spaces are stale".into());
        }
        Ok(())
    }

    /// The list that a neighbor has sent, if that is complete.
    pub fn received_list(&self, peer: &PeerId) -> Option<&SpaceList> {
        let neighbor = self.neighbors.get(peer)?;
        neighbor.is_complete.then_some(&neighbor.offered)
    }
}
