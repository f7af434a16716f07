//! Measures batched writes of embeddings, and vector search over them. `bulk.py` runs this and the
//! same workload from Python.

use std::error::Error;
use std::path::Path;
use std::time::Instant;
use std::{env, fs};

use consilience::{Observation, Store};

const DIMENSIONS: usize = 384;
const BATCH: usize = 1_000;
const QUERIES: usize = 100;

fn main() -> Result<(), Box<dyn Error>> {
    let mut paths = env::args()
        .skip(1)
        .filter(|argument| !argument.starts_with("--"));
    let (Some(file), Some(folder)) = (paths.next(), paths.next()) else {
        println!("run it with benches/bulk.py");
        return Ok(());
    };

    let bytes = fs::read(file)?;
    let values: Vec<f32> = bytes
        .as_chunks()
        .0
        .iter()
        .map(|value| f32::from_le_bytes(*value))
        .collect();
    let vectors = values.as_chunks::<DIMENSIONS>().0;

    let space = Store::open(Path::new(&folder))?.space("default")?;
    let start = Instant::now();
    for (batch, vectors) in vectors.chunks(BATCH).enumerate() {
        let observation = |(row, vector): (usize, &[f32; DIMENSIONS])| {
            let number = batch * BATCH + row;
            Observation::new(format!("pattern-{number}"))
                .episodes([format!("episode-{number}")])
                .vector(vector)
                .confidence(0.5)
        };
        space.observe_all(vectors.iter().enumerate().map(observation))?;
    }
    let writing = start.elapsed().as_secs_f64();

    space.query().vector(&vectors[0]).limit(10).run()?;
    let search = |vector: &[f32; DIMENSIONS]| {
        let start = Instant::now();
        let result_count = space.query().vector(vector).limit(10).run()?.len();
        assert_eq!(result_count, 10);
        Ok(start.elapsed().as_secs_f64())
    };
    let times = vectors[..QUERIES].iter().map(search);
    let mut times = times.collect::<Result<Vec<f64>, consilience::Error>>()?;
    times.sort_by(f64::total_cmp);
    println!("{writing} {}", times[QUERIES / 2]);
    Ok(())
}
