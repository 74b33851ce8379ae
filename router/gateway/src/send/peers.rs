//! Reads and writes the headers of a request that is forwarded between clusters.

use common_openai::CLIENT_HEADER;
use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderValue};
use pool_discovery::HOP_HEADER;
use pool_monitor::{AllowedClusters, Engine, Peer};
use router_decision::{KnownClient, LIMITED_HEADER, REGIONS_HEADER};

use super::retry_policy::{REACHED_MAX, ReplyOrigin};
use super::upstream::EngineAnswer;
use crate::admit::api_keys::API_KEY;
use crate::admit::key_line::{AllowedModels, KeyAttributes};
use crate::gateway::Gateway;
use crate::reach::{REACHED_HEADER, number_in};
use crate::request::EngineRequest;

/// Names the cluster in its answers to a peer. An error without this header comes from a proxy on the
/// way.
pub(crate) const CLUSTER_HEADER: &str = "x-kvatlas-cluster";

/// `true` if an earlier gateway has another path for the request, and so prefers a failure to
/// a wait at a stalled engine.
pub(super) const FALLBACK_HEADER: &str = "x-kvatlas-fallback";

/// The models that a request's key allowed in the cluster where it entered.
pub(super) const MODELS_HEADER: &str = "x-kvatlas-models";

/// Removes [`MODELS_HEADER`]. Its models count unless the key in this cluster has models of its own.
pub(crate) fn take_passed_models(headers: &mut HeaderMap) -> Option<AllowedModels> {
    let list = headers.remove(MODELS_HEADER)?;
    Some(AllowedModels::of(&String::from_utf8_lossy(list.as_bytes())))
}

/// The clusters that the request's headers and its key allow.
pub(crate) fn allowed_clusters(
    headers: &HeaderMap,
    key: Option<&KeyAttributes>,
) -> AllowedClusters {
    let mut clusters = AllowedClusters::default();
    clusters.has_crossed = headers.contains_key(HOP_HEADER);

    for regions in headers.get_all(REGIONS_HEADER) {
        clusters.restrict_to_regions(regions.as_bytes());
    }
    if let Some(regions) = key.and_then(|key| key.regions.as_deref()) {
        clusters.restrict_to_regions(regions.as_bytes());
    }
    clusters
}

pub(super) fn origin_of(engine: &Engine, answer: &EngineAnswer) -> ReplyOrigin {
    let reached = answer.reached;
    if engine.peer().is_none() {
        reached.map_or(ReplyOrigin::Engine, |reached| ReplyOrigin::ChainedGateway {
            reached,
        })
    } else if answer.response.headers().contains_key(CLUSTER_HEADER) {
        ReplyOrigin::Peer { reached }
    } else {
        ReplyOrigin::Proxy
    }
}

impl EngineRequest {
    /// Takes the client and the clusters from the request's key. The clusters also become headers,
    /// because the decision reads them there.
    pub(crate) fn apply_key(&mut self, key: Option<&KeyAttributes>, clusters: AllowedClusters) {
        let invalid_region = clusters.invalid_region().map(str::to_owned);
        if let Some(regions) = invalid_region.or_else(|| clusters.regions()) {
            // Names of regions are valid in a header, and an empty list allows none.
            let regions =
                HeaderValue::from_bytes(regions.as_bytes()).unwrap_or(HeaderValue::from_static(""));
            self.headers.insert(REGIONS_HEADER, regions);
        }
        if clusters.has_crossed {
            let hop = self.headers.entry(HOP_HEADER);
            hop.or_insert(HeaderValue::from_static("0"));
        }
        self.clusters = clusters;

        self.client = key.map(|key| {
            let named = self.client_named_by_peer(key);
            named.unwrap_or_else(|| key.client.clone())
        });
    }

    fn client_named_by_peer(&self, key: &KeyAttributes) -> Option<KnownClient> {
        if !key.is_peer {
            return None;
        }

        let value = self.headers.get(CLIENT_HEADER)?.to_str().ok()?;
        let limited = self.headers.get(LIMITED_HEADER);
        key.client
            .behind_peer(value, limited.is_some_and(|value| value == "true"))
    }

    /// The number of engines that the request has reached, or may still reach, through earlier gateways.
    pub(super) fn reached_elsewhere(&self) -> usize {
        let by_peer = number_in(&self.headers, HOP_HEADER);
        let by_chain = number_in(&self.headers, REACHED_HEADER);
        by_peer.max(by_chain).unwrap_or(0).min(REACHED_MAX)
    }

    pub(super) fn has_fallback_elsewhere(&self) -> bool {
        let fallback = self.headers.get(FALLBACK_HEADER);
        let is_from_gateway =
            self.clusters.has_crossed || self.headers.contains_key(REACHED_HEADER);
        is_from_gateway && fallback.is_some_and(|value| value == "true")
    }
}

impl Gateway {
    /// Whether the key that a request has for this cluster's engines must not go to the peer.
    pub(crate) fn has_other_key(&self, peer: &Peer) -> bool {
        self.settings.engine_key.is_some() || peer.settings.key_file.is_some()
    }

    /// Replaces the headers that are meant for this cluster's engines by the `added` ones.
    pub(super) fn address_to(
        &self,
        peer: &Peer,
        added: Vec<(&'static str, String)>,
        headers: &mut HeaderMap,
    ) {
        if self.has_other_key(peer) {
            headers.remove(AUTHORIZATION);
            headers.remove(API_KEY);
        }
        headers.remove(REGIONS_HEADER);

        for (name, value) in added {
            if let Ok(value) = HeaderValue::from_bytes(value.as_bytes()) {
                headers.insert(name, value);
            }
        }
    }
}
