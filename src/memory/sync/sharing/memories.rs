//! [`SharedMemories`]: creates, attaches, opens and leaves the shared memories of a personal store.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use consilience::{SharedKey, Store, Ticket, lock, platform};
use itertools::Itertools;

use super::attachment::{Attachment, Attachments};
use super::bindings::Bindings;
use super::members::Member;
use super::mirrored::Mirrored;
use super::names::{self, PERSONAL, check_member_name, check_name};
use super::registry::Registry;
use super::shared_memory::SharedMemory;
use crate::error::{Context, Error, ErrorKind, Result, ensure, require};
use crate::support::state_files::write_json;
use crate::support::store::CLUSTER_KEY_FILE;

/// The most memories that a user can attach. Each takes a port and a few threads.
const ATTACHED_MAX: usize = 32;
/// How long other processes get to close a detached memory. They check about once a second.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(15);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The shared memories of one personal store.
///
/// Every method reads the current list, so it sees what other processes and machines have changed.
/// Memories stay open until they are detached, or until [`SharedMemories::close`].
pub struct SharedMemories {
    registry: Registry,
    /// The open memories, by id.
    open: Mutex<BTreeMap<String, Arc<SharedMemory>>>,
}

impl fmt::Debug for SharedMemories {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SharedMemories").finish_non_exhaustive()
    }
}

/// A memory in the list of a personal store.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Listed {
    /// The name on this user's machines, which is unique among the attached memories.
    pub name: String,
    /// The id, which is the same for all members.
    pub id: String,
    /// The directory of its store.
    pub directory: PathBuf,
    /// If `false`, the user has left on another machine, and only the files remain on this one.
    pub is_attached: bool,
}

/// The result of [`SharedMemories::open_all`].
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Opened {
    /// The attached memories that could be opened, sorted by name.
    pub memories: Vec<Arc<SharedMemory>>,
    /// A message for each one that could not.
    pub problems: Vec<String>,
}

impl SharedMemories {
    /// Creates a handle for the store in `directory`, without reading anything. A dump, or a store
    /// that is itself shared, has no shared memories.
    pub fn new(personal: &Store, directory: &Path) -> Self {
        Self {
            registry: Registry::new(personal.clone(), directory),
            open: Mutex::default(),
        }
    }

    pub(crate) fn personal_directory(&self) -> &Path {
        self.registry.personal_directory()
    }

    /// Returns whether this handle has opened the memory with this id.
    pub(crate) fn is_open(&self, id: &str) -> bool {
        lock(&self.open).contains_key(id)
    }

    pub(crate) fn personal(&self) -> &Store {
        self.registry.personal()
    }

    /// Lists the attached memories by name, followed by the detached ones that still have files.
    /// Opens none of them.
    pub fn list(&self) -> Result<Vec<Listed>> {
        Ok(self.listed(&self.registry.read()?))
    }

    fn listed(&self, attachments: &Attachments) -> Vec<Listed> {
        let listed = attachments.named().map(|(name, id, attachment)| Listed {
            name,
            id: id.into(),
            directory: self.registry.directory().join(id),
            is_attached: attachment.is_attached(),
        });
        listed
            .filter(|memory| memory.is_attached || memory.directory.exists())
            .sorted_by_key(|memory| (!memory.is_attached, memory.name.clone()))
            .collect()
    }

    /// Finds an entry of [`SharedMemories::list`] by its id or its name, ignoring letter case.
    pub fn find(&self, name: &str) -> Result<Option<Listed>> {
        Ok(select(&self.list()?, name).cloned())
    }

    /// Opens an attached memory by its name or id. The error lists the names that exist.
    pub fn open(&self, name: &str) -> Result<Arc<SharedMemory>> {
        let attachments = self.registry.read()?;
        let mut attached = self.listed(&attachments);
        attached.retain(|memory| memory.is_attached);

        let Some(listed) = select(&attached, name) else {
            let names = attached.iter().map(|memory| memory.name.as_str());
            let names = [PERSONAL].into_iter().chain(names).join(", ");
            return Err(format!("no memory named \"{name}\" (there are: {names})").into());
        };
        self.open_listed(listed, &attachments)
    }

    /// Opens all attached memories, and closes those that have been detached. A memory that fails
    /// does not affect the others, and is tried again by the next call.
    pub fn open_all(&self) -> Opened {
        let mut opened = Opened::default();
        let attachments = match self.registry.read() {
            Ok(attachments) => attachments,
            Err(error) => {
                let problem = format!("cannot list the shared memories: {error}");
                opened.problems.push(problem);
                return opened;
            }
        };

        self.close_unless(|id| attachments.get(id).is_some_and(Attachment::is_attached));
        for listed in self.listed(&attachments) {
            if listed.is_attached {
                match self.open_listed(&listed, &attachments) {
                    Ok(memory) => opened.memories.push(memory),
                    Err(error) => opened.problems.push(error.to_string()),
                }
            }
        }
        opened
    }

    /// Opens a memory, and brings its key and the listed one up to date with each other.
    fn open_listed(&self, listed: &Listed, attachments: &Attachments) -> Result<Arc<SharedMemory>> {
        let attempt = || -> Result<_> {
            let attachment = attachments.attached(&listed.id)?;
            let listed_key = attachment.key();
            let memory = self.cached_or_open(listed, attachment)?;
            let key = memory.merge_key(listed_key)?;
            if !listed_key.includes(&key) {
                self.registry
                    .update(|attachments| attachments.merge_key(&key))?;
            }
            Ok(memory)
        };

        let result = attempt();
        if result.is_err() {
            self.close_unless(|id| id != listed.id);
        }
        result.context(format!("shared memory \"{}\"", listed.name))
    }

    fn cached_or_open(
        &self,
        listed: &Listed,
        attachment: &Attachment,
    ) -> Result<Arc<SharedMemory>> {
        let cached = lock(&self.open).get(&listed.id).cloned();
        let is_new = !listed.directory.exists();
        let store = match cached {
            Some(memory) if memory.is_described_by(&listed.name, attachment) => return Ok(memory),
            Some(memory) => memory.store().clone(),
            // Opening can take long, and must not hold up the other memories.
            None => Store::options().shared().open(&listed.directory)?,
        };

        let memory = SharedMemory::new(store, &listed.directory, &listed.name, attachment)?;
        // The key has come from the list of a copy, so it may have been replaced too.
        if is_new && self.personal().cluster().check_released().is_err() {
            consilience::hold(&listed.directory)?;
        }

        let mut open = lock(&self.open);
        if let Some(other) = open.get(&listed.id)
            && other.is_described_by(&listed.name, attachment)
        {
            // Another thread was faster.
            return Ok(other.clone());
        }
        let memory = Arc::new(memory);
        open.insert(listed.id.clone(), memory.clone());
        Ok(memory)
    }

    /// Creates a shared memory. `member` is the user's name in it: see [`SharedMemories::attach`].
    ///
    /// Fails if a name is invalid, or if an attached memory already has this one.
    pub fn create(&self, name: &str, member: Option<&str>) -> Result<Arc<SharedMemory>> {
        check_name(name)?;
        let is_taken = self.find(name)?.is_some_and(|memory| memory.is_attached);
        ensure(!is_taken, format!("the memory \"{name}\" already exists"))?;
        self.add(&SharedKey::generate(name)?, member, None)
    }

    /// Attaches the memory of a ticket, or merges the ticket's key into a memory that is already
    /// attached. Connects to no node, and copies nothing from the personal store.
    ///
    /// If another memory has the same name, this one gets a number. `member` is the name under
    /// which the other members see the user. It defaults to the name that the user has in another
    /// memory, or else to the login name.
    pub fn attach(&self, ticket: &Ticket, member: Option<&str>) -> Result<Arc<SharedMemory>> {
        let message = "the ticket is not for a shared memory";
        let key = ticket.shared_key();
        let key = key.ok_or_else(|| Error::new(ErrorKind::Usage, message))?;
        self.add(&key, member, Some(ticket))
    }

    fn add(
        &self,
        key: &SharedKey,
        member: Option<&str>,
        contact: Option<&Ticket>,
    ) -> Result<Arc<SharedMemory>> {
        member.map_or(Ok(()), check_member_name)?;
        self.registry.update(|attachments| {
            attachments.attach(key, member)?;
            let message = format!("at most {ATTACHED_MAX} shared memories can be attached");
            ensure(attachments.attached_count() <= ATTACHED_MAX, message)?;
            contact.map_or(Ok(()), |ticket| attachments.add_contact(ticket))
        })?;

        let memory = self.open(&key.id())?;
        self.register(&memory)?;
        Ok(memory)
    }

    /// Adds this machine to the members of `memory`, or updates its entry. Call this before a sync.
    pub fn register(&self, memory: &SharedMemory) -> Result<()> {
        memory.register_for(Some(&self.personal().status_without_roots()?.replica))
    }

    /// Changes the name under which the other members see the user. Fails if it is invalid.
    pub fn rename_user(&self, memory: &SharedMemory, name: &str) -> Result<()> {
        self.add(&memory.key()?, Some(name), None).map(drop)
    }

    /// Replaces the key, on all of the user's machines. The other members are cut off until they
    /// attach a ticket that was created afterwards.
    pub fn rotate_key(&self, memory: &SharedMemory) -> Result<()> {
        self.rotate_with_label(memory, "")
    }

    fn rotate_with_label(&self, memory: &SharedMemory, label: &str) -> Result<()> {
        let key = memory.key()?.rotated_for_store(memory.directory(), label);
        let key = key.map_err(|error| {
            format!("{error}: create another shared memory, and load a dump of this one into it")
        })?;
        // The list comes first. If the process exits in between, the store follows when it is next
        // opened, and the user's other machines need not wait for that.
        self.registry
            .update(|attachments| attachments.merge_key(&key))?;
        memory.merge_key(&key).map(drop)
    }

    /// Removes a member, with all their machines, through [`SharedMemories::rotate_key`].
    ///
    /// Fails if `member` is the user.
    pub fn remove_member(&self, memory: &SharedMemory, member: &Member) -> Result<()> {
        let message = "you cannot remove yourself: leave the memory instead";
        require(!member.is_user, ErrorKind::Usage, message)?;

        self.rotate_with_label(memory, &member.name)?;
        memory.mark_removed(member)
    }

    /// Replaces the key file of a memory with the key in the list, if the file is damaged. Returns
    /// whether it was.
    pub fn repair_key(&self, memory: &Listed) -> Result<bool> {
        let path = memory.directory.join(CLUSTER_KEY_FILE);
        let is_damaged = |bytes: Vec<u8>| serde_json::from_slice::<SharedKey>(&bytes).is_err();
        if !fs::read(&path).is_ok_and(is_damaged) {
            return Ok(false);
        }

        write_json(&path, self.registry.read()?.attached(&memory.id)?.key())?;
        Ok(true)
    }

    /// Returns tickets of nodes that this machine can connect to, newest first.
    pub fn contacts(&self, memory: &SharedMemory) -> Result<Vec<Ticket>> {
        Ok(self.registry.read()?.attached(memory.id())?.contacts())
    }

    /// Tells the user's other machines where to find the node that created `ticket`.
    pub fn add_contact(&self, ticket: &Ticket) -> Result<()> {
        self.registry
            .update(|attachments| attachments.add_contact(ticket))
    }

    /// Detaches a memory on all of the user's machines, and deletes its files on this one.
    ///
    /// Fails if another process keeps the store open. The memory is then detached, and a second
    /// call deletes the files.
    pub fn leave(&self, memory: &Listed) -> Result<()> {
        self.registry.update(|attachments| {
            attachments.detach(&memory.id);
            Ok(())
        })?;
        self.close_unless(|id| id != memory.id);
        self.change_bindings(|bindings| bindings.unbind_all(&memory.id))?;

        wait_until_released(&memory.directory).context("detached, but cannot delete the files")?;
        match platform::remove_dir_all(&memory.directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result.context(memory.directory.display()),
        }
    }

    /// Makes `memory` the default for writes from `directory` and the directories below it, on this
    /// machine. Returns the canonical path. Fails if the directory does not exist.
    pub fn bind(&self, directory: &Path, memory: &SharedMemory) -> Result<PathBuf> {
        let path = fs::canonicalize(directory).context(directory.display())?;
        ensure(
            path.is_dir(),
            format!("{} is not a directory", path.display()),
        )?;
        self.change_bindings(|bindings| bindings.bind(&path, memory.id()))?;
        Ok(path)
    }

    /// Undoes [`SharedMemories::bind`]. Returns whether the directory was bound to `memory`.
    pub fn unbind(&self, directory: &Path, memory: &SharedMemory) -> Result<bool> {
        // The directory may have been deleted.
        let path = fs::canonicalize(directory).or_else(|_| std::path::absolute(directory))?;
        self.change_bindings(|bindings| bindings.unbind(&path, memory.id()))
    }

    fn change_bindings<T>(&self, change: impl FnOnce(&mut Bindings) -> T) -> Result<T> {
        self.registry.check_personal()?;
        Bindings::file(self.personal_directory()).update(change)
    }

    /// Returns the directories that are bound to the memory with this id.
    pub fn bound_directories(&self, id: &str) -> Result<Vec<PathBuf>> {
        Ok(Bindings::file(self.personal_directory())
            .read()?
            .directories(id))
    }

    /// Returns the attached memory that `directory`, or its nearest ancestor, is bound to.
    pub fn bound_to(&self, directory: &Path) -> Result<Option<Listed>> {
        let bindings = Bindings::file(self.personal_directory()).read()?;
        let path = fs::canonicalize(directory).unwrap_or_else(|_| directory.into());
        let Some(id) = bindings.memory_of(&path) else {
            return Ok(None);
        };
        Ok(self.find(id)?.filter(|memory| memory.is_attached))
    }

    /// Closes the stores of all open memories, even if other threads still hold them.
    pub fn close(&self) {
        self.close_unless(|_| false);
    }

    fn close_unless(&self, keep: impl Fn(&str) -> bool) {
        let mut closing = Vec::new();
        lock(&self.open).retain(|id, memory| {
            let is_kept = keep(id);
            if !is_kept {
                closing.push(memory.clone());
            }
            is_kept
        });
        for memory in closing {
            memory.store().close();
        }
    }
}

/// Checks the list of memories and the bindings of the personal store in `directory`. Returns each
/// damaged file, with an error that says what to do about it. Repairs nothing.
pub fn damaged_files(directory: &Path) -> Vec<(PathBuf, Error)> {
    let list = Attachments::file(directory).damage();
    let bindings = Bindings::file(directory).damage();
    list.into_iter().chain(bindings).collect()
}

/// Finds a memory by id or name. Ids come first, because a colleague can choose any name.
pub fn select<'a>(listed: &'a [Listed], name: &str) -> Option<&'a Listed> {
    let by_id = listed.iter().find(|memory| memory.id == name);
    by_id.or_else(|| {
        listed
            .iter()
            .find(|memory| names::equal(&memory.name, name))
    })
}

/// Waits until no process has the store in `directory` open.
fn wait_until_released(directory: &Path) -> Result<()> {
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    loop {
        match Store::options().create(false).open(directory) {
            Err(error) if error.kind() == consilience::ErrorKind::Locked => {
                if Instant::now() >= deadline {
                    return Err(error.into());
                }
                thread::sleep(RELEASE_POLL_INTERVAL);
            }
            // A store that is damaged can be deleted too.
            _ => return Ok(()),
        }
    }
}
