//! Requests to the hub, redirects followed by hand: the first answer's headers
//! name the commit, and the token must not follow to another host.

use std::fs::File;
use std::io::{self, Read as _};
use std::sync::Arc;
use std::time::Duration;

use ureq::http::{HeaderMap, Method, Request, Response, Uri};
use ureq::tls::{Certificate, RootCerts, TlsConfig};
use ureq::{Agent, Body};

use super::{HubError, HubSettings, Proxies};

const MAX_REDIRECTS: usize = 5;

const COMMIT: &str = "x-repo-commit";

/// The largest token file that is read, in bytes.
const TOKEN_LIMIT: u64 = 16 << 10;

pub(super) struct Client {
    agent: Agent,
    endpoint: Uri,
    token: Option<String>,
    proxies: Proxies,
    timeout: Duration,
}

pub(super) struct Fetched {
    pub(super) content: Vec<u8>,
    /// The SHA-256 of a large file, in hex, if the hub says so.
    pub(super) sha256: Option<String>,
}

struct HubResponse {
    response: Response<Body>,
    url: String,
    sha256: Option<String>,
}

impl Client {
    pub(super) fn new(config: &HubSettings) -> Result<Self, HubError> {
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
        let settings = Agent::config_builder()
            .http_status_as_error(false)
            .max_redirects(0)
            .tls_config(TlsConfig::builder().root_certs(authorities()).build())
            .user_agent(concat!("kvatlas/", env!("CARGO_PKG_VERSION")))
            .build();
        Ok(Self {
            agent: settings.new_agent(),
            endpoint,
            token: token(config)?,
            proxies: config.proxies.clone(),
            timeout: config.timeout,
        })
    }

    /// The commit that the file at `path` belongs to; nothing if the hub, a mirror
    /// then, names none.
    pub(super) fn commit(&self, path: &str, timeout: Duration) -> Result<Option<String>, HubError> {
        let answer = self.ask(&Method::HEAD, path, timeout)?;
        let commit = text(answer.response.headers(), COMMIT);
        match answer.response.status().as_u16() {
            // Some mirrors only give files.
            200 | 405 | 501 => Ok(commit),
            _ if commit.is_some() => Ok(commit),
            _ => Err(self.refusal(&answer)),
        }
    }

    /// The file at `path` below the endpoint; nothing if the hub has none.
    pub(super) fn get(&self, path: &str, limit: u64) -> Result<Option<Fetched>, HubError> {
        let answer = self.ask(&Method::GET, path, self.timeout)?;
        match answer.response.status().as_u16() {
            200 => answer.read(limit).map(Some),
            404 => Ok(None),
            _ => Err(self.refusal(&answer)),
        }
    }

    /// The first answer that leads nowhere else; of a `HEAD`, the first with a commit.
    fn ask(&self, method: &Method, path: &str, timeout: Duration) -> Result<HubResponse, HubError> {
        let mut url = self.url(path);
        let mut sha256 = None;
        for _ in 0..=MAX_REDIRECTS {
            let response = self.send(method, &url, timeout)?;
            let headers = response.headers();
            sha256 =
                sha256.or_else(|| text(headers, "x-linked-etag").and_then(|etag| digest(&etag)));
            let is_enough = method == Method::HEAD && headers.contains_key(COMMIT);
            if is_enough || !matches!(response.status().as_u16(), 301 | 302 | 303 | 307 | 308) {
                return Ok(HubResponse {
                    response,
                    url,
                    sha256,
                });
            }
            url = follow(&url, headers)?;
        }
        Err(redirected(&url, ": too many redirects"))
    }

    /// A file that a model cannot do without is not there.
    pub(super) fn no_file(&self, path: &str) -> HubError {
        HubError::NotFound {
            url: shown(&self.url(path)),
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
            url: shown(url),
            source: Box::new(source),
        };
        let mut request = Request::builder().method(method).uri(url);
        let uri = url
            .parse::<Uri>()
            .map_err(|error| failed(ureq::http::Error::from(error).into()))?;
        if let Some(token) = self
            .token
            .as_deref()
            .filter(|_| same_origin(&uri, &self.endpoint))
        {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        let request = request.body(()).map_err(|error| failed(error.into()))?;
        let proxy = self.proxies.of(&uri).map_err(failed)?;
        let request = self
            .agent
            .configure_request(request)
            .proxy(proxy)
            .timeout_global(Some(timeout))
            .build();
        self.agent.run(request).map_err(failed)
    }

    /// What an answer without a file means. The hub says 401 of private, of
    /// restricted and of misspelt models alike; its error code tells them apart.
    fn refusal(&self, answer: &HubResponse) -> HubError {
        let url = shown(&answer.url);
        let status = answer.response.status().as_u16();
        let code = text(answer.response.headers(), "x-error-code");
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

fn follow(url: &str, headers: &HeaderMap) -> Result<String, HubError> {
    let refuse = |reason| redirected(url, reason);
    let location = text(headers, "location").unwrap_or_default();
    let from: Uri = url.parse().unwrap_or_default();
    let (scheme, authority) = (from.scheme_str().unwrap_or("https"), from.authority());
    let target = match authority {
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

fn redirected(url: &str, reason: &'static str) -> HubError {
    HubError::Refused {
        url: shown(url),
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
    let der = found.certs.iter();
    let certificates = der.map(|der| Certificate::from_der(der).to_owned());
    RootCerts::Specific(Arc::new(certificates.collect()))
}

/// The configured token, or that of the token file, without the line ends that
/// secrets often have.
fn token(config: &HubSettings) -> Result<Option<String>, HubError> {
    let mut token = config.token.clone().unwrap_or_default();
    if let (true, Some(path)) = (token.trim().is_empty(), &config.token_file) {
        let read =
            File::open(path).and_then(|file| file.take(TOKEN_LIMIT).read_to_string(&mut token));
        match read {
            Err(source) if source.kind() != io::ErrorKind::NotFound => {
                return Err(HubError::Token {
                    path: path.clone(),
                    source,
                });
            }
            _ => {}
        }
    }
    let token = token.trim();
    Ok((!token.is_empty()).then(|| token.to_owned()))
}

fn same_origin(a: &Uri, b: &Uri) -> bool {
    a.scheme() == b.scheme() && a.host() == b.host() && a.port_u16() == b.port_u16()
}

impl HubResponse {
    fn read(self, limit: u64) -> Result<Fetched, HubError> {
        let url = shown(&self.url);
        let length = text(self.response.headers(), "content-length");
        let length = length.and_then(|length| length.parse::<u64>().ok());
        if length.is_some_and(|length| length > limit) {
            return Err(HubError::TooLarge { url, limit });
        }
        let body = self.response.into_body().into_with_config().limit(limit);
        match body.read_to_vec() {
            Ok(content) => Ok(Fetched {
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

fn text(headers: &HeaderMap, name: &str) -> Option<String> {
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

/// An address for messages: signed addresses carry secrets in their query.
fn shown(url: &str) -> String {
    without_credentials(url.split('?').next().unwrap_or_default())
}

/// An address without the user name and password before its host.
pub(super) fn without_credentials(url: &str) -> String {
    match (url.find("://"), url.rfind('@')) {
        (Some(scheme), Some(at)) if at > scheme => {
            format!("{}{}", &url[..scheme + 3], &url[at + 1..])
        }
        _ => url.to_owned(),
    }
}
