//! The `open` command, which serves the web UI on a loopback port and shows it in a browser.
//!
//! Every request needs a token that is valid for this run only, so other users of the machine can
//! neither read nor change facts. The token is printed, but never passed to another process as
//! an argument: see [`browser`].

mod browser;

use std::io::{self, Write};
use std::net::Ipv4Addr;
use std::sync::mpsc::channel;

use consilience_memory::home::RunOptions;
use consilience_memory::support::files::creating_in;
use consilience_memory::support::system::host_name;
use consilience_memory::web::{self, Server};
use serde_json::json;

use crate::failure::{Code, Result, require};
use crate::node::home;
use crate::options::Cli;
use crate::stores::source::{named_space, open_or_create, space_of_assistant};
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
    /// Forget the saved list of spaces, and return to that of `join`, if any. Has no effect with
    /// --space, or until this process has the store open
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
    let home = home::of(&store, cli)?;
    settings.shared = home.served_memories();
    let server = Server::start(&store, cli.store()?, &host_name(), settings)?;
    let mut services = RunOptions::default();
    services.lifts_space_limit = options.sync && cli.space.is_none();
    services.prepares_search = true;
    home.run(services)?;

    let url = server.memories_url();
    cli.line(&json!({ "url": url }), url)?;
    Stdout.flush()?;
    say!("serving the web UI until you press Ctrl-C");

    let redirect = if options.no_browser {
        None
    } else {
        let explain = |error: &io::Error| say!("{error}. Open the URL in a browser yourself");
        browser::show(url, explain).inspect_err(explain).ok()
    };
    signals.recv().unwrap_or_default();

    if let Some(page) = redirect {
        let path = page.to_path_buf();
        creating_in(&path, || drop(page));
    }
    drop(server);
    // Close explicitly, because a background thread may hold a handle to the store.
    home.close();
    Ok(())
}
