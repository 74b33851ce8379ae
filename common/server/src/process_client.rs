//! `GET` requests to the HTTP ports of other KVAtlas processes.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use axum::body::Body;
use futures::future::BoxFuture;
use hyper::header::{AUTHORIZATION, HOST};
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, lookup_host};
use tokio_rustls::TlsConnector;

use crate::access::TokenFile;
use crate::config::host_port::server_name;
use crate::tls::ClientTlsPaths;

/// Asks the processes behind one URL. Callers set their own timeouts.
#[derive(Debug)]
pub struct ProcessHttpClient {
    /// `host:port`.
    authority: String,
    /// With the name that certificates must have. `None` for plaintext.
    tls: Option<(ClientTlsPaths, String)>,
    token: Option<TokenFile>,
}

impl ProcessHttpClient {
    /// `url` is `host:port`, with an optional scheme. `name` replaces the host in the check of
    /// certificates.
    #[must_use]
    pub fn new(url: &str, name: Option<&str>, tls: ClientTlsPaths, token: Option<PathBuf>) -> Self {
        let (scheme, authority) = url.split_once("://").unwrap_or(("http", url));
        let authority = authority.trim_end_matches('/');
        let name = name.unwrap_or_else(|| server_name(authority));

        Self {
            authority: authority.to_owned(),
            tls: (scheme == "https").then(|| (tls, name.to_owned())),
            token: token.map(|path| TokenFile::new("access.token_file", path)),
        }
    }

    pub async fn addresses(&self) -> io::Result<Vec<SocketAddr>> {
        Ok(lookup_host(&self.authority).await?.collect())
    }

    /// Asks the first of `addresses` that takes a connection. Any status but 200 is an error, and
    /// a refusal of this client has the kind `PermissionDenied`.
    pub fn get<'a>(
        &'a self,
        addresses: &'a [SocketAddr],
        path: &'a str,
    ) -> BoxFuture<'a, io::Result<Response<Body>>> {
        Box::pin(async move {
            let tcp = TcpStream::connect(addresses).await?;
            let Some((tls, name)) = &self.tls else {
                return self.ask(tcp, path).await;
            };

            let mut config = tls.config().await.map_err(io::Error::other)?;
            config.alpn_protocols.clear();
            let name = ServerName::try_from(name.clone()).map_err(io::Error::other)?;
            let stream = TlsConnector::from(Arc::new(config))
                .connect(name, tcp)
                .await?;
            self.ask(stream, path).await
        })
    }

    async fn ask<S>(&self, stream: S, path: &str) -> io::Result<Response<Body>>
    where
        S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    {
        let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
            .await
            .map_err(io::Error::other)?;
        // The task ends when the request or its response is dropped.
        tokio::spawn(connection);

        let mut request = Request::get(path).header(HOST, &self.authority);
        if let Some(token) = self.token.as_ref().and_then(TokenFile::header) {
            request = request.header(AUTHORIZATION, token);
        }
        let request = request.body(Body::empty()).map_err(io::Error::other)?;

        let response = sender
            .send_request(request)
            .await
            .map_err(io::Error::other)?;
        let kind = match response.status() {
            StatusCode::OK => return Ok(response.map(Body::new)),
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => io::ErrorKind::PermissionDenied,
            _ => io::ErrorKind::Other,
        };
        Err(io::Error::new(kind, response.status().to_string()))
    }
}
