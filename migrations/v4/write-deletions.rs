//! Writes `deletions.tar.gz`. Copy this file into `examples` in a checkout of fd9031db, and run:
//!
//! ```text
//! cargo run --example write-deletions -- sample && tar -C sample -czf deletions.tar.gz .
//! ```
//!
//! The store has deletions, quotes, a removed belief and large patterns. Its last writes cite
//! deleted episodes, which it has not retracted yet. `reads.txt` has what that version shows.

use std::fmt::Write;
use std::ops::Range;
use std::path::Path;

use consilience::{Observation, Store};

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error>>;

fn ids(topic: &str, numbers: Range<usize>) -> Vec<String> {
    numbers
        .map(|number| format!("{topic}-{number:03}"))
        .collect()
}

fn belief(topic: &str, axis: usize, numbers: Range<usize>) -> Observation {
    let mut vector = [0.0; 4];
    vector[axis] = 1.0;
    let episodes = ids(topic, numbers);
    Observation::new(topic)
        .episodes(&episodes)
        .quote(&episodes[0], format!("words of {}", episodes[0]))
        .vector(&vector)
        .confidence(0.5)
}

pub fn write(folder: &Path) -> Result {
    let store = Store::open(folder)?;
    let space = store.space("s")?;
    let feed = space.feed("engine")?.by_meaning()?;
    let topics = [("rain", 400), ("tea", 300), ("sun", 3), ("fog", 2)];
    let run = topics.iter().enumerate();
    let run = run.map(|(axis, (topic, count))| belief(topic, axis, 0..*count));
    assert_eq!(feed.report(run)?.refused, []);
    space.remove("tea")?;
    assert_eq!(feed.report([belief("tea", 1, 300..320)])?.changed, 0);

    let deleted = [
        ("rain", 0..150),
        ("tea", 290..310),
        ("sun", 1..2),
        ("fog", 0..2),
    ];
    for (topic, numbers) in deleted {
        store
            .maintenance()
            .retract_episodes("s", ids(topic, numbers))?;
    }
    let note = Observation::new("note").episodes(ids("rain", 148..152));
    space.observe(note.quote("rain-149", "words of rain-149"))?;
    space.cite("rain", ids("rain", 0..5))?;
    store.close();
    Ok(())
}

pub fn read(folder: &Path) -> Result<String> {
    let space = Store::open(folder)?.space("s")?;
    let mut text = String::new();
    for belief in space.current_beliefs()?.iter() {
        let pattern = &belief.pattern;
        let (id, episodes) = (&pattern.id, &pattern.episodes);
        writeln!(text, "{id} {:?} {episodes:?}", pattern.text)?;
    }
    for held in space.trash().suppressed()? {
        let counts = (held.removed, held.deleted);
        writeln!(text, "{} {counts:?} {:?}", held.pattern, held.episodes)?;
    }
    Ok(text)
}

#[cfg(not(test))]
fn main() -> Result {
    let sample = std::path::PathBuf::from(std::env::args().nth(1).ok_or("name a directory")?);
    let [store, copy] = ["store", "copy"].map(|name| sample.join(name));
    write(&store)?;
    // A read would retract the episodes.
    std::process::Command::new("cp")
        .arg("-r")
        .args([&store, &copy])
        .status()?;
    std::fs::write(sample.join("reads.txt"), read(&copy)?)?;
    Ok(std::fs::remove_dir_all(copy)?)
}
