//! One open shared memory.

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use consilience::{Joined, SharedKey, Space, Store, Ticket};

use super::attachment::{Attachment, Identity};
use super::bindings::Bindings;
use super::members::{self, Member, Membership};
use super::names::sanitize;
use super::registry::personal_directory_of;
use crate::error::Result;
use crate::facts::Memory;
use crate::facts::remember::NewFact;
use crate::graph::privacy::Privacy;
use crate::graph::view::Entity;
use crate::graph::workspace::{self, Key, Workspace};
use crate::support::store::DEFAULT_SPACE;

/// How long to wait for the initial sync, and for the node's own attempts to connect.
const JOIN_TIMEOUT: Duration = Duration::from_mins(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// A shared memory whose store is open. Everything in it may have been written by a colleague.
pub struct SharedMemory {
    id: String,
    name: String,
    directory: PathBuf,
    store: Store,
    memory: Memory,
    /// `None` if the store was opened without its personal store.
    user: Option<Identity>,
}

impl fmt::Debug for SharedMemory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedMemory")
            .field("name", &self.name)
            .field("directory", &self.directory)
            .finish_non_exhaustive()
    }
}

impl SharedMemory {
    /// The space of a shared store that holds its facts.
    pub const SPACE: &str = DEFAULT_SPACE;

    pub(super) fn new(
        store: Store,
        directory: &Path,
        name: &str,
        attachment: &Attachment,
    ) -> Result<Self> {
        let key = attachment.key();
        // A new store must be a shared one before anything is written to it.
        store.cluster().merge_shared_key(key)?;
        Ok(Self {
            id: key.id(),
            name: name.into(),
            directory: directory.into(),
            memory: Memory::new(store.space(Self::SPACE)?),
            store,
            user: Some(attachment.member().clone()),
        })
    }

    /// Wraps a store that was opened by its own directory. Returns `None` if it is not shared.
    pub fn from_store(store: &Store, directory: &Path) -> Result<Option<Self>> {
        let Some(key) = store.cluster().shared_key()? else {
            return Ok(None);
        };
        Ok(Some(Self {
            id: key.id(),
            name: sanitize(key.name()),
            directory: directory.into(),
            memory: Memory::new(store.space(Self::SPACE)?),
            store: store.clone(),
            user: None,
        }))
    }

    /// Returns the id, which is the same for all members.
    pub fn id(&self) -> &str {
        &self.id
    }

    /// Returns the name on this user's machines: one word that is safe to show anywhere.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the directory of the store.
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// Returns the store.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// Returns the space that holds the facts.
    pub fn space(&self) -> &Space {
        self.memory.space()
    }

    /// Returns the memory. All users of this handle share one session.
    pub fn memory(&self) -> &Memory {
        &self.memory
    }

    /// Returns the name that the user chose as a member, if it is known.
    pub(crate) fn member_name(&self) -> Option<&str> {
        Some(&self.user.as_ref()?.name)
    }

    /// Returns the names of the memory's project: its own, and those of its bound directories.
    pub(crate) fn project_names(&self) -> Result<BTreeSet<Key>> {
        let mut names = BTreeSet::from([workspace::key(&self.name)]);
        if let Some(personal) = personal_directory_of(&self.directory, &self.id) {
            for directory in Bindings::file(personal).read()?.directories(&self.id) {
                names.extend(Workspace::new(&directory).own_names());
            }
        }
        names.remove("");
        Ok(names)
    }

    /// Reads the list of members, which also tells who wrote a fact.
    pub fn membership(&self) -> Result<Membership> {
        let user = self.user.as_ref().map(|user| user.id.as_str());
        Membership::read(&self.store, user)
    }

    /// Connects the running node to the issuer of a ticket. If the node is already trying that by
    /// itself, waits up to a minute for its turn.
    pub fn dial(&self, ticket: &Ticket) -> Result<Joined> {
        let start = Instant::now();
        loop {
            match self.store().cluster().join(ticket) {
                Err(error)
                    if error.kind() == consilience::ErrorKind::Busy
                        && start.elapsed() < JOIN_TIMEOUT =>
                {
                    sleep(RETRY_INTERVAL);
                }
                result => return Ok(result?),
            }
        }
    }

    /// Waits up to a minute until the node is in sync with the members that it can reach.
    pub fn wait_for_first_sync(&self) -> Result<()> {
        Ok(self.store().cluster().wait(JOIN_TIMEOUT)?)
    }

    /// Returns the current key.
    pub fn key(&self) -> Result<SharedKey> {
        let key = self.store.cluster().shared_key()?;
        Ok(key.ok_or_else(|| "the store is closed, or its key is missing".to_owned())?)
    }

    /// Returns the names of the people whom the current key excludes. A ticket would let them back
    /// in. Unlike the membership, this is known as soon as a ticket has been attached.
    pub fn excluded(&self) -> Result<BTreeSet<String>> {
        let key = self.key()?;
        let labels = key.rotation_labels().filter(|label| !label.is_empty());
        Ok(labels.map(sanitize).collect())
    }

    /// Adds this machine to the list of members, or updates its entry. `personal_replica` is the
    /// replica id of the personal store on this machine.
    pub(super) fn register_for(&self, personal_replica: Option<&str>) -> Result<()> {
        match &self.user {
            Some(user) => members::register(&self.store, user, personal_replica),
            None => Ok(()),
        }
    }

    pub(super) fn mark_removed(&self, member: &Member) -> Result<()> {
        members::mark_removed(&self.store, member)
    }

    /// Merges `key` into that of the store, and returns the result.
    pub(super) fn merge_key(&self, key: &SharedKey) -> Result<SharedKey> {
        self.store.cluster().merge_shared_key(key)?;
        self.key()
    }

    /// Returns whether the names in this handle are still current.
    pub(super) fn is_described_by(&self, name: &str, attachment: &Attachment) -> bool {
        self.name == name && self.user.as_ref() == Some(attachment.member())
    }
}

impl NewFact {
    /// Returns whether the fact belongs in the personal memory although the working directory is
    /// bound to `shared`: it is about the user, is an instruction, or is about something other than
    /// the project that `shared` does not have. `personal` is `None` if there is no personal
    /// memory yet.
    ///
    /// Fails if one of the memories cannot be read.
    pub fn stays_personal(&self, personal: Option<&Memory>, shared: &SharedMemory) -> Result<bool> {
        let personal = personal.map(Memory::view).transpose()?.unwrap_or_default();
        let view = shared.memory().view()?;
        let Entity { name, kind, .. } = &self.entity;
        let declared = [(name.as_str(), kind.as_str())];
        let (member, project) = (shared.member_name(), shared.project_names()?);
        Ok(Privacy::new(&personal, &view, member, project, declared).keeps_personal(name))
    }
}
