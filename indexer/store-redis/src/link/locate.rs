//! Finds and connects the server: the one given, the sentinels' master, or the slot's owner.

use std::path::Path;

use indexer_store::host_and_port;
use redis::aio::MultiplexedConnection;
use redis::{
    AsyncConnectionConfig, Client, ClientTlsConfig, ConnectionAddr, IntoConnectionInfo,
    RedisConnectionInfo, TlsCertificates, Value,
};
use tokio::fs::File;
use tokio::io::AsyncReadExt;

use crate::error::{ConnectError, LinkError};
use crate::server::ServerInfo;
use crate::settings::{Login, RedisSettings, TlsSettings, Topology};
use crate::stored::Keys;

/// Connects to the server that takes writes for the prefix.
pub(super) async fn master(
    settings: &RedisSettings,
    config: &AsyncConnectionConfig,
) -> Result<(MultiplexedConnection, ServerInfo), LinkError> {
    match &settings.topology {
        Topology::Standalone { address } => data_node(settings, config, address).await,
        Topology::Sentinel { addresses, master } => {
            let ask = |sentinel| named_by_sentinel(settings, config, sentinel, master);
            data_node(settings, config, &first_of(addresses, ask).await?).await
        }
        Topology::Cluster { addresses } => {
            let ask = |seed| owner_of_slot(settings, config, seed);
            data_node(settings, config, &first_of(addresses, ask).await?).await
        }
    }
}

/// Asks the addresses in order. Returns the first answer, or the last error.
async fn first_of<'a, F>(
    addresses: &'a [String],
    ask: impl Fn(&'a str) -> F,
) -> Result<String, LinkError>
where
    F: Future<Output = Result<String, LinkError>>,
{
    let mut last = LinkError::Redis("no address is given".to_owned());
    for address in addresses {
        match ask(address).await {
            Ok(found) => return Ok(found),
            Err(error) => last = LinkError::Redis(format!("{address}: {error}")),
        }
    }
    Err(last)
}

async fn named_by_sentinel(
    settings: &RedisSettings,
    config: &AsyncConnectionConfig,
    sentinel: &str,
    master: &str,
) -> Result<String, LinkError> {
    let mut connection = open(settings, config, sentinel, &settings.sentinel_login, 0).await?;
    let mut command = redis::cmd("SENTINEL");
    command.arg("get-master-addr-by-name").arg(master);
    let named: Option<(String, u16)> = command.query_async(&mut connection).await?;
    let (host, port) =
        named.ok_or_else(|| LinkError::Redis(format!("knows no master named {master:?}")))?;
    Ok(joined(&host, port))
}

async fn owner_of_slot(
    settings: &RedisSettings,
    config: &AsyncConnectionConfig,
    seed: &str,
) -> Result<String, LinkError> {
    let mut connection = open(settings, config, seed, &settings.login, 0).await?;
    let mut command = redis::cmd("CLUSTER");
    command
        .arg("KEYSLOT")
        .arg(Keys::new(&settings.prefix).meta());
    let slot: i64 = command.query_async(&mut connection).await?;
    let slots: Vec<Vec<Value>> = redis::cmd("CLUSTER")
        .arg("SLOTS")
        .query_async(&mut connection)
        .await?;
    for range in slots {
        if let [Value::Int(first), Value::Int(last), Value::Array(node), ..] = &range[..]
            && (*first..=*last).contains(&slot)
        {
            return node_address(node, seed).ok_or(LinkError::Malformed {
                what: "the answer to CLUSTER SLOTS",
            });
        }
    }
    Err(LinkError::Redis(format!("no node serves slot {slot}")))
}

/// `host:port` of a node; an empty host means the seed's host.
fn node_address(node: &[Value], seed: &str) -> Option<String> {
    let [host, Value::Int(port), ..] = node else {
        return None;
    };
    let host = match host {
        Value::BulkString(host) if !host.is_empty() => String::from_utf8(host.clone()).ok()?,
        _ => unbracketed(host_and_port(seed)?.0).to_owned(),
    };
    Some(joined(&host, u16::try_from(*port).ok()?))
}

fn unbracketed(host: &str) -> &str {
    let inner = host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'));
    inner.unwrap_or(host)
}

fn joined(host: &str, port: u16) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}

async fn data_node(
    settings: &RedisSettings,
    config: &AsyncConnectionConfig,
    address: &str,
) -> Result<(MultiplexedConnection, ServerInfo), LinkError> {
    let (login, database) = (&settings.login, settings.database);
    let mut connection = open(settings, config, address, login, database).await?;
    let server = ServerInfo::read(&mut connection).await?;
    Ok((connection, server))
}

async fn open(
    settings: &RedisSettings,
    config: &AsyncConnectionConfig,
    address: &str,
    login: &Login,
    database: u16,
) -> Result<MultiplexedConnection, LinkError> {
    let mut info = RedisConnectionInfo::default().set_db(i64::from(database));
    if let Some(username) = &login.username {
        info = info.set_username(username);
    }
    if let Some(file) = &login.password_file {
        info = info.set_password(read_file(file).await?.trim());
    }
    let client = client(settings, address, info).await?;
    let opened = client.get_multiplexed_async_connection_with_config(config);
    opened
        .await
        .map_err(|error| LinkError::Redis(format!("{address}: {}", LinkError::from(error))))
}

/// Checks at start-up that certificates and keys are usable.
pub(crate) async fn check_tls(settings: &RedisSettings) -> Result<(), ConnectError> {
    if settings.tls.is_none() {
        return Ok(());
    }
    // Fails only if the process already has a provider, which is fine.
    let _ = rustls::crypto::ring::default_provider().install_default();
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
        std::io::Result::Ok(text)
    };
    let read = read.await;
    read.map_err(|error| LinkError::Redis(format!("{}: {error}", path.display())))
}
