//! Keeps the dump of a space in a temporary file, so that only the lines that differ are parsed.

use std::collections::BTreeMap;
use std::io::{self, Write};

use consilience::{Space, Spool, Store};
use itertools::{EitherOrBoth, Itertools};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

use crate::failure::Result;

/// The pattern lines of a dump.
pub struct Lines {
    spool: Spool,
    /// The hash of each pattern's line, and its position in the spool.
    by_pattern: BTreeMap<String, (blake3::Hash, u64)>,
    /// The start of a line that has not been written completely.
    pending: Vec<u8>,
}

/// The fields that tell what a line is about.
#[derive(Deserialize)]
struct Summary {
    pattern: Option<String>,
    #[serde(default)]
    events: Vec<IgnoredAny>,
}

impl Lines {
    /// Dumps a space of `store`. A missing space has no lines.
    pub fn read(store: &Store, space: Option<&Space>) -> Result<Self> {
        let mut lines = Self {
            spool: store.spool(),
            by_pattern: BTreeMap::new(),
            pending: Vec::new(),
        };
        if let Some(space) = space {
            space.dump(&mut lines)?;
        }
        Ok(lines)
    }

    /// Returns the ids of the patterns that do not have the same line in `other`, in order.
    pub fn differing<'a>(&'a self, other: &'a Self) -> impl Iterator<Item = &'a str> {
        let ours = self.by_pattern.iter();
        let pairs = ours.merge_join_by(&other.by_pattern, |(a, _), (b, _)| a.cmp(b));
        pairs.filter_map(|pair| match pair {
            EitherOrBoth::Both((_, (a, _)), (_, (b, _))) if a == b => None,
            pair => Some(pair.into_left().0.as_str()),
        })
    }

    /// Parses the line of a pattern, without its event hashes, which older dumps do not have.
    pub fn get(&self, pattern: &str) -> io::Result<Option<Value>> {
        let Some((_, position)) = self.by_pattern.get(pattern) else {
            return Ok(None);
        };
        let mut line: Value = serde_json::from_str(&self.spool.get::<String>(*position)?)?;
        for event in line["events"].as_array_mut().into_iter().flatten() {
            let name = event["event"].as_str().unwrap_or_default();
            event["event"] = name.split(':').take(2).join(":").into();
        }
        Ok(Some(line))
    }

    /// A later line replaces an earlier one, and a line without events removes its pattern.
    fn add(&mut self, line: &str) -> io::Result<()> {
        let Summary { pattern, events } = serde_json::from_str(line)?;
        let Some(pattern) = pattern else {
            return Ok(());
        };
        if events.is_empty() {
            self.by_pattern.remove(&pattern);
        } else {
            let hash = blake3::hash(line.as_bytes());
            self.by_pattern
                .insert(pattern, (hash, self.spool.add(&line)));
        }
        Ok(())
    }
}

impl Write for Lines {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        for part in bytes.split_inclusive(|byte| *byte == b'\n') {
            self.pending.extend_from_slice(part);
            if part.ends_with(b"\n") {
                let line = String::from_utf8(std::mem::take(&mut self.pending));
                self.add(&line.map_err(io::Error::other)?)?;
            }
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
