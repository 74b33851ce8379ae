//! TLS and tokens, for processes and for their callers.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context as _, Result, bail};
use loadtest_engines::Process;
use serde_json::{Value, json};
use tokio::process::Command;
use tonic::metadata::MetadataValue;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint};
use tonic::{Request, Status};

use crate::gateway::{LIMIT, eventually};

/// The name in the certificate of all processes.
const NAME: &str = "localhost";

const TOKEN: &str = "b3nch";

/// [`TOKEN`] as the value of the header.
const AUTHORIZATION: &str = "Bearer b3nch";

/// A folder with one self-signed certificate and one token.
#[derive(Debug, Clone)]
pub(crate) struct Credentials {
    folder: PathBuf,
}

impl Credentials {
    /// Writes the files.
    pub(crate) fn make(folder: PathBuf) -> Result<Self> {
        let names = ["127.0.0.1", NAME].map(str::to_owned);
        let made = rcgen::generate_simple_self_signed(names)?;
        let clients = format!("administer token bench {TOKEN}\nadminister certificate {NAME}\n");
        for (name, text) in [
            ("certificate", made.cert.pem()),
            ("key", made.signing_key.serialize_pem()),
            ("token", TOKEN.to_owned()),
            ("clients", clients),
        ] {
            fs::write(folder.join(name), text)?;
        }
        Ok(Self { folder })
    }

    /// Adds TLS to all ports of a role, and allows known clients only.
    pub(crate) fn protect(&self, settings: &mut Value) {
        let file = |name: &str| self.folder.join(name);
        let (certificate, key) = (file("certificate"), file("key"));
        settings["store"]["tls"] =
            json!({"certificate": certificate, "key": key, "ca": certificate});
        settings["access"] = json!({
            "certificate": certificate, "key": key, "ca": certificate, "clients": file("clients"),
        });
    }

    /// The section `access` of a process that only calls protected ones.
    pub(crate) fn of_caller(&self) -> Value {
        let file = |name: &str| self.folder.join(name);
        json!({"ca": file("certificate"), "token_file": file("token")})
    }
}

type Interceptor = fn(Request<()>) -> Result<Request<()>, Status>;

/// A channel that sends the token if there are credentials.
pub(crate) type GrpcChannel = InterceptedService<Channel, Interceptor>;

/// Connects to a gRPC port of this machine, with TLS if there are credentials.
pub(crate) async fn connect(port: u16, credentials: Option<&Credentials>) -> Result<GrpcChannel> {
    let (endpoint, interceptor): (Endpoint, Interceptor) = match credentials {
        None => (
            Endpoint::from_shared(format!("http://127.0.0.1:{port}"))?,
            Ok,
        ),
        Some(credentials) => {
            let authority = fs::read(credentials.folder.join("certificate"))?;
            let tls = ClientTlsConfig::new().ca_certificate(Certificate::from_pem(authority));
            let endpoint = Endpoint::from_shared(format!("https://127.0.0.1:{port}"))?;
            (endpoint.tls_config(tls)?, with_token)
        }
    };
    let channel = endpoint.tcp_nodelay(true).timeout(LIMIT).connect().await?;
    Ok(InterceptedService::new(channel, interceptor))
}

fn with_token(mut request: Request<()>) -> Result<Request<()>, Status> {
    let token = MetadataValue::from_static(AUTHORIZATION);
    request.metadata_mut().insert("authorization", token);
    Ok(request)
}

/// Waits until `/readyz` answers 200 at this port, which has TLS.
pub(crate) async fn ready(process: &mut Process, port: u16) -> Result<()> {
    let url = format!("https://127.0.0.1:{port}/readyz");
    let what = format!("a ready {}", process.name());
    let ready = eventually(&what, async || {
        if let Some(status) = process.ended() {
            bail!("it ended with {status}");
        }
        // Like Kubernetes probes, skip the verification of the certificate.
        let mut curl = Command::new("curl");
        curl.args(["--insecure", "--silent", "--fail", "--output", "/dev/null"]);
        let status = curl.arg(&url).status().await.context("run curl")?;
        Ok(status.success().then_some(()))
    });
    let ready = ready.await;
    ready.with_context(|| format!("{}{}", process.name(), process.log_end()))
}
