//! Keeps the graph of a space up to date from its change feed.

use std::sync::{Arc, Mutex};

use consilience::{Cursor, Space, lock};

use super::view::GraphView;
use crate::error::Result;

/// The graph of one space, and the last change that it includes.
#[derive(Default)]
pub struct ViewCache(Mutex<(Option<Cursor>, Arc<GraphView>)>);

impl ViewCache {
    /// Returns the current graph. The first call reads the whole space. Later calls only apply the
    /// changes, but have to copy the graph if a caller still holds an earlier one.
    pub fn current(&self, space: &Space) -> Result<Arc<GraphView>> {
        let (cursor, view) = &mut *lock(&self.0);
        let mut next = *cursor;
        match space.changed_since(&mut next)? {
            None => *view = GraphView::of(&space.readable().snapshot()?).into(),
            Some(changed) if changed.is_empty() => {}
            Some(changed) => {
                let patterns = space.readable().snapshot()?;
                let view = Arc::make_mut(view);
                for id in changed {
                    match patterns.get(&id) {
                        Some(pattern) => view.insert(pattern),
                        None => view.remove(&id),
                    }
                }
            }
        }
        *cursor = next;
        Ok(view.clone())
    }
}
