//! The `open` command, which serves the web UI on a loopback port and shows it in a browser.
//!
//! Every request needs a token that is valid for this run only, so other users of the machine can
//! neither read nor change memories. The token is printed, but never passed to another process as
//! an argument: see [`browser`].

mod browser;

use std::io::{self, Write};
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::mpsc::channel;

use consilience::{Config, Store};
use consilience_memory::semantic::embed_in_background;
use consilience_memory::sharing::SupervisorOptions;
use consilience_memory::support::store::{NODE_KEY_FILE, default_if_offline};
use consilience_memory::support::system::host_name;
use consilience_memory::web::{self, Server};
use serde_json::json;

use crate::failure::{Code, Result, require};
use crate::options::Cli;
use crate::stores::shared;
use crate::stores::source::{named_space, open_or_create, space_of_assistant};
use crate::ui::indexing;
use crate::ui::output::Stdout;
use crate::ui::signals::on_termination;
use crate::ui::terminal::say;

#[derive(clap::Args)]
pub struct Open {
    /// Listen on this port of 127.0.0.1 [default: any free port]
    #[arg(long)]
    port: Option<u16>,
    /// Only print the URL. Otherwise the browser in `$BROWSER`, or the default one, is started
    #[arg(long)]
    no_browser: bool,
    /// If no node is running, sync every replicated space with the cluster
    #[arg(long)]
    sync: bool,
}

pub fn open(options: &Open, cli: &Cli) -> Result<()> {
    let space = named_space(cli);
    if let Some(name) = &space {
        let why = format!("the web UI does not show local spaces such as \"{name}\"");
        require(!name.starts_with('.'), Code::Usage, why)?;
    }

    let (signal, signals) = channel();
    // Sending fails if the command is already ending.
    on_termination(move || signal.send(()).unwrap_or_default())?;

    let store = open_or_create(cli)?;
    if space.is_some() {
        // Creates the space in the same way as an assistant would.
        space_of_assistant(cli, &store)?;
    }

    let port = options.port.unwrap_or(0);
    let mut settings = web::Options::new((Ipv4Addr::LOCALHOST, port).into());
    settings.token = Some(web::random_token()?);
    settings.space = space;
    settings.shared = shared::covered(&store, cli)?.map(Arc::new);
    let memories = settings.shared.clone();
    let server = Server::start(&store, cli.store()?, &host_name(), settings)?;
    let mut shared_options = SupervisorOptions::default();
    // While the personal store is offline, this machine could miss the removal of a member.
    shared_options.is_online = sync_when_opened(&store, options, cli)?;
    let supervisor = shared::supervise(memories, shared_options)?;
    let embedder = embed_in_background(&store);
    indexing::start_in_background(&store);

    let url = server.memories_url();
    cli.line(&json!({ "url": url }), url)?;
    Stdout.flush()?;
    say!("serving the web UI until you press Ctrl-C");

    let _redirect = if options.no_browser {
        None
    } else {
        let explain = |error: &io::Error| say!("{error}. Open the URL in a browser yourself");
        browser::show(url, explain).inspect_err(explain).ok()
    };
    signals.recv().unwrap_or_default();

    drop(server);
    drop(supervisor);
    drop(embedder);
    // Close explicitly, because a background thread may hold a handle to the store.
    store.close();
    Ok(())
}

/// Connects to the cluster, if there is one, once this process has the store open. No other process
/// can do so, and without a connection neither the edits in the web UI nor the writes of assistants
/// that attach later would reach other machines.
///
/// Syncs the space in `--space`, or else the spaces that the running node syncs. Otherwise it needs
/// `--sync`, because the user may have kept some spaces from the cluster. Returns `false` if
/// the store has a cluster, but stays offline.
fn sync_when_opened(store: &Store, options: &Open, cli: &Cli) -> Result<bool> {
    let running = default_if_offline(store.cluster().space_filter().map(Some))?;
    let spaces = match (&cli.space, running) {
        (Some(name), _) => Some(vec![name.clone()]),
        _ if options.sync => None,
        (None, Some(filter)) => filter.map(|names| names.iter().map(ToString::to_string).collect()),
        (None, None) => {
            let has_cluster = cli.store()?.join(NODE_KEY_FILE).exists();
            if has_cluster {
                say!("not syncing with other machines until this command ends: use --sync to sync");
            }
            return Ok(!has_cluster);
        }
    };
    store.when_opened(move |store| {
        let config = Config {
            name: host_name(),
            mdns: true,
            spaces,
            ..Config::default()
        };
        if let Err(error) = store.cluster().connect_when_needed(config) {
            say!("cannot sync with other machines: {error}");
        }
    });
    Ok(true)
}
