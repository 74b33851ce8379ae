//! The two kinds of gateway: Envoy with a picker, and `kvatlas gateway`.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use http::Request;
use loadtest_testbed::{Port, Role, Server, Testbed};
use serde_json::{Value, json};

use crate::gateway::programs::wait_for_ok;
use crate::gateway::{
    Body, Client, CompleteResponse, Envoy, EnvoyClusterKind, Manifests, Programs, post,
};

/// What a gateway is started with.
#[derive(Debug, Clone)]
pub struct GatewaySetup {
    pub pool: EnvoyClusterKind,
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
pub struct EnvoyWithPicker {
    pub envoy: Envoy,
    pub picker: Server,
    manifests: PathBuf,
    bed: Testbed,
}

impl GatewaySetup {
    /// The defaults, without a scorer.
    pub fn new(pool: EnvoyClusterKind, manifests: Manifests) -> Self {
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

    async fn start_picker(&self, bed: &Testbed, manifests: &Path) -> Result<Server> {
        let mut picker = bed.server("picker", Role::Picker).await?;
        picker
            .args(["--health-checking"])
            .flags("--manifests", [manifests.display()])
            .flags("--scorer", &self.scorers)
            .flags(
                "--cert-path",
                self.certificates.as_deref().map(Path::display),
            )
            .flags("--set", &self.settings)
            .variable("KVATLAS__TELEMETRY__LOG_FORMAT", "json")
            .variable(
                "KVATLAS__TELEMETRY__LOG_LEVEL",
                "info,router_ext_proc=debug",
            );

        picker.start().await?;
        Ok(picker)
    }
}

impl EnvoyWithPicker {
    /// Returns when Envoy considers the picker healthy.
    pub async fn start(programs: &Programs, setup: &GatewaySetup) -> Result<Self> {
        let bed = Testbed::new(&programs.kvatlas)?;
        let manifests = bed.folder().join("manifests.yaml");
        std::fs::write(&manifests, setup.manifests.yaml())?;
        let picker = setup.start_picker(&bed, &manifests).await?;
        let ext_proc = picker.address(Port::ExtProc).port();
        let envoy = Envoy::start(programs, setup, ext_proc, &bed).await?;
        envoy.picker_is_healthy().await?;
        Ok(Self {
            envoy,
            picker,
            manifests,
            bed,
        })
    }

    /// Sends a request to the listener with the picker, over a new connection.
    pub async fn ask(&self, request: Request<Body>) -> Result<CompleteResponse> {
        Client::once(self.envoy.inference, request).await
    }

    /// Replaces the manifests atomically. The picker notices that by itself.
    pub fn rewrite_manifests(&self, text: &str) -> Result<()> {
        let new = self.manifests.with_extension("new");
        std::fs::write(&new, text)?;
        std::fs::rename(&new, &self.manifests).context("manifests")
    }

    /// Keeps the folder of the logs after the drop, and returns it.
    pub fn keep_logs(&self) -> &Path {
        self.bed.keep_folder()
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
        self.picker.log().wait_for(&what, matches).await
    }

    /// Envoy's line of the request whose header `x-test` has this value.
    pub async fn accessed(&self, test: &str) -> Result<Value> {
        let log = &self.envoy.access_log;
        log.wait_for(test, |line| line["test"] == test).await
    }
}

/// Starts `kvatlas gateway`, which has its own index unless there are `scorers`. Returns when it has
/// answered a request.
pub(crate) async fn start_gateway(
    kvatlas: &Path,
    engines: &[SocketAddr],
    scorers: &[SocketAddr],
    settings: &[&str],
) -> Result<Server> {
    let role = if scorers.is_empty() {
        Role::Gateway
    } else {
        Role::GatewayWithoutIndex
    };
    let mut gateway = Testbed::new(kvatlas)?.server("gateway", role).await?;
    gateway
        .flags("--scorer", scorers)
        .flags("--endpoint", engines)
        .flags("--set", settings)
        .spawn()?;

    let address = gateway.address(Port::Listen);
    let body = json!({"max_tokens": 1, "messages": [{"role": "user", "content": "Hi"}]});
    let request = || post("gateway", "/v1/chat/completions", &body);
    wait_for_ok(&mut gateway, address, request).await?;
    Ok(gateway)
}
