//! A test oracle that computes the expected content of a space from the observations alone.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;

use serde_json::Value;

/// A pattern that several nodes have observed.
#[derive(Default)]
pub struct Expected {
    episodes: BTreeSet<String>,
    /// Each node's latest confidence, in billionths, and the episodes that it has observed.
    opinions: BTreeMap<usize, (u128, BTreeSet<String>)>,
}

pub type Oracle = BTreeMap<String, Expected>;

impl Expected {
    pub fn observe(&mut self, node: usize, episodes: BTreeSet<String>, confidence: f64) {
        let opinion = self.opinions.entry(node).or_default();
        opinion.0 = units(confidence);
        opinion.1.extend(episodes.clone());
        self.episodes.extend(episodes);
    }
}

/// Converts a confidence to billionths, the precision of a mean. The samples have fewer places.
fn units(ratio: f64) -> u128 {
    format!("{ratio:.9}").replace('.', "").parse().unwrap()
}

/// Reads the files of several nodes.
pub fn expect(files: &[PathBuf]) -> Oracle {
    let mut all = Oracle::new();
    for (node, file) in files.iter().enumerate() {
        for line in fs::read_to_string(file).unwrap().lines() {
            let row: Value = serde_json::from_str(line).unwrap();
            let text = |value: &Value| value.as_str().unwrap().to_owned();
            let episodes = row["episodes"]
                .as_array()
                .unwrap()
                .iter()
                .map(text)
                .collect();
            let expected = all.entry(text(&row["pattern"])).or_default();
            expected.observe(node, episodes, row["confidence"].as_f64().unwrap());
        }
    }
    all
}

/// Checks every id, episode, maximum and mean of a dump.
pub fn check(dump: &str, oracle: &Oracle) {
    let mut found = BTreeSet::new();
    for line in dump.lines() {
        let row: Value = serde_json::from_str(line).unwrap();
        let Some(id) = row["pattern"].as_str() else {
            continue;
        };
        found.insert(id.to_owned());
        let expected = oracle
            .get(id)
            .unwrap_or_else(|| panic!("{id} should not exist"));
        let episodes = row["episodes"]
            .as_array()
            .unwrap()
            .iter()
            .map(|e| e.as_str().unwrap());
        assert!(
            episodes.eq(expected.episodes.iter().map(String::as_str)),
            "episodes of {id}"
        );
        let read = |name: &str| units(row["confidence"][name].as_f64().unwrap());
        let max = expected
            .opinions
            .values()
            .map(|opinion| opinion.0)
            .max()
            .unwrap();
        assert_eq!(read("max"), max, "maximum of {id}");
        let opinions = || {
            expected
                .opinions
                .values()
                .map(|(units, all)| (units, all.len() as u128))
        };
        let sum: u128 = opinions().map(|(units, weight)| units * weight).sum();
        let weights: u128 = opinions().map(|(_, weight)| weight).sum();
        let error = (2 * read("mean") * weights).abs_diff(2 * sum);
        assert!(
            error <= weights,
            "the mean of {id} is wrong by more than half a billionth"
        );
    }
    assert!(found.iter().eq(oracle.keys()), "some patterns are missing");
}
