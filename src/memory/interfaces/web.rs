//! An HTTP server with the web UI for the cluster and the memories, a health check, metrics,
//! and optionally MCP.
//!
//! Cluster endpoints serve the state that [`Monitor`] last polled, so they are cheap and never
//! block on the disk. Memory endpoints access the store on blocking threads, with limited
//! concurrency. Every request passes the access checks first.

mod access;
mod api;
mod connections;
mod copies;
mod edit;
mod erase;
mod filter;
mod list;
mod mcp;
mod overview;
mod paging;
mod patterns;
mod remote_monitor;
mod scope;
mod topic;
mod write_timeout;

use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::header::{self, HeaderMap};
use axum::http::{StatusCode, Uri};
use axum::middleware::from_fn_with_state;
use axum::response::{Html, IntoResponse, Response};
use axum::routing::{MethodRouter, get, post};
use consilience::{Monitor, Store};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::net::TcpListener;
use tokio::runtime::{self, Runtime};
use tokio::sync::Semaphore;
use tokio::time::sleep;

use self::access::{Access, HEALTH_PATH, MCP_PATH, METRICS_PATH, METRICS_SUMMARY_PATH, check};
pub use self::access::{damaged_token_file, random_token};
use self::api::Memories;
use self::connections::accept;
use self::list::ListRequest;
use self::paging::Paging;
use self::patterns::{List, PageRequest};
use self::remote_monitor::RemoteMonitor;
use self::scope::Stores;
use crate::error::{Context, Result};
use crate::interfaces::mcp::Opener;
use crate::support::json::well_formed;
use crate::sync::sharing::SharedMemories;

/// The links to the other pages, inserted into the cluster page. They are not part of that page
/// because applications that serve it themselves have no others.
const LINKS: &str = "<p><a id=\"memories\" href=\"memories\">Search the facts</a> · \
     <a href=\"patterns\">Patterns</a></p>\n</header>\n<script>\
     for (const link of document.querySelectorAll('header a')) link.search = location.search</script>";

/// How often the monitor polls the store.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum size of a request body, in bytes: one text plus its JSON overhead.
const MAX_BODY_BYTES: usize = 512 * 1024;
/// Default number of deleted facts in a response.
const DELETED: usize = 200;
/// Maximum number of concurrent memory requests.
const MAX_MEMORY_REQUESTS: usize = 2;

/// The settings of a [`Server`].
#[non_exhaustive]
pub struct Options {
    /// The address to listen on.
    pub address: SocketAddr,
    /// The token that all requests must present. Required unless `address` is a loopback address.
    /// Where it is required, `/health` still gives its status code without it.
    pub token: Option<String>,
    /// The health check fails if a peer has been behind or unreachable for this long.
    pub alarm_after: Option<Duration>,
    /// The space that the web UI proposes for new facts. Without it, or if the store has no such
    /// replicated space, the web UI proposes "default", or the only space if that has facts.
    pub space: Option<String>,
    /// The shared memories that the web UI covers in addition to the store.
    pub shared: Option<Arc<SharedMemories>>,
    /// Serves MCP at `/mcp`. The opener is called when a client first uses the memories, and must
    /// return a new [`Memory`](crate::Memory) each time, because a memory has one session name.
    pub mcp: Option<Opener>,
}

impl fmt::Debug for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Options")
            .field("address", &self.address)
            .field("alarm_after", &self.alarm_after)
            .field("space", &self.space)
            .finish_non_exhaustive()
    }
}

impl Options {
    /// Creates the settings for `address`, with the store's token, no alarm and no MCP.
    pub fn new(address: SocketAddr) -> Self {
        Self {
            address,
            token: None,
            alarm_after: None,
            space: None,
            shared: None,
            mcp: None,
        }
    }
}

/// A running HTTP server. Dropping it stops the server.
pub struct Server {
    url: String,
    cluster_url: String,
    memories_url: String,
    mcp_url: Option<String>,
    token_file: Option<PathBuf>,
    _runtime: Runtime,
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Server").finish_non_exhaustive()
    }
}

impl Server {
    /// Starts the server. `folder` is the directory of `store`, and `node` names this node.
    ///
    /// Without a token in `options`, the health check and the metrics are open. Everything else
    /// needs a token that is kept in the store directory, so that it survives restarts.
    ///
    /// Fails if the address cannot be bound, or if the token is invalid or is required but missing.
    pub fn start(store: &Store, folder: &Path, node: &str, options: Options) -> Result<Self> {
        let address = options.address;
        let access = Access::new(address, options.token, folder)?;

        let mut builder = runtime::Builder::new_multi_thread();
        builder.worker_threads(1).thread_name("consilience-http");
        let runtime = builder.enable_all().build()?;
        let listener = runtime.block_on(TcpListener::bind(address));
        let listener = listener.context(format!("cannot serve HTTP at {address}"))?;
        let origin = format!("http://{}", listener.local_addr()?);
        let url = format!("{origin}/");
        let mcp_url = options.mcp.is_some().then(|| format!("{origin}{MCP_PATH}"));
        let token_file = access.token_file().map(Path::to_owned);
        let cluster_url = format!("{url}?token={}", access.token());
        let memories_url = format!("{url}memories?token={}", access.token());

        let monitor = Arc::new(Monitor::new(store, node, options.alarm_after)?);
        let stores = Stores::new(store, folder, options.shared.clone());
        let pages = Pages {
            monitor,
            remotes: Arc::new(RemoteMonitor::new(options.alarm_after)),
            memories: Arc::new(Memories::new(stores, node, options.space)),
            memory_slots: Arc::new(Semaphore::new(MAX_MEMORY_REQUESTS)),
        };
        pages.update_remotes();

        let routes = Router::new()
            .route("/", get(async || Html(cluster_page())))
            .route("/cluster.json", get(cluster))
            .route(HEALTH_PATH, get(health))
            .route(METRICS_PATH, metrics_page(Monitor::metrics))
            .route(METRICS_SUMMARY_PATH, metrics_page(Monitor::metrics_summary))
            .route("/memories", get(start_page))
            .route("/patterns", get(async || Html(patterns_page())))
            .route("/spaces.json", reading(Memories::spaces))
            .route("/beliefs.json", paged(List::Beliefs))
            .route("/patterns.json", paged(List::Members))
            .route("/episodes.json", paged(List::Episodes))
            .route("/history.json", paged(List::History))
            .route("/memories.json", get(find))
            .route("/memory.json", get(details))
            .route("/deleted.json", get(deleted))
            .route("/sources.json", reading(Memories::sources))
            .route("/projects.json", reading(Memories::projects))
            .route("/version.json", reading(Memories::version))
            .route("/syncing.json", reading(Memories::syncing))
            .route("/preview.json", get(preview))
            .route("/erasure.json", post(preview_erasure))
            .route("/change.json", post(change))
            .layer(DefaultBodyLimit::max(MAX_BODY_BYTES))
            .with_state(pages.clone())
            .merge(options.mcp.map_or_default(mcp::routes))
            .layer(from_fn_with_state(Arc::new(access), check));

        runtime.spawn(accept(listener, routes));
        runtime.spawn(async move {
            loop {
                sleep(POLL_INTERVAL).await;
                let pages = pages.clone();
                // This fails only after a panic. /health then reports that polling has stopped.
                let read = tokio::task::spawn_blocking(move || {
                    pages.update_remotes();
                    pages.monitor.update();
                });
                let Ok(()) = read.await else { return };
            }
        });
        Ok(Self {
            url,
            cluster_url,
            memories_url,
            mcp_url,
            token_file,
            _runtime: runtime,
        })
    }

    /// Returns the URL of the server without the token, so that it is safe to log.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Returns the URL of the cluster page, including the token.
    pub fn cluster_url(&self) -> &str {
        &self.cluster_url
    }

    /// Returns the URL of the memories page, including the token.
    pub fn memories_url(&self) -> &str {
        &self.memories_url
    }

    /// Returns the URL of the MCP endpoint, if it is served.
    pub fn mcp_url(&self) -> Option<&str> {
        self.mcp_url.as_deref()
    }

    /// Returns the file that holds the token. `None` if the caller supplied the token, or if it
    /// could not be saved.
    pub fn token_file(&self) -> Option<&Path> {
        self.token_file.as_deref()
    }
}

/// Returns the library's page, with links to the others, and with shared memories and remotes.
fn cluster_page() -> String {
    Monitor::PAGE.replacen("</header>", LINKS, 1).replacen(
        "</main>",
        concat!(include_str!("web/page/syncing.html"), "</main>"),
        1,
    )
}

/// Returns the memories page, with its styles and scripts inline.
fn memories_page() -> String {
    let scripts = concat!(
        include_str!("web/page/common.js"),
        include_str!("web/page/shared.js"),
        include_str!("web/page/edit.js"),
        include_str!("web/page/preview.js"),
        include_str!("web/page/list.js"),
    );
    include_str!("web/page/memories.html")
        .replacen("/* styles */", include_str!("web/page/memories.css"), 1)
        .replacen("/* scripts */", scripts, 1)
}

/// Returns the patterns page, with its styles and scripts inline.
fn patterns_page() -> String {
    let styles = concat!(
        include_str!("web/page/memories.css"),
        include_str!("web/page/patterns.css")
    );
    let scripts = concat!(
        include_str!("web/page/common.js"),
        include_str!("web/page/patterns.js")
    );
    include_str!("web/page/patterns.html")
        .replacen("/* styles */", styles, 1)
        .replacen("/* scripts */", scripts, 1)
}

/// Serves the memories page, or the patterns page if there are only patterns to show. Any parameter
/// other than the token and the space asks for the memories page.
async fn start_page(State(pages): State<Pages>, uri: Uri) -> Html<String> {
    let mut fields = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes());
    if fields.all(|(name, _)| name == "token" || name == "space") {
        let space = query_param(&uri, "space");
        let check = move |memories: &Memories| memories.starts_with_patterns(space.as_deref());
        // After a failure, the requests of the memories page report it.
        if pages.blocking(check).await.unwrap_or(false) {
            return Html(patterns_page());
        }
    }
    Html(memories_page())
}

/// Serves the pages of a list on the patterns page.
fn paged(list: List) -> MethodRouter<Pages> {
    get(move |State(pages): State<Pages>, uri: Uri| async move {
        let offset = query_param(&uri, "offset").map_or(Ok(0), |offset| offset.parse());
        let Ok(offset) = offset else {
            return (
                StatusCode::BAD_REQUEST,
                "the offset is not a whole number\n",
            )
                .into_response();
        };
        let [space, pattern] =
            ["space", "pattern"].map(|name| query_param(&uri, name).unwrap_or_default());
        let request = PageRequest {
            list,
            space,
            pattern,
            offset,
        };
        match pages
            .blocking(move |memories| memories.patterns_page(&request))
            .await
        {
            Ok(Some(body)) => json_response(StatusCode::OK, format!("{body}\n")),
            Ok(None) => (StatusCode::NOT_FOUND, "no such space or pattern\n").into_response(),
            Err(error) => (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")).into_response(),
        }
    })
}

/// The state shared by all request handlers.
#[derive(Clone)]
struct Pages {
    monitor: Arc<Monitor>,
    remotes: Arc<RemoteMonitor>,
    memories: Arc<Memories>,
    memory_slots: Arc<Semaphore>,
}

async fn cluster(State(pages): State<Pages>) -> Response {
    json_response(StatusCode::OK, pages.monitor.cluster())
}

async fn health(State(pages): State<Pages>) -> Response {
    match pages.monitor.health() {
        Ok(text) => json_response(StatusCode::OK, text),
        Err(text) => json_response(StatusCode::SERVICE_UNAVAILABLE, text),
    }
}

fn json_response(status: StatusCode, text: String) -> Response {
    (status, [(header::CONTENT_TYPE, "application/json")], text).into_response()
}

/// Renders metrics, in `OpenMetrics` format if the flag is set.
type RenderMetrics = fn(&Monitor, bool) -> std::result::Result<String, String>;

fn metrics_page(render: RenderMetrics) -> MethodRouter<Pages> {
    get(async move |State(pages), headers| metrics(&pages, &headers, render))
}

fn metrics(pages: &Pages, headers: &HeaderMap, render: RenderMetrics) -> Response {
    let accepted = headers
        .get(header::ACCEPT)
        .and_then(|accepted| accepted.to_str().ok());
    let is_openmetrics =
        accepted.is_some_and(|formats| formats.contains("application/openmetrics-text"));
    let format = if is_openmetrics {
        "application/openmetrics-text; version=1.0.0; charset=utf-8"
    } else {
        "text/plain; version=0.0.4; charset=utf-8"
    };
    match render(&pages.monitor, is_openmetrics) {
        Ok(text) => (
            [(header::CONTENT_TYPE, format)],
            pages.remotes.metrics() + &text,
        )
            .into_response(),
        Err(problem) => (StatusCode::SERVICE_UNAVAILABLE, problem).into_response(),
    }
}

/// Returns a query parameter of a URL. An empty value counts as missing.
fn query_param(uri: &Uri, name: &str) -> Option<String> {
    let mut fields = form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes());
    let value = fields.find_map(|(key, value)| (key == name).then(|| value.into_owned()));
    value.filter(|value| !value.is_empty())
}

async fn find(State(pages): State<Pages>, uri: Uri) -> Response {
    let request = match ListRequest::parse(|name| query_param(&uri, name)) {
        Ok(request) => request,
        Err(error) => return (StatusCode::BAD_REQUEST, format!("{error}\n")).into_response(),
    };
    let find = move |memories: &Memories| memories.find(&request).map(Some);
    pages
        .run_blocking(StatusCode::SERVICE_UNAVAILABLE, find)
        .await
}

/// Serves a read that has no parameters.
fn reading(read: fn(&Memories) -> Result<Value>) -> MethodRouter<Pages> {
    get(move |State(pages): State<Pages>| {
        pages.run_blocking(StatusCode::SERVICE_UNAVAILABLE, move |memories| {
            read(memories).map(Some)
        })
    })
}

async fn preview(State(pages): State<Pages>, uri: Uri) -> Response {
    let [project, prompt] =
        ["project", "prompt"].map(|name| query_param(&uri, name).unwrap_or_default());
    let read = move |memories: &Memories| memories.preview(&project, &prompt).map(Some);
    pages
        .run_blocking(StatusCode::SERVICE_UNAVAILABLE, read)
        .await
}

async fn deleted(State(pages): State<Pages>, uri: Uri) -> Response {
    let query = query_param(&uri, "query").unwrap_or_default();
    let memory = query_param(&uri, "memory");
    let paging = Paging::parse(|name| query_param(&uri, name), DELETED);
    let find = move |memories: &Memories| {
        memories
            .deleted(memory.as_deref(), &query, paging)
            .map(Some)
    };
    pages
        .run_blocking(StatusCode::SERVICE_UNAVAILABLE, find)
        .await
}

/// Applies a change to facts and responds with the affected pattern ids.
async fn change(State(pages): State<Pages>, body: Bytes) -> Response {
    let change = move |memories: &Memories| memories.change(parse_body(&body)?);
    pages.run_blocking(StatusCode::BAD_REQUEST, change).await
}

/// Responds with what an erasure would remove. Changes nothing, but is a POST because the list of
/// ids may not fit in a URL.
async fn preview_erasure(State(pages): State<Pages>, body: Bytes) -> Response {
    let preview = move |memories: &Memories| memories.preview_erasure(parse_body(&body)?);
    pages.run_blocking(StatusCode::BAD_REQUEST, preview).await
}

fn parse_body<T: DeserializeOwned>(body: &[u8]) -> Result<T> {
    Ok(serde_json::from_slice(&well_formed(body)).map_err(|error| error.to_string())?)
}

async fn details(State(pages): State<Pages>, uri: Uri) -> Response {
    let [space, pattern] =
        ["space", "pattern"].map(|name| query_param(&uri, name).unwrap_or_default());
    let memory = query_param(&uri, "memory");
    let paging = Paging::parse(|name| query_param(&uri, name), 1);
    let read =
        move |memories: &Memories| memories.details(memory.as_deref(), &space, &pattern, paging);
    pages
        .run_blocking(StatusCode::SERVICE_UNAVAILABLE, read)
        .await
}

impl Pages {
    fn update_remotes(&self) {
        let problems = self.remotes.update(&self.memories.stores.remotes());
        self.monitor.set_other_problems(problems);
    }

    /// Runs an operation on a blocking thread. It holds its concurrency slot until it finishes,
    /// even if the client has disconnected.
    async fn blocking<T: Send + 'static>(
        self,
        operation: impl FnOnce(&Memories) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let slot = self.memory_slots.acquire_owned().await;
        let task = tokio::task::spawn_blocking(move || {
            let _slot = slot;
            operation(&self.memories)
        });
        task.await.map_err(|error| error.to_string())?
    }

    /// Runs an operation on facts, and responds with status `failure` if it fails.
    async fn run_blocking(
        self,
        failure: StatusCode,
        operation: impl FnOnce(&Memories) -> Result<Option<Value>> + Send + 'static,
    ) -> Response {
        match self.blocking(operation).await {
            Ok(Some(body)) => json_response(StatusCode::OK, format!("{body}\n")),
            Ok(None) => (
                StatusCode::NOT_FOUND,
                "no such fact or memory: it may have been deleted or erased\n",
            )
                .into_response(),
            Err(error) => (failure, format!("{error}\n")).into_response(),
        }
    }
}
