//! Server certificates: self-signed at the start, or read from files and reloaded when the files
//! change.

mod acceptor;
mod advice;
mod checks;
mod client;
mod provider;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use parking_lot::Mutex;
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair, PKCS_ECDSA_P256_SHA256};
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{VerifierBuilderError, WebPkiClientVerifier};
use rustls::{RootCertStore, ServerConfig};

pub use self::acceptor::Acceptor;
pub use self::advice::TlsSettingNames;
use self::checks::{CertificateCheckResults, CertificateUsage};
pub use self::client::{ClientTlsPaths, TlsClient, read_system_authorities, system_authorities};
pub use self::provider::crypto_provider;
use crate::finding::{Finding, FindingKind, FindingReporter, Level, with_causes};
use crate::metrics::{Counters, Registry};
use crate::reload::ReloadTimer;

static FAILED_HANDSHAKES: LazyLock<Counters<1>> = LazyLock::new(Counters::default);

static REJECTED_HANDSHAKES: LazyLock<Mutex<RejectedHandshakes>> = LazyLock::new(Mutex::default);

/// The handshakes at this process's ports that have failed because of either side's TLS settings.
#[derive(Debug, Clone, Default)]
pub struct RejectedHandshakes {
    pub count: u64,
    pub last_client: Option<IpAddr>,
    pub last_error: String,
}

#[must_use]
pub fn rejected_handshakes() -> RejectedHandshakes {
    REJECTED_HANDSHAKES.lock().clone()
}

pub fn register(registry: &mut Registry) {
    checks::register(registry);
    registry.declare_as(
        "kvatlas_tls_handshake_failures",
        "TLS handshakes that have failed at this process's ports, by reason",
        FAILED_HANDSHAKES.clone(),
    );
}

pub(crate) fn count_failed_handshake(error: &std::io::Error, client: Option<IpAddr>) {
    let is_rejected = error.kind() == std::io::ErrorKind::InvalidData;
    if is_rejected {
        let mut rejected = REJECTED_HANDSHAKES.lock();
        rejected.count += 1;
        rejected.last_client = client;
        rejected.last_error = error.to_string();
    }

    let reason = if is_rejected { "rejected" } else { "closed" };
    FAILED_HANDSHAKES.get_or_create(&[("reason", reason)]).inc();
}

/// Where the certificate of a port comes from.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum TlsSource {
    /// Generated at each start. Clients cannot verify it.
    #[default]
    SelfSigned,
    Files(CertificateFiles),
    /// No TLS.
    Plaintext,
}

/// Files in PEM form.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CertificateFiles {
    /// The certificate and its intermediates.
    pub certificate: PathBuf,
    pub key: PathBuf,
    /// If set, client certificates must be issued by this authority.
    pub client_authority: Option<PathBuf>,
    /// Whether clients without a certificate are accepted although `client_authority` is set.
    pub anonymous_clients: bool,
}

impl TlsSource {
    /// `tls.crt` and `tls.key` in this folder, as Kubernetes mounts secrets.
    #[must_use]
    pub fn directory(folder: &Path) -> Self {
        Self::Files(CertificateFiles {
            certificate: folder.join("tls.crt"),
            key: folder.join("tls.key"),
            client_authority: None,
            anonymous_clients: false,
        })
    }
}

#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("{path:?} cannot be read: it has to be a file in PEM form that this process may read")]
    Read {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
    #[error("{path:?} holds no {what} in PEM form")]
    Pem {
        path: PathBuf,
        /// Certificate or private key.
        what: &'static str,
        #[source]
        source: pem::Error,
    },
    #[error("the certificate and its key cannot be used together")]
    Pair(#[source] rustls::Error),
    #[error("the authority of clients' certificates cannot be used")]
    ClientAuthority(#[source] VerifierBuilderError),
    #[error("no self-signed certificate could be made")]
    SelfSigned(#[source] rcgen::Error),
}

/// The certificate in use. Connections keep the one that they began with.
pub struct ReloadingServerCertificate {
    current: Acceptor,
    files: Option<WatchedFiles>,
    /// ALPN protocols, the preferred one first.
    protocols: Vec<Vec<u8>>,
}

struct WatchedFiles {
    files: CertificateFiles,
    /// The contents behind the certificate in use.
    contents: PemContents,
    /// Set while the files on disk are unusable.
    unusable: FindingReporter,
    checks: CertificateCheckResults,
    findings: FindingReporter,
    reload_timer: ReloadTimer,
}

#[derive(PartialEq, Eq)]
struct PemContents {
    certificate: Vec<u8>,
    key: Vec<u8>,
    client_authority: Option<Vec<u8>>,
}

impl ReloadingServerCertificate {
    /// `protocols` are ALPN names such as `h2`. The files are checked for changes every
    /// `reload_interval`. Returns `None` for plaintext.
    pub async fn load(
        source: &TlsSource,
        protocols: &[&str],
        reload_interval: Duration,
    ) -> Result<Option<Self>, TlsError> {
        let (acceptor, files) = match source {
            TlsSource::Plaintext => return Ok(None),
            TlsSource::SelfSigned => (self_signed()?, None),
            TlsSource::Files(files) => {
                let (acceptor, watched) = WatchedFiles::load(files, reload_interval).await?;
                (acceptor, Some(watched))
            }
        };

        let protocols: Vec<_> = protocols
            .iter()
            .map(|name| name.as_bytes().to_vec())
            .collect();

        Ok(Some(Self {
            current: acceptor.with_protocols(&protocols),
            files,
            protocols,
        }))
    }

    /// A copy of the current certificate that is never reloaded.
    pub(crate) fn fixed(&self) -> Self {
        Self {
            current: self.current.clone(),
            files: None,
            protocols: self.protocols.clone(),
        }
    }

    #[must_use]
    pub fn acceptor(&self) -> Acceptor {
        self.current.clone()
    }

    /// Completes when the next [`reload`](Self::reload) is due.
    pub async fn reload_due(&mut self) {
        match &mut self.files {
            Some(files) => _ = files.reload_timer.due().await,
            None => std::future::pending().await,
        }
    }

    /// Loads changed files. The last good certificate stays in use while they are unusable.
    pub async fn reload(&mut self) {
        let Some(watched) = &mut self.files else {
            return;
        };

        match watched.read_if_changed().await {
            Ok(None) => watched.unusable.clear(),
            Ok(Some(acceptor)) => {
                watched.unusable.clear();
                self.current = acceptor.with_protocols(&self.protocols);
            }
            Err(error) => watched.unusable.set(vec![watched.finding(&error)]),
        }
        watched.findings.set(watched.checks.findings());
    }

    /// The faults of the certificate in use that clients will notice.
    #[must_use]
    pub fn findings(&self) -> Vec<Finding> {
        self.files
            .as_ref()
            .map_or_else(Vec::new, |files| files.checks.findings())
    }
}

impl WatchedFiles {
    async fn load(
        files: &CertificateFiles,
        reload_interval: Duration,
    ) -> Result<(Acceptor, Self), TlsError> {
        let contents = files.read().await?;
        let (acceptor, checks) = files.parse(&contents)?;
        let findings = FindingReporter::default();
        findings.set(checks.findings());

        let watched = Self {
            files: files.clone(),
            contents,
            unusable: FindingReporter::default(),
            checks,
            findings,
            reload_timer: ReloadTimer::new(reload_interval),
        };
        Ok((acceptor, watched))
    }

    /// The acceptor from the files, or `None` if their contents are the same as before.
    async fn read_if_changed(&mut self) -> Result<Option<Acceptor>, TlsError> {
        let contents = self.files.read().await?;
        if contents == self.contents {
            return Ok(None);
        }

        let (acceptor, checks) = self.files.parse(&contents)?;
        let certificate = self.files.certificate.display();
        tracing::info!(%certificate, "certificate read");

        self.contents = contents;
        self.checks = checks;
        Ok(Some(acceptor))
    }

    fn finding(&self, error: &TlsError) -> Finding {
        let certificate = self.files.certificate.display();
        Finding {
            level: Level::Error,
            kind: FindingKind::InvalidTlsFile,
            subject: format!("new files of certificate {certificate}"),
            seen: with_causes(error),
            expected: "a certificate and its key in PEM form".to_owned(),
            fix: "fix the file; it is reloaded automatically. Until then the previous \
                     certificate is in use"
                .to_owned(),
        }
    }
}

impl CertificateFiles {
    async fn read(&self) -> Result<PemContents, TlsError> {
        Ok(PemContents {
            certificate: read(&self.certificate).await?,
            key: read(&self.key).await?,
            client_authority: match &self.client_authority {
                Some(path) => Some(read(path).await?),
                None => None,
            },
        })
    }

    fn parse(
        &self,
        contents: &PemContents,
    ) -> Result<(Acceptor, CertificateCheckResults), TlsError> {
        let chain = certificates(&self.certificate, &contents.certificate)?;
        let key = private_key(&self.key, &contents.key)?;
        let authority = match (&self.client_authority, &contents.client_authority) {
            (Some(path), Some(pem)) => Some(certificates(path, pem)?),
            _ => None,
        };

        let usage = if self.anonymous_clients {
            CertificateUsage::Server
        } else {
            CertificateUsage::MutualServer
        };
        let checks = CertificateCheckResults::new(
            usage,
            Some((&self.certificate, &chain)),
            self.client_authority.as_deref().zip(authority.as_deref()),
        );
        let acceptor = server_acceptor(&chain, &key, authority, self.anonymous_clients)?;
        Ok((acceptor, checks))
    }
}

async fn read(path: &Path) -> Result<Vec<u8>, TlsError> {
    let pem = tokio::fs::read(path)
        .await
        .map_err(|source| TlsError::Read {
            path: path.to_owned(),
            source,
        })?;

    // Text before a PEM block may be in any encoding.
    Ok(crate::config::decode_text_lossily(&pem).into_bytes())
}

fn certificates(path: &Path, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let invalid = |source| TlsError::Pem {
        path: path.to_owned(),
        what: "certificate",
        source: without_contents(source),
    };

    let chain = CertificateDer::pem_slice_iter(pem)
        .collect::<Result<Vec<_>, _>>()
        .map_err(invalid)?;
    if chain.is_empty() {
        return Err(invalid(pem::Error::NoItemsFound));
    }
    Ok(chain)
}

fn private_key(path: &Path, pem: &[u8]) -> Result<PrivateKeyDer<'static>, TlsError> {
    PrivateKeyDer::from_pem_slice(pem).map_err(|source| TlsError::Pem {
        path: path.to_owned(),
        what: "private key",
        source: without_contents(source),
    })
}

/// A key that has lost its line breaks is one malformed line, which the error would quote.
fn without_contents(error: pem::Error) -> pem::Error {
    match error {
        pem::Error::IllegalSectionStart { .. } | pem::Error::MissingSectionEnd { .. } => {
            pem::Error::NoItemsFound
        }
        other => other,
    }
}

fn self_signed() -> Result<Acceptor, TlsError> {
    let mut params =
        CertificateParams::new(["localhost".to_owned()]).map_err(TlsError::SelfSigned)?;
    params.distinguished_name = DistinguishedName::new();
    params
        .distinguished_name
        .push(DnType::OrganizationName, "KVAtlas");

    // With its default curves, Envoy refuses the P-384 key that the library would choose.
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(TlsError::SelfSigned)?;
    let certificate = params.self_signed(&key).map_err(TlsError::SelfSigned)?;
    let key = PrivateKeyDer::Pkcs8(key.serialize_der().into());
    server_acceptor(std::slice::from_ref(certificate.der()), &key, None, false)
}

/// With a `client_authority`, clients need a certificate issued by it. With `anonymous_clients`
/// they may also have none.
fn server_acceptor(
    chain: &[CertificateDer<'static>],
    key: &PrivateKeyDer<'static>,
    client_authority: Option<Vec<CertificateDer<'static>>>,
    anonymous_clients: bool,
) -> Result<Acceptor, TlsError> {
    let verifier = match client_authority {
        None => WebPkiClientVerifier::no_client_auth(),
        Some(authority) => {
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(authority);

            let provider = Arc::new(crypto_provider());
            let mut verifier =
                WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider);
            if anonymous_clients {
                verifier = verifier.allow_unauthenticated();
            }
            // `build` fails without a usable root, so a broken authority cannot open the port.
            verifier.build().map_err(TlsError::ClientAuthority)?
        }
    };

    Acceptor::new(|provider| {
        ServerConfig::builder_with_provider(Arc::new(provider))
            .with_safe_default_protocol_versions()
            .map_err(TlsError::Pair)?
            .with_client_cert_verifier(Arc::clone(&verifier))
            .with_single_cert(chain.to_vec(), key.clone_key())
            .map_err(TlsError::Pair)
    })
}
