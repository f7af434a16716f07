//! The global options, and the options that several groups of commands share.

use std::ffi::OsString;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf, absolute};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use consilience::Store;
use consilience_memory::mcp::Opener;
use consilience_memory::sharing::{SharedMemories, is_personal};
use consilience_memory::support::text::quoted;
use consilience_memory::support::time;
use consilience_memory::web::{self, Server};

use crate::failure::{Code, Failure, Result};

const GLOBAL: &str = "Global options";

// Global options. The methods that print according to `--json` are in `ui/output.rs`. This is not
// a doc comment, because clap would turn it into help text.
#[derive(Clone, clap::Args)]
pub struct Cli {
    /// The store directory
    ///
    /// Commands that show patterns also accept a dump, or - to read a dump from stdin. Defaults to
    /// the memory store that `consilience mcp` creates.
    #[arg(long, global = true, value_name = "DIR", help_heading = GLOBAL)]
    // The variable's value is hidden, because a long path would overflow the line in `-h`.
    #[arg(env = "CONSILIENCE_STORE", hide_env_values = true)]
    pub store: Option<PathBuf>,
    /// The space (a named set of patterns) to use
    ///
    /// Defaults to `$CONSILIENCE_SPACE`, then to the store's only space, then to "default". Without
    /// this option, `load` uses the spaces named in the file, and `serve`, `join` and `exchange`
    /// use all spaces, or those on the store's saved list.
    #[arg(long, global = true, value_name = "NAME", help_heading = GLOBAL)]
    pub space: Option<String>,
    /// Use only this shared memory, or "personal"
    ///
    /// Without this option, `search`, `recall`, `mcp`, `open`, `serve`, `exchange`, `remote`,
    /// `status`, `verify` and a plain `sync` cover all memories, and other commands use the
    /// personal one. See `share`.
    #[arg(long, global = true, value_name = "NAME", help_heading = GLOBAL)]
    pub memory: Option<String>,
    /// Print one JSON object per line instead of a table
    #[arg(long, global = true, help_heading = GLOBAL)]
    pub json: bool,
    /// Whether the user gave no store, so that `store` was filled in with the default.
    #[arg(skip)]
    pub is_default_store: bool,
    /// The store that the user gave, if `--memory` has replaced `store` with a shared one.
    #[arg(skip)]
    pub personal_store: Option<PathBuf>,
}

impl Cli {
    pub fn store(&self) -> Result<&Path> {
        let why =
            "no store given: use --store DIR, set CONSILIENCE_STORE, or run `consilience setup`";
        self.store
            .as_deref()
            .ok_or_else(|| Failure::new(Code::Usage, why))
    }

    /// Returns the shell command that runs `arguments` on the same store, for use in hints.
    ///
    /// It includes `--store` if the user gave a store. That covers `CONSILIENCE_STORE` too, because
    /// the variable may have been set for this command only.
    pub fn hint(&self, arguments: &str) -> String {
        match &self.memory {
            Some(name) => self.hint_for_memory(name, arguments),
            None => self.hint_for_store(arguments),
        }
    }

    /// Like [`Cli::hint`], for a command that must act on the same space.
    pub fn hint_for_space(&self, arguments: &str) -> String {
        match &self.space {
            Some(name) => self.hint(&format!("{arguments} --space {}", quoted(name))),
            None => self.hint(arguments),
        }
    }

    /// Like [`Cli::hint`], for the memory with this name.
    pub fn hint_for_memory(&self, name: &str, arguments: &str) -> String {
        self.hint_for_store(&format!("--memory {} {arguments}", quoted(name)))
    }

    /// Like [`Cli::hint`], without `--memory`.
    pub fn hint_for_store(&self, arguments: &str) -> String {
        match self
            .personal_store()
            .ok()
            .filter(|_| !self.is_default_store)
        {
            Some(store) => {
                let store = store.to_string_lossy();
                format!("consilience --store {} {arguments}", quoted(&store))
            }
            None => format!("consilience {arguments}"),
        }
    }

    /// Returns the name in `--memory`, unless it selects the personal memory.
    pub fn shared_memory(&self) -> Option<&str> {
        self.memory.as_deref().filter(|name| !is_personal(name))
    }

    /// Returns the store that the user gave, whatever `--memory` has selected.
    pub fn personal_store(&self) -> Result<&Path> {
        self.personal_store
            .as_deref()
            .map_or_else(|| self.store(), Ok)
    }

    /// Returns the command line that runs this program on the same store, memory and space from any
    /// working directory.
    pub fn command(&self, program: &[OsString]) -> Result<Vec<String>> {
        let store = absolute(self.personal_store()?)?.display().to_string();
        let program = program.iter().map(|part| part.display().to_string());
        let space = self
            .space
            .iter()
            .flat_map(|space| ["--space".into(), space.clone()]);
        let memory = self
            .memory
            .iter()
            .flat_map(|name| ["--memory".into(), name.clone()]);
        Ok(program
            .chain(["--store".into(), store])
            .chain(memory)
            .chain(space)
            .collect())
    }
}

#[derive(clap::Args)]
pub struct ClusterKey {
    /// A file with the cluster key, which the store adopts for good. Created if missing
    /// [default: cluster.key in the store]
    #[arg(long, value_name = "FILE")]
    pub cluster_key: Option<PathBuf>,
}

#[derive(Clone, Copy, clap::Args)]
pub struct Since {
    /// Only include entries whose confidence or text was written since this time, for example
    /// today, yesterday 15:00, 2026-12-01, 3d, 2h, or 2026-12-01T08:00:00Z
    #[arg(long, value_name = "TIME", value_parser = time::parse)]
    since: Option<SystemTime>,
}

impl Since {
    /// Returns whether a time passes the filter. A missing time passes only if no filter is set.
    pub fn includes(&self, time: Option<SystemTime>) -> bool {
        self.since
            .is_none_or(|since| time.is_some_and(|time| time >= since))
    }

    pub fn is_set(&self) -> bool {
        self.since.is_some()
    }
}

#[derive(clap::Args)]
pub struct Monitoring {
    /// Serve the web UI at this address: a port on 127.0.0.1 such as 9747, localhost:9747, or an IP
    /// address and a port. Everything but /health and the metrics needs the token of --http-token,
    /// or else the one in the store's file http.token. /memories?token=TOKEN searches and edits
    /// facts. /mcp serves assistants, which send it as a bearer token.
    /// /metrics/summary is for Prometheus, and /metrics adds series for every space. /health
    /// returns 503 if this node cannot read or write its store, if patterns are lost, if a space
    /// fails to replicate, if a peer needs an upgrade, or if this node cannot join its configured
    /// peers. If another server has the store open, this process only serves HTTP
    #[arg(long, value_name = "ADDRESS", value_parser = http_address)]
    pub http: Option<SocketAddr>,
    /// Make /health also return 503 if a peer has been behind or unreachable, or a saved remote
    /// has been failing, for this many seconds [default: never, because machines sleep]
    #[arg(long, value_name = "SECONDS", requires = "http")]
    alarm_after: Option<u64>,
    /// Require this token on all HTTP requests, even for /health and the metrics, as a bearer token
    /// or, except for /mcp, as ?token=TOKEN. Mandatory for non-loopback addresses, where /health
    /// still gives its status code without it. Prefer the environment variable, because other users
    /// can see the arguments of a process
    #[arg(
        long,
        value_name = "TOKEN",
        env = "CONSILIENCE_HTTP_TOKEN",
        hide_env_values = true
    )]
    http_token: Option<String>,
}

impl Monitoring {
    /// Starts the HTTP server if `--http` was given. `node` is the name of this node, and `mcp`
    /// opens the memory of each MCP client.
    pub fn start(
        &self,
        store: &Store,
        folder: &Path,
        node: &str,
        shared: Option<Arc<SharedMemories>>,
        mcp: Opener,
    ) -> Result<Option<Server>> {
        let Some(address) = self.http else {
            return Ok(None);
        };
        let mut options = web::Options::new(address);
        options.token.clone_from(&self.http_token);
        options.alarm_after = self.alarm_after.map(Duration::from_secs);
        options.shared = shared;
        options.mcp = Some(mcp);
        Ok(Some(Server::start(store, folder, node, options)?))
    }
}

/// Parses `IP:PORT`, `localhost:PORT` or `PORT`. The last two mean 127.0.0.1, without a DNS lookup.
fn http_address(text: &str) -> Result<SocketAddr, String> {
    let port = match text.split_once(':') {
        Some((host, port)) if host.eq_ignore_ascii_case("localhost") => port,
        _ => text,
    };
    let loopback = port
        .parse()
        .map(|port: u16| (Ipv4Addr::LOCALHOST, port).into());
    loopback.or_else(|_| text.parse()).map_err(|_| {
        "expected a port up to 65535, localhost:PORT or IP:PORT, such as 127.0.0.1:9747".into()
    })
}

/// Parses a number from 0 to 1.
pub fn ratio(text: &str) -> Result<f64, String> {
    let number: f64 = text.parse().map_err(|_| "not a number".to_owned())?;
    match consilience::Ratio::new(number) {
        Ok(_) => Ok(number),
        Err(_) => Err("not between 0 and 1".into()),
    }
}
