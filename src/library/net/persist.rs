//! The network's files in the store directory: the node's identity, saved peers, and the spaces
//! that were chosen, added or paused. A damaged file is reported and left in place.

use std::io;
use std::path::PathBuf;

use libp2p::identity::Keypair;
use serde::{Deserialize, Serialize};

use super::proto::Saved;
use crate::directory::PrivateFile;
use crate::error::{Error, Result};
use crate::keys::{KeyFileUse, Keyring, Membership, NETWORK_KEY, PEERS, record_exchange};
use crate::process::Admission;
use crate::spaces::{SPACES_FILE, SavedSpaces, SpaceLists};
use crate::store::{ListsFile, Policy, WithPolicy};

/// The content of [`PEERS`], apart from the policy.
#[derive(Default, Serialize, Deserialize)]
struct Marked<T> {
    #[serde(flatten)]
    saved: T,
    /// See [`Membership`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_private: bool,
}

/// The files of the peers and of the spaces, as they were last read or written. They name every
/// added space, so an operation parses them only once. The lists are in a [`ListsFile`].
struct Contents {
    peers: Result<WithPolicy<Marked<Saved>>>,
    spaces: Result<WithPolicy<SavedSpaces>>,
}

impl Contents {
    fn saved(&self) -> Result<Saved> {
        Ok(Saved {
            spaces: self.spaces()?,
            ..self.peers()?
        })
    }

    fn peers(&self) -> Result<Saved> {
        let file = self.peers.as_ref().map_err(Error::clone)?;
        let mut saved = file.content.saved.clone();
        if let (Some(own), Some(other)) = (&file.policy, policy_in(&self.spaces))
            && other.revision > own.revision
        {
            saved.admission = other.admission;
        }
        Ok(saved)
    }

    fn spaces(&self) -> Result<SavedSpaces> {
        let file = self.spaces.as_ref().map_err(Error::clone)?;
        Ok(file.spaces(policy_in(&self.peers)))
    }

    /// Returns the policy with these values, under a new revision if they have changed.
    fn policy(&self, admission: Admission, spaces: SavedSpaces) -> Policy {
        Policy::newest([policy_in(&self.peers), policy_in(&self.spaces)]).with(admission, spaces)
    }
}

/// Reads and writes the network files. An in-memory store has no directory, and keeps them in this
/// value and its clones.
#[derive(Clone)]
pub struct Files {
    pub keyring: Keyring,
    identity: PrivateFile,
    peers: PrivateFile,
    spaces: PrivateFile,
    lists: ListsFile,
}

impl Files {
    /// Returns the files of the store to which `keyring` belongs.
    pub fn new(keyring: Keyring) -> Self {
        let directory = keyring.directory();
        let file = |name| PrivateFile::new(directory.map(|directory| directory.join(name)));
        Self {
            identity: file(NETWORK_KEY),
            peers: file(PEERS),
            spaces: file(SPACES_FILE),
            lists: ListsFile::of(directory),
            keyring,
        }
    }

    /// Keeps the saved spaces in `file`, if the store has no directory.
    #[must_use]
    pub fn or_spaces_in(mut self, file: Option<&PrivateFile>) -> Self {
        if let (None, Some(file)) = (self.keyring.directory(), file) {
            self.spaces = file.clone();
        }
        self
    }

    /// Takes the cluster key from the file at `path`.
    pub fn set_key_file(&mut self, path: PathBuf, usage: KeyFileUse) {
        let has_peers = !self.read_peers().is_ok_and(|saved| saved.peers.is_empty());
        self.keyring.set_key_file(path, usage, has_peers);
    }

    /// Returns the node's key pair, which is generated on first use.
    pub fn identity(&self) -> Result<Keypair> {
        let new = encode_identity(&Keypair::generate_ed25519())?;
        self.parse_identity(&self.identity.read_or_create(new)?)
    }

    fn parse_identity(&self, bytes: &[u8]) -> Result<Keypair> {
        let remedy = "delete it, and the node gets a new peer id, which has not been admitted";
        let identity = Keypair::from_protobuf_encoding(bytes);
        identity.map_err(|_| self.identity.damaged("not a libp2p private key", remedy))
    }

    pub fn set_identity(&self, identity: &Keypair) -> Result<()> {
        Ok(self.identity.write(&encode_identity(identity)?)?)
    }

    /// Reads the saved state, or returns the default if there is none.
    pub fn saved(&self) -> Result<Saved> {
        let mut saved = self.contents().saved()?;
        saved.spaces = self.lists.attach(saved.spaces)?;
        Ok(saved)
    }

    fn read_peers(&self) -> Result<Saved> {
        self.contents().peers()
    }

    pub fn read_spaces(&self) -> Result<SavedSpaces> {
        self.lists.attach(self.contents().spaces()?)
    }

    fn contents(&self) -> Contents {
        Contents {
            peers: self.peers_file(),
            spaces: WithPolicy::read(&self.spaces),
        }
    }

    fn peers_file(&self) -> Result<WithPolicy<Marked<Saved>>> {
        self.peers.read_json(
            "delete it and join again; the node forgets its peers and its zone, and accepts every \
             node that has the cluster key unless spaces.json has a copy of its admission policy",
        )
    }

    /// Returns each file that is damaged, and why. Creates none of them.
    pub fn damaged(&self) -> Vec<(PathBuf, Error)> {
        let results = [
            self.identity
                .check(|key| self.parse_identity(key).map(drop)),
            self.peers.check(|_| self.read_peers().map(drop)),
            self.spaces.check(|_| self.read_spaces().map(drop)),
        ];
        let stored = self.contents().spaces().unwrap_or_default();
        let damaged = results.into_iter().flatten();
        let damaged = damaged.chain(self.lists.damaged(&stored));
        damaged.chain(self.keyring.damaged()).collect()
    }

    /// Writes any keys that are only in memory, then replaces the saved state.
    pub fn save(&self, saved: &Saved) -> Result<()> {
        self.keyring.flush()?;
        self.identity.flush()?;
        let mut contents = self.contents();
        let spaces = match contents.spaces() {
            Ok(spaces) => spaces,
            Err(_) => self.lists.detach(&saved.spaces, None)?,
        };
        let policy = contents.policy(saved.admission, spaces);
        self.write_peers(saved, policy, &mut contents)?;

        // Written last, so that the spaces are unchanged if this method fails.
        self.replace_spaces(&saved.spaces, &mut contents)
    }

    /// Keeps the mark, unless the node has had contact with a peer.
    fn write_peers(&self, saved: &Saved, policy: Policy, contents: &mut Contents) -> Result<()> {
        let has_contact = saved.peers.iter().any(|peer| peer.last_contact.is_some());
        let was_private = matches!(&contents.peers, Ok(file) if file.content.is_private);
        let marked = Marked {
            saved: saved.clone(),
            is_private: was_private && !has_contact,
        };
        contents.peers = Ok(write(&self.peers, marked, policy)?);
        Ok(())
    }

    /// Returns whether the store is on disk, is not a shared one, and has never used the network.
    pub fn is_private(&self) -> bool {
        let has_used_network = |directory| Membership::of(directory).has_used_network();
        !self.keyring.directory().is_none_or(has_used_network)
            && self.keyring.shared_key() == Ok(None)
    }

    /// Marks the store if it [is private](Files::is_private), before a node creates its keys.
    /// Returns whether it is. A node must also start on a full disk, so a failure is only logged.
    pub fn mark_if_private(&self) -> bool {
        let Some(directory) = self.keyring.directory().filter(|_| self.is_private()) else {
            return false;
        };
        let has_remotes = Membership::of(directory) == Membership::RemotesOnly;
        let mut result = self.set_mark(true);
        if has_remotes {
            result = result.and_then(|()| Ok(record_exchange(directory)?));
        }
        if let Err(error) = result {
            tracing::warn!(%error, "cannot record that this store has no peers yet");
        }
        true
    }

    /// A failure is only logged, because the next save after a contact also clears the mark.
    pub fn clear_mark(&self) {
        if let Err(error) = self.set_mark(false) {
            tracing::warn!(%error, "cannot record that this store is in a cluster");
        }
    }

    fn set_mark(&self, is_private: bool) -> Result<()> {
        let mut file = self.peers_file()?;
        if file.content.is_private != is_private {
            file.content.is_private = is_private;
            self.peers.write_json(&file)?;
        }
        Ok(())
    }

    pub fn save_spaces(&self, spaces: &SavedSpaces) -> Result<()> {
        self.replace_spaces(spaces, &mut self.contents())
    }

    /// Changes the lists of a store whose node is not running, and returns the previous ones.
    pub fn change_lists(&self, change: impl FnOnce(&mut SpaceLists)) -> Result<SpaceLists> {
        let mut saved = self.read_spaces()?;
        let previous = saved.lists();
        let mut lists = previous.clone();
        change(&mut lists);
        if lists != previous {
            saved.set_lists(lists);
            self.save_spaces(&saved)?;
        }
        Ok(previous)
    }

    fn replace_spaces(&self, spaces: &SavedSpaces, contents: &mut Contents) -> Result<()> {
        let old = contents.spaces().ok();
        let current = old.as_ref().and_then(|old| old.lists_digest.as_deref());
        let spaces = &self.lists.detach(spaces, current)?;
        if old.as_ref() != Some(spaces) {
            let admission = match (contents.peers(), policy_in(&contents.spaces)) {
                (Ok(saved), _) => saved.admission,
                (Err(_), Some(copy)) => copy.admission,
                (Err(_), None) => Admission::default(),
            };
            let policy = contents.policy(admission, spaces.clone());
            contents.spaces = Ok(write(&self.spaces, spaces.clone(), policy)?);
        }
        self.copy_policy_of(contents);
        Ok(())
    }

    /// Gives both files the current policy. A failure is only logged, because one file has it.
    pub fn copy_policy(&self) {
        self.copy_policy_of(&mut self.contents());
    }

    fn copy_policy_of(&self, contents: &mut Contents) {
        let copied = contents.saved().and_then(|saved| {
            let policy = contents.policy(saved.admission, saved.spaces.clone());
            let is_current = |copy: Option<&Policy>| *copy.unwrap_or(&Policy::default()) == policy;
            if !is_current(policy_in(&contents.peers)) {
                self.write_peers(&saved, policy.clone(), contents)?;
            }
            if !is_current(policy_in(&contents.spaces)) {
                contents.spaces = Ok(write(&self.spaces, saved.spaces, policy.clone())?);
            }
            Ok(())
        });
        if let Err(error) = copied {
            tracing::warn!(%error, "cannot save a second copy of the admission policy and spaces");
        }
    }
}

fn policy_in<T>(file: &Result<WithPolicy<T>>) -> Option<&Policy> {
    file.as_ref().ok()?.policy.as_ref()
}

/// Replaces a file, and returns its new content.
fn write<T: Serialize>(
    file: &PrivateFile,
    content: T,
    policy: Policy,
) -> io::Result<WithPolicy<T>> {
    let policy = Some(policy);
    let written = WithPolicy { content, policy };
    file.write_json(&written)?;
    Ok(written)
}

fn encode_identity(identity: &Keypair) -> io::Result<Vec<u8>> {
    identity.to_protobuf_encoding().map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::time::SystemTime;

    use consilience_crdt::model::{ReplicaId, SpaceName};
    use libp2p::PeerId;

    use super::*;
    use crate::error::ErrorKind;
    use crate::net::proto::{ClusterKey, SavedPeer};
    use crate::process::{Admission, Decision};

    const CLUSTER_KEY: &str = "cluster.key";

    #[test]
    fn files_are_created_once_and_only_for_their_owner() {
        let directory = tempfile::tempdir().unwrap();
        let files = Files::new(Keyring::of(Some(directory.path())));
        let identity = files.identity().unwrap();
        let key = files.keyring.start().unwrap().bytes;
        assert_eq!(files.identity().unwrap().public(), identity.public());
        assert_eq!(files.keyring.start().unwrap().bytes, key);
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
        let files = Files::new(Keyring::of(Some(directory.path())));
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
    fn lists_survive_the_loss_of_one_copy_and_are_never_guessed() {
        let directory = tempfile::tempdir().unwrap();
        let paths = ["lists.json", "lists-copy.json"].map(|name| directory.path().join(name));
        let files = Files::new(Keyring::of(Some(directory.path())));
        let list = |name| Some(vec![SpaceName::new(name).unwrap()]);
        let choose = |name| files.change_lists(|lists| lists.chosen = list(name));
        choose("diary").unwrap();
        let outdated = fs::read(&paths[0]).unwrap();
        choose("work").unwrap();

        for path in &paths {
            for content in [&b"{"[..], &outdated] {
                fs::write(path, content).unwrap();
                assert_eq!(files.read_spaces().unwrap().chosen, list("work"));
                assert_eq!(files.damaged()[0].0, *path);

                fs::remove_file(path).unwrap();
                files.save(&files.saved().unwrap()).unwrap();
                assert!(path.exists() && files.damaged().is_empty());
            }
        }

        for path in &paths {
            fs::remove_file(path).unwrap();
        }
        assert_eq!(files.saved().unwrap_err().kind(), ErrorKind::Damaged);
        assert!(choose("diary").is_err() && !files.damaged().is_empty());
    }

    #[test]
    fn a_change_of_the_lists_that_fails_has_no_effect() {
        use crate::directory::faults::{self, Fault};

        let list = |name| Some(vec![SpaceName::new(name).unwrap()]);
        for step in 0..4 {
            let directory = tempfile::tempdir().unwrap();
            let files = Files::new(Keyring::of(Some(directory.path())));
            let choose = |name| files.change_lists(|lists| lists.chosen = list(name));
            choose("work").unwrap();

            let (result, has_failed) = faults::with(Fault::FailedWrite, step, || choose("diary"));
            let expected = if result.is_ok() { "diary" } else { "work" };
            assert!(has_failed);
            assert_eq!(files.read_spaces().unwrap().chosen, list(expected));
        }
    }

    #[test]
    fn damaged_files_are_reported_and_kept() {
        let directory = tempfile::tempdir().unwrap();
        let files = Files::new(Keyring::of(Some(directory.path())));
        for name in [NETWORK_KEY, CLUSTER_KEY, PEERS] {
            fs::write(directory.path().join(name), "x").unwrap();
        }
        let errors = [
            files.identity().err(),
            files.keyring.start().err(),
            files.saved().err(),
        ];
        assert_eq!(
            errors.map(|error| error.unwrap().kind()),
            [ErrorKind::Damaged; 3]
        );
        assert_eq!(fs::read(directory.path().join(CLUSTER_KEY)).unwrap(), b"x");
    }
}
