//! The methods of [`Cluster`] that start the network, or that work on its files.

use std::path::{Path, PathBuf};

use consilience_crdt::model::SpaceName;

use super::connection_settings::ConnectionSettings;
use super::error::invalid;
use super::launcher::Launcher;
use super::persist::Files;
use super::proto::TicketKind;
use super::proto::links::address::port;
use super::proto::wire::{NAME_MAX, check_zone};
use super::settings::{Settings, parse_addresses, parse_peer_address, parse_peer_with_port};
use super::transport::DEFAULT_PORT;
use crate::error::{Error, ErrorReason, Result};
use crate::keys::{KeyFileUse, Keyring};
use crate::process::{Joined, NetworkCall};
use crate::spaces::{NamedBy, ServerLimits, SpaceLists};
use crate::store::{Cluster, Ticket};

/// The network settings of a node. By default, it listens on all interfaces, replicates all spaces,
/// and does not use mDNS. The [limits of the last server](ServerLimits) narrow these defaults.
///
/// ```
/// # let folder = tempfile::tempdir().unwrap();
/// # let store = consilience::Store::open(folder.path())?;
/// use consilience::Config;
///
/// store.cluster().connect(Config { name: "laptop".into(), ..Config::default() })?;
/// # Ok::<(), consilience::Error>(())
/// ```
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Config {
    /// The display name of the node. At most 256 bytes.
    pub name: String,
    /// The addresses to listen on, such as `/ip4/0.0.0.0/tcp/4747`. If empty, the node listens on
    /// all interfaces, on port 4747 or the next free one, and keeps that port across restarts.
    pub listen: Vec<String>,
    /// Peers to connect to, in addition to those that the store remembers: `host:port` or a
    /// multiaddress.
    pub peers: Vec<String>,
    /// A file with the cluster key, which the store adopts as its own, also for its remotes. A
    /// missing file is created with the store's key, and each later key is written to it if
    /// possible.
    ///
    /// Connecting fails until [`Cluster::accept_key`] is called if the store has replaced the file's
    /// key, or has peers or remotes under a key that did not come from a key file.
    pub cluster_key: Option<PathBuf>,
    /// Whether to discover peers on the local network with mDNS.
    pub mdns: bool,
    /// The only spaces that peers, remotes and exchanges get. The store saves this list in place of
    /// its last one, for all programs. `None` keeps the [saved list](crate::SavedSpaces::list), and
    /// a new store replicates all spaces. [`Cluster::add_space`], [`Cluster::pause_space`] and
    /// [`Cluster::drop_space`] override the list.
    pub spaces: Option<Vec<String>>,
    /// Disables gossip, to test that pulls alone are sufficient.
    #[doc(hidden)]
    pub no_gossip: bool,
}

/// Which method has asked for the network.
#[derive(Clone, Copy, PartialEq)]
enum Start {
    Now,
    ForCommand,
    WhenNeeded,
    FromSettings,
    /// Like `FromSettings`, after the store was handed over and opened again.
    FromSettingsAgain,
    AsServer {
        keeps_limits: bool,
    },
    /// Like `AsServer`, after the store was handed over and opened again.
    AsServerAgain {
        keeps_limits: bool,
    },
}

fn check_name(name: &str) -> Result<()> {
    let length = name.len();
    if length > NAME_MAX {
        return Err(invalid(format!(
            "node name has {length} bytes, but the limit is {NAME_MAX}"
        )));
    }
    Ok(())
}

impl Start {
    /// Returns how the same node starts after a handover.
    fn again(self) -> Self {
        match self {
            Self::Now | Self::ForCommand => Self::WhenNeeded,
            Self::AsServer { keeps_limits } => Self::AsServerAgain { keeps_limits },
            Self::FromSettings => Self::FromSettingsAgain,
            other => other,
        }
    }

    /// Saves the spaces that this start names. A configuration without any lifts only its own.
    fn change_list(self, lists: &mut SpaceLists, named: Option<Vec<SpaceName>>) {
        match (named, self) {
            (Some(spaces), Self::FromSettings) => {
                lists.named = Some((spaces, NamedBy::Configuration));
            }
            (Some(spaces), _) => lists.named = Some((spaces, NamedBy::Call)),
            (None, Self::FromSettings) => {
                lists.named.take_if(|(_, by)| *by == NamedBy::Configuration);
            }
            (None, _) => {}
        }
    }

    fn is_immediate(self) -> bool {
        matches!(self, Self::Now | Self::ForCommand | Self::AsServer { .. })
    }

    fn is_from_settings(self) -> bool {
        matches!(self, Self::FromSettings | Self::FromSettingsAgain)
    }

    fn settings(self, config: &Config, zone: Option<String>) -> Result<Settings> {
        let names = |names: &[String]| names.iter().map(|name| SpaceName::new(name)).collect();
        let peers = config.peers.iter().map(|peer| parse_peer_with_port(peer));
        let mut settings = Settings {
            name: config.name.clone(),
            listen: parse_addresses(&config.listen)?,
            peers: peers.collect::<Result<_>>()?,
            keeps_saved_peers: matches!(
                self,
                Self::WhenNeeded | Self::ForCommand | Self::AsServerAgain { .. }
            ),
            mdns: config.mdns,
            spaces: config.spaces.as_deref().map(names).transpose()?,
            unsaved_lists: None,
            no_gossip: config.no_gossip,
            zone,
            is_offline: false,
            is_held: false,
            limits: None,
            keeps_limits: matches!(
                self,
                Self::AsServer { keeps_limits: true } | Self::AsServerAgain { keeps_limits: true }
            ),
            is_temporary: match self {
                Self::ForCommand | Self::WhenNeeded => true,
                Self::FromSettings | Self::FromSettingsAgain => config.peers.is_empty(),
                Self::Now | Self::AsServer { .. } | Self::AsServerAgain { .. } => false,
            },
        };
        if matches!(self, Self::AsServer { .. } | Self::AsServerAgain { .. })
            || self.is_from_settings()
        {
            settings.limits = Some(ServerLimits {
                spaces: None,
                listen: config.listen.clone(),
                // `ConnectionSettings` offer no choice.
                no_mdns: !config.mdns && !self.is_from_settings(),
            });
        }
        Ok(settings)
    }
}

impl Cluster<'_> {
    /// Connects to the cluster, and syncs in the background until the store is closed. Call this
    /// after each start. A store that has not joined a cluster starts a new one. If the store is
    /// already connected, only [`Config::spaces`] has an effect.
    ///
    /// Fails with [`ErrorKind::Locked`](crate::ErrorKind::Locked) if another process has the store
    /// open, and with [`ErrorReason::StoreCopied`] if it is a copy that has not been
    /// [released](Cluster::release).
    pub fn connect(&self, config: Config) -> Result<()> {
        self.start_network(config, None, Start::Now)
    }

    /// Like [`Cluster::connect`], in `zone`, but replaces the saved addresses and mDNS instead of
    /// inheriting them. With `keeps_limits`, only the limits that `config` sets are replaced.
    /// Changes no limit if it fails.
    #[doc(hidden)]
    pub fn connect_server(
        &self,
        config: Config,
        zone: Option<String>,
        keeps_limits: bool,
    ) -> Result<()> {
        zone.as_deref().map_or(Ok(()), check_zone)?;
        self.start_network(config, zone, Start::AsServer { keeps_limits })
    }

    /// Like [`Cluster::connect`], for a command that runs while the store's server is stopped. The
    /// server's configured peers still count for erasures. [`Config::spaces`] is not saved.
    #[doc(hidden)]
    pub fn connect_for_command(&self, config: Config) -> Result<()> {
        // Right after a store is reopened, `config` must not replace the settings of its node.
        if self
            .store
            .local()
            .is_some_and(|local| !local.is_prepared() && local.network().is_none())
        {
            self.store.reconnect()?;
        }
        self.start_network(config, None, Start::ForCommand)
    }

    /// Like [`Cluster::connect`], but a store that has never been connected, or has left its
    /// cluster, stays offline until any process calls [`Cluster::invite`] or [`Cluster::join`].
    /// If a full disk keeps any other store offline, that store connects once there is space. A
    /// copy connects once it is [released](Cluster::release).
    pub fn connect_when_needed(&self, config: Config) -> Result<()> {
        self.start_network(config, None, Start::WhenNeeded)
    }

    /// Like [`Cluster::connect_when_needed`], with the settings from a configuration file. Invalid
    /// addresses and names fail at once, even if the store stays offline.
    ///
    /// With [`peers`](ConnectionSettings::peers), the store connects without a ticket, unless it
    /// has [left](Cluster::leave). A key file that is missing, unreadable or outdated fails
    /// [`Monitor::health`](crate::Monitor::health) instead of this call, and a node without a key
    /// waits for the file.
    pub fn connect_with(&self, settings: &ConnectionSettings) -> Result<()> {
        settings.zone.as_deref().map_or(Ok(()), check_zone)?;
        let default_port = match parse_addresses(&settings.listen)?.first().map(port) {
            None | Some(0) => DEFAULT_PORT,
            Some(port) => port,
        };
        let mut peers = Vec::new();
        for peer in &settings.peers {
            peers.push(parse_peer_address(peer, default_port)?.to_string());
        }
        if !peers.is_empty() && settings.key_file.is_none() {
            return Err(invalid(
                "`peers` needs a `key_file` with the key that all nodes share",
            ));
        }

        let config = Config {
            name: settings.node_name(),
            listen: settings.listen.clone(),
            peers,
            cluster_key: settings.key_file.clone(),
            spaces: settings.spaces.clone(),
            ..Config::default()
        };
        self.start_network(config, settings.zone.clone(), Start::FromSettings)
    }

    fn start_network(&self, config: Config, zone: Option<String>, start: Start) -> Result<()> {
        self.store.check_mode()?;
        let why = "another process has this store open, and only that process can connect it";
        // Never held during a call to the store, which would wait for it after a handover.
        let local = || {
            self.store
                .local()
                .ok_or_else(|| Error::locked(ErrorReason::StoreInUse, why))
        };
        let keyring = Keyring::of_open(local()?.store_dir().as_ref());
        check_name(&config.name)?;

        let has_peers = start.is_from_settings() && !config.peers.is_empty();
        let mut files = self.files_with(keyring);
        if let Some(path) = config.cluster_key.clone() {
            files.keyring.check_not_shared()?;
            let usage = if has_peers {
                KeyFileUse::Read
            } else {
                KeyFileUse::ReadWrite
            };
            files.set_key_file(path, usage);
        }

        let mut settings = start.settings(&config, zone.clone())?;
        let named = settings.spaces.take_if(|_| start != Start::ForCommand);
        let change_list = |lists: &mut SpaceLists| start.change_list(lists, named.clone());

        let network = local()?.network();
        let is_configured = !config.peers.is_empty() && network.is_none();
        self.check_hold(&files, start, is_configured)?;
        if let Some(network) = network {
            // Like the other settings, those of a configuration do not change a running node.
            if named.is_some() {
                self.change_lists(change_list)?;
            }
            if start.is_immediate() {
                network.listen(settings.is_temporary)?;
            }
            return Ok(());
        }

        if config.cluster_key.is_some() && !start.is_from_settings() {
            files.keyring.require_key_file()?;
        }

        let mut previous_lists = None;
        if named.is_some() || start == Start::FromSettings {
            local()?.check_writable()?;
            match files.change_lists(change_list) {
                // A server must also start on a full disk. It saves the list when it can.
                Err(error)
                    if error.reason() == Some(ErrorReason::DiskFull)
                        && settings.limits.is_some() =>
                {
                    tracing::warn!(%error, "cannot save this node's spaces for other programs");
                    let old = files.read_spaces()?.lists();
                    let mut new = old.clone();
                    change_list(&mut new);
                    settings.unsaved_lists = Some((old, new));
                }
                result => previous_lists = Some(result?),
            }
        }

        settings.is_offline = !start.is_immediate() && files.keyring.has_left()?;
        if settings.is_offline && has_peers {
            tracing::warn!(
                "this node has left its cluster, and ignores `peers` until it joins again"
            );
        }

        // A node that is limited to some spaces does not replicate the names.
        let is_server =
            matches!(start, Start::Now | Start::AsServer { .. }) || start.is_from_settings();
        if is_server
            && matches!(files.read_spaces(), Ok(saved) if saved.list().is_none())
            && named.is_none()
        {
            self.record_name(&config.name);
        }

        let was_connected = self.membership().has_used_network();
        let local = local()?;
        let launcher = Launcher::new(&local, files.clone(), settings);
        let started = if start.is_immediate() {
            launcher.start(&local)
        } else if has_peers || was_connected {
            launcher.start_with_key(&local)
        } else {
            Ok(())
        };
        if let (Err(_), Some(previous)) = (&started, previous_lists) {
            files.change_lists(|lists| *lists = previous)?;
        }
        started?;
        if !start.is_immediate() {
            local.connect_later(launcher);
        }

        if start != Start::ForCommand {
            self.store.note_settings(!config.peers.is_empty());
        }

        // Reconnect if this process hands the store over and later reopens it.
        let start = start.again();
        // By then, another program may have named other spaces.
        let config = Config {
            spaces: None,
            ..config
        };
        self.store.after_hand_over(move |store| {
            store
                .cluster()
                .start_network(config.clone(), zone.clone(), start)
        });
        Ok(())
    }

    /// Releases a copy whose node is about to start with peers and a key file. Otherwise a held
    /// store fails an explicit start, and runs offline in any other.
    fn check_hold(&self, files: &Files, start: Start, starts_with_peers: bool) -> Result<()> {
        let Err(error) = self.check_released() else {
            return Ok(());
        };
        if starts_with_peers && files.keyring.starts_with_key_file() {
            // Remotes use the store's key, so that must be current first.
            files.keyring.start()?;
            if let Some(local) = self.store.local() {
                local.call_network(NetworkCall::Release)?;
            }
        } else if start == Start::Now {
            return Err(error);
        } else if start != Start::ForCommand {
            tracing::warn!("{error}");
        }
        Ok(())
    }

    /// Checks the keys and the saved state of the network in the store's directory. Returns each
    /// file that would make [`Cluster::connect`] fail, with an error that says what to do about it.
    ///
    /// Changes nothing, and the store need not be connected. Skips files that this user may not
    /// read. [`Maintenance::verify`](crate::Maintenance::verify) checks the patterns.
    pub fn damaged_files(&self) -> Vec<(PathBuf, Error)> {
        self.files().damaged()
    }

    /// Returns whether `ticket` has the key that is in the store's directory. The store need not be
    /// connected.
    pub fn has_key_of(&self, ticket: &Ticket) -> Result<bool> {
        match ticket.content().map(|content| content.kind) {
            Some(TicketKind::Ordinary(ticket)) => {
                Ok(self.files().keyring.ordinary_key()? == Some(ticket.key.family_key()))
            }
            Some(TicketKind::Shared(ticket)) => Ok(self.shared_key()? == Some(ticket.key)),
            None => Ok(false),
        }
    }

    /// Like [`Cluster::has_key_of`], but also accepts a key that differs only by rotations.
    pub fn has_key_family_of(&self, ticket: &Ticket) -> Result<bool> {
        let (own, other) = match ticket.content().map(|content| content.kind) {
            Some(TicketKind::Ordinary(ticket)) => {
                let own = self.files().keyring.ordinary_key()?;
                (own, ticket.key.family_key())
            }
            Some(TicketKind::Shared(ticket)) => {
                let own = self.shared_key()?;
                (own.map(|key| key.family_key()), ticket.key.family_key())
            }
            None => return Ok(false),
        };
        Ok(own.is_some_and(|own| own.family == other.family))
    }

    /// Returns whether connecting with `key_file` would put the store into another cluster. A new
    /// key in the file that the node already uses is a rotation instead.
    #[doc(hidden)]
    pub fn enters_other_cluster(&self, key_file: &Path) -> Result<bool> {
        let mut files = self.files();
        files.set_key_file(key_file.into(), KeyFileUse::Read);
        files.keyring.enters_other_cluster()
    }

    /// Lets the node take the key in its key file, even if the store has replaced that key, has
    /// left its cluster or is in another one. **Every node with that key gets the store's data,**
    /// including any that a rotation has excluded. Peers and revocations are kept.
    ///
    /// Returns `true` if a running node has switched to the key. Otherwise a node takes it from its
    /// key file when it starts, unless the store's key changes before then.
    pub fn accept_key(&self, key_file: &Path) -> Result<bool> {
        let key = Keyring::read_file(key_file)?;
        self.store.network(&NetworkCall::accept_key(key.bytes))
    }

    pub(super) fn files(&self) -> Files {
        self.files_with(Keyring::of(self.store.access().folder().as_deref()))
    }

    fn files_with(&self, keyring: Keyring) -> Files {
        let local = self.store.local();
        Files::new(keyring).or_spaces_in(local.as_ref().map(|local| &local.spaces_in_memory))
    }

    /// Joins the cluster of a ticket, and returns when a peer is connected. If that fails, the
    /// store stays in its old cluster.
    ///
    /// Do this once; after a restart, [`Cluster::connect`] is enough. The other nodes carry out
    /// the [erasures](crate::Space::erase) that this store has made in the last 90 days.
    ///
    /// Call [`Cluster::connect`] first to choose the addresses or spaces. Otherwise the store
    /// connects with the default [`Config`], which shares all spaces unless the store has saved a
    /// list.
    ///
    /// Fails with [`ErrorKind::Invalid`](crate::ErrorKind::Invalid) if only one of the ticket and
    /// the store is a [shared](crate::SharedKey) one. A shared store keeps the key rotations in the
    /// ticket even if no peer can be reached. Likewise, a copy that is held takes the key and is
    /// [released](Cluster::release) before it dials.
    pub fn join(&self, ticket: &Ticket) -> Result<Joined> {
        self.join_cluster(ticket, false)
    }

    /// Like [`Cluster::join`], but first leaves the current cluster. The patterns are kept.
    ///
    /// Fails with [`ErrorKind::Invalid`](crate::ErrorKind::Invalid) if the ticket has another key of the current cluster that
    /// is not newer than the store's, because a node that was excluded may hold that key.
    pub fn leave_and_join(&self, ticket: &Ticket) -> Result<Joined> {
        self.join_cluster(ticket, true)
    }

    /// Like [`Cluster::join`], or like [`Cluster::leave_and_join`] if `replace` is set, but takes
    /// the key without connecting to the issuer. This is for nodes that sync through files, and are
    /// never online together. Nothing confirms that the cluster still uses the key.
    pub fn join_offline(&self, ticket: &Ticket, replace: bool) -> Result<()> {
        let is_shared = ticket.shared_key().is_some();
        let ticket = self.prepare_join(ticket, replace)?;
        if is_shared {
            return Ok(());
        }
        self.store
            .network(&NetworkCall::join_offline(ticket, replace))
    }

    fn join_cluster(&self, ticket: &Ticket, replace: bool) -> Result<Joined> {
        let ticket = self.prepare_join(ticket, replace)?;
        self.store.network(&NetworkCall::join(ticket, replace))
    }

    /// Checks the kind of the ticket, merges a shared key, starts the network and releases a copy.
    /// Returns the ticket in the form that the network takes.
    fn prepare_join(&self, ticket: &Ticket, replace: bool) -> Result<String> {
        match (ticket.shared_key(), self.shared_key()?) {
            (Some(key), Some(_)) => self.merge_shared_key(&key)?,
            (Some(key), None) => {
                return Err(invalid(format!(
                    "the ticket is for the shared store \"{}\", and joining would upload this \
                     store to other people: attach it with `consilience join`",
                    key.name()
                )));
            }
            (None, Some(key)) => {
                return Err(invalid(format!(
                    "the shared store \"{}\" cannot join another cluster",
                    key.name()
                )));
            }
            (None, None) => {}
        }

        // The call starts the network if `connect_when_needed` has prepared it.
        if self.store.local().is_some_and(|local| !local.is_prepared()) {
            self.connect_for_command(Config::default())?;
        }

        let text = ticket.with_remote(None).to_string();
        if self.check_released().is_err() {
            // The node must not go online with the key of the copy, which may have been replaced.
            if ticket.shared_key().is_none() {
                self.store
                    .network(&NetworkCall::join_offline(text.clone(), replace))?;
            }
            self.release()?;
        }
        Ok(text)
    }
}
