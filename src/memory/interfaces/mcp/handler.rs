//! Answers MCP requests, independently of the transport.

use std::future::ready;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::Duration;

use consilience::{ErrorReason, lock};
use rmcp::model::{
    CallToolRequestParams, CallToolResponse, CallToolResult, ContentBlock, GetPromptRequestParams,
    GetPromptResponse, Implementation, ListPromptsResult, ListResourcesResult, ListToolsResult,
    PaginatedRequestParams, ReadResourceRequestParams, ReadResourceResponse, ReadResourceResult,
    Resource, ResourceContents, ResourceUpdatedNotificationParam, ServerCapabilities, ServerConfig,
    SubscribeRequestParams, SubscriptionFilter, Tool, UnsubscribeRequestParams,
};
use rmcp::service::{NotificationContext, RequestContext, SubscriptionContext};
use rmcp::{ErrorData, RoleServer, ServerHandler};
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::sync::{OnceCell, watch};
use tokio::task::spawn_blocking;

use super::clients::{ClientId, Clients};
use super::output::as_text;
use super::routing::{ClientMemories, SHARED_TEXT_NOTICE};
use super::tools::{self, call, prepare};
use super::{prompts, roots};
use crate::error::Result;
use crate::support::text::unknown_fields_warning;

const RESOURCE_URI: &str = "memory://knowledge-graph";
const INSTRUCTIONS: &str = "This memory is shared by all of the user's assistants, on all of \
    the user's machines. Search it before asking for something that the user may already have \
    told you, and save anything that will matter later. Other people can read any memory that is \
    not named \"personal\": list_memories shows whether there is one, and where new facts go.";
/// Follows the error for a dropped space, which only the user can resolve.
const DROPPED_HINT: &str = "The facts are still on other machines. To use them on this one, the \
    user can run `consilience placement add SPACE`.";

/// The retry interval for opening the store, and the timeout of each poll for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Serves one stdio connection, one HTTP session, or one stateless HTTP request.
pub struct Handler {
    clients: Arc<Clients>,
    /// The client is notified of changes until this is dropped.
    subscription: Mutex<Option<Arc<()>>>,
    /// Becomes true at the end of stdin. `None` over HTTP, where a disconnect cancels the request.
    input_closed: Option<watch::Receiver<bool>>,
    /// The client's root. Replaced when its roots change.
    root: Mutex<Arc<OnceCell<Option<PathBuf>>>>,
}

impl Handler {
    pub fn new(clients: Arc<Clients>, input_closed: Option<watch::Receiver<bool>>) -> Self {
        Self {
            clients,
            subscription: Mutex::default(),
            root: Mutex::default(),
            input_closed,
        }
    }

    /// Runs an operation on the client's memory on a blocking thread, opening it if necessary.
    async fn with_memory<T: Send + 'static>(
        &self,
        client: ClientId,
        operation: impl FnOnce(&ClientMemories) -> Result<T> + Send + 'static,
    ) -> McpResult<Result<T>> {
        let clients = self.clients.clone();
        let result = spawn_blocking(move || clients.with_memory(&client, operation)).await;
        result.map_err(|_| ErrorData::internal_error("the request failed unexpectedly", None))
    }

    /// Returns the directory of a client on stdio. An HTTP client may be on another machine.
    async fn root(&self, context: &Context) -> Option<PathBuf> {
        self.input_closed.as_ref()?;
        let root = lock(&self.root).clone();
        root.get_or_init(|| roots::directory(context)).await.clone()
    }

    /// Calls `notify` on a blocking thread after each change, until the result is dropped.
    fn watch(&self, client: ClientId, notify: impl Fn() + Send + 'static) -> Arc<()> {
        let subscription = Arc::new(());
        let weak_subscription = Arc::downgrade(&subscription);
        let clients = self.clients.clone();
        // A runtime that shuts down waits for this thread, so the store can then close cleanly.
        spawn_blocking(move || report_changes(&clients, &client, &weak_subscription, notify));
        subscription
    }
}

type Page = Option<PaginatedRequestParams>;
type Context = RequestContext<RoleServer>;
type McpResult<T> = Result<T, ErrorData>;

impl ServerHandler for Handler {
    fn get_info(&self) -> ServerConfig {
        let capabilities = ServerCapabilities::builder()
            .enable_tools()
            .enable_prompts()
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

    fn list_tools(&self, _: Page, _: Context) -> impl Future<Output = McpResult<ListToolsResult>> {
        let tools: Vec<Tool> = serde_json::from_str(tools::DEFINITIONS_JSON)
            .expect("tools.json is validated by a test");
        ready(Ok(ListToolsResult::with_all_items(tools)))
    }

    fn list_prompts(
        &self,
        _: Page,
        _: Context,
    ) -> impl Future<Output = McpResult<ListPromptsResult>> {
        ready(Ok(ListPromptsResult::with_all_items(prompts::list())))
    }

    fn get_prompt(
        &self,
        request: GetPromptRequestParams,
        _: Context,
    ) -> impl Future<Output = McpResult<GetPromptResponse>> {
        let project = request
            .arguments
            .as_ref()
            .and_then(|arguments| arguments.get("project")?.as_str());
        let unknown =
            || ErrorData::invalid_params(format!("unknown prompt: {}", request.name), None);
        let prompt = prompts::get(&request.name, project);
        ready(prompt.map(Into::into).ok_or_else(unknown))
    }

    async fn on_roots_list_changed(&self, _: NotificationContext<RoleServer>) {
        *lock(&self.root) = Arc::default();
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

        let client = ClientId::of(&context);
        let session = client.name().to_owned();
        let mut arguments = request.arguments.map_or_else(|| json!({}), Value::Object);
        let unknown = prepare(&request.name, &mut arguments);
        let ignored = unknown_fields_warning(&unknown);
        let root = self.root(&context).await;
        let pending_call = self.with_memory(client, move |memory| {
            memory.start_session(&session);
            if let Some(root) = root {
                memory.set_root(root);
            }
            call(memory, &request.name, &arguments, &unknown)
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

    fn list_resources(
        &self,
        _: Page,
        _: Context,
    ) -> impl Future<Output = McpResult<ListResourcesResult>> {
        let graph = Resource::new(RESOURCE_URI, "knowledge-graph")
            .with_title("Knowledge Graph")
            .with_description("All facts, as entities and the relations between them")
            .with_mime_type("application/json");
        ready(Ok(ListResourcesResult::with_all_items(vec![graph])))
    }

    async fn read_resource(
        &self,
        request: ReadResourceRequestParams,
        context: Context,
    ) -> McpResult<ReadResourceResponse> {
        if request.uri != RESOURCE_URI {
            let message = format!("Resource {} not found", request.uri);
            return Err(ErrorData::invalid_params(message, None));
        }
        let read = self
            .with_memory(ClientId::of(&context), |memory| {
                let graph = as_text(&memory.primary().view()?.graph());
                Ok((graph, memory.is_only_shared()))
            })
            .await?;
        let (text, is_shared) =
            read.map_err(|error| ErrorData::internal_error(error.to_string(), None))?;
        let text = ResourceContents::text(text, RESOURCE_URI);
        let mut contents = vec![text.with_mime_type("application/json")];
        contents
            .extend(is_shared.then(|| ResourceContents::text(SHARED_TEXT_NOTICE, RESOURCE_URI)));
        Ok(ReadResourceResult::new(contents).into())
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
                self.watch(ClientId::of(context.request_context()), move || {
                    // Sending fails only if the subscription has ended.
                    let _ = runtime.block_on(sink.notify_resource_updated(RESOURCE_URI));
                })
            });

        let cancellation = &context.request_context().ct;
        match self.input_closed.clone() {
            Some(mut input_closed) => {
                let end_of_input = input_closed.wait_for(|closed| *closed);
                cancellation.run_until_cancelled(end_of_input).await;
            }
            None => cancellation.cancelled().await,
        }
        Ok(())
    }

    fn subscribe(
        &self,
        request: SubscribeRequestParams,
        context: Context,
    ) -> impl Future<Output = McpResult<()>> {
        let mut subscription = lock(&self.subscription);
        if request.uri == RESOURCE_URI && subscription.is_none() {
            let runtime = Handle::current();
            *subscription = Some(self.watch(ClientId::of(&context), move || {
                let update = ResourceUpdatedNotificationParam::new(RESOURCE_URI);
                // Sending fails only if the client has gone.
                let _ = runtime.block_on(context.peer.notify_resource_updated(update));
            }));
        }
        ready(Ok(()))
    }

    fn unsubscribe(
        &self,
        request: UnsubscribeRequestParams,
        _: Context,
    ) -> impl Future<Output = McpResult<()>> {
        if request.uri == RESOURCE_URI {
            *lock(&self.subscription) = None;
        }
        ready(Ok(()))
    }
}

/// Notifies the client of local and remote changes for as long as it is subscribed.
fn report_changes(
    clients: &Clients,
    client: &ClientId,
    subscription: &Weak<()>,
    notify: impl Fn(),
) {
    let space = loop {
        match clients.open(client) {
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
