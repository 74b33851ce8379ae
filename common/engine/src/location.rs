//! Where an engine is, and how a connection to it is opened.

use std::fmt;
use std::io;
use std::net::SocketAddr;

use hyper::http::uri::{Authority, Scheme, Uri};
use rustls::pki_types::ServerName;
use serde::{Deserialize, Serialize};
#[cfg(not(feature = "in-memory"))]
use tokio::net::TcpStream as Transport;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;

use common_server::config::host_port;

#[cfg(feature = "in-memory")]
use crate::in_memory::{Transport, connect_transport};
#[cfg(not(feature = "in-memory"))]
use crate::tcp::connect_tcp as connect_transport;
use crate::{TlsFailure, UserTimeout, tls};

/// Identifies an engine. Engines behind one ingress share the address, and those behind one host
/// name share the URL.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct EngineLocation {
    pub address: SocketAddr,
    pub url: BaseUrl,
    /// The name that the engine's certificate must have. `None`: the URL's host.
    pub server_name: Option<String>,
}

impl EngineLocation {
    /// An engine that speaks plain HTTP at this address.
    #[must_use]
    pub fn of(address: SocketAddr) -> Self {
        let url = BaseUrl::of(address);
        Self {
            address,
            url,
            server_name: None,
        }
    }

    /// Opens a connection for HTTP/1.1, with TLS where the URL asks for it.
    pub async fn connect(&self, user_timeout: UserTimeout) -> io::Result<EngineStream> {
        if !self.url.is_https() {
            return connect_transport(self.address, user_timeout)
                .await
                .map(Either::Left);
        }

        let connector = tls::trusting_connector().await;
        let stream = Box::pin(self.handshake(&connector, user_timeout)).await?;
        Ok(Either::Right(Box::new(stream)))
    }

    /// Tries a handshake, whatever the URL's scheme, and sends no request. `None` if TLS is not what keeps
    /// requests from the engine. The caller limits the time.
    pub async fn tls_failure(&self) -> Option<TlsFailure> {
        let user_timeout = UserTimeout::default();
        if self.url.is_https() {
            return TlsFailure::of_https(&self.connect(user_timeout).await.err()?);
        }

        let connector = tls::connector(Vec::new());
        TlsFailure::of_http(
            &Box::pin(self.handshake(&connector, user_timeout))
                .await
                .err()?,
        )
    }

    async fn handshake(
        &self,
        connector: &TlsConnector,
        user_timeout: UserTimeout,
    ) -> io::Result<TlsStream<Transport>> {
        let name = self
            .server_name
            .as_deref()
            .unwrap_or_else(|| self.url.host());
        let name = ServerName::try_from(name.to_owned()).map_err(io::Error::other)?;

        let stream = connect_transport(self.address, user_timeout).await?;
        connector.connect(name, stream).await
    }
}

/// A connection to an engine.
pub type EngineStream = Either<Transport, Box<TlsStream<Transport>>>;

/// How to reach engines of which only the address is known.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EngineScheme {
    #[default]
    Http,
    Https,
}

impl From<EngineScheme> for Scheme {
    fn from(scheme: EngineScheme) -> Self {
        match scheme {
            EngineScheme::Http => Self::HTTP,
            EngineScheme::Https => Self::HTTPS,
        }
    }
}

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

    /// A name, or an IP address without brackets.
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
