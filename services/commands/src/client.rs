//! The HTTP and gRPC clients of the commands that query a running process.

use std::error::Error;
use std::fmt;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail};
use common_server::config::{decode_text_lossily, entries, read_bounded, read_text};
use common_server::finding::with_causes;
use common_server::tls::{TlsSettingNames, crypto_provider, system_authorities};
use futures::future::BoxFuture;
use pool_monitor::PoolListing;
use proto_api::v1::index_client::IndexClient;
use proto_api::v1::scorer_client::ScorerClient;
use proto_api::v1::{EndpointInfo, ListEndpointsRequest};
use services_config::Config;
use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Certificate, Channel, ClientTlsConfig};
use tonic::{Code, Request, Status};
use ureq::tls::{PemItem, RootCerts, TlsConfig, parse_pem};

use crate::addresses::{first_listening, is_listening, scorer_url, url_with_port};
use crate::cli::ConnectionArgs;
use crate::progress::ProgressLine;
use crate::table::escaped;

/// The largest accepted response, sized for the endpoint list of a whole fleet.
const ANSWER_LIMIT: usize = 64 << 20;

/// How long an HTTP answer may take.
const HTTP_TIMEOUT: Duration = Duration::from_secs(10);

const TLS_SETTINGS: TlsSettingNames = TlsSettingNames {
    tls: "https://",
    authority: "--ca",
    certificate: "store.tls, which `kvatlas store` uses",
};

/// A gRPC channel that adds the token to each call.
pub type AuthorizedChannel = InterceptedService<Channel, BearerTokenInterceptor>;

#[derive(Clone)]
pub struct BearerTokenInterceptor(Option<AsciiMetadataValue>);

impl Interceptor for BearerTokenInterceptor {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(token) = &self.0 {
            request
                .metadata_mut()
                .insert("authorization", token.clone());
        }
        Ok(request)
    }
}

/// A scorer's message for a client that it does not know.
#[derive(Debug)]
struct Unauthenticated(String);

impl fmt::Display for Unauthenticated {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Unauthenticated: {}", self.0)
    }
}

/// The response of `/v1/ports`.
#[derive(Default, serde::Deserialize)]
#[serde(default)]
struct PortsAnswer {
    grpc: Option<u16>,
    scorers: Vec<String>,
}

impl ConnectionArgs {
    pub(crate) fn http_url(&self) -> String {
        let usual = || url_with_port(None, Config::default().scorer.http.port());
        self.http.clone().unwrap_or_else(usual)
    }

    /// With only `--server`, the usual HTTP port may be that of another cluster.
    pub(crate) fn knows_http_url(&self) -> bool {
        self.http.is_some() || self.server.is_none()
    }

    /// Without `--server`, the process at the HTTP address is asked for its gRPC port or its scorers.
    /// The usual port of this machine is the fallback, because it may be forwarded to a scorer.
    pub(crate) async fn grpc_url(&self) -> Result<String> {
        if let Some(server) = &self.server {
            return Ok(server.clone());
        }
        let usual = url_with_port(None, Config::default().scorer.grpc.port());
        if self.http.is_none() && is_listening(&usual).await {
            return Ok(usual);
        }

        let http = self.http_url();
        let text = match self.get(&format!("{http}/v1/ports")).await {
            Ok((status @ (401 | 403), text)) => bail!("{http} answers {status}: {}", text.trim()),
            Ok((_, text)) => text,
            Err(_) if self.http.is_none() => return Ok(usual),
            Err(error) => {
                eprintln!("kvatlas: {error} Asking {usual}");
                return Ok(usual);
            }
        };

        let ports: PortsAnswer = serde_json::from_str(&text).unwrap_or_default();
        if let Some(port) = ports.grpc {
            return Ok(url_with_port(Some(&http), port));
        }

        let scorers = self.scorer_urls(&ports.scorers, &http);
        if let Some(scorer) = first_listening(&scorers).await {
            return Ok(scorer);
        }
        if !scorers.is_empty() {
            let scorers = escaped(&scorers.join(", "));
            eprintln!("kvatlas: cannot reach the scorers of {http} ({scorers}). Asking {usual}");
        }
        Ok(usual)
    }

    /// The URLs of the `scorers` that the process at `http` names. A token never goes to one of
    /// them in plaintext.
    fn scorer_urls(&self, scorers: &[String], http: &str) -> Vec<String> {
        scorers
            .iter()
            .map(|scorer| scorer_url(scorer, http))
            .filter(|url| self.token_file.is_none() || url.starts_with("https://"))
            .collect()
    }

    /// `None` if the process does not answer, or knows no pool.
    pub(crate) async fn fetch_pool(&self) -> Option<PoolListing> {
        let url = format!("{}/v1/pool", self.http_url());
        let (_status, text) = self.get(&url).await.ok()?;
        serde_json::from_str(&text).ok()
    }

    pub(crate) async fn get(&self, url: &str) -> Result<(u16, String)> {
        self.http("GET", url, None).await
    }

    /// Sends an HTTP request and returns the response's status, and its body or its error's message.
    /// `body` is JSON.
    pub(crate) async fn http(
        &self,
        method: &str,
        url: &str,
        body: Option<String>,
    ) -> Result<(u16, String)> {
        self.http_within(HTTP_TIMEOUT, method, url, body).await
    }

    pub(crate) async fn http_within(
        &self,
        timeout: Duration,
        method: &str,
        url: &str,
        body: Option<String>,
    ) -> Result<(u16, String)> {
        let _progress = ProgressLine::of(format!("asking {url}"));
        let authorization = self.bearer()?;
        let (status, mut text) = self
            .exchange(timeout, authorization, method, url, body)
            .await
            .map_err(|error| not_reached(url, &format!("{error:#}"), "is --http right?"))?;

        if status >= 400
            && let Ok(failure) = serde_json::from_str::<serde_json::Value>(&text)
            && let Some(message) = failure["error"].as_str()
        {
            text = message.to_owned();
        }
        if status == 401 {
            text = self.with_token_source(&text);
        }
        Ok((status, text))
    }

    async fn exchange(
        &self,
        timeout: Duration,
        authorization: Option<String>,
        method: &str,
        url: &str,
        body: Option<String>,
    ) -> Result<(u16, String)> {
        let mut tls =
            TlsConfig::builder().unversioned_rustls_crypto_provider(crypto_provider().into());
        if url.starts_with("https://") {
            tls = tls.root_certs(self.http_authorities()?);
        }

        let config = ureq::Agent::config_builder()
            .timeout_global(Some(timeout))
            .timeout_connect(Some(HTTP_TIMEOUT))
            .http_status_as_error(false)
            .tls_config(tls.build())
            .build();

        let mut request = ureq::http::Request::builder()
            .method(method)
            .uri(url)
            .header("content-type", "application/json");
        if let Some(authorization) = authorization {
            request = request.header("authorization", authorization.as_bytes());
        }
        let request = request.body(body.unwrap_or_default())?;

        let send = move || {
            let mut response = ureq::Agent::from(config).run(request)?;
            let text = response
                .body_mut()
                .with_config()
                .limit(ANSWER_LIMIT as u64)
                .read_to_string()
                .context("the response breaks off")?;
            Ok((response.status().as_u16(), text))
        };
        tokio::task::spawn_blocking(send).await?
    }

    /// Opens a gRPC channel. The error includes advice.
    pub fn connect<'a>(&'a self, url: &'a str) -> BoxFuture<'a, Result<AuthorizedChannel>> {
        Box::pin(self.open_channel(url))
    }

    async fn open_channel(&self, url: &str) -> Result<AuthorizedChannel> {
        let mut endpoint = Channel::from_shared(url.to_owned())
            .with_context(|| format!("{url:?} is not a URL such as http://127.0.0.1:50051"))?
            .connect_timeout(HTTP_TIMEOUT)
            // No request timeout, because a score may wait long for a tokenizer. Pings detect a
            // hung process.
            .http2_keep_alive_interval(HTTP_TIMEOUT / 2)
            .keep_alive_timeout(HTTP_TIMEOUT);

        if url.starts_with("https://") {
            let tls = match self.authority()? {
                Some(pem) => ClientTlsConfig::new().ca_certificate(Certificate::from_pem(pem)),
                None => ClientTlsConfig::new().with_enabled_roots(),
            };
            endpoint = endpoint.tls_config(tls).context("--ca")?;
        }
        let token = self
            .bearer()?
            .map(|bearer| AsciiMetadataValue::try_from(bearer.as_bytes()))
            .transpose()
            .context("--token-file")?;

        let _progress = ProgressLine::of(format!("connecting to {url}"));
        let channel = endpoint.connect().await.map_err(|error| {
            let otherwise =
                "is a gateway, standalone or scorer running there? --config FILE, --http or --server names another address";
            not_reached(url, &with_causes(&error), otherwise)
        })?;
        Ok(InterceptedService::new(
            channel,
            BearerTokenInterceptor(token),
        ))
    }

    /// The value of `Authorization`.
    fn bearer(&self) -> Result<Option<String>> {
        let Some(path) = &self.token_file else {
            return Ok(None);
        };
        let text = read_text(path, ANSWER_LIMIT as u64)
            .with_context(|| format!("--token-file {}", path.display()))?;

        // A file of one token may begin with `#`, or be empty where the port is open.
        let token = match entries(&text).next() {
            Some((_, token)) => token,
            None => text.trim(),
        };
        Ok(Some(format!("Bearer {token}")))
    }

    /// Adds the token's file to a scorer's refusal of this client. Other errors stay as they are.
    pub(crate) fn explain_refusal(&self, error: anyhow::Error) -> anyhow::Error {
        match error.downcast_ref::<Unauthenticated>() {
            Some(refusal) => anyhow!(self.with_token_source(&refusal.to_string())),
            None => error,
        }
    }

    fn with_token_source(&self, refusal: &str) -> String {
        let refusal = refusal.trim();
        let (Some(path), Ok(Some(bearer))) = (&self.token_file, self.bearer()) else {
            return format!("{refusal}. No token was sent: --token-file names its file");
        };

        let path = path.display();
        let token = bearer.strip_prefix("Bearer ").unwrap_or_default();
        if token.is_empty() {
            format!("{refusal}. The token file {path} is empty")
        } else if token.contains(['"', '\'', ' ']) {
            format!(
                "{refusal}. The token file {path} has quotes or several words: write only the token"
            )
        } else {
            format!("{refusal}. The token is from {path}")
        }
    }

    /// The certificates of `--ca`, in PEM.
    fn authority(&self) -> Result<Option<Vec<u8>>> {
        let Some(path) = &self.ca else {
            return Ok(None);
        };
        let pem = read_bounded(path, ANSWER_LIMIT as u64)
            .with_context(|| format!("--ca {}", path.display()))?;
        Ok(Some(decode_text_lossily(&pem).into_bytes()))
    }

    fn http_authorities(&self) -> Result<RootCerts> {
        let mut authorities = Vec::new();
        if let Some(pem) = self.authority()? {
            for item in parse_pem(&pem) {
                if let PemItem::Certificate(certificate) = item.context("--ca")? {
                    authorities.push(certificate);
                }
            }
        } else {
            for der in system_authorities().iter() {
                authorities.push(ureq::tls::Certificate::from_der(der).to_owned());
            }
        }

        Ok(RootCerts::from(authorities))
    }
}

/// A connection error with advice: about TLS if that may be the reason, else `otherwise`.
fn not_reached(url: &str, seen: &str, otherwise: &str) -> anyhow::Error {
    let advice = TLS_SETTINGS.advice(seen, url.starts_with("https://"));
    let advice = advice.as_deref().unwrap_or(otherwise);
    anyhow!("no response from {url}: {seen}; {advice}")
}

pub fn scorer_client(connection: AuthorizedChannel) -> ScorerClient<AuthorizedChannel> {
    ScorerClient::new(connection).max_decoding_message_size(ANSWER_LIMIT)
}

pub fn index_client(connection: AuthorizedChannel) -> IndexClient<AuthorizedChannel> {
    IndexClient::new(connection).max_decoding_message_size(ANSWER_LIMIT)
}

/// All endpoints, page by page. `client` is connected to `url`.
pub fn list_endpoints<'a>(
    client: &'a mut IndexClient<AuthorizedChannel>,
    url: &'a str,
) -> BoxFuture<'a, Result<Vec<EndpointInfo>>> {
    Box::pin(async move {
        let mut all = Vec::new();
        let mut page_token = String::new();
        loop {
            let request = ListEndpointsRequest {
                page_token,
                ..Default::default()
            };
            let page = client
                .list_endpoints(request)
                .await
                .map_err(|status| status_error(&status, url))?
                .into_inner();

            all.extend(page.endpoints);
            page_token = page.next_page_token;
            if page_token.is_empty() {
                return Ok(all);
            }
        }
    })
}

/// Converts the status of a gRPC call to `url` to an error for the terminal.
pub fn status_error(status: &Status, url: &str) -> anyhow::Error {
    if status.code() == Code::Unauthenticated {
        return anyhow::Error::msg(Unauthenticated(status.message().to_owned()));
    }

    // Only the transport's own failures have a source.
    let message = match status.source() {
        Some(source) => TLS_SETTINGS.explain(&with_causes(source), url.starts_with("https://")),
        None => status.message().to_owned(),
    };
    anyhow!("{:?}: {message}", status.code())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_unencrypted_connection_is_advised_to_use_https() {
        let reset = Status::from_error(Box::new(std::io::Error::other("connection reset")));
        let advises = |url| {
            status_error(&reset, url)
                .to_string()
                .contains("use https://")
        };
        assert!(advises("http://scorer:50051"));
        assert!(!advises("https://scorer:50051"));
    }
}
