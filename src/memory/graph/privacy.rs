//! Decides which entities are the user, and which stay personal in a bound directory.
//!
//! A binding shares facts without asking, and sharing cannot be undone. So it shares only what is
//! known to be the team's: an entity that the shared memory has, or the project itself. The word
//! lists, which are English, only make exceptions on the personal side.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools;

use super::matcher::{resolve, search_key};
use super::pattern::{is_instructions_type, is_person_type, names_preferences};
use super::view::GraphView;
use super::workspace::{self, Key};

/// The names that assistants give to the user's entity, as [search keys](search_key).
const USER_NAMES: [&str; 8] = [
    "current user",
    "default user",
    "developer",
    "i",
    "me",
    "myself",
    "the user",
    "user",
];
/// Words that follow a name of the user in an entity about them, such as "User profile".
const ASPECTS: [&str; 14] = [
    "background",
    "context",
    "details",
    "facts",
    "goals",
    "habits",
    "health",
    "identity",
    "info",
    "information",
    "interests",
    "notes",
    "profile",
    "settings",
];

/// Returns whether an entity name stands for the user or their preferences. `member` is the user's
/// name in a shared memory, whose first word also stands for them.
///
/// Case, accents and punctuation are ignored, as in the most lenient lookup of an entity.
pub fn is_user(name: &str, member: Option<&str>) -> bool {
    let key = search_key(name);
    let is_member = |member: String| member == key || member.split(' ').next() == Some(&key);
    USER_NAMES.contains(&key.as_str())
        || names_preferences(&key)
        || member.map(search_key).is_some_and(is_member)
}

/// Returns whether an entity name stands for the user or for something of theirs, in any memory.
pub fn is_about_user(name: &str) -> bool {
    belongs_to_user(name, None)
}

fn belongs_to_user(name: &str, member: Option<&str>) -> bool {
    [search_key(name), words(name)].iter().any(|key| {
        // "Ada's health", "User profile", "User (Ada)" or "Ada Lovelace", but not "User service".
        let starts_with_user = key.match_indices(' ').any(|(index, _)| {
            let (start, rest) = (&key[..index], &key[index + 1..]);
            is_user(start, member)
                && (!is_user(start, None)
                    || rest.starts_with("s ")
                    || ASPECTS.contains(&rest)
                    || is_user(rest, member))
        });
        starts_with_user || is_user(key, member) || key.starts_with("my ")
    })
}

/// The rule for a write that names no memory, in a directory that is bound to a shared one.
pub struct Privacy<'a> {
    personal: &'a GraphView,
    shared: &'a GraphView,
    /// The user's name in the shared memory.
    member: Option<&'a str>,
    /// The names of the project that the shared memory is for.
    project: BTreeSet<Key>,
    /// The types of the entities that the request creates, by search key.
    declared: BTreeMap<String, Vec<&'a str>>,
}

impl<'a> Privacy<'a> {
    /// Creates the rule for one request. `declared` has the names and types of the entities that
    /// the request creates.
    pub fn new(
        personal: &'a GraphView,
        shared: &'a GraphView,
        member: Option<&'a str>,
        project: BTreeSet<Key>,
        declared: impl IntoIterator<Item = (&'a str, &'a str)>,
    ) -> Self {
        let mut by_key = BTreeMap::<_, Vec<_>>::new();
        for (name, kind) in declared {
            by_key.entry(search_key(name)).or_default().push(kind);
        }
        Self {
            personal,
            shared,
            member,
            project,
            declared: by_key,
        }
    }

    /// Returns whether facts and relations of this entity stay in the personal memory.
    pub fn keeps_personal(&self, name: &str) -> bool {
        let key = search_key(name);
        let stored = self.personal.with_search_key(&key);
        let mut kinds = stored.map(|(_, entity)| entity.kind()).collect_vec();
        kinds.extend(self.declared.get(&key).into_iter().flatten());
        if belongs_to_user(name, self.member) || kinds.iter().copied().any(is_instructions_type) {
            return true;
        }

        let shared = self.shared.with_search_key(&key);
        // A write creates the entity unless this strict lookup finds it.
        let shared_kind = match resolve(name, shared.map(|(name, entity)| (name, entity.kind()))) {
            Ok(kinds) => kinds[0],
            Err(_) if self.project.contains(&workspace::key(name)) => "project",
            Err(_) => return true,
        };
        // A person can have the name of one of the team's projects.
        let is_namesake = kinds.into_iter().any(is_person_type)
            && !(shared_kind.is_empty() || is_person_type(shared_kind));
        is_namesake || is_instructions_type(shared_kind)
    }
}

/// Returns the search key of a name, with a space between the words of `CamelCase`.
pub fn words(name: &str) -> String {
    let mut spaced = String::new();
    for letter in name.chars() {
        if letter.is_uppercase() && spaced.ends_with(char::is_lowercase) {
            spaced.push(' ');
        }
        spaced.push(letter);
    }
    search_key(&spaced)
}
