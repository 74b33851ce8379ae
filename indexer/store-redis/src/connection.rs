//! Opens a connection to one address, with the login and TLS of the settings.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use common_server::config::host_port::host_and_port;
use common_server::credential_file;
use common_server::dns::{LOOKUP_TIMEOUT, name_moved};
use redis::aio::MultiplexedConnection;
use redis::io::AsyncDNSResolver;
use redis::{
    AsyncConnectionConfig, Client, ClientTlsConfig, ConnectionAddr, IntoConnectionInfo,
    RedisConnectionInfo, RedisFuture, TlsCertificates,
};
use tokio::net::lookup_host;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use crate::error::{ConnectError, LinkError};
use crate::settings::{Login, RedisSettings, TlsSettings, Topology};

/// The time limit of one command, and of connecting.
pub(crate) const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

/// From the error of rustls, which the crate `redis` passes on only as text.
const WRONG_NAME: &str = "not valid for name";

pub(crate) fn unbracketed(host: &str) -> &str {
    let inner = host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'));
    inner.unwrap_or(host)
}

/// The addresses that a host name had when a connection was opened. A wrong server accepts every
/// command, so only DNS shows that the connection must be given up.
#[derive(Clone)]
pub(crate) struct WatchedDnsResolution {
    addresses: Arc<[SocketAddr]>,
    moved: Arc<AbortOnDropHandle<()>>,
}

impl WatchedDnsResolution {
    async fn look_up(address: &str) -> Result<Self, LinkError> {
        let (host, port) = split(address)?;
        let found = timeout(LOOKUP_TIMEOUT, lookup_host((host.clone(), port))).await;
        let addresses: Arc<[SocketAddr]> = found
            .map_err(|_| LinkError::Redis("the name could not be looked up in time".to_owned()))?
            .map_err(|error| LinkError::Redis(error.to_string()))?
            .collect();

        let known: Vec<_> = addresses.iter().map(SocketAddr::ip).collect();
        let moved = tokio::spawn(async move { name_moved(&host, &known).await });
        Ok(Self {
            addresses,
            moved: Arc::new(AbortOnDropHandle::new(moved)),
        })
    }

    pub(crate) fn has_moved(&self) -> bool {
        self.moved.is_finished()
    }
}

impl AsyncDNSResolver for WatchedDnsResolution {
    fn resolve<'a, 'b: 'a>(
        &'a self,
        _host: &'b str,
        _port: u16,
    ) -> RedisFuture<'a, Box<dyn Iterator<Item = SocketAddr> + Send + 'a>> {
        Box::pin(async { Ok(Box::new(self.addresses.iter().copied()) as _) })
    }
}

/// A connection whose commands may wait on the server for as long as `blocking`.
pub(crate) async fn open_connection(
    settings: &RedisSettings,
    address: &str,
    login: &Login,
    database: u16,
    blocking: Duration,
) -> Result<(MultiplexedConnection, WatchedDnsResolution), LinkError> {
    let name = WatchedDnsResolution::look_up(address).await?;
    let config = AsyncConnectionConfig::new()
        .set_dns_resolver(name.clone())
        .set_connection_timeout(Some(COMMAND_TIMEOUT))
        .set_response_timeout(Some(COMMAND_TIMEOUT + blocking));

    let mut info = RedisConnectionInfo::default().set_db(i64::from(database));
    if let Some(username) = &login.username {
        info = info.set_username(username);
    }
    if let Some(file) = &login.password_file {
        info = info.set_password(read_file(file).await?.trim());
    }

    // The resolver gives the same addresses for every name, so a name only decides which
    // certificate is accepted.
    let mut wrong_name = None;
    for verified in addresses_to_verify(&settings.topology, address) {
        let client = client(settings, &verified, info.clone()).await?;
        let reason = match client
            .get_multiplexed_async_connection_with_config(&config)
            .await
        {
            Ok(connection) => return Ok((connection, name)),
            Err(error) => LinkError::from(error).to_string(),
        };

        // No error here is `Unfit`. The caller retries whatever the cause, because a password or a
        // right may be about to change.
        if !reason.contains(WRONG_NAME) {
            return Err(LinkError::Redis(reason));
        }
        wrong_name.get_or_insert(reason);
    }
    Err(LinkError::Redis(wrong_name.unwrap_or_default()))
}

/// The addresses whose hosts the certificate at `address` may name. Sentinels and Redis Clusters
/// name servers by IP address, while a certificate often has only the name of the service.
fn addresses_to_verify(topology: &Topology, address: &str) -> Vec<String> {
    let is_ip =
        |address: &str| split(address).is_ok_and(|(host, _)| host.parse::<IpAddr>().is_ok());

    let mut verified = vec![address.to_owned()];
    if let Topology::Sentinel { addresses, .. } | Topology::Cluster { addresses } = topology
        && is_ip(address)
    {
        verified.extend(
            addresses
                .iter()
                .filter(|configured| !is_ip(configured))
                .cloned(),
        );
    }
    verified
}

/// Checks at start-up that certificates and keys are usable.
pub(crate) async fn check_tls(settings: &RedisSettings) -> Result<(), ConnectError> {
    if settings.tls.is_none() {
        return Ok(());
    }

    // This fails only if the process already has a provider, which is fine.
    let _ = common_server::tls::crypto_provider().install_default();

    // Building a client reads the files. Nothing connects to the address.
    let built = client(settings, "localhost:1", RedisConnectionInfo::default()).await;
    built.map(drop).map_err(|error| ConnectError::Tls {
        reason: error.to_string(),
    })
}

/// A client for one address; connects to nothing yet.
async fn client(
    settings: &RedisSettings,
    address: &str,
    login: RedisConnectionInfo,
) -> Result<Client, LinkError> {
    let (host, port) = split(address)?;
    match &settings.tls {
        None => {
            let info = ConnectionAddr::Tcp(host, port).into_connection_info()?;
            Ok(Client::open(info.set_redis_settings(login))?)
        }
        Some(tls) => {
            let address = ConnectionAddr::TcpTls {
                host,
                port,
                insecure: false,
                tls_params: None,
            };
            let info = address.into_connection_info()?.set_redis_settings(login);
            Ok(Client::build_with_tls(info, certificates(tls).await?)?)
        }
    }
}

fn split(address: &str) -> Result<(String, u16), LinkError> {
    let (host, port) = host_and_port(address)
        .ok_or_else(|| LinkError::Redis(format!("{address:?} is not host:port")))?;
    Ok((unbracketed(host).to_owned(), port))
}

async fn certificates(tls: &TlsSettings) -> Result<TlsCertificates, LinkError> {
    let mut certificates = TlsCertificates {
        client_tls: None,
        root_cert: None,
    };
    if let Some(ca) = &tls.ca {
        certificates.root_cert = Some(read_file(ca).await?.into_bytes());
    }
    if let Some((certificate, key)) = &tls.identity {
        certificates.client_tls = Some(ClientTlsConfig {
            client_cert: read_file(certificate).await?.into_bytes(),
            client_key: read_file(key).await?.into_bytes(),
        });
    }
    Ok(certificates)
}

/// Reads a file anew for each connection, since passwords and certificates are renewed.
async fn read_file(path: &Path) -> Result<String, LinkError> {
    credential_file::read(path)
        .await
        .map_err(|error| LinkError::Redis(format!("{}: {error}", path.display())))
}

/// The value of a line `name:value` in the reply to INFO.
pub(crate) fn info_field<'a>(info: &'a str, name: &str) -> Option<&'a str> {
    info.lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_of_a_discovered_ip_address_may_have_a_configured_name() {
        let addresses = ["cache.example:6380", "10.0.0.1:6380"]
            .map(str::to_owned)
            .to_vec();
        let cluster = Topology::Cluster { addresses };

        for address in ["10.0.0.2:13000", "[fd00::2]:13000"] {
            assert_eq!(
                addresses_to_verify(&cluster, address),
                [address, "cache.example:6380"]
            );
        }
        assert_eq!(
            addresses_to_verify(&cluster, "other.example:1"),
            ["other.example:1"]
        );
    }
}
