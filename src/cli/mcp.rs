//! `consilience mcp`: the memory of an assistant, over the Model Context Protocol.

pub mod files;
pub mod import;
mod notes;
mod tools;

use std::fmt::Display;
use std::io::{self, IsTerminal};
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, channel};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;
use std::{process, thread};

use consilience::exchange::Background;
use consilience::{Config, Store};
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
use tokio::runtime::{self, Handle, Runtime};

use self::tools::{Returned, call, prepare};
use super::cluster::host_name;
use super::http::Monitoring;
use super::memory::Memory;
use super::serve::keep_exchanging;
use super::signals::on_end;
use super::source::{open_or_create, space_of_assistant};
use super::{Cli, Code, Failure, Result, ensure, ignored, lock};

const RESOURCE: &str = "memory://knowledge-graph";
const INSTRUCTIONS: &str = "This memory is shared by all assistants of the user, on all of their machines. Look \
     here before you ask for something that the user may have said before, and remember what will matter later.";
/// How long one wait for changes takes, and the time between two attempts to open the memory.
const CHECK: Duration = Duration::from_secs(1);
/// The time between two attempts to show the page.
const PAGE_CHECK: Duration = Duration::from_secs(3);
/// After a signal, the process ends within this time, also if a shared folder or another process is slow. What was written
/// is durable.
const END_MAX: Duration = Duration::from_millis(1500);

#[derive(clap::Args)]
pub struct Mcp {
    /// Add memories from this file of a memory server, or from notes in Markdown: a file or a folder. Then exit
    #[arg(long, value_name = "PATH", conflicts_with = "export")]
    import: Option<PathBuf>,
    /// Only show what would be read
    #[arg(long, requires = "import")]
    dry_run: bool,
    /// Write all memories to this file, in the format of the official memory server, then exit
    #[arg(long, value_name = "FILE")]
    export: Option<PathBuf>,
    /// Also sync through this shared folder, with machines that are never on at the same time: see `exchange`
    #[arg(long, value_name = "FOLDER")]
    exchange: Option<PathBuf>,
    #[command(flatten)]
    monitoring: Monitoring,
}

pub fn mcp(options: Mcp, cli: &Cli) -> Result<()> {
    let memory = Arc::new(Opening { cli: cli.clone(), opened: Mutex::default() });
    if let Some(path) = &options.import {
        let found = import::read(path)?;
        if options.dry_run {
            return found.show(cli);
        }
        return ensure(files::import(&memory.open()?.1, path, found, cli)?, "");
    }
    if let Some(path) = &options.export {
        return files::export(&memory.open()?.1, path);
    }
    let (end, ended) = channel();
    let signal = end.clone();
    on_end(move || {
        let _ = signal.send(Ok(()));
        thread::sleep(END_MAX);
        process::exit(0);
    })?;
    let runtime = runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
    // It lives as long as the process, because a read of stdin cannot be interrupted.
    let runtime: &'static Runtime = Box::leak(Box::new(runtime));
    let server = Server { memory: memory.clone(), subscription: Mutex::default() };
    // The client gets its first answer before the memory is open.
    runtime.spawn(async move { end.send(server.run().await) });
    let mut shown = String::new();
    let store = loop {
        match memory.open() {
            Ok((store, _)) => break store,
            // Calls fail with the same message until the other process continues or ends.
            Err(Failure { code: Code::Locked, message }) if message != shown => {
                say!("{message}");
                shown = message;
            }
            Err(failure) if failure.code != Code::Locked => return Err(failure),
            Err(_) => {}
        }
        if let Ok(result) = ended.recv_timeout(CHECK) {
            return result;
        }
    };
    let exchange = connect(&store, options.exchange, cli.clone());
    if io::stdin().is_terminal() {
        say!("waiting for an assistant: add this command to its configuration");
    }
    let result = show_page(&options.monitoring, &store, cli.store()?, &ended);
    // Exchanges once more.
    drop(lock(&exchange).take());
    // Other threads still have it.
    store.close();
    result
}

/// The memory of a client that may call before the store is open.
struct Opening {
    cli: Cli,
    opened: Mutex<Option<(Store, Arc<Memory>)>>,
}

impl Opening {
    /// Opens the memory, unless it is open.
    fn open(&self) -> Result<(Store, Arc<Memory>)> {
        let mut opened = lock(&self.opened);
        if let Some(opened) = &*opened {
            return Ok(opened.clone());
        }
        let store = open_or_create(&self.cli)?;
        let memory = Arc::new(Memory::new(space_of_assistant(&self.cli, &store)?));
        Ok(opened.insert((store, memory)).clone())
    }
}

/// The sync through a shared folder, once it has started.
type Running = Arc<Mutex<Option<Background>>>;

/// Connects the store if it is in a cluster, and syncs it through a shared folder, as soon as no other process has it open.
/// Problems are printed: the memory works without other machines.
fn connect(store: &Store, folder: Option<PathBuf>, cli: Cli) -> Running {
    let running = Running::default();
    if store.is_attached() && folder.is_some() {
        let when = "this one syncs through the folder when that one has ended";
        say!("another process has the memory open: {when}");
    }
    let exchange = running.clone();
    store.when_opened(move |store| {
        let config = Config { name: host_name(), mdns: true, ..Config::default() };
        let connected = store.connect_when_needed(config);
        let started = keep_exchanging(store, folder, None, &cli);
        for error in connected.as_ref().err().into_iter().chain(started.as_ref().err()) {
            say!("not in sync with other machines: {error}");
        }
        *lock(&exchange) = started.unwrap_or_default();
    });
    running
}

/// Shows the page about the memories until the client has gone, if there is an address for it. While another assistant shows
/// it there, tries again, so that the page is there as long as any of them runs.
fn show_page(
    monitoring: &Monitoring,
    store: &Store,
    folder: &Path,
    ended: &Receiver<Result<()>>,
) -> Result<()> {
    let start = || monitoring.start(store, folder, &host_name());
    let mut started = start();
    if let Err(Failure { message, .. }) = &started {
        say!("{message}. If another assistant shows the page, this one continues when that ends");
    }
    while started.is_err() {
        if let Ok(result) = ended.recv_timeout(PAGE_CHECK) {
            return result;
        }
        started = start();
    }
    if let Ok(Some(page)) = &started {
        say!("to see and change what is remembered: {}", page.memories);
    }
    ended.recv().unwrap_or(Ok(()))
}

struct Server {
    memory: Arc<Opening>,
    /// The client is notified of changes until this is dropped.
    subscription: Mutex<Option<Arc<()>>>,
}

impl Server {
    /// Answers the client until it closes the connection.
    async fn run(self) -> Result<()> {
        let failed = |error: &dyn Display| Failure::new(Code::Io, error.to_string());
        match self.serve(transport::stdio()).await {
            // The client closed the connection before initializing.
            Err(ServerInitializeError::ConnectionClosed(_)) => Ok(()),
            Err(error) => Err(failed(&error)),
            Ok(service) => service.waiting().await.map(drop).map_err(|error| failed(&error)),
        }
    }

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
