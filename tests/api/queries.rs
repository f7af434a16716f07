//! Compares filtered queries with a brute-force scan of the data that was written.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use consilience::{Filter, Hit, Observation, Space, Store};
use consilience_sim::Random;
use serde_json::json;

use crate::support::{cosine, seeds};

const WORDS: [&str; 3] = ["tea", "rain", "walk"];

/// The values of one pattern. The expected results are computed from these, without `Filter`.
struct Row {
    id: String,
    word: &'static str,
    vector: Vec<f32>,
    episode: usize,
    user: usize,
    tags: [usize; 2],
    year: Option<usize>,
    day: usize,
}

type Predicate = Box<dyn Fn(&Row) -> bool>;

fn time(day: usize) -> SystemTime {
    UNIX_EPOCH + Duration::from_secs(1_700_000_000 + 86_400 * day as u64)
}

fn random_vector(random: &mut Random) -> Vec<f32> {
    let mut value = || f32::from(u16::try_from(random.below(2001)).unwrap()) - 1000.0;
    (0..4).map(|_| value()).collect()
}

fn write_rows(space: &Space, random: &mut Random) -> Vec<Row> {
    let rows: Vec<Row> = (0..160)
        .map(|number| Row {
            id: format!("p{number:03}"),
            word: random.pick(&WORDS),
            vector: random_vector(random),
            episode: random.below(5),
            user: random.below(3),
            tags: [random.below(8), random.below(8)],
            year: random.percent(80).then(|| random.below(30)),
            day: random.below(30),
        })
        .collect();

    let observations = rows.iter().map(|row| {
        let mut metadata = json!({ "user": row.user, "tags": row.tags });
        if let Some(year) = row.year {
            metadata["year"] = year.into();
        }
        Observation::new(&row.id)
            .text(format!("{}{}", row.word, " filler".repeat(row.day)))
            .vector(&row.vector)
            .episodes([format!("e{}", row.episode)])
            .metadata(metadata)
            .confidence(0.5)
            .at(time(row.day))
    });
    space.observe_all(observations).unwrap();
    rows
}

fn random_filter(random: &mut Random, depth: usize) -> (Filter, Predicate) {
    let start = random.below(30);
    let end = start + random.below(10);
    match random.below(if depth == 0 { 5 } else { 9 }) {
        0 => (
            Filter::equals("user", start % 3),
            Box::new(move |row| row.user == start % 3),
        ),
        1 => (
            Filter::equals("tags", start % 8),
            Box::new(move |row| row.tags.contains(&(start % 8))),
        ),
        2 => (
            Filter::one_of("year", [start, end]),
            Box::new(move |row| row.year == Some(start) || row.year == Some(end)),
        ),
        3 => (
            Filter::range("year", start..=end),
            Box::new(move |row| row.year.is_some_and(|year| start <= year && year <= end)),
        ),
        4 => (
            Filter::observed(time(start)..time(end)),
            Box::new(move |row| start <= row.day && row.day < end),
        ),
        choice => {
            let (a, is_a) = random_filter(random, depth - 1);
            let (b, is_b) = random_filter(random, depth - 1);
            if choice % 2 == 0 {
                (a.and(b), Box::new(move |row| is_a(row) && is_b(row)))
            } else {
                (a.or(b), Box::new(move |row| is_a(row) || is_b(row)))
            }
        }
    }
}

fn hit_ids(hits: &[Hit]) -> Vec<&str> {
    hits.iter().map(|hit| hit.pattern.id.as_str()).collect()
}

fn row_ids<'a>(rows: &[&'a Row], limit: usize) -> Vec<&'a str> {
    rows.iter().take(limit).map(|row| row.id.as_str()).collect()
}

fn scores(hits: &[Hit]) -> Vec<f32> {
    hits.iter().map(|hit| hit.score).collect()
}

/// Runs one random query in each mode and compares the results with a scan of `rows`.
fn check_random_query(space: &Space, rows: &[Row], seed: u64) {
    let mut random = Random::new(seed);
    let (filter, is_match) = random_filter(&mut random, 3);
    let context = format!("seed {seed}: {}", serde_json::to_string(&filter).unwrap());
    let limit = random.pick(&[0, 1, 3, 10, usize::MAX]);
    let word = random.pick(&WORDS);
    let vector = random_vector(&mut random);

    let mut selected: Vec<&Row> = rows.iter().filter(|row| is_match(row)).collect();
    let mut query = space.query().filter(filter).limit(limit);
    if random.percent(30) {
        let episode = random.below(5);
        selected.retain(|row| row.episode == episode);
        query = query.citing(format!("e{episode}"));
    }

    let expected = row_ids(&selected, limit);
    assert_eq!(hit_ids(&query.run().unwrap()), expected, "{context}");
    assert_eq!(query.ids().unwrap(), expected, "{context}");

    // The unlimited result must be complete, and the limited one must have its best scores.
    let text_query = query.clone().text(word);
    let unlimited = text_query.clone().limit(usize::MAX).run().unwrap();
    let with_word = selected.iter().filter(|row| row.word == word);
    let with_word: BTreeSet<&str> = with_word.map(|row| row.id.as_str()).collect();
    assert_eq!(
        BTreeSet::from_iter(hit_ids(&unlimited)),
        with_word,
        "{context}"
    );
    let hits = text_query.run().unwrap();
    assert!(hit_ids(&hits).iter().all(|id| with_word.contains(id)));
    let best = &unlimited[..limit.min(unlimited.len())];
    assert_eq!(scores(&hits), scores(best), "{context}");

    let hybrid = text_query.vector(&vector).run().unwrap();
    let all_selected = row_ids(&selected, usize::MAX);
    assert_eq!(hybrid.len(), limit.min(selected.len()), "{context}");
    assert!(hit_ids(&hybrid).iter().all(|id| all_selected.contains(id)));

    selected.sort_by(|a, b| cosine(&b.vector, &vector).total_cmp(&cosine(&a.vector, &vector)));
    let hits = query.vector(&vector).run().unwrap();
    assert_eq!(hit_ids(&hits), row_ids(&selected, limit), "{context}");
}

#[test]
#[ignore = "slow"]
fn filtered_queries_equal_a_scan_whichever_process_has_the_store_open() {
    let directory = tempfile::tempdir().unwrap();
    let local = Store::open(directory.path()).unwrap();
    let rows = write_rows(&local.space("s").unwrap(), &mut Random::new(1));
    let attached = Store::options().attached().open(directory.path()).unwrap();

    let stores = [&local, &attached];
    let spaces = stores.map(|store| store.space("s").unwrap());
    for seed in seeds(40, 40) {
        for space in &spaces {
            check_random_query(space, &rows, seed);
        }
    }
}

#[test]
fn blank_criteria_do_not_list_the_whole_space() {
    let space = Store::in_memory().unwrap().space("s").unwrap();
    space.cite("b", ["e1", "e2"]).unwrap();
    space.cite("a", ["e1"]).unwrap();

    assert_eq!(space.query().ids().unwrap(), ["a", "b"]);
    assert_eq!(hit_ids(&space.query().limit(1).run().unwrap()), ["a"]);
    assert_eq!(space.query().text(" ").run().unwrap(), []);
    assert_eq!(
        space.query().vector(&[]).ids().unwrap(),
        [] as [consilience::PatternId; 0]
    );

    let citing_both = space.query().text(" ").citing("e1").citing("e2");
    assert_eq!(citing_both.ids().unwrap(), ["b"]);
}

#[test]
fn text_that_matches_nothing_leaves_the_vector_ranking_as_it_is() {
    let store = Store::in_memory().unwrap();
    let space = store.space("default").unwrap();
    let mut random = Random::new(1);
    write_rows(&space, &mut random);
    let query = space.query().vector(&random_vector(&mut random));
    let by_vector = query.run().unwrap();
    assert!(
        by_vector.len() > 100,
        "more than a hybrid query's candidates"
    );

    assert_eq!(query.clone().text(" ").run().unwrap(), by_vector);
    let expected: Vec<_> = by_vector.into_iter().map(|hit| hit.pattern.id).collect();
    assert_eq!(query.text("xylophone").ids().unwrap(), expected);
}
