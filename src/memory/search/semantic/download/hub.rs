//! Reads the files of a model repository from Hugging Face, or from the mirror in `HF_ENDPOINT`.

use std::env;
use std::io::{self, Read};
use std::sync::Arc;
use std::thread::sleep;
use std::time::Duration;

use ureq::config::RedirectAuthHeaders;
use ureq::http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use ureq::tls::{Certificate, RootCerts, TlsConfig};
use ureq::{Agent, Body, BodyReader};
use url::{Host, Url};

use super::proxy;
use crate::error::{Error, ErrorKind, Result, require};

const DEFAULT_ENDPOINT: &str = "https://huggingface.co";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the server may send nothing. A mirror may first have to fetch the file itself.
const READ_TIMEOUT: Duration = Duration::from_mins(2);
/// How often a request is repeated, and how often a transfer resumes without getting further.
const RETRIES: u32 = 3;
/// The first pause before a retry. It doubles, unless the server names one.
const RETRY_DELAY: Duration = Duration::from_millis(250);
const RETRY_DELAY_MAX: Duration = Duration::from_mins(1);

/// The body of a file, which resumes where a connection breaks off.
struct Transfer {
    hub: Hub,
    file: String,
    body: BodyReader<'static>,
    /// Tells whether a later response is for the same content.
    etag: Option<HeaderValue>,
    position: u64,
}

/// One revision of a repository.
#[derive(Clone)]
pub struct Hub {
    agent: Agent,
    base_url: String,
}

/// An open file of a repository.
pub struct Content {
    pub reader: Box<dyn Read>,
    /// The size in bytes, if it is known in advance.
    pub size: Option<u64>,
}

impl Hub {
    /// Prepares requests with the system's certificates, and with the proxy that the environment
    /// names. `name` must have passed [`is_repository_name`].
    pub fn new(name: &str, revision: &str) -> Result<Self> {
        let endpoint = env::var("HF_ENDPOINT").ok();
        let endpoint = endpoint.filter(|endpoint| !endpoint.is_empty());
        let endpoint = endpoint.as_deref().unwrap_or(DEFAULT_ENDPOINT);
        let is_https = endpoint.starts_with("https://");
        require(
            is_https || endpoint.starts_with("http://"),
            ErrorKind::Usage,
            format!("HF_ENDPOINT must start with https:// or http://, but is {endpoint:?}"),
        )?;

        let roots = rustls_native_certs::load_native_certs().certs;
        require(
            !is_https || !roots.is_empty(),
            ErrorKind::Io,
            "found no root certificates: install them, or name a file in SSL_CERT_FILE",
        )?;
        let roots = roots
            .iter()
            .map(|der| Certificate::from_der(der).to_owned());
        #[expect(
            deprecated,
            reason = "the alternative, aws-lc, is a second large C library"
        )]
        let provider = rustls::crypto::ring::default_provider();
        let tls = TlsConfig::builder()
            .unversioned_rustls_crypto_provider(Arc::new(provider))
            .root_certs(RootCerts::Specific(Arc::new(roots.collect())))
            .build();

        let url = endpoint
            .parse()
            .map_err(|_| Error::new(ErrorKind::Usage, "HF_ENDPOINT is not a URL"))?;
        let config = Agent::config_builder()
            .proxy(proxy::for_url(&url)?)
            .redirect_auth_headers(RedirectAuthHeaders::SameHost)
            .tls_config(tls)
            // A redirect must not downgrade the connection.
            .https_only(is_https)
            .http_status_as_error(false)
            .user_agent(concat!("consilience/", env!("CARGO_PKG_VERSION")))
            .timeout_resolve(Some(CONNECT_TIMEOUT))
            .timeout_connect(Some(CONNECT_TIMEOUT))
            .timeout_per_read(Some(READ_TIMEOUT))
            .build();
        let endpoint = endpoint.trim_end_matches('/');
        Ok(Self {
            agent: config.new_agent(),
            base_url: format!("{endpoint}/{name}/resolve/{revision}"),
        })
    }

    /// Starts to download a file. Returns `None` if the repository does not have it.
    pub fn open(&self, file: &str) -> Result<Option<Content>> {
        Ok(self.request(file, 0)?.map(|response| Content {
            size: response.body().content_length(),
            reader: Box::new(Transfer {
                hub: self.clone(),
                file: file.into(),
                etag: response.headers().get(header::ETAG).cloned(),
                body: response.into_body().into_reader(),
                position: 0,
            }),
        }))
    }

    /// Requests a file from the byte `start` on. Tries again while the server is busy.
    fn request(&self, file: &str, start: u64) -> Result<Option<Response<Body>>> {
        let url = format!("{}/{file}", self.base_url);
        let failure = |kind, why: String| {
            let proxy = self
                .agent
                .config()
                .proxy()
                .map(|proxy| format!(" through the proxy {}", proxy.host()));
            Error::new(
                kind,
                format!(
                    "cannot download {}{}: {why}",
                    redacted(&url),
                    proxy.unwrap_or_default()
                ),
            )
        };

        let mut retries = 0;
        loop {
            let mut request = self.agent.get(&url);
            if let Ok(token) = env::var("HF_TOKEN")
                && !token.is_empty()
                && is_confidential(&url, self.agent.config().proxy().is_some())
            {
                request = request.header(header::AUTHORIZATION, format!("Bearer {}", token.trim()));
            }
            if start > 0 {
                request = request.header(header::RANGE, format!("bytes={start}-"));
            }
            let response = request
                .call()
                .map_err(|error| failure(ErrorKind::Unreachable, error.to_string()))?;

            let status = response.status();
            let is_busy = status == StatusCode::TOO_MANY_REQUESTS || status.is_server_error();
            match status {
                StatusCode::OK | StatusCode::PARTIAL_CONTENT => return Ok(Some(response)),
                StatusCode::NOT_FOUND => return Ok(None),
                StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
                    let why =
                        "the model does not exist, or is not public and needs HF_TOKEN and HTTPS";
                    return Err(failure(ErrorKind::Rejected, format!("{status}: {why}")));
                }
                _ if is_busy => {}
                _ => return Err(failure(ErrorKind::Unreachable, status.to_string())),
            }

            let requested = requested_delay(status, response.headers());
            if retries == RETRIES {
                let why = match requested {
                    Some(delay) => format!("{status}: try again in {} s", delay.as_secs()),
                    None => status.to_string(),
                };
                return Err(failure(ErrorKind::Unreachable, why));
            }
            let delay = requested.unwrap_or(RETRY_DELAY * (1 << retries));
            sleep(delay.min(RETRY_DELAY_MAX));
            retries += 1;
        }
    }
}

impl Transfer {
    fn resume(&mut self) -> io::Result<()> {
        let response = self
            .hub
            .request(&self.file, self.position)
            .map_err(io::Error::other)?;
        let response =
            response.filter(|response| response.headers().get(header::ETAG) == self.etag.as_ref());
        let response =
            response.ok_or_else(|| io::Error::other("the file has changed on the server"))?;

        // A server can ignore the range.
        let repeated = if response.status() == StatusCode::OK {
            self.position
        } else {
            0
        };
        self.body = response.into_body().into_reader();
        io::copy(&mut self.body.by_ref().take(repeated), &mut io::sink()).map(drop)
    }
}

impl Read for Transfer {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut result = self.body.read(buffer);
        for retries in 0..RETRIES {
            if result.is_err() {
                sleep(RETRY_DELAY * (1 << retries));
                result = self.resume().and_then(|()| self.body.read(buffer));
            }
        }
        result.inspect(|count| self.position += *count as u64)
    }
}

/// Returns the wait that a busy server asks for. Hugging Face names the end of its window in
/// `RateLimit: "resolvers";r=0;t=55`, which matters only once the limit is reached.
fn requested_delay(status: StatusCode, headers: &HeaderMap) -> Option<Duration> {
    let text = |name: &str| headers.get(name)?.to_str().ok();
    let seconds = |text: &str| text.parse().ok().map(Duration::from_secs);
    if let Some(delay) = text("retry-after").and_then(seconds) {
        return Some(delay);
    }
    let limit = text("ratelimit").filter(|_| status == StatusCode::TOO_MANY_REQUESTS)?;
    limit
        .split([';', ','])
        .find_map(|part| seconds(part.trim().strip_prefix("t=")?))
}

/// Whether `name` has the form `OWNER/NAME`, and is safe to put in a URL.
pub fn is_repository_name(name: &str) -> bool {
    let is_part = |part: &str| {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        part.starts_with(|first: char| first.is_ascii_alphanumeric())
            && part.bytes().all(is_allowed)
    };
    name.split_once('/')
        .is_some_and(|(owner, name)| is_part(owner) && is_part(name))
}

/// Removes the user name and password that the URL of a mirror may contain.
fn redacted(url: &str) -> String {
    match (url.split_once("://"), url.rsplit_once('@')) {
        (Some((scheme, _)), Some((_, rest))) => format!("{scheme}://{rest}"),
        _ => url.into(),
    }
}

/// Returns whether a request is encrypted or stays on this machine, so that it may carry a token.
fn is_confidential(url: &str, has_proxy: bool) -> bool {
    Url::parse(url).is_ok_and(|url| {
        let is_loopback = url.host().is_some_and(|host| match host {
            Host::Domain(name) => name == "localhost",
            Host::Ipv4(address) => address.is_loopback(),
            Host::Ipv6(address) => address.is_loopback(),
        });
        url.scheme() == "https" || is_loopback && !has_proxy
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_never_crosses_the_network_unencrypted() {
        assert!(is_confidential("https://mirror.example/a", true));
        assert!(is_confidential("http://[::1]:8080/a", false));
        assert!(!is_confidential("http://127.0.0.1/a", true));
        assert!(!is_confidential("http://mirror.example/a", false));
        assert!(!is_confidential("http://localhost@192.0.2.1/a", false));
    }
}
