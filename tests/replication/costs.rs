//! Measures the bytes and round trips of a pull, and checks them against a budget and a golden
//! table.

use consilience_crdt::model::Change;
use consilience_crdt::replica::{Memory, Outcome, Replica};
use consilience_sim::Random;

use crate::support::{Cost, Link, assert_golden, copy, episodes, observe, pattern, replica};

const PATTERNS: usize = 10_000;
const EPISODES: usize = 24;

fn name(index: usize) -> String {
    format!("pattern-{index:05}")
}

/// Returns random values, so that the embedding is incompressible.
fn embedding(index: usize, dimensions: usize) -> Vec<f32> {
    let mut random = Random::new(index as u64);
    let mut mantissa = || u32::try_from(random.number() >> 41).unwrap();
    (0..dimensions)
        .map(|_| f32::from_bits(0x3f80_0000 | mantissa()) - 1.5)
        .collect()
}

fn episode(index: usize, number: usize) -> String {
    format!(
        "episode-{:06}",
        (index * 7_919 + number * 104_729) % 1_000_000
    )
}

fn observation(index: usize, episodes: usize, dimensions: usize) -> Change {
    let ids: Vec<String> = (0..episodes).map(|number| episode(index, number)).collect();
    let ids: Vec<&str> = ids.iter().map(String::as_str).collect();
    observe(
        &name(index),
        &ids,
        &format!("what {index} is about"),
        &embedding(index, dimensions),
    )
}

fn full(id: u64, dimensions: usize) -> Replica<Memory> {
    let mut replica = replica(id);
    for index in 0..PATTERNS {
        replica
            .write(&observation(index, EPISODES, dimensions), 1)
            .unwrap();
    }
    replica
}

/// Makes two copies of `equal`, applies `change` to one, and measures a pull from it.
fn cost(equal: &Replica<Memory>, change: impl Fn(&mut Replica<Memory>)) -> Cost {
    let mut client = copy(equal, 3);
    let mut server = copy(equal, 4);
    change(&mut server);
    let (outcome, cost) = Link::default().pull(&mut client, &mut server);
    assert_ne!(outcome, Outcome::Busy);
    assert_eq!(client.root().unwrap(), server.root().unwrap());
    cost
}

#[test]
#[ignore = "slow"]
fn a_pull_stays_within_its_cost_budget() {
    let mut equal = full(1, 8);
    // Write with a second actor, so that the version vector has two entries.
    equal = copy(&equal, 2);
    equal
        .write(
            &Change::CiteMissing(pattern(&name(0)), episodes(&["second"])),
            1,
        )
        .unwrap();

    let write = |replica: &mut Replica<Memory>, change| {
        assert_eq!(replica.write(&change, 2).unwrap().len(), 1);
    };
    let cite = |index| Change::CiteMissing(pattern(&name(index)), episodes(&["episode-new"]));
    let retract = |index| Change::Retract(pattern(&name(index)), episodes(&[&episode(index, 0)]));
    let one_percent = |change: &dyn Fn(usize) -> Change| {
        cost(&equal, |server| {
            for index in (0..PATTERNS).step_by(100) {
                write(server, change(index));
            }
        })
    };
    let truncated = cost(&equal, |server| {
        for index in (0..PATTERNS).step_by(100) {
            write(server, cite(index));
        }
        server.truncate(u64::MAX).unwrap();
    });

    let mut large = full(1, 800);
    let payload = PATTERNS * (800 * 4 + EPISODES * "episode-000000".len());
    let (_, first_sync) = Link::default().pull(&mut replica(2), &mut large);

    let rows = [
        ("equal", 128, 1, cost(&equal, |_| ())),
        (
            "1 pattern cites one more episode",
            300,
            2,
            cost(&equal, |there| write(there, cite(7))),
        ),
        ("1 % cite one more episode", 3_000, 2, one_percent(&cite)),
        (
            "1 % are observed again with one more episode",
            25_000,
            2,
            one_percent(&|index| observation(index, EPISODES + 1, 8)),
        ),
        (
            "1 % had one episode retracted",
            3_500,
            2,
            one_percent(&retract),
        ),
        (
            "1 % were removed",
            3_000,
            2,
            one_percent(&|index| Change::Remove(pattern(&name(index)))),
        ),
        (
            "one side empty, embeddings of 3.2 KB",
            payload * 102 / 100,
            1,
            first_sync,
        ),
        (
            "log too short, 1 % differ by one episode",
            45_000,
            // One of them asks whether the server is quarantined.
            7,
            truncated,
        ),
    ];

    let mut table =
        String::from("| case | bytes | goal | round trips | goal |\n|---|---:|---:|---:|---:|\n");
    for (name, bytes, round_trips, cost) in rows {
        let total = cost.bytes();
        let trips = cost.round_trips;
        table += &format!("| {name} | {total} | {bytes} | {trips} | {round_trips} |\n");
        assert!(total <= bytes && trips <= round_trips, "{name}: {cost:?}");
    }
    assert_golden("costs.md", &table);
}
