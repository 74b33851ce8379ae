//! The gateway as a role: a picker, and the proxy that forwards requests to the picked engine.
//!
//! ```text
//!  clients ⇄ proxy ⇄ engines
//!              │ ▲
//!              ▼ │
//!            picker ⇄ scorer: in this process, or elsewhere
//! ```

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use axum::Router;
use common_server::access::AllowedClients;
use common_server::admin::ReadyGate;
use common_server::listener::BoundPort;
use common_server::tls::TlsSource;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric as _};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::Counter;
use router_decision::{PickerSettings, Scorers};
use router_gateway::{Gateway, GatewaySettings, KeyStats, Keys, PROTOCOLS};
use router_monitor::Engines;
use tokio::signal::ctrl_c;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::Process;
use super::epp::{PickService, Picker, Pool, picker_settings};
use super::port::{bind_http, bound_url};
use super::scorer::Tokenizers;
use super::standalone;
use crate::config::Config;
use crate::dashboard;

/// The most engines that are tried for one request.
const CHOICES: usize = 16;

/// How long the first requests may wait for engines and tokenizers. Until these are known,
/// requests are compared as text, and conversations may leave their engines.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(2);

/// `kvatlas gateway`. Without configured scorers, it also runs a scorer, store and ingestor.
pub(crate) async fn start(config: &Config, process: &mut Process) -> Result<()> {
    if config.epp.scorers.is_empty() {
        return standalone::start_gateway(config, process).await;
    }
    let pool = Pool::open(config).await?;
    let scorers = Scorers::start(picker_settings(config));
    let gateway = GatewayRole::build(config, pool, scorers, None, process).await?;
    let http = bind_http(config, &config.scorer.http).await?;
    let (listen, http_url) = (gateway.url()?, bound_url(&http)?);
    let page = dashboard::routes(config, process);
    process.serve_http(http, gateway.routes().merge(page));
    let grpc = gateway.picks().serve_grpc(config, process).await?;
    gateway.spawn(process);
    tracing::info!(listen, http = http_url, grpc, "gateway is up");
    Ok(())
}

/// A gateway whose port is bound.
pub(crate) struct GatewayRole {
    picker: Picker,
    engines: Arc<Engines>,
    keys: Arc<Keys>,
    settings: GatewaySettings,
    port: BoundPort,
    tokenizers: Option<Tokenizers>,
    gate: ReadyGate,
}

impl GatewayRole {
    /// There are `tokenizers` if the scorer is in this process.
    pub(crate) async fn build(
        config: &Config,
        pool: Pool,
        scorers: Scorers,
        tokenizers: Option<Tokenizers>,
        process: &Process,
    ) -> Result<Self> {
        anyhow::ensure!(
            config.epp.pools.is_empty(),
            "epp.pools is for pickers behind Envoy. A gateway serves all models of one pool: \
             remove the setting, and let that pool select all engines"
        );
        let section = &config.gateway;
        let epp = PickerSettings {
            choices: CHOICES,
            transfers_kv: section.hand_over || !config.epp.prefill_endpoints.is_empty(),
            ..config.epp.clone()
        };
        let engines = Arc::clone(&pool.engines);
        let picker = Picker::build(&epp, pool, scorers, None, process)?;
        let keys = Keys::read(section.keys.clone(), section.engine_key.clone());
        let keys = Arc::new(keys?);
        let settings = GatewaySettings {
            decision_timeout: epp.serve.decision_timeout,
            cluster: config.cluster.clone(),
            ..section.clone()
        };
        let source = section.certificates.as_deref();
        let source = source.map_or(TlsSource::Plaintext, TlsSource::directory);
        // API clients authenticate with keys. Section `access` applies only to clients of the
        // index.
        let access = AllowedClients::default();
        let port = BoundPort::bind(&section.http, &PROTOCOLS, &source, access).await?;
        Ok(Self {
            picker,
            engines,
            keys,
            settings,
            port,
            tokenizers,
            gate: process.readiness.gate("engines"),
        })
    }

    pub(crate) fn routes(&self) -> Router {
        self.picker.routes()
    }

    pub(crate) fn picks(&self) -> &PickService {
        &self.picker.service
    }

    /// The clients' base URL, with the address that is bound.
    pub(crate) fn url(&self) -> Result<String> {
        let url = bound_url(&self.port)?;
        Ok(format!("{url}{}/v1", self.settings.path_prefix))
    }

    /// Starts everything. When the process drains, open responses finish before the other roles
    /// stop.
    pub(crate) fn spawn(self, process: &mut Process) {
        let (engines, keys) = (Arc::clone(&self.engines), Arc::clone(&self.keys));
        let gate = self.gate;
        let until = process.roles.stop();
        let tokenizers = self.tokenizers;
        let prepared = CancellationToken::new();
        let until_prepared = prepared.clone();
        process.roles.spawn("engines", async move {
            let ready = async {
                engines.asked().await;
                if let Some(tokenizers) = tokenizers {
                    tokenizers.load().await;
                }
                gate.ready();
                prepared.cancel();
            };
            let ready = until.run_until_cancelled(ready);
            tokio::join!(ready, keys.follow(until.clone()));
        });
        let shutdown = end_of_accepting(process.draining.clone(), self.settings.drain_delay);
        let (engines, keys, settings) = (self.engines, self.keys, self.settings);
        let (readiness, metrics) = (process.readiness.clone(), process.metrics.clone());
        let port = self.port;
        self.picker.spawn(process, "gateway", |decider, _| {
            let ready = move || readiness.report().ready;
            let collector = Box::new(KeyCollector(Arc::clone(&keys)));
            metrics.register(|registry| registry.register_collector(collector));
            let gateway = Gateway::new(decider, engines, keys, ready, settings);
            metrics.attach(Arc::clone(&gateway.stats().registry));
            async move {
                // Meanwhile clients wait in the port's backlog.
                let _ = timeout(STARTUP_TIMEOUT, until_prepared.cancelled()).await;
                router_gateway::serve(port, Arc::new(gateway), shutdown).await
            }
        });
    }
}

/// Completes `delay` after the drain begins, so that load balancers notice it first. Ctrl-C skips
/// the delay, since a process in a terminal has no load balancer.
async fn end_of_accepting(draining: CancellationToken, delay: Duration) {
    let delayed = async {
        draining.cancelled().await;
        tokio::time::sleep(delay).await;
    };
    tokio::select! {
        () = delayed => {}
        Ok(()) = ctrl_c() => {}
    }
    // The signal handler may cancel `draining` only after `ctrl_c` has returned.
    draining.cancelled().await;
}

/// The counts by the names of keys, which come and go with their file.
#[derive(Debug)]
struct KeyCollector(Arc<Keys>);

type KeyCount = fn(&KeyStats) -> &Counter;

#[rustfmt::skip]
const KEY_COUNTS: [(&str, &str, KeyCount); 5] = [
    ("kvatlas_gateway_key_requests", "Requests, by the name of their key.", |it| &it.requests),
    ("kvatlas_gateway_key_errors", "Answers with a status from 400 on, by key.", |it| &it.errors),
    ("kvatlas_gateway_key_prompt_tokens", "Prompt tokens in answers' usage, by key.", |it| &it.prompt_tokens),
    ("kvatlas_gateway_key_cached_tokens", "Those of them that came from a cache.", |it| &it.cached_tokens),
    ("kvatlas_gateway_key_completion_tokens", "Completion tokens in answers' usage, by key.", |it| &it.completion_tokens),
];

impl Collector for KeyCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> std::fmt::Result {
        let keys = self.0.stats();
        for (name, help, count) in KEY_COUNTS.into_iter().filter(|_| !keys.is_empty()) {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
            for (key, stats) in &keys {
                count(stats).encode(family.encode_family(&[("key", key.as_str())])?)?;
            }
        }
        Ok(())
    }
}
