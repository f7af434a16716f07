//! Reads all embeddings of a space into contiguous memory, on all cores.

use std::collections::BTreeMap;
use std::panic::resume_unwind;
use std::thread;

use consilience::{Error, Pattern, PatternId, Space};

/// With fewer patterns per thread, the last page of each would be mostly wasted.
const PATTERNS_PER_THREAD_MIN: usize = 2_000;

/// Embeddings of one length, with one row for each id.
#[derive(Default)]
pub struct Matrix {
    pub ids: Vec<PatternId>,
    pub values: Vec<f32>,
}

/// Matrices by the length of their rows.
type Matrices = BTreeMap<usize, Matrix>;

/// Reads the embeddings with this many `dimensions`, or all of them, in the order of
/// [`Space::iter`].
pub fn read(space: &Space, dimensions: Option<usize>) -> Result<Matrices, Error> {
    let count = space.len()?;
    let cores = thread::available_parallelism().map_or(1, usize::from);
    let threads = cores.min(count / PATTERNS_PER_THREAD_MIN).max(1);
    let mut partitions = space.inspect().partitions(threads).into_iter();

    thread::scope(|scope| {
        let first = partitions.next().into_iter().flatten();
        let spawn = |rest| scope.spawn(move || collect(rest, dimensions, count / threads));
        let others: Vec<_> = partitions.map(spawn).collect();

        // The first partition reserves room for all rows, so that its own are never copied.
        let mut matrices = collect(first, dimensions, count)?;
        for other in others {
            for (length, part) in other.join().unwrap_or_else(|panic| resume_unwind(panic))? {
                let matrix = matrices.entry(length).or_default();
                matrix.ids.extend(part.ids);
                matrix.values.extend(part.values);
            }
        }
        Ok(matrices)
    })
}

fn collect(
    patterns: impl Iterator<Item = Result<Pattern, Error>>,
    dimensions: Option<usize>,
    expected_rows: usize,
) -> Result<Matrices, Error> {
    let mut matrices = Matrices::new();
    for pattern in patterns {
        let Pattern { id, embedding, .. } = pattern?;
        let is_wanted = |embedding: &Vec<f32>| dimensions.is_none_or(|d| d == embedding.len());
        let Some(embedding) = embedding.filter(is_wanted) else {
            continue;
        };

        let is_first = matrices.is_empty();
        let matrix = matrices.entry(embedding.len()).or_default();
        if is_first {
            matrix.values.reserve(embedding.len() * expected_rows);
        }
        matrix.ids.push(id);
        matrix.values.extend(embedding);
    }
    Ok(matrices)
}
