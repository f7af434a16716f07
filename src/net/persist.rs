//! The network's files in the store directory: the node's identity, the cluster key, saved
//! peers, and the spaces that were chosen, added or paused.
//!
//! Keys are generated on first use, and only the owner can read the files. A damaged file is
//! reported and left in place. If the disk is full, a new key is kept in memory until it can be
//! written, so that the node can still serve its data.
//!
//! An operator's key file supplies the cluster key, unless the store has replaced that key, has
//! left its cluster or is in another one. The history is written before the key, so a crash cannot
//! reinstate a key.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io::ErrorKind::{AlreadyExists, NotFound, PermissionDenied, QuotaExceeded, StorageFull};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::{fs, io};

use libp2p::identity::Keypair;
use serde::de::DeserializeOwned;

use super::error::{cannot_start, invalid};
use super::key_history::KeyHistory;
use super::proto::{ClusterKey, Saved};
use crate::model::SavedSpaces;
use crate::platform::Visibility;
use crate::process::{CLUSTER_KEY, FamilyKey, FormerKeys, NETWORK_KEY, SharedKey, replace_file};
use crate::writer::{Error, ErrorKind, ErrorReason, Result, lock};

/// The file that holds [`Saved`].
const PEERS: &str = "peers.json";

/// The file that holds [`Saved::spaces`]. Older versions would omit that field when they rewrite
/// [`PEERS`].
const SPACES: &str = "spaces.json";

/// The file that holds the [`KeyHistory`].
const KEY_HISTORY: &str = "key-history.json";

/// Generates a random cluster key, which starts a new family.
fn generate_cluster_key() -> Result<ClusterKey> {
    let mut key = [0; 32];
    getrandom::fill(&mut key).map_err(cannot_start)?;
    Ok(ClusterKey(key))
}

fn encode_cluster_key(key: &ClusterKey) -> String {
    format!("{}\n", blake3::Hash::from(key.0).to_hex())
}

fn replaced_key_in(file: &File) -> Error {
    let path = file.path().display();
    invalid(format!(
        "the key file {path} holds a key that this node has replaced: put the current key there"
    ))
}

/// A node's access to [`ConnectionSettings::key_file`](crate::ConnectionSettings::key_file).
#[derive(Clone, Copy, PartialEq)]
pub enum KeyFileAccess {
    /// The node copies the key into the store, where commands find it while the server is stopped.
    Read,
    /// The node creates the file, and keeps its key there if it can.
    ReadWrite,
}

/// Reads and writes the network files. An in-memory store has no directory, and keeps them in this
/// value and its clones.
#[derive(Clone)]
pub struct Files {
    directory: Option<PathBuf>,
    identity: File,
    cluster_key: File,
    key_file: Option<(File, KeyFileAccess)>,
    key_history: File,
    peers: File,
    spaces: File,
    /// New keys that could not be written because the disk was full.
    unsaved: Arc<Mutex<BTreeMap<PathBuf, Vec<u8>>>>,
}

impl Files {
    /// `cluster_key` overrides the path of the cluster key file.
    pub fn new(directory: Option<&Path>, cluster_key: Option<PathBuf>) -> Self {
        let file = |name: &str| match directory {
            Some(directory) => File::Disk(directory.join(name)),
            None => File::Memory(Arc::default()),
        };
        Self {
            directory: directory.map(Into::into),
            identity: file(NETWORK_KEY),
            cluster_key: cluster_key.map_or_else(|| file(CLUSTER_KEY), File::Disk),
            key_file: None,
            key_history: file(KEY_HISTORY),
            peers: file(PEERS),
            spaces: file(SPACES),
            unsaved: Arc::default(),
        }
    }

    /// Like [`Files::new`], for a node that takes its key from the operator's file at `path`.
    pub fn with_key_file(directory: Option<&Path>, path: PathBuf, access: KeyFileAccess) -> Self {
        Self {
            key_file: Some((File::Disk(path), access)),
            ..Self::new(directory, None)
        }
    }

    /// Returns the existing key, or stores and returns `new`. If the disk is full, [`Files::save`]
    /// retries the write.
    fn read_or_create(&self, file: &File, new: Vec<u8>) -> Result<Vec<u8>> {
        let existing = file
            .read()?
            .or_else(|| lock(&self.unsaved).get(file.path()).cloned());
        if let Some(existing) = existing {
            return Ok(existing);
        }

        match file.write(&new, IfExists::Fail) {
            // Another node created the file concurrently.
            Err(error) if error.kind() == AlreadyExists => return file.read()?.ok_or(error.into()),
            Err(error) if matches!(error.kind(), StorageFull | QuotaExceeded) => {
                tracing::warn!(
                    "{error}; the key is only in memory until there is disk space, and peers will \
                     need a new ticket if the process exits before then"
                );
                lock(&self.unsaved).insert(file.path().into(), new.clone());
            }
            result => result?,
        }
        Ok(new)
    }

    /// Returns the node's key pair, which is generated on first use.
    pub fn identity(&self) -> Result<Keypair> {
        let bytes = self.read_or_create(
            &self.identity,
            encode_identity(&Keypair::generate_ed25519())?,
        )?;
        self.parse_identity(&bytes)
    }

    fn parse_identity(&self, bytes: &[u8]) -> Result<Keypair> {
        let remedy = "delete it, and the node gets a new peer id, which has not been admitted";
        let identity = Keypair::from_protobuf_encoding(bytes);
        identity.map_err(|_| self.identity.damaged("not a libp2p private key", remedy))
    }

    pub fn set_identity(&self, identity: &Keypair) -> Result<()> {
        Ok(self
            .identity
            .write(&encode_identity(identity)?, IfExists::Replace)?)
    }

    /// Returns the key of the store, if it is a shared one.
    pub fn shared_key(&self) -> Result<Option<SharedKey>> {
        self.directory.as_deref().map_or(Ok(None), SharedKey::read)
    }

    /// Returns the cluster key, which is generated on first use.
    pub fn cluster_key(&self) -> Result<ClusterKey> {
        if let Some(key) = self.shared_key()? {
            return Ok(ClusterKey(key.cluster_key()));
        }

        let Some((file, access)) = &self.key_file else {
            let key = self.read_or_create_key(&self.cluster_key)?;
            if self.is_behind_store(&key) {
                return Err(replaced_key_in(&self.cluster_key));
            }
            self.update_copy_in_store(None, &key)?;
            return Ok(key);
        };
        let key = match self.configured_key(file) {
            Err(_)
                if *access == KeyFileAccess::ReadWrite
                    && file.read()?.is_none()
                    && self.history()?.is_empty() =>
            {
                self.read_or_create_key(file)?
            }
            key => key?,
        };

        let recorded = match access {
            KeyFileAccess::Read => {
                let stored = self.stored_key();
                if stored.as_ref().is_some_and(|stored| *stored != key) {
                    // Remotes use the stored key, so replacing it cannot wait for the next start.
                    self.replace_key(stored.as_ref(), &key)?;
                    return Ok(key);
                }
                self.replace_key(None, &key)
            }
            KeyFileAccess::ReadWrite => {
                let history = self.history()?;
                let last_used = self.stored_key().filter(|old| history.is_current(old));
                self.update_copy_in_store(last_used.as_ref(), &key)?;
                self.record_key(None, &key)
            }
        };
        match recorded {
            Err(error) if error.reason() == Some(ErrorReason::DiskFull) => {
                tracing::warn!(%error, "cannot record the cluster key until the next start");
            }
            result => result?,
        }
        Ok(key)
    }

    fn read_or_create_key(&self, file: &File) -> Result<ClusterKey> {
        let new = encode_cluster_key(&generate_cluster_key()?);
        file.parse_key(&self.read_or_create(file, new.into())?)
    }

    /// Returns the key in the store's own file, if that holds an ordinary key.
    fn stored_key(&self) -> Option<ClusterKey> {
        self.cluster_key
            .parse_key(&self.cluster_key.read().ok()??)
            .ok()
    }

    /// Whether the store's own file holds a successor of `key`.
    fn is_behind_store(&self, key: &ClusterKey) -> bool {
        let own = Self::new(self.directory.as_deref(), None).stored_key();
        own.or_else(|| self.stored_key())
            .is_some_and(|own| own.family_key().succeeds(&key.family_key()))
    }

    /// Chooses between the key in the operator's `file` and the store's own. Changes nothing.
    fn configured_key(&self, file: &File) -> Result<ClusterKey> {
        let history = self.history()?;
        match (self.stored_key(), self.read_key_file(file)) {
            (Some(stored), _) if history.has_left_with(&stored) => Ok(stored),
            (Some(stored), Err(_))
                if history.is_current(&stored) || self.is_foreign(&stored)? =>
            {
                Ok(stored)
            }
            (_, from_file) => from_file,
        }
    }

    fn read_key_file(&self, file: &File) -> Result<ClusterKey> {
        let path = file.path().display();
        let Some(text) = file.read()? else {
            let message = format!("the key file {path} is missing");
            return Err(Error::new(ErrorKind::NotFound, message));
        };

        let key = file.parse_key(&text)?;
        if self.history()?.is_replaced(&key) || self.is_behind_store(&key) {
            return Err(replaced_key_in(file));
        }
        if let Some(stored) = self.stored_key()
            && stored != key
            && self.is_foreign(&stored)?
        {
            return Err(invalid(format!(
                "the key file {path} may belong to another cluster than this store: copy {} there, \
                 or delete that file to share all data with the configured peers",
                self.cluster_key.path().display()
            )));
        }
        Ok(key)
    }

    /// Whether the store is using its own key, for a cluster that the key file has not put it in.
    /// Replacing that key could send the data of one cluster to another.
    fn is_foreign(&self, stored: &ClusterKey) -> Result<bool> {
        let history = self.history()?;
        if history.is_configured(stored) || history.is_replaced(stored) {
            return Ok(false);
        }
        if matches!(self.key_file, Some((_, KeyFileAccess::ReadWrite))) {
            return Ok(history.is_current(stored));
        }

        // Earlier versions keep no history.
        let former = self
            .directory
            .as_deref()
            .map(|directory| FormerKeys::of(directory).read());
        let has_rotated = !former.transpose()?.unwrap_or_default().is_empty();
        Ok(!history.is_empty() || has_rotated || !self.read_peers()?.peers.is_empty())
    }

    /// Whether the operator's key file holds `key`.
    fn is_in_key_file(&self, key: &ClusterKey) -> bool {
        let Some((file, _)) = &self.key_file else {
            return false;
        };
        matches!(file.read(), Ok(Some(text)) if file.parse_key(&text).as_ref() == Ok(key))
    }

    /// Returns whether the node has no key until the operator corrects the key file.
    pub fn awaits_key(&self) -> bool {
        matches!(&self.key_file, Some((file, _)) if self.configured_key(file).is_err())
    }

    /// Returns the path and the key of the operator's key file, or `None` if the node needs none.
    /// Fails if the file is missing or unreadable, or holds a replaced key.
    pub fn check_key_file(&self) -> Result<Option<(&Path, ClusterKey)>> {
        match &self.key_file {
            Some((file, _)) if !self.has_left()? => {
                Ok(Some((file.path(), self.read_key_file(file)?)))
            }
            _ => Ok(None),
        }
    }

    /// Like [`Files::check_key_file`], but also fails if the key has changed since the start.
    pub fn check_key_file_is_in_use(&self) -> Result<()> {
        match self.check_key_file()? {
            Some((path, key)) if !self.history()?.is_current(&key) => Err(invalid(format!(
                "the key file {} holds a new key: restart this node to use it",
                path.display()
            ))),
            _ => Ok(()),
        }
    }

    /// Returns whether the node has left its cluster, and has neither invited nor joined since.
    pub fn has_left(&self) -> Result<bool> {
        Ok(self.left_with()?.is_some())
    }

    fn left_with(&self) -> Result<Option<ClusterKey>> {
        let history = self.history()?;
        Ok(self.stored_key().filter(|key| history.has_left_with(key)))
    }

    /// Records that the node leaves its cluster, and calls `switch` with its new key.
    pub fn leave<T>(&self, switch: impl FnOnce(ClusterKey) -> Result<T>) -> Result<T> {
        let earlier = self.left_with()?;
        let key = generate_cluster_key()?;
        self.update_history(|history| history.set_left_with(Some(&key)))?;

        let result = switch(key);
        if !self.has_left()? {
            self.update_history(|history| history.set_left_with(earlier.as_ref()))?;
        }
        result
    }

    /// Records that a node that has left now has a cluster of its own.
    pub fn record_invitation(&self) -> Result<()> {
        let Some(key) = self.left_with()? else {
            return Ok(());
        };
        self.update_history(|history| history.set_left_with(None))?;
        self.replace_key(None, &key)
    }

    fn history(&self) -> Result<KeyHistory> {
        self.key_history.read_json(
            "delete it; the node forgets its replaced keys, and that it has left a cluster",
        )
    }

    fn update_history(&self, change: impl FnOnce(&mut KeyHistory)) -> Result<()> {
        let before = self.history()?;
        let mut history = before.clone();
        change(&mut history);

        if history != before {
            let text = serde_json::to_vec_pretty(&history).map_err(cannot_start)?;
            self.key_history.write(&text, IfExists::Replace)?;
        }
        Ok(())
    }

    /// Returns the ordinary key in the key file, if it is valid. Does not create the file.
    pub fn existing_cluster_key(&self) -> Result<Option<ClusterKey>> {
        let text = self.cluster_key.read()?;
        Ok(text.and_then(|text| self.cluster_key.parse_key(&text).ok()))
    }

    /// Forgets the replaced cluster keys, after the node has left their cluster. The files of that
    /// cluster in a shared folder are no longer this node's to delete.
    pub fn forget_former_keys(&self) -> Result<()> {
        let former = self.directory.as_deref().map(FormerKeys::of);
        Ok(former.map_or(Ok(()), |former| former.clear())?)
    }

    /// Fails if the store has rotated away from the ordinary `key`, and has not left since.
    pub fn check_not_rotated(&self, key: &ClusterKey) -> Result<()> {
        let (Some(store), Some(current)) = (self.directory.as_deref(), self.stored_key()) else {
            return Ok(());
        };
        FormerKeys::of(store).check_not_rotated(&current.family_key(), &key.family_key())
    }

    /// Generates the key that a rotation makes of the ordinary `key`.
    pub fn successor_of(&self, key: &ClusterKey) -> Result<ClusterKey> {
        let store = self.directory.as_deref();
        Ok(ClusterKey(FamilyKey::rotate_ordinary(key.0, store)?))
    }

    /// Replaces the cluster key. The key of a shared store is only ever changed by a merge, so for
    /// such a store, this fails unless `key` is already in the file.
    pub fn set_cluster_key(&self, key: &ClusterKey) -> Result<()> {
        match self.shared_key()? {
            Some(shared) if shared.cluster_key() == key.0 => return Ok(()),
            Some(_) => return Err(invalid("the key of a shared store cannot be replaced")),
            None => {}
        }

        let old = match (&self.key_file, self.stored_key()) {
            // The key file may already hold the key for the next start.
            (Some(_), Some(stored)) if self.history()?.is_current(&stored) => Ok(stored),
            (Some((file, _)), _) => self.configured_key(file),
            (None, _) => self.cluster_key(),
        };
        self.replace_key(old.ok().as_ref(), key)
    }

    fn record_key(&self, old: Option<&ClusterKey>, new: &ClusterKey) -> Result<()> {
        self.update_history(|history| {
            if self.is_in_key_file(new) {
                history.set_configured(new);
            }
            history.replace(old, new);
        })
    }

    fn replace_key(&self, old: Option<&ClusterKey>, new: &ClusterKey) -> Result<()> {
        let history_before = self.history()?;
        let mut former_before = None;
        if let (Some(directory), Some(old)) = (&self.directory, old)
            && old != new
        {
            let former = FormerKeys::of(directory);
            let keys = former.read()?;
            former.add(&old.family_key(), &new.family_key())?;
            former_before = Some((former, keys));
        }

        let written = self
            .record_key(old, new)
            .and_then(|()| self.write_key(old, new));
        if let Err(error) = written {
            // On a full disk, the shorter list can free the space that the history needs.
            if let Some((former, keys)) = former_before
                && let Err(error) = former.write(&keys)
            {
                tracing::error!(%error, "cannot restore the list of former keys");
            }
            if let Err(error) = self.update_history(|history| *history = history_before) {
                tracing::error!(%error, "cannot restore the key history");
            }
            return Err(error);
        }

        // The key may now be in the operator's file, which the history records too.
        if let Err(error) = self.record_key(None, new) {
            tracing::warn!(%error, "cannot record the cluster key until the next start");
        }
        Ok(())
    }

    /// Stores `new` for the next start. Fails if the store's copy of `old` cannot be replaced.
    fn write_key(&self, old: Option<&ClusterKey>, new: &ClusterKey) -> Result<()> {
        // Other nodes may read the operator's file, so leaving does not touch it.
        if let Some((file, KeyFileAccess::ReadWrite)) = &self.key_file
            && !self.history()?.has_left_with(new)
        {
            self.update_copy_in_store(old, new)?;
            match file.write_key(new) {
                Ok(()) => return Ok(()),
                Err(error) => tracing::warn!(%error, "keeping the new cluster key in the store"),
            }
        }

        let previous = self.stored_key();
        if previous.as_ref() != Some(new) {
            self.cluster_key.write_key(new)?;
        }
        let copied = self.update_copy_in_store(old, new);
        if let (Err(_), Some(previous)) = (&copied, previous) {
            self.cluster_key.write_key(&previous)?;
        }
        copied
    }

    /// Puts `new` in the store's own key file, if that holds `old` or a predecessor of `new`.
    ///
    /// Remotes use that file even if the node keeps its key elsewhere. With an outdated copy, they
    /// would go on encrypting for whoever a rotation has excluded.
    fn update_copy_in_store(&self, old: Option<&ClusterKey>, new: &ClusterKey) -> Result<()> {
        let store = Self::new(self.directory.as_deref(), None);
        if let Some(directory) = &self.directory
            && let Some(copy) = store.stored_key()
            && copy != *new
            && (Some(&copy) == old || new.family_key().succeeds(&copy.family_key()))
        {
            FormerKeys::of(directory).add(&copy.family_key(), &new.family_key())?;
            store.cluster_key.write_key(new)?;
            // Written last, because a start recognizes the copy as the current key of the history.
            store.record_key(Some(&copy), new)?;
        }
        Ok(())
    }

    /// Reads the saved state, or returns the default if there is none.
    pub fn saved(&self) -> Result<Saved> {
        Ok(Saved {
            spaces: self.read_spaces()?,
            ..self.read_peers()?
        })
    }

    fn read_peers(&self) -> Result<Saved> {
        self.peers.read_json(
            "delete it and join again; the node forgets its peers, its zone and its admission \
             policy, and so accepts every node that has the cluster key",
        )
    }

    pub fn read_spaces(&self) -> Result<SavedSpaces> {
        self.spaces.read_json(
            "delete it, and add or pause spaces again; until then, all spaces are replicated",
        )
    }

    /// Returns each file that would keep the network from starting, and why. Creates none of them.
    pub fn damaged(&self) -> Vec<(PathBuf, Error)> {
        let check_cluster_key = |text: &[u8]| match self.shared_key()? {
            Some(_) => Ok(()),
            None => self.cluster_key.parse_key(text).map(drop),
        };
        let results = [
            self.identity
                .check(|key| self.parse_identity(key).map(drop)),
            self.cluster_key.check(check_cluster_key),
            self.key_history.check(|_| self.history().map(drop)),
            self.peers.check(|_| self.read_peers().map(drop)),
            self.spaces.check(|_| self.read_spaces().map(drop)),
        ];
        results.into_iter().flatten().collect()
    }

    /// Writes any keys that are only in memory, then replaces the saved state.
    pub fn save(&self, saved: &Saved) -> Result<()> {
        let mut unsaved = lock(&self.unsaved);
        while let Some(entry) = unsaved.first_entry() {
            match File::Disk(entry.key().clone()).write(entry.get(), IfExists::Fail) {
                // Another key has been written in the meantime.
                Err(error) if error.kind() == AlreadyExists => {}
                result => result?,
            }
            entry.remove();
        }

        let text = serde_json::to_vec_pretty(saved).map_err(cannot_start)?;
        self.peers.write(&text, IfExists::Replace)?;

        // Written last, so that the file is unchanged if this method fails.
        self.save_spaces(&saved.spaces)
    }

    pub fn save_spaces(&self, spaces: &SavedSpaces) -> Result<()> {
        if self.read_spaces().ok().as_ref() != Some(spaces) {
            let text = serde_json::to_vec_pretty(spaces).map_err(cannot_start)?;
            self.spaces.write(&text, IfExists::Replace)?;
        }
        Ok(())
    }
}

#[derive(Clone)]
enum File {
    Disk(PathBuf),
    /// The content of an in-memory store's file, which outlasts a restart of the driver.
    Memory(Arc<Mutex<Option<Vec<u8>>>>),
}

#[derive(Clone, Copy, PartialEq)]
enum IfExists {
    Fail,
    Replace,
}

impl File {
    fn path(&self) -> &Path {
        match self {
            Self::Disk(path) => path,
            Self::Memory(_) => Path::new(""),
        }
    }

    fn parse_key(&self, text: &[u8]) -> Result<ClusterKey> {
        let remedy = "copy it from another node of the cluster, or delete it and join again";
        let key = blake3::Hash::from_hex(text.trim_ascii()).map(|key| ClusterKey(key.into()));
        key.map_err(|_| self.damaged("not 64 hexadecimal digits", remedy))
    }

    fn read(&self) -> io::Result<Option<Vec<u8>>> {
        let path = match self {
            Self::Disk(path) => path,
            Self::Memory(content) => return Ok(lock(content).clone()),
        };
        match fs::read(path) {
            Err(error) if error.kind() == NotFound => Ok(None),
            read => read.map(Some).map_err(|error| with_path(path, &error)),
        }
    }

    /// Returns the path and the problem if the file cannot be read, or `parse` rejects its content.
    fn check(&self, parse: impl FnOnce(&[u8]) -> Result<()>) -> Option<(PathBuf, Error)> {
        let error = match self.read() {
            Ok(bytes) => parse(&bytes?).err()?,
            // Only the owner of the store needs the file.
            Err(error) if error.kind() == PermissionDenied => return None,
            Err(error) => error.into(),
        };
        Some((self.path().into(), error))
    }

    /// Parses the file, or returns the default value if it is missing.
    fn read_json<T: DeserializeOwned + Default>(&self, remedy: &str) -> Result<T> {
        match self.read()? {
            Some(bytes) => {
                serde_json::from_slice(&bytes).map_err(|error| self.damaged(error, remedy))
            }
            None => Ok(T::default()),
        }
    }

    /// Writes the file with permissions for its owner only.
    fn write(&self, bytes: &[u8], if_exists: IfExists) -> io::Result<()> {
        let path = match self {
            Self::Disk(path) => path,
            Self::Memory(content) => {
                *lock(content) = Some(bytes.to_vec());
                return Ok(());
            }
        };
        let written = replace_file(
            path,
            if_exists == IfExists::Fail,
            Visibility::Private,
            |_| bytes.to_vec(),
        );
        written.map_err(|error| with_path(path, &error))
    }

    fn write_key(&self, key: &ClusterKey) -> io::Result<()> {
        self.write(encode_cluster_key(key).as_bytes(), IfExists::Replace)
    }

    fn damaged(&self, reason: impl Display, remedy: &str) -> Error {
        let path = self.path();
        Error::new(
            ErrorKind::Damaged,
            format!("{} is damaged: {reason}: {remedy}", path.display()),
        )
    }
}

fn encode_identity(identity: &Keypair) -> io::Result<Vec<u8>> {
    identity.to_protobuf_encoding().map_err(io::Error::other)
}

fn with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use libp2p::PeerId;

    use super::*;
    use crate::model::ReplicaId;
    use crate::net::proto::SavedPeer;
    use crate::process::{Admission, Decision};

    #[test]
    fn files_are_created_once_and_only_for_their_owner() {
        let directory = tempfile::tempdir().unwrap();
        let files = Files::new(Some(directory.path()), None);
        let identity = files.identity().unwrap();
        let key = files.cluster_key().unwrap();
        assert_eq!(files.identity().unwrap().public(), identity.public());
        assert_eq!(files.cluster_key().unwrap(), key);
        for name in [NETWORK_KEY, CLUSTER_KEY] {
            assert!(
                crate::platform::is_private(&directory.path().join(name)).unwrap(),
                "{name}"
            );
        }
    }

    /// Runs `test` on each kind of node that writes its key to a file outside of the store. Also
    /// passes the store's own files, and that file.
    fn with_outside_key(test: impl Fn(&Files, &Files, &Path)) {
        for is_from_settings in [false, true] {
            let directory = tempfile::tempdir().unwrap();
            let store = Some(directory.path());
            let path = directory.path().join("outside.key");
            let own = Files::new(store, None);
            fs::write(&path, encode_cluster_key(&own.cluster_key().unwrap())).unwrap();
            let node = if is_from_settings {
                Files::with_key_file(store, path.clone(), KeyFileAccess::ReadWrite)
            } else {
                Files::new(store, Some(path.clone()))
            };
            test(&node, &own, &path);
        }
    }

    #[test]
    fn the_copy_of_an_outside_key_follows_rotations_and_joins() {
        with_outside_key(|node, own, path| {
            let rotated = node.successor_of(&node.cluster_key().unwrap()).unwrap();
            for key in [rotated, generate_cluster_key().unwrap()] {
                node.set_cluster_key(&key).unwrap();
                assert_eq!(own.cluster_key().unwrap(), key);
            }

            // The operator installs the key of another node's rotation, and restarts this node.
            let key = node.successor_of(&own.cluster_key().unwrap()).unwrap();
            fs::write(path, encode_cluster_key(&key)).unwrap();
            assert_eq!(node.cluster_key().unwrap(), key);
            assert_eq!(own.cluster_key().unwrap(), key);
        });
    }

    #[test]
    fn a_start_keeps_an_unrelated_key_that_the_store_has_used_before() {
        let directory = tempfile::tempdir().unwrap();
        let store = Some(directory.path());
        let path = directory.path().join("outside.key");
        let own = Files::new(store, None);
        let keys = [&own, &Files::new(store, Some(path.clone()))].map(|files| {
            let rotated = files.successor_of(&files.cluster_key().unwrap()).unwrap();
            files.set_cluster_key(&rotated).unwrap();
            rotated
        });

        let node = Files::with_key_file(store, path, KeyFileAccess::ReadWrite);
        assert_eq!(node.cluster_key().unwrap(), keys[1]);
        assert_eq!(own.cluster_key().unwrap(), keys[0]);
    }

    #[test]
    fn an_outside_key_that_the_store_has_rotated_is_not_used() {
        with_outside_key(|node, own, _| {
            let old = own.cluster_key().unwrap();
            own.set_cluster_key(&own.successor_of(&old).unwrap())
                .unwrap();
            assert_ne!(node.cluster_key(), Ok(old));
        });
    }

    #[test]
    fn rotating_an_outside_key_keeps_an_unrelated_key_of_the_store() {
        with_outside_key(|node, own, path| {
            let unrelated = own.cluster_key().unwrap();
            fs::remove_file(path).unwrap();
            let rotated = node.successor_of(&node.cluster_key().unwrap()).unwrap();
            node.set_cluster_key(&rotated).unwrap();
            assert_eq!(own.cluster_key().unwrap(), unrelated);
        });
    }

    #[test]
    fn saved_peers_are_read_back() {
        let directory = tempfile::tempdir().unwrap();
        let files = Files::new(Some(directory.path()), None);
        assert_eq!(files.saved().unwrap(), Saved::default());
        let peer = SavedPeer {
            id: PeerId::random(),
            name: "lab".into(),
            addresses: vec!["/ip4/192.0.2.1/tcp/4747".parse().unwrap()],
            last_contact: Some(SystemTime::now()),
            decision: Some(Decision::Revoked),
            listed_in: Some(ClusterKey([7; 32]).member_list()),
            replica: Some(ReplicaId(7)),
        };
        let saved = Saved {
            port: 4750,
            admission: Admission::Listed,
            peers: vec![peer],
            zone: "home".into(),
            forgotten: vec![(7, SystemTime::now())],
            ..Saved::default()
        };
        files.save(&saved).unwrap();
        assert_eq!(files.saved().unwrap(), saved);
    }

    #[test]
    fn damaged_files_are_reported_and_kept() {
        let directory = tempfile::tempdir().unwrap();
        let files = Files::new(Some(directory.path()), None);
        for name in [NETWORK_KEY, CLUSTER_KEY, PEERS] {
            fs::write(directory.path().join(name), "x").unwrap();
        }
        let errors = [
            files.identity().err(),
            files.cluster_key().err(),
            files.saved().err(),
        ];
        assert_eq!(
            errors.map(|error| error.unwrap().kind()),
            [ErrorKind::Damaged; 3]
        );
        assert_eq!(fs::read(directory.path().join(CLUSTER_KEY)).unwrap(), b"x");
    }
}
