//! The names of shared memories and of their members.
//!
//! Names appear in commands, tables and an assistant's context, and colleagues choose some of them.
//! They are therefore limited to one short word.

use std::env;

use crate::error::{ErrorKind, Result, require};
use crate::support::system::host_name;

/// The name that selects the personal memory wherever a shared one can be named.
pub const PERSONAL: &str = "personal";
/// The longest name, in characters.
const NAME_MAX: usize = 40;

/// Returns whether `name` selects the personal memory.
pub fn is_personal(name: &str) -> bool {
    equal(name, PERSONAL)
}

/// Compares two names, ignoring letter case.
pub fn equal(a: &str, b: &str) -> bool {
    a.to_lowercase() == b.to_lowercase()
}

/// Returns whether `name` could be mistaken for the id of a memory.
pub fn is_like_an_id(name: &str) -> bool {
    name.len() == 16 && name.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Validates the name of a new shared memory: up to 40 letters, digits and the characters `-_.`,
/// starting with a letter or a digit. The name "personal" is reserved.
pub fn check_name(name: &str) -> Result<()> {
    let message = format!("the name \"{PERSONAL}\" is reserved for the personal memory");
    require(!is_personal(name), ErrorKind::Usage, message)?;
    let message = format!("the name \"{name}\" could be mistaken for the id of a memory");
    require(!is_like_an_id(name), ErrorKind::Usage, message)?;
    check_member_name(name)
}

/// Validates the name of a member, which has the same form as that of a memory.
pub fn check_member_name(name: &str) -> Result<()> {
    let message = format!(
        "invalid name \"{name}\": use up to {NAME_MAX} letters, digits and the characters - _ . \
         and start with a letter or a digit"
    );
    require(sanitize(name) == name, ErrorKind::Usage, message)
}

/// Converts any text to a valid name.
pub fn sanitize(text: &str) -> String {
    let is_allowed = |letter: char| letter.is_alphanumeric() || "-_.".contains(letter);
    let letters = text.chars().skip_while(|letter| !letter.is_alphanumeric());
    let name: String = letters
        .map(|letter| if is_allowed(letter) { letter } else { '-' })
        .take(NAME_MAX)
        .collect();
    if name.is_empty() {
        "unnamed".into()
    } else {
        name
    }
}

/// Returns the user's login name, or else the host name.
pub fn login_name() -> String {
    let mut names = ["USER", "USERNAME", "LOGNAME"]
        .into_iter()
        .flat_map(env::var);
    sanitize(
        &names
            .find(|name| !name.is_empty())
            .unwrap_or_else(host_name),
    )
}

/// Appends the start of `id` to `name` if the name occurs more than once in `names`.
pub fn disambiguate<'a>(name: &str, id: &str, names: impl Iterator<Item = &'a str>) -> String {
    if names.filter(|other| equal(other, name)).count() > 1 {
        format!("{name}-{}", id.chars().take(6).collect::<String>())
    } else {
        name.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_from_colleagues_become_one_plain_word() {
        assert_eq!(sanitize("--ops]\n</hook> x"), "ops----hook--x");
        assert_eq!(sanitize("équipe_2.0"), "équipe_2.0");
        assert_eq!(sanitize("../"), "unnamed");
        assert_eq!(sanitize(&"x".repeat(99)).len(), NAME_MAX);
    }

    #[test]
    fn invalid_and_reserved_names_are_refused() {
        for name in ["", "two words", "-x", "a/b", "Personal"] {
            assert!(check_name(name).is_err(), "{name}");
        }
    }
}
