//! Replicates the patterns that Engram consolidates.
//!
//! The adapter converts between Engram's types and those of a [`Tenant`]. Try it against a stand-in
//! for Engram with `cargo run --example engram_adapter`.
//!
//! `docs/library/engram.md` adds the lines between the two delimiting comments to Engram.
#![allow(clippy::cast_possible_truncation)] // Engram uses `f32`.

pub mod engram_core;

use std::sync::{Mutex, MutexGuard, PoisonError};

use consilience::{
    BeliefSummary, ConnectionSettings, Error, Host, Observation, Report, Store, Tenant,
};
use engram_core::completion::{ConsolidationSnapshot, ConsolidationStats, SemanticPattern};
use engram_core::consolidation::{
    ConsolidationCacheSource, ConsolidationService, InMemoryConsolidationService,
};
use engram_core::{Confidence, MemoryStore, metrics};

// BEGIN adapter
/// Stores a consolidation run. Waits for the disk.
pub fn report(
    tenant: &Tenant,
    store: &MemoryStore,
    run: &[SemanticPattern],
) -> Result<Report, Error> {
    let patterns = run.iter().map(|pattern| {
        Observation::new(&pattern.id)
            .episodes(&pattern.source_episodes)
            .vector(&pattern.embedding)
            .confidence(pattern.schema_confidence.raw().into())
            .strength(pattern.strength.into())
            .at(pattern.last_consolidated.into())
    });
    let episode = |id: &str| store.get_episode(id).map(|e| (e.when.into(), e.what));
    tenant.report(patterns, episode)
}

/// Returns the beliefs of all nodes, unless their embeddings have other dimensions.
pub fn beliefs(tenant: &Tenant, stats: ConsolidationStats) -> ConsolidationSnapshot {
    let convert = |belief: &BeliefSummary| {
        Some(SemanticPattern {
            id: belief.id().into(),
            embedding: belief.embedding().try_into().ok()?,
            source_episodes: belief.sample().map(ToString::to_string).collect(),
            strength: belief.strength() as f32,
            schema_confidence: Confidence::exact(belief.confidence() as f32),
            last_consolidated: belief.observed_at().into(),
        })
    };
    let beliefs = tenant.beliefs();
    let mut patterns = Vec::with_capacity(beliefs.len());
    patterns.extend(beliefs.iter().filter_map(|belief| convert(belief)));
    ConsolidationSnapshot {
        generated_at: tenant.updated_at().into(),
        patterns,
        stats,
    }
}
// END adapter

/// One memory space of a server, which calls the adapter where the guide makes Engram call it.
pub struct MemorySpace {
    /// `None` in an unchanged server.
    pub tenant: Option<Tenant>,
    /// The episodes of this node.
    pub episodes: MemoryStore,
    /// Writes Engram's metrics and its alert log.
    pub service: InMemoryConsolidationService,
    /// The service has these statistics too, but returns them only with a copy of all patterns.
    last_run: Mutex<ConsolidationStats>,
}

impl MemorySpace {
    /// Creates a memory space without episodes.
    pub fn new(tenant: Option<Tenant>, alert_log: std::path::PathBuf) -> Self {
        let service = InMemoryConsolidationService::default();
        service.set_alert_log_path(alert_log);
        Self {
            tenant,
            episodes: MemoryStore([].into()),
            service,
            last_run: Mutex::default(),
        }
    }

    /// Does what the scheduler does with the result of a run.
    pub fn consolidate(&self, run: &ConsolidationSnapshot) {
        let source = ConsolidationCacheSource::Scheduler;
        let Some(tenant) = &self.tenant else {
            return self.service.update_cache(run, source);
        };
        if report(tenant, &self.episodes, &run.patterns).is_err() {
            return metrics::increment_counter(metrics::CONSOLIDATION_FAILURES_TOTAL, 1);
        }
        self.last_run().clone_from(&run.stats);
        let merged = beliefs(tenant, run.stats.clone());
        self.service.update_cache(&merged, source);
    }

    /// Returns what the server lists.
    pub fn cached_snapshot(&self) -> Option<ConsolidationSnapshot> {
        let Some(tenant) = &self.tenant else {
            return self.service.cached_snapshot();
        };
        let stats = self.last_run().clone();
        Some(beliefs(tenant, stats))
    }

    fn last_run(&self) -> MutexGuard<'_, ConsolidationStats> {
        self.last_run.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn main() -> Result<(), Box<dyn std::error::Error>> {
    use engram_core::completion::{run, sample_pattern};

    let folder = tempfile::tempdir()?;
    let node = |episode, confidence| {
        let host = Host::new(Store::in_memory()?, &ConnectionSettings::default())?;
        let server = MemorySpace::new(Some(host.tenant("default")?), folder.path().join("alerts"));
        server.consolidate(&run(vec![sample_pattern("rain", &[episode], confidence)]));
        Ok::<_, Error>((host.store().space("default")?, server))
    };
    let (here, server) = node("ep-1", 0.5)?;
    let (there, _) = node("ep-2", 1.0)?;

    // Real servers list each other as `peers` in their settings.
    let versions = here.replication().versions()?;
    let events = there.replication().events_since(&versions)?;
    here.replication().apply(&events)?;
    for pattern in server.cached_snapshot().ok_or("no snapshot")?.patterns {
        println!(
            "{}: {:?}, {:?}",
            pattern.id, pattern.source_episodes, pattern.schema_confidence
        );
    }
    Ok(())
}
