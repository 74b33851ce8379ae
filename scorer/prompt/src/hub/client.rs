//! HTTP requests to the hub. Redirects are followed manually, because the first response's headers
//! name the commit, and the token must not be sent to another host.

use std::fs::File;
use std::io::{self, Read};
use std::sync::Arc;
use std::time::Duration;

use ureq::http::{HeaderMap, Method, Request, Response, Uri};
use ureq::tls::{Certificate, RootCerts, TlsConfig};
use ureq::{Agent, Body};

use super::{HubError, HubSettings, Proxies};

const MAX_REDIRECTS: usize = 5;

const COMMIT: &str = "x-repo-commit";

/// A download makes progress with each piece of this size.
const PIECE_BYTES: u64 = 4 << 10;

/// The largest token file that is read, in bytes.
const TOKEN_LIMIT: u64 = 16 << 10;

pub(super) struct Client<'a> {
    agent: Agent,
    endpoint: Uri,
    token: Option<String>,
    proxies: Proxies,
    timeout: Duration,
    note_progress: &'a dyn Fn(),
}

pub(super) struct FetchedFile {
    pub(super) content: Vec<u8>,
    /// The SHA-256 of a large file in hex, if the hub announces it.
    pub(super) sha256: Option<String>,
}

struct HubResponse {
    response: Response<Body>,
    url: String,
    sha256: Option<String>,
}

impl<'a> Client<'a> {
    pub(super) fn new(config: &HubSettings, note_progress: &'a dyn Fn()) -> Result<Self, HubError> {
        let bad = |reason: &str| HubError::Endpoint {
            endpoint: without_credentials(&config.endpoint),
            reason: reason.to_owned(),
        };
        let endpoint: Uri = config
            .endpoint
            .trim_end_matches('/')
            .parse()
            .map_err(|_| bad("no address"))?;
        if !matches!(endpoint.scheme_str(), Some("http" | "https")) || endpoint.host().is_none() {
            return Err(bad("it needs http or https and a host"));
        }

        #[expect(deprecated, reason = "see `common_server::tls::crypto_provider`")]
        let tls = TlsConfig::builder()
            .unversioned_rustls_crypto_provider(rustls::crypto::ring::default_provider().into())
            .root_certs(authorities());
        let settings = Agent::config_builder()
            .http_status_as_error(false)
            .max_redirects(0)
            .tls_config(tls.build())
            .user_agent(concat!("kvatlas/", env!("CARGO_PKG_VERSION")))
            .build();
        Ok(Self {
            agent: settings.new_agent(),
            endpoint,
            token: token(config)?,
            proxies: config.proxies.clone(),
            timeout: config.timeout,
            note_progress,
        })
    }

    /// The commit of the file at `path`; `None` if the server names none, as some mirrors do.
    pub(super) fn commit(&self, path: &str, timeout: Duration) -> Result<Option<String>, HubError> {
        let reply = self.request(&Method::HEAD, path, timeout)?;
        let commit = header(reply.response.headers(), COMMIT);
        match reply.response.status().as_u16() {
            // Some mirrors do not support `HEAD`.
            200 | 405 | 501 => Ok(commit),
            _ if commit.is_some() => Ok(commit),
            _ => Err(self.refusal(&reply)),
        }
    }

    /// The file at `path` below the endpoint; `None` on 404.
    pub(super) fn get(&self, path: &str, limit: u64) -> Result<Option<FetchedFile>, HubError> {
        let reply = self.request(&Method::GET, path, self.timeout)?;
        match reply.response.status().as_u16() {
            200 => reply.read(limit, self.note_progress).map(Some),
            404 => Ok(None),
            _ => Err(self.refusal(&reply)),
        }
    }

    /// Follows redirects to the final response. A `HEAD` stops at the first response with a commit.
    fn request(
        &self,
        method: &Method,
        path: &str,
        timeout: Duration,
    ) -> Result<HubResponse, HubError> {
        let mut url = self.url(path);
        let mut sha256 = None;
        for _ in 0..=MAX_REDIRECTS {
            (self.note_progress)();
            let response = self.send(method, &url, timeout)?;
            let headers = response.headers();
            if sha256.is_none() {
                sha256 = header(headers, "x-linked-etag").and_then(|etag| digest(&etag));
            }

            let has_commit = method == Method::HEAD && headers.contains_key(COMMIT);
            let is_redirect = matches!(response.status().as_u16(), 301 | 302 | 303 | 307 | 308);
            if has_commit || !is_redirect {
                return Ok(HubResponse {
                    response,
                    url,
                    sha256,
                });
            }
            url = redirect_target(&url, headers)?;
        }
        Err(redirect_error(&url, ": too many redirects"))
    }

    /// The error for a required file that is missing.
    pub(super) fn not_found(&self, path: &str) -> HubError {
        HubError::NotFound {
            url: redacted(&self.url(path)),
        }
    }

    fn url(&self, path: &str) -> String {
        format!("{}{path}", self.endpoint.to_string().trim_end_matches('/'))
    }

    fn send(
        &self,
        method: &Method,
        url: &str,
        timeout: Duration,
    ) -> Result<Response<Body>, HubError> {
        let failed = |source| HubError::Transfer {
            url: redacted(url),
            source: Box::new(source),
        };
        let uri = url
            .parse::<Uri>()
            .map_err(|error| failed(ureq::http::Error::from(error).into()))?;

        let mut request = Request::builder().method(method).uri(url);
        if let Some(token) = &self.token
            && same_origin(&uri, &self.endpoint)
        {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        let request = request.body(()).map_err(|error| failed(error.into()))?;

        let proxy = self.proxies.for_uri(&uri).map_err(failed)?;
        let request = self
            .agent
            .configure_request(request)
            .proxy(proxy)
            .timeout_global(Some(timeout))
            .build();
        self.agent.run(request).map_err(failed)
    }

    /// The error for an unsuccessful response. The hub returns 401 for private, gated and misspelt
    /// models alike; its error code tells them apart.
    fn refusal(&self, reply: &HubResponse) -> HubError {
        let url = redacted(&reply.url);
        let status = reply.response.status().as_u16();
        let code = header(reply.response.headers(), "x-error-code");

        let reason = match (code.as_deref(), status) {
            (Some("RepoNotFound"), _) if self.token.is_some() => {
                ": no such model that the token may read; check its spelling"
            }
            (Some("RepoNotFound"), _) => {
                ": no such model, or it is private and needs a token; check its spelling"
            }
            (Some("GatedRepo"), _) => {
                ": the model is restricted; accept its conditions on the hub, and configure a token of that account"
            }
            (_, 401 | 403) => ": configure a token of an account that may read the model",
            (_, 404) => return HubError::NotFound { url },
            _ => "",
        };
        HubError::Refused {
            url,
            status,
            reason,
        }
    }
}

fn read_in_pieces(mut body: impl Read, note_progress: &dyn Fn()) -> Result<Vec<u8>, ureq::Error> {
    let mut content = Vec::new();
    loop {
        note_progress();
        let read = body.by_ref().take(PIECE_BYTES).read_to_end(&mut content)?;
        if (read as u64) < PIECE_BYTES {
            return Ok(content);
        }
    }
}

fn redirect_target(url: &str, headers: &HeaderMap) -> Result<String, HubError> {
    let refuse = |reason| redirect_error(url, reason);
    let location = header(headers, "location").unwrap_or_default();
    let from: Uri = url.parse().unwrap_or_default();
    let scheme = from.scheme_str().unwrap_or("https");
    let target = match from.authority() {
        _ if location.starts_with("//") => format!("{scheme}:{location}"),
        Some(authority) if location.starts_with('/') => format!("{scheme}://{authority}{location}"),
        _ => location,
    };

    let to: Uri = target.parse().map_err(|_| refuse(": not an address"))?;
    match (scheme, to.scheme_str()) {
        (_, Some("https")) | ("http", Some("http")) => Ok(target),
        ("https", Some("http")) => Err(refuse(": redirected from https to http")),
        _ => Err(refuse(": redirected to neither http nor https")),
    }
}

fn redirect_error(url: &str, reason: &'static str) -> HubError {
    HubError::Refused {
        url: redacted(url),
        status: 302,
        reason,
    }
}

/// The system's certificate authorities, or those of `SSL_CERT_FILE` and
/// `SSL_CERT_DIR`; in an image without any, the ones that are compiled in.
fn authorities() -> RootCerts {
    let found = rustls_native_certs::load_native_certs();
    for error in &found.errors {
        tracing::warn!(%error, "a certificate authority cannot be read");
    }
    if found.certs.is_empty() {
        return RootCerts::WebPki;
    }

    let certificates = found
        .certs
        .iter()
        .map(|der| Certificate::from_der(der).to_owned());
    RootCerts::Specific(Arc::new(certificates.collect()))
}

/// The configured token, or that of the token file, without the line ends that
/// secrets often have.
fn token(config: &HubSettings) -> Result<Option<String>, HubError> {
    let mut token = config.token.clone().unwrap_or_default();
    if token.trim().is_empty()
        && let Some(path) = &config.token_file
    {
        let read =
            File::open(path).and_then(|file| file.take(TOKEN_LIMIT).read_to_string(&mut token));
        if let Err(source) = read
            && source.kind() != io::ErrorKind::NotFound
        {
            return Err(HubError::Token {
                path: path.clone(),
                source,
            });
        }
    }

    let token = token.trim();
    Ok((!token.is_empty()).then(|| token.to_owned()))
}

fn same_origin(a: &Uri, b: &Uri) -> bool {
    a.scheme() == b.scheme() && a.host() == b.host() && a.port_u16() == b.port_u16()
}

impl HubResponse {
    fn read(self, limit: u64, note_progress: &dyn Fn()) -> Result<FetchedFile, HubError> {
        let url = redacted(&self.url);
        let length = header(self.response.headers(), "content-length")
            .and_then(|length| length.parse::<u64>().ok());
        if length.is_some_and(|length| length > limit) {
            return Err(HubError::TooLarge { url, limit });
        }

        let body = self.response.into_body().into_with_config().limit(limit);
        match read_in_pieces(body.reader(), note_progress) {
            Ok(content) => Ok(FetchedFile {
                content,
                sha256: self.sha256,
            }),
            Err(ureq::Error::BodyExceedsLimit(_)) => Err(HubError::TooLarge { url, limit }),
            Err(error) => Err(HubError::Transfer {
                url,
                source: Box::new(error),
            }),
        }
    }
}

fn header(headers: &HeaderMap, name: &str) -> Option<String> {
    headers
        .get(name)
        .and_then(|value| value.to_str().ok())
        .map(str::to_owned)
}

/// The digest in the entity tag of a large file; other files have other tags.
fn digest(etag: &str) -> Option<String> {
    let digest = etag
        .trim_start_matches("W/")
        .trim_matches('"')
        .to_ascii_lowercase();
    (digest.len() == 64 && digest.bytes().all(|byte| byte.is_ascii_hexdigit())).then_some(digest)
}

/// A URL for messages, without credentials and query: signed URLs carry secrets there.
fn redacted(url: &str) -> String {
    without_credentials(url.split('?').next().unwrap_or_default())
}

/// An address without the user name and password before its host.
pub(super) fn without_credentials(url: &str) -> String {
    match (url.find("://"), url.rfind('@')) {
        (Some(scheme_end), Some(at_sign)) if at_sign > scheme_end => {
            format!("{}{}", &url[..scheme_end + 3], &url[at_sign + 1..])
        }
        _ => url.to_owned(),
    }
}
