//! Sample files of observations. Also used by the command-line tests.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use serde_json::json;

/// Returns the observations that two nodes learned from the same texts. If the real data is not
/// available, generates files of the same shape in `folder`.
pub fn data(folder: &Path) -> [PathBuf; 2] {
    for parent in Path::new(env!("CARGO_MANIFEST_DIR")).ancestors() {
        let real = |name| {
            parent
                .join("shared/data")
                .join(format!("consolidation-{name}.jsonl"))
        };
        if real("a").exists() && real("b").exists() {
            return ["a", "b"].map(real);
        }
    }

    [0, 1].map(|node| {
        let path = folder.join(format!("sample-{node}.jsonl"));
        fs::write(
            &path,
            (0..400)
                .filter_map(|number| line(node, number))
                .collect::<String>(),
        )
        .unwrap();
        path
    })
}

fn line(node: usize, number: usize) -> Option<String> {
    // Both nodes have most of the patterns, but with different episodes.
    let is_known = number % 5 != node;
    let episodes = (0..number % 9 + 3)
        .map(|index| format!("text-{}", (number * 7 + index * (node + 1)) % 900));
    let value = |index: usize| {
        f64::from(u32::try_from((number * 31 + index * 17 + node) % 200).unwrap()) / 128.0 - 0.75
    };

    let row = json!({
        "space": "kjv",
        "pattern": format!("pattern-{number}"),
        "label": format!("pattern {number}"),
        "embedding": (0..384).map(value).collect::<Vec<_>>(),
        "episodes": episodes.collect::<BTreeSet<_>>(),
        "strength": 0.5,
        "confidence": 0.3 + value(number).abs() / 2.0,
        "last_consolidated": "2026-11-01T00:00:00Z",
    });
    is_known.then(|| format!("{row}\n"))
}
