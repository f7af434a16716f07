//! The network's files in the store directory: the node's identity, the cluster key, saved
//! peers, and the spaces that were chosen, added or paused.
//!
//! Keys are generated on first use, and only the owner can read the files. A damaged file is
//! reported and left in place. If the disk is full, a new key is kept in memory until it can be
//! written, so that the node can still serve its data.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::io::ErrorKind::{AlreadyExists, NotFound, PermissionDenied, QuotaExceeded, StorageFull};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::{fs, io};

use libp2p::identity::Keypair;
use serde::de::DeserializeOwned;

use super::error::{cannot_start, invalid};
use super::proto::{ClusterKey, Saved, SavedSpaces};
use crate::platform::Visibility;
use crate::process::{CLUSTER_KEY, FormerKeys, KeyChange, NETWORK_KEY, SharedKey, replace_file};
use crate::writer::{Error, ErrorKind, Result, lock};

/// The file that holds [`Saved`].
const PEERS: &str = "peers.json";

/// The file that holds [`Saved::spaces`]. Older versions would omit that field when they rewrite
/// [`PEERS`].
const SPACES: &str = "spaces.json";

/// Generates a random cluster key.
pub fn generate_cluster_key() -> Result<ClusterKey> {
    let mut key = [0; 32];
    getrandom::fill(&mut key).map_err(cannot_start)?;
    Ok(ClusterKey(key))
}

fn encode_cluster_key(key: &ClusterKey) -> String {
    format!("{}\n", blake3::Hash::from(key.0).to_hex())
}

/// Reads and writes the network files. An in-memory store has no directory, and persists nothing
/// there.
#[derive(Clone)]
pub struct Files {
    directory: Option<PathBuf>,
    identity: File,
    cluster_key: File,
    peers: File,
    spaces: File,
    /// New keys that could not be written because the disk was full.
    unsaved: Arc<Mutex<BTreeMap<File, Vec<u8>>>>,
}

impl Files {
    /// `cluster_key` overrides the path of the cluster key file.
    pub fn new(directory: Option<&Path>, cluster_key: Option<PathBuf>) -> Self {
        let file = |name: &str| File(directory.map(|directory| directory.join(name)));
        Self {
            directory: directory.map(Into::into),
            identity: file(NETWORK_KEY),
            cluster_key: File(cluster_key.or_else(|| file(CLUSTER_KEY).0)),
            peers: file(PEERS),
            spaces: file(SPACES),
            unsaved: Arc::default(),
        }
    }

    /// Returns the existing key, or stores and returns `new`. If the disk is full, [`Files::save`]
    /// retries the write.
    fn read_or_create(&self, file: &File, new: Vec<u8>) -> Result<Vec<u8>> {
        let existing = file
            .read()?
            .or_else(|| lock(&self.unsaved).get(file).cloned());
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
                lock(&self.unsaved).insert(file.clone(), new.clone());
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

        let new = encode_cluster_key(&generate_cluster_key()?);
        let text = self.read_or_create(&self.cluster_key, new.into())?;
        self.parse_cluster_key(&text)
    }

    /// Returns whether the key file holds this ordinary key. Does not create the file.
    pub fn has_cluster_key(&self, key: &ClusterKey) -> Result<bool> {
        let text = self.cluster_key.read()?;
        Ok(text.is_some_and(|text| self.parse_cluster_key(&text).as_ref() == Ok(key)))
    }

    fn parse_cluster_key(&self, text: &[u8]) -> Result<ClusterKey> {
        let remedy = "copy it from another node of the cluster, or delete it and join again";
        let key = blake3::Hash::from_hex(text.trim_ascii()).map(|key| ClusterKey(key.into()));
        key.map_err(|_| {
            self.cluster_key
                .damaged("not 64 hexadecimal digits", remedy)
        })
    }

    /// Forgets the replaced cluster keys, after the node has left their cluster. The files of that
    /// cluster in a shared folder are no longer this node's to delete.
    pub fn forget_former_keys(&self) -> Result<()> {
        let former = self.directory.as_deref().map(FormerKeys::of);
        Ok(former.map_or(Ok(()), |former| former.clear())?)
    }

    /// Replaces the cluster key. The key of a shared store is only ever changed by a merge, so for
    /// such a store, this fails unless `key` is already in the file.
    pub fn set_cluster_key(&self, key: &ClusterKey, change: KeyChange) -> Result<()> {
        match self.shared_key()? {
            Some(shared) if shared.cluster_key() == key.0 => return Ok(()),
            Some(_) => return Err(invalid("the key of a shared store cannot be replaced")),
            None => {}
        }

        if let Some(directory) = &self.directory
            && let Ok(old) = self.cluster_key()
            && old != *key
        {
            FormerKeys::of(directory).add(&old.0, change)?;
        }
        Ok(self
            .cluster_key
            .write(encode_cluster_key(key).as_bytes(), IfExists::Replace)?)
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
            None => self.parse_cluster_key(text).map(drop),
        };
        let results = [
            self.identity
                .check(|key| self.parse_identity(key).map(drop)),
            self.cluster_key.check(check_cluster_key),
            self.peers.check(|_| self.read_peers().map(drop)),
            self.spaces.check(|_| self.read_spaces().map(drop)),
        ];
        results.into_iter().flatten().collect()
    }

    /// Writes any keys that are only in memory, then replaces the saved state.
    pub fn save(&self, saved: &Saved) -> Result<()> {
        let mut unsaved = lock(&self.unsaved);
        while let Some(entry) = unsaved.first_entry() {
            match entry.key().write(entry.get(), IfExists::Fail) {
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

/// A file that may have no path, in which case it reads as missing and ignores writes.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct File(Option<PathBuf>);

#[derive(Clone, Copy, PartialEq)]
enum IfExists {
    Fail,
    Replace,
}

impl File {
    fn read(&self) -> io::Result<Option<Vec<u8>>> {
        let Some(path) = &self.0 else { return Ok(None) };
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
        Some((self.0.clone()?, error))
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
        let Some(path) = &self.0 else { return Ok(()) };
        let written = replace_file(
            path,
            if_exists == IfExists::Fail,
            Visibility::Private,
            |_| bytes.to_vec(),
        );
        written.map_err(|error| with_path(path, &error))
    }

    fn damaged(&self, reason: impl Display, remedy: &str) -> Error {
        let path = self.0.as_deref().unwrap_or(Path::new(""));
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
