//! Section `access`: how this process protects its ports, and its credentials towards other
//! processes.

use std::path::PathBuf;

use common_server::config::ValidationErrors;
use common_server::process_client::ProcessHttpClient;
use common_server::tls::{CertificateFiles, ClientTlsPaths, TlsSource};
use serde::{Deserialize, Serialize};

/// Without a certificate the ports are plaintext. Without a list of clients they are open to all.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AccessSection {
    /// `true` (`--private`) [restricts all ports to this
    /// machine](../guides/deploy/security.md#restrict-access-to-the-local-machine), except the
    /// client port, sgl-router's port, an explicit `--bind`, probes and metrics. The scorers in
    /// `epp.scorers` still expose this process's status, so secure them too. `false` leaves the
    /// ports open. If unset, they are open too, but the process logs a warning.
    pub private: Option<bool>,
    /// This process's [TLS certificate](../guides/deploy/security.md#enable-tls-and-permissions),
    /// as a PEM file that includes intermediate certificates. If set, the gRPC and HTTP ports
    /// accept only TLS, and the process presents the certificate to scorers. Reloaded on change.
    pub certificate: Option<PathBuf>,
    /// The private key of `access.certificate`.
    pub key: Option<PathBuf>,
    /// The certificate authority (CA) that verifies the certificates of scorers and clients.
    /// Default: system CAs.
    pub ca: Option<PathBuf>,
    /// A file that lists clients and their permissions. If unset, callers are not authenticated,
    /// and only `access.private` and `epp.operator_networks` restrict them. Reloaded on change.
    pub clients: Option<PathBuf>,
    /// A file with the bearer token that this process sends to scorers. Reloaded on change.
    pub token_file: Option<PathBuf>,
}

impl AccessSection {
    pub fn is_private(&self) -> bool {
        self.private == Some(true)
    }

    pub(crate) fn check(&self, errors: &mut ValidationErrors) {
        if self.certificate.is_some() != self.key.is_some() {
            errors.push(
                "certificate",
                "one of certificate and key",
                "both, or neither",
            );
        }
    }

    /// TLS for this process's ports. Client certificates are optional.
    pub fn server_tls(&self) -> TlsSource {
        let Some((certificate, key)) = self.identity() else {
            return TlsSource::Plaintext;
        };
        TlsSource::Files(CertificateFiles {
            certificate,
            key,
            client_authority: self.ca.clone(),
            anonymous_clients: true,
        })
    }

    /// TLS for connections to scorers.
    pub fn client_tls(&self) -> ClientTlsPaths {
        ClientTlsPaths {
            authority: self.ca.clone(),
            identity: self.identity(),
        }
    }

    /// A client for the HTTP port of another process. `name` replaces the URL's host in the check of
    /// the certificate.
    pub fn client_for(&self, url: &str, name: Option<&str>) -> ProcessHttpClient {
        ProcessHttpClient::new(url, name, self.client_tls(), self.token_file.clone())
    }

    fn identity(&self) -> Option<(PathBuf, PathBuf)> {
        self.certificate.clone().zip(self.key.clone())
    }
}
