//! The stdio transport, which serves the one client that started this process.

use std::fmt::Display;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{self, Poll, ready};

use rmcp::service::ServerInitializeError;
use rmcp::{ServiceExt, transport};
use tokio::io::{AsyncRead, ReadBuf};
use tokio::runtime::{self, Runtime};
use tokio::sync::watch;

use super::clients::{Clients, Opener};
use super::handler::Handler;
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
    // Dropping the runtime would wait for the read from stdin.
    let runtime: &'static Runtime = Box::leak(Box::new(runtime));
    let opener = Opener::new(open);
    runtime.spawn(async move { on_exit(run(opener).await) });
    Ok(())
}

/// Serves the client until it closes the connection.
async fn run(opener: Opener) -> Result<()> {
    let (stdin, stdout) = transport::stdio();
    let (closed, input_closed) = watch::channel(false);
    let handler = Handler::new(Arc::new(Clients::single(opener)), Some(input_closed));
    match handler.serve((Input { stdin, closed }, stdout)).await {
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
