//! Section `access`: how this process protects its ports, and its credentials towards other
//! processes.

use std::path::PathBuf;

use common_server::access::HostEntry;
use common_server::config::ValidationErrors;
use common_server::process_client::ProcessHttpClient;
use common_server::tls::{CertificateFiles, ClientTlsPaths, TlsSource};
use serde::{Deserialize, Serialize};

/// Without a certificate the ports are plaintext. Without a list of clients they admit callers by
/// their addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AccessSection {
    /// `true` (`--private`) [restricts the APIs to this
    /// machine](../guides/deploy/security.md#restrict-access-to-the-local-machine), whatever else
    /// is set. `false` opens every port to everybody, unless its list in `access.networks` is
    /// set. If unset, ports admit [the hosts that the settings
    /// name](../guides/deploy/security.md).
    pub private: Option<bool>,
    pub networks: NetworksSection,
    /// This process's [TLS certificate](../guides/deploy/security.md#enable-tls-and-permissions),
    /// as a PEM file that includes intermediate certificates. If set, the gRPC and HTTP ports
    /// accept only TLS, and the process presents the certificate to scorers. Reloaded on change.
    pub certificate: Option<PathBuf>,
    /// The private key of `access.certificate`.
    pub key: Option<PathBuf>,
    /// The certificate authority (CA) that verifies the certificates of scorers and clients.
    /// Default: system CAs.
    pub ca: Option<PathBuf>,
    /// A file that lists clients and their permissions. If unset, the APIs admit callers by their
    /// addresses. Reloaded on change.
    pub clients: Option<PathBuf>,
    /// A file with the bearer token that this process sends to scorers. Reloaded on change.
    pub token_file: Option<PathBuf>,
}

/// Further hosts for each kind of port. An empty list admits nobody, also with `access.private: false`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NetworksSection {
    /// The addresses, networks and host names that [may
    /// call](../guides/deploy/security.md#admit-other-hosts) the HTTP and gRPC APIs and the store,
    /// unless `access.clients` is set, and sgl-router's port.
    #[serde(deserialize_with = "HostEntry::list")]
    pub api: Option<Vec<HostEntry>>,
    /// The same for Envoy's ext_proc port.
    #[serde(deserialize_with = "HostEntry::list")]
    pub ext_proc: Option<Vec<HostEntry>>,
    /// The same for senders of KV events. They may speak for any engine.
    #[serde(deserialize_with = "HostEntry::list")]
    pub events: Option<Vec<HostEntry>>,
    /// The same for a gateway without `gateway.keys`: for its sample of block keys, and for all
    /// requests if it adds an API key of its own.
    #[serde(deserialize_with = "HostEntry::list")]
    pub gateway: Option<Vec<HostEntry>>,
}

impl NetworksSection {
    /// Adds the value of `--allow` for the list `name`. A flag that replaced the file's list would lock out
    /// its hosts.
    pub(crate) fn add(&mut self, name: &str, hosts: &str) -> anyhow::Result<()> {
        let list = match name {
            "api" => &mut self.api,
            "ext_proc" => &mut self.ext_proc,
            "events" => &mut self.events,
            "gateway" => &mut self.gateway,
            _ => anyhow::bail!("access.networks has no list {name}"),
        };

        let added = HostEntry::list(&mut serde_json::Deserializer::from_str(hosts))?;
        list.get_or_insert_default()
            .extend(added.into_iter().flatten());
        Ok(())
    }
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
