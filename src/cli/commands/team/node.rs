//! Finds or starts the node of one shared memory, for a short-lived command that needs its network.

use std::sync::Arc;
use std::thread::sleep;
use std::time::{Duration, Instant};

use consilience::{Config, Store};
use consilience_memory::sharing::{SharedMemories, SharedMemory};
use consilience_memory::support::system::host_name;

use crate::failure::Result;
use crate::node::scope::Filter;
use crate::options::Cli;
use crate::ui::terminal::say;

/// How long a running `serve` or `mcp` gets to start the node of a new memory.
const START_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Returns the memory with this id, connected. If a long-running process serves the personal store,
/// that process runs the node, so that its settings apply and the node outlives this command.
pub fn connect(memories: &SharedMemories, personal: &Store, id: &str) -> Result<Arc<SharedMemory>> {
    let memory = memories.open(id)?;
    // A process that is too old to report its filter does not know shared memories either.
    let running = Filter::of_running_node(personal)?;
    if matches!(running, Some(Filter::All | Filter::Only(_))) || memory.store().is_attached() {
        memories.close();
        let is_running = || {
            let store = Store::options().attached().open(memory.directory());
            store.and_then(|store| store.cluster().peer_id()).is_ok()
        };
        let start = Instant::now();
        while !is_running() && start.elapsed() < START_TIMEOUT {
            sleep(POLL_INTERVAL);
        }
    }

    let memory = memories.open(id)?;
    if !memory.store().is_attached() {
        memory.store().cluster().connect(Config {
            name: host_name(),
            ..Config::default()
        })?;
        memories.register(&memory)?;
    }
    Ok(memory)
}

/// Tells the user how to keep the memory in sync, unless another process already does.
pub fn explain_if_not_served(memory: &SharedMemory, personal: &Store, cli: &Cli) {
    if memory.store().is_attached() {
        return;
    }
    let name = memory.name();
    if personal.is_attached() {
        say!(
            "the running process does not sync \"{name}\", and may be an older version: restart it"
        );
    } else {
        let serve = cli.hint_for_store("serve");
        say!("\"{name}\" syncs only while an assistant or `{serve}` is running, or with `sync`");
    }
}
