//! Accepts HTTP connections, and limits their number and lifetime.
//!
//! Each connection serves one request. It holds one of [`MAX_CONNECTIONS`] slots for at most
//! [`CONNECTION_TIMEOUT`], after which it is closed, unless its handler has moved it to another
//! pool with [`Connection::lift_timeout`].

use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::http::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::sleep;

use super::write_timeout::WriteTimeout;

/// Maximum number of concurrent connections that are subject to the timeout. Further clients wait.
const MAX_CONNECTIONS: usize = 64;
/// The time that a client has to send its request and to read the response.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(10);
/// Any connection is closed if the client accepts no data for this long.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a request head, in bytes.
const MAX_HEAD_BYTES: usize = 16 * 1024;

/// The connection on which a request arrived, as an extension of the request.
#[derive(Clone)]
pub struct Connection {
    address: IpAddr,
    guards: mpsc::Sender<Box<dyn Send>>,
}

impl Connection {
    /// Returns the address of the client.
    pub fn address(&self) -> IpAddr {
        self.address
    }

    /// Exempts the connection from the timeout and frees its slot. `guard` is dropped when the
    /// connection closes, and must hold a slot in another bounded pool.
    pub fn lift_timeout(&self, guard: impl Send + 'static) {
        // Sending fails only if the connection has closed.
        let _ = self.guards.try_send(Box::new(guard));
    }
}

/// Serves `routes` until the runtime stops.
pub async fn accept(listener: TcpListener, routes: Router) {
    let slots = Arc::new(Semaphore::new(MAX_CONNECTIONS));
    while let Ok(slot) = slots.clone().acquire_owned().await {
        let Ok((stream, client)) = listener.accept().await else {
            // Too many open files, for example.
            sleep(Duration::from_millis(100)).await;
            continue;
        };
        tokio::spawn(serve(stream, client.ip(), routes.clone(), slot));
    }
}

async fn serve(stream: TcpStream, address: IpAddr, routes: Router, slot: OwnedSemaphorePermit) {
    let (guards, mut guard_receiver) = mpsc::channel(1);
    let connection = Connection { address, guards };
    let routes = TowerToHyperService::new(routes);
    let service = service_fn(move |mut request: Request<Incoming>| {
        request.extensions_mut().insert(connection.clone());
        routes.call(request)
    });

    let stream = TokioIo::new(WriteTimeout::new(stream, WRITE_TIMEOUT));
    let mut http = http1::Builder::new();
    http.keep_alive(false).max_buf_size(MAX_HEAD_BYTES);
    // An error from `exchange` means that the client disconnected, stalled or did not speak HTTP.
    let mut exchange = pin!(http.serve_connection(stream, service));
    let _guard = tokio::select! {
        biased;
        _ = &mut exchange => return,
        Some(guard) = guard_receiver.recv() => guard,
        () = sleep(CONNECTION_TIMEOUT) => return,
    };

    drop(slot);
    drop(exchange.await);
}
