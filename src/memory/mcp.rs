//! A Model Context Protocol (MCP) memory server on stdin and stdout.
//!
//! It offers the tools, the knowledge graph as a resource, and notifications when the graph
//! changes. The protocol layer is rmcp.

mod arguments;
mod graph;
mod matches;
mod output;
mod reads;
mod routing;
mod tools;
mod writes;

use std::fmt::Display;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{self, Poll, ready};
use std::thread;
use std::time::Duration;

use consilience::ErrorReason;
use rmcp::model::{
    CallToolRequestParams, CallToolResponse, CallToolResult, ContentBlock, Implementation,
    ListResourcesResult, ListToolsResult, PaginatedRequestParams, ReadResourceRequestParams,
    ReadResourceResponse, ReadResourceResult, Resource, ResourceContents,
    ResourceUpdatedNotificationParam, ServerCapabilities, ServerConfig, SubscribeRequestParams,
    SubscriptionFilter, Tool, UnsubscribeRequestParams,
};
use rmcp::service::{RequestContext, ServerInitializeError, SubscriptionContext};
use rmcp::{ErrorData, RoleServer, ServerHandler, ServiceExt, transport};
use serde_json::{Value, json};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::runtime::{self, Handle, Runtime};
use tokio::sync::watch;

pub use self::routing::ClientMemories;
use self::tools::{call, prepare};
use crate::error::{Error, ErrorKind, Result};
use crate::support::sync::lock;
use crate::support::system::host_name;
use crate::support::text::unknown_fields_warning;

const RESOURCE_URI: &str = "memory://knowledge-graph";
const INSTRUCTIONS: &str = "These memories are shared by all of the user's assistants, on all of \
    the user's machines. Search them before asking for something that the user may already have \
    told you, and save anything that will matter later.";
/// Follows the error for a dropped space, which only the user can resolve.
const DROPPED_HINT: &str = "The memories are still on other machines. To use them on this one, the \
    user can run `consilience placement add SPACE`.";

/// The retry interval for opening the store, and the timeout of each poll for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the memory, opening the store if necessary, or the error message for the client.
type OpenMemory = dyn Fn() -> Result<Arc<ClientMemories>, String> + Send + Sync;

/// Starts serving the client on background threads, and calls `on_exit` when it disconnects.
///
/// `open` is called for each request that needs the memory, so the server can answer before the
/// store is open. It should cache its result. Its errors are sent to the client.
///
/// Call this at most once per process. The threads never stop, because a read from stdin cannot be
/// interrupted. Fails if they cannot be started.
pub fn start<E: Display>(
    open: impl Fn() -> Result<Arc<ClientMemories>, E> + Send + Sync + 'static,
    on_exit: impl FnOnce(Result<()>) + Send + 'static,
) -> Result<()> {
    let runtime = runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()?;
    // Dropping the runtime would wait for the read from stdin.
    let runtime: &'static Runtime = Box::leak(Box::new(runtime));
    let open = Arc::new(move || open().map_err(|error| error.to_string()));
    runtime.spawn(async move { on_exit(run(open).await) });
    Ok(())
}

/// Serves the client until it closes the connection.
async fn run(open: Arc<OpenMemory>) -> Result<()> {
    let (stdin, stdout) = transport::stdio();
    let (closed, input_closed) = watch::channel(false);
    let server = Server {
        open,
        subscription: Mutex::default(),
        input_closed,
    };
    match server.serve((Input { stdin, closed }, stdout)).await {
        // The client closed the connection before initializing.
        Err(ServerInitializeError::ConnectionClosed(_)) => Ok(()),
        Err(error) => Err(Error::with_source(ErrorKind::Io, error)),
        Ok(service) => service
            .waiting()
            .await
            .map(drop)
            .map_err(|error| Error::with_source(ErrorKind::Io, error)),
    }
}

/// Wraps stdin and signals end of file.
///
/// When the client closes stdin, rmcp waits up to 5 seconds for pending requests without cancelling
/// them. A `subscriptions/listen` request is always pending, so it would delay every exit.
struct Input<R> {
    stdin: R,
    closed: watch::Sender<bool>,
}

impl<R: AsyncRead + Unpin> AsyncRead for Input<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut task::Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let capacity = buffer.remaining();
        let result = ready!(Pin::new(&mut self.stdin).poll_read(context, buffer));
        if capacity > 0 && buffer.remaining() == capacity {
            self.closed.send_replace(true);
        }
        Poll::Ready(result)
    }
}

struct Server {
    open: Arc<OpenMemory>,
    /// The client is notified of changes until this is dropped.
    subscription: Mutex<Option<Arc<()>>>,
    input_closed: watch::Receiver<bool>,
}

impl Server {
    /// Runs an operation on the memory on a blocking thread, opening the store if necessary.
    async fn with_memory<T: Send + 'static>(
        &self,
        operation: impl FnOnce(&ClientMemories) -> Result<T> + Send + 'static,
    ) -> McpResult<Result<T>> {
        let open = self.open.clone();
        let result = tokio::task::spawn_blocking(move || operation(&*open()?)).await;
        result.map_err(|_| ErrorData::internal_error("the request failed unexpectedly", None))
    }

    /// Calls `notify` on a background thread after each change, until the result is dropped.
    fn watch(&self, notify: impl Fn() + Send + 'static) -> Arc<()> {
        let subscription = Arc::new(());
        let weak_subscription = Arc::downgrade(&subscription);
        let open = self.open.clone();
        thread::spawn(move || report_changes(&*open, &weak_subscription, notify));
        subscription
    }
}

type Page = Option<PaginatedRequestParams>;
type Context = RequestContext<RoleServer>;
type McpResult<T> = Result<T, ErrorData>;

impl ServerHandler for Server {
    fn get_info(&self) -> ServerConfig {
        let capabilities = ServerCapabilities::builder()
            .enable_tools()
            .enable_resources()
            .enable_resources_subscribe()
            .build();
        ServerConfig::new(capabilities)
            .with_server_info(Implementation::new(
                "consilience",
                env!("CARGO_PKG_VERSION"),
            ))
            .with_instructions(INSTRUCTIONS)
    }

    async fn list_tools(&self, _: Page, _: Context) -> McpResult<ListToolsResult> {
        let tools: Vec<Tool> = serde_json::from_str(tools::DEFINITIONS_JSON)
            .expect("tools.json is validated by a test");
        Ok(ListToolsResult::with_all_items(tools))
    }

    async fn call_tool(
        &self,
        request: CallToolRequestParams,
        context: Context,
    ) -> McpResult<CallToolResponse> {
        if !tools::exists(&request.name) {
            let message = format!("unknown tool: {}", request.name);
            return Err(ErrorData::invalid_params(message, None));
        }

        // Since revision 2026-07-28, clients name themselves in each request, not in `initialize`.
        let info = context.client_info();
        let client = info.as_ref().map_or("assistant", |info| &info.name);
        let session = format!("{client}@{}", host_name());
        let mut arguments = request.arguments.map_or_else(|| json!({}), Value::Object);
        let ignored = unknown_fields_warning(&prepare(&request.name, &mut arguments));
        let pending_call = self.with_memory(move |memory| {
            memory.start_session(&session);
            call(memory, &request.name, &arguments)
        });
        Ok(match pending_call.await? {
            Ok(mut output) => {
                if let Some(ignored) = ignored {
                    output.warnings.insert(0, ignored);
                }
                let (data, texts) = output.into_content();
                let blocks = texts.into_iter().map(ContentBlock::text).collect();
                let mut result = CallToolResult::success(blocks);
                result.structured_content = Some(data);
                result.is_error = None;
                result
            }
            Err(error) => {
                let is_dropped = error.reason() == Some(ErrorReason::SpaceDropped);
                let hint = is_dropped.then(|| DROPPED_HINT.to_owned());
                // A misspelled argument is often the cause of the failure.
                let texts = [error.to_string()].into_iter().chain(hint).chain(ignored);
                CallToolResult::error(texts.map(ContentBlock::text).collect())
            }
        }
        .into())
    }

    async fn list_resources(&self, _: Page, _: Context) -> McpResult<ListResourcesResult> {
        let graph = Resource::new(RESOURCE_URI, "knowledge-graph")
            .with_title("Knowledge Graph")
            .with_description("All memories, as entities and the relations between them")
            .with_mime_type("application/json");
        Ok(ListResourcesResult::with_all_items(vec![graph]))
    }

    async fn read_resource(
        &self,
        request: ReadResourceRequestParams,
        _: Context,
    ) -> McpResult<ReadResourceResponse> {
        if request.uri != RESOURCE_URI {
            let message = format!("Resource {} not found", request.uri);
            return Err(ErrorData::invalid_params(message, None));
        }
        let read = self
            .with_memory(|memory| Ok(output::as_text(&memory.primary().view()?.graph())))
            .await?;
        let text = read.map_err(|error| ErrorData::internal_error(error.to_string(), None))?;
        let text = ResourceContents::text(text, RESOURCE_URI);
        Ok(ReadResourceResult::new(vec![text.with_mime_type("application/json")]).into())
    }

    fn accepted_subscription_filter(&self, _: &SubscriptionFilter) -> Option<SubscriptionFilter> {
        // rmcp intersects this with the filter that the client requested.
        Some(
            SubscriptionFilter::builder()
                .resource_subscription(RESOURCE_URI)
                .build(),
        )
    }

    /// Serves `subscriptions/listen`, which replaces `resources/subscribe` in revision 2026-07-28.
    async fn listen(&self, context: SubscriptionContext) -> McpResult<()> {
        let _subscription = context
            .accepted()
            .resource_subscriptions
            .is_some()
            .then(|| {
                let sink = context.sink().clone();
                let runtime = Handle::current();
                self.watch(move || {
                    // Sending fails only if the subscription has ended.
                    let _ = runtime.block_on(sink.notify_resource_updated(RESOURCE_URI));
                })
            });

        let mut input_closed = self.input_closed.clone();
        let cancellation = &context.request_context().ct;
        cancellation
            .run_until_cancelled(input_closed.wait_for(|closed| *closed))
            .await;
        Ok(())
    }

    async fn subscribe(&self, request: SubscribeRequestParams, context: Context) -> McpResult<()> {
        if request.uri == RESOURCE_URI {
            let runtime = Handle::current();
            let subscription = self.watch(move || {
                let update = ResourceUpdatedNotificationParam::new(RESOURCE_URI);
                // Sending fails only if the client has gone.
                let _ = runtime.block_on(context.peer.notify_resource_updated(update));
            });
            *lock(&self.subscription) = Some(subscription);
        }
        Ok(())
    }

    async fn unsubscribe(&self, request: UnsubscribeRequestParams, _: Context) -> McpResult<()> {
        if request.uri == RESOURCE_URI {
            *lock(&self.subscription) = None;
        }
        Ok(())
    }
}

/// Notifies the client of local and remote changes for as long as it is subscribed.
fn report_changes(open: &OpenMemory, subscription: &Weak<()>, notify: impl Fn()) {
    let space = loop {
        match open() {
            Ok(memory) => break memory.primary().space().clone(),
            Err(_) if subscription.strong_count() == 0 => return,
            Err(_) => thread::sleep(POLL_INTERVAL),
        }
    };
    let mut watch = space.watch(space.cursor().ok());
    while subscription.strong_count() > 0 {
        match watch.next_within(POLL_INTERVAL) {
            Ok(None) => {}
            Ok(Some(_)) if subscription.strong_count() == 0 => return,
            Ok(Some(_)) => {
                // Coalesce all pending changes into one notification.
                while let Ok(Some(_)) = watch.next_within(Duration::ZERO) {}
                notify();
            }
            Err(_) => thread::sleep(POLL_INTERVAL),
        }
    }
}
