//! Reads the files of a model repository from Hugging Face, or from the mirror in `HF_ENDPOINT`.

use std::env;
use std::io::Read;
use std::sync::Arc;
use std::time::Duration;

use ureq::tls::{Certificate, RootCerts, TlsConfig};
use ureq::{Agent, http::StatusCode};

use crate::error::{Error, ErrorKind, Result, require};

const DEFAULT_ENDPOINT: &str = "https://huggingface.co";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the server may send nothing. A mirror may first have to fetch the file itself.
const READ_TIMEOUT: Duration = Duration::from_mins(2);

/// One revision of a repository.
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

        let config = Agent::config_builder()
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
        let url = format!("{}/{file}", self.base_url);
        let failure = |kind, why: String| {
            Error::new(kind, format!("cannot download {}: {why}", redacted(&url)))
        };

        let response = self.agent.get(&url).call();
        let response =
            response.map_err(|error| failure(ErrorKind::Unreachable, error.to_string()))?;
        match response.status() {
            StatusCode::OK => Ok(Some(Content {
                size: response.body().content_length(),
                reader: Box::new(response.into_body().into_reader()),
            })),
            StatusCode::NOT_FOUND => Ok(None),
            status @ (StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN) => Err(failure(
                ErrorKind::Rejected,
                format!("{status}: the model does not exist, or is not public"),
            )),
            status => Err(failure(ErrorKind::Unreachable, status.to_string())),
        }
    }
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
