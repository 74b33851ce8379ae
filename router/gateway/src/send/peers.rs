//! What a request brings from another cluster, or takes there.

use http::header::AUTHORIZATION;
use http::{HeaderMap, HeaderValue};
use router_decision::{KnownClient, LIMITED_HEADER, REGIONS_HEADER};
use router_discovery::HOP_HEADER;
use router_monitor::{AllowedClusters, Engine, Peer};
use router_openai::CLIENT_HEADER;

use super::tries::Origin;
use crate::admit::api_keys::API_KEY;
use crate::admit::key_line::{AllowedModels, KeyAttributes};
use crate::gateway::Gateway;
use crate::request::EngineRequest;

/// Names the cluster in its answers to a peer. An error without this header comes from a proxy on the
/// way.
pub(crate) const CLUSTER_HEADER: &str = "x-kvatlas-cluster";

/// In answers to a peer: the number of this cluster's engines that have received the request. A refusal
/// with 0 is the gateway's own.
pub(crate) const REACHED_HEADER: &str = "x-kvatlas-reached";

/// `true` if the cluster where a request entered has another path for it, and so prefers a failure to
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
        clusters.confine(regions.as_bytes());
    }
    if let Some(regions) = key.and_then(|key| key.regions.as_deref()) {
        clusters.confine(regions.as_bytes());
    }
    clusters
}

/// Who has given the answer with these headers.
pub(super) fn origin_of(engine: &Engine, headers: &HeaderMap) -> Origin {
    if engine.peer().is_none() {
        Origin::Engine
    } else if headers.contains_key(CLUSTER_HEADER) {
        let reached = number_in(headers, REACHED_HEADER);
        Origin::Peer { reached }
    } else {
        Origin::Proxy
    }
}

fn number_in(headers: &HeaderMap, name: &str) -> Option<usize> {
    headers.get(name)?.to_str().ok()?.parse().ok()
}

impl EngineRequest {
    /// Takes the client and the clusters from the request's key. The clusters also become headers,
    /// because the decision reads them there.
    pub(crate) fn apply_key(&mut self, key: Option<&KeyAttributes>, clusters: AllowedClusters) {
        let malformed = clusters.malformed().map(str::to_owned);
        if let Some(regions) = malformed.or_else(|| clusters.regions()) {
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

    /// The number of engines that the request has reached, or may still reach, in the cluster where it
    /// entered.
    pub(super) fn reached_elsewhere(&self) -> usize {
        number_in(&self.headers, HOP_HEADER).unwrap_or(0)
    }

    pub(super) fn has_fallback_elsewhere(&self) -> bool {
        let fallback = self.headers.get(FALLBACK_HEADER);
        self.clusters.has_crossed && fallback.is_some_and(|value| value == "true")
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
