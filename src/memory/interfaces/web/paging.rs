//! How much of its lists a response of the memories page has.

use serde::Serialize;
use serde_json::{Value, json};

/// The most facts in a response. The page asks for a longer list in parts.
const COUNT_MAX: usize = 2_000;

/// The part of the main list that a request asks for.
#[derive(Clone, Copy)]
pub struct Paging {
    offset: usize,
    count: usize,
    /// Whether the user has asked for all topics, relations and changes.
    is_complete: bool,
}

impl Paging {
    /// Reads the parameters of a URL. Without `count`, the list has `default_count` items.
    pub fn parse(parameter: impl Fn(&str) -> Option<String>, default_count: usize) -> Self {
        let number = |name| parameter(name).and_then(|number| number.parse().ok());
        Self {
            offset: number("offset").unwrap_or(0),
            count: number("count").unwrap_or(default_count).clamp(1, COUNT_MAX),
            is_complete: parameter("complete").is_some(),
        }
    }

    /// Returns the index after the last requested item.
    pub fn end(self) -> usize {
        self.offset.saturating_add(self.count)
    }

    /// Returns the requested items of the main list.
    pub fn select<T>(self, list: impl Iterator<Item = T>) -> impl Iterator<Item = T> {
        list.skip(self.offset).take(self.count)
    }

    /// Renders another list, which has `max` items unless the user has asked for all.
    pub fn beside<T: Serialize>(self, list: impl IntoIterator<Item = T>, max: usize) -> Value {
        limited(list, if self.is_complete { usize::MAX } else { max })
    }
}

/// Returns the first `max` elements of a list and the number of omitted elements, as JSON.
pub fn limited<T: Serialize>(list: impl IntoIterator<Item = T>, max: usize) -> Value {
    let mut list = list.into_iter();
    let shown: Vec<T> = list.by_ref().take(max).collect();
    json!({ "shown": shown, "omitted": list.count() })
}
