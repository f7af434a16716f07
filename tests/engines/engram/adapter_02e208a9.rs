//! The adapter as Engram copied it at 02e208a9. It must keep compiling unchanged.
#![allow(clippy::cast_possible_truncation)]

use super::engram_adapter::engram_core;

use std::path::PathBuf;

use consilience::{CachedFeed, Error, Observation, Pattern, Store};
use engram_core::completion::{ConsolidationSnapshot, ConsolidationStats, SemanticPattern};
use engram_core::consolidation::{self as engram, ConsolidationCacheSource, ConsolidationService};

/// Serves the beliefs of all nodes. Engram's own `service` writes the metrics and the alert log.
pub struct Adapter<S> {
    feed: CachedFeed<SemanticPattern, ConsolidationStats>,
    service: S,
}

impl<S> Adapter<S> {
    /// Opens the adapter of one space. Engram's ids are not stable, so it matches by meaning.
    pub fn open(store: &Store, space: &str, service: S) -> Result<Self, Error> {
        let feed = CachedFeed::new(store.space(space)?.feed("engram")?.by_meaning()?, semantic);
        Ok(Self { feed, service })
    }
}

impl<S: ConsolidationService> ConsolidationService for Adapter<S> {
    // Never `None`, or Engram would show its engine's patterns, including removed ones.
    fn cached_snapshot(&self) -> Option<ConsolidationSnapshot> {
        let snapshot = self.feed.snapshot();
        Some(ConsolidationSnapshot {
            generated_at: snapshot.updated_at.into(),
            patterns: snapshot.beliefs.to_vec(),
            stats: snapshot.stats,
        })
    }

    fn update_cache(&self, run: &ConsolidationSnapshot, source: ConsolidationCacheSource) {
        let observations = run.patterns.iter().map(observation);
        let result = self.feed.report(observations, run.stats.clone());
        if !result.is_ok_and(|report| report.refused.is_empty()) {
            engram_core::metrics::increment_counter("engram_consolidation_failures_total", 1);
        }
        if let Some(merged) = self.cached_snapshot() {
            self.service.update_cache(&merged, source);
        }
    }

    fn set_alert_log_path(&self, path: PathBuf) {
        self.service.set_alert_log_path(path);
    }

    fn alert_log_path(&self) -> PathBuf {
        self.service.alert_log_path()
    }

    fn recent_updates(&self) -> Vec<engram::BeliefUpdateRecord> {
        self.service.recent_updates()
    }
}

fn observation(pattern: &SemanticPattern) -> Observation {
    Observation::new(&pattern.id)
        .episodes(&pattern.source_episodes)
        .embedding(&pattern.id, &pattern.embedding)
        .confidence(pattern.schema_confidence.raw().into())
        .strength(pattern.strength.into())
        .at(pattern.last_consolidated.into())
}

/// Returns `None` unless the belief has an embedding with Engram's 768 dimensions.
fn semantic(belief: &Pattern) -> Option<SemanticPattern> {
    let confidence = belief.confidence.map_or(0.0, |summary| summary.max as f32);
    Some(SemanticPattern {
        id: belief.id.to_string(),
        embedding: belief.embedding.as_deref()?.try_into().ok()?,
        source_episodes: belief.episodes.iter().map(ToString::to_string).collect(),
        strength: belief.strength.map_or(0.0, |summary| summary.max as f32),
        schema_confidence: engram_core::Confidence::exact(confidence),
        last_consolidated: belief.last_observed().map(Into::into).unwrap_or_default(),
    })
}
