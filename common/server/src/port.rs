//! A port that is bound and not served yet.

use std::io;
use std::net::SocketAddr;

use futures::future::BoxFuture;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::access::AllowedClients;
use crate::config::{BindError, ListenAddress};
use crate::listener::{Listener, ListenerSettings};
use crate::reload::CERTIFICATE_INTERVAL;
use crate::tls::{ReloadingServerCertificate, TlsError, TlsSource};

#[derive(Debug, thiserror::Error)]
pub enum PortError {
    #[error(transparent)]
    Bind(#[from] BindError),
    #[error(transparent)]
    Tls(#[from] TlsError),
}

pub struct BoundPort {
    tcp: TcpListener,
    certificates: Option<ReloadingServerCertificate>,
    access: AllowedClients,
}

impl BoundPort {
    /// `protocols` are offered by ALPN, the preferred one first: `h2` for gRPC, `http/1.1` for
    /// HTTP. The server of the port must apply `access`.
    pub fn bind<'a>(
        address: &'a ListenAddress,
        protocols: &'a [&'a str],
        tls: &'a TlsSource,
        access: AllowedClients,
    ) -> BoxFuture<'a, Result<Self, PortError>> {
        Box::pin(async move {
            let certificates =
                ReloadingServerCertificate::load(tls, protocols, CERTIFICATE_INTERVAL).await?;
            let tcp = address.bind().await?;
            Ok(Self {
                tcp,
                certificates,
                access,
            })
        })
    }

    pub fn address(&self) -> io::Result<SocketAddr> {
        self.tcp.local_addr()
    }

    /// Whether clients have to use TLS.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        self.certificates.is_some()
    }

    #[must_use]
    pub fn access(&self) -> &AllowedClients {
        &self.access
    }

    /// Two handles to the same socket: one for probes during startup, and one for serving
    /// afterwards. The first never reloads its certificate.
    pub fn split(self) -> io::Result<(Self, Self)> {
        let tcp = self.tcp.into_std()?;
        let first = Self {
            tcp: TcpListener::from_std(tcp.try_clone()?)?,
            certificates: self
                .certificates
                .as_ref()
                .map(ReloadingServerCertificate::fixed),
            access: self.access.clone(),
        };
        let tcp = TcpListener::from_std(tcp)?;
        Ok((first, Self { tcp, ..self }))
    }

    /// Accepts connections until `stop`.
    #[must_use]
    pub fn listen(self, settings: ListenerSettings, stop: CancellationToken) -> Listener {
        let allowlist = self.access.allowlist();
        Listener::new(self.tcp, settings, stop)
            .with_certificates(self.certificates)
            .with_known_hosts(move |host| allowlist.admits(host))
    }
}

/// Without TLS or access control.
impl From<TcpListener> for BoundPort {
    fn from(tcp: TcpListener) -> Self {
        Self {
            tcp,
            certificates: None,
            access: AllowedClients::default(),
        }
    }
}
