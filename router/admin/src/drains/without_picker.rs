//! `pool drain` and `pool add` at a process without a picker: a scorer, an ingestor or a store node. It
//! finds the endpoints in the pools that the pickers have published.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Path, Query, State};
use axum::http::{Extensions, StatusCode};
use axum::response::{IntoResponse, Json, Response};
use axum::routing::{get, post};
use common_live::LiveViewMember;
use common_server::access::Caller;
use futures::future::BoxFuture;
use ipnet::IpNet;
use pool_discovery::DrainTarget;
use pool_monitor::{DrainAnswer, EndpointListing, PoolListing};
use proto_model::DrainedEndpoint;

use super::cluster::ClusterDrains;
use super::{PoolDrain, PoolName, stays_drained};
use crate::operators::{HttpError, PoolEdit, authorize};

const ONLY_AT_PICKER: &str = "this process has no pool of its own. It drains an endpoint for all \
    pickers, and ends that drain; for anything else ask a gateway or a picker\n";

/// Lists the endpoints in the pools of all pickers.
pub trait PoolLister: Send + Sync {
    /// An error is the status and the text of the response to `caller`.
    fn list_pools<'a>(
        &'a self,
        caller: &'a Caller,
    ) -> BoxFuture<'a, Result<PoolListing, (StatusCode, String)>>;
}

struct DrainHandler {
    cluster: ClusterDrains,
    operators: Vec<IpNet>,
    pools: Arc<dyn PoolLister>,
}

/// An endpoint of one pool that an operator has selected.
struct SelectedEndpoint {
    listing: EndpointListing,
    target: DrainTarget,
}

/// The routes that change drains or tell their progress. `operators` are the networks from which a pool
/// may be changed.
pub fn drain_routes(
    member: Arc<LiveViewMember>,
    operators: Vec<IpNet>,
    pools: Arc<dyn PoolLister>,
) -> Router {
    let process = DrainHandler {
        cluster: ClusterDrains::new(member),
        operators,
        pools,
    };
    Router::new()
        .route("/v1/pool/administer", post(administer))
        .route("/v1/pool/drains", get(progress))
        .route("/v1/pool/{change}", post(change))
        .with_state(Arc::new(process))
}

async fn administer() -> HttpError {
    let advice = "this process has no pool of its own, so it cannot send commands to engines. Ask a \
        gateway or a picker: --http http://GATEWAY:8090 (its gateway.admin_http if that is set, \
        such as 8091), or --http http://PICKER:9090\n";
    (StatusCode::CONFLICT, advice.to_owned())
}

async fn progress(
    State(process): State<Arc<DrainHandler>>,
    Query(edit): Query<PoolEdit>,
    extensions: Extensions,
) -> Result<Json<DrainAnswer>, HttpError> {
    if edit.this_picker {
        return Err((StatusCode::CONFLICT, ONLY_AT_PICKER.to_owned()));
    }

    let selected = process.select(&edit.endpoint, extensions).await?;
    Ok(Json(process.answer(&edit.endpoint, selected)))
}

async fn change(
    State(process): State<Arc<DrainHandler>>,
    Path(change): Path<String>,
    caller: Caller,
    extensions: Extensions,
    Json(edit): Json<PoolEdit>,
) -> Result<Response, HttpError> {
    authorize(&caller, &process.operators)?;
    let id = &edit.endpoint;
    if edit.this_picker || !matches!(change.as_str(), "drain" | "add") {
        return Err((StatusCode::CONFLICT, ONLY_AT_PICKER.to_owned()));
    }

    let selected = process.select(id, extensions).await?;
    let changed = if change == "drain" {
        process.begin(id, &selected).await
    } else {
        process.end(id, &selected).await
    };
    caller.audit(&format!("pool: {change} {id}"), changed.is_ok());

    changed?;
    let answer = process.answer(id, selected);
    if change == "drain" {
        return Ok(Json(answer).into_response());
    }

    let mut pool = answer.pool;
    pool.problems.clear();
    if pool
        .endpoints
        .iter()
        .any(|endpoint| endpoint.is_terminating)
    {
        pool.problems.push(stays_drained(id));
    }
    Ok(Json(pool).into_response())
}

impl DrainHandler {
    /// The endpoints of all pools that match `id`. `extensions` identify the caller.
    async fn select(
        &self,
        id: &str,
        extensions: Extensions,
    ) -> Result<Vec<SelectedEndpoint>, HttpError> {
        let caller = Caller::of(&extensions);
        let pools = self.pools.list_pools(&caller).await?;

        let all = pools.endpoints.into_iter().filter_map(SelectedEndpoint::of);
        Ok(all
            .filter(|endpoint| endpoint.target.matches_id(id))
            .collect())
    }

    async fn begin(&self, id: &str, selected: &[SelectedEndpoint]) -> Result<(), HttpError> {
        if selected.is_empty() {
            let reason = format!("no picker has an endpoint {id:?}; `kvatlas pool` lists them\n");
            return Err((StatusCode::NOT_FOUND, reason));
        }

        let wanted: Vec<_> = selected
            .iter()
            .map(|endpoint| endpoint.drained_by(id))
            .collect();
        self.cluster.begin(&wanted).await.map_err(|reason| {
            let text =
                format!("the drain may not be stored, because {reason}; drain at each picker\n");
            (StatusCode::SERVICE_UNAVAILABLE, text)
        })
    }

    async fn end(&self, id: &str, selected: &[SelectedEndpoint]) -> Result<(), HttpError> {
        let drains = self.stored_drains(id, selected);
        let is_drained_at_pickers = |endpoint: &SelectedEndpoint| {
            endpoint.listing.drained && !endpoint.listing.is_terminating
        };
        if drains.is_empty() && selected.iter().all(is_drained_at_pickers) {
            return Err((StatusCode::CONFLICT, ONLY_AT_PICKER.to_owned()));
        }

        self.cluster.end(&drains).await.map_err(|reason| {
            let text = format!("the drain may not have ended, because {reason}\n");
            (StatusCode::SERVICE_UNAVAILABLE, text)
        })
    }

    fn stored_drains(&self, id: &str, selected: &[SelectedEndpoint]) -> Vec<PoolDrain> {
        let updates = self.cluster.updates();
        let clusters: BTreeSet<_> = updates
            .values()
            .flat_map(|update| update.sets.keys())
            .collect();
        let targets: Vec<_> = selected
            .iter()
            .map(|endpoint| endpoint.target.clone())
            .collect();

        let all = clusters
            .into_iter()
            .filter_map(|cluster| self.cluster.in_cluster(cluster))
            .flatten();
        all.filter(|drain| drain.is_meant_by(id, &targets))
            .collect()
    }

    /// The pickers publish their pools up to a second later, so the store's drains say what is drained.
    fn answer(&self, id: &str, selected: Vec<SelectedEndpoint>) -> DrainAnswer {
        let drains = self.stored_drains(id, &selected);

        let mut endpoints = Vec::new();
        for mut endpoint in selected {
            let pool = endpoint.pool();
            let covers =
                |drain: &PoolDrain| drain.pool == pool && drain.target.covers(&endpoint.target);
            let is_drained = endpoint.listing.is_terminating || drains.iter().any(covers);

            let listing = &mut endpoint.listing;
            listing.drained = is_drained;
            listing.disagreement = None;
            if is_drained {
                "draining".clone_into(&mut listing.state);
            } else if listing.state == "draining" {
                "up".clone_into(&mut listing.state);
            }
            endpoints.push(endpoint.listing);
        }
        self.cluster.answer(endpoints, &drains)
    }
}

impl SelectedEndpoint {
    fn of(listing: EndpointListing) -> Option<Self> {
        let target = DrainTarget::from_record(&DrainedEndpoint {
            name: listing.name.clone(),
            url: listing.url.clone(),
            address: listing.address.to_string(),
            pod_uid: listing.pod_uid.clone(),
            listed_by: listing.listed_by.clone(),
        })?;
        Some(Self { listing, target })
    }

    fn pool(&self) -> PoolName {
        PoolName {
            cluster: self.listing.cluster.clone().unwrap_or_default(),
            name: self.listing.pool.clone().unwrap_or_default(),
        }
    }

    fn drained_by(&self, id: &str) -> (PoolName, DrainTarget) {
        let is_peer = self.listing.peer.is_some();
        (self.pool(), self.target.clone().as_meant_by(id, is_peer))
    }
}
