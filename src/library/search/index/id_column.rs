//! The pattern ids of all documents in memory, for ordering many documents by id.

/// Ids by document number. Numbers are never reused, so the column only grows.
#[derive(Default)]
pub struct IdColumn {
    text: String,
    /// Where the id of each document ends in `text`.
    ends: Vec<usize>,
}

impl IdColumn {
    /// The first document number that the column does not cover.
    pub fn end(&self) -> u32 {
        u32::try_from(self.ends.len()).unwrap_or(u32::MAX)
    }

    /// The memory that the column uses, in bytes.
    pub fn bytes(&self) -> usize {
        self.text.capacity() + self.ends.capacity() * size_of::<usize>()
    }

    /// Adds a document at or after [`Self::end`].
    pub fn push(&mut self, number: u32, id: &str) {
        self.ends.resize(number as usize, self.text.len());
        self.text.push_str(id);
        self.ends.push(self.text.len());
    }

    /// Returns an empty string for a document that was not added.
    pub fn get(&self, number: u32) -> &str {
        let end_of = |number: u32| {
            self.ends
                .get(number as usize)
                .map_or(self.text.len(), |end| *end)
        };
        &self.text[number.checked_sub(1).map_or(0, end_of)..end_of(number)]
    }
}
