//! The list of a user's shared memories, as a CRDT without any I/O.
//!
//! Each entry has a generation that is odd while the memory is attached (a causal-length set), so
//! leaving and joining again merge in order. Keys always merge by union, so that joining again with
//! a stale ticket does not undo a rotation. The other fields keep their newest values.

use std::cmp::{Ordering, Reverse};
use std::collections::BTreeMap;

use consilience::{SharedKey, Ticket};
use itertools::Itertools;
use serde::{Deserialize, Serialize};

use super::names::{self, disambiguate, is_personal, login_name, sanitize};
use crate::error::Result;
use crate::support::time::now_after;

/// The most contacts per memory. A node needs only one, and learns of the others from its peers.
const CONTACTS_MAX: usize = 8;

/// All memories that the user has ever attached, by id.
#[derive(Clone, PartialEq, Default, Serialize, Deserialize)]
pub struct Attachments(BTreeMap<String, Attachment>);

/// The user's membership in one shared memory.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct Attachment {
    generation: u64,
    profile: Profile,
    key: SharedKey,
    /// The newest ticket of each node, by peer id.
    contacts: BTreeMap<String, Contact>,
}

/// The user's choices. The greatest profile wins a merge.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Profile {
    /// In Unix milliseconds.
    written_at: i64,
    /// The name of the memory on this user's machines.
    name: String,
    member: Identity,
}

/// Identifies the user to the other members of one memory.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Identity {
    /// Random, and the same on all of the user's machines.
    pub id: String,
    pub name: String,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct Contact {
    /// In Unix milliseconds.
    written_at: i64,
    ticket: String,
}

impl Attachments {
    pub fn get(&self, id: &str) -> Option<&Attachment> {
        self.0.get(id)
    }

    pub fn entries(&self) -> &BTreeMap<String, Attachment> {
        &self.0
    }

    pub fn iter(&self) -> impl Iterator<Item = (&str, &Attachment)> {
        self.0.iter().map(|(id, entry)| (id.as_str(), entry))
    }

    /// Returns the entry of a memory. Fails unless it is attached.
    pub fn attached(&self, id: &str) -> Result<&Attachment> {
        let attachment = self.get(id).filter(|entry| entry.is_attached());
        Ok(attachment.ok_or_else(not_attached)?)
    }

    pub fn attached_count(&self) -> usize {
        self.attached_names().count()
    }

    fn attached_names(&self) -> impl Iterator<Item = &str> {
        let attached = self.0.values().filter(|entry| entry.is_attached());
        attached.map(|entry| entry.profile.name.as_str())
    }

    /// Returns each entry with its name and id. If two machines have concurrently attached
    /// different memories under one name, neither keeps it, so that nothing is written to the wrong
    /// one.
    pub fn named(&self) -> impl Iterator<Item = (String, &str, &Attachment)> {
        self.0.iter().map(|(id, entry)| {
            let name = entry.profile.name.as_str();
            let own = (!entry.is_attached()).then_some(name);
            let name = disambiguate(name, id, self.attached_names().chain(own));
            (name, id.as_str(), entry)
        })
    }

    /// Merges one entry from another copy of the list. Ignores it if `id`, which becomes the name
    /// of a directory, is not that of its key.
    pub fn merge(&mut self, id: &str, other: Attachment) {
        if id != other.key.id() {
            return;
        }
        match self.0.get_mut(id) {
            Some(entry) => entry.merge(other),
            None => drop(self.0.insert(id.into(), other)),
        }
    }

    /// Attaches a memory, or updates the key and the user's name in one that is attached.
    pub fn attach(&mut self, key: &SharedKey, member_name: Option<&str>) -> Result<()> {
        let id = key.id();
        if let Some(entry) = self.0.get_mut(&id).filter(|entry| entry.is_attached()) {
            if let Some(name) = member_name {
                entry.profile.member.name = name.into();
                entry.profile.written_at = now_after(entry.profile.written_at);
            }
            return self.merge_key(key);
        }

        let previous = self.0.get(&id);
        let latest = self.0.values().map(|entry| &entry.profile).max();
        let usual_name = || latest.map_or_else(login_name, |profile| profile.member.name.clone());
        let member = Identity {
            id: match previous {
                Some(entry) => entry.profile.member.id.clone(),
                None => format!("{:016x}", getrandom::u64().map_err(std::io::Error::other)?),
            },
            name: member_name.map_or_else(usual_name, Into::into),
        };
        let entry = Attachment {
            generation: previous.map_or(1, |entry| entry.generation | 1),
            profile: Profile {
                written_at: now_after(0),
                name: self.unused_name(&sanitize(key.name())),
                member,
            },
            key: previous.map_or(Ok(key.clone()), |entry| entry.key.merged(key))?,
            contacts: BTreeMap::new(),
        };
        self.0.insert(id, entry);
        Ok(())
    }

    fn unused_name(&self, wanted: &str) -> String {
        let is_taken = |name: &str| {
            is_personal(name)
                || names::is_like_an_id(name)
                || self.attached_names().any(|other| names::equal(other, name))
        };
        let mut name = wanted.to_owned();
        let mut number = 1;
        while is_taken(&name) {
            number += 1;
            name = format!("{wanted}-{number}");
        }
        name
    }

    pub fn detach(&mut self, id: &str) {
        if let Some(entry) = self.0.get_mut(id).filter(|entry| entry.is_attached()) {
            entry.generation = entry.generation.saturating_add(1);
            entry.contacts.clear();
        }
    }

    pub fn merge_key(&mut self, key: &SharedKey) -> Result<()> {
        let entry = self.0.get_mut(&key.id()).ok_or_else(not_attached)?;
        entry.key = entry.key.merged(key)?;
        Ok(())
    }

    pub fn add_contact(&mut self, ticket: &Ticket) -> Result<()> {
        let id = ticket.shared_key().map_or_default(|key| key.id());
        let entry = self.0.get_mut(&id).filter(|entry| entry.is_attached());
        let (entry, peer) = entry.zip(ticket.issuer()).ok_or_else(not_attached)?;

        let ticket = ticket.without_rotations().with_remote(None);
        let previous = entry.contacts.get(&peer);
        if previous.is_none_or(|contact| contact.ticket != ticket.as_str()) {
            let latest = entry.contacts.values().max();
            let contact = Contact {
                written_at: now_after(latest.map_or(0, |contact| contact.written_at)),
                ticket: ticket.to_string(),
            };
            entry.merge_contacts([(peer, contact)].into());
        }
        Ok(())
    }
}

impl Attachment {
    pub fn is_attached(&self) -> bool {
        self.generation % 2 == 1
    }

    pub fn key(&self) -> &SharedKey {
        &self.key
    }

    pub fn member(&self) -> &Identity {
        &self.profile.member
    }

    /// Returns the tickets of known nodes, newest first.
    pub fn contacts(&self) -> Vec<Ticket> {
        let newest_first = self.contacts.values().sorted().rev();
        newest_first
            .filter_map(|contact| contact.ticket.parse().ok())
            .collect()
    }

    fn merge(&mut self, other: Self) {
        match self.key.merged(&other.key) {
            Ok(key) => self.key = key,
            Err(error) => tracing::warn!(%error, "cannot merge two keys"),
        }

        match self.generation.cmp(&other.generation) {
            Ordering::Less => {
                self.generation = other.generation;
                self.profile = other.profile;
                self.contacts = other.contacts;
            }
            Ordering::Greater => {}
            Ordering::Equal => {
                self.profile = other.profile.max(self.profile.clone());
                self.merge_contacts(other.contacts);
            }
        }
    }

    fn merge_contacts(&mut self, other: BTreeMap<String, Contact>) {
        let contacts = std::mem::take(&mut self.contacts).into_iter().chain(other);
        for (peer, contact) in contacts.sorted_by_key(|(_, contact)| Reverse(contact.clone())) {
            if self.contacts.len() < CONTACTS_MAX {
                self.contacts.entry(peer).or_insert(contact);
            }
        }
    }
}

fn not_attached() -> String {
    "the memory is not attached".into()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn merged(a: &Attachments, b: &Attachments) -> Attachments {
        let mut result = a.clone();
        for (id, entry) in b.iter() {
            result.merge(id, entry.clone());
        }
        result
    }

    fn names(list: &Attachments) -> Vec<String> {
        list.named().map(|(name, ..)| name).sorted().collect()
    }

    #[test]
    fn a_stale_copy_undoes_neither_leaving_nor_joining_again() {
        let key = SharedKey::generate("team").unwrap();
        let mut joined = Attachments::default();
        joined.attach(&key, None).unwrap();
        let mut left = joined.clone();
        left.detach(&key.id());
        let mut rejoined = left.clone();
        rejoined.attach(&key, None).unwrap();

        assert_eq!(merged(&joined, &left).attached_count(), 0);
        assert_eq!(merged(&left, &joined).attached_count(), 0);
        assert_eq!(merged(&left, &rejoined).attached_count(), 1);
        assert_eq!(merged(&rejoined, &left).attached_count(), 1);
    }

    #[test]
    fn joining_again_with_a_stale_key_keeps_the_rotations() {
        let stale = SharedKey::generate("team").unwrap();
        let current = stale.rotated("dave").unwrap();
        let mut list = Attachments::default();
        list.attach(&current, None).unwrap();
        list.detach(&current.id());

        list.attach(&stale, None).unwrap();
        assert_eq!(list.attached(&stale.id()).unwrap().key(), &current);
    }

    #[test]
    fn colliding_names_are_kept_apart() {
        let mut list = Attachments::default();
        for name in ["team", "Team", "personal"] {
            let key = SharedKey::generate(name).unwrap();
            list.attach(&key, None).unwrap();
        }
        assert_eq!(names(&list), ["Team-2", "personal-2", "team"]);
    }

    #[test]
    fn neither_of_two_concurrently_attached_memories_keeps_their_common_name() {
        let [a, b] = ["team"; 2].map(|name| {
            let mut list = Attachments::default();
            let key = SharedKey::generate(name).unwrap();
            list.attach(&key, None).unwrap();
            list
        });

        let names = names(&merged(&a, &b));
        assert!(names[0] != names[1] && names.iter().all(|name| name.starts_with("team-")));
        assert!(merged(&a, &b) == merged(&b, &a));
    }
}
