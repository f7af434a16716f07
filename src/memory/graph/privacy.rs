//! Decides which entities are the user, and which stay personal in a bound directory.
//!
//! A binding shares facts without asking, and sharing cannot be undone. So the rules err on the
//! personal side. They look only at the names and types of entities, and their word lists are
//! English.

use std::collections::BTreeSet;

use super::matcher::search_key;
use super::view::{GraphView, is_instructions_type, is_person_type, names_preferences};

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
    shared: &'a GraphView,
    /// The user's name in the shared memory.
    member: Option<&'a str>,
    /// The search keys of the entities that have the type of a person outside the shared memory.
    people: BTreeSet<String>,
    /// The search keys of the entities whose type says that they list preferences.
    preferences: BTreeSet<String>,
}

impl<'a> Privacy<'a> {
    /// Creates the rule for one request. `declared` has the names and types of the entities that
    /// the request creates.
    pub fn new<'b>(
        personal: &'b GraphView,
        shared: &'a GraphView,
        member: Option<&'a str>,
        declared: impl IntoIterator<Item = (&'b str, &'b str)>,
    ) -> Self {
        let mut people = BTreeSet::new();
        let mut preferences = BTreeSet::new();
        let stored = personal.entities.iter();
        let stored = stored.map(|(name, entity)| (name.as_str(), entity.kind()));
        for (name, kind) in stored.chain(declared) {
            if describes_person(kind) {
                people.insert(search_key(name));
            }
            if is_instructions_type(kind) {
                preferences.insert(search_key(name));
            }
        }
        Self {
            shared,
            member,
            people,
            preferences,
        }
    }

    /// Returns whether facts and relations of this entity stay in the personal memory: it is about
    /// the user, or it is a person whom the shared memory does not have.
    pub fn keeps_personal(&self, name: &str) -> bool {
        let key = search_key(name);
        if self.preferences.contains(&key) {
            return true;
        }

        let is_person = self.people.contains(&key);
        // A write creates the entity unless this strict lookup finds it.
        let shared_kind = self.shared.resolve(name).map(|(_, entity)| entity.kind());
        if is_person && !shared_kind.is_ok_and(|kind| kind.is_empty() || describes_person(kind)) {
            return true;
        }

        let is_person = is_person || self.is_shared_person(name);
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

    /// Returns whether the shared memory has a person with this name.
    fn is_shared_person(&self, name: &str) -> bool {
        let entity = self.shared.resolve_leniently(name);
        entity.is_ok_and(|(_, entity)| describes_person(entity.kind()))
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
