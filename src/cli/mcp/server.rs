//! The Model Context Protocol on stdin and stdout: tools, one resource, and notifications when it changes.

use std::fmt::Display;
use std::sync::{Arc, Mutex, Weak};
use std::thread;
use std::time::Duration;

use rmcp::model::{
    CallToolRequestParams, CallToolResponse, CallToolResult, ContentBlock, Implementation,
    ListResourcesResult, ListToolsResult, PaginatedRequestParams, ReadResourceRequestParams,
    ReadResourceResponse, ReadResourceResult, Resource, ResourceContents,
    ResourceUpdatedNotificationParam, ServerCapabilities, ServerConfig, SubscribeRequestParams,
    Tool, UnsubscribeRequestParams,
};
use rmcp::service::{Peer, RequestContext, ServerInitializeError};
use rmcp::{ErrorData, RoleServer, ServerHandler, ServiceExt, transport};
use serde_json::{Value, json};
use tokio::runtime::Handle;

use super::tools::{self, Returned, call, prepare};
use super::{CHECK, Opening};
use crate::memory::Memory;
use crate::{Code, Failure, Result, host_name, ignored, lock};

const RESOURCE: &str = "memory://knowledge-graph";
const INSTRUCTIONS: &str = "This memory is shared by all assistants of the user, on all of their machines. Look \
     here before you ask for something that the user may have said before, and remember what will matter later.";

/// Answers the client until it closes the connection.
pub async fn run(memory: Arc<Opening>) -> Result<()> {
    let failed = |error: &dyn Display| Failure::new(Code::Io, error.to_string());
    let server = Server { memory, subscription: Mutex::default() };
    match server.serve(transport::stdio()).await {
        // The client closed the connection before initializing.
        Err(ServerInitializeError::ConnectionClosed(_)) => Ok(()),
        Err(error) => Err(failed(&error)),
        Ok(service) => service.waiting().await.map(drop).map_err(|error| failed(&error)),
    }
}

struct Server {
    memory: Arc<Opening>,
    /// The client is notified of changes until this is dropped.
    subscription: Mutex<Option<Arc<()>>>,
}

impl Server {
    /// Uses the memory on a thread that may wait for it.
    async fn ask<T: Send + 'static>(
        &self,
        ask: impl FnOnce(&Memory) -> Result<T> + Send + 'static,
    ) -> Answered<Result<T>> {
        let memory = self.memory.clone();
        let answer = tokio::task::spawn_blocking(move || ask(&memory.open()?.1)).await;
        answer.map_err(|_| ErrorData::internal_error("the call has failed", None))
    }
}

type Page = Option<PaginatedRequestParams>;
type Client = Peer<RoleServer>;
type Context = RequestContext<RoleServer>;
type Answered<T> = Result<T, ErrorData>;

impl ServerHandler for Server {
    fn get_info(&self) -> ServerConfig {
        let capabilities = ServerCapabilities::builder()
            .enable_tools()
            .enable_resources()
            .enable_resources_subscribe()
            .build();
        ServerConfig::new(capabilities)
            .with_server_info(Implementation::new("consilience", env!("CARGO_PKG_VERSION")))
            .with_instructions(INSTRUCTIONS)
    }

    async fn list_tools(&self, _: Page, _: Context) -> Answered<ListToolsResult> {
        let tools: Vec<Tool> = serde_json::from_str(tools::ALL).expect("a test reads them");
        Ok(ListToolsResult::with_all_items(tools))
    }

    async fn call_tool(
        &self,
        request: CallToolRequestParams,
        context: Context,
    ) -> Answered<CallToolResponse> {
        let info = context.peer.peer_info();
        let client = info.as_ref().map_or("assistant", |info| &info.client_info.name);
        let session = format!("{client}@{}", host_name());
        let mut arguments = request.arguments.map_or_else(|| json!({}), Value::Object);
        let ignored = ignored(&prepare(&request.name, &mut arguments));
        let called = self.ask(move |memory| {
            memory.start_session(&session);
            call(memory, &request.name, &arguments)
        });
        Ok(match called.await? {
            Ok(Returned { data, text, notes }) => {
                let texts = [text].into_iter().chain(ignored).chain(notes);
                let mut result = CallToolResult::success(texts.map(ContentBlock::text).collect());
                result.structured_content = Some(data);
                result.is_error = None;
                result
            }
            Err(failure) => CallToolResult::error(vec![ContentBlock::text(failure.message)]),
        }
        .into())
    }

    async fn list_resources(&self, _: Page, _: Context) -> Answered<ListResourcesResult> {
        let graph = Resource::new(RESOURCE, "knowledge-graph")
            .with_title("Knowledge Graph")
            .with_description("All memories: the entities, and how they are connected")
            .with_mime_type("application/json");
        Ok(ListResourcesResult::with_all_items(vec![graph]))
    }

    async fn read_resource(
        &self,
        request: ReadResourceRequestParams,
        _: Context,
    ) -> Answered<ReadResourceResponse> {
        if request.uri != RESOURCE {
            let message = format!("Resource {} not found", request.uri);
            return Err(ErrorData::invalid_params(message, None));
        }
        let read = self.ask(|memory| Ok(tools::as_text(&memory.known()?.graph()))).await?;
        let text = read.map_err(|failure| ErrorData::internal_error(failure.message, None))?;
        let text = ResourceContents::text(text, RESOURCE);
        Ok(ReadResourceResult::new(vec![text.with_mime_type("application/json")]).into())
    }

    async fn subscribe(&self, request: SubscribeRequestParams, context: Context) -> Answered<()> {
        if request.uri == RESOURCE {
            let subscription = Arc::new(());
            let (memory, runtime) = (self.memory.clone(), Handle::current());
            let is_wanted = Arc::downgrade(&subscription);
            thread::spawn(move || report_changes(&memory, &context.peer, &is_wanted, &runtime));
            *lock(&self.subscription) = Some(subscription);
        }
        Ok(())
    }

    async fn unsubscribe(&self, request: UnsubscribeRequestParams, _: Context) -> Answered<()> {
        if request.uri == RESOURCE {
            *lock(&self.subscription) = None;
        }
        Ok(())
    }
}

/// Notifies the client of each change, here and on other nodes, while it is subscribed.
fn report_changes(memory: &Opening, client: &Client, subscription: &Weak<()>, runtime: &Handle) {
    let space = loop {
        match memory.open() {
            Ok((_, memory)) => break memory.space.clone(),
            Err(_) if subscription.strong_count() == 0 => return,
            Err(_) => thread::sleep(CHECK),
        }
    };
    let mut watch = space.watch(space.cursor().ok());
    while subscription.strong_count() > 0 {
        match watch.next_within(CHECK) {
            Ok(None) => {}
            Ok(Some(_)) if subscription.strong_count() == 0 => return,
            Ok(Some(_)) => {
                // One notification is enough for all changes that are there.
                while let Ok(Some(_)) = watch.next_within(Duration::ZERO) {}
                let update = ResourceUpdatedNotificationParam::new(RESOURCE);
                // If it fails, the client has gone.
                drop(runtime.block_on(client.notify_resource_updated(update)));
            }
            Err(_) => thread::sleep(CHECK),
        }
    }
}
