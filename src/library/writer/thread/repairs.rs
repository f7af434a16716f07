//! Looks after the replicas whose log is damaged: see `replica/repair/damaged_log.rs` in the CRDT's
//! crate.

use consilience_crdt::model::SpaceName;

use super::WriterThread;
use crate::erasure;
use crate::storage::lock;

impl WriterThread {
    /// Tells the damaged replicas what their repair must not restore. `changed` lists the spaces
    /// that the last commit has changed or opened.
    pub(super) fn share_erasures_with_damaged(&mut self, changed: &[SpaceName]) {
        let is_damaged = |name: &&SpaceName| match self.replicas.get(*name) {
            Some(replica) => replica.has_damaged_log(),
            None => false,
        };
        let with_losses = lock(&self.shared.spaces_with_losses);
        if with_losses.is_empty() {
            return;
        }

        let requests = erasure::space();
        let outdated: Vec<SpaceName> = if changed.contains(&requests) {
            with_losses.iter().filter(is_damaged).cloned().collect()
        } else {
            let damaged = changed.iter().filter(is_damaged);
            damaged
                .filter(|name| !self.replicas[*name].knows_erased())
                .cloned()
                .collect()
        };
        drop(with_losses);
        if outdated.is_empty() {
            return;
        }

        let requests = match self.replicas.get(&requests) {
            Some(replica) => erasure::readable_in(replica),
            None => Vec::new(),
        };
        for name in outdated {
            let erased = requests.iter().filter_map(|each| each.erased_in(&name));
            if let Some(replica) = self.replicas.get_mut(&name) {
                replica.set_erased(erased.collect());
            }
        }
    }
}
