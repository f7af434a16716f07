//! The start-up of every long-running program.
//!
//! The process that has a store open runs its node. So that timing does not decide whose settings
//! apply, a process with the default settings never holds a store that a server has claimed.

use consilience::{Config, Store, lock};

use super::handle::Home;
use crate::error::Result;
use crate::search::semantic::embed_in_background;
use crate::sync::sharing::claims::{Role, reporting_limits, yield_to_server};
use crate::sync::sharing::{SupervisorOptions, missed_keys_warning};

/// The options of [`Home::run`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct RunOptions {
    /// The settings of a server. Without them, the nodes inherit the limits of the last one, and
    /// run only while no server does.
    pub server: Option<ServerOptions>,
    /// [`Config::spaces`] for a personal node with the default settings.
    pub spaces: Option<Vec<String>>,
    /// Whether such a node returns to the spaces chosen for a join, once it has the store open.
    pub lifts_space_limit: bool,
    /// Whether to embed and index the personal memory ahead of a search.
    pub prepares_search: bool,
}

/// The network settings of a server.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ServerOptions {
    /// The personal node. Its name, its interfaces and mDNS also apply to the shared memories.
    pub config: Config,
    /// The zone of the personal node.
    pub zone: Option<String>,
    /// See [`SupervisorOptions::router`].
    pub router: bool,
    /// Whether the nodes keep the saved addresses and mDNS, if `config` leaves them open.
    pub keeps_limits: bool,
    /// Whether the personal node forgets its saved lists of spaces, including that of a join.
    pub lifts_space_limits: bool,
}

impl Home {
    /// Runs the nodes of all memories, their remotes and the followed notes, until the handle is
    /// closed or dropped. A node starts whenever this process has its store open.
    pub fn run(&self, options: RunOptions) -> Result<()> {
        let store = self.store();
        let mut shared = SupervisorOptions::default();
        let role = if let Some(server) = options.server {
            shared.name.clone_from(&server.config.name);
            shared.listen.clone_from(&server.config.listen);
            shared.mdns = server.config.mdns;
            shared.router = server.router;
            shared.keeps_limits = server.keeps_limits;
            self.connect_server(server)?;
            Role::Server
        } else {
            yield_to_server(store, self.directory())?;
            self.connect_as_guest(options.spaces, options.lifts_space_limit);
            Role::Guest
        };
        self.start_sync_as(Some(role), shared)?;

        if options.prepares_search {
            *lock(&self.embedder) = Some(embed_in_background(store));
            // If this fails, the first search builds the index.
            let _ = store.maintenance().index_in_background();
        }
        Ok(())
    }

    fn connect_server(&self, server: ServerOptions) -> Result<()> {
        let ServerOptions {
            config,
            zone,
            keeps_limits,
            lifts_space_limits,
            ..
        } = server;
        let directory = self.directory().to_owned();
        let report = self.reporter();
        let connect = move |store: &Store| {
            reporting_limits(store, report, || {
                let cluster = store.cluster();
                cluster.connect_server(config.clone(), zone.clone(), keeps_limits)?;
                if lifts_space_limits {
                    cluster.change_lists(|lists| {
                        lists.chosen = None;
                        lists.named.take_if(|_| config.spaces.is_none());
                    })?;
                }
                Ok(())
            })?;
            if let Some(warning) = missed_keys_warning(store, &directory, &config) {
                report(&format!("warning: {warning}"));
            }
            zone.map_or(Ok(()), |zone| store.cluster().set_zone(zone))
        };
        if !self.store().is_attached() {
            return Ok(connect(self.store())?);
        }

        self.store().when_opened(move |store| match connect(store) {
            Ok(()) => report("the other process has exited, so this one now runs the node"),
            Err(error) => report(&format!("cannot sync with other machines: {error}")),
        });
        Ok(())
    }
}
