//! The deprecated methods of [`Store`].

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, SystemTime};

#[cfg(feature = "net")]
use crate::Config;
use crate::process::NetworkCall;
use crate::writer::Result;
use crate::{
    Admission, Damage, Decision, ErasedNode, Joined, Maintenance, PeerId, PeerStatus, Space,
    SpaceName, Store, Synced,
};

#[doc(hidden)]
impl Store {
    #[deprecated(note = "use `Store::options().create(false).open(..)`")]
    pub fn open_existing(folder: impl AsRef<Path>) -> Result<Self> {
        Self::options().create(false).open(folder)
    }

    #[deprecated(note = "use `Store::options().shared().open(..)`")]
    pub fn share(folder: impl AsRef<Path>) -> Result<Self> {
        Self::options().shared().open(folder)
    }

    #[deprecated(note = "use `Store::options().shared().create(false).open(..)`")]
    pub fn share_existing(folder: impl AsRef<Path>) -> Result<Self> {
        Self::options().shared().create(false).open(folder)
    }

    #[deprecated(note = "use `Store::options().attached().open(..)`")]
    pub fn attach(folder: impl AsRef<Path>) -> Result<Self> {
        Self::options().attached().open(folder)
    }

    #[deprecated(note = "use `Maintenance::repair_directory`")]
    pub fn repair_folder(folder: impl AsRef<Path>) -> Result<()> {
        Maintenance::repair_directory(folder)
    }

    #[deprecated(note = "use `maintenance().verify()`")]
    pub fn verify(&self) -> Result<Damage> {
        self.maintenance().verify()
    }

    #[deprecated(note = "use `maintenance().repair()`")]
    pub fn repair(&self) -> Result<Damage> {
        self.maintenance().repair()
    }

    #[deprecated(note = "use `maintenance().compact()`")]
    pub fn compact(&self) -> Result<()> {
        self.maintenance().compact()
    }

    #[deprecated(note = "use `maintenance().separate()`")]
    pub fn separate(&self) -> Result<String> {
        self.maintenance().separate().map(text_or_empty)
    }

    #[deprecated(note = "use `maintenance().separate_since(..)`")]
    pub fn separate_since(&self, copied: SystemTime) -> Result<String> {
        self.maintenance().separate_since(copied).map(text_or_empty)
    }

    #[deprecated(note = "use `maintenance().incarnations()`")]
    pub fn starts(&self) -> Result<Vec<SystemTime>> {
        self.maintenance().incarnations()
    }

    #[deprecated(note = "use `Space::erase`")]
    pub fn erase<P: AsRef<str>>(
        &self,
        space: &Space,
        patterns: impl IntoIterator<Item = P>,
        timeout: Duration,
    ) -> Result<Vec<ErasedNode>> {
        space.erase(patterns, timeout)
    }

    #[cfg(feature = "net")]
    #[deprecated(note = "use `cluster().connect(..)`")]
    pub fn connect(&self, config: Config) -> Result<()> {
        self.cluster().connect(config)
    }

    #[cfg(feature = "net")]
    #[deprecated(note = "use `cluster().connect_when_needed(..)`")]
    pub fn connect_when_needed(&self, config: Config) -> Result<()> {
        self.cluster().connect_when_needed(config)
    }

    #[cfg(feature = "net")]
    #[deprecated(note = "use `cluster().join(..)`")]
    pub fn join(&self, ticket: impl Into<String>) -> Result<Joined> {
        self.cluster().join(&ticket.into().parse()?)
    }

    #[cfg(not(feature = "net"))]
    #[deprecated(note = "use `cluster().join(..)`, with the `net` feature")]
    pub fn join(&self, ticket: impl Into<String>) -> Result<Joined> {
        self.network(&NetworkCall::join(ticket.into(), false))
    }

    #[cfg(feature = "net")]
    #[deprecated(note = "use `cluster().leave_and_join(..)`")]
    pub fn leave_and_join(&self, ticket: impl Into<String>) -> Result<Joined> {
        self.cluster().leave_and_join(&ticket.into().parse()?)
    }

    #[cfg(not(feature = "net"))]
    #[deprecated(note = "use `cluster().leave_and_join(..)`, with the `net` feature")]
    pub fn leave_and_join(&self, ticket: impl Into<String>) -> Result<Joined> {
        self.network(&NetworkCall::join(ticket.into(), true))
    }

    #[deprecated(note = "use `cluster().peer_id()`")]
    pub fn peer_id(&self) -> Result<String> {
        self.cluster().peer_id().map(String::from)
    }

    #[deprecated(note = "use `cluster().replicas()`")]
    pub fn replicas(&self) -> Result<BTreeMap<String, String>> {
        self.cluster().replicas()
    }

    #[deprecated(note = "use `cluster().leave()`")]
    pub fn leave(&self) -> Result<()> {
        self.cluster().leave()
    }

    #[deprecated(note = "use `cluster().addresses()`")]
    pub fn addresses(&self) -> Result<Vec<String>> {
        self.cluster().addresses()
    }

    #[deprecated(note = "use `cluster().space_filter()`")]
    pub fn space_filter(&self) -> Result<Option<Vec<SpaceName>>> {
        self.cluster().space_filter()
    }

    #[deprecated(note = "use `cluster().set_zone(..)`")]
    pub fn set_zone(&self, zone: impl Into<String>) -> Result<()> {
        self.cluster().set_zone(zone)
    }

    #[deprecated(note = "use `cluster().invite(..)`")]
    pub fn invite(&self, addresses: &[&str]) -> Result<String> {
        self.cluster()
            .invite(addresses)
            .map(|ticket| ticket.to_string())
    }

    #[deprecated(note = "use `cluster().rotate_key()`")]
    pub fn rotate_key(&self) -> Result<()> {
        self.cluster().rotate_key()
    }

    #[deprecated(note = "use `cluster().peers()`")]
    pub fn peers(&self) -> Result<Vec<PeerStatus>> {
        self.cluster().peers()
    }

    #[deprecated(note = "use `cluster().find_peer(..)`")]
    pub fn find_peer(&self, text: impl Into<String>) -> Result<String> {
        self.cluster().find_peer(text).map(String::from)
    }

    #[deprecated(note = "use `cluster().decisions()`")]
    pub fn decisions(&self) -> Result<Vec<(String, Decision)>> {
        self.network(&NetworkCall::decisions())
    }

    // `admit`, `revoke` and `forget` let the network layer parse the peer id, so an offline store
    // fails with `NotConnected` even if the id is invalid.
    #[deprecated(note = "use `cluster().admit(..)`")]
    pub fn admit(&self, peer: impl Into<String>) -> Result<()> {
        self.network(&NetworkCall::decide(peer.into(), Decision::Admitted))
    }

    #[deprecated(note = "use `cluster().revoke(..)`")]
    pub fn revoke(&self, peer: impl Into<String>) -> Result<()> {
        self.network(&NetworkCall::decide(peer.into(), Decision::Revoked))
    }

    #[deprecated(note = "use `cluster().forget(..)`")]
    pub fn forget(&self, peer: impl Into<String>) -> Result<bool> {
        self.network(&NetworkCall::forget(peer.into()))
    }

    #[deprecated(note = "use `cluster().admission()`")]
    pub fn admission(&self) -> Result<Admission> {
        self.cluster().admission()
    }

    #[deprecated(note = "use `cluster().set_admission(..)`")]
    pub fn set_admission(&self, admission: Admission) -> Result<()> {
        self.cluster().set_admission(admission)
    }

    #[deprecated(note = "use `cluster().sync_with(..)`")]
    pub fn sync_with(&self, address: impl Into<String>, timeout: Duration) -> Result<Synced> {
        self.cluster().sync_with(address, timeout)
    }

    #[deprecated(note = "use `cluster().wait(..)`")]
    pub fn wait_in_sync(&self, timeout: Duration) -> Result<()> {
        self.cluster().wait(timeout)
    }
}

fn text_or_empty(id: Option<PeerId>) -> String {
    id.map_or_default(String::from)
}
