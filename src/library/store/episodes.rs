//! Gives summaries of beliefs access to the episodes that they leave in the store.

use std::collections::BTreeSet;
use std::sync::Arc;

use consilience_crdt::model::{EpisodeId, PatternId, SpaceName};

use super::handle::WeakStore;
use super::space::Space;
use crate::beliefs::EpisodeSource;
use crate::error::Result;
use crate::process::Call;
use crate::writer::CitationQuery;

/// A passive handle to a space that does not keep its store open, because the store's own views
/// hold it.
#[derive(Debug)]
struct StoredEpisodes {
    store: WeakStore,
    space: SpaceName,
}

impl Space {
    pub(crate) fn episode_source(&self) -> Arc<dyn EpisodeSource> {
        Arc::new(StoredEpisodes {
            store: self.store.downgrade(),
            space: self.name.clone(),
        })
    }
}

impl StoredEpisodes {
    fn space(&self) -> Result<Space> {
        Ok(self
            .store
            .upgrade()?
            .handle_of(self.space.clone())
            .passive())
    }
}

impl EpisodeSource for StoredEpisodes {
    fn count(&self, groups: Vec<Vec<PatternId>>) -> Result<Vec<usize>> {
        self.space()?
            .call(|space| Call::count_episodes(space, groups))
    }

    fn cited(&self, queries: Vec<CitationQuery>) -> Result<Vec<BTreeSet<EpisodeId>>> {
        self.space()?.call(|space| Call::cited(space, queries))
    }

    fn visible(&self, patterns: &[&PatternId]) -> Result<BTreeSet<EpisodeId>> {
        let space = self.space()?;
        let mut stored = Vec::new();
        for id in patterns {
            stored.extend(space.find(id)?);
        }
        if space.awaits_removals()? {
            return Ok(BTreeSet::new());
        }

        // The view comes second, so that it has every tombstone that applies to what was read.
        let was_released = space.released().is_some();
        let visible = space.with_beliefs(|patterns, cache| {
            let mut visible = BTreeSet::new();
            for mut pattern in stored {
                match cache.filter.get(patterns, &pattern.id) {
                    Some(shown) if shown.is_whole() => visible.extend(shown.episodes.clone()),
                    Some(_) => visible.append(&mut pattern.episodes),
                    None => {}
                }
            }
            visible
        });
        if was_released {
            space.release_view();
        }
        visible
    }
}
