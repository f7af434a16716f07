//! What the web UI shows beside the list: projects, the output of hooks, and the state of syncing.

use consilience::{PeerStatus, Store};
use itertools::Itertools;
use serde_json::{Value, json};

use super::api::{Memories, seconds};
use super::paging::limited;
use crate::error::Result;
use crate::graph::workspace::key;
use crate::interfaces::recall::Hook;
use crate::interfaces::recall::projects::project_names;
use crate::search::catalog::Outline;
use crate::support::store::{DEFAULT_SPACE, default_if_offline};

/// The most projects, and the most machines of one memory, in a response.
const MAX_ITEMS: usize = 100;

impl Memories {
    pub fn projects(&self) -> Result<Value> {
        let reader = self.stores.reader(None)?;
        let mut names = Vec::new();
        for (_, table) in reader.read(|source| source.memory.searcher().table())? {
            names.extend(project_names(&Outline::of(&table)).map(String::from));
        }
        names.sort_by_cached_key(|name| key(name));
        names.dedup_by_key(|name| key(name));
        Ok(json!({ "projects": limited(names, MAX_ITEMS) }))
    }

    /// Returns what the hook adds to a new session in a project or directory, or to a prompt there.
    pub fn preview(&self, project: &str, prompt: &str) -> Result<Value> {
        let served = self.stores.open_served()?;
        let mut hook = Hook::preview(self.stores.workspace(project), prompt);
        hook.read_pins(&served.store);
        hook.check_sync(self.stores.remotes());

        let mut spaces = hook.spaces(&served.store);
        if spaces.is_empty() || self.preferred_space.is_some() {
            let all = served.spaces()?;
            let name = self.space_for_additions(&all).unwrap_or(DEFAULT_SPACE);
            spaces = Vec::from_iter(served.space(name)?);
        }
        let text = match (&served.shared, self.stores.directory_with_attached()) {
            (Some(shared), _) => hook.recall_shared(&shared.memory, None, None)?,
            (None, Some(directory)) => hook.recall_all(&spaces, &served.store, directory)?,
            (None, None) => hook.recall(&spaces, None)?,
        };
        Ok(json!({ "text": text }))
    }

    /// Returns a value that changes with every write to a memory.
    pub fn version(&self) -> Result<Value> {
        let served = self.stores.open_served()?.store;
        // Unlike a root, these counts need no pattern to be read.
        let version_of = |store: &Store| -> Result<String> {
            let spaces = store.status_without_roots()?.spaces.into_iter();
            let counts = spaces.map(|space| (space.name, space.events, space.patterns, space.lost));
            Ok(format!("{:?}", counts.collect_vec()))
        };
        let reader = self.stores.attached();
        let attached = reader.read(|source| version_of(source.memory.space().store()))?;
        let mut versions = vec![version_of(&served)?];
        versions.extend(attached.into_iter().map(|(_, version)| version));
        // The settings hold the pins.
        if let Ok(Some(settings)) = served.cluster().existing_settings() {
            versions.push(settings.replication().root()?.to_string());
        }
        Ok(json!({ "version": blake3::hash(versions.concat().as_bytes()).to_string() }))
    }

    /// Describes the machines of each shared memory, and all remotes.
    pub fn syncing(&self) -> Result<Value> {
        let reader = self.stores.attached();
        let shared = reader.read(|source| {
            let peers = default_if_offline(source.memory.space().store().cluster().peers())?;
            Ok(json!({ "name": source.name, "peers": limited(peers.iter().map(row), MAX_ITEMS) }))
        })?;
        let shared = shared.into_iter().map(|(_, row)| row).collect_vec();

        let links = self.stores.remotes().status().unwrap_or_default();
        let remotes = links.iter().map(|status| {
            let (link, state) = (&status.link, &status.state);
            json!({
                "memory": link.memory(),
                "location": link.remote().location.to_string(),
                "last_success": state.last_success.map(seconds),
                "error": state.last_error,
                "state": status.to_string(),
                "unsent_changes": status.unsent,
                "is_synced": status.is_synced(),
                "is_own": link.is_own(),
            })
        });
        let remotes = remotes.collect_vec();
        Ok(json!({ "shared": shared, "remotes": remotes, "notices": reader.problems() }))
    }
}

fn row(peer: &PeerStatus) -> Value {
    json!({ "name": peer.name, "state": peer.state.to_string() })
}
