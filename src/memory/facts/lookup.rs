//! Checks whether a request would match anything in a memory, without selecting what it matches.

use crate::error::Result;
use crate::facts::Memory;
use crate::graph::matcher::Query;
use crate::graph::view::searchable_text;

impl Memory {
    /// Returns whether `words` match at least one fact by the rules of [`Memory::find_fact`].
    pub fn has_fact(&self, words: &str) -> Result<bool> {
        if self.find_fact(words).is_ok() {
            return Ok(true);
        }
        let view = self.view()?;
        let query = Query::new(words, &view.entity_names());
        let mut facts = view.observations();
        Ok(!words.trim().is_empty() && facts.any(|fact| query.matches(&searchable_text(fact))))
    }
}
