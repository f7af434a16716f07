//! Vector search is exact on the distributions that real embedding models produce.

use std::collections::BTreeMap;

use consilience::{Filter, Observation, Space, Store};
use consilience_sim::Random;
use serde_json::json;

use crate::support::{cosine, seeds};

/// Enough rows for a search to use its 4-bit pass, also with a filter that selects half of them.
const ROWS: usize = 3_000;

#[derive(Clone, Copy, Debug)]
enum Distribution {
    /// Directions everywhere.
    Spread,
    /// All pairs have a cosine of about 0.8, as with e5.
    Narrow,
    /// A few vectors, each repeated exactly or with a tiny difference.
    Duplicated,
    /// Narrow, but the common direction keeps changing.
    Drifting,
}

struct Model {
    distribution: Distribution,
    random: Random,
    common: Vec<f32>,
    originals: Vec<Vec<f32>>,
}

fn noise(random: &mut Random, dimensions: usize) -> Vec<f32> {
    let value = |number: usize| f32::from(i16::try_from(number).unwrap()) / 10_000.0 - 1.0;
    (0..dimensions)
        .map(|_| value(random.below(20_001)))
        .collect()
}

impl Model {
    fn new(distribution: Distribution, seed: u64) -> Self {
        let mut random = Random::new(seed);
        let dimensions = random.pick(&[7, 48, 130]);
        Self {
            distribution,
            common: noise(&mut random, dimensions),
            originals: (0..20).map(|_| noise(&mut random, dimensions)).collect(),
            random,
        }
    }

    fn embed(&mut self) -> Vec<f32> {
        let own = noise(&mut self.random, self.common.len());
        if matches!(self.distribution, Distribution::Drifting) && self.random.percent(1) {
            self.common = noise(&mut self.random, own.len());
        }
        let (base, weight) = match self.distribution {
            Distribution::Spread => return own,
            Distribution::Narrow | Distribution::Drifting => (&self.common, 0.5),
            Distribution::Duplicated => {
                let weight = self.random.pick(&[0.0, 0.0, 1e-3]);
                (&self.originals[self.random.below(20)], weight)
            }
        };
        let pairs = base.iter().zip(own);
        pairs.map(|(base, own)| base + weight * own).collect()
    }
}

/// The embeddings that a space should have, by the number in their id.
type Expected = BTreeMap<usize, Vec<f32>>;

fn id(number: usize) -> String {
    format!("{number:05}")
}

/// Adds or replaces `count` patterns, and removes a few.
fn write(space: &Space, model: &mut Model, expected: &mut Expected, count: usize) {
    let mut batch = BTreeMap::new();
    for _ in 0..count {
        let number = model.random.below(2 * ROWS);
        let embedding = model.embed();
        let observation = Observation::new(id(number))
            .episodes([format!("episode-{}", number % 3)])
            .metadata(json!({ "half": number % 2, "rare": number % 100, "number": number }));
        batch.insert(number, observation.vector(&embedding));
        expected.insert(number, embedding);
    }
    space.observe_all(batch.into_values()).unwrap();

    let removed: Vec<usize> = (0..10).map(|_| model.random.below(2 * ROWS)).collect();
    space.remove_all(removed.iter().copied().map(id)).unwrap();
    expected.retain(|number, _| !removed.contains(number));
}

/// A filter, an episode to cite, and which pattern numbers they select.
type FilterCase = (Filter, Option<&'static str>, fn(usize) -> bool);

fn check(space: &Space, model: &mut Model, expected: &Expected, context: &str) {
    let selections: [FilterCase; 6] = [
        (Filter::all([]), None, |_| true),
        (Filter::equals("half", 1), None, |n| n % 2 == 1),
        (Filter::one_of("rare", [3, 4]), None, |n| {
            matches!(n % 100, 3 | 4)
        }),
        (Filter::equals("half", 0), Some("episode-1"), |n| n % 6 == 4),
        (Filter::range("number", ..500), None, |n| n < 500),
        (
            Filter::equals("rare", 1).or(Filter::range("number", 5_000..)),
            None,
            |n| n % 100 == 1 || n >= 5_000,
        ),
    ];
    for (number, (filter, episode, is_selected)) in selections.into_iter().enumerate() {
        let mut query = model.embed();
        if model.random.percent(20) {
            query.iter_mut().for_each(|value| *value = -*value);
        }
        let count = model.random.pick(&[1, 1, 3, 10]);

        let selected = expected.iter().filter(|(number, _)| is_selected(**number));
        let mut ranked: Vec<(f64, String)> = selected
            .map(|(number, embedding)| (cosine(embedding, &query), id(*number)))
            .collect();
        ranked.sort_by(|a, b| b.0.total_cmp(&a.0).then(a.1.cmp(&b.1)));
        let nearest: Vec<String> = ranked.into_iter().take(count).map(|(_, id)| id).collect();

        let mut search = space.query().vector(&query).filter(filter).limit(count);
        if let Some(episode) = episode {
            search = search.citing(episode);
        }
        let ids: Vec<String> = search
            .ids()
            .unwrap()
            .iter()
            .map(ToString::to_string)
            .collect();
        assert_eq!(ids, nearest, "{context}, selection {number}");
    }
}

#[test]
#[ignore = "slow"]
fn results_equal_a_brute_force_search_on_narrow_spread_duplicated_and_drifting_vectors() {
    use Distribution::{Drifting, Duplicated, Narrow, Spread};
    for seed in seeds(1, 1) {
        for distribution in [Spread, Narrow, Duplicated, Drifting] {
            let context = format!("{distribution:?}, CONSILIENCE_SEED={seed}");
            let directory = tempfile::tempdir().unwrap();
            let mut model = Model::new(distribution, seed);
            let mut expected = Expected::new();

            // Later processes load the saved index, and add to it before they load its vectors.
            for _ in 0..3 {
                let space = Store::open(directory.path()).unwrap().space("s").unwrap();
                for _ in 0..ROWS / 300 {
                    write(&space, &mut model, &mut expected, 150);
                    space.query().text("any").run().unwrap();
                }
                for _ in 0..3 {
                    check(&space, &mut model, &expected, &context);
                    write(&space, &mut model, &mut expected, 20);
                }
            }
        }
    }
}

#[test]
#[ignore = "slow"]
fn partitions_yield_the_same_patterns_in_the_same_order_as_one_iterator() {
    let space = Store::in_memory().unwrap().space("s").unwrap();
    let mut model = Model::new(Distribution::Spread, 1);
    write(&space, &mut model, &mut Expected::new(), ROWS);

    let expected: Vec<_> = space.iter().collect();
    for count in [0, 1, 2, 3, 7] {
        let partitions = space.inspect().partitions(count);
        assert_eq!(partitions.len(), count.max(1));
        assert!(
            partitions
                .into_iter()
                .flatten()
                .eq(expected.iter().cloned())
        );
    }
}

fn assert_matrix_matches_iterator(space: &Space, dimensions: usize) {
    let patterns = space.readable().iter().map(Result::unwrap);
    let rows = patterns.filter_map(|pattern| Some((pattern.id, pattern.embedding?)));
    let (rows, others): (Vec<_>, Vec<_>) = rows.partition(|(_, row)| row.len() == dimensions);
    let (ids, rows): (Vec<_>, Vec<_>) = rows.into_iter().unzip();

    let matrix = space.inspect().embeddings(dimensions).unwrap();
    assert_eq!((matrix.ids, matrix.skipped), (ids, others.len()));
    assert_eq!(matrix.values, rows.concat());
}

#[test]
#[ignore = "slow"]
fn the_matrix_has_the_same_embeddings_as_the_iterator() {
    let directory = tempfile::tempdir().unwrap();
    let store = Store::open(directory.path()).unwrap();
    let space = store.space("s").unwrap();
    let mut model = Model::new(Distribution::Spread, 1);
    let dimensions = model.common.len();
    write(&space, &mut model, &mut Expected::new(), ROWS);
    space
        .observe_all([
            Observation::new("text").text("has no embedding"),
            Observation::new("int8").vector(&model.embed()).int8(),
            Observation::new("same size")
                .vector(&model.embed().repeat(4))
                .int8(),
            Observation::new("merged").vector(&vec![1.0; dimensions]),
        ])
        .unwrap();

    let other = Store::in_memory().unwrap();
    let concurrent = Observation::new("merged").vector(&vec![2.0; dimensions]);
    other.space("s").unwrap().observe(concurrent).unwrap();
    let mut dump = Vec::new();
    other.dump(&mut dump).unwrap();
    store.load(&mut dump.as_slice(), None).unwrap();

    let attached = Store::options().shared().open(directory.path()).unwrap();
    for length in [0, dimensions, 4 * dimensions, usize::MAX] {
        assert_matrix_matches_iterator(&space, length);
        assert_matrix_matches_iterator(&attached.space("s").unwrap(), length);
    }
    store.maintenance().compact().unwrap();
    assert_matrix_matches_iterator(&space, dimensions);
}

#[test]
fn the_matrix_reports_a_damaged_embedding() {
    let directory = tempfile::tempdir().unwrap();
    let space = Store::open(directory.path()).unwrap().space("s").unwrap();
    let row = |n: u8| Observation::new(n.to_string()).vector(&[f32::from(n); 8]);
    space.observe_all((0..100).map(row)).unwrap();

    let path = directory.path().join("log/00000000000000000000.log");
    let mut log = std::fs::read(&path).unwrap();
    let wanted = 50_f32.to_le_bytes().repeat(8);
    let at = log.windows(32).position(|bytes| bytes == wanted).unwrap();
    log[at] ^= 1;
    std::fs::write(path, log).unwrap();

    let error = space.inspect().embeddings(8).unwrap_err();
    assert_eq!(error.kind(), consilience::ErrorKind::Damaged);
    let rest = space.readable();
    assert_eq!(rest.inspect().embeddings(8).unwrap().ids.len(), 99);
    assert_matrix_matches_iterator(&rest, 8);
}
