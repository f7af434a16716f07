//! Recognizes credentials in text: API keys, tokens, passwords and private keys.
//!
//! This is a heuristic with three rules. A token in a documented format counts. So does a value
//! that is assigned to the label of a secret, unless it is a placeholder. In prose, a value after
//! such a label has to look random, and must not be a path, an issue, a commit id or a product.
//!
//! A personal memory stores a secret with a warning. A shared memory [refuses](super::refusal) it.

mod labels;

use consilience::{Pattern, Space};
use data_encoding::BASE64;
use itertools::Itertools;

use self::labels::{is_placeholder, labelled_secret, looks_random};
use super::pattern::{entity_name, statement};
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
    ("glrt-", 20, "a GitLab token"),
    ("gldt-", 20, "a GitLab token"),
    ("glptt-", 20, "a GitLab token"),
    ("hvs.", 24, "a Vault token"),
    ("hvb.", 24, "a Vault token"),
    ("SG.", 60, "a SendGrid key"),
    ("ABSK", 60, "an AWS access key"),
    ("dop_v1_", 60, "a DigitalOcean token"),
    ("doo_v1_", 60, "a DigitalOcean token"),
    ("dapi", 32, "a Databricks token"),
    ("shpat_", 32, "a Shopify token"),
    ("shpss_", 32, "a Shopify token"),
    ("ntn_", 40, "a Notion token"),
    ("lin_api_", 40, "a Linear key"),
    ("pplx-", 40, "an API key"),
    ("hooks.slack.com/services/", 40, "a webhook URL"),
    ("discord.com/api/webhooks/", 60, "a webhook URL"),
    ("sig=", 40, "a signed URL"),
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
    ("consilience3", 50, "a cluster ticket"),
    ("consilience4", 50, "a ticket for a shared memory"),
];

/// Returns what kind of secret `text` appears to contain, such as "a GitHub token".
pub fn find_secret(text: &str) -> Option<&'static str> {
    // An import splits a key at its blank line, so the part with the data only has the last line.
    let has_armor = text.contains("-----BEGIN ") || text.contains("-----END ");
    if has_armor && text.contains(" PRIVATE KEY") {
        return Some("a private key");
    }
    known_token(text)
        .or_else(|| {
            (has_url_with_password(text) || has_password_option(text)).then_some("a password")
        })
        .or_else(|| labelled_secret(text))
}

/// Joins a name and a text for [`find_secret`]. A name such as "Router password" announces a
/// secret.
pub fn labelled(name: &str, text: &str) -> String {
    format!("{name}: {text}")
}

/// Returns whether any version of a fact appears to contain a secret.
pub fn has_secret(pattern: &Pattern) -> bool {
    let is_secret = |text: &str| find_secret(&labelled(entity_name(pattern), text)).is_some();
    is_secret(&statement(pattern))
        || pattern
            .other_texts
            .iter()
            .any(|text| is_secret(text.as_ref()))
}

/// Returns a warning if `text`, which is stored in the patterns `ids`, appears to contain a secret.
/// The warning says how to erase the patterns, and does not repeat the secret.
pub fn secret_warning(space: &Space, ids: &[&str], text: &str) -> Option<String> {
    let kind = find_secret(text)?;
    Some(format!(
        "a fact appears to contain {kind}. It is stored and replicated like any other, but hooks \
         never add it to a prompt. To erase it from all machines, run `{}` on this store, and \
         delete it from any file that you import",
        erase_command(space, ids)
    ))
}

/// Returns a warning if a correction of `old` to `new` stores a secret, or leaves one in the
/// history.
pub fn correction_warning(space: &Space, old: &Pattern, new: &str) -> Option<String> {
    let ids = [old.id.as_str()];
    secret_warning(space, &ids, &labelled(entity_name(old), new)).or_else(|| {
        let mut old_texts = old.text.iter().chain(&old.other_texts);
        let kind =
            old_texts.find_map(|text| find_secret(&labelled(entity_name(old), text.as_ref())))?;
        Some(format!(
            "the old text appears to contain {kind}, which is still in the history. To erase it \
             from all machines, run `{}`, and then store the new text again",
            erase_command(space, &ids)
        ))
    })
}

/// Returns the command that erases these patterns.
pub(crate) fn erase_command(space: &Space, ids: &[&str]) -> String {
    let ids = ids.iter().map(|id| quoted(id)).join(" ");
    // Without the option, the command would erase a personal fact with the same id.
    let shared = space.inspect().shared_store_id().unwrap_or_default();
    let memory = shared.map_or_default(|id| format!("--memory {id} "));
    format!(
        "consilience {memory}erase {ids} --space {}",
        quoted(space.name())
    )
}

fn known_token(text: &str) -> Option<&'static str> {
    let is_in_word = |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '-';
    let mut starts = text
        .char_indices()
        .filter(|(start, _)| !text[..*start].ends_with(is_in_word));
    starts.find_map(|(start, _)| {
        FORMATS.iter().find_map(|(prefix, length, name)| {
            // A format whose prefix has dots or slashes also has them between its parts.
            let is_in_token = |c: char| is_in_word(c) || c == '%' || prefix.contains(c);
            let token = text[start..]
                .strip_prefix(prefix)?
                .split(|c| !is_in_token(c))
                .next()?;
            let is_one_word = token.bytes().all(|byte| byte.is_ascii_alphanumeric())
                && token.contains(char::is_uppercase);
            let is_token = token.len() >= *length
                && (looks_random(token) || is_one_word && !is_placeholder(token));
            is_token.then_some(*name)
        })
    })
}

fn has_url_with_password(text: &str) -> bool {
    text.split("://").skip(1).any(|rest| {
        let credentials = rest
            .split_whitespace()
            .next()
            .and_then(|url| url.split_once('@'));
        credentials
            .and_then(|(user, _)| user.split_once(':'))
            .is_some_and(|(user, password)| {
                // In `host:80/@name`, the `@` belongs to the path.
                let is_port = password
                    .split_once('/')
                    .is_some_and(|(port, _)| port.parse::<u16>().is_ok());
                !user.contains('/') && !is_port && !password.split('/').all(is_placeholder)
            })
    })
}

/// Finds `curl -u USER:PASSWORD`, `mysql -pPASSWORD` and `Authorization: Basic CREDENTIALS`.
fn has_password_option(text: &str) -> bool {
    // An option belongs to a program that comes before it.
    let pairs_from = |program: &'static str| {
        let words = text
            .split_whitespace()
            .map(|word| word.trim_matches(['"', '\'', '`']));
        words
            .skip_while(move |word| !word.contains(program))
            .tuple_windows::<(_, _)>()
    };

    let in_curl = pairs_from("curl").any(|(option, value)| {
        matches!(option, "-u" | "--user")
            && value
                .split_once(':')
                .is_some_and(|(_, password)| !is_placeholder(password))
    });
    // Docker's `-p` takes ports.
    let is_ports = |value: &str| {
        value
            .split([':', '.'])
            .all(|part| part.parse::<u16>().is_ok())
    };
    let in_mysql = pairs_from("mysql").any(|(_, option)| {
        option
            .strip_prefix("-p")
            .is_some_and(|value| !is_ports(value) && !is_placeholder(value))
    });
    let in_header = pairs_from("Basic").any(|(scheme, value)| {
        scheme == "Basic"
            && BASE64
                .decode(value.as_bytes())
                .is_ok_and(|pair| pair.is_ascii() && pair.contains(&b':'))
    });
    in_curl || in_mysql || in_header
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
            "MYSQL_PWD=swordfish".to_owned(),
            "DB_PASSWORD=%Fk29xLq8Zr4".to_owned(),
            "DB_PASSWORD=Fk2/9xL.q8Zr4".to_owned(),
            "postgres://app:%40Fk29xLq8@db/shop".to_owned(),
            "mysql -u root -p84736251".to_owned(),
            "Router password: swordfish".to_owned(),
            "Password for the router: Fake0Fake0Fa".to_owned(),
            "curl -u admin:swordfish shop.example".to_owned(),
            "mysql -u root -pswordfish".to_owned(),
            "Authorization: Basic ZmFrZTpmYWtl".to_owned(),
            "postgres://app:sword/fish@db.example".to_owned(),
            format!("SECRET_KEY_BASE={random}"),
            format!("BOT_TOKEN=1000000000:AA{random}"),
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
            "Her password manager is 1Password",
            "The password reset bug is PROJ-1234",
            "The S3 object key is reports/2026/summary2026q3.parquet",
            "The signing key is FA4E0FA4E0FA4E0FA4E0FA4E0FA4E0FA4E0FA4E0",
            "Set OPENAI_API_KEY=sk-YOUR_API_KEY_GOES_HERE in .env",
            "postgres://USER:YOUR_PASSWORD@HOST/shop",
            "The branch is sk-1234-Fix-login-redirect-loop",
            "Password: stored in the vault",
            "Primary key: customer",
            "token = process.env.TOKEN",
            "First pass: formatting",
            "DB_PASSWORD=%DB2_PASSWORD%",
            "mvn -pl mysql-connector test",
            "docker run --name mysql -p3306:3306 image",
            "docker run -u 1000:1000 image curl localhost",
            "http://localhost:3000/@ada",
            "GitHub tokens start with ghp_",
        ] {
            assert_eq!(find_secret(text), None, "{text}");
        }
    }
}
