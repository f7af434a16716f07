//! Identifies the client behind a request, and keeps the state of each client.
//!
//! A [`ClientMemories`] writes under one session name, so clients must not share one. Over HTTP, a
//! client is identified by its name and, in the protocol revisions that have sessions, by its
//! session id.

use std::collections::VecDeque;
use std::fmt::{self, Display};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use axum::http::request::Parts;
use consilience::lock;
use rmcp::RoleServer;
use rmcp::service::RequestContext;
use rmcp::transport::common::http_header::HEADER_SESSION_ID;
use tokio::sync::Semaphore;

use super::routing::ClientMemories;
use crate::error::Result;
use crate::support::system::host_name;

/// Maximum number of HTTP clients whose memory stays open. Each holds a copy of the graph. A client
/// that returns after its eviction keeps its name, but gets a new suffix.
const MAX_CACHED_CLIENTS: usize = 32;
/// Maximum number of running operations of HTTP clients. An operation outlives a client that
/// disconnects, so the limit on connections does not bound them.
const MAX_OPERATIONS: usize = 64;
/// Client names are truncated to this many characters, which is more than an episode id keeps.
const MAX_NAME_CHARS: usize = 64;

/// Opens the memory of one MCP client.
pub struct Opener(Box<dyn Fn() -> Result<Arc<ClientMemories>, String> + Send + Sync>);

impl fmt::Debug for Opener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Opener").finish_non_exhaustive()
    }
}

impl Opener {
    /// Wraps `open`, which runs on a blocking thread. Its errors are sent to the client, and it is
    /// called again for the next request.
    pub fn new<E: Display>(
        open: impl Fn() -> Result<Arc<ClientMemories>, E> + Send + Sync + 'static,
    ) -> Self {
        Self(Box::new(move || open().map_err(|error| error.to_string())))
    }
}

/// The address of an HTTP client, as an extension of its request.
#[derive(Clone, Copy)]
pub struct ClientAddress(pub IpAddr);

/// The identity of a client. It is self-reported, and is not used for access control.
#[derive(Clone, PartialEq, Eq)]
pub struct ClientId {
    name: String,
    session: Option<String>,
}

impl ClientId {
    /// Identifies the sender of a request.
    pub fn of(context: &RequestContext<RoleServer>) -> Self {
        // Since revision 2026-07-28, clients name themselves in each request, not in `initialize`.
        let info = context.client_info();
        let program = info.as_ref().map_or("assistant", |info| &info.name);
        let program: String = program.chars().take(MAX_NAME_CHARS).collect();

        let request = context.extensions.get::<Parts>();
        let machine = request
            .and_then(|request| request.extensions.get::<ClientAddress>())
            .map(|address| address.0.to_canonical())
            .filter(|address| !address.is_loopback())
            .map_or_else(host_name, |address| address.to_string());
        let session =
            request.and_then(|request| request.headers.get(HEADER_SESSION_ID)?.to_str().ok());
        Self {
            name: format!("{program}@{machine}"),
            session: session.map(str::to_owned),
        }
    }

    /// Returns `PROGRAM@MACHINE`. The machine is this host's name, or a remote client's IP address.
    pub fn name(&self) -> &str {
        &self.name
    }
}

/// The clients of one transport.
pub struct Clients {
    opener: Opener,
    /// The open memories, least recently used first. `None` if the opener does the caching.
    cache: Option<Mutex<VecDeque<CachedClient>>>,
    operations: Semaphore,
}

struct CachedClient {
    id: ClientId,
    memory: Arc<ClientMemories>,
}

impl Clients {
    /// Serves one trusted client, without limits. `opener` is called for every request.
    pub fn single(opener: Opener) -> Self {
        Self {
            opener,
            cache: None,
            operations: Semaphore::new(Semaphore::MAX_PERMITS),
        }
    }

    /// Serves any number of clients. `opener` is called once for each, and again after an eviction.
    pub fn many(opener: Opener) -> Self {
        Self {
            opener,
            cache: Some(Mutex::default()),
            operations: Semaphore::new(MAX_OPERATIONS),
        }
    }

    /// Runs an operation on the memory of a client. Fails without running it if the memory cannot
    /// be opened, or if too many operations are running.
    pub fn with_memory<T>(
        &self,
        id: &ClientId,
        operation: impl FnOnce(&ClientMemories) -> Result<T>,
    ) -> Result<T> {
        let _permit = self.operations.try_acquire().map_err(|_| {
            format!("the server is already running {MAX_OPERATIONS} requests: try again later")
        })?;
        operation(&*self.open(id)?)
    }

    /// Returns the memory of a client, or the error message for that client. May block.
    pub fn open(&self, id: &ClientId) -> Result<Arc<ClientMemories>, String> {
        let Some(cache) = &self.cache else {
            return (self.opener.0)();
        };

        let mut cache = lock(cache);
        let position = cache.iter().position(|client| client.id == *id);
        let client = match position.and_then(|position| cache.remove(position)) {
            Some(client) => client,
            None => CachedClient {
                id: id.clone(),
                memory: (self.opener.0)()?,
            },
        };

        if cache.len() == MAX_CACHED_CLIENTS {
            cache.pop_front();
        }
        let memory = client.memory.clone();
        cache.push_back(client);
        Ok(memory)
    }
}

#[cfg(test)]
mod tests {
    use consilience::Store;

    use super::*;
    use crate::facts::Memory;

    fn clients(store: Store) -> Clients {
        Clients::many(Opener::new(move || {
            let memory = store.space("default").map(Memory::new);
            memory.map(|memory| Arc::new(ClientMemories::new(memory, None, None)))
        }))
    }

    fn id(number: usize) -> ClientId {
        ClientId {
            name: number.to_string(),
            session: None,
        }
    }

    #[test]
    fn the_least_recently_used_client_is_evicted() {
        let directory = tempfile::tempdir().unwrap();
        let clients = clients(Store::open(directory.path()).unwrap());
        let open = |number| Arc::downgrade(&clients.open(&id(number)).unwrap());

        let memories: Vec<_> = (0..MAX_CACHED_CLIENTS).map(open).collect();
        assert!(open(0).ptr_eq(&memories[0]));
        open(MAX_CACHED_CLIENTS);

        for (number, memory) in memories.iter().enumerate() {
            assert_eq!(memory.upgrade().is_none(), number == 1, "{number}");
        }
    }

    #[test]
    fn operations_beyond_the_limit_are_refused() {
        fn nest(clients: &Clients, depth: usize) -> Result<()> {
            match depth {
                0 => Ok(()),
                _ => clients.with_memory(&id(0), |_| nest(clients, depth - 1)),
            }
        }
        let directory = tempfile::tempdir().unwrap();
        let clients = clients(Store::open(directory.path()).unwrap());

        let error = nest(&clients, MAX_OPERATIONS + 1).unwrap_err();
        assert!(error.to_string().contains("try again later"), "{error}");
        nest(&clients, MAX_OPERATIONS).unwrap();
    }
}
