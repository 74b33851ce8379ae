//! Client TLS for connections to other KVAtlas processes.

use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock, Once, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::Semaphore;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_util::task::AbortOnDropHandle;
use tower::BoxError;

use super::checks::{CertificateCheckResults, CertificateUsage};
use super::{TlsError, certificates, private_key, read};
use crate::finding::{Finding, FindingKind, FindingReporter, Level, with_causes};
use crate::reload::CERTIFICATE_INTERVAL;

/// How long a new connection waits for the files, if it could use their last contents.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// The system's authorities, read once.
static SYSTEM: LazyLock<Vec<CertificateDer<'static>>> = LazyLock::new(read_system_authorities);

/// The certificate authorities that this machine trusts.
#[must_use]
pub fn system_authorities() -> &'static [CertificateDer<'static>] {
    &SYSTEM
}

/// The present ones, or those of `SSL_CERT_FILE` and `SSL_CERT_DIR`. Blocks while it reads the files.
#[must_use]
pub fn read_system_authorities() -> Vec<CertificateDer<'static>> {
    static WARNING: Once = Once::new();

    let found = rustls_native_certs::load_native_certs();
    if let Some(error) = found.errors.first() {
        WARNING.call_once(|| {
            tracing::warn!(%error, "cannot read a trusted authority: check SSL_CERT_FILE and SSL_CERT_DIR");
        });
    }
    found.certs
}

/// Files in PEM form. Changed ones are used from the next connection on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientTlsPaths {
    /// The authority that must have issued server certificates. `None` trusts the system's
    /// authorities.
    pub authority: Option<PathBuf>,
    /// Certificate and key, for servers that ask for them.
    pub identity: Option<(PathBuf, PathBuf)>,
}

/// Opens each connection with the current contents of the [`ClientTlsPaths`] files. Clones share their
/// state. It checks the files in a task, so it must be made within a Tokio runtime.
#[derive(Clone, Debug)]
pub struct TlsClient {
    files: Arc<ClientTlsConfigCache>,
}

impl TlsClient {
    /// Use within a Tokio runtime.
    #[must_use]
    pub fn new(tls: ClientTlsPaths) -> Self {
        let files = Arc::new(ClientTlsConfigCache {
            _reporting: AbortOnDropHandle::new(tokio::spawn(tls.clone().report_findings())),
            tls,
            last: Mutex::default(),
            reading: Arc::new(Semaphore::new(1)),
            unusable: FindingReporter::default(),
        });
        tokio::spawn(check_files(Arc::downgrade(&files)));
        Self { files }
    }

    /// Fails if the files cannot be used.
    pub async fn check(&self) -> Result<(), TlsError> {
        self.files.tls.config().await.map(drop)
    }

    /// The server's certificate has to be for `host`.
    pub(crate) async fn handshake<S>(&self, host: &str, stream: S) -> Result<TlsStream<S>, BoxError>
    where
        S: AsyncRead + AsyncWrite + Unpin,
    {
        let host = ServerName::try_from(host.to_owned())?;
        let connector = TlsConnector::from(self.files.current().await?);
        Ok(connector.connect(host, stream).await?)
    }
}

impl ClientTlsPaths {
    /// The faults of the files that will make handshakes fail. A file that cannot be read has none.
    pub async fn findings(&self) -> Vec<Finding> {
        let own_file = self
            .identity
            .as_ref()
            .map(|(certificate, _)| certificate.as_path());
        let authority_file = self.authority.as_deref();
        let chain = certificates_in(own_file).await;
        let authorities = certificates_in(authority_file).await;

        let own = own_file.zip(chain.as_deref());
        CertificateCheckResults::new(
            CertificateUsage::Client,
            own,
            authority_file.zip(authorities.as_deref()),
        )
        .findings()
    }

    /// Keeps reporting the [`findings`](Self::findings), as a [`TlsClient`] does by itself.
    pub async fn report_findings(self) {
        let findings = FindingReporter::default();
        loop {
            findings.set(self.findings().await);
            tokio::time::sleep(CERTIFICATE_INTERVAL).await;
        }
    }

    pub(crate) async fn config(&self) -> Result<ClientConfig, TlsError> {
        let mut authorities = RootCertStore::empty();
        if let Some(path) = &self.authority {
            let pem = read(path).await?;
            authorities.add_parsable_certificates(certificates(path, &pem)?);
        } else {
            authorities.add_parsable_certificates(system_authorities().iter().cloned());
        }

        let provider = Arc::new(super::provider::crypto_provider());
        let config = ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .map_err(TlsError::Pair)?
            .with_root_certificates(authorities);

        let mut config = match &self.identity {
            None => config.with_no_client_auth(),
            Some((certificate, key)) => {
                let chain = certificates(certificate, &read(certificate).await?)?;
                let key = private_key(key, &read(key).await?)?;
                config
                    .with_client_auth_cert(chain, key)
                    .map_err(TlsError::Pair)?
            }
        };
        config.alpn_protocols = vec![b"h2".to_vec()];
        Ok(config)
    }
}

async fn certificates_in(file: Option<&Path>) -> Option<Vec<CertificateDer<'static>>> {
    let file = file?;
    certificates(file, &read(file).await.ok()?).ok()
}

#[derive(Debug)]
struct ClientTlsConfigCache {
    tls: ClientTlsPaths,
    last: Mutex<Option<Arc<ClientConfig>>>,
    /// One read at a time, because each that hangs keeps a thread.
    reading: Arc<Semaphore>,
    unusable: FindingReporter,
    _reporting: AbortOnDropHandle<()>,
}

impl ClientTlsConfigCache {
    /// As [`Self::read`], but also falls back while the files hang.
    async fn current(self: &Arc<Self>) -> Result<Arc<ClientConfig>, TlsError> {
        let Some(last) = self.last.lock().clone() else {
            return self.read().await;
        };
        let Ok(permit) = Arc::clone(&self.reading).try_acquire_owned() else {
            return Ok(last);
        };

        let files = Arc::clone(self);
        let reading = tokio::spawn(async move {
            let _permit = permit;
            files.read().await
        });
        match tokio::time::timeout(READ_TIMEOUT, reading).await {
            Ok(Ok(read)) => read,
            _ => Ok(last),
        }
    }

    /// Builds the configuration from the files. Falls back to the last good one while they are
    /// unusable.
    async fn read(&self) -> Result<Arc<ClientConfig>, TlsError> {
        let error = match self.tls.config().await {
            Ok(config) => {
                let config = Arc::new(config);
                *self.last.lock() = Some(Arc::clone(&config));
                self.unusable.clear();
                return Ok(config);
            }
            Err(error) => error,
        };

        self.unusable.set(vec![Finding {
            level: Level::Error,
            kind: FindingKind::InvalidTlsFile,
            subject: "TLS files for outgoing connections".to_owned(),
            seen: with_causes(&error),
            expected: "certificates and a key in PEM form".to_owned(),
            fix: "fix the file; it is reloaded automatically. Until then its previous content \
                     is used"
                .to_owned(),
        }]);

        self.last.lock().clone().ok_or(error)
    }
}

/// Reports broken files before a connection needs them. Ends when the client and its channels are
/// dropped.
async fn check_files(files: Weak<ClientTlsConfigCache>) {
    loop {
        tokio::time::sleep(CERTIFICATE_INTERVAL).await;
        let Some(files) = files.upgrade() else { return };
        let _ = files.read().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tls_file_that_hangs_leaves_its_last_contents_in_use() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("ca.crt");
        let made = std::process::Command::new("mkfifo").arg(&path).status();
        assert!(made.unwrap().success());
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let last = Arc::new(
            runtime
                .block_on(ClientTlsPaths::default().config())
                .unwrap(),
        );

        let current = runtime.block_on(async {
            let client = TlsClient::new(ClientTlsPaths {
                authority: Some(path),
                identity: None,
            });
            *client.files.last.lock() = Some(Arc::clone(&last));
            tokio::time::timeout(30 * READ_TIMEOUT, client.files.current()).await
        });
        runtime.shutdown_background();

        assert!(Arc::ptr_eq(&current.unwrap().unwrap(), &last));
    }
}
