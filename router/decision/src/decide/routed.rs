//! The result of a routing decision: the endpoints that a front end should try, and the changes to the request.

use std::net::IpAddr;
use std::sync::Arc;

use bytes::Bytes;
use common_openai::{ApiPath, ModelNameRestorer, TransferBodyBuilder, parse_body};
use pool_monitor::Engine;
use serde_json::{Value, json};

use crate::lifecycle::PrefillPrompt;
use crate::{ClusterHop, Prefill, REGIONS_HEADER, Requirements, ResponseObserver};

/// More tries than a route of Envoy is expected to have.
const ENVOY_TRIES_MAX: usize = 10;

/// Tells an engine with several data-parallel ranks which one to use.
pub const RANK_HEADER: &str = "x-data-parallel-rank";

/// SGLang's `/generate` reads only the second, and only if header overrides are enabled.
pub const RANK_HEADERS: [&str; 2] = [RANK_HEADER, "x-override-routed-dp-rank"];

/// Names the prefill endpoint to the decode endpoint.
pub const PREFILL_HEADER: &str = "x-prefiller-host-port";

/// Names the P2P source.
pub const SOURCE_HEADER: &str = "x-kv-cache-source-host-port";

/// Where a request goes, and how it is changed on the way.
pub struct Routed {
    /// The first choice, then the fallbacks. Never empty.
    pub endpoints: Vec<Arc<Engine>>,
    /// The model that is to answer, after the pool's rewrites; empty where none was read.
    pub model: String,
    /// The client's name for `model`, if a rewrite has replaced it.
    pub client_model: Option<String>,
    /// The name in `body`, if `endpoints` need another than `model`. For any further engine, ask
    /// [`Requirements::model_at`].
    pub engine_model: Option<String>,
    /// Another target of the traffic split. If no engine of `model` answers, a front end may ask for a second
    /// decision with this name in [`REWRITE_HEADER`](crate::REWRITE_HEADER).
    pub fallback_model: Option<String>,
    /// A front end that tries further engines than `endpoints` must keep to those that these permit.
    pub requirements: Requirements,
    /// Replaces the request's body.
    pub body: Option<Bytes>,
    /// `None`: no other engine helps with the prompt, unless a header says so.
    pub transfers: Option<Box<KvTransferPlan>>,
    /// The body has a KV transfer that the client has arranged. The first engine that gets it may free
    /// its blocks, and a second one would then read another prompt's.
    pub is_single_use: bool,
    /// Headers for the engine, overwritten if the client sent them.
    pub set_headers: Vec<(&'static str, String)>,
    /// Headers that the engine is not sent, if the client sent them.
    pub remove_headers: Vec<&'static str>,
    /// Also set without peers, because one may appear before a retry. `None`: no peer gets the request.
    pub cluster_hop: Option<ClusterHop>,
    /// Other engines than `endpoints` would answer this body with other weights. Only set behind Envoy.
    pub is_confined: bool,
    pub observer: Box<dyn ResponseObserver>,
}

impl Routed {
    /// The length of the body that the decision keeps, if any. It is not compressed.
    #[must_use]
    pub fn body_bytes(&self) -> usize {
        match &self.transfers {
            Some(transfers) => transfers.body.len(),
            None => self.body.as_ref().map_or(0, Bytes::len),
        }
    }

    /// `None` if the engine answers under the name that the client knows.
    #[must_use]
    pub fn model_name_restorer(&self) -> Option<ModelNameRestorer> {
        let served = self.engine_model.as_ref().unwrap_or(&self.model);
        let requested = self.client_model.as_ref().unwrap_or(&self.model);
        (served != requested).then(|| ModelNameRestorer::new(served, requested))
    }

    /// For Envoy, which sends the same request to each of its `choices`, and then to any engine that it knows.
    /// The endpoints repeat where no other engine may get the request.
    pub fn fix_destinations(&mut self, choices: usize) {
        self.fix_headers();

        if self.is_confined && choices > 1 {
            self.endpoints.truncate(choices);
            let repeated = self.endpoints.iter().cycle();
            self.endpoints = repeated
                .take(ENVOY_TRIES_MAX.max(choices))
                .cloned()
                .collect();
        }
    }

    /// A peer is no fallback, because it needs its own key. The fallbacks of a peer are engines of this cluster,
    /// unless they would get that key.
    fn fix_headers(&mut self) {
        let (Some(hop), Some(first)) = (&self.cluster_hop, self.endpoints.first().cloned()) else {
            return;
        };
        self.endpoints
            .retain(|endpoint| *endpoint == first || endpoint.peer().is_none());

        let Some(peer) = first.peer() else {
            return;
        };
        self.set_headers.extend(hop.headers(peer, 0));
        self.remove_headers.push(REGIONS_HEADER);
        if peer.key().is_some() {
            self.remove_headers.push("x-api-key");
            self.endpoints.truncate(1);
            self.is_confined = true;
        } else if self.endpoints.len() == 1 {
            self.endpoints.extend(hop.local_fallback.clone());
        }
    }

    /// For a proxy that sends the same body to every fallback. llm-d's newer sidecars take the P2P
    /// source from the body, and only if the header is there. Older ones take it from the header.
    pub async fn fix_source(&mut self) {
        let Some(transfers) = &self.transfers else {
            return;
        };
        let Some(source) = &transfers.source else {
            return;
        };
        let Some(bodies) = transfers.bodies().await else {
            return;
        };

        self.body = Some(bodies.fetching(source.params()));
        self.remove_headers.push("content-encoding");

        // A fallback on the source's host might be told to fetch from itself.
        let first = self.endpoints[0].id;
        let source_host = host_of(&source.engine);
        self.endpoints
            .retain(|endpoint| endpoint.id == first || host_of(endpoint) != source_host);
    }
}

/// The engines from which the first choice gets KV cache. In a pool with disaggregated prefill every
/// prompt has this, because a retry may need a prefill engine.
pub struct KvTransferPlan {
    /// For the engine that computes the prompt.
    pub source: Option<P2pSource>,
    /// Only for a front end that sends the request to the prefill engine itself.
    pub prefill: Option<Prefill>,
    pub is_streamed: bool,
    pub is_multimodal: bool,
    /// As UTF-8, with the decision's changes.
    pub(crate) body: Bytes,
    pub(crate) path: ApiPath,
    /// `None` if a sidecar sends prompts to prefill engines.
    pub(crate) prompt: Option<PrefillPrompt>,
}

impl KvTransferPlan {
    /// The decision's prefill engines, best first. `None` if a sidecar sends prompts to prefill engines.
    #[must_use]
    pub fn prefill_choices(&self) -> Option<Vec<Arc<Engine>>> {
        let choices = self.prefill.iter().flat_map(Prefill::choices);
        self.prompt.as_ref().map(|_| choices.cloned().collect())
    }

    /// Takes the request's [`Prefill`], moved to `engine`. `None` with a sidecar.
    pub fn take_prefill_at(&mut self, engine: &Arc<Engine>) -> Option<Prefill> {
        let Some(mut prefill) = self.prefill.take() else {
            return Some(Prefill::unplanned(engine, self.prompt.clone()?));
        };

        if prefill.engine != *engine {
            prefill.move_to(engine);
        }
        Some(prefill)
    }

    /// `body` must be UTF-8 without a content encoding.
    pub fn replace_body(&mut self, body: Bytes) {
        self.body = body;
    }

    /// `None` if the body is no JSON object.
    pub async fn bodies(&self) -> Option<TransferBodyBuilder> {
        let path = self.path;
        parse_body(&self.body, move |body| {
            TransferBodyBuilder::read(body, path)
        })
        .await
    }
}

/// An engine that serves a prefix of the prompt to another, through vLLM's `p2p` tier.
pub struct P2pSource {
    pub engine: Arc<Engine>,
    pub host: String,
    /// The port of the rank that has the prefix.
    pub port: u16,
    /// Tokens that the fetching engine has cached itself.
    pub held_tokens: u32,
    /// Tokens that it is predicted to fetch.
    pub tokens: u32,
}

impl P2pSource {
    /// A new id for one transfer.
    #[must_use]
    pub fn request_id() -> String {
        format!("{:032x}", rand::random::<u128>())
    }

    /// The value of `remote_kv_source`, for one request.
    #[must_use]
    pub fn params(&self) -> Value {
        let id = Self::request_id();
        json!({"kv_request_id": id, "remote_host": self.host, "remote_port": self.port})
    }
}

pub(crate) fn host_of(engine: &Engine) -> IpAddr {
    engine.id.address.ip().to_canonical()
}
