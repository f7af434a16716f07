//! Reads and writes the cluster key of a store, and the records of its earlier keys.
//!
//! [`State`] makes all decisions. A change then takes three steps, and is never rolled back:
//!
//! 1. **Prepare.** The history gets the new records as [`Pending`], next to the old ones.
//! 2. **Commit.** One rename puts the key into the store. Readers use the pending records if the
//!    key is there, and ignore them otherwise.
//! 3. **Settle.** The key file and the records are brought up to date. A start repeats this step.
//!
//! The key and its records must change together, or a crash would look like a rollback. Stored
//! records that are ahead of the key, but not pending, therefore require `join --accept-key`.

mod former;
mod history;
mod state;
#[cfg(test)]
mod tests;

use std::io;
use std::path::{Path, PathBuf, absolute};
use std::sync::{Arc, Mutex, Weak};

use self::former::FormerKeys;
pub use self::former::{FolderKey, FormerKey};
use self::history::{History, Pending, fingerprint};
pub use self::state::KeyFileUse;
use self::state::{Origin, Refusal, State};
use super::files::{CLUSTER_KEY, has_remotes, is_shared_key};
use super::hold::check_released;
use super::key_family::{CONCURRENT_KEY, FamilyKey, STALE_KEY};
use super::shared_key::{SharedKey, invalid, random_bytes};
use crate::concurrency::lock;
use crate::directory::{PrivateFile, StoreDir};
use crate::error::{Error, ErrorKind, ErrorReason, Result};
use crate::platform::environment;

/// The most bytes that are read for a key of 64 digits, in case the user names a wrong file.
const KEY_FILE_MAX: u64 = 1024;
const KEY_FILE_REMEDY: &str = "copy it from another node of the cluster";
const STORE_REMEDY: &str = "copy it from another node of the cluster, or delete it and join again";

/// The owner of a store's cluster key. An in-memory store keeps it in this value and its clones.
#[derive(Clone)]
pub struct Keyring {
    directory: Option<PathBuf>,
    /// Empty unless this process has the store open.
    store_dir: Weak<StoreDir>,
    stored: PrivateFile,
    key_file: PrivateFile,
    history: PrivateFile,
    former: PrivateFile,
    usage: Option<KeyFileUse>,
    has_peers: bool,
    has_remotes: bool,
    /// Locked during a change. Holds the last result of [`Keyring::key_for_leaving`].
    change: Arc<Mutex<Option<FamilyKey>>>,
}

impl Keyring {
    pub fn of(directory: Option<&Path>) -> Self {
        let file = |name| PrivateFile::new(directory.map(|directory| directory.join(name)));
        Self {
            directory: directory.map(Into::into),
            store_dir: Weak::new(),
            stored: file(CLUSTER_KEY),
            key_file: PrivateFile::new(None),
            history: file("key-history.json"),
            former: file("former-keys"),
            usage: None,
            has_peers: false,
            has_remotes: false,
            change: Arc::default(),
        }
    }

    /// Returns the keyring of a store that this process has open.
    pub fn of_open(store_dir: Option<&Arc<StoreDir>>) -> Self {
        Self {
            store_dir: store_dir.map_or_default(Arc::downgrade),
            ..Self::of(store_dir.map(|store_dir| store_dir.folder()))
        }
    }

    /// Takes the key from the file at `path`. `has_peers` is whether the store has saved any.
    pub fn set_key_file(&mut self, path: PathBuf, usage: KeyFileUse, has_peers: bool) {
        self.key_file = PrivateFile::new(Some(path));
        self.usage = Some(usage);
        self.has_peers = has_peers;
        self.has_remotes = self.directory().is_some_and(has_remotes);
    }

    pub fn directory(&self) -> Option<&Path> {
        self.directory.as_deref()
    }

    /// Reads an ordinary key from a file that the user has passed to a command.
    pub fn read_file(path: &Path) -> Result<FamilyKey> {
        let text = PrivateFile::new(Some(path.into())).read_at_most(KEY_FILE_MAX)?;
        let missing = io::Error::new(io::ErrorKind::NotFound, "no such file");
        let malformed = invalid("not a cluster key (expected 64 hexadecimal digits)");
        let key = text.map_or(Err(missing.into()), |text| parse(&text).ok_or(malformed));
        key.map_err(|error| error.context(&path.display().to_string()))
    }

    /// Returns the key in the store's own file, if that holds a valid ordinary key.
    pub fn ordinary_key(&self) -> Result<Option<FamilyKey>> {
        Ok(self.stored.read()?.and_then(|text| parse(&text)))
    }

    /// Returns the key of the store, if it is a shared one.
    pub fn shared_key(&self) -> Result<Option<SharedKey>> {
        let Some(text) = self.stored.read()?.filter(|text| is_shared_key(text)) else {
            return Ok(None);
        };
        serde_json::from_slice(&text).map_err(|error| {
            let message = format!("{} is damaged: {error}", self.stored.path().display());
            Error::new(ErrorKind::Damaged, message)
        })
    }

    /// Returns the key in the store's own file, whether it is shared or ordinary.
    pub fn stored_key(&self) -> Result<Option<FamilyKey>> {
        match self.shared_key()? {
            Some(shared) => Ok(Some(shared.family_key())),
            None => self.ordinary_key(),
        }
    }

    /// Returns a number that identifies the store's cluster across rotations of its key, and tells
    /// nothing about the key. A store without a readable key is in no cluster.
    pub fn cluster_id(&self) -> Option<u64> {
        let Ok(Some(key)) = self.stored_key() else {
            return environment::cluster_id();
        };
        let id = blake3::derive_key("consilience 5 cluster id", &key.family);
        id.first_chunk().copied().map(u64::from_be_bytes)
    }

    /// Returns the key for a shared folder: the one in `file`, or else the store's own, which is
    /// generated on first use.
    pub fn key_for_exchange(&self, file: Option<&Path>) -> Result<FamilyKey> {
        if let Some(file) = file {
            self.check_not_shared()?;
            let key = Self::read_file(file)?;
            let Ok(mut state) = self.state_with(Some(key.clone())) else {
                return Ok(key);
            };
            state.path = absolute_text(file);
            return if state.is_file_behind() {
                Ok(state.stored.unwrap_or(key))
            } else if state.is_rolled_back(&key) {
                self.check_offer(&state, key)
            } else {
                Ok(key)
            };
        }
        if self.directory.is_none() {
            return Err(invalid("an in-memory store needs a cluster key file"));
        }
        self.stored.read_or_create(encode(random_bytes()?))?;
        self.stored.flush()?;
        self.stored_key()?
            .map_or_else(|| Self::read_file(self.stored.path()), Ok)
    }

    /// Returns the keys that the store has replaced, even if its history is damaged.
    pub fn former_keys(&self) -> io::Result<Vec<FormerKey>> {
        let former = self.state().map(|state| state.former);
        Ok(former.or_else(|_| self.read_former())?.0)
    }

    /// Returns the key for a node that starts, and records it. Generates the key on first use.
    pub fn start(&self) -> Result<FamilyKey> {
        let _change = lock(&self.change);
        if let Some(shared) = self.shared_key()? {
            return Ok(shared.family_key());
        }
        let in_file = match self.usage {
            None => {
                self.check_not_outdated()?;
                return read_or_create(&self.stored, STORE_REMEDY);
            }
            Some(KeyFileUse::ReadWrite) if self.state()?.history.used.is_empty() => {
                self.read_or_create_key_file()
            }
            Some(_) => self.read_key_file(),
        };

        let state = self.state_with(in_file.clone().ok())?;
        let key = match state.key_at_start() {
            Some(key) => key.clone(),
            None => self.check_offer(&state, in_file?)?,
        };
        if let Err(error) = self.commit(&state, None, &key, Origin::Start) {
            // Remotes use the stored key, so replacing it cannot wait for the next start.
            let can_wait = state.stored.as_ref().is_none_or(|stored| *stored == key);
            if !can_wait || error.reason() != Some(ErrorReason::DiskFull) {
                return Err(error);
            }
            tracing::warn!(%error, "cannot record the cluster key until the next start");
        }
        Ok(key)
    }

    /// Creates a missing key file, and fails if a start would refuse its key. Unlike the node of a
    /// configuration, the node of a caller that has named the file must not go on with another key.
    pub fn require_key_file(&self) -> Result<()> {
        let _change = lock(&self.change);
        let key = self.read_or_create_key_file()?;
        let state = self.state()?;
        // The node's own rotation or `leave` has outdated the file.
        if state.is_file_behind() || state.left_with().is_some() && state.history.is_past(&key) {
            return Ok(());
        }
        self.check_offer(&state, key).map(drop)
    }

    /// Returns whether taking the key in the key file is like joining another cluster.
    pub fn enters_other_cluster(&self) -> Result<bool> {
        Ok(self.state()?.enters_other_cluster())
    }

    /// Gives a missing key file the store's key, or a new one if the store has never had any.
    fn read_or_create_key_file(&self) -> Result<FamilyKey> {
        if self.key_file.read_at_most(KEY_FILE_MAX)?.is_none() {
            // A file with the key of a copy would release that copy at the next start.
            self.directory().map_or(Ok(()), check_released)?;
            self.check_not_outdated()?;
            let State {
                stored, history, ..
            } = self.state()?;
            let is_first_key = history.used.is_empty() && history.overrides.is_empty();
            let key = match stored {
                Some(key) if is_first_key || history.is_current(&key) => key.bytes,
                None if is_first_key => random_bytes()?,
                // Only a key file had the key.
                _ => return self.read_key_file(),
            };
            self.key_file.read_or_create(encode(key))?;
        }
        self.read_key_file()
    }

    /// Writes a generated key that a full disk has kept in memory.
    pub fn flush(&self) -> io::Result<()> {
        self.stored.flush().and(self.key_file.flush())
    }

    /// Returns whether the node has no key until the operator corrects the key file.
    pub fn awaits_key(&self) -> bool {
        self.is_configured()
            && !self
                .state()
                .is_ok_and(|state| state.key_at_start().is_some())
    }

    /// Returns whether a node that starts now has the key in the key file.
    pub fn starts_with_key_file(&self) -> bool {
        matches!(self.state(), Ok(state)
            if state.in_file.is_some() && state.key_at_start() == state.in_file.as_ref())
    }

    /// Fails if the key file is unusable, or has changed under a running node.
    pub fn check_key_file(&self, is_running: bool) -> Result<()> {
        let _change = lock(&self.change);
        if !self.is_configured() || self.has_left()? {
            return Ok(());
        }
        let state = self.state()?;
        let key = self.check_offer(&state, self.read_key_file()?)?;
        if is_running && !state.history.is_current(&key) {
            let path = state.path;
            return Err(invalid(format!(
                "the key file {path} holds a new key: restart this node to use it"
            )));
        }
        Ok(())
    }

    /// Fails if the store must not join with the ordinary `key`.
    pub fn check_join(&self, key: &FamilyKey) -> Result<()> {
        match self.state()?.decide(key, Origin::Command) {
            Ok(()) => Ok(()),
            Err(Refusal::Concurrent) => Err(invalid(CONCURRENT_KEY)),
            Err(_) => Err(invalid(STALE_KEY)),
        }
    }

    /// Replaces `old`, the key of a running node. The key of a shared store changes only by a
    /// merge, so for such a store, this fails unless `new` is already in the file.
    pub fn replace(&self, old: &FamilyKey, new: &FamilyKey) -> Result<()> {
        let leaving = lock(&self.change);
        let origin = match self.shared_key()? {
            Some(shared) if shared.cluster_key() == new.bytes => return Ok(()),
            Some(_) => return Err(invalid("the key of a shared store cannot be replaced")),
            None if leaving.as_ref() == Some(new) => Origin::Leave,
            None => Origin::Command,
        };
        self.commit(&self.state()?, Some(old), new, origin)
    }

    /// Generates the key that a rotation makes of the ordinary `key`.
    pub fn successor_of(&self, key: [u8; 32]) -> Result<[u8; 32]> {
        Ok(FamilyKey::rotate_ordinary(key, self.directory())?)
    }

    /// Generates a key with which [`Keyring::replace`] leaves the cluster.
    pub fn key_for_leaving(&self) -> Result<FamilyKey> {
        let key = FamilyKey::ordinary(random_bytes()?);
        Ok(lock(&self.change).insert(key).clone())
    }

    /// Returns whether the node has left its cluster, and has neither invited nor joined since.
    pub fn has_left(&self) -> Result<bool> {
        Ok(self.state()?.left_with().is_some())
    }

    /// Records that a node that has left now has a cluster of its own.
    pub fn record_invitation(&self) -> Result<()> {
        let mut leaving = lock(&self.change);
        let state = self.state()?;
        let Some(key) = state.left_with() else {
            return Ok(());
        };
        *leaving = None;
        self.commit(&state, Some(key), key, Origin::Command)
    }

    /// Lets a start take `key` from a key file, whatever the records say.
    pub fn accept(&self, key: &FamilyKey) -> Result<()> {
        let _change = lock(&self.change);
        self.check_not_shared()?;
        let mut state = self.state()?;
        state.history.accepted = Some(fingerprint(key));
        self.write_records(&state.former, &state.history)
    }

    /// Makes `key` the store's own, unless peers may know the present one.
    pub fn adopt(&self, key: &FamilyKey, has_used_network: bool) -> Result<()> {
        self.check_not_shared()?;
        self.check_join(key)?;
        match self.ordinary_key()? {
            _ if has_used_network => Ok(()),
            Some(old) if old != *key => self.replace(&old, key),
            _ => self.write_stored(encode(key.bytes)),
        }
    }

    pub fn check_not_shared(&self) -> Result<()> {
        match self.shared_key()? {
            Some(_) => Err(invalid("a shared store cannot use another cluster key")),
            None => Ok(()),
        }
    }

    /// Merges `key` into that of a shared store, or makes a store without a key a shared one. The
    /// caller must have the store open, and must serialize these calls.
    pub fn merge(&self, key: &SharedKey) -> Result<()> {
        let merged = match self.shared_key()? {
            Some(stored) if stored.includes(key) => return Ok(()),
            Some(stored) => {
                let merged = stored.merged(key)?;
                // This record need not be pending, because it is ignored for the current key.
                let mut former = self.read_former()?;
                former.add(&stored.family_key(), &merged.family_key());
                self.former.write(former.to_text().as_bytes())?;
                merged
            }
            None if self.stored.read()?.is_some() => {
                let path = self.stored.path().display();
                return Err(invalid(format!("{path} is not the key of a shared store")));
            }
            None => key.clone(),
        };
        let text = serde_json::to_string(&merged).map_err(io::Error::from)? + "\n";
        self.write_stored(text.into())
    }

    /// Returns each of the store's files that would keep a node from starting, and why.
    pub fn damaged(&self) -> impl Iterator<Item = (PathBuf, Error)> {
        let check_key = |_: &_| {
            self.check_not_outdated()?;
            self.stored_key()?
                .map(drop)
                .ok_or(damaged(&self.stored, STORE_REMEDY))
        };
        let history = self.history.check(|_| self.read_history().map(drop));
        self.stored.check(check_key).into_iter().chain(history)
    }

    /// Fails if an older copy of the store's key file has been put back, because a node that was
    /// excluded has that key.
    fn check_not_outdated(&self) -> Result<()> {
        // Unreadable files are reported where they are needed.
        if let Ok(state) = self.state()
            && let Some(key) = &state.stored
            && matches!(&state.history.in_store, Some(last) if *last != fingerprint(key))
            && matches!(state.former.find(key), Some(former) if former.is_of_family)
        {
            return Err(self
                .stored
                .damaged("its key has been replaced", STORE_REMEDY));
        }
        Ok(())
    }

    /// Changes the key from `old` to `new`. After an error, the key has not changed.
    fn commit(
        &self,
        state: &State,
        old: Option<&FamilyKey>,
        new: &FamilyKey,
        origin: Origin,
    ) -> Result<()> {
        let mut next = state.after(old, new, origin);
        if next.stored == state.stored {
            // The key is in place already, so the records are the change.
            self.write_records(&next.former, &next.history)?;
        } else {
            next.history.in_store = Some(fingerprint(new));
            self.prepare(state, &next, new)?;
            self.write_stored(encode(new.bytes))?;
        }

        if next.updates_file(origin) && next.in_file.as_ref() != Some(new) {
            match write_key(&self.key_file, encode(new.bytes)) {
                Ok(()) => next.in_file = Some(new.clone()),
                Err(error) => tracing::warn!(%error, "keeping the new cluster key in the store"),
            }
            next.record(new, origin);
        }
        if let Err(error) = self.write_records(&next.former, &next.history) {
            tracing::warn!(%error, "the records of the new cluster key remain pending");
        }
        Ok(())
    }

    /// Writes the store's own key. A restored copy with the previous key is then recognized.
    fn write_stored(&self, text: Vec<u8>) -> Result<()> {
        if let Some(store_dir) = self.store_dir.upgrade()
            && self.stored.path().exists()
        {
            store_dir.outdate_copies()?;
        }
        write_key(&self.stored, text)
    }

    fn prepare(&self, state: &State, next: &State, key: &FamilyKey) -> Result<()> {
        let mut history = state.history.clone();
        history.pending = Some(Box::new(Pending {
            key: fingerprint(key),
            is_in_store: true,
            history: next.history.clone(),
            former_keys: next.former.to_text(),
        }));
        self.write_records(&state.former, &history)
    }

    /// Writes the history last, because it may hold the only copy of `former`.
    fn write_records(&self, former: &FormerKeys, history: &History) -> Result<()> {
        if self.read_former()? != *former {
            self.former.write(former.to_text().as_bytes())?;
        }
        if self.read_history()? != *history {
            self.history.write_json(history)?;
        }
        Ok(())
    }

    /// Returns `key`, which is from the key file, or explains why a start refuses it.
    fn check_offer(&self, state: &State, key: FamilyKey) -> Result<FamilyKey> {
        let (problem, risk) = match state.decide(&key, Origin::Start) {
            Ok(()) => return Ok(key),
            Err(Refusal::OtherCluster) => (
                "may belong to another cluster than this store",
                "share all data with",
            ),
            Err(_) => ("holds a key that this node has replaced", "readmit"),
        };
        let store = absolute_text(self.directory().unwrap_or(Path::new("")));
        let [store, file] = [&store, &state.path].map(|path| path.replace('\'', r"'\''"));
        Err(invalid(format!(
            "the key file {} {problem}: put the current key there. To {risk} every node that has \
             the file's key instead, run `consilience --store '{store}' join --accept-key '{file}'`",
            state.path
        )))
    }

    fn is_configured(&self) -> bool {
        self.usage.is_some()
    }

    fn state(&self) -> Result<State> {
        self.state_with(self.read_key_file().ok())
    }

    fn state_with(&self, in_file: Option<FamilyKey>) -> Result<State> {
        let mut state = State {
            usage: self.usage,
            path: absolute_text(self.key_file.path()),
            in_file,
            history: self.read_history()?,
            stored: self.ordinary_key()?,
            former: self.read_former()?,
            has_peers: self.has_peers,
            has_remotes: self.has_remotes,
            is_in_two_clusters: false,
        };
        state.recover();
        if self.usage.is_some() {
            state.convert_overrides();
        }
        Ok(state)
    }

    /// Returns the key in the key file, even if a start would refuse it.
    pub fn read_key_file(&self) -> Result<FamilyKey> {
        let Some(text) = self.key_file.read_at_most(KEY_FILE_MAX)? else {
            let message = format!("the key file {} is missing", self.key_file.path().display());
            return Err(Error::new(ErrorKind::NotFound, message));
        };
        parse(&text).ok_or_else(|| damaged(&self.key_file, KEY_FILE_REMEDY))
    }

    fn read_history(&self) -> Result<History> {
        let remedy =
            "delete it; the node forgets its replaced keys, and that it has left a cluster";
        self.history.read_json(remedy)
    }

    fn read_former(&self) -> io::Result<FormerKeys> {
        let bytes = self.former.read()?.unwrap_or_default();
        Ok(FormerKeys::parse(&String::from_utf8_lossy(&bytes)))
    }
}

fn parse(text: &[u8]) -> Option<FamilyKey> {
    let bytes = blake3::Hash::from_hex(text.trim_ascii()).ok()?;
    Some(FamilyKey::ordinary(bytes.into()))
}

fn encode(key: [u8; 32]) -> Vec<u8> {
    format!("{}\n", blake3::Hash::from(key)).into()
}

fn read_or_create(file: &PrivateFile, remedy: &str) -> Result<FamilyKey> {
    parse(&file.read_or_create(encode(random_bytes()?))?).ok_or_else(|| damaged(file, remedy))
}

/// Succeeds if the rename does, because other processes use the key from then on.
fn write_key(file: &PrivateFile, text: Vec<u8>) -> Result<()> {
    match file.write(&text) {
        Err(error) if file.read().ok().flatten() == Some(text) => {
            tracing::warn!(%error, "the new cluster key may not survive a power failure");
            Ok(())
        }
        result => Ok(result?),
    }
}

fn damaged(file: &PrivateFile, remedy: &str) -> Error {
    file.damaged("not 64 hexadecimal digits", remedy)
}

fn absolute_text(path: &Path) -> String {
    absolute(path).unwrap_or(path.into()).display().to_string()
}
