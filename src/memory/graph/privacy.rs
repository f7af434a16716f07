//! Decides which entities are the user, and which stay personal in a bound directory.
//!
//! A binding shares facts without asking, and sharing cannot be undone. So the rules err on the
//! personal side. They look only at the names and types of entities, and their word lists are
//! English.

use std::collections::BTreeMap;

use itertools::Itertools;

use super::matcher::{resolve, resolve_leniently, search_key};
use super::pattern::{is_instructions_type, is_person_type, names_preferences};
use super::view::GraphView;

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
/// Types that describe a person by their role, or by another word than "person".
const ROLES: [&str; 20] = [
    "child",
    "colleague",
    "contact",
    "coworker",
    "customer",
    "developer",
    "employee",
    "engineer",
    "family",
    "friend",
    "human",
    "individual",
    "manager",
    "member",
    "patient",
    "people",
    "relative",
    "self",
    "spouse",
    "teammate",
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
    let empty = GraphView::default();
    Privacy::new(&empty, &empty, None, []).keeps_personal(name)
}

/// The rule for a write that names no memory, in a directory that is bound to a shared one.
pub struct Privacy<'a> {
    personal: &'a GraphView,
    shared: &'a GraphView,
    /// The user's name in the shared memory.
    member: Option<&'a str>,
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
            declared: by_key,
        }
    }

    /// Returns whether facts and relations of this entity stay in the personal memory: it is about
    /// the user, or it is a person whom the shared memory does not have.
    pub fn keeps_personal(&self, name: &str) -> bool {
        let key = search_key(name);
        let stored = self.personal.with_search_key(&key);
        let mut kinds = stored.map(|(_, entity)| entity.kind()).collect_vec();
        kinds.extend(self.declared.get(&key).into_iter().flatten());
        if kinds.iter().copied().any(is_instructions_type) {
            return true;
        }

        let is_person = kinds.into_iter().any(describes_person);
        let shared = self.shared.with_search_key(&key);
        let shared = shared.map(|(name, entity)| (name, entity.kind()));
        // A write creates the entity unless this strict lookup finds it.
        let shared_kind = resolve(name, shared.clone()).map(|kinds| kinds[0]);
        if is_person && !shared_kind.is_ok_and(|kind| kind.is_empty() || describes_person(kind)) {
            return true;
        }

        let is_person = is_person
            || resolve_leniently(name, shared).is_ok_and(|kinds| describes_person(kinds[0]));
        self.belongs_to_user(&key, is_person) || self.belongs_to_user(&words(name), is_person)
    }

    /// Returns whether the name with this search key refers to the user, or to something of theirs.
    fn belongs_to_user(&self, key: &str, is_person: bool) -> bool {
        if is_user(key, self.member) || key.starts_with("my ") {
            return true;
        }

        // "Ada's health", "User profile", "User (Ada)", or the person "Ada Lovelace".
        key.match_indices(' ').any(|(index, _)| {
            let (start, rest) = (&key[..index], &key[index + 1..]);
            is_user(start, self.member)
                && (rest.starts_with("s ")
                    || ASPECTS.contains(&rest)
                    || is_user(rest, self.member)
                    || is_person)
        })
    }
}

/// Returns whether an entity type may be that of a person, including roles such as "developer".
pub fn describes_person(kind: &str) -> bool {
    // The last word decides: a "team member" is a person, and a "contact form" is not.
    let key = words(kind).replace("co worker", "coworker");
    let last_word = key.rsplit(' ').next().unwrap_or_default();
    is_person_type(kind) || ROLES.contains(&last_word)
}

/// Returns the search key of a name, with a space between the words of `CamelCase`.
fn words(name: &str) -> String {
    let mut spaced = String::new();
    for letter in name.chars() {
        if letter.is_uppercase() && spaced.ends_with(char::is_lowercase) {
            spaced.push(' ');
        }
        spaced.push(letter);
    }
    search_key(&spaced)
}
