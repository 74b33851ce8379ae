//! Opens a connection to one address, with the login and TLS of the settings.

use std::path::Path;
use std::time::Duration;

use indexer_store::host_and_port;
use redis::aio::MultiplexedConnection;
use redis::{
    AsyncConnectionConfig, Client, ClientTlsConfig, ConnectionAddr, IntoConnectionInfo,
    RedisConnectionInfo, TlsCertificates,
};
use tokio::fs::File;
use tokio::io::AsyncReadExt;

use crate::error::{ConnectError, LinkError};
use crate::settings::{Login, RedisSettings, TlsSettings};

/// The time limit of one command, and of connecting.
pub(crate) const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) fn unbracketed(host: &str) -> &str {
    let inner = host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'));
    inner.unwrap_or(host)
}

/// A connection whose commands may wait on the server for as long as `blocking`.
pub(crate) async fn open_connection(
    settings: &RedisSettings,
    address: &str,
    login: &Login,
    database: u16,
    blocking: Duration,
) -> Result<MultiplexedConnection, LinkError> {
    let config = AsyncConnectionConfig::new()
        .set_connection_timeout(Some(COMMAND_TIMEOUT))
        .set_response_timeout(Some(COMMAND_TIMEOUT + blocking));

    let mut info = RedisConnectionInfo::default().set_db(i64::from(database));
    if let Some(username) = &login.username {
        info = info.set_username(username);
    }
    if let Some(file) = &login.password_file {
        info = info.set_password(read_file(file).await?.trim());
    }

    // No error here is `Unfit`. The caller retries whatever the cause, because a password or a
    // right may be about to change.
    let client = client(settings, address, info).await?;
    client
        .get_multiplexed_async_connection_with_config(&config)
        .await
        .map_err(|error| LinkError::Redis(LinkError::from(error).to_string()))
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
    let (host, port) = host_and_port(address)
        .ok_or_else(|| LinkError::Redis(format!("{address:?} is not host:port")))?;
    let host = unbracketed(host).to_owned();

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

/// The largest password, certificate or key file that is read, in bytes.
const FILE_MAX: u64 = 1 << 20;

/// Reads a file anew for each connection, since passwords and certificates are renewed.
async fn read_file(path: &Path) -> Result<String, LinkError> {
    let read = async {
        let mut text = String::new();
        let file = File::open(path).await?;
        file.take(FILE_MAX).read_to_string(&mut text).await?;
        std::io::Result::Ok(text.trim_start_matches('\u{feff}').to_owned())
    };
    read.await
        .map_err(|error| LinkError::Redis(format!("{}: {error}", path.display())))
}

/// The value of a line `name:value` in the reply to INFO.
pub(crate) fn info_field<'a>(info: &'a str, name: &str) -> Option<&'a str> {
    info.lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
}
