//! The names of replicas, as replicated data.
//!
//! The [settings](Cluster::settings) have a pattern `node/REPLICA` for each named replica. Its only
//! episode is the name, which needs no disk format beyond the first.

use std::collections::BTreeMap;

use consilience_crdt::model::Pattern;

use super::Cluster;
use crate::error::{ErrorKind, Result};
use crate::platform::host_name;
use crate::store::observation::Observation;

const PREFIX: &str = "node/";

/// The names of nodes by their replica ids.
#[derive(Debug, Default)]
pub struct NodeNames(pub BTreeMap<String, String>);

impl NodeNames {
    /// Selects the names among the patterns of a settings space.
    pub fn among(settings: &[Pattern]) -> Self {
        let names = settings.iter().filter_map(|setting| {
            let replica = setting.id.as_str().strip_prefix(PREFIX)?;
            Some((replica.into(), setting.episodes.first()?.to_string()))
        });
        Self(names.collect())
    }

    /// Returns the writes that add these names to a settings space.
    pub fn records(&self) -> impl Iterator<Item = Observation> {
        self.0
            .iter()
            .map(|(replica, name)| Observation::new(id(replica)).episodes([name]))
    }
}

fn id(replica: &str) -> String {
    format!("{PREFIX}{replica}")
}

impl Cluster<'_> {
    /// Returns [`Status::replica`](crate::Status::replica) without reading any space.
    #[doc(hidden)]
    pub fn replica_id(&self) -> Result<String> {
        Ok(self.store.incarnations()?.replica.to_string())
    }

    /// Returns the names that nodes have recorded. The store need not be connected.
    #[doc(hidden)]
    pub fn recorded_names(&self) -> Result<NodeNames> {
        let Some(settings) = self.existing_settings()? else {
            return Ok(NodeNames::default());
        };
        Ok(NodeNames::among(
            &settings.readable().iter().collect::<Result<Vec<_>>>()?,
        ))
    }

    /// Records the name of this node, unless it is empty or the store is a shared one. The host
    /// name is the default of every program, so it replaces no other name. A failure is logged.
    #[doc(hidden)]
    pub fn record_name(&self, name: &str) {
        if let Err(error) = self.try_record_name(name)
            && error.kind() != ErrorKind::ReadOnly
        {
            tracing::warn!(%error, "cannot record the name of this node");
        }
    }

    fn try_record_name(&self, name: &str) -> Result<()> {
        if name.is_empty() || !matches!(self.shared_key(), Ok(None)) {
            return Ok(());
        }

        let settings = self.settings()?;
        let id = id(&self.replica_id()?);
        let Some(old) = settings.find(&id)? else {
            return settings.cite_missing(&id, [name]).map(drop);
        };

        // A copy has the replica id of its original until the two meet.
        let may_be_copy =
            matches!(self.store.local(), Some(local) if local.writer.identity().is_moved);
        if name != host_name() && !may_be_copy {
            settings.cite_missing(&id, [name])?;
            settings.retract(&id, old.episodes.iter().filter(|old| old.as_str() != name))?;
        }
        Ok(())
    }
}
