//! The CA certificates for TLS connections to engines: the system's, or those of `SSL_CERT_FILE` and
//! `SSL_CERT_DIR`. The files are reloaded, because KServe replaces its CA whenever a pod joins.

use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use common_server::reload::CERTIFICATE_INTERVAL;
use common_server::tls::{crypto_provider, read_system_authorities};
use parking_lot::Mutex;
use rustls::client::Resumption;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;

/// How long a connection waits for the files before it uses their last contents.
const READ_TIMEOUT: Duration = Duration::from_millis(100);

struct CachedTlsConnector {
    connector: TlsConnector,
    /// `None` during a read, so that files that hang keep only one thread.
    read_at: Option<Instant>,
}

static AUTHORITIES: LazyLock<Mutex<CachedTlsConnector>> = LazyLock::new(|| {
    Mutex::new(CachedTlsConnector {
        connector: connector(read_system_authorities()),
        read_at: Some(Instant::now()),
    })
});

/// Whether a certificate can be checked against this text: a DNS name or an IP address.
#[must_use]
pub fn is_server_name(text: &str) -> bool {
    ServerName::try_from(text).is_ok()
}

pub(crate) async fn trusting_connector() -> TlsConnector {
    let is_old = |read_at: &mut Instant| read_at.elapsed() >= CERTIFICATE_INTERVAL;
    let is_due = AUTHORITIES.lock().read_at.take_if(is_old).is_some();
    if is_due {
        let _ = timeout(READ_TIMEOUT, spawn_blocking(reload)).await;
    }
    AUTHORITIES.lock().connector.clone()
}

fn reload() {
    // A file that is being replaced may be missing or empty.
    let found = read_system_authorities();
    let reloaded = (!found.is_empty()).then(|| connector(found));

    let mut authorities = AUTHORITIES.lock();
    authorities.read_at = Some(Instant::now());
    if let Some(reloaded) = reloaded {
        authorities.connector = reloaded;
    }
}

pub(crate) fn connector(authorities: Vec<CertificateDer<'static>>) -> TlsConnector {
    let mut trusted = RootCertStore::empty();
    trusted.add_parsable_certificates(authorities);

    let mut config = ClientConfig::builder_with_provider(crypto_provider().into())
        .with_safe_default_protocol_versions()
        .expect("ring has the default versions")
        .with_root_certificates(trusted)
        .with_no_client_auth();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    // Sessions are kept by name, which a pool's engines share. A resumed one also shows no certificate.
    config.resumption = Resumption::disabled();
    TlsConnector::from(Arc::new(config))
}
