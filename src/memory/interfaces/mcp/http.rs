//! The Streamable HTTP transport, for protocol revisions with and without sessions.
//!
//! The web server authenticates requests and limits their number before they get here.

use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::Arc;

use axum::body::{Body, Bytes};
use axum::extract::Request;
use axum::http::{HeaderMap, Method};
use axum::response::Response;
use consilience::escape_controls;
use http_body_util::BodyExt;
use rmcp::transport::common::http_header::{HEADER_MCP_METHOD, HEADER_SESSION_ID};
use rmcp::transport::streamable_http_server::session::local::LocalSessionManager;
use rmcp::transport::{StreamableHttpServerConfig, StreamableHttpService};

use super::clients::{ClientAddress, Clients, Opener};
use super::handler::Handler;
use super::sessions::{SessionGuard, Sessions};

/// Maximum size of a request body, in bytes. One call can carry many texts of up to 64 KiB.
pub const MAX_BODY_BYTES: usize = 4 * 1024 * 1024;

/// The MCP endpoint. Creating it does not access the store.
pub struct Endpoint {
    service: StreamableHttpService<Handler, LocalSessionManager>,
    sessions: Sessions,
}

impl Endpoint {
    pub fn new(opener: Opener) -> Self {
        let clients = Arc::new(Clients::many(opener));
        let new_handler = move || Ok(Handler::new(clients.clone(), None));
        let sessions = Sessions::new();
        // By default rmcp accepts only loopback host names, to protect servers without
        // authentication from DNS rebinding. That would refuse every client on another machine.
        let config = StreamableHttpServerConfig::default()
            .disable_allowed_hosts()
            .with_max_request_body_bytes(MAX_BODY_BYTES);
        Self {
            service: StreamableHttpService::new(new_handler, sessions.manager(), config),
            sessions,
        }
    }

    /// Prepares the session of a request. Keep the result until the response has been sent.
    pub async fn enter_session(&self, headers: &HeaderMap) -> Option<SessionGuard> {
        let Some(id) = headers.get(HEADER_SESSION_ID) else {
            // The request may start a session.
            self.sessions.make_room().await;
            return None;
        };
        self.sessions.touch(id.to_str().ok()?).await
    }

    /// Answers a request from the client at `address`.
    pub async fn handle(&self, mut request: Request, address: IpAddr) -> Response {
        request.extensions_mut().insert(ClientAddress(address));
        // Each frame is a whole message or event.
        let escape = |frame: Bytes| match str::from_utf8(&frame).map(escape_controls) {
            Ok(Cow::Owned(escaped)) => escaped.into(),
            _ => frame,
        };
        let response = self.service.handle(request).await;
        response.map(|body| Body::new(body.map_frame(move |frame| frame.map_data(escape))))
    }
}

/// Returns whether a request opens a notification stream, which only the client ends.
pub fn opens_stream(request: &Request) -> bool {
    // rmcp checks that the header matches the body.
    let method = request.headers().get(HEADER_MCP_METHOD);
    request.method() == Method::GET || method.is_some_and(|name| name == "subscriptions/listen")
}
