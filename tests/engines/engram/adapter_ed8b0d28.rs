//! The adapter as Engram copied it at ed8b0d28. It writes the data of that time for a test.
#![allow(clippy::cast_possible_truncation)]

use super::engram_adapter::engram_core;

use std::sync::{OnceLock, Weak};

use consilience::{BeliefSummary, CachedFeed, Error, ErrorReason, Observation, Store};
use engram_core::completion::{ConsolidationSnapshot, ConsolidationStats, SemanticPattern};
use engram_core::consolidation::{self as engram, ConsolidationCacheSource, ConsolidationService};
use engram_core::{Confidence, Episode, MemoryStore};

/// Serves the beliefs of all nodes. Engram's `inner` service writes the metrics and the alert log.
pub struct Adapter<S> {
    feed: CachedFeed<SemanticPattern, ConsolidationStats>,
    inner: S,
    /// The store that this service belongs to, which knows when each episode happened.
    pub owner: OnceLock<Weak<MemoryStore>>,
}

impl<S> Adapter<S> {
    /// Opens the adapter of one space. Engram's ids are not stable, so it matches by meaning.
    pub fn open(store: &Store, space: &str, inner: S) -> Result<Self, Error> {
        let feed = store.space(space)?.feed("engram")?.by_meaning()?;
        let feed = CachedFeed::summarizing(feed, semantic);
        let owner = OnceLock::new();
        Ok(Self { feed, inner, owner })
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
        let find = |id: &str| self.owner.get()?.upgrade()?.get_episode(id);
        let observations = run.patterns.iter().map(|each| observation(each, find));
        let result = self.feed.report(observations, run.stats.clone());
        let is_dropped = |error: Error| error.reason() == Some(ErrorReason::SpaceDropped);
        if !result.map_or_else(is_dropped, |report| report.refused.is_empty()) {
            engram_core::metrics::increment_counter("engram_consolidation_failures_total", 1);
        }
        if let Some(merged) = self.cached_snapshot() {
            self.inner.update_cache(&merged, source);
        }
    }

    fn set_alert_log_path(&self, path: std::path::PathBuf) {
        self.inner.set_alert_log_path(path);
    }

    fn alert_log_path(&self) -> std::path::PathBuf {
        self.inner.alert_log_path()
    }

    fn recent_updates(&self) -> Vec<engram::BeliefUpdateRecord> {
        self.inner.recent_updates()
    }
}

fn observation(pattern: &SemanticPattern, find: impl Fn(&str) -> Option<Episode>) -> Observation {
    let with_time = |id: &String| Some((id.clone(), find(id)?.when.into()));
    Observation::new(&pattern.id)
        .episodes(&pattern.source_episodes)
        .episode_times(pattern.source_episodes.iter().filter_map(with_time))
        .embedding(&pattern.id, &pattern.embedding)
        .confidence(pattern.schema_confidence.raw().into())
        .strength(pattern.strength.into())
        .at(pattern.last_consolidated.into())
}

/// Returns `None` unless the belief has episodes, and an embedding with Engram's 768 dimensions.
fn semantic(summary: &BeliefSummary) -> Option<SemanticPattern> {
    let belief = (summary.episode_count > 0).then_some(&summary.pattern)?;
    Some(SemanticPattern {
        id: belief.id.to_string(),
        embedding: belief.embedding.as_deref()?.try_into().ok()?,
        source_episodes: belief.episodes.iter().map(ToString::to_string).collect(),
        strength: belief.strength.map_or(0.0, |summary| summary.max as f32),
        schema_confidence: Confidence::exact(belief.confidence.unwrap_or_default().mean as f32),
        last_consolidated: belief.last_observed().map(Into::into).unwrap_or_default(),
    })
}
