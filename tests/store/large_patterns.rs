//! Large patterns, which stay decoded and whose index rows are deferred.

use consilience::model::{Change, EpisodeId, SpaceName};
use consilience::replica::CacheLimits;
use consilience::sim::CrashingIndex;
use consilience::storage::{MemoryIndex, TemporaryFiles};
use consilience::writer::Writer;

use crate::support::{self, pattern};

fn cite(
    writer: &Writer,
    space: &SpaceName,
    id: &str,
    numbers: impl IntoIterator<Item = usize>,
) -> bool {
    let episodes = numbers
        .into_iter()
        .map(|number| EpisodeId::new(&format!("{number:<250}.")).unwrap());
    writer
        .write(
            space,
            vec![(Change::Cite(pattern(id), episodes.collect()), 1)],
        )
        .is_ok()
}

fn count(writer: &Writer, space: &SpaceName) -> usize {
    writer
        .get(space, &pattern("large"))
        .unwrap()
        .unwrap()
        .episodes
        .len()
}

#[test]
fn deferred_rows_survive_a_crash_and_hide_a_failed_write() {
    let files = TemporaryFiles::default();
    let index = CrashingIndex::default();
    let writer = support::writer(files.clone(), index.clone());
    let space = SpaceName::new("s").unwrap();
    writer.create_space(&space).unwrap();
    assert!(cite(&writer, &space, "large", 0..40));

    for number in 40..50 {
        assert!(cite(&writer, &space, "large", [number]));
        // This write alone would advance the position of the index.
        assert!(cite(&writer, &space, &format!("small-{number}"), [0]));
        let recovered = support::writer(files.copy(), index.copy());
        assert_eq!(count(&recovered, &space), number + 1);

        if number % 4 == 0 {
            files.set_free(Some(0));
            assert!(!cite(&writer, &space, "large", [999]));
            files.set_free(None);
        }
        assert_eq!(count(&writer, &space), number + 1);
        assert_eq!(
            recovered.totals(&space).unwrap(),
            writer.totals(&space).unwrap()
        );
    }
}

#[test]
#[ignore = "slow"]
fn the_cached_patterns_of_all_spaces_share_one_limit() {
    let writer = support::writer(TemporaryFiles::default(), MemoryIndex::default());
    let spaces: Vec<_> = (0..80)
        .map(|number| SpaceName::new(&format!("s{number}")).unwrap())
        .collect();
    for space in &spaces {
        writer.create_space(space).unwrap();
        assert!(cite(&writer, space, "large", 0..3_000) && cite(&writer, space, "large", [3_000]));
    }

    let cached = |space| {
        writer
            .run(space, |replica| {
                Ok(replica.cache_uses().map(|(_, bytes)| bytes).sum())
            })
            .unwrap()
    };
    let sizes: Vec<usize> = spaces.iter().map(cached).collect();
    assert!(sizes.iter().sum::<usize>() <= CacheLimits::DEFAULT.total_max);
    assert!(sizes[0] == 0 && sizes[40] > 0);
    assert_eq!(count(&writer, &spaces[0]), 3_001);
}
