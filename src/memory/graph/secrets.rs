//! Recognizes credentials in text: API keys, tokens, passwords and private keys.
//!
//! This is a heuristic. It knows the formats of common services, and otherwise looks for a
//! random-looking value right after a word such as "token". A password that reads like a word is
//! only recognized inside a URL.
//!
//! A personal memory stores a secret with a warning. A shared memory [refuses](super::refusal) it.

use consilience::{Pattern, Space};
use itertools::Itertools;

use super::view::entity_name;
use crate::support::text::quoted;

/// The prefix of each known token format, the minimum number of characters after it, and its name.
const FORMATS: &[(&str, usize, &str)] = &[
    ("ghp_", 30, "a GitHub token"),
    ("gho_", 30, "a GitHub token"),
    ("ghr_", 30, "a GitHub token"),
    ("ghs_", 30, "a GitHub token"),
    ("ghu_", 30, "a GitHub token"),
    ("github_pat_", 30, "a GitHub token"),
    ("glpat-", 20, "a GitLab token"),
    ("sk-", 20, "an API key"),
    ("sk_live_", 16, "a Stripe key"),
    ("sk_test_", 16, "a Stripe key"),
    ("rk_live_", 16, "a Stripe key"),
    ("whsec_", 24, "a webhook secret"),
    ("xoxa-", 16, "a Slack token"),
    ("xoxb-", 16, "a Slack token"),
    ("xoxp-", 16, "a Slack token"),
    ("xapp-", 16, "a Slack token"),
    ("AKIA", 16, "an AWS access key"),
    ("ASIA", 16, "an AWS access key"),
    ("AIza", 30, "a Google API key"),
    ("hf_", 30, "a Hugging Face token"),
    ("npm_", 30, "an npm token"),
    ("pypi-", 50, "a PyPI token"),
    ("eyJ", 30, "a JSON Web Token"),
    ("AGE-SECRET-KEY-", 50, "a private key"),
    ("consilience1", 50, "a cluster ticket"),
    ("consilience2", 50, "a ticket for a shared memory"),
];
/// Words that announce a secret, alone or at the end of a name such as `GITHUB_TOKEN`.
const LABELS: &[&str] = &["bearer", "key", "passwd", "password", "secret", "token"];
/// The most words from a label to the "is" before its value.
const PHRASE_WORDS_MAX: usize = 5;
/// Names that often follow the word "password" and look like one.
const HASH_FUNCTIONS: [&str; 3] = ["argon2", "pbkdf2", "sha256"];
/// The minimum length of a password after its label.
const PASSWORD_MIN: usize = 8;
/// The minimum length of any other secret after its label.
const TOKEN_MIN: usize = 20;
/// A part of a word that is at least this long, and has letters and digits, looks random. This
/// tells tokens from names such as `sk-learn-tutorial-2026`.
const RANDOM_RUN_MIN: usize = 10;

/// Returns what kind of secret `text` appears to contain, such as "a GitHub token".
pub fn find_secret(text: &str) -> Option<&'static str> {
    // An import splits a key at its blank line, so the part with the data only has the last line.
    let has_armor = text.contains("-----BEGIN ") || text.contains("-----END ");
    if has_armor && text.contains(" PRIVATE KEY") {
        return Some("a private key");
    }
    known_token(text)
        .or_else(|| has_url_with_password(text).then_some("a password"))
        .or_else(|| labelled_secret(text))
}

/// Returns a warning if `text`, which is stored in the patterns `ids`, appears to contain a secret.
/// The warning says how to erase the patterns, and does not repeat the secret.
pub fn secret_warning(space: &Space, ids: &[&str], text: &str) -> Option<String> {
    let kind = find_secret(text)?;
    Some(format!(
        "a memory appears to contain {kind}. It is stored and replicated like any other, but hooks \
         never add it to a prompt. To erase it from all machines, run `{}`, and delete it from any \
         file that you import",
        erase_command(space, ids)
    ))
}

/// Returns a warning if a correction of `old` to `new` stores a secret, or leaves one in the
/// history.
pub fn correction_warning(space: &Space, old: &Pattern, new: &str) -> Option<String> {
    let ids = [old.id.as_str()];
    let labelled = format!("{} {new}", entity_name(old));
    secret_warning(space, &ids, &labelled).or_else(|| {
        let mut old_texts = old.text.iter().chain(&old.other_texts);
        let kind = old_texts.find_map(|text| find_secret(text.as_ref()))?;
        Some(format!(
            "the old text appears to contain {kind}, which is still in the history. To erase it \
             from all machines, run `{}`, and then store the new text again",
            erase_command(space, &ids)
        ))
    })
}

fn erase_command(space: &Space, ids: &[&str]) -> String {
    let ids = ids.iter().map(|id| quoted(id)).join(" ");
    // Without the option, the command would erase a personal memory with the same id.
    let shared = space.inspect().shared_store_id().unwrap_or_default();
    let memory = shared
        .map(|id| format!("--memory {id} "))
        .unwrap_or_default();
    format!(
        "consilience {memory}erase {ids} --space {}",
        quoted(space.name())
    )
}

fn known_token(text: &str) -> Option<&'static str> {
    let is_separator = |c: char| !c.is_ascii_alphanumeric() && c != '_' && c != '-';
    text.split(is_separator).find_map(|word| {
        FORMATS.iter().find_map(|(prefix, length, name)| {
            let rest = word.strip_prefix(prefix)?;
            let is_token = rest.len() >= *length && (looks_random(rest) || !is_lower_case(rest));
            is_token.then_some(*name)
        })
    })
}

fn has_url_with_password(text: &str) -> bool {
    text.split("://").skip(1).any(|rest| {
        let mut parts = rest.split(|c: char| c == '/' || c.is_whitespace());
        let credentials = parts.next().and_then(|host| host.rsplit_once('@'));
        let password = credentials.and_then(|(user, _)| user.split_once(':'));
        password.is_some_and(|(_, password)| !is_placeholder(password))
    })
}

/// Finds assignments such as `API_KEY=…`, and phrases such as "the password for the router is …".
fn labelled_secret(text: &str) -> Option<&'static str> {
    let is_separator = |c: char| c.is_whitespace() || "=:\"'`,;*|".contains(c);
    let words = text.split(is_separator).filter(|word| !word.is_empty());
    let words: Vec<&str> = words.collect();

    words.iter().enumerate().find_map(|(index, name)| {
        let name = name.to_ascii_lowercase();
        let label = LABELS.iter().find(|label| name.ends_with(**label))?;
        let rest = &words[index + 1..];
        let is_at = rest
            .iter()
            .take(PHRASE_WORDS_MAX)
            .position(|word| *word == "is");
        let mut values = [Some(0), is_at.map(|at| at + 1)]
            .into_iter()
            .filter_map(|at| rest.get(at?))
            .map(|value| value.trim_end_matches(['.', ')']))
            .filter(|value| !is_placeholder(value));

        if label.starts_with("pass") {
            values.any(is_password).then_some("a password")
        } else {
            let is_token = |value: &str| value.len() >= TOKEN_MIN && looks_random(value);
            values.any(is_token).then_some("an API key or token")
        }
    })
}

fn is_password(value: &str) -> bool {
    let lower_case = value.to_ascii_lowercase();
    value.len() >= PASSWORD_MIN
        && has_letters_and_digits(value)
        && !HASH_FUNCTIONS
            .iter()
            .any(|name| lower_case.starts_with(name))
}

/// Recognizes `$VARIABLE`, `<password>`, `***`, paths and the like.
fn is_placeholder(value: &str) -> bool {
    let is_variable = |name: &str| {
        name.starts_with(['{', '(']) || !name.contains(|c: char| c.is_ascii_lowercase())
    };
    value.is_empty()
        || value.starts_with(['<', '{', '*', '%', '~'])
        || value.strip_prefix('$').is_some_and(is_variable)
        || value.starts_with('/') && (is_lower_case(value) || value.contains('.'))
        || ["pass", "password"].contains(&&*value.to_ascii_lowercase())
}

fn looks_random(word: &str) -> bool {
    word.split(['-', '_', '.', '/'])
        .any(|part| part.len() >= RANDOM_RUN_MIN && has_letters_and_digits(part))
}

fn has_letters_and_digits(word: &str) -> bool {
    word.contains(|c: char| c.is_ascii_digit()) && word.contains(|c: char| c.is_ascii_alphabetic())
}

fn is_lower_case(word: &str) -> bool {
    !word.contains(|c: char| c.is_ascii_uppercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_recognized() {
        let random = "Ab3x".repeat(15);
        let mut texts = vec![
            format!("-----BEGIN OPENSSH {} KEY-----\nabc", "PRIVATE"),
            "connects to postgres://app:hunter@db.example/shop".to_owned(),
            format!("{random}\n-----END PGP {} KEY BLOCK-----", "PRIVATE"),
            "**Password:** Xk29fjq8Lm3zPq".to_owned(),
            "DB_PASSWORD=$2kF9xLq8Zr4mN".to_owned(),
            format!("| token | {random} |"),
            format!("The staging API key for the mailer is {random}"),
            format!("AWS_SECRET_ACCESS_KEY=/{random}"),
            "The wifi password is tr0ub4dor&3.".to_owned(),
            format!("curl -H 'Authorization: Bearer {random}'"),
            format!("{{\"apiKey\": \"{}\"}}", "0f3a".repeat(8)),
        ];
        for (prefix, ..) in FORMATS {
            texts.push(format!("Run `export X={prefix}{random}` first."));
        }
        for text in texts {
            assert!(find_secret(&text).is_some(), "{text}");
        }
    }

    #[test]
    fn talk_about_credentials_is_not_a_secret() {
        for text in [
            "The neighbour has a spare key.",
            "The password is stored in the team vault",
            "Set GITHUB_TOKEN=$(gh auth token) before deploying",
            "DATABASE_URL=postgres://app:${PASSWORD}@localhost:5432/shop",
            "The repository is ssh://git@example.org:2222/shop.git",
            "The SSH key is ~/.ssh/id_ed25519_work2026",
            "Works on the branch sk-learn-tutorial-for-beginners-2026",
            "Fixed in commit 0f3a9c1e7b5d2f4a6c8e0b1d3f5a7c9e1b3d5f70",
            "The primary key is customer_order_reference_v2",
            "Hashes each password: argon2id",
            "GitHub tokens start with ghp_",
        ] {
            assert_eq!(find_secret(text), None, "{text}");
        }
    }
}
