//! [`Remotes`]: adds, lists and removes remotes, and syncs with them.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{self, Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use consilience::exchange::{Exchanged, Exchanger};
use consilience::{Cluster, Joined, SpaceName, Store, Ticket, Withheld};

use super::folder::{UnsavedFolder, check_permission};
use super::link::{Link, LinkStatus, MemoryInfo, Session};
use super::list::{List, Remote};
use super::location::{Location, Place};
use super::overdue::Overdue;
use super::stale::{StaleCopy, withheld_spaces};
use super::state::Occasion;
use super::{git, offers};
use crate::error::{Context, ErrorKind, Result, ensure, require};
use crate::platform::owner::acts_as_owner;
use crate::sync::sharing::memories::SharedMemories;
use crate::sync::sharing::mirrored::Mirrored;
use crate::sync::sharing::names::{PERSONAL, sanitize};
use crate::sync::sharing::registry::personal_directory_of;
use crate::sync::sharing::shared_memory::SharedMemory;

/// The most remotes of one memory.
const REMOTES_MAX: usize = 8;
const OTHER_CLUSTER: ErrorKind = ErrorKind::Store(consilience::ErrorKind::OtherCluster);

/// The remotes of a personal store and its shared memories.
///
/// Methods name a memory by its id, or as [`PERSONAL`]. Each reads the current list, so it sees
/// what other processes and the user's other machines have changed.
pub struct Remotes {
    personal_directory: PathBuf,
    /// The personal memory, or the only one that this handle covers.
    primary: MemoryInfo,
    store: Store,
    shared: Option<Arc<SharedMemories>>,
    /// Takes the place of the list when syncing.
    unsaved: Option<UnsavedFolder>,
    /// The id of a memory, and a space that it sends whatever its limits are.
    requested: Option<(String, SpaceName)>,
}

impl fmt::Debug for Remotes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Remotes")
            .field("store", &self.store)
            .finish_non_exhaustive()
    }
}

/// The outcome of syncing one memory with one remote.
#[derive(Debug)]
#[non_exhaustive]
pub struct Report {
    /// The memory and the remote.
    pub link: Link,
    /// The counts and warnings of the exchange, or its error.
    pub result: Result<Exchanged>,
    /// The spaces that were not sent, apart from the local ones.
    #[doc(hidden)]
    pub left_out: BTreeMap<SpaceName, Withheld>,
    /// The remote's copies that the sync has not brought up to date.
    pub stale: Vec<StaleCopy>,
}

impl Report {
    /// Adds what a sync with a saved remote has left out, if that can be read.
    fn add_omissions(&mut self, store: &Store, session: &Session) {
        if self.link.unsaved.is_none()
            && let Ok(policy) = session.policy(store)
        {
            self.left_out = withheld_spaces(store, &policy).unwrap_or_default();
            self.stale = self.link.stale_copies(store, &policy).unwrap_or_default();
        }
    }

    /// Returns the error or the warnings, as messages that name the memory and the remote.
    pub fn problems(&self) -> Vec<String> {
        let link = format!(
            "\"{}\" with {}",
            self.link.memory(),
            self.link.remote().location
        );
        let mut problems = match &self.result {
            Err(error) => vec![format!("cannot sync {link}: {error}")],
            Ok(outcome) => {
                let describe = |problem| format!("warning: syncing {link}: {problem}");
                outcome.problems.iter().map(describe).collect()
            }
        };
        let describe = |copy| format!("warning: {}", self.link.describe(copy));
        problems.extend(self.stale.iter().map(describe));
        problems
    }
}

impl Remotes {
    /// Creates a handle for a personal store and all of its shared memories.
    pub fn new(memories: Arc<SharedMemories>) -> Self {
        let mut remotes = Self::of_personal(memories.personal(), memories.personal_directory());
        remotes.shared = Some(memories);
        remotes
    }

    fn of_personal(store: &Store, directory: &Path) -> Self {
        let primary = MemoryInfo {
            id: PERSONAL.into(),
            name: PERSONAL.into(),
            directory: absolute(directory),
        };
        Self {
            personal_directory: absolute(directory),
            primary,
            store: store.clone(),
            shared: None,
            unsaved: None,
            requested: None,
        }
    }

    /// Creates a handle for the store in `directory`, and for its `shared` memories if they are
    /// given. If the store is itself a shared memory, the handle cannot change the list.
    pub fn of_store(store: &Store, directory: &Path, shared: Option<Arc<SharedMemories>>) -> Self {
        let mut remotes = Self::of_personal(store, directory);
        remotes.shared = shared;
        // Nothing syncs with a damaged key, and whatever tries reports the file.
        if let Ok(Some(key)) = store.cluster().shared_key() {
            remotes.primary.id = key.id();
            remotes.primary.name = sanitize(key.name());
            if let Some(personal) = personal_directory_of(&remotes.primary.directory, &key.id()) {
                remotes.personal_directory = personal.into();
            }
        }
        remotes
    }

    /// Makes this handle sync with `folder` instead of the saved remotes. The user must have agreed
    /// to the upload.
    #[must_use]
    pub fn through(mut self, folder: UnsavedFolder) -> Self {
        if self.primary.id == PERSONAL && !folder.is_only_for_shared {
            // These create the cluster key, and publish the list of memories under it. The sync
            // reports their failures.
            drop(Exchanger::new(
                &self.store,
                &folder.path,
                folder.cluster_key.as_deref(),
                None,
            ));
            drop(SharedMemories::new(&self.store, &self.personal_directory).list());
        }
        if folder.space.is_some() {
            self.shared = None;
        }
        self.unsaved = Some(folder);
        self
    }

    /// Makes this handle also send `space` of the memory with this id, even if it is paused or
    /// excluded. Changes no limit. The user must have named the space.
    pub(crate) fn sending_once(mut self, memory: &str, space: Option<SpaceName>) -> Self {
        self.requested = space.map(|space| (memory.into(), space));
        self
    }

    /// Saves a remote, or replaces its options, without contacting it. A URL that
    /// [others accept](Location::for_others) also reaches the user's other machines, which use it,
    /// and the members of a shared memory, to whom it is [offered](Remotes::offers).
    pub fn add(&self, remote: &Remote) -> Result<()> {
        let store = self.open(&remote.memory)?;
        // This creates the cluster key, without which the lists cannot be published.
        Exchanger::new(&store, &self.personal_directory, None, None)?;

        self.update(|list| add_within_limit(list, remote))?;
        for link in self.links()? {
            if link.remote().location == remote.location {
                link.forget_folder()?;
            }
        }
        if remote.memory != PERSONAL {
            offers::publish(&store, &remote.location)?;
        }
        Ok(())
    }

    /// [Adds](Remotes::add) a remote, and then syncs with all remotes, which carry the list to the
    /// user's other machines. The user must have agreed to the upload.
    ///
    /// Fails, and saves nothing, if the remote holds someone else's personal memory. A remote that
    /// cannot be reached stays saved, and its report has the error.
    pub fn add_and_sync(&self, remote: &Remote) -> Result<Vec<Report>> {
        let location = &remote.location;
        if let Some(folder) = location.folder()
            && acts_as_owner()
        {
            check_permission(folder).context(format_args!(
                "{location} was not added, because the store's owner has to write it"
            ))?;
        }

        let is_new = remote.memory == PERSONAL && self.find(PERSONAL, location)?.is_none();
        let trial = match is_new.then(|| self.try_personal(remote)) {
            Some(Err(error)) if error.kind() == OTHER_CLUSTER => {
                return Err(error).context(format_args!("{location} was not added"));
            }
            trial => trial.and_then(Result::ok).unwrap_or_default(),
        };
        self.add(remote)?;

        let mut reports = self.sync(None)?;
        let first = reports
            .iter_mut()
            .find(|report| report.link.remote() == remote);
        if let Some(Ok(outcome)) = first.map(|report| &mut report.result) {
            outcome.received += trial.received;
            outcome.written += trial.written;
        }
        Ok(reports)
    }

    /// Syncs the personal memory once with a remote, without saving the remote. Fails with
    /// [`OtherCluster`](consilience::ErrorKind::OtherCluster), and uploads nothing, if the remote
    /// holds someone else's personal memory. The user must have agreed to the upload.
    fn try_personal(&self, remote: &Remote) -> Result<Exchanged> {
        self.require_personal()?;
        add_within_limit(&mut self.list()?, remote)?;

        let link = self.primary.link(remote);
        let outcome = link.sync(&self.store, &mut Session::default(), Occasion::Request);
        if outcome.is_err() {
            self.primary.delete_other_links(&self.links()?);
        }
        Ok(outcome?.unwrap_or_default())
    }

    /// Returns the remote for a ticket of a memory: of those that other machines accept, the oldest
    /// one that works.
    pub fn for_ticket(&self, memory: &str) -> Result<Option<Location>> {
        let mut links = self.links()?;
        links.retain(|link| link.is_own() && link.memory_id() == memory);
        links.sort_by_cached_key(|link| {
            let state = link.state();
            (state.last_success.is_none(), state.last_error.is_some())
        });
        Ok(links
            .iter()
            .find_map(|link| link.remote().location.for_others()))
    }

    /// Makes the connected personal store join the cluster of a ticket. With `leave`, the store
    /// leaves its own cluster. The user must have agreed to the ticket's remote, which the caller
    /// then [saves](Remotes::accept).
    ///
    /// The saved remotes are kept if the ticket's key is of the store's family. Returns `None` if
    /// the issuer is offline. Fails without changing the key if neither the ticket's remote nor a
    /// kept one can be read either.
    pub fn join(&self, ticket: &Ticket, leave: bool) -> Result<Option<Joined>> {
        let cluster = self.store.cluster();
        let location = Location::of_ticket(ticket)?;
        let is_same_family = cluster.has_key_family_of(ticket)?;
        let mut fallbacks = Vec::from_iter(location.clone());
        if is_same_family {
            let saved = self.of_memory(PERSONAL)?.into_iter();
            let saved = saved.map(|remote| remote.location);
            fallbacks.extend(saved.filter(|saved| Some(saved) != location.as_ref()));
        }

        let enter = || {
            if ticket.issuer().is_none() {
                cluster.join_offline(ticket, leave)?;
                return Ok(None);
            }
            let joined = if leave {
                cluster.leave_and_join(ticket)
            } else {
                cluster.join(ticket)
            };
            match (joined, fallbacks.split_first()) {
                (Err(error), Some((first, others)))
                    if error.kind() == consilience::ErrorKind::Unreachable =>
                {
                    let mut access = self.check_access(first);
                    for other in others {
                        access = access.or_else(|error| self.check_access(other).or(Err(error)));
                    }
                    let why = "the machine that made the ticket is not reachable, and neither is \
                               its remote";
                    access.context(why)?;
                    cluster.join_offline(ticket, leave)?;
                    Ok(None)
                }
                (joined, _) => Ok(Some(joined?)),
            }
        };

        if cluster.has_key_of(ticket)? {
            return enter();
        }

        let why = "this store already syncs with a remote under another key: use `join --replace`";
        require(
            leave || self.of_memory(PERSONAL)?.is_empty(),
            OTHER_CLUSTER,
            why,
        )?;
        if is_same_family {
            return enter();
        }
        self.change_cluster(location.as_ref(), enter)
    }

    /// Saves the remote of a ticket, unless the memory has it already. The user must have agreed.
    ///
    /// The limit on remotes does not apply, because the join has happened and may need this one.
    pub fn accept(&self, memory: &str, location: &Location) -> Result<()> {
        if self.find(memory, location)?.is_some() {
            return Ok(());
        }
        let remote = Remote::new(memory, location.clone());
        self.update(|list| {
            match list.get(&remote).cloned() {
                // A remote that was removed returns with its options.
                Some(removed) => list.add(Remote {
                    location: remote.location,
                    ..removed
                }),
                None if memory == PERSONAL => list.add_provisionally(remote),
                None => list.add(remote),
            }
            Ok(())
        })
    }

    /// Stops using a remote on all of the user's machines. The files at the remote stay.
    pub fn remove(&self, remote: &Remote) -> Result<()> {
        self.update(|list| {
            list.remove(remote);
            Ok(())
        })?;
        if remote.memory != PERSONAL {
            offers::withdraw(&self.open(&remote.memory)?, &remote.location)?;
        }
        Ok(())
    }

    /// Runs `change`, which moves the personal store to another cluster. If it succeeds, this
    /// machine stops using the remotes of the personal memory, apart from `kept`. They belong to
    /// the old cluster, and the new one does not learn of them.
    pub fn change_cluster<T>(
        &self,
        kept: Option<&Location>,
        change: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        if self.primary.id != PERSONAL || self.list()?.is_empty() {
            return change();
        }
        self.update(|list| {
            list.forget_personal(kept);
            change()
        })
    }

    /// Returns the remotes that were added for a memory, oldest first.
    pub fn of_memory(&self, memory: &str) -> Result<Vec<Remote>> {
        let list = self.list()?;
        let remotes = list.remotes().into_iter();
        Ok(remotes
            .filter(|remote| remote.memory == memory)
            .cloned()
            .collect())
    }

    /// Returns the remote of a memory at `location`, whatever its credentials.
    pub fn find(&self, memory: &str, location: &Location) -> Result<Option<Remote>> {
        let mut remotes = self.of_memory(memory)?.into_iter();
        Ok(remotes.find(|remote| remote.location.is_same_place(location)))
    }

    /// Returns each memory with each remote that carries it, starting with the personal memory.
    pub fn links(&self) -> Result<Vec<Link>> {
        let list = self.limited(self.list()?);
        Ok(self
            .memories()?
            .iter()
            .flat_map(|memory| memory.links(&list))
            .collect())
    }

    /// Returns the [links](Remotes::links) with their unsent changes. Opens the memories, but
    /// contacts no remote.
    pub fn status(&self) -> Result<Vec<LinkStatus>> {
        let status = |link: Link| {
            let store = self.open(link.memory_id()).ok();
            link.status(store.as_ref())
        };
        Ok(self.links()?.into_iter().map(status).collect())
    }

    /// Returns the URLs that colleagues have added to a memory, and that the user has never added.
    pub fn offers(&self, memory: &SharedMemory) -> Result<Vec<Location>> {
        let list = self.list()?;
        let mut offers = offers::read(memory.store())?;
        offers.retain(|location| {
            list.get(&Remote::new(memory.id(), location.clone()))
                .is_none()
        });
        Ok(offers)
    }

    /// Returns the memories that have not synced for a day, although they have remotes or other
    /// machines, those with an [obstacle](Overdue::obstacle), and those that a limit on spaces
    /// keeps from syncing. Contacts no remote and no peer.
    pub fn overdue(&self) -> Result<Vec<Overdue>> {
        let list = List::read_local(&self.personal_directory)?;
        let mut overdue = Vec::new();
        for memory in self.memories()? {
            if memory.id == PERSONAL {
                overdue.extend(Overdue::of_default_space(&memory, &self.store));
            } else if let Some(limited) = Overdue::of_own_limits(&memory) {
                overdue.push(limited);
            } else if self.is_limited() {
                overdue.extend(Overdue::of_carried(&memory, &list));
            }
            overdue.extend(Overdue::check(&memory, &list));
        }
        Ok(overdue)
    }

    /// Returns the [overdue](Remotes::overdue) memories that have an obstacle. This is cheaper.
    pub fn obstructed(&self) -> Result<Vec<Overdue>> {
        let list = List::read_local(&self.personal_directory)?;
        let memories = self.memories()?;
        let links = memories.iter().flat_map(|memory| memory.links(&list));
        let overdue = links
            .filter(Link::is_own)
            .filter_map(|link| Overdue::of_link(&link));
        Ok(memories
            .iter()
            .filter_map(Overdue::of_copy)
            .chain(overdue.filter(|overdue| overdue.obstacle.is_some()))
            .collect())
    }

    /// Returns whether the personal store in `directory` lists any remote. Opens no store.
    pub fn exist_in(directory: &Path) -> bool {
        List::read_local(directory).is_ok_and(|list| !list.remotes().is_empty())
    }

    /// Returns whether the personal store in `directory` lists a remote at `location`, for any
    /// memory. Opens no store.
    pub fn is_saved_in(directory: &Path, location: &Location) -> bool {
        let list = List::read_local(directory).unwrap_or_default();
        let mut remotes = list.remotes().into_iter();
        remotes.any(|remote| remote.location.is_same_place(location))
    }

    /// Syncs the memories that have changed since their last sync, as a background sync does at its
    /// end. [`Remotes::status`] shows the failures.
    pub fn sync_unsent(&self) -> Result<()> {
        self.sync_due(|_| true, &mut Session::default(), Occasion::Exit, drop)
    }

    /// Fails unless the user can read from `location`.
    pub fn check_access(&self, location: &Location) -> Result<()> {
        match &location.0 {
            Place::Git(url) => git::check_access(url, &self.personal_directory),
            Place::Folder(path) => Ok(path.read_dir().map(drop)?),
        }
    }

    /// Syncs one memory, or all of them, with each remote that carries it. Blocks until that is
    /// done. A remote that fails does not affect the others.
    pub fn sync(&self, memory: Option<&str>) -> Result<Vec<Report>> {
        let mut reports = Vec::new();
        self.sync_each(memory, |report| reports.push(report))?;
        Ok(reports)
    }

    /// Like [`Remotes::sync`], with only the remote at `location`.
    pub(crate) fn sync_with(
        &self,
        location: &Location,
        memory: Option<&str>,
    ) -> Result<Vec<Report>> {
        let is_selected = |link: &Link| {
            link.remote().location.is_same_place(location)
                && memory.is_none_or(|memory| memory == link.memory_id())
        };
        let mut reports = Vec::new();
        let session = &mut Session::default();
        self.sync_due(is_selected, session, Occasion::Request, |each| {
            reports.push(each);
        })?;
        Ok(reports)
    }

    /// Like [`Remotes::sync`], but passes on each report at once, even if a list is then found to
    /// be damaged.
    pub fn sync_each(&self, memory: Option<&str>, report: impl FnMut(Report)) -> Result<()> {
        let is_selected = |link: &Link| memory.is_none_or(|memory| memory == link.memory_id());
        self.sync_due(
            is_selected,
            &mut Session::default(),
            Occasion::Request,
            report,
        )
    }

    pub(super) fn sync_due(
        &self,
        is_selected: impl Fn(&Link) -> bool,
        session: &mut Session,
        occasion: Occasion,
        mut report: impl FnMut(Report),
    ) -> Result<()> {
        let mut sync = |memory: &MemoryInfo, list: &List| {
            let requested = self.requested.clone().filter(|(id, _)| *id == memory.id);
            session.requested = requested.map(|(_, space)| space);
            for link in self.links_to_sync(memory, list, occasion) {
                if !is_selected(&link) || session.cancelled.load(Ordering::Relaxed) {
                    continue;
                }
                let is_first = !session.exchangers.contains_key(&link.directory());
                let store = self.open_to_sync(&memory.id, is_first);
                let (store, result) = match store {
                    Ok(store) => (Some(store.clone()), link.sync(&store, session, occasion)),
                    Err(error) => (None, Err(error)),
                };
                let Some(result) = result.transpose() else {
                    continue;
                };
                let mut outcome = Report {
                    link,
                    result,
                    left_out: BTreeMap::new(),
                    stale: Vec::new(),
                };
                if let Some(store) = store {
                    outcome.add_omissions(&store, session);
                }
                report(outcome);
            }
        };
        let read_list = || match self.unsaved {
            Some(_) => Ok(List::default()),
            None => self.list().map(|list| self.limited(list)),
        };

        // Reading the lists publishes them under the current key. They are read again after the
        // personal memory has synced, because it brings new memories, keys and remotes.
        drop(self.memories());
        sync(&self.primary, &read_list()?);
        if let Some(shared) = &self.shared {
            let list = read_list()?;
            for memory in &self.memories()?[1..] {
                // The supervisors decide which process opens a new memory, and so runs its node.
                if shared.is_open(&memory.id) || !matches!(occasion, Occasion::Poll(_)) {
                    sync(memory, &list);
                }
            }
        }
        Ok(())
    }

    fn links_to_sync(&self, memory: &MemoryInfo, list: &List, occasion: Occasion) -> Vec<Link> {
        let Some(folder) = &self.unsaved else {
            let links = memory.links(list);
            memory.delete_other_links(&links);
            return links;
        };

        let is_primary = memory.id == self.primary.id;
        let needs_ownership =
            folder.needs_ownership || !is_primary && occasion != Occasion::Request;
        let is_left_out = if folder.is_only_for_shared {
            is_primary
        } else {
            !is_primary && self.is_limited()
        };
        if is_left_out || needs_ownership && self.store.is_attached() {
            return Vec::new();
        }
        let mut link = memory.link(&Remote::new(&self.primary.id, folder.location()));
        link.unsaved = Some(folder.clone());
        vec![link]
    }

    /// Returns the ids of the locations that this handle syncs with.
    pub(super) fn location_ids(&self) -> Result<Vec<String>> {
        if let Some(folder) = &self.unsaved {
            return Ok(vec![folder.location().id()]);
        }
        Ok(self
            .links()?
            .iter()
            .map(|link| link.remote().location.id())
            .collect())
    }

    /// Returns the primary memory, followed by the attached ones.
    fn memories(&self) -> Result<Vec<MemoryInfo>> {
        let mut memories = vec![self.primary.clone()];
        if let Some(shared) = &self.shared {
            let attached = shared
                .list()?
                .into_iter()
                .filter(|listed| listed.is_attached);
            memories.extend(attached.map(|listed| MemoryInfo {
                id: listed.id,
                name: listed.name,
                directory: listed.directory,
            }));
        }
        Ok(memories)
    }

    fn open(&self, memory: &str) -> Result<Store> {
        self.open_to_sync(memory, false)
    }

    /// Opens a memory, which applies its latest key. Before the first sync, also lists this machine
    /// among the members.
    fn open_to_sync(&self, memory: &str, is_first: bool) -> Result<Store> {
        if memory == self.primary.id {
            return Ok(self.store.clone());
        }
        let shared = self
            .shared
            .as_ref()
            .ok_or_else(|| format!("no memory with the id \"{memory}\""))?;
        let memory = shared.open(memory)?;
        if is_first {
            shared.register(&memory)?;
        }
        Ok(memory.store().clone())
    }

    fn list(&self) -> Result<List> {
        if self.primary.id == PERSONAL && self.personal_directory.is_dir() {
            List::read(&self.store, &self.personal_directory)
        } else {
            List::read_local(&self.personal_directory)
        }
    }

    /// Whether the personal store has a list of spaces, or may have one that cannot be read.
    fn is_limited(&self) -> bool {
        !matches!(Cluster::saved_spaces_in(&self.personal_directory), Ok(saved) if saved.list().is_none())
    }

    fn limited(&self, list: List) -> List {
        if self.is_limited() {
            list.without_carried_memories()
        } else {
            list
        }
    }

    fn require_personal(&self) -> Result<()> {
        let is_personal = self.store.cluster().shared_key()?.is_none();
        let why = "this store is itself a shared memory: use the personal store";
        require(is_personal, ErrorKind::Usage, why)
    }

    fn update<T>(&self, change: impl FnOnce(&mut List) -> Result<T>) -> Result<T> {
        self.require_personal()?;
        let result = List::update(&self.store, &self.personal_directory, change)?;
        let list = self.list()?;
        for memory in self.memories()? {
            memory.delete_other_links(&memory.links(&list));
        }
        Ok(result)
    }
}

fn add_within_limit(list: &mut List, remote: &Remote) -> Result<()> {
    list.add(remote.clone());
    let mut remotes = list.remotes();
    remotes.retain(|other| other.memory == remote.memory);
    ensure(
        remotes.len() <= REMOTES_MAX,
        format!("a memory can have at most {REMOTES_MAX} remotes"),
    )
}

/// The working directory may change later.
fn absolute(directory: &Path) -> PathBuf {
    path::absolute(directory).unwrap_or_else(|_| directory.into())
}
