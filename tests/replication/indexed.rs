//! Compares the indexed entries of a large pattern with the plain ones.

use std::collections::BTreeSet;

use consilience::model::{
    Actor, Author, Change, Dot, Entries, Event, Hash4, IndexedEntries, Observation, Ratio, Removed,
    ReplicaId,
};
use consilience::sim::Random;

use crate::support::{budget, episodes, label, pattern, size, text};

const ACTORS: [Actor; 3] = [Actor(1), Actor(2), Actor(0x00e6_e61e << 40)];

fn change(random: &mut Random, entries: &Entries) -> Change {
    let id = pattern("p");
    let count = random.below(5);
    let named: BTreeSet<_> = (0..count)
        .flat_map(|_| episodes(&[&random.below(20).to_string()]))
        .collect();
    match random.below(40) {
        0 => Change::Remove(id),
        1 | 2 => Change::Withdraw(id),
        3 | 4 => {
            let dots = entries.iter().map(|(dot, _)| dot.clone());
            Change::Undo(id, dots.filter(|_| random.percent(20)).collect())
        }
        5..12 => Change::Retract(id, named),
        12..20 => Change::Cite(id, named),
        _ => Change::Observe(Observation {
            pattern: id,
            episodes: named,
            description: [text("a"), text("b"), label("c")]
                .get(random.below(5))
                .cloned(),
            opinion: random.percent(60).then_some((Some(Ratio::ONE), Ratio::ONE)),
            weight: None,
            at: random.percent(20).then(|| random.between(0, 60)),
        }),
    }
}

#[test]
fn indexed_entries_plan_and_apply_like_plain_entries() {
    assert!(ACTORS[2].is_engine());
    let first = budget("CONSILIENCE_SEED", 1);
    for seed in first..first + size("CONSILIENCE_CASES", 40, 1_000) {
        let mut random = Random::new(seed);
        let mut entries = Entries::default();
        let mut indexed = IndexedEntries::new(entries.clone());
        for counter in 1..60 {
            let change = change(&mut random, &entries);
            let actor = random.pick(&ACTORS);
            let author = Author {
                is_engine: actor.is_engine(),
                ..ReplicaId(random.between(1, 3)).into()
            };
            let is_foreign = |dot: &Dot| dot.actor == ACTORS[1];
            let expected = change
                .plan(change.digests(), &entries, author, is_foreign, counter)
                .unwrap();
            let actual = indexed
                .plan(&change, change.digests(), author, is_foreign, counter)
                .unwrap();
            assert_eq!(actual, expected, "seed {seed}: {change:?}");

            let Some(mut plan) = expected else { continue };
            // A concurrent writer has not seen every entry.
            plan.removes.retain(|_, _| random.percent(80));
            let hash = Hash4::UNKNOWN;
            let event = Event {
                dot: Dot { actor, counter },
                previous: hash,
                pattern: pattern("p"),
                writes: plan.writes,
                removes: plan
                    .removes
                    .into_iter()
                    .map(|(dot, parts)| (dot, Removed { hash, parts }))
                    .collect(),
                contents: plan.contents,
            };
            entries.apply(&event);
            indexed.apply(&event);
            assert_eq!(indexed, IndexedEntries::new(entries.clone()), "seed {seed}");
        }
    }
}
