//! The two kinds of gateway: Envoy with a picker, and `kvatlas gateway`.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use http::Request;
use loadtest_engines::{Process, Program, free_ports, loopback};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::gateway::programs::wait_for_ok;
use crate::gateway::{Answer, Body, Client, Envoy, Manifests, Picker, Pool, Programs, post};

/// What a gateway is started with.
#[derive(Debug, Clone)]
pub struct GatewaySetup {
    pub pool: Pool,
    pub manifests: Manifests,
    pub scorers: Vec<SocketAddr>,
    /// The subset hint of the virtual host `subset.test`.
    pub subset: Vec<SocketAddr>,
    /// Gateways of other clusters that Envoy has among the pool's hosts.
    pub peers: Vec<SocketAddr>,
    pub makes_request_ids: bool,
    /// The folder of the picker's certificate, which Envoy trusts; none: Envoy trusts any.
    pub certificates: Option<PathBuf>,
    /// More settings of the picker, as `section.key=value`.
    pub settings: Vec<String>,
}

/// Envoy and picker; killed when dropped.
#[derive(Debug)]
pub struct Gateway {
    pub envoy: Envoy,
    pub picker: Picker,
    manifests: PathBuf,
    folder: TempDir,
}

impl GatewaySetup {
    /// The defaults, without a scorer.
    pub fn new(pool: Pool, manifests: Manifests) -> Self {
        Self {
            pool,
            subset: manifests.endpoints.clone(),
            manifests,
            scorers: Vec::new(),
            peers: Vec::new(),
            makes_request_ids: true,
            certificates: None,
            settings: Vec::new(),
        }
    }

    /// A picker that waits for its scorers, so that a busy machine decides as an idle one.
    pub fn patient(mut self) -> Self {
        let limits = ["epp.scorer_timeout=60s", "epp.serve.decision_timeout=90s"];
        self.settings.extend(limits.map(str::to_owned));
        self
    }

    fn arguments(&self, manifests: &Path) -> Vec<String> {
        let mut arguments = vec!["--manifests".to_owned(), manifests.display().to_string()];
        for scorer in &self.scorers {
            arguments.extend(["--scorer".to_owned(), scorer.to_string()]);
        }
        if let Some(folder) = &self.certificates {
            arguments.extend(["--cert-path".to_owned(), folder.display().to_string()]);
        }
        for setting in &self.settings {
            arguments.extend(["--set".to_owned(), setting.clone()]);
        }
        arguments
    }
}

impl Gateway {
    /// Returns when Envoy considers the picker healthy.
    pub async fn start(programs: &Programs, setup: &GatewaySetup) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let manifests = folder.path().join("manifests.yaml");
        std::fs::write(&manifests, setup.manifests.yaml())?;
        let picker = Picker::start(programs, &setup.arguments(&manifests), folder.path()).await?;
        let envoy = Envoy::start(programs, setup, picker.ext_proc, folder.path()).await?;
        envoy.picker_is_healthy().await?;
        Ok(Self {
            envoy,
            picker,
            manifests,
            folder,
        })
    }

    /// Sends a request to the listener with the picker, over a new connection.
    pub async fn ask(&self, request: Request<Body>) -> Result<Answer> {
        Client::once(self.envoy.inference, request).await
    }

    /// Replaces the manifests atomically. The picker notices that by itself.
    pub fn rewrite_manifests(&self, text: &str) -> Result<()> {
        let new = self.manifests.with_extension("new");
        std::fs::write(&new, text)?;
        std::fs::rename(&new, &self.manifests).context("manifests")
    }

    /// Keeps the folder of the logs after the drop, and returns it.
    pub fn keep_logs(&mut self) -> &Path {
        self.folder.disable_cleanup(true);
        self.folder.path()
    }

    /// The picker's line `Request handled` of a request.
    pub async fn handled(&self, request_id: &str) -> Result<Value> {
        self.line("Request handled", request_id).await
    }

    /// The picker's line with this message, of a request.
    pub async fn line(&self, message: &str, request_id: &str) -> Result<Value> {
        let what = format!("{message} of {request_id}");
        let matches =
            |line: &Value| line["message"] == message && line["x-request-id"] == request_id;
        self.picker.log.wait_for(&what, matches).await
    }

    /// Envoy's line of the request whose header `x-test` has this value.
    pub async fn accessed(&self, test: &str) -> Result<Value> {
        let log = &self.envoy.access_log;
        log.wait_for(test, |line| line["test"] == test).await
    }
}

/// `kvatlas gateway`, without Envoy; killed when dropped.
#[derive(Debug)]
pub(crate) struct GatewayProcess {
    pub(crate) address: SocketAddr,
    /// Where operators connect.
    pub(crate) http: SocketAddr,
    /// Where its scorer listens, if it has its own index.
    pub(crate) grpc: SocketAddr,
    pub(crate) process: Process,
    _folder: TempDir,
}

impl GatewayProcess {
    /// Without `scorers` the gateway has its own index. Returns when it has answered a request.
    pub(crate) async fn start(
        kvatlas: &Path,
        engines: &[SocketAddr],
        scorers: &[SocketAddr],
        settings: &[&str],
    ) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let [listen, http, grpc, events] = free_ports().await?;
        let address = loopback(listen);
        let mut args = vec!["gateway".to_owned(), format!("--listen={address}")];
        args.push(format!("--http=127.0.0.1:{http}"));
        args.extend(scorers.iter().map(|scorer| format!("--scorer={scorer}")));
        if scorers.is_empty() {
            args.push(format!("--grpc=127.0.0.1:{grpc}"));
            args.push(format!("--bind=tcp://127.0.0.1:{events}"));
        }
        args.extend(engines.iter().map(|engine| format!("--endpoint={engine}")));
        args.extend(settings.iter().map(|setting| format!("--set={setting}")));

        let mut program = Program::new(kvatlas, folder.path(), "gateway", args);
        // A gateway saves its prompts there, and the next one on this port would read them.
        let temporary = ("TMPDIR".to_owned(), folder.path().display().to_string());
        program.variables.push(temporary);

        let mut process = program.start()?;
        let body = json!({"max_tokens": 1, "messages": [{"role": "user", "content": "Hi"}]});
        let request = || post("gateway", "/v1/chat/completions", &body);
        wait_for_ok(&mut process, address, request).await?;
        Ok(Self {
            address,
            http: loopback(http),
            grpc: loopback(grpc),
            process,
            _folder: folder,
        })
    }
}
