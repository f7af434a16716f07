//! The three kinds of conflict that the demo provokes, and the beliefs that result from them.

use consilience::{Beliefs, Observation, Space};
use itertools::Itertools;
use serde_json::{Value, json};

use crate::failure::Result;
use crate::ui::terminal::say;

/// The length of the demo's embeddings.
pub const DIMENSIONS: usize = 64;
/// The pattern that both sides write. It has no embedding, which keeps its line in a dump short.
pub const SAME_PATTERN: &str = "tea";

pub const CONFLICTS: [Conflict; 3] = [
    Conflict {
        kind: "same episodes",
        resolution: "different meanings stay apart",
        sides: [
            Side {
                pattern: "early-riser",
                episodes: &["ep-1", "ep-2"],
                meaning: Some(0),
                confidence: 0.8,
            },
            Side {
                pattern: "runner",
                episodes: &["ep-1", "ep-2"],
                meaning: Some(1),
                confidence: 0.6,
            },
        ],
    },
    Conflict {
        kind: "overlapping episodes",
        resolution: "one meaning, so one belief",
        sides: [
            Side {
                pattern: "rain",
                episodes: &["ep-3", "ep-4"],
                meaning: Some(2),
                confidence: 0.9,
            },
            Side {
                pattern: "showers",
                episodes: &["ep-4", "ep-5"],
                meaning: Some(2),
                confidence: 0.7,
            },
        ],
    },
    Conflict {
        kind: "same pattern",
        resolution: "both confidences count",
        sides: [
            Side {
                pattern: SAME_PATTERN,
                episodes: &["ep-6", "ep-7"],
                meaning: None,
                confidence: 0.9,
            },
            Side {
                pattern: SAME_PATTERN,
                episodes: &["ep-7", "ep-8"],
                meaning: None,
                confidence: 0.5,
            },
        ],
    },
];

/// Two concurrent observations, one on each side of the partition.
pub struct Conflict {
    kind: &'static str,
    resolution: &'static str,
    sides: [Side; 2],
}

struct Side {
    pattern: &'static str,
    episodes: &'static [&'static str],
    /// The axis along which the embedding points.
    meaning: Option<usize>,
    confidence: f64,
}

impl Conflict {
    pub fn write(&self, spaces: [&Space; 2]) -> Result<()> {
        for (side, space) in self.sides.iter().zip(spaces) {
            let mut observation = Observation::new(side.pattern)
                .episodes(side.episodes)
                .confidence(side.confidence);
            if let Some(axis) = side.meaning {
                let mut vector = [0.0; DIMENSIONS];
                vector[axis] = 1.0;
                observation = observation.vector(&vector);
            }
            space.observe(observation)?;
        }
        Ok(())
    }

    /// Prints the beliefs that hold the two observations, and returns them as JSON.
    pub fn report(&self, beliefs: &Beliefs) -> Value {
        let [a, b] = &self.sides;
        say!(
            "{} (a: {}, b: {}): {}",
            self.kind,
            a.confidence,
            b.confidence,
            self.resolution
        );

        let found = self
            .sides
            .iter()
            .filter_map(|side| beliefs.get(side.pattern));
        let mut rows = Vec::new();
        for belief in found.dedup_by(|first, second| first.members == second.members) {
            let patterns = belief.members.iter().sorted().collect_vec();
            let episodes = belief.pattern.episodes.len();
            let confidence = belief.pattern.confidence.unwrap_or_default();
            say!(
                "  {}: {episodes} episodes, confidence max {:.2}, mean {:.2}",
                patterns.iter().join(" + "),
                confidence.max,
                confidence.mean
            );
            rows.push(json!({
                "patterns": patterns,
                "episodes": episodes,
                "confidence": confidence,
            }));
        }
        json!({ "kind": self.kind, "beliefs": rows })
    }
}
