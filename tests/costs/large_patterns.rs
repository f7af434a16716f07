//! Patterns that have gained their episodes a few at a time.

use consilience::model::{Actor, Dot, Entries, Entry, EpisodeId};

use crate::{allocated, assert_growth, exclusive};

#[test]
fn collecting_the_episodes_of_a_pattern_is_linear() {
    let _guard = exclusive();
    assert_growth(100, 20, |size| {
        let entry = |counter| {
            let episodes = [EpisodeId::new(&format!("episode-{counter}")).unwrap()].into();
            let actor = Actor(1);
            (
                Dot { actor, counter },
                Entry {
                    episodes,
                    ..Entry::default()
                },
            )
        };
        let entries: Entries = (1..=size as u64).map(entry).collect();
        allocated(|| assert_eq!(entries.into_episodes().len(), size))
    });
}
