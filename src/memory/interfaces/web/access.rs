//! The access policy of the HTTP server: tokens, checks against DNS rebinding and CSRF, and
//! security headers.

use std::fs;
use std::io::{self, Write};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use axum::extract::{Request, State};
use axum::http::header::{self, HeaderMap, HeaderName};
use axum::http::{Method, StatusCode, Version, uri::Authority};
use axum::middleware::Next;
use axum::response::{Html, IntoResponse, Response};
use consilience::platform::{self, Visibility};
use constant_time_eq::constant_time_eq;

use crate::error::{Error, ErrorKind, Result};

/// The file in the store directory that holds the token.
const TOKEN_FILE: &str = "http.token";

/// The Content Security Policy of the web UI. Scripts and styles are inline, requests may only go
/// to this server, and Trusted Types keep text from becoming markup in browsers that support them.
const PAGE_POLICY: &str = "default-src 'none'; script-src 'unsafe-inline'; style-src 'unsafe-inline'; \
     img-src data:; connect-src 'self'; base-uri 'none'; form-action 'none'; \
     frame-ancestors 'none'; require-trusted-types-for 'script'";

/// What a browser gets in place of any page if its token is missing or out of date.
const LOCKED_PAGE: &str = include_str!("page/locked.html");

/// The path of the MCP endpoint, which has a stricter policy than the other paths.
pub const MCP_PATH: &str = "/mcp";

/// The path of the health check.
pub const HEALTH_PATH: &str = "/health";
/// The path of the metrics with series for every space.
pub const METRICS_PATH: &str = "/metrics";
/// The path of the metrics whose size does not depend on the number of spaces.
pub const METRICS_SUMMARY_PATH: &str = "/metrics/summary";
/// The only paths that can be read without a token. Every account of the machine can connect to a
/// loopback address, so these must show no texts, and no ids of patterns.
const MONITORING_PATHS: [&str; 3] = [HEALTH_PATH, METRICS_PATH, METRICS_SUMMARY_PATH];

/// Minimum token length. Shorter tokens could be guessed.
const MIN_TOKEN_LEN: usize = 16;

/// The access policy of the server.
pub struct Access {
    /// The loopback address at which [`MONITORING_PATHS`] need no token. `None` if the user
    /// supplied a token.
    local: Option<IpAddr>,
    /// Whether the status code of the health check needs no token, which the probes of
    /// orchestrators cannot send. On loopback, a user supplies a token to protect monitoring too.
    answers_probes: bool,
    /// The token that all other requests must present.
    token: String,
    /// The file from which the token was read.
    token_file: Option<PathBuf>,
}

impl Access {
    /// Uses the user's token, or else the one in the store directory. Fails if the user's token is
    /// invalid, or if there is none and `address` is not a loopback address.
    pub fn new(address: SocketAddr, user_token: Option<String>, folder: &Path) -> Result<Self> {
        // A secret from a file usually ends with a line break.
        let message = match user_token.map(|token| token.trim().to_owned()) {
            Some(token) if is_valid_token(&token) => {
                return Ok(Self {
                    local: None,
                    answers_probes: !address.ip().is_loopback(),
                    token,
                    token_file: None,
                });
            }
            None if address.ip().is_loopback() => {
                let (token, token_file) = load_or_create_token(folder)?;
                return Ok(Self {
                    local: Some(address.ip()),
                    answers_probes: false,
                    token,
                    token_file,
                });
            }
            Some(_) => format!(
                "the HTTP token needs at least {MIN_TOKEN_LEN} characters: letters, digits, - . _ ~"
            ),
            None => format!(
                "cannot serve HTTP at {address} without a token, because other machines can reach it: \
                 set CONSILIENCE_HTTP_TOKEN, or use 127.0.0.1"
            ),
        };
        Err(Error::new(ErrorKind::Usage, message))
    }

    /// Returns the token that authorizes requests.
    pub fn token(&self) -> &str {
        &self.token
    }

    /// Returns the file that holds the token, if there is one.
    pub fn token_file(&self) -> Option<&Path> {
        self.token_file.as_deref()
    }

    /// Whether a request gets the status code of the health check, and nothing else.
    fn is_probe(&self, request: &Request) -> bool {
        self.answers_probes
            && is_read(request)
            && request.uri().path() == HEALTH_PATH
            && given_token(request).is_none()
    }

    /// Returns the error response for a request that is not allowed, or `None` if it is allowed.
    fn refuse(&self, request: &Request) -> Option<Response> {
        if request.uri().path() == MCP_PATH {
            return self.refuse_mcp(request.headers());
        }

        let header = |name| {
            request
                .headers()
                .get(name)
                .and_then(|value| value.to_str().ok())
        };
        let is_read = is_read(request);
        if let Some(ip) = self.local
            && is_read
            && MONITORING_PATHS.contains(&request.uri().path())
        {
            // Check the Host header to prevent DNS rebinding.
            let host = header(header::HOST).and_then(|host| host.parse::<Authority>().ok());
            // The header is optional in HTTP/1.0, but browsers always send it.
            let is_legacy_client = request.version() == Version::HTTP_10
                && !request.headers().contains_key(header::HOST);
            let is_local = is_legacy_client
                || host.is_some_and(|host| {
                    let host = host.host().trim_matches(['[', ']']);
                    host.eq_ignore_ascii_case("localhost") || host.parse() == Ok(ip)
                });
            let message =
                format!("use the host {ip} or localhost, or start the server with --http-token\n");
            return (!is_local).then(|| (StatusCode::FORBIDDEN, message).into_response());
        }

        // Reject cross-site writes (CSRF), in case another site has learned the token.
        let site = header(HeaderName::from_static("sec-fetch-site"));
        if !is_read && site.is_some_and(|site| site != "same-origin") {
            let refusal = (StatusCode::FORBIDDEN, "cross-site writes are not allowed\n");
            return Some(refusal.into_response());
        }

        let message = "missing or invalid token: run `consilience open`, or add ?token=TOKEN to \
            this URL, with the value of --http-token, or else of the file http.token in the store \
            directory\n";
        let refusal = self.require_token(given_token(request), message)?;
        if header(header::ACCEPT).is_some_and(|types| types.contains("text/html")) {
            let (mut head, _) = refusal.into_parts();
            head.headers.remove(header::CONTENT_TYPE);
            return Some((head, Html(LOCKED_PAGE)).into_response());
        }
        Some(refusal)
    }

    /// Applies the policy of the MCP endpoint: no foreign origin, and the token in the
    /// `Authorization` header of every request. A page that uses DNS rebinding passes neither
    /// check, so clients may use any host name.
    fn refuse_mcp(&self, headers: &HeaderMap) -> Option<Response> {
        if has_foreign_origin(headers) {
            let message = "requests from other origins are not allowed\n";
            return Some((StatusCode::FORBIDDEN, message).into_response());
        }

        let message = "missing or invalid token: send the header `Authorization: Bearer TOKEN`, \
            with the value of --http-token, or else of the file http.token in the store directory\n";
        self.require_token(bearer_token(headers), message)
    }

    /// Returns a 401 response with `message`, unless `given` is the token.
    fn require_token(&self, given: Option<&str>, message: &'static str) -> Option<Response> {
        let is_authorized = constant_time_eq(given.unwrap_or("").as_bytes(), self.token.as_bytes());
        let scheme = [(header::WWW_AUTHENTICATE, "Bearer")];
        (!is_authorized).then(|| (StatusCode::UNAUTHORIZED, scheme, message).into_response())
    }
}

fn is_read(request: &Request) -> bool {
    matches!(*request.method(), Method::GET | Method::HEAD)
}

/// Returns the token in the `Authorization` header, or else in the query.
fn given_token(request: &Request) -> Option<&str> {
    let mut query = request.uri().query().unwrap_or_default().split('&');
    bearer_token(request.headers()).or_else(|| query.find_map(|part| part.strip_prefix("token=")))
}

fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let header = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
    let (scheme, token) = header.split_once(' ')?;
    scheme
        .eq_ignore_ascii_case("bearer")
        .then_some(token.trim())
}

/// Returns whether a request names an origin other than this server's.
///
/// The server's own origin is the `Host` of the request, provided that this is an IP address or
/// `localhost`. Any other name could have been pointed at this server by DNS rebinding.
fn has_foreign_origin(headers: &HeaderMap) -> bool {
    let own_origin = headers
        .get(header::HOST)
        .and_then(|host| Authority::try_from(host.as_bytes()).ok())
        .filter(|authority| {
            let host = authority.host().trim_matches(['[', ']']);
            host.eq_ignore_ascii_case("localhost") || host.parse::<IpAddr>().is_ok()
        })
        .map(|authority| format!("http://{authority}"));

    let mut origins = headers.get_all(header::ORIGIN).iter();
    origins.any(|origin| own_origin.as_ref().is_none_or(|own| origin != own))
}

/// Middleware that enforces the access policy and adds security headers to every response.
pub async fn check(State(access): State<Arc<Access>>, request: Request, next: Next) -> Response {
    let response = match access.refuse(&request) {
        Some(_) if access.is_probe(&request) => next.run(request).await.status().into_response(),
        Some(refusal) => refusal,
        None => next.run(request).await,
    };
    let headers = [
        (header::CONTENT_SECURITY_POLICY, PAGE_POLICY),
        (header::CACHE_CONTROL, "no-store"),
        // The URL may contain the token.
        (header::REFERRER_POLICY, "no-referrer"),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    (headers, response).into_response()
}

/// Generates a token with 128 random bits. Fails if the system has no source of randomness.
pub fn random_token() -> io::Result<String> {
    let mut bytes = [0; 16];
    getrandom::fill(&mut bytes).map_err(io::Error::other)?;
    Ok(format!("{:032x}", u128::from_ne_bytes(bytes)))
}

/// Reads the token from the store directory, creating it if needed, and returns it with its file.
/// If the directory is not writable, each call returns a new token.
fn load_or_create_token(folder: &Path) -> io::Result<(String, Option<PathBuf>)> {
    let path = folder.join(TOKEN_FILE);
    let read = || {
        fs::read_to_string(&path)
            .ok()
            .filter(|token| is_valid_token(token))
            .map(|token| (token, Some(path.clone())))
    };
    if let Some(saved) = read() {
        return Ok(saved);
    }

    let token = random_token()?;
    if let Ok(mut file) = platform::replacement_file(folder, Visibility::Private)
        && file.write_all(token.as_bytes()).is_ok()
    {
        // Keep the existing file if another process has just created it.
        drop(platform::persist_new(file, &path));
    }
    Ok(read().unwrap_or((token, None)))
}

/// Returns the token file of the store in `directory` if it holds no valid token, with an error
/// that says what to do about it. Until then, each server uses a token of its own.
pub fn damaged_token_file(directory: &Path) -> Option<(PathBuf, Error)> {
    let path = directory.join(TOKEN_FILE);
    if is_valid_token(&String::from_utf8_lossy(&fs::read(&path).ok()?)) {
        return None;
    }
    let hint = "delete it, and the next server creates a token, which its clients then need";
    let message = format!("{} is damaged: not a valid token: {hint}", path.display());
    Some((path, Error::new(ErrorKind::Io, message)))
}

/// Returns whether a token is long enough and URL-safe.
fn is_valid_token(token: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._~".contains(&byte);
    token.len() >= MIN_TOKEN_LEN && token.bytes().all(is_allowed)
}
