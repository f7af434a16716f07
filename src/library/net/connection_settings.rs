//! [`ConnectionSettings`]: what an operator configures for a node that is embedded in a server.

use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::platform::host_name;

/// The settings for a [`Host`](crate::Host) or for
/// [`Cluster::connect_with`](crate::Cluster::connect_with), which serde can read as one section of
/// an application's configuration file. Every field is optional, and an unknown one is an error.
///
/// ```
/// use consilience::{ConnectionSettings, Monitor, Store};
///
/// # let directory = tempfile::tempdir()?;
/// let section = r#"{ "zone": "eu-1", "alert_after_seconds": 600 }"#;
/// let settings: ConnectionSettings = serde_json::from_str(section)?;
///
/// let store = Store::open(&directory)?;
/// store.cluster().connect_with(&settings)?;
/// let monitor = Monitor::new(&store, settings.node_name(), settings.alert_after())?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct ConnectionSettings {
    /// The name that peers show. If it is missing or empty, they show the host name.
    pub name: Option<String>,
    /// See [`Config::listen`](crate::Config::listen).
    pub listen: Vec<String>,
    /// The nodes to connect to without a ticket: `host`, `host:port`, `ip`, `ip:port` or a
    /// multiaddress. Needs `key_file`. The list may include this node, and names that do not
    /// resolve yet. The default port is that of the first `listen` address, or else 4747.
    pub peers: Vec<String>,
    /// A file with the cluster key as 64 hexadecimal digits, as from `openssl rand -hex 32`. A new
    /// key in the file takes effect at the next start. A key that the store has replaced does not.
    ///
    /// The store adopts the key, also for its remotes. With `peers`, the file is only read. Without
    /// them, an invitation or a join creates the file, and a new key is written to it if possible.
    pub key_file: Option<PathBuf>,
    /// See [`Cluster::set_zone`](crate::Cluster::set_zone). Defaults to the saved zone.
    pub zone: Option<String>,
    /// See [`Config::spaces`](crate::Config::spaces).
    pub spaces: Option<Vec<String>>,
    /// How long a peer may be behind or unreachable before the health check fails. By default, it
    /// never fails for that reason.
    pub alert_after_seconds: Option<u64>,
    /// Whether each belief of a [`Tenant`](crate::Tenant) [quotes](crate::Observation::quote) one
    /// of its episodes, so that a text can recall it. **This copies users' words to every node.**
    /// Off by default. Turning it off keeps the quotes that are already stored.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub quote_episodes: bool,
    /// The default [belief threshold](crate::Inspector::set_belief_threshold) of a host's tenants,
    /// from 0.5 to 0.99. A tenant's own setting always wins.
    ///
    /// A tenant without a default stores this one before its next report, for all nodes, and keeps
    /// it if this value changes later. Of concurrent defaults, the highest wins. If a tenant uses
    /// another threshold than this one, its next report logs a warning, once.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub belief_threshold: Option<f64>,
}

impl ConnectionSettings {
    /// Returns the configured name, or else the host name.
    pub fn node_name(&self) -> String {
        self.name
            .clone()
            .filter(|name| !name.is_empty())
            .unwrap_or_else(host_name)
    }

    /// Returns the delay for [`Monitor::new`](crate::Monitor::new).
    pub fn alert_after(&self) -> Option<Duration> {
        self.alert_after_seconds.map(Duration::from_secs)
    }
}
