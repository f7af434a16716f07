//! Search returns the same results as a brute-force scan, even while the space changes.

mod filters;
mod full_text;
mod vectors;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use consilience::{Observation, Space, Store};
use consilience_sim::Random;

use crate::support::{cosine, pull, two_nodes};

pub fn vector(random: &mut Random, dimensions: usize) -> Vec<f32> {
    // Use only four main directions, so that many similarities are nearly tied.
    let main = random.below(4);
    let value = |index: usize, random: &mut Random| {
        let small = f32::from(i16::try_from(random.below(2_000)).unwrap() - 1_000) / 10_000.0;
        if index % 4 == main {
            small + 1.0
        } else {
            small
        }
    };
    (0..dimensions).map(|index| value(index, random)).collect()
}

fn observation(random: &mut Random, number: usize) -> Observation {
    let episodes = (0..3)
        .map(|_| format!("ep-{}", random.below(50)))
        .collect::<BTreeSet<_>>();
    let observation = Observation::new(format!("p-{number}")).episodes(episodes);
    let observation = observation.embedding("label", &vector(random, [32, 48][number % 2]));
    if number.is_multiple_of(3) {
        observation.int8()
    } else {
        observation
    }
}

/// Observes or removes one of 400 patterns.
pub fn change(space: &Space, random: &mut Random) {
    let number = random.below(400);
    if random.percent(20) {
        space.remove(format!("p-{number}")).unwrap();
    } else {
        space.observe(observation(random, number)).unwrap();
    }
}

/// Returns the ids of the `count` most similar patterns, by a brute-force scan in `f64`.
pub fn brute_force_nearest(space: &Space, query: &[f32], count: usize) -> Vec<String> {
    let mut ranked: Vec<(f64, String)> = space
        .iter()
        .map(|pattern| pattern.unwrap())
        .filter_map(|pattern| Some((pattern.embedding?, pattern.id.to_string())))
        .filter(|(embedding, _)| embedding.len() == query.len())
        .map(|(embedding, id)| (cosine(&embedding, query), id))
        // A zero vector has a similarity of 0 to everything.
        .map(|(cosine, id)| (if cosine.is_nan() { 0.0 } else { -cosine }, id))
        .collect();
    ranked.sort_by(|a, b| a.0.total_cmp(&b.0).then(a.1.cmp(&b.1)));
    ranked.into_iter().take(count).map(|(_, id)| id).collect()
}

/// Compares vector search and lookup by episode with a brute-force scan.
fn check(space: &Space, random: &mut Random) {
    for _ in 0..20 {
        let dimensions = random.pick(&[32, 48, 7]);
        let count = random.below(30);
        let query = vector(random, dimensions);
        let results = space.query().vector(&query).limit(count).run().unwrap();
        let ids: Vec<String> = results
            .iter()
            .map(|hit| hit.pattern.id.to_string())
            .collect();
        assert_eq!(ids, brute_force_nearest(space, &query, count));
    }

    for episode in (0..50).map(|number| format!("ep-{number}")) {
        let cites = |pattern: &consilience::Pattern| pattern.episodes.contains(episode.as_str());
        let citing = space.iter().map(|pattern| pattern.unwrap()).filter(cites);
        let expected: BTreeSet<String> = citing.map(|pattern| pattern.id.to_string()).collect();
        let results = space.query().citing(&episode).ids().unwrap();
        assert!(
            results
                .iter()
                .map(AsRef::<str>::as_ref)
                .eq(expected.iter().map(String::as_str))
        );
    }
}

#[test]
#[ignore = "slow"]
fn search_is_exact_after_any_change() {
    let space = Store::in_memory().unwrap().space("s").unwrap();
    let mut random = Random::new(1);
    assert!(
        space
            .query()
            .vector(&[1.0])
            .limit(3)
            .run()
            .unwrap()
            .is_empty()
            && space.query().citing("e").ids().unwrap().is_empty()
    );

    for _ in 0..6 {
        for _ in 0..150 {
            change(&space, &mut random);
        }
        check(&space, &mut random);
    }
    assert!(space.query().vector(&[f32::NAN]).limit(1).run().is_err());
}

#[test]
#[ignore = "slow"]
fn search_works_while_others_write() {
    let space = Store::in_memory().unwrap().space("s").unwrap();
    thread::scope(|scope| {
        for writer in 0..3 {
            let space = space.clone();
            scope.spawn(move || {
                let mut random = Random::new(writer);
                for _ in 0..400 {
                    let number = random.below(300);
                    space.observe(observation(&mut random, number)).unwrap();
                }
            });
        }
        let mut random = Random::new(9);
        for _ in 0..200 {
            let results = space
                .query()
                .vector(&vector(&mut random, 32))
                .limit(5)
                .run()
                .unwrap();
            assert!(
                results
                    .windows(2)
                    .all(|pair| pair[0].score >= pair[1].score)
            );
        }
    });
    check(&space, &mut Random::new(5));
}

#[test]
fn search_stays_current_while_another_space_is_busy() {
    let store = Store::in_memory().unwrap();
    let busy = store.space("busy").unwrap();
    let space = store.space("quiet").unwrap();
    assert_eq!(
        space.query().citing("new").ids().unwrap(),
        [] as [consilience::PatternId; 0]
    );

    busy.observe_all((0..1_500).map(|n| Observation::new(n.to_string()).episodes(["e"])))
        .unwrap();
    space.cite("pattern", ["new"]).unwrap();
    assert_eq!(space.query().citing("new").ids().unwrap(), ["pattern"]);
}

/// Writes, syncs and searches concurrently, using patterns that two nodes learned from the same
/// texts. A pattern that exists throughout must be returned if it is among the most similar.
#[test]
#[ignore = "slow"]
fn search_misses_nothing_while_a_space_changes() {
    let [space, peer] = two_nodes();
    let vectors = |space: &Space| -> Vec<(String, Vec<f32>)> {
        let patterns = space.iter().map(|pattern| pattern.unwrap());
        patterns
            .map(|p| (p.id.to_string(), p.embedding.unwrap()))
            .collect()
    };
    let own = vectors(&space);
    let others = vectors(&peer);
    let peer_ids: BTreeSet<&String> = others.iter().map(|(id, _)| id).collect();
    let unchanged: Vec<_> = own
        .iter()
        .filter(|(id, _)| !peer_ids.contains(id))
        .collect();

    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            for (number, (_, vector)) in own.iter().enumerate() {
                let observation = Observation::new(format!("new-{number}")).episodes(["e"]);
                space.observe(observation.embedding("new", vector)).unwrap();
                if number % 2 == 0 {
                    space.remove(format!("new-{number}")).unwrap();
                }
            }
            pull(&space, &peer);
            is_done.store(true, Ordering::Relaxed);
        });

        let mut queries = others.iter().cycle();
        while !is_done.load(Ordering::Relaxed) {
            let query = &queries.next().unwrap().1;
            let results = space.query().vector(query).limit(10).run().unwrap();
            let ids: BTreeSet<&str> = results.iter().map(|hit| hit.pattern.id.as_str()).collect();
            for hit in &results {
                let exact = cosine(hit.pattern.embedding.as_ref().unwrap(), query);
                assert!((exact - f64::from(hit.score)).abs() < 1e-6);
            }
            let cutoff = f64::from(results.last().unwrap().score) + 1e-6;
            for (id, vector) in &unchanged {
                assert!(
                    cosine(vector, query) < cutoff || ids.contains(id.as_str()),
                    "{id}"
                );
            }
        }
    });

    for (_, query) in others.iter().step_by(40) {
        let results = space
            .query()
            .vector(query)
            .limit(10)
            .run()
            .unwrap()
            .into_iter();
        let ids: Vec<String> = results.map(|hit| hit.pattern.id.to_string()).collect();
        assert_eq!(ids, brute_force_nearest(&space, query, 10));
    }
}

/// The index is built and queried throughout the sync, whether the data arrives as changes or as a
/// dump.
#[test]
#[ignore = "slow"]
fn an_open_search_has_all_patterns_after_a_first_sync() {
    let full = Store::in_memory().unwrap().space("s").unwrap();
    let mut random = Random::new(3);
    full.observe_all((0..10_000).map(|number| observation(&mut random, number)))
        .unwrap();
    let mut dump = Vec::new();
    full.dump(&mut dump).unwrap();

    for sends_changes in [true, false] {
        let store = Store::in_memory().unwrap();
        let space = store.space("s").unwrap();
        let is_done = AtomicBool::new(false);
        thread::scope(|scope| {
            scope.spawn(|| {
                if sends_changes {
                    pull(&space, &full);
                } else {
                    store.load(&mut &dump[..], None).unwrap();
                }
                is_done.store(true, Ordering::Relaxed);
            });
            while !is_done.load(Ordering::Relaxed) {
                space
                    .query()
                    .vector(&vector(&mut random, 32))
                    .limit(5)
                    .run()
                    .unwrap();
            }
        });

        assert_eq!(
            space.replication().root().unwrap(),
            full.replication().root().unwrap()
        );
        let count = |dimensions| {
            space
                .query()
                .vector(&vec![1.0; dimensions])
                .limit(10_000)
                .run()
                .unwrap()
                .len()
        };
        assert_eq!([count(32), count(48)], [5_000, 5_000]);
        let cited: BTreeSet<_> = (0..50)
            .flat_map(|number| space.query().citing(format!("ep-{number}")).ids().unwrap())
            .collect();
        assert_eq!(cited.len(), 10_000);
    }
}

/// Covers embeddings of many dimensions, embeddings with one outlier that makes quantization lose
/// the other values, and embeddings of nearly equal values, whose dot products are the largest.
#[test]
#[ignore = "slow"]
fn search_is_exact_for_embeddings_of_any_shape() {
    let space = Store::in_memory().unwrap().space("s").unwrap();
    let mut random = Random::new(7);
    let shapes = [1, 2, 3, 5, 17, 63, 130, 384, 1_001, 4_096];
    let vector = |random: &mut Random, dimensions: usize| -> Vec<f32> {
        let value = |number: usize| f32::from(i16::try_from(number).unwrap()) / 1_000.0 - 1.0;
        let mut vector: Vec<f32> = (0..dimensions)
            .map(|_| value(random.below(2_001)))
            .collect();
        match random.below(10) {
            0 => vector.fill(0.0),
            1 | 2 => vector[random.below(dimensions)] = 1_000.0,
            3 => {
                for value in &mut vector {
                    *value *= 1e-30;
                }
            }
            4 | 5 => {
                for value in &mut vector {
                    *value = *value / 100.0 - 1.0;
                }
            }
            _ => {}
        }
        vector
    };

    space
        .observe_all((0..1_000).map(|number| {
            let vector = vector(&mut random, shapes[number % shapes.len()]);
            Observation::new(format!("p-{number}"))
                .episodes(["e"])
                .embedding("label", &vector)
        }))
        .unwrap();

    for dimensions in shapes {
        for count in [1, 10, 99] {
            let query = vector(&mut random, dimensions);
            let results = space.query().vector(&query).limit(count).run().unwrap();
            let ids: Vec<_> = results
                .iter()
                .map(|hit| hit.pattern.id.to_string())
                .collect();
            assert_eq!(
                ids,
                brute_force_nearest(&space, &query, count),
                "{dimensions} dimensions"
            );
        }
    }
}

/// Returns the search index files in a store directory.
fn files(folder: &Path) -> Vec<PathBuf> {
    let paths = fs::read_dir(folder.join("index"))
        .unwrap()
        .map(|file| file.unwrap().path());
    paths
        .filter(|path| path.to_str().unwrap().contains("/search-"))
        .collect()
}

#[test]
#[ignore = "slow"]
fn the_next_process_reuses_the_search_index() {
    let folder = tempfile::tempdir().unwrap();
    let mut random = Random::new(3);
    let search = |space: &Space| -> Vec<String> {
        let results = space
            .query()
            .text("pattern p-3 5")
            .limit(500)
            .run()
            .unwrap();
        results
            .into_iter()
            .map(|hit| hit.pattern.id.to_string())
            .collect()
    };

    let mut damaged = 0;
    for round in 0..12 {
        let space = Store::open(folder.path()).unwrap().space("s").unwrap();
        check(&space, &mut random);
        for _ in 0..random.below(500) {
            change(&space, &mut random);
        }
        if random.percent(50) {
            check(&space, &mut random);
        }

        let copy = Store::in_memory().unwrap().space("s").unwrap();
        pull(&copy, &space);
        // Both spaces index the same terms, but in a different order.
        let sorted = |mut ids: Vec<String>| {
            ids.sort();
            ids
        };
        assert_eq!(
            sorted(search(&space)),
            sorted(search(&copy)),
            "in round {round}"
        );

        drop(space);
        for file in files(folder.path()) {
            if random.percent(70) {
                continue;
            }
            let mut bytes = fs::read(&file).unwrap();
            let offset = random.below(bytes.len());
            bytes[offset] ^= 1;
            fs::write(file, bytes).unwrap();
            damaged += 1;
        }
    }
    assert!(damaged > 0);
}

#[test]
fn no_file_contains_erased_words() {
    let folder = tempfile::tempdir().unwrap();
    let files_with_secret = || {
        let paths = files(folder.path()).into_iter();
        paths
            .filter(|file| {
                fs::read(file)
                    .unwrap()
                    .windows(9)
                    .any(|part| part == b"waterfall")
            })
            .count()
    };
    let open = || Store::open(folder.path()).unwrap().space("s").unwrap();

    let space = open();
    let texts = (0..500).map(|n| {
        Observation::new(format!("p-{n}"))
            .episodes(["e"])
            .text("a text")
    });
    space.observe_all(texts).unwrap();
    space
        .observe(
            Observation::new("secret")
                .episodes(["e"])
                .text("the waterfall"),
        )
        .unwrap();

    assert_eq!(
        space
            .query()
            .text("waterfall")
            .limit(5)
            .run()
            .unwrap()
            .len(),
        1
    );
    drop(space);
    assert_eq!(files_with_secret(), 1);

    let store = Store::open(folder.path()).unwrap();
    let space = store.space("s").unwrap();
    assert_eq!(
        space
            .query()
            .text("waterfall")
            .limit(5)
            .run()
            .unwrap()
            .len(),
        1
    );

    space.remove("secret").unwrap();
    store.maintenance().compact().unwrap();
    assert_eq!(files_with_secret(), 0);
    assert_eq!(space.query().text("waterfall").limit(5).run().unwrap(), []);

    drop((space, store));
    assert_eq!(files_with_secret(), 0);
    let space = open();
    assert!(
        space
            .query()
            .text("waterfall")
            .limit(5)
            .run()
            .unwrap()
            .is_empty()
            && space.query().text("text").limit(5).run().unwrap().len() == 5
    );
}
