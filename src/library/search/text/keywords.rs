//! [`Keywords`]: the word matching of full-text search, for texts outside of an index.

use super::words::{Term, TermKind, parse_query, terms};

/// The distinct words of a query, without stop words such as "the".
///
/// Use it to find out which words of a query a search result contains.
///
/// ```
/// # use consilience::Keywords;
/// let keywords = Keywords::new("When do the Ferries leave?");
/// assert!(keywords.iter().eq(["ferries", "leave"]));
/// assert_eq!(keywords.found_in("The bus leaves at nine."), ["leave"]);
/// ```
#[derive(Clone, Debug)]
pub struct Keywords(Vec<Term>);

impl Keywords {
    /// Splits `query` into words. Only about the first 200 are used.
    pub fn new(query: &str) -> Self {
        let words = parse_query(query)
            .into_iter()
            .filter(|term| !term.is_stop_word)
            .filter_map(|term| term.spellings.into_iter().next())
            .map(|(_, term)| term)
            .filter(|term| term.kind == TermKind::Word);
        Self(words.collect())
    }

    /// Returns the keywords in alphabetical order, in lower case and without accents.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &str> {
        self.0.iter().map(|term| term.text.as_str())
    }

    /// Returns the keywords that `text` contains, exactly or in an inflected form.
    pub fn found_in(&self, text: &str) -> Vec<&str> {
        let mut words = terms(text);
        words.retain(|word| word.kind == TermKind::Word);
        let is_found = |keyword: &&Term| words.iter().any(|word| keyword.is_form_of(&word.text));
        let found = self.0.iter().filter(is_found);
        found.map(|term| term.text.as_str()).collect()
    }
}
