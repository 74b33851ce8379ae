//! Handles one request, from its head to the head of its response.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use common_server::access::is_from_other_site;
use common_server::telemetry::{inject_current, request_span};
use hashbrown::HashSet;
use http::header::AUTHORIZATION;
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};
use hyper::body::{Body, Incoming};
use router_decision::{Decide, RouteRequest, Routed, Subset, names_conversation, unknown_model};
use router_discovery::HOP_HEADER;
use router_monitor::{AllowedClusters, Cause, Engine, Engines};
use router_openai::{BodyDecoder, Headers, Refused, RefusedKind, is_steering};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::task::TaskTracker;
use tracing::Instrument;

use crate::access_log::{AccessLine, Ending, GatewayStats, REQUEST_ID};
use crate::admit::api_keys::Keys;
use crate::admit::body::BodyMemory;
use crate::admit::key_line::{AllowedModels, Owner};
use crate::admit::path::{self as dispatch, Route};
use crate::own_answers::administration::ENGINES_HEADER;
use crate::respond::body::{self as answer, PassingBody, ResponseBody};
use crate::respond::browsers::{Origins, relocate};
use crate::respond::upgrade::{Upgrade, set_upgrade_headers};
use crate::send::peers::{CLUSTER_HEADER, SamplePermits, passed_models, reach_of};
use crate::send::request::EngineRequest;
use crate::send::upstream::{EngineAnswer, Upstreams};
use crate::settings::GatewaySettings;
use crate::subset::stored::StoredObjects;

/// Answers clients of the engines of one pool.
pub struct Gateway {
    pub(crate) decide: Arc<dyn Decide>,
    pub(crate) engines: Arc<Engines>,
    pub(crate) upstreams: Upstreams,
    pub(crate) keys: Arc<Keys>,
    pub(crate) bodies: BodyMemory,
    /// For the requests of keys that may use only some models.
    pub(crate) decoder: BodyDecoder,
    pub(crate) origins: Origins,
    requests: Arc<Semaphore>,
    pub(crate) samples: SamplePermits,
    pub(crate) ready: Box<dyn Fn() -> bool + Send + Sync>,
    pub(crate) stats: Arc<GatewayStats>,
    pub(crate) stored: Arc<StoredObjects>,
    /// Connections that no longer speak HTTP.
    pub(crate) upgraded: TaskTracker,
    pub(crate) settings: GatewaySettings,
}

enum Responder {
    Own(Response<Bytes>),
    Engine(EngineAnswer, Box<Routed>, OwnedSemaphorePermit),
}

impl Gateway {
    /// `ready` is asked by health checks.
    #[must_use]
    pub fn new(
        decide: Arc<dyn Decide>,
        engines: Arc<Engines>,
        keys: Arc<Keys>,
        ready: impl Fn() -> bool + Send + Sync + 'static,
        settings: GatewaySettings,
    ) -> Self {
        Self {
            decide,
            engines,
            upstreams: Upstreams::default(),
            keys,
            bodies: BodyMemory::new(settings.body_bytes_max, settings.buffered_bytes_max),
            requests: Arc::new(Semaphore::new(settings.requests_max)),
            samples: SamplePermits::default(),
            ready: Box::new(ready),
            stats: Arc::default(),
            stored: Arc::default(),
            decoder: BodyDecoder::default(),
            origins: Origins::default(),
            upgraded: TaskTracker::new(),
            settings,
        }
    }

    #[must_use]
    pub fn stats(&self) -> Arc<GatewayStats> {
        Arc::clone(&self.stats)
    }

    /// Dropping the future ends the request at the engine too.
    pub(crate) async fn answer(
        &self,
        client: SocketAddr,
        request: Request<Incoming>,
    ) -> Response<ResponseBody> {
        let has_crossed = request.headers().contains_key(HOP_HEADER);
        let mut response = self.answer_anyone(client, request).await;
        if has_crossed && let Ok(name) = HeaderValue::from_str(&self.settings.cluster) {
            response.headers_mut().insert(CLUSTER_HEADER, name);
        }
        response
    }

    async fn answer_anyone(
        &self,
        client: SocketAddr,
        mut request: Request<Incoming>,
    ) -> Response<ResponseBody> {
        let upgrade = Upgrade::asked_for(&mut request);
        let (mut head, body) = request.into_parts();
        let requested = head.uri.path_and_query().cloned();
        let requested = requested.unwrap_or_else(|| PathAndQuery::from_static("/"));
        let checked = dispatch::for_engine(&requested, &self.settings.path_prefix);
        let path = checked.as_ref().unwrap_or(&requested);
        let route = checked
            .as_ref()
            .map(|it| Route::of(&head.method, it.path()));
        let id = request_id(&mut head.headers);
        let mut line = AccessLine::new(client, &head.method, path.path(), id, &self.stats);
        line.is_poll = route.as_ref().is_ok_and(Route::describes_cluster);
        if route != Ok(Route::Health) && !line.is_poll {
            line.span = request_span(path.path(), &head.headers);
            // For the decision and for the engine.
            line.span.in_scope(|| inject_current(&mut head.headers));
        }
        let origin = Origins::of(&head.headers);
        let tap = self.stored.tap(&head.method, path.path());
        let protocol = upgrade.as_ref().map(|upgrade| upgrade.protocol.clone());
        let span = line.span.clone();
        let answer = async {
            let route = route.map_err(Refused::clone)?;
            if route == Route::Health {
                return Ok(Responder::Own(answer::health(self.unready_reason())));
            }
            // Browsers send CORS preflight requests without a key.
            if head.method != Method::OPTIONS || !body.is_end_stream() {
                line.owner = self.keys.check(&mut head.headers)?;
            }
            self.check_open(&route, path.path(), &head, client)?;
            let owner = line.owner.as_ref().map(|owner| &owner.said);
            self.respond(head, body, path, &route, owner, protocol)
                .await
        };
        let (mut response, end) = match answer.instrument(span).await {
            Ok(Responder::Engine(mut answer, routed, permit)) => {
                if let Some(upgrade) = upgrade
                    && answer.response.status() == StatusCode::SWITCHING_PROTOCOLS
                {
                    return self.tunnel(upgrade, answer, routed.observer, line, permit);
                }
                let (headers, engine) = (answer.response.headers_mut(), &answer.upstream.engine);
                relocate(headers, &engine.endpoint.url, &self.settings.path_prefix);
                if let Some(origin) = &origin {
                    self.origins.passed(origin, headers);
                }
                return PassingBody::response(answer, *routed, tap, line, permit, &self.settings);
            }
            Ok(Responder::Own(response)) => (response, Ending::Complete),
            Err(refused) => (
                answer::refusal(&refused, path.path()),
                Ending::Refused(refused.kind),
            ),
        };
        if let Some(origin) = &origin {
            Box::pin(self.allow_origin(origin, response.headers_mut())).await;
        }
        if end == Ending::Refused(RefusedKind::Crowded) {
            self.decide.refused(line.request_id(), RefusedKind::Crowded);
        }
        line.end = end;
        answer::own(response, line)
    }

    fn check_open(
        &self,
        route: &Route,
        path: &str,
        head: &Parts,
        client: SocketAddr,
    ) -> Result<(), Refused> {
        let is_administration = *route == Route::Administration;
        // An engine must not become a tunnel to other hosts.
        if (is_administration && !self.settings.administration) || head.method == Method::CONNECT {
            return Err(not_open(path));
        }
        if is_administration && is_from_other_site(Some(client), &head.headers) {
            let message = "a web page of another site may not administer engines";
            return Err(Refused::new(RefusedKind::Forbidden, message));
        }
        Ok(())
    }

    async fn respond(
        &self,
        mut head: Parts,
        body: Incoming,
        path: &PathAndQuery,
        route: &Route,
        owner: Option<&Owner>,
        upgrade_to: Option<HeaderValue>,
    ) -> Result<Responder, Refused> {
        let passed = passed_models(&mut head.headers);
        let allowed = owner.and_then(|owner| owner.models.as_ref());
        let allowed = allowed.or(passed.as_ref());
        if head.headers.contains_key(ENGINES_HEADER) {
            let (_permit, body) = (self.admit()?, self.bodies.read(body).await?);
            let answer = self.administer(&head, path, route, &body.bytes, allowed);
            return Box::pin(answer).await.map(Responder::Own);
        }
        let mut reach = reach_of(&head.headers, owner);
        // Other clusters have their own operators.
        reach.has_crossed |= *route == Route::Administration;
        if let Some(answer) = self.models(route, &head.headers, allowed, &reach).await? {
            return Ok(Responder::Own(answer));
        }
        if route.describes_cluster() {
            let described = self.describe_cluster(route, path.query().unwrap_or_default(), owner);
            return Box::pin(described).await.map(Responder::Own);
        }
        let permit = self.admit()?;
        if let Some(key) = head.headers.get(AUTHORIZATION)
            && self.engines.lacks_key(true)
        {
            self.engines.relist(Some(key)).await;
        }
        let body = self.bodies.read(body).await?;
        let mut request = EngineRequest::new(head, path, body.bytes.clone());
        request.belongs_to(owner, reach);
        request.models = allowed.map(AllowedModels::list);
        if let Some(protocol) = upgrade_to {
            set_upgrade_headers(&mut request.headers, protocol);
        }
        let subset = self.subset(&request, allowed).await?;
        let (answer, routed) = self.send(&request, &subset).await?;
        Ok(Responder::Engine(answer, Box::new(routed), permit))
    }

    fn unready_reason(&self) -> Option<&'static str> {
        if !(self.ready)() {
            return Some(
                "starting or stopping: /readyz on the port for operators says what is awaited\n",
            );
        }
        let roster = self.engines.current();
        let has_engines = |peer: &&Arc<Engine>| peer.mean_load("").is_some_and(|it| it.ranks > 0);
        let mut engines = roster
            .engines
            .iter()
            .chain(roster.peers.iter().filter(has_engines));
        // Requests alone must not take the gateway out of its load balancer.
        let works = engines.any(|it| it.answers() && it.cause() != Some(Cause::Unhealthy));
        (!works).then_some("no engine answers\n")
    }

    /// A permit for one of the concurrent requests.
    fn admit(&self) -> Result<OwnedSemaphorePermit, Refused> {
        let permit = Arc::clone(&self.requests).try_acquire_owned();
        permit.map_err(|_| {
            let message = "too many requests are open (`gateway.requests`): try again";
            Refused::new(RefusedKind::Crowded, message)
        })
    }

    /// The union of what engines list, or one model of it; `None` for other routes.
    async fn models(
        &self,
        route: &Route,
        headers: &HeaderMap,
        allowed: Option<&AllowedModels>,
        reach: &AllowedClusters,
    ) -> Result<Option<Response<Bytes>>, Refused> {
        if !matches!(route, Route::Models | Route::Model(_)) {
            return Ok(None);
        }
        let roster = self.engines.current();
        let key = headers.get(AUTHORIZATION);
        let is_new = roster
            .engines
            .iter()
            .any(|it| it.cause() == Some(Cause::NotAsked));
        if is_new || (key.is_some() && self.engines.lacks_key(false)) {
            self.engines.relist(key).await;
        }
        let answering = roster
            .destinations()
            .filter(|it| it.answers() && reach.allows(it));
        let lists: Vec<_> = answering.filter_map(|engine| engine.models()).collect();
        let mut names = HashSet::new();
        let models = lists.iter().flat_map(|list| list.iter());
        let is_allowed = |name: &str| allowed.is_none_or(|allowed| allowed.has(name));
        let mut models = models.filter(|it| is_allowed(&it.id) && names.insert(it.id.as_str()));
        let Route::Model(name) = route else {
            let models: Vec<_> = models.map(|model| model.listed.clone()).collect();
            return Ok(Some(answer::model_list(&models)));
        };
        let model = models.find(|model| model.id == *name);
        let model = model.or_else(|| lists.iter().find_map(|list| list.find(name)));
        let model = model.filter(|_| is_allowed(name));
        Ok(Some(answer::json(
            &model.ok_or_else(|| unknown_model(name))?.listed,
        )))
    }

    pub(crate) async fn decide(
        &self,
        request: &EngineRequest,
        subset: Subset,
    ) -> Result<Routed, Refused> {
        self.decide
            .decide(route_request(
                request,
                subset,
                self.settings.decision_timeout,
            ))
            .await
    }
}

fn route_request(request: &EngineRequest, subset: Subset, timeout: Duration) -> RouteRequest {
    let arrived = Instant::now();
    let id = request.headers.get(REQUEST_ID);
    RouteRequest {
        request_id: id
            .and_then(|id| id.to_str().ok())
            .unwrap_or_default()
            .to_owned(),
        path: request.path.path().to_owned(),
        headers: deciding_headers(&request.headers),
        body: (!request.body.is_empty()).then(|| request.body.clone()),
        tokens: None,
        subset,
        client: request.client,
        arrived,
        deadline: arrived + timeout,
    }
}

/// The headers that decisions depend on, and the client's trace context.
pub(crate) fn deciding_headers(headers: &HeaderMap) -> Headers {
    let decides = |name: &str| {
        name.starts_with("x-llm-d-")
            || name.starts_with("x-gateway-")
            || is_steering(name)
            || names_conversation(name)
            || matches!(name, HOP_HEADER | router_decision::REGIONS_HEADER)
            || matches!(name, "content-encoding" | "traceparent" | "tracestate")
    };
    let read = headers.iter().filter(|(name, _)| decides(name.as_str()));
    Headers::new(read.map(|(name, value)| (name.as_str().to_owned(), value.as_bytes().to_vec())))
}

/// The client's request id, or a new one.
fn request_id(headers: &mut HeaderMap) -> &HeaderValue {
    headers.entry(REQUEST_ID).or_insert_with(|| {
        let id = HeaderValue::try_from(format!("{:032x}", rand::random::<u128>()));
        // Cannot fail: hexadecimal digits are valid in a header.
        id.unwrap_or(HeaderValue::from_static("-"))
    })
}

fn not_open(path: &str) -> Refused {
    let message = format!(
        "this gateway does not pass {path:.100} on: it is no path of the API, which begins with \
         /v1, or administration, which `gateway.administration` opens"
    );
    Refused::new(RefusedKind::Forbidden, message)
}
