//! What the web UI shows beside the list: projects, the output of hooks, and the state of syncing.

use consilience::PeerStatus;
use itertools::Itertools;
use serde_json::{Value, json};

use super::api::{Memories, limited, seconds};
use crate::catalog::{Catalog, Outline};
use crate::error::Result;
use crate::recall::Hook;
use crate::recall::projects::project_names;
use crate::support::store::default_if_offline;
use crate::workspace::key;

/// The most projects, and the most machines of one memory, in a response.
const MAX_ITEMS: usize = 100;

impl Memories {
    pub fn projects(&self) -> Result<Value> {
        let scopes = self.stores.open_all()?;
        let mut names = scopes.read(&scopes.select(None), |scope| {
            let mut names = Vec::new();
            for space in scope.spaces()? {
                let table = Catalog::new(space).current()?;
                names.extend(project_names(&Outline::of(&table)).map(String::from));
            }
            Ok(names)
        })?;
        names.sort_by_cached_key(|name| key(name));
        names.dedup_by_key(|name| key(name));
        Ok(json!({ "projects": limited(names, MAX_ITEMS) }))
    }

    /// Returns what the hook adds to a new session in a project, or to a prompt there.
    pub fn preview(&self, project: &str, prompt: &str) -> Result<Value> {
        let served = self.stores.open_served()?;
        let mut hook = Hook::preview(project, prompt);
        hook.read_pins(&served.store);

        let general = served.space(self.space_for_additions(&served.spaces()?))?;
        let spaces = hook.project_space(&served.store).into_iter().chain(general);
        let spaces = spaces.dedup_by(|a, b| a.name() == b.name()).collect_vec();
        let text = match (&served.shared, self.stores.directory_with_attached()) {
            (Some(shared), _) => hook.recall_shared(&shared.memory, None, None)?,
            (None, Some(directory)) => hook.recall_all(&spaces, &served.store, directory)?,
            (None, None) => hook.recall(&spaces, None)?,
        };
        Ok(json!({ "text": text }))
    }

    /// Returns a value that changes with every write to a memory.
    pub fn version(&self) -> Result<Value> {
        let scopes = self.stores.open_all()?;
        let mut roots = scopes.read(&scopes.select(None), |scope| {
            Ok(scope
                .store
                .status()?
                .spaces
                .iter()
                .map(|space| space.root.to_string())
                .collect())
        })?;
        // The settings hold the pins.
        if let Ok(Some(settings)) = self
            .stores
            .open_served()?
            .store
            .cluster()
            .existing_settings()
        {
            roots.push(settings.replication().root()?.to_string());
        }
        Ok(json!({ "version": blake3::hash(roots.concat().as_bytes()).to_string() }))
    }

    /// Describes the machines of each shared memory, and all remotes.
    pub fn syncing(&self) -> Result<Value> {
        let scopes = self.stores.open_all()?;
        let attached = scopes.iter().filter(|scope| !scope.is_served).collect_vec();
        let shared = scopes.read(&attached, |scope| {
            let peers = default_if_offline(scope.store.cluster().peers())?;
            Ok(vec![
                json!({ "name": scope.name(), "peers": limited(peers.iter().map(row), MAX_ITEMS) }),
            ])
        })?;

        let links = self.stores.remotes().links().unwrap_or_default();
        let remotes = links.iter().map(|link| {
            let state = link.state();
            json!({
                "memory": link.memory(),
                "location": link.remote().location.to_string(),
                "last_success": state.last_success.map(seconds),
                "error": state.last_error,
            })
        });
        Ok(
            json!({ "shared": shared, "remotes": remotes.collect_vec(), "notices": scopes.notices() }),
        )
    }
}

fn row(peer: &PeerStatus) -> Value {
    json!({ "name": peer.name, "state": peer.state.to_string() })
}
