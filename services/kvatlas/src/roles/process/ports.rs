//! The ports of roles, protected as section `access` says.

use std::convert::Infallible;
use std::sync::{Arc, LazyLock};

use anyhow::{Context, Result};
use axum::Router;
use axum::http::Method;
use axum::middleware::{from_fn_with_state, map_response};
use common_server::access::{
    AccountOfToken, AllowedClients, Allowlist, ApiOrigins, OperatorOnlyCalls, OriginCheck, Right,
    TokenReviewCache,
};
use common_server::config::ListenAddress;
use common_server::failed_calls::{FailedCallCounters, count_failed_http};
use common_server::finding::with_causes;
use common_server::http::with_json_errors;
use common_server::listener::ListenerSettings;
use common_server::port::{BoundPort, PortError};
use common_server::tls::TlsSource;
use futures::FutureExt;
use pool_discovery::TokenReviewer;
use services_config::{Config, Role};
use services_overview::is_dashboard_file;
use tokio::sync::OnceCell;
use tokio_util::sync::CancellationToken;
use tower::Layer;

use super::Process;

/// The steps of a drain after the picker's HTTP port. Each admits whom that port admits.
const DRAIN_CALLS: [&str; 2] = [
    "/kvatlas.v1.Drains/Change",
    "/kvatlas.v1.Store/ChangeDrains",
];

/// More than all the calls that an HTTP port lets wait: picks in flow control, reports, routes and
/// new tokens. So `Score` and probes always get a connection.
const HTTP_CONNECTIONS_MAX: usize = 5120;

static TOKEN_REVIEWS: LazyLock<Arc<TokenReviewCache>> =
    LazyLock::new(|| TokenReviewCache::new(account_of_token()));

pub(crate) async fn bind_http(
    config: &Config,
    process: &Process,
    address: &ListenAddress,
) -> Result<BoundPort> {
    bind(config, process, address, "http/1.1").await
}

/// A gateway's error names its setting, because a scorer on the same host has the same default.
pub(crate) async fn bind_admin(
    config: &Config,
    process: &Process,
    role: Role,
) -> Result<BoundPort> {
    let bound = bind_http(config, process, config.admin_address(role)).await;
    bound.map_err(|error| {
        let is_about_address =
            matches!(error.downcast_ref::<PortError>(), Some(PortError::Bind(_)));
        if role == Role::Gateway && is_about_address {
            error.context("the gateway's admin port (set gateway.admin_http or --http to move it)")
        } else {
            error
        }
    })
}

pub(crate) async fn bind_grpc(
    config: &Config,
    process: &Process,
    address: &ListenAddress,
) -> Result<BoundPort> {
    bind(config, process, address, "h2").await
}

/// Only the caller's address counts, because sgl-router sends no token and sets up no TLS.
pub(crate) async fn bind_sgl_router(
    config: &Config,
    process: &Process,
) -> Result<Option<BoundPort>> {
    let Some(address) = &config.scorer.sgl_router.listen else {
        return Ok(None);
    };

    let origins = OriginCheck::Address(process.callers.sgl_router.clone());
    let access = AllowedClients::default().within(origins);
    let bound = BoundPort::bind(address, &[], &TlsSource::Plaintext, access).await;
    let port = bound.context("scorer.sgl_router.listen")?;

    let url = bound_url(&port)?;
    tracing::info!(url, "serving sgl-router's call, without TLS or tokens");
    Ok(Some(port))
}

/// The port of a store node. Under `store.tls` only callers with a certificate can connect, so their
/// addresses do not matter.
pub(crate) async fn bind_store(config: &Config, process: &Process) -> Result<BoundPort> {
    let tls = services_config::store_server_tls(&config.store.tls)?;
    let access = match tls {
        TlsSource::Plaintext => api_clients(config, process).await?,
        _ => allowed_clients(config, Allowlist::EVERYBODY, Allowlist::EVERYBODY).await?,
    };
    Ok(BoundPort::bind(&config.store.listen, &["h2"], &tls, access).await?)
}

async fn bind(
    config: &Config,
    process: &Process,
    address: &ListenAddress,
    protocol: &str,
) -> Result<BoundPort> {
    let tls = config.access.server_tls();
    let access = api_clients(config, process).await?;
    Ok(BoundPort::bind(address, &[protocol], &tls, access).await?)
}

async fn api_clients(config: &Config, process: &Process) -> Result<AllowedClients> {
    let callers = process.callers.api.clone();
    let administrators = process.callers.administration.clone();
    allowed_clients(config, callers, administrators).await
}

/// The clients that section `access` lists, on the hosts of the two lists.
async fn allowed_clients(
    config: &Config,
    callers: Allowlist,
    administrators: Allowlist,
) -> Result<AllowedClients> {
    let clients = match &config.access.clients {
        None => AllowedClients::default(),
        Some(file) => AllowedClients::load(file, needed_right, Arc::clone(&TOKEN_REVIEWS))
            .await
            .context("access.clients")?,
    };

    let clients = clients.with_operator_calls(OperatorOnlyCalls {
        paths: &DRAIN_CALLS,
        networks: config.epp.operator_networks.as_slice().into(),
    });
    Ok(clients.within(OriginCheck::Api(ApiOrigins {
        needed: needed_right,
        is_private: config.access.is_private(),
        callers,
        administrators,
    })))
}

/// Reviews tokens with Kubernetes. Connects at the first review.
fn account_of_token() -> AccountOfToken {
    let reviewer = Arc::new(OnceCell::new());
    Arc::new(move |token| {
        let reviewer = Arc::clone(&reviewer);
        let account = async move {
            let reviewer = reviewer
                .get_or_try_init(TokenReviewer::new)
                .await
                .map_err(|error| with_causes(&error))?;
            reviewer.service_account(token).await
        };
        account.boxed()
    })
}

/// The port's URL, with the address that is bound.
pub(crate) fn bound_url(port: &BoundPort) -> Result<String> {
    let scheme = if port.is_encrypted() { "https" } else { "http" };
    Ok(format!("{scheme}://{}", port.address()?))
}

pub(crate) fn answer_http(
    port: BoundPort,
    router: Router,
    failed_calls: FailedCallCounters,
    stop: CancellationToken,
) -> impl Future<Output = Result<(), Infallible>> + Send {
    let layers = (
        from_fn_with_state(failed_calls, count_failed_http),
        map_response(with_json_errors),
        port.access().clone(),
    );
    // Each layer clones its inner service for every request. For a whole router that is one pointer.
    let service = layers.layer(router.with_state(()));

    let connections = ListenerSettings {
        connections_max: HTTP_CONNECTIONS_MAX,
        ..ListenerSettings::default()
    };
    let listener = port.listen(connections, stop);
    common_server::http::serve(listener, service, Default::default())
}

/// The right that an HTTP or gRPC request needs. Probes carry no credentials, so they need none.
/// The operator page's files need none either: the page asks for a token itself.
fn needed_right(method: &Method, path: &str) -> Option<Right> {
    const READS: [&str; 15] = [
        "/v1/score",
        "/v1/routes/report",
        "/kvatlas.v1.Routes/Report",
        "/v1/pick",
        "/kvatlas.v1.Picker/",
        "/query",
        "/query_by_hash",
        "/kvatlas.v1.Scorer/",
        "/kvatlas.v1.Index/",
        "/kvatlas.v1.Operators/Relay",
        "/kvatlas.v1.Store/Watch",
        "/kvatlas.v1.StoreAdmin/Status",
        "/indexer.v1.IndexerService/",
        "/kv_indexer.v1.KVIndexer/",
        "/grpc.reflection.",
    ];
    const WRITES: [&str; 6] = [
        "/kvatlas.v1.LiveView/Join",
        "/v1/routes",
        "/kvatlas.v1.Routes/",
        "/kvatlas.v1.Store/Append",
        "/register",
        "/unregister",
    ];

    // A gRPC server runs a call whatever its HTTP method is.
    let is_grpc = path.starts_with("/kvatlas.v1.");
    let is_http_read = !is_grpc && (method == Method::GET || method == Method::HEAD);

    let is_one_of = |paths: &[&str]| paths.iter().any(|known| path.starts_with(known));
    if is_one_of(&["/healthz", "/readyz", "/grpc.health.v1.Health/"]) || is_dashboard_file(path) {
        None
    } else if path == "/kvatlas.v1.Index/SampleKeys" {
        Some(Right::Sample)
    } else if is_http_read || is_one_of(&READS) {
        Some(Right::Ask)
    } else if is_one_of(&WRITES) {
        Some(Right::Write)
    } else {
        // Removing endpoints, changing the pool or the store's members, and Raft's own calls.
        Some(Right::Administer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_gateway_beside_a_scorer_needs_its_own_admin_port() {
        let free = ListenAddress::loopback(0);
        let scorer = free.bind().await.unwrap();
        let mut config = Config::default();
        config.scorer.http = free.with_port(scorer.local_addr().unwrap().port());

        let process = Process::new(&config);
        let error = bind_admin(&config, &process, Role::Gateway)
            .await
            .err()
            .unwrap();
        assert!(error.to_string().contains("gateway.admin_http"), "{error}");

        config.gateway.admin_http = Some(free);
        assert!(bind_admin(&config, &process, Role::Gateway).await.is_ok());
        assert!(bind_admin(&config, &process, Role::Scorer).await.is_err());
    }

    #[test]
    fn access_rights_rise_from_probes_to_queries_writes_and_administration() {
        let of = |method, path| needed_right(&method, path);

        assert_eq!(of(Method::GET, "/readyz"), None);
        assert_eq!(of(Method::GET, "/"), None);
        assert_eq!(of(Method::GET, "/metrics"), Some(Right::Ask));
        let score = "/kvatlas.v1.Scorer/Score";
        assert_eq!(of(Method::POST, score), Some(Right::Ask));
        let of_sgl_router = "/kv_indexer.v1.KVIndexer/MatchExternalKvPrefix";
        assert_eq!(of(Method::POST, of_sgl_router), Some(Right::Ask));
        for report in ["/kvatlas.v1.Routes/Report", "/v1/routes/report"] {
            assert_eq!(of(Method::POST, report), Some(Right::Ask));
        }
        let record = "/kvatlas.v1.Routes/Record";
        assert_eq!(of(Method::POST, record), Some(Right::Write));

        for (method, path) in [
            (Method::DELETE, "/v1/endpoints"),
            (Method::POST, "/v1/pool/add"),
            (Method::POST, DRAIN_CALLS[0]),
            (Method::POST, DRAIN_CALLS[1]),
            (Method::GET, DRAIN_CALLS[0]),
            (Method::POST, "/kvatlas.v1.StoreAdmin/Remove"),
            (Method::POST, "/kvatlas.v1.StoreRaft/Vote"),
        ] {
            assert_eq!(of(method, path), Some(Right::Administer), "{path}");
        }
    }
}
