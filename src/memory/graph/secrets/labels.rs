//! Finds secrets that have no known format, by the label before them.

/// The most words from a label to the "is" or colon before its value.
const PHRASE_WORDS_MAX: usize = 5;
/// The minimum length of a password in prose, and of any other secret that is assigned.
const PASSWORD_MIN: usize = 8;
/// The minimum length of any other secret in prose.
const TOKEN_MIN: usize = 20;
/// A part of a word that is at least this long, and has letters and digits, looks random. This
/// tells tokens from names such as `sk-learn-tutorial-2026`.
const RANDOM_RUN_MIN: usize = 10;
/// The length of a commit id, and of the fingerprint of a key.
const COMMIT_DIGITS: usize = 40;
/// Products and algorithms that often follow the word "password", and look like one.
const PRODUCTS: &str =
    "1password argon2 bcrypt bitwarden keepass lastpass oauth pbkdf2 scrypt sha256";
/// A value that consists of these words stands for a secret, or says something about it.
const PLACEHOLDER_WORDS: &str = "\
    api changed changeme disabled empty enabled example expired false goes hashed here hidden key my \
    nil no none null optional pass password placeholder redacted required revoked rotated secret sk \
    str string todo token true unchanged unknown unset value yes";

#[derive(Clone, Copy, PartialEq)]
enum Label {
    Password,
    Token,
    /// The word "key" alone, which has many other meanings.
    Key,
}

/// A word, with the separators that follow it.
struct Word<'a> {
    text: &'a str,
    gap: &'a str,
}

/// Finds assignments such as `API_KEY=…`, and phrases such as "the password for the router is …".
pub fn labelled_secret(text: &str) -> Option<&'static str> {
    let words = words(text);
    (0..words.len()).find_map(|index| {
        let previous = index
            .checked_sub(1)
            .map_or("", |previous| words[previous].text);
        let label = Label::of(previous, words[index].text)?;
        let rest = &words[index..];

        let is_phrase = rest
            .get(1)
            .is_some_and(|word| ["is", "for", "of", "to", "on", "at"].contains(&word.text));
        let mut phrase = rest
            .iter()
            .take(if is_phrase { PHRASE_WORDS_MAX + 1 } else { 0 });
        let end = phrase.position(|word| word.text == "is" || word.gap.contains([':', '=']));
        let has_value = [0].into_iter().chain(end).any(|at| {
            rest.get(at + 1)
                .is_some_and(|value| label.accepts(rest[at].gap, value))
        });
        has_value.then_some(if label == Label::Password {
            "a password"
        } else {
            "an API key or token"
        })
    })
}

impl Label {
    fn of(previous: &str, word: &str) -> Option<Self> {
        let name = format!("{previous} {word}").to_ascii_lowercase();
        let ends_with = |endings: &[&str]| endings.iter().any(|ending| name.ends_with(ending));
        if ends_with(&["password", "passwd", "passphrase", "_pass", "_pwd"]) {
            Some(Self::Password)
        } else if ends_with(&["secret", "token", "secret_key_base"]) {
            Some(Self::Token)
        } else if ends_with(&["key", "bearer"]) {
            let is_secret = ["access", "api", "private", "secret"]
                .iter()
                .any(|word| name.contains(word));
            Some(if is_secret { Self::Token } else { Self::Key })
        } else {
            None
        }
    }

    /// Whether a word is a secret if it follows this label after the separators in `gap`.
    fn accepts(self, gap: &str, word: &Word) -> bool {
        let value = word.text.trim_end_matches(['.', ')']);
        if is_placeholder(value) || is_product(value) || gap.contains("::") {
            return false;
        }

        // After a colon, a word that others follow starts a sentence.
        let is_assigned =
            gap.contains('=') || gap.contains(':') && !matches!(word.gap, " " | ", " | ": ");
        let is_prose = !gap.contains([':', '=']);
        if is_prose
            && value.len() == COMMIT_DIGITS
            && value.bytes().all(|byte| byte.is_ascii_hexdigit())
        {
            return false;
        }
        match self {
            Self::Password if is_assigned => true,
            Self::Token if is_assigned => value.len() >= PASSWORD_MIN,
            Self::Password => {
                value.len() >= PASSWORD_MIN && has_letters_and_digits(value) && !is_issue(value)
            }
            Self::Token | Self::Key => value.len() >= TOKEN_MIN && looks_random(value),
        }
    }
}

fn words(mut text: &str) -> Vec<Word<'_>> {
    let is_separator = |c: char| c.is_whitespace() || "=:\"'`,;*|".contains(c);
    let mut words = Vec::new();
    while !text.is_empty() {
        let (word, rest) = text.split_at(text.find(is_separator).unwrap_or(text.len()));
        text = rest.trim_start_matches(is_separator);
        words.push(Word {
            text: word,
            gap: &rest[..rest.len() - text.len()],
        });
    }
    words
}

/// Recognizes `$VARIABLE`, `<password>`, `YOUR_KEY`, `xxx`, paths, code and the like.
pub fn is_placeholder(value: &str) -> bool {
    let lower_case = value.to_ascii_lowercase();
    let mut parts = lower_case.split(['-', '_']);
    let is_variable = |name: &str| {
        name.starts_with(['{', '(']) || !name.contains(|c: char| c.is_ascii_lowercase())
    };
    let has_extension = value
        .rsplit_once('.')
        .is_some_and(|(_, end)| !end.contains(char::is_uppercase));
    let is_path = value.contains('/')
        && (value == lower_case || has_extension || value.starts_with(['~', '.']));
    // `%NAME%`, `%s` and `%(name)s`, but not a percent-encoded password.
    let is_template = |rest: &str| !has_letters_and_digits(rest) || rest.ends_with('%');
    let is_code = value.contains(['.', '(', '[']) && !value.contains(|c: char| c.is_ascii_digit());

    !lower_case.contains(|c: char| c.is_alphanumeric() && c != 'x')
        || value.starts_with(['<', '{'])
        || value.strip_prefix(['%', '*', '~']).is_some_and(is_template)
        || value.strip_prefix('$').is_some_and(is_variable)
        || is_path
        || is_code
        || parts.clone().any(|part| part == "your")
        || parts.all(|part| PLACEHOLDER_WORDS.split(' ').any(|word| word == part))
}

fn is_product(value: &str) -> bool {
    let value = value.to_ascii_lowercase();
    PRODUCTS.split(' ').any(|name| value.starts_with(name))
}

/// Recognizes `PROJ-1234`.
fn is_issue(value: &str) -> bool {
    value.split_once('-').is_some_and(|(project, number)| {
        project.bytes().all(|byte| byte.is_ascii_uppercase()) && number.parse::<u32>().is_ok()
    })
}

pub fn looks_random(word: &str) -> bool {
    word.split(['-', '_', '.', '/'])
        .any(|part| part.len() >= RANDOM_RUN_MIN && has_letters_and_digits(part))
}

fn has_letters_and_digits(word: &str) -> bool {
    word.contains(|c: char| c.is_ascii_digit()) && word.contains(|c: char| c.is_ascii_alphabetic())
}
