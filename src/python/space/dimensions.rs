//! Warns about vectors that have other dimensions than the embeddings of their space. Such vectors
//! usually come from another model, and searches never compare them with the rest.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Mutex;

use consilience::{Error, Space};
use pyo3::prelude::*;

use crate::calls::detached;
use crate::errors::warn;
use crate::pattern::texts;
use crate::process::lock;

/// The number of patterns that stand for a space. Counting all embeddings would build the search
/// index, which takes too long for a write.
const SAMPLE: usize = 256;

/// The state of the check, by space. Only threads attached to Python take the lock.
#[derive(Default)]
pub struct DimensionCheck(Mutex<BTreeMap<String, State>>);

#[derive(Clone, Copy)]
enum State {
    Uniform(usize),
    Warned,
}

impl DimensionCheck {
    /// Checks the dimensions of new embeddings or of a query. Warns at most once for each space.
    pub fn check(&self, space: &Space, mut dimensions: BTreeSet<usize>) -> PyResult<()> {
        dimensions.remove(&0);
        let state = lock(&self.0).get(space.name()).copied();
        match state {
            _ if dimensions.is_empty() => return Ok(()),
            Some(State::Warned) => return Ok(()),
            Some(State::Uniform(known)) if dimensions.iter().eq([&known]) => return Ok(()),
            Some(State::Uniform(_)) => {
                dimensions.extend(detached(|| space.inspect().dimensions())?.keys());
            }
            None => dimensions.extend(detached(|| sample(space))?),
        }

        let only = dimensions.first().filter(|_| dimensions.len() == 1);
        let state = only.map_or(State::Warned, |only| State::Uniform(*only));
        lock(&self.0).insert(space.name().into(), state);
        if only.is_some() {
            return Ok(());
        }
        warn(&format!(
            "space {:?} is used with vectors of {} dimensions, but a search only compares vectors \
             of the same length: use one embedding model for each space",
            space.name(),
            texts(dimensions).join(" and ")
        ))
    }
}

fn sample(space: &Space) -> Result<BTreeSet<usize>, Error> {
    let mut dimensions = BTreeSet::new();
    for pattern in space.readable().iter().take(SAMPLE) {
        dimensions.extend(pattern?.embedding.map(|embedding| embedding.len()));
    }
    Ok(dimensions)
}
