//! The part of a fact's text that makes its statement.
//!
//! Assistants end a fact with search words, and choose other ones each time. Texts with the same
//! stem usually say the same, but not always: "Allergic to nuts (walnuts, pecans)". So only a
//! correction compares stems, and it names what it moves to the trash.

/// Returns a text without letter case, a final period and search words. Hashes of stems are stored
/// data, so the result must not change.
fn stem(text: &str) -> String {
    let statement = split_search_words(text).map_or(text, |(statement, _)| statement);
    wording(statement)
}

fn wording(text: &str) -> String {
    text.trim_end_matches(['.', ' ']).to_lowercase()
}

/// Returns the stem of a text and, if it has search words, the same with them. The latter is what a
/// correction replaces if it changes only the list, as in "Office days (Mon, Tue)".
pub fn stems(text: &str) -> Vec<String> {
    let mut stems = vec![stem(text), wording(text)];
    stems.dedup();
    stems
}

/// Returns the first of the [`stems`] of `old` that `new` lacks.
pub fn replaced_stem(old: &str, new: &str) -> Option<String> {
    let kept = stems(new);
    stems(old).into_iter().find(|stem| !kept.contains(stem))
}

/// Splits off the list in parentheses at the end of a text. A single item is no list.
pub fn split_search_words(text: &str) -> Option<(&str, &str)> {
    let open = text.trim_end_matches(['.', ' ']).strip_suffix(')')?;
    open.rsplit_once(" (")
        .filter(|(_, list)| list.contains(','))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stem_omits_case_a_final_period_and_search_words() {
        for text in [
            "Lives in Köln",
            "LIVES IN KÖLN.",
            "Lives in Köln (city, home)",
            "Lives in Köln. (town, address).",
        ] {
            assert_eq!(stem(text), "lives in köln");
        }
        for text in ["lives in köln (mondays)", "lives in köln, bonn", "(a, b)"] {
            assert_eq!(stem(text), text);
        }
    }
}
