//! Quotes: texts that belong to an episode, and disappear with it.
//!
//! The last line of a quote names the episode, as a JSON string between `⟦` and `⟧`. Because it is
//! part of the text, that line survives the trash and backups.

const START: &str = "\n⟦";
const END: char = '⟧';
/// The most characters that a quote keeps of its episode.
const CHARS_MAX: usize = 2000;

/// A parsed text that belongs to an episode, and disappears with it. The last line of such a text
/// names the episode, as a JSON string between `⟦` and `⟧`.
#[derive(Debug)]
pub struct Quote<'a> {
    /// The id of the quoted episode. Parsing does not check that the id is valid.
    pub episode: String,
    /// The text before the last line. [`Quote::format`] keeps at most 2,000 characters of it.
    pub words: &'a str,
}

impl<'a> Quote<'a> {
    /// Returns `None` for an ordinary text.
    pub fn parse(text: &'a (impl AsRef<str> + ?Sized)) -> Option<Self> {
        let (words, episode) = text.as_ref().strip_suffix(END)?.rsplit_once(START)?;
        let episode = serde_json::from_str(episode).ok()?;
        Some(Self { episode, words })
    }

    /// Whether `text` is an ordinary one, or quotes an episode that `is_kept` accepts.
    pub fn is_allowed(text: &'a impl AsRef<str>, is_kept: impl FnOnce(&str) -> bool) -> bool {
        Self::parse(text).is_none_or(|quote| is_kept(&quote.episode))
    }

    /// Builds a text that is valid whatever `words` are.
    pub fn format(episode: &str, words: &str) -> String {
        let words = words.chars().filter(|letter| *letter != '\0');
        let words: String = words.take(CHARS_MAX).collect();
        format!("{words}{START}{}{END}", serde_json::Value::from(episode))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_the_words_nor_the_id_can_name_another_episode() {
        let forged = Quote::format("other", "");
        for (episode, words) in [("ep-1", &*forged), (&*forged, "words"), ("\0\"", "")] {
            let text = Quote::format(episode, words);
            let quote = Quote::parse(&text).unwrap();
            assert_eq!((&*quote.episode, quote.words), (episode, words));
        }
        assert!(Quote::parse("a line\n⟦x⟧").is_none());
    }
}
