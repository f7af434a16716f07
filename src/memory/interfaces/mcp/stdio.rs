//! The stdio transport, which serves the one client that started this process.

use std::fmt::Display;
use std::sync::Arc;
use std::{io, thread};

use consilience::write_json_line;
use rmcp::model::{ClientJsonRpcMessage, ServerJsonRpcMessage};
use rmcp::service::ServerInitializeError;
use rmcp::transport::Transport;
use rmcp::{RoleServer, ServiceExt};
use tokio::io::{AsyncWriteExt, Stdout, stdout};
use tokio::runtime::{self, Runtime};
use tokio::sync::{Mutex, mpsc, watch};
use tokio::task::JoinHandle;

use super::clients::{Clients, Opener};
use super::handler::Handler;
use super::lines::{self, Line};
use super::routing::ClientMemories;
use crate::error::{Error, ErrorKind, Result};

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
    // The runtime must outlive this call.
    let runtime: &'static Runtime = Box::leak(Box::new(runtime));
    let opener = Opener::new(open);
    runtime.spawn(async move { on_exit(run(opener).await) });
    Ok(())
}

/// Serves the client until it closes the connection.
async fn run(opener: Opener) -> Result<()> {
    let (closed, input_closed) = watch::channel(false);
    let handler = Handler::new(Arc::new(Clients::single(opener)), Some(input_closed));
    match handler.serve(Stdio::open(closed)?).await {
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

/// Reads messages from stdin with [`lines::read`], and writes them to stdout.
struct Stdio {
    input: mpsc::Receiver<Line>,
    output: Arc<Mutex<Stdout>>,
    /// Sends the answer to an invalid request. It is a task because rmcp may cancel `receive`.
    refusal: Option<JoinHandle<io::Result<()>>>,
}

impl Stdio {
    /// Starts a thread that reads stdin, and sets `closed` at the end of the input.
    ///
    /// When the client closes stdin, rmcp waits up to 5 seconds for pending requests without
    /// cancelling them. A `subscriptions/listen` request is always pending, so without `closed` it
    /// would delay every exit.
    fn open(closed: watch::Sender<bool>) -> io::Result<Self> {
        let (sender, input) = mpsc::channel(1);
        let read = move || {
            let mut stdin = io::stdin().lock();
            let report = |error: &io::Error| tracing::error!(%error, "cannot read stdin");
            while let Ok(Some(line)) = lines::read(&mut stdin).inspect_err(report)
                && sender.blocking_send(line).is_ok()
            {}
            closed.send_replace(true);
        };
        thread::Builder::new()
            .name("consilience-stdin".into())
            .spawn(read)?;

        Ok(Self {
            input,
            output: Arc::new(Mutex::new(stdout())),
            refusal: None,
        })
    }
}

impl Transport<RoleServer> for Stdio {
    type Error = io::Error;

    fn send(
        &mut self,
        message: ServerJsonRpcMessage,
    ) -> impl Future<Output = io::Result<()>> + Send + 'static {
        let output = self.output.clone();
        async move {
            let mut line = Vec::new();
            write_json_line(&mut line, &message)?;
            let mut output = output.lock().await;
            output.write_all(&line).await?;
            output.flush().await
        }
    }

    async fn receive(&mut self) -> Option<ClientJsonRpcMessage> {
        loop {
            if let Some(refusal) = &mut self.refusal {
                let sent = refusal.await;
                self.refusal = None;
                // Sending fails only if the client has gone.
                sent.ok()?.ok()?;
            }
            match self.input.recv().await? {
                Line::Message(message) => return Some(*message),
                Line::Refused(answer) => self.refusal = Some(tokio::spawn(self.send(*answer))),
            }
        }
    }

    async fn close(&mut self) -> io::Result<()> {
        self.output.lock().await.flush().await
    }
}
