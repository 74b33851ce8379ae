//! Where an engine is, and how a connection to it is opened.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};

use hyper::http::uri::{Authority, Scheme, Uri};
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, RootCertStore};
#[cfg(not(feature = "in-memory"))]
use tokio::net::TcpStream as Transport;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;

use common_server::config::host_port;
use common_server::tls::{crypto_provider, system_authorities};

#[cfg(feature = "in-memory")]
use crate::in_memory::{Transport, connect_transport};
#[cfg(not(feature = "in-memory"))]
use crate::tcp::connect_tcp as connect_transport;

/// Identifies an engine. Engines behind one ingress share the address, and those behind one host
/// name share the URL.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct EngineLocation {
    pub address: SocketAddr,
    pub url: BaseUrl,
}

impl EngineLocation {
    /// An engine that speaks plain HTTP at this address.
    #[must_use]
    pub fn of(address: SocketAddr) -> Self {
        let url = BaseUrl::of(address);
        Self { address, url }
    }

    /// Opens a connection for HTTP/1.1, with TLS where the URL asks for it. The certificate's
    /// authority must be trusted by this machine, or be in the file that `SSL_CERT_FILE` names.
    pub async fn connect(&self) -> io::Result<EngineStream> {
        let stream = connect_transport(self.address).await?;
        if !self.url.is_https() {
            return Ok(Either::Left(stream));
        }

        let name = ServerName::try_from(self.url.host().to_owned()).map_err(io::Error::other)?;
        let stream = TLS.connect(name, stream).await?;
        Ok(Either::Right(Box::new(stream)))
    }
}

/// A connection to an engine.
pub type EngineStream = Either<Transport, Box<TlsStream<Transport>>>;

static TLS: LazyLock<TlsConnector> = LazyLock::new(|| {
    let mut trusted = RootCertStore::empty();
    trusted.add_parsable_certificates(system_authorities().iter().cloned());

    let mut config = ClientConfig::builder_with_provider(crypto_provider().into())
        .with_safe_default_protocol_versions()
        .expect("ring has the default versions")
        .with_root_certificates(trusted)
        .with_no_client_auth();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    TlsConnector::from(Arc::new(config))
});

/// The prefix of the URL of every request to an engine.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct BaseUrl {
    /// `http` or `https`.
    pub scheme: Scheme,
    /// The `Host` header: `host` or `host:port`.
    pub authority: Authority,
    /// Goes before every request's path: empty, or such as `/prefix`.
    pub path_prefix: String,
}

impl BaseUrl {
    /// Plain HTTP at this address.
    #[must_use]
    pub fn of(address: SocketAddr) -> Self {
        // A zone has no meaning in a URL.
        let address = SocketAddr::new(address.ip(), address.port());
        let authority = Authority::try_from(address.to_string());
        Self {
            scheme: Scheme::HTTP,
            authority: authority.unwrap_or_else(|_| Authority::from_static("engine")),
            path_prefix: String::new(),
        }
    }

    /// `None` without a host. The default scheme is `http`.
    #[must_use]
    pub fn of_uri(uri: &Uri) -> Option<Self> {
        Some(Self {
            scheme: uri.scheme().cloned().unwrap_or(Scheme::HTTP),
            authority: uri.authority()?.clone(),
            path_prefix: uri.path().trim_end_matches('/').to_owned(),
        })
    }

    /// The name or IP address that the engine's certificate must be for.
    #[must_use]
    pub fn host(&self) -> &str {
        let host = self.authority.host();
        host.strip_prefix('[')
            .and_then(|rest| rest.strip_suffix(']'))
            .unwrap_or(host)
    }

    #[must_use]
    pub fn is_https(&self) -> bool {
        self.scheme == Scheme::HTTPS
    }

    /// Whether `text` is this URL, with or without the scheme, in any spelling that people use.
    #[must_use]
    pub fn matches_text(&self, text: &str) -> bool {
        let url = self.to_string();
        let text = host_port::tidy(text);
        url == text || url.split_once("://").is_some_and(|(_, rest)| rest == text)
    }
}

impl fmt::Display for BaseUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}://{}{}",
            self.scheme, self.authority, self.path_prefix
        )
    }
}
