//! The consilience node: one space, or one for each tenant, synced over TCP.

use std::collections::HashSet;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use consilience::{Change, Config, Observation, Space, Store, Watch};

use crate::node::Node;
use crate::pattern::{Pattern, Patterns};
use crate::tenants::{Tenants, Update};

pub struct ConsilienceNode {
    store: Store,
    space: Space,
    changes: Watch,
    missing: HashSet<String>,
}

impl ConsilienceNode {
    pub fn open(folder: &Path) -> Result<Self> {
        let store = Store::open(folder)?;
        let listen = vec!["/ip4/127.0.0.1/tcp/0".into()];
        store.cluster().connect(Config {
            listen,
            ..Config::default()
        })?;
        let space = store.space("default")?;
        let changes = space.watch(Some(space.cursor()?));
        Ok(Self {
            store,
            space,
            changes,
            missing: HashSet::new(),
        })
    }
}

impl Node for ConsilienceNode {
    fn write(&mut self, batch: Vec<Pattern>) -> Result<()> {
        self.space.observe_all(batch.into_iter().map(|pattern| {
            Observation::new(pattern.id)
                .episodes(pattern.episodes)
                .embedding(pattern.label, &pattern.embedding)
        }))?;
        Ok(())
    }

    fn invite(&mut self) -> Result<String> {
        Ok(self.store.cluster().invite(&[])?.to_string())
    }

    fn join(&mut self, invitation: &str) -> Result<()> {
        self.store.cluster().join(&invitation.parse()?)?;
        Ok(())
    }

    fn expect(&mut self, patterns: &Patterns) -> Result<()> {
        self.missing = patterns.iter().map(|pattern| pattern.id).collect();
        Ok(())
    }

    fn wait(&mut self, limit: Duration) -> Result<()> {
        while !self.missing.is_empty() {
            let change = self.changes.next_within(limit)?.context("timed out")?;
            if let Change::Updated(pattern) = change {
                self.missing.remove(pattern.id.as_str());
            }
        }
        Ok(())
    }

    fn read(&mut self, id: &str) -> Result<Option<Pattern>> {
        Ok(self.space.get(id)?.map(|pattern| Pattern {
            id: id.into(),
            label: pattern.label.map_or_default(|label| label.to_string()),
            episodes: pattern.episodes.iter().map(ToString::to_string).collect(),
            embedding: pattern.embedding.unwrap_or_default(),
        }))
    }

    fn tenants(&mut self) -> Result<&mut dyn Tenants> {
        Ok(self)
    }
}

fn tenant_name(tenant: usize) -> String {
    format!("tenant-{tenant:05}")
}

impl Tenants for ConsilienceNode {
    /// A space is created by its first write, and an invitation covers all spaces.
    fn create(&mut self, _: usize) -> Result<String> {
        self.invite()
    }

    fn join(&mut self, invitation: &str) -> Result<()> {
        Node::join(self, invitation)
    }

    fn report(&mut self, tenant: usize, updates: &[Update]) -> Result<()> {
        let observations = updates.iter().map(|update| {
            Observation::new(&update.belief)
                .episodes(&update.episodes)
                .confidence(update.confidence)
        });
        let space = self.store.space(tenant_name(tenant))?;
        space.observe_all(observations)?;
        Ok(())
    }

    fn count(&mut self, tenants: usize) -> Result<usize> {
        let mut count = 0;
        for tenant in 0..tenants {
            for pattern in &self.store.space(tenant_name(tenant))? {
                count += pattern?.episodes.len();
            }
        }
        Ok(count)
    }
}
