//! Certificates of the store's port, made with `openssl`.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context, Result};
use serde_json::{Value, json};
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint, Identity};

use crate::member::succeeded;

/// A folder with the certificate and the trusted authorities of all processes.
#[derive(Debug, Clone)]
pub(crate) struct Certificates {
    folder: PathBuf,
}

impl Certificates {
    pub(crate) fn make(folder: PathBuf) -> Result<Self> {
        fs::create_dir_all(&folder)?;
        let certificates = Self { folder };
        certificates.trust_new_authority()?;
        certificates.renew()?;
        certificates.distrust_older()?;
        Ok(certificates)
    }

    /// Creates an authority that signs from now on. The older ones stay trusted.
    pub(crate) fn trust_new_authority(&self) -> Result<()> {
        self.openssl("req -x509 KEY -keyout authority.key -out authority.pem -subj /CN=a -days 2")?;
        let mut trusted = fs::read(self.folder.join("trusted.pem")).unwrap_or_default();
        trusted.extend(fs::read(self.folder.join("authority.pem"))?);
        Ok(fs::write(self.folder.join("trusted.pem"), trusted)?)
    }

    /// Replaces the certificate by one of the latest authority.
    pub(crate) fn renew(&self) -> Result<()> {
        let names = "subjectAltName=IP:127.0.0.1\nextendedKeyUsage=serverAuth,clientAuth\n";
        fs::write(self.folder.join("names"), names)?;
        self.openssl("req KEY -keyout next.key -out request.pem -subj /CN=node")?;
        self.openssl(
            "x509 -req -in request.pem -CA authority.pem -CAkey authority.key -CAcreateserial \
             -out next.pem -days 2 -extfile names",
        )?;
        for (from, to) in [("next.key", "node.key"), ("next.pem", "node.pem")] {
            fs::rename(self.folder.join(from), self.folder.join(to))?;
        }
        Ok(())
    }

    /// Only the latest authority is trusted.
    pub(crate) fn distrust_older(&self) -> Result<()> {
        let (latest, trusted) = ("authority.pem", "trusted.pem");
        fs::copy(self.folder.join(latest), self.folder.join(trusted))?;
        Ok(())
    }

    /// The setting `store.tls`.
    pub(crate) fn setting(&self) -> Value {
        let path = |name: &str| self.folder.join(name);
        json!({"certificate": path("node.pem"), "key": path("node.key"), "ca": path("trusted.pem")})
    }

    fn openssl(&self, arguments: &str) -> Result<()> {
        let key = "-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes";
        let output = Command::new("openssl")
            .args(arguments.replace("KEY", key).split_whitespace())
            .current_dir(&self.folder)
            .output()
            .context("run openssl")?;
        succeeded(&output, &format!("openssl {arguments}"))
    }
}

/// A node's gRPC port at this address, under TLS if there are certificates.
pub(crate) fn endpoint(address: &str, certificates: Option<&Certificates>) -> Result<Endpoint> {
    let Some(certificates) = certificates else {
        return Ok(Endpoint::from_shared(format!("http://{address}"))?);
    };
    let read = |name: &str| fs::read(certificates.folder.join(name));
    let tls = ClientTlsConfig::new()
        .identity(Identity::from_pem(read("node.pem")?, read("node.key")?))
        .ca_certificate(Certificate::from_pem(read("trusted.pem")?));
    Ok(Endpoint::from_shared(format!("https://{address}"))?.tls_config(tls)?)
}
