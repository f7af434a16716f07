//! A stand-in for the `engram-core` crate, which is not a dependency. It mirrors Engram's types,
//! and the metrics and alert log that its consolidation service writes.
//! It has no engine, scheduler or Prometheus exporter.
#![allow(missing_docs)] // Engram documents them.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};

/// A `chrono::DateTime<Utc>` in Engram.
#[derive(Debug, Clone, Copy, PartialEq, PartialOrd, Default, Serialize)]
pub struct DateTime(pub jiff::Timestamp);

impl DateTime {
    pub fn now() -> Self {
        Self(jiff::Timestamp::now())
    }
}

impl From<SystemTime> for DateTime {
    fn from(time: SystemTime) -> Self {
        Self(time.try_into().unwrap_or(jiff::Timestamp::MAX))
    }
}

impl From<DateTime> for SystemTime {
    fn from(time: DateTime) -> Self {
        time.0.try_into().unwrap_or(Self::UNIX_EPOCH)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, PartialOrd, Serialize, Deserialize)]
pub struct Confidence(f32);

impl Confidence {
    pub const fn exact(value: f32) -> Self {
        Self(value.clamp(0.0, 1.0))
    }

    pub const fn raw(self) -> f32 {
        self.0
    }
}

#[derive(Debug, Clone)]
pub struct Episode {
    pub when: DateTime,
    pub what: String,
}

pub struct MemoryStore(pub HashMap<String, Episode>);

impl MemoryStore {
    pub fn get_episode(&self, id: &str) -> Option<Episode> {
        self.0.get(id).cloned()
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

pub mod completion {
    use super::{Confidence, DateTime};

    #[derive(Debug, Clone)]
    pub struct SemanticPattern {
        pub id: String,
        pub embedding: [f32; 768],
        pub source_episodes: Vec<String>,
        pub strength: f32,
        pub schema_confidence: Confidence,
        pub last_consolidated: DateTime,
    }

    #[derive(Debug, Clone, Default)]
    pub struct ConsolidationStats {
        pub total_replays: usize,
        pub successful_consolidations: usize,
        pub failed_consolidations: usize,
        pub average_replay_speed: f32,
        pub total_patterns_extracted: usize,
        pub avg_ripple_frequency: f32,
        pub avg_ripple_duration: f32,
        pub last_replay_timestamp: Option<DateTime>,
    }

    #[derive(Debug, Clone)]
    pub struct ConsolidationSnapshot {
        pub generated_at: DateTime,
        pub patterns: Vec<SemanticPattern>,
        pub stats: ConsolidationStats,
    }

    /// Builds a pattern as Engram's engine would report it. The embedding is derived from the id.
    pub fn sample_pattern(id: &str, episodes: &[&str], confidence: f32) -> SemanticPattern {
        let bytes: Vec<u8> = id.bytes().collect();
        let embedding = std::array::from_fn(|at| f32::from(bytes[at % bytes.len()]) - 110.0);
        SemanticPattern {
            id: id.into(),
            embedding,
            source_episodes: episodes.iter().map(ToString::to_string).collect(),
            strength: 0.5,
            schema_confidence: Confidence::exact(confidence),
            last_consolidated: DateTime::now(),
        }
    }

    /// Builds the snapshot of a consolidation run, which contains all of the engine's patterns.
    pub fn run(patterns: Vec<SemanticPattern>) -> ConsolidationSnapshot {
        let stats = ConsolidationStats {
            total_replays: 1,
            ..ConsolidationStats::default()
        };
        ConsolidationSnapshot {
            generated_at: DateTime::now(),
            patterns,
            stats,
        }
    }
}

pub mod consolidation {
    use std::collections::{HashMap, VecDeque};
    use std::fs::{self, File};
    use std::io::{self, Write};
    use std::path::PathBuf;
    use std::sync::Mutex;

    use serde::Serialize;

    use super::completion::{ConsolidationSnapshot, SemanticPattern};
    use super::{DateTime, lock, metrics};

    /// The number of updates kept in memory. Older updates are only in the alert log.
    const RECENT_MAX: usize = 512;

    #[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
    #[serde(rename_all = "snake_case")]
    pub enum ConsolidationCacheSource {
        Scheduler,
        OnDemand,
    }

    #[derive(Debug, Clone, Serialize)]
    pub struct BeliefUpdateRecord {
        pub pattern_id: String,
        pub confidence_delta: f32,
        pub citation_delta: i32,
        /// The change in strength.
        pub novelty: f32,
        pub generated_at: DateTime,
        pub snapshot_generated_at: DateTime,
        pub source: ConsolidationCacheSource,
    }

    pub trait ConsolidationService: Send + Sync {
        fn cached_snapshot(&self) -> Option<ConsolidationSnapshot>;
        fn update_cache(&self, snapshot: &ConsolidationSnapshot, source: ConsolidationCacheSource);
        fn set_alert_log_path(&self, path: PathBuf);
        fn alert_log_path(&self) -> PathBuf;
        fn recent_updates(&self) -> Vec<BeliefUpdateRecord>;
    }

    /// Keeps the last snapshot in memory.
    pub struct InMemoryConsolidationService {
        cache: Mutex<Option<ConsolidationSnapshot>>,
        recent: Mutex<VecDeque<BeliefUpdateRecord>>,
        alert_log: Mutex<PathBuf>,
    }

    impl Default for InMemoryConsolidationService {
        fn default() -> Self {
            let path = std::env::var("ENGRAM_CONSOLIDATION_ALERT_LOG");
            let path = path.unwrap_or("data/consolidation/alerts/belief_updates.jsonl".into());
            let alert_log = Mutex::new(path.into());
            Self {
                cache: Mutex::default(),
                recent: Mutex::default(),
                alert_log,
            }
        }
    }

    impl ConsolidationService for InMemoryConsolidationService {
        fn cached_snapshot(&self) -> Option<ConsolidationSnapshot> {
            lock(&self.cache).clone()
        }

        fn update_cache(&self, snapshot: &ConsolidationSnapshot, source: ConsolidationCacheSource) {
            let old = lock(&self.cache).replace(snapshot.clone());
            let updates = compare(old.as_ref(), snapshot, source);
            {
                let mut recent = lock(&self.recent);
                recent.extend(updates.iter().cloned());
                let excess = recent.len().saturating_sub(RECENT_MAX);
                recent.drain(..excess);
            }
            if let Err(error) = self.log(&updates) {
                tracing::warn!(%error, "cannot write to the alert log");
            }
            measure(snapshot, &updates, source);
        }

        fn set_alert_log_path(&self, path: PathBuf) {
            *lock(&self.alert_log) = path;
        }

        fn alert_log_path(&self) -> PathBuf {
            lock(&self.alert_log).clone()
        }

        fn recent_updates(&self) -> Vec<BeliefUpdateRecord> {
            lock(&self.recent).iter().cloned().collect()
        }
    }

    impl InMemoryConsolidationService {
        fn log(&self, updates: &[BeliefUpdateRecord]) -> io::Result<()> {
            if updates.is_empty() {
                return Ok(());
            }
            let path = self.alert_log_path();
            path.parent().map_or(Ok(()), fs::create_dir_all)?;
            let mut file = File::options().create(true).append(true).open(path)?;
            // Engram does not buffer the lines either.
            updates
                .iter()
                .try_for_each(|update| writeln!(file, "{}", serde_json::to_string(update)?))
        }
    }

    /// Returns one update per current pattern, even if unchanged, and one per removed pattern.
    fn compare(
        old: Option<&ConsolidationSnapshot>,
        new: &ConsolidationSnapshot,
        source: ConsolidationCacheSource,
    ) -> Vec<BeliefUpdateRecord> {
        let old = old.map_or(&[][..], |old| &old.patterns);
        let mut old: HashMap<&str, _> = old.iter().map(|old| (old.id.as_str(), old)).collect();
        let numbers = |pattern: Option<&SemanticPattern>| {
            pattern.map_or((0.0, 0.0, 0), |pattern| {
                let citations = i32::try_from(pattern.source_episodes.len()).unwrap_or(i32::MAX);
                (pattern.schema_confidence.raw(), pattern.strength, citations)
            })
        };
        let now = DateTime::now();
        let update = |id: &str, old, new_pattern| {
            let (old, new_numbers) = (numbers(old), numbers(new_pattern));
            BeliefUpdateRecord {
                pattern_id: id.into(),
                confidence_delta: new_numbers.0 - old.0,
                citation_delta: new_numbers.2 - old.2,
                novelty: new_numbers.1 - old.1,
                generated_at: now,
                snapshot_generated_at: new.generated_at,
                source,
            }
        };
        let current = new
            .patterns
            .iter()
            .map(|new| (new, old.remove(new.id.as_str())));
        let mut updates: Vec<_> = current
            .map(|(new, old)| update(&new.id, old, Some(new)))
            .collect();
        updates.extend(old.into_iter().map(|(id, old)| update(id, Some(old), None)));
        updates
    }

    #[allow(clippy::cast_precision_loss)] // Metrics are approximate.
    fn measure(
        snapshot: &ConsolidationSnapshot,
        updates: &[BeliefUpdateRecord],
        source: ConsolidationCacheSource,
    ) {
        let count = updates.len().max(1) as f32;
        let novelties = || updates.iter().map(|update| update.novelty.abs());
        let mean = novelties().sum::<f32>() / count;
        let variance = novelties()
            .map(|novelty| (novelty - mean).powi(2))
            .sum::<f32>()
            / count;
        let changed = updates
            .iter()
            .filter(|update| update.citation_delta != 0)
            .count();
        let citations = snapshot
            .patterns
            .iter()
            .map(|pattern| pattern.source_episodes.len());
        let age = DateTime::now()
            .0
            .duration_since(snapshot.generated_at.0)
            .as_secs()
            .max(0);
        let gauges = [
            (metrics::CONSOLIDATION_FRESHNESS_SECONDS, age as f64),
            (
                metrics::CONSOLIDATION_NOVELTY_GAUGE,
                novelties().fold(0.0, f32::max).into(),
            ),
            (metrics::CONSOLIDATION_NOVELTY_VARIANCE, variance.into()),
            (
                metrics::CONSOLIDATION_CITATION_CHURN,
                (changed as f32 / count * 100.0).into(),
            ),
            (
                metrics::CONSOLIDATION_CITATIONS_CURRENT,
                citations.sum::<usize>() as f64,
            ),
        ];
        for (name, value) in gauges {
            metrics::record_gauge(name, value);
        }
        if source == ConsolidationCacheSource::Scheduler {
            metrics::increment_counter(metrics::CONSOLIDATION_RUNS_TOTAL, 1);
        }
    }
}

/// The metrics of this process. Engram's exporter does not show these values, but the mean of each
/// gauge and the sum of each counter over the last five minutes.
pub mod metrics {
    use std::collections::BTreeMap;
    use std::sync::{Arc, Mutex, OnceLock};

    use super::lock;

    pub const CONSOLIDATION_RUNS_TOTAL: &str = "engram_consolidation_runs_total";
    /// Incremented by Engram's scheduler, not by the service.
    pub const CONSOLIDATION_FAILURES_TOTAL: &str = "engram_consolidation_failures_total";
    pub const CONSOLIDATION_NOVELTY_GAUGE: &str = "engram_consolidation_novelty_gauge";
    pub const CONSOLIDATION_NOVELTY_VARIANCE: &str = "engram_consolidation_novelty_variance";
    pub const CONSOLIDATION_CITATION_CHURN: &str = "engram_consolidation_citation_churn";
    pub const CONSOLIDATION_FRESHNESS_SECONDS: &str = "engram_consolidation_freshness_seconds";
    pub const CONSOLIDATION_CITATIONS_CURRENT: &str = "engram_consolidation_citations_current";

    static REGISTRY: OnceLock<Arc<MetricsRegistry>> = OnceLock::new();

    #[derive(Default)]
    pub struct MetricsRegistry {
        counters: Mutex<BTreeMap<&'static str, u64>>,
        gauges: Mutex<BTreeMap<&'static str, f64>>,
    }

    impl MetricsRegistry {
        pub fn counter_value(&self, name: &'static str) -> u64 {
            lock(&self.counters).get(name).copied().unwrap_or_default()
        }

        pub fn gauge_value(&self, name: &'static str) -> Option<f64> {
            lock(&self.gauges).get(name).copied()
        }
    }

    /// Installs the global registry. Until then, nothing is recorded.
    pub fn init() -> Arc<MetricsRegistry> {
        REGISTRY.get_or_init(Arc::default).clone()
    }

    pub fn metrics() -> Option<Arc<MetricsRegistry>> {
        REGISTRY.get().cloned()
    }

    pub fn increment_counter(name: &'static str, value: u64) {
        if let Some(registry) = metrics() {
            *lock(&registry.counters).entry(name).or_default() += value;
        }
    }

    pub fn record_gauge(name: &'static str, value: f64) {
        if let Some(registry) = metrics() {
            lock(&registry.gauges).insert(name, value);
        }
    }
}
