//! A pool as a Kubernetes API server describes it.
//!
//! ```text
//!  API server ══list, watch══▶ watcher (one per kind) ───change──▶ driver ─▶ objects ─▶ PoolView
//!             ◀── get pod ──── departures: is it really gone? ◀──────┤
//!             ◀── patch pod ── deletion costs ◀───────────────────┘
//! ```
//!
//! While a kind is unreadable, its last objects stay in use.

mod access_secret;
mod cluster;
mod deletion_costs;
mod driver;
mod errors;
mod follow;
mod pod_checks;
mod token_review;

use std::collections::BTreeMap;
use std::time::Duration;

pub use access_secret::fill_secret;
pub use deletion_costs::{DeletionCost, DeletionCosts};
use futures::future::BoxFuture;
use http::Uri;
use http::header::{HeaderValue, USER_AGENT};
use kube::config::Kubeconfig;
use kube::{Client, Config};
pub use token_review::TokenReviewer;
use tokio::sync::{mpsc, watch};

use crate::departures::Departure;
use crate::manifest::{Kind, PoolGroup, ResourceName};
use crate::source::Discovery;
use crate::view::Strategy;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const PROGRAM: &str = concat!("kvatlas/", env!("CARGO_PKG_VERSION"));

/// Which pool is followed, and how.
#[derive(Debug, Clone)]
pub struct KubernetesSettings {
    /// How to reach the API server. `None` uses the kubeconfig (`KUBECONFIG`, `~/.kube/config`), or
    /// else the pod's service account.
    pub access: Option<Config>,
    /// The InferencePool's name. With `pods`, only a name for logs and metrics.
    pub pool_name: String,
    /// The labels and ports of the engines' pods. Then only pods are read, and no InferencePool.
    pub pods: Option<(BTreeMap<String, String>, Vec<u16>)>,
    /// The pool's namespace. `None` uses that of the service account or the kubeconfig.
    pub pool_namespace: Option<String>,
    /// The pool's API group. `None` follows both and prefers the stable one.
    pub pool_group: Option<PoolGroup>,
    /// The strategy where neither a policy nor the pool sets one.
    pub strategy: Strategy,
    /// How long the API server may take to begin an answer, or to list a page.
    pub answer_timeout: Duration,
    /// How long a watch lasts before it is restarted. A silently dead connection is detected a few
    /// seconds after this time.
    pub watch_timeout: Duration,
    /// How often a kind that the API server does not know is retried. A known kind must also stay
    /// unknown this long to count as removed.
    pub absent_retry: Duration,
    /// The longest backoff between attempts to reach the API server. The first is a fiftieth of it.
    pub longest_pause: Duration,
    /// How long an endpoint must be absent to count as departed.
    pub departure_grace: Duration,
    /// The deletion costs that pods are to be annotated with. That needs the verb `patch` on pods.
    pub deletion_costs: Option<watch::Receiver<DeletionCosts>>,
}

impl KubernetesSettings {
    #[must_use]
    pub fn new(pool_name: &str) -> Self {
        Self {
            access: None,
            pool_name: pool_name.to_owned(),
            pods: None,
            pool_namespace: None,
            pool_group: None,
            strategy: Strategy::default(),
            answer_timeout: Duration::from_secs(30),
            watch_timeout: Duration::from_secs(60),
            absent_retry: Duration::from_secs(60),
            longest_pause: Duration::from_secs(15),
            departure_grace: Duration::from_secs(30),
            deletion_costs: None,
        }
    }
}

/// Follows a pool. Returns before the first request to the API server. The view reports when it is
/// [`synced`](crate::PoolView), and the status reports what prevents that.
///
/// # Errors
/// If no usable configuration for an API server is found.
pub fn follow_kubernetes(
    mut settings: KubernetesSettings,
) -> BoxFuture<'static, Result<(Discovery, mpsc::Receiver<Departure>), AccessError>> {
    Box::pin(async move {
        let (client, own_namespace) = client(settings.access.take()).await?;
        let pool = ResourceName {
            namespace: settings.pool_namespace.clone().unwrap_or(own_namespace),
            name: settings.pool_name.clone(),
        };
        Ok(driver::start(settings, client, pool))
    })
}

#[derive(Debug, thiserror::Error)]
pub enum AccessError {
    #[error(
        "no access to Kubernetes: give a kubeconfig, or run in a pod with a service account: {0}"
    )]
    Infer(String),
    #[error("the credentials for Kubernetes cannot be used: {0}")]
    Credentials(String),
    #[error(
        "the proxy {host} for Kubernetes is not an HTTP proxy: give a URL with http:// or https:// \
         in the kubeconfig's proxy-url or in HTTPS_PROXY"
    )]
    Proxy { host: String },
}

impl From<kube::Error> for AccessError {
    fn from(error: kube::Error) -> Self {
        match error {
            // kube's messages have the whole URL, with its password.
            kube::Error::ProxyProtocolUnsupported { proxy_url }
            | kube::Error::ProxyProtocolDisabled { proxy_url, .. } => Self::Proxy {
                host: proxy_url.host().unwrap_or_default().to_owned(),
            },
            other => Self::Credentials(errors::describe(&other)),
        }
    }
}

/// A client and its default namespace.
async fn client(access: Option<Config>) -> Result<(Client, String), AccessError> {
    let mut config = match access {
        Some(config) => config,
        None => {
            let inferred = Config::infer().await;
            let mut config =
                inferred.map_err(|error| AccessError::Infer(errors::describe(&error)))?;
            config.proxy_url = kubeconfig_proxy().or(config.proxy_url);
            config
        }
    };

    trim_token(&mut config)?;
    config.connect_timeout = Some(CONNECT_TIMEOUT);
    // Followers have their own backoff, and report each failure.
    config.default_retry = false;
    let program = HeaderValue::from_static(PROGRAM);
    config.headers.push((USER_AGENT, program));

    let namespace = config.default_namespace.clone();
    Ok((Client::try_from(config)?, namespace))
}

/// YAML's block style ends a token with a line break, at which kube 5.0 panics.
fn trim_token(config: &mut Config) -> Result<(), AccessError> {
    let user = serde_json::to_value(&config.auth_info).unwrap_or_default();
    let Some(token) = user["token"].as_str().map(str::trim) else {
        return Ok(());
    };

    if token.contains(char::is_control) {
        let reason = "the kubeconfig's token has a control character; write it on one line";
        return Err(AccessError::Credentials(reason.to_owned()));
    }
    config.auth_info.token = Some(token.to_owned().into());
    Ok(())
}

/// The `proxy-url` of the kubeconfig's current cluster. kubectl uses it whatever `NO_PROXY` says, but
/// kube 5.3 does not.
fn kubeconfig_proxy() -> Option<Uri> {
    let file = Kubeconfig::read().ok()?;
    let current = file.current_context?;
    let context = file.contexts.into_iter().find(|one| one.name == current)?;
    let name = context.context?.cluster;
    let cluster = file.clusters.into_iter().find(|one| one.name == name)?;
    cluster.cluster?.proxy_url?.parse().ok()
}

/// Everything that a picker reads from Kubernetes, as API group and plural. It needs
/// the verbs `get`, `list` and `watch`.
#[must_use]
pub fn watched_resources() -> Vec<(&'static str, &'static str)> {
    let kinds = Kind::ALL
        .into_iter()
        .filter(|kind| *kind != Kind::Endpoints);
    kinds.map(|kind| (kind.group(), kind.plural())).collect()
}
