//! The route of the MCP endpoint, and its limits on concurrent requests.
//!
//! Tool calls and notification streams can outlast the connection timeout. Once an authenticated
//! request has arrived in full, its connection moves to one of two pools. The pools are separate
//! from each other and from the web UI, so that streams cannot starve calls or health checks.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use axum::{Extension, Router};
use http_body_util::LengthLimitError;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::access::MCP_PATH;
use super::connections::Connection;
use crate::interfaces::mcp::Opener;
use crate::interfaces::mcp::http::{Endpoint, MAX_BODY_BYTES, opens_stream};
use crate::support::json::well_formed;

/// Maximum number of concurrent requests, other than streams. The limits on connections add up to
/// less than the 256 open files that macOS allows by default.
const MAX_CALLS: usize = 32;
/// Maximum number of open notification streams. A client usually keeps one.
const MAX_STREAMS: usize = 64;
/// How long a call waits for a slot. Less than the connection timeout, so that it gets a response.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(5);

struct Route {
    endpoint: Endpoint,
    call_slots: Arc<Semaphore>,
    stream_slots: Arc<Semaphore>,
}

/// Returns a router for the MCP endpoint. The caller must add the access checks.
pub fn routes(opener: Opener) -> Router {
    let route = Route {
        endpoint: Endpoint::new(opener),
        call_slots: Arc::new(Semaphore::new(MAX_CALLS)),
        stream_slots: Arc::new(Semaphore::new(MAX_STREAMS)),
    };
    Router::new()
        .route(MCP_PATH, any(handle))
        .with_state(Arc::new(route))
}

async fn handle(
    State(route): State<Arc<Route>>,
    Extension(connection): Extension<Connection>,
    request: Request,
) -> Response {
    // Read the body while the connection timeout still applies.
    let (head, body) = request.into_parts();
    let request = match to_bytes(body, MAX_BODY_BYTES).await {
        Ok(body) => Request::from_parts(head, Body::from(well_formed(&body).into_owned())),
        Err(error) => return unreadable_body(&error),
    };

    let slot = if opens_stream(&request) {
        let slot = route.stream_slots.clone().try_acquire_owned();
        slot.map_err(|_| format!("{MAX_STREAMS} notification streams are already open\n"))
    } else {
        let slot = timeout(QUEUE_TIMEOUT, route.call_slots.clone().acquire_owned()).await;
        let slot = slot.ok().and_then(Result::ok);
        slot.ok_or_else(|| format!("{MAX_CALLS} requests are already running\n"))
    };
    let slot = match slot {
        Ok(slot) => slot,
        Err(message) => {
            let retry = [(header::RETRY_AFTER, "5")];
            return (StatusCode::SERVICE_UNAVAILABLE, retry, message).into_response();
        }
    };

    let session = route.endpoint.enter_session(request.headers()).await;
    connection.lift_timeout((slot, session));
    route.endpoint.handle(request, connection.address()).await
}

fn unreadable_body(error: &axum::Error) -> Response {
    if error
        .source()
        .is_some_and(<dyn Error>::is::<LengthLimitError>)
    {
        let message = format!("the request body is larger than {MAX_BODY_BYTES} bytes\n");
        (StatusCode::PAYLOAD_TOO_LARGE, message).into_response()
    } else {
        let message = format!("cannot read the request body: {error}\n");
        (StatusCode::BAD_REQUEST, message).into_response()
    }
}
