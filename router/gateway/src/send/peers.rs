//! The gateway between clusters: what it tells others about its own, and what a request brings from
//! another cluster or takes there.

use std::sync::Arc;

use bytes::Bytes;
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderMap, HeaderValue, Response};
use router_decision::{KnownClient, REGIONS_HEADER};
use router_discovery::HOP_HEADER;
use router_monitor::{AllowedClusters, Peer};
use router_openai::{CLIENT_HEADER, Refused, RefusedKind};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::admit::api_keys::API_KEY;
use crate::admit::key_line::{AllowedModels, Owner};
use crate::admit::path::Route;
use crate::gateway::Gateway;
use crate::send::request::EngineRequest;

/// Names the cluster in its answers to a peer. An error without it is a proxy's on the way.
pub(crate) const CLUSTER_HEADER: &str = "x-kvatlas-cluster";

/// The models that a request's key allowed in the cluster where it entered.
pub(crate) const MODELS_HEADER: &str = "x-kvatlas-models";

/// Samples of keys that are fetched at a time, and large ones that are sent. One has up to 16 MiB.
const SAMPLES_MAX: usize = 16;

/// The changes of a few seconds. They pass even while stuck readers keep large samples.
const SMALL_SAMPLE_BYTES: usize = 256 << 10;

pub(crate) struct SamplePermits {
    fetched: Arc<Semaphore>,
    sent: Arc<Semaphore>,
}

impl Default for SamplePermits {
    fn default() -> Self {
        let [fetched, sent] = [SAMPLES_MAX; 2].map(|most| Arc::new(Semaphore::new(most)));
        Self { fetched, sent }
    }
}

fn permit_for_sample(permits: &Arc<Semaphore>) -> Result<OwnedSemaphorePermit, Refused> {
    Arc::clone(permits).try_acquire_owned().map_err(|_| {
        let message = format!("{SAMPLES_MAX} samples of keys are being sent: try again");
        Refused::new(RefusedKind::Crowded, message)
    })
}

/// Keeps its permit until its last byte is written.
struct HeldSample {
    bytes: Bytes,
    _permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for HeldSample {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// They count unless the key here has models of its own.
pub(crate) fn passed_models(headers: &mut HeaderMap) -> Option<AllowedModels> {
    let list = headers.remove(MODELS_HEADER)?;
    Some(AllowedModels::of(&String::from_utf8_lossy(list.as_bytes())))
}

/// The clusters that the request's headers and its key allow.
pub(crate) fn reach_of(headers: &HeaderMap, owner: Option<&Owner>) -> AllowedClusters {
    let mut reach = AllowedClusters::default();
    reach.has_crossed = headers.contains_key(HOP_HEADER);
    let of_key = owner.and_then(|owner| owner.regions.as_deref());
    let lists = headers.get_all(REGIONS_HEADER).iter();
    for list in lists
        .map(HeaderValue::as_bytes)
        .chain(of_key.map(str::as_bytes))
    {
        reach.confine(list);
    }
    reach
}

impl EngineRequest {
    /// Takes what the client's key says. The decision reads the regions from the headers.
    pub(crate) fn belongs_to(&mut self, owner: Option<&Owner>, reach: AllowedClusters) {
        let malformed = reach.malformed().map(str::to_owned);
        if let Some(regions) = malformed.or_else(|| reach.regions()) {
            // Names of regions are valid in a header, and an empty list allows none.
            let regions = HeaderValue::try_from(regions);
            let regions = regions.unwrap_or(HeaderValue::from_static(""));
            self.headers.insert(REGIONS_HEADER, regions);
        }
        if reach.has_crossed {
            let hop = self.headers.entry(HOP_HEADER);
            hop.or_insert(HeaderValue::from_static("0"));
        }
        self.reach = reach;
        self.client = owner.map(|owner| {
            let named = self.headers.get(CLIENT_HEADER).filter(|_| owner.is_peer);
            let named = named.and_then(|named| KnownClient::of_peer(named.to_str().ok()?));
            named.unwrap_or(owner.client)
        });
    }

    /// The engines that the request has reached in the cluster where it entered.
    pub(crate) fn reached_before(&self) -> usize {
        let hop = self.headers.get(HOP_HEADER);
        hop.and_then(|hop| hop.to_str().ok()?.parse().ok())
            .unwrap_or(0)
    }
}

impl Gateway {
    /// Whether the key that a request has for this cluster's engines must not go to the peer.
    pub(crate) fn has_other_key(&self, peer: &Peer) -> bool {
        self.settings.engine_key.is_some() || peer.settings.key_file.is_some()
    }

    /// Replaces what is meant for this cluster's engines by `crossing`.
    pub(crate) fn address_to(
        &self,
        peer: &Peer,
        crossing: Vec<(&'static str, String)>,
        headers: &mut HeaderMap,
    ) {
        if self.has_other_key(peer) {
            headers.remove(AUTHORIZATION);
            headers.remove(API_KEY);
        }
        headers.remove(REGIONS_HEADER);
        for (name, value) in crossing {
            if let Ok(value) = HeaderValue::try_from(value) {
                headers.insert(name, value);
            }
        }
    }

    /// The answer to a question about this cluster.
    pub(crate) async fn describe_cluster(
        &self,
        route: &Route,
        query: &str,
        owner: Option<&Owner>,
    ) -> Result<Response<Bytes>, Refused> {
        let parameter = |wanted: &str| {
            let mut pairs = form_urlencoded::parse(query.as_bytes());
            pairs
                .find(|(name, _)| name == wanted)
                .map(|(_, value)| value)
        };
        let unavailable = |message: &str| Refused::new(RefusedKind::Unavailable, message);
        if *route == Route::Keys {
            if self.keys.are_required() && !owner.is_some_and(|owner| owner.is_peer) {
                let message = "only a key with the attribute peer=NAME gets the sample of keys";
                return Err(Refused::new(RefusedKind::Forbidden, message));
            }
            let is_alone =
                self.engines.region().is_none() && self.engines.current().peers.is_empty();
            if is_alone && !self.keys.are_required() {
                let message =
                    "a gateway without keys gives its sample only if it has peers or a region";
                return Err(Refused::new(RefusedKind::Forbidden, message));
            }
            let after = parameter("after").and_then(|after| after.parse().ok());
            let _fetching = permit_for_sample(&self.samples.fetched)?;
            let sample = self.decide.sample_keys(after.unwrap_or(0)).await;
            let mut sample = sample.map_err(|error| unavailable(&error.to_string()))?;
            if sample.len() > SMALL_SAMPLE_BYTES {
                sample = Bytes::from_owner(HeldSample {
                    bytes: sample,
                    _permit: permit_for_sample(&self.samples.sent)?,
                });
            }
            return Ok(typed(sample, "application/x-protobuf"));
        }
        let mut load = self.engines.cluster_load();
        if let Some(allowed) = owner.and_then(|owner| owner.models.as_ref()) {
            load.models.retain(|model, _| allowed.has(model));
        }
        if *route == Route::Metrics {
            let of_model = |model: &str| load.models.get(model).copied().unwrap_or_default();
            let mean = parameter("model").as_deref().map_or(load.all, of_model);
            return Ok(typed(mean.as_metrics().into(), "text/plain; version=0.0.4"));
        }
        if !(self.ready)() {
            return Err(unavailable("this gateway is starting or stopping"));
        }
        if parameter("names").and_then(|it| it.parse().ok()) == Some(load.names_hash()) {
            load.shorten();
        }
        let load = serde_json::to_vec(&load).unwrap_or_default();
        Ok(typed(load.into(), "application/json"))
    }
}

fn typed(body: Bytes, kind: &'static str) -> Response<Bytes> {
    let mut response = Response::new(body);
    let kind = HeaderValue::from_static(kind);
    response.headers_mut().insert(CONTENT_TYPE, kind);
    response
}
