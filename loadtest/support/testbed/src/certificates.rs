//! A certificate authority, and its certificates for this machine.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    PKCS_ECDSA_P256_SHA256,
};
use serde_json::{Value, json};

/// A folder of PEM files. Every certificate is valid for 127.0.0.1 and localhost, as server and as client.
#[derive(Debug, Clone)]
pub struct Certificates {
    folder: PathBuf,
}

impl Certificates {
    /// The common name of the certificate that all processes use.
    pub const NODE: &str = "node";

    /// Makes an authority and the certificate [`Self::NODE`]. They replace those that the folder has.
    pub fn make(folder: &Path) -> Result<Self> {
        fs::create_dir_all(folder)?;
        let certificates = Self {
            folder: folder.to_owned(),
        };

        certificates.trust_new_authority()?;
        certificates.issue(Self::NODE)?;
        certificates.distrust_older()?;
        Ok(certificates)
    }

    /// The file of the trusted authorities.
    pub fn ca(&self) -> PathBuf {
        self.folder.join("ca.pem")
    }

    pub fn certificate(&self, common_name: &str) -> PathBuf {
        self.folder.join(format!("{common_name}.pem"))
    }

    pub fn key(&self, common_name: &str) -> PathBuf {
        self.folder.join(format!("{common_name}.key"))
    }

    /// The three files as the section `store.tls` or `access`.
    pub fn section(&self, common_name: &str) -> Value {
        json!({
            "certificate": self.certificate(common_name),
            "key": self.key(common_name),
            "ca": self.ca(),
        })
    }

    /// Makes or renews a certificate. The latest authority signs it.
    pub fn issue(&self, common_name: &str) -> Result<()> {
        let authority_key = KeyPair::from_pem(&fs::read_to_string(self.key(AUTHORITY))?)?;
        let issuer = Issuer::new(authority_params(), authority_key);

        let mut params = CertificateParams::new(["127.0.0.1", "localhost"].map(str::to_owned))?;
        params
            .distinguished_name
            .push(DnType::CommonName, common_name);
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let certificate = params.signed_by(&key, &issuer)?;

        replace(&self.key(common_name), &key.serialize_pem())?;
        replace(&self.certificate(common_name), &certificate.pem())
    }

    /// Makes an authority that signs from now on. The older ones stay trusted.
    pub fn trust_new_authority(&self) -> Result<()> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let certificate = authority_params().self_signed(&key)?.pem();
        replace(&self.key(AUTHORITY), &key.serialize_pem())?;
        replace(&self.certificate(AUTHORITY), &certificate)?;

        let older = fs::read_to_string(self.ca()).unwrap_or_default();
        replace(&self.ca(), &(older + &certificate))
    }

    /// Only the latest authority stays trusted.
    pub fn distrust_older(&self) -> Result<()> {
        let latest = fs::read_to_string(self.certificate(AUTHORITY))?;
        replace(&self.ca(), &latest)
    }
}

/// The common name of every authority.
const AUTHORITY: &str = "authority";

fn authority_params() -> CertificateParams {
    let mut params = CertificateParams::default();
    params
        .distinguished_name
        .push(DnType::CommonName, AUTHORITY);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
}

/// Atomically, because running processes watch these files.
fn replace(file: &Path, text: &str) -> Result<()> {
    let next = file.with_extension("next");
    fs::write(&next, text)
        .and_then(|()| fs::rename(&next, file))
        .with_context(|| format!("write {}", file.display()))
}
