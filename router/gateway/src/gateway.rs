//! Handles one request, from its head to the head of its response.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use common_openai::{BodyDecoder, End, ObjectIdSuffixer, Refused, RefusedKind};
use common_server::access::{Allowlist, is_from_other_site};
use common_server::telemetry::{inject_current, request_span};
use http::header::{AUTHORIZATION, EXPECT};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};
use hyper::body::{Body, Incoming};
use pool_discovery::HOP_HEADER;
use pool_monitor::Engines;
use router_decision::{BodyHash, Decide, RequestEvent, Routed};
use tokio::sync::OwnedSemaphorePermit;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::Instrument;

use crate::access_log::{AccessLine, GatewayStats};
use crate::admit::api_keys::{AdmittedKeyHandle, Keys, hash_of_sent_keys};
use crate::admit::body::{BodyMemoryBudget, discard};
use crate::admit::key_line::{AllowedModels, KeyAttributes};
use crate::admit::loops::{LoopGuard, VIA_HEADER};
use crate::admit::path::{Route, path_for_engine};
use crate::admit::semaphore::ResizableSemaphore;
use crate::early_head::EarlyResponseHeadSlot;
use crate::own_answers::administration::ENGINES_HEADER;
use crate::own_answers::cluster::KeySamplePermits;
use crate::own_answers::{self, refusal};
use crate::reach::{REACHED_HEADER, Reach, forbid_retry};
use crate::request::{EngineRequest, REQUEST_ID};
use crate::respond::body::{ProxiedBody, ResponseBody};
use crate::respond::browsers::{CorsPolicyCache, relocate};
use crate::respond::early::{error_event, respond_early};
use crate::respond::upgrade::{Upgrade, check_tunnel, set_upgrade_headers};
use crate::send::peers::{CLUSTER_HEADER, allowed_clusters, take_passed_models};
use crate::send::upstream::{EngineAnswer, Upstreams};
use crate::settings::GatewaySettings;
use crate::subset::search::{ObjectLocation, ObjectSearchQueue};
use crate::subset::stored::StoredObjectLocations;
use crate::tenants::Isolated;

/// Answers clients of the engines of one pool.
pub struct Gateway {
    pub(crate) decide: Arc<dyn Decide>,
    pub(crate) engines: Arc<Engines>,
    pub(crate) upstreams: Upstreams,
    pub(crate) keys: Arc<Keys>,
    clients: Allowlist,
    sample_readers: Allowlist,
    pub(crate) bodies: BodyMemoryBudget,
    /// For the bodies that are checked or changed before their decision.
    pub(crate) decoder: BodyDecoder,
    pub(crate) origins: CorsPolicyCache,
    loop_guard: LoopGuard,
    pub(crate) requests: ResizableSemaphore,
    pub(crate) samples: KeySamplePermits,
    pub(crate) ready: Box<dyn Fn() -> bool + Send + Sync>,
    pub(crate) stats: Arc<GatewayStats>,
    pub(crate) stored: Arc<StoredObjectLocations>,
    pub(crate) searches: ObjectSearchQueue,
    /// The clients' connections that speak HTTP.
    pub(crate) connections: TaskTracker,
    /// Connections that no longer speak HTTP.
    pub(crate) upgraded: TaskTracker,
    /// See [`Gateway::start_leaving`].
    pub(crate) leaving: CancellationToken,
    /// As they were at the start. `requests` and `bodies` have the current limits.
    pub(crate) settings: GatewaySettings,
}

enum OwnOrEngineResponse {
    Own(Response<Bytes>),
    Engine(
        EngineAnswer,
        Box<Routed>,
        OwnedSemaphorePermit,
        Option<Box<ObjectIdSuffixer>>,
    ),
}

/// A client's request whose path has been checked.
struct ClientRequest<'a> {
    head: Parts,
    body: Incoming,
    path: &'a PathAndQuery,
    route: &'a Route,
    /// The protocol to which the client wants to switch.
    upgrade_to: Option<HeaderValue>,
    early_head: EarlyResponseHeadSlot,
    key_hash: u64,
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
        engines.expect_to_reach_engines();

        Self {
            stored: StoredObjectLocations::shared_with(decide.other_pickers()),
            decide,
            engines,
            upstreams: Upstreams::default(),
            keys,
            clients: Allowlist::EVERYBODY,
            sample_readers: Allowlist::EVERYBODY,
            bodies: BodyMemoryBudget::new(settings.body_bytes_max, settings.buffered_bytes_max),
            requests: ResizableSemaphore::new(settings.requests_max),
            loop_guard: LoopGuard::default(),
            samples: KeySamplePermits::default(),
            ready: Box::new(ready),
            stats: Arc::default(),
            searches: ObjectSearchQueue::default(),
            decoder: BodyDecoder::default(),
            origins: CorsPolicyCache::default(),
            connections: TaskTracker::new(),
            upgraded: TaskTracker::new(),
            leaving: CancellationToken::new(),
            settings,
        }
    }

    /// Restricts the hosts that may send requests, and those that may read the sample of block keys.
    #[must_use]
    pub fn with_allowlists(self, clients: Allowlist, sample_readers: Allowlist) -> Self {
        Self {
            clients,
            sample_readers,
            ..self
        }
    }

    /// Takes the limits on requests and bodies. Open requests go on.
    pub fn reload(&self, settings: &GatewaySettings) {
        self.requests.set(settings.requests_max);
        self.bodies
            .set_limits(settings.body_bytes_max, settings.buffered_bytes_max);
    }

    /// From now on each connection closes after its next response, so that its client reconnects
    /// through the load balancer. New connections are still served.
    pub fn start_leaving(&self) {
        self.leaving.cancel();
    }

    #[must_use]
    pub fn stats(&self) -> Arc<GatewayStats> {
        Arc::clone(&self.stats)
    }

    /// Dropping the future or its response ends the request at the engine too.
    pub(crate) fn respond(
        self: Arc<Self>,
        client: SocketAddr,
        request: Request<Incoming>,
    ) -> impl Future<Output = Response<ResponseBody>> {
        let comment_interval = self.settings.keep_alive_interval;
        let client_counts_attempts = request.headers().contains_key(REACHED_HEADER);
        let early_head = EarlyResponseHeadSlot::default();

        // hyper reserves a future's size for as long as the connection lasts. The memory of a boxed
        // future is free while the answer streams.
        let answering = Box::pin(self.answer(client, request, early_head.clone()));
        respond_early(
            early_head,
            answering,
            comment_interval,
            client_counts_attempts,
        )
    }

    async fn answer(
        self: Arc<Self>,
        client: SocketAddr,
        request: Request<Incoming>,
        early_head: EarlyResponseHeadSlot,
    ) -> Response<ResponseBody> {
        let is_from_peer = request.headers().contains_key(HOP_HEADER);
        let is_from_gateway = is_from_peer || request.headers().contains_key(VIA_HEADER);
        let mut reach = Reach::default();
        let mut response = self
            .answer_anyone(client, request, early_head, &mut reach)
            .await;

        if is_from_peer && let Ok(name) = HeaderValue::from_bytes(self.settings.cluster.as_bytes())
        {
            response.headers_mut().insert(CLUSTER_HEADER, name);
        }
        if is_from_gateway {
            response
                .headers_mut()
                .insert(REACHED_HEADER, reach.engines.into());
        }
        if reach.may_have_harmed && reach.is_at_limit && !response.status().is_success() {
            forbid_retry(response.headers_mut());
        }
        response
    }

    async fn answer_anyone(
        &self,
        client: SocketAddr,
        mut request: Request<Incoming>,
        early_head: EarlyResponseHeadSlot,
        reach: &mut Reach,
    ) -> Response<ResponseBody> {
        let upgrade = Upgrade::asked_for(&mut request);
        let (mut head, body) = request.into_parts();

        // A path that is refused is logged as the client sent it.
        let mut path = requested_path(&head);
        let route = path_for_engine(&path, &self.settings.path_prefix).map(|checked| {
            path = checked;
            Route::of(&head.method, path.path())
        });

        let mut line = self.begin_line(
            client,
            &mut head,
            path.path(),
            route.as_ref().ok(),
            early_head,
        );
        let origin = CorsPolicyCache::of(&head.headers);
        let id_tap = self.stored.tap(&head.method, path.path(), &head.headers);

        let admitted = self.check_host(client, path.path(), route.as_ref().ok());
        line.is_of_stranger = admitted.is_err();

        let responder = match admitted.and(route) {
            Ok(route) => {
                let request = ClientRequest {
                    key_hash: hash_of_sent_keys(&head.headers),
                    head,
                    body,
                    path: &path,
                    route: &route,
                    upgrade_to: upgrade.as_ref().map(|upgrade| upgrade.protocol.clone()),
                    early_head: line.early_head.clone(),
                };
                let span = line.span.clone();
                self.serve(request, client, &mut line, reach)
                    .instrument(span)
                    .await
            }
            Err(refused) => Err(refused),
        };

        let (mut response, ending) = match responder {
            Ok(OwnOrEngineResponse::Engine(mut answer, routed, permit, suffixer)) => {
                if let Some(upgrade) = upgrade
                    && answer.response.status() == StatusCode::SWITCHING_PROTOCOLS
                {
                    return self.tunnel(upgrade, answer, routed.observer, line, permit);
                }

                let headers = answer.response.headers_mut();
                let engine_url = &answer.upstream.engine.endpoint.url;
                relocate(headers, engine_url, &self.settings.path_prefix);
                if let Some(origin) = &origin {
                    self.origins.learn_from(origin, headers);
                }

                let settings = &self.settings;
                return ProxiedBody::response(
                    answer, *routed, id_tap, suffixer, line, permit, settings,
                );
            }
            Ok(OwnOrEngineResponse::Own(response)) => (response, End::Complete),
            Err(refused) => {
                let mut response = refusal(&refused, path.path());
                if line.early_head.is_sent() {
                    *response.body_mut() = error_event(&refused, line.api());
                }
                (response, End::refused(refused.kind))
            }
        };

        if let Some(origin) = &origin {
            Box::pin(self.allow_origin(origin, response.headers_mut())).await;
        }
        if ending == End::refused(RefusedKind::Crowded) {
            let client = line.owner.as_ref().map(|owner| &owner.attributes.client);
            self.decide
                .refused(line.request_id(), client, RefusedKind::Crowded);
        }

        line.end = ending;
        own_answers::finish(response, line)
    }

    /// Probes and metrics are open to all hosts.
    fn check_host(
        &self,
        client: SocketAddr,
        path: &str,
        route: Option<&Route>,
    ) -> Result<(), Refused> {
        let allowlist = match route {
            Some(Route::Health | Route::Metrics) => return Ok(()),
            Some(Route::Keys) => &self.sample_readers,
            _ => &self.clients,
        };

        let checked = allowlist.check(client, path);
        checked.map_err(|stranger| Refused::new(RefusedKind::Forbidden, stranger.to_string()))
    }

    /// Begins the request's log line and its span, and adds its id and trace context to its headers.
    fn begin_line(
        &self,
        client: SocketAddr,
        head: &mut Parts,
        path: &str,
        route: Option<&Route>,
        early_head: EarlyResponseHeadSlot,
    ) -> AccessLine {
        let id = request_id(&mut head.headers);
        let mut line = AccessLine::new(client, &head.method, path, id, early_head, &self.stats);
        line.is_poll = route.is_some_and(Route::describes_cluster);

        if route != Some(&Route::Health) && !line.is_poll {
            line.span = request_span(path, &head.headers);
            // The decision and the engine continue the trace.
            line.span.in_scope(|| inject_current(&mut head.headers));
        }
        line
    }

    /// The steps of a request: admit it, and answer it here or send it to an engine.
    async fn serve(
        &self,
        mut request: ClientRequest<'_>,
        client: SocketAddr,
        line: &mut AccessLine,
        reach: &mut Reach,
    ) -> Result<OwnOrEngineResponse, Refused> {
        if *request.route == Route::Health {
            return Ok(OwnOrEngineResponse::Own(self.health()));
        }

        // Browsers send CORS preflight requests without a key.
        let is_preflight = request.head.method == Method::OPTIONS
            && request.body.is_end_stream()
            && !request.head.headers.contains_key(ENGINES_HEADER);
        if !is_preflight {
            let checked = self.keys.check(&mut request.head.headers)?;
            line.owner = checked.owner;
            line.key = checked.key;
        }

        let attributes = line.owner.as_ref().map(|owner| &owner.attributes);
        self.check_open(&request, client, attributes)?;
        self.remove_claims(&mut request.head.headers, attributes);

        let serving = pin!(self.serve_admitted(request, line.key.as_ref(), attributes, reach));
        AdmittedKeyHandle::while_valid(line.key.as_ref(), serving).await?
    }

    async fn serve_admitted(
        &self,
        request: ClientRequest<'_>,
        admitted_key: Option<&AdmittedKeyHandle>,
        key: Option<&KeyAttributes>,
        reach: &mut Reach,
    ) -> Result<OwnOrEngineResponse, Refused> {
        let ClientRequest {
            mut head,
            body,
            path,
            route,
            upgrade_to,
            early_head,
            key_hash,
        } = request;
        let passed_models = take_passed_models(&mut head.headers);
        let key_models = key.and_then(|key| key.models.as_ref());
        let allowed = key_models.or(passed_models.as_ref());

        if head.headers.contains_key(ENGINES_HEADER) {
            let _permit = self.request_permit()?;
            let body = self.bodies.read(body).await?;
            let answer = self.administer(&head, path, route, &body.bytes, allowed);
            return Box::pin(answer).await.map(OwnOrEngineResponse::Own);
        }

        let mut clusters = allowed_clusters(&head.headers, key);
        // Other clusters have their own operators.
        clusters.has_crossed |= *route == Route::Administration;

        if matches!(route, Route::Models | Route::Model(_)) {
            let answer = self.models(route, &head.headers, allowed, &clusters);
            return answer.await.map(OwnOrEngineResponse::Own);
        }
        if route.describes_cluster() {
            let answer = self.describe_cluster(route, path.query().unwrap_or_default(), key);
            return Box::pin(answer).await.map(OwnOrEngineResponse::Own);
        }

        let via = self.loop_guard.admit(&head.headers, &self.engines)?;
        let permit = match self.request_permit() {
            Ok(permit) => permit,
            Err(refused) => {
                // A client that expects status 100 has not begun to send.
                if !head.headers.contains_key(EXPECT) {
                    discard(body).await;
                }
                return Err(refused);
            }
        };
        let client_key = head.headers.get(AUTHORIZATION).cloned();
        let has_listed = self.list_models_with_clients_key(&head.headers).await;
        let body = self.bodies.read(body).await?;

        let mut request = EngineRequest::new(head, path, body.bytes, early_head);
        if !self.may_administer(key) {
            self.refuse_unloading(&request).await?;
        }
        let isolated = match admitted_key.filter(|_| self.checks_salts()) {
            Some(admitted) => Box::pin(self.isolate(&mut request, route, admitted, key)).await?,
            None => Isolated::default(),
        };

        via.write(&mut request.headers);
        request.apply_key(key, clusters);
        request.body_hash =
            (!request.body.is_empty()).then(|| BodyHash::of(key_hash, path.path(), &request.body));
        request.models = allowed.map(AllowedModels::list);
        if let Some(protocol) = upgrade_to {
            set_upgrade_headers(&mut request.headers, protocol);
        }

        self.refuse_fatal(&request)?;

        // The 404 for an object that no engine has says nothing about their models.
        let location = self.locate_object(&request).await?;
        request.may_list_models = !has_listed && location != ObjectLocation::Nowhere;

        let mut subset = self
            .subset(&mut request, allowed, location.engine())
            .await?;
        // With `gateway.administration`, clients rely on naming their model at a shared engine.
        let is_opened_by_key = *route == Route::Administration && !self.settings.administration;
        if is_opened_by_key && let Some(allowed) = allowed {
            subset = self.without_shared_engines(&subset, allowed)?;
        }

        let mut may_relist = request.may_list_models;
        let (answer, mut routed) = loop {
            let attempt = async {
                if *route == Route::Administration {
                    return self.send(&request, &subset, reach).await;
                }
                let subset = self.with_unread_name(&request, subset.clone()).await?;
                self.send(&request, &subset, reach).await
            };
            let refused = match attempt.await {
                Ok(answered) => break answered,
                Err(refused) => refused,
            };

            // No poll refreshes a list that only a client's key opens.
            let is_unknown = refused.kind == RefusedKind::UnknownModel;
            if !(is_unknown && may_relist && client_key.is_some() && self.engines.lacks_key(false))
            {
                return Err(refused);
            }
            may_relist = false;
            self.engines.relist(client_key.as_ref()).await;
        };
        self.loop_guard.note_answer(&via, answer.response.status());
        location.check_answer(answer.response.status(), &mut routed)?;
        if let Some(allowed) = allowed {
            check_tunnel(&answer, allowed)
                .inspect_err(|refused| routed.observer.on(RequestEvent::Failed(refused.kind)))?;
        }
        Ok(OwnOrEngineResponse::Engine(
            answer,
            Box::new(routed),
            permit,
            isolated.suffixer,
        ))
    }

    /// A body that has killed engines takes no place in a queue, and leaves no route.
    fn refuse_fatal(&self, request: &EngineRequest) -> Result<(), Refused> {
        let Some((fatal, body)) = self.decide.fatal_requests().zip(request.body_hash) else {
            return Ok(());
        };

        fatal.check(body).inspect_err(|refused| {
            self.decide
                .refused(request.id(), request.client.as_ref(), refused.kind);
        })
    }

    fn may_administer(&self, key: Option<&KeyAttributes>) -> bool {
        self.settings.administration || key.is_some_and(|key| key.may_administer)
    }

    fn check_open(
        &self,
        request: &ClientRequest<'_>,
        client: SocketAddr,
        key: Option<&KeyAttributes>,
    ) -> Result<(), Refused> {
        let is_administration = *request.route == Route::Administration;

        // An engine must not become a tunnel to other hosts.
        let is_tunnel = request.head.method == Method::CONNECT;
        if is_tunnel || (is_administration && !self.may_administer(key)) {
            return Err(not_open(request.path.path()));
        }

        if request.head.headers.contains_key(ENGINES_HEADER) && !self.may_administer(key) {
            let message = format!(
                "{ENGINES_HEADER} needs `gateway.administration`, or an API key with \
                 administration=true"
            );
            return Err(Refused::new(RefusedKind::Forbidden, message));
        }

        if is_administration && is_from_other_site(Some(client), &request.head.headers) {
            let message = "a web page of another site may not administer engines";
            return Err(Refused::new(RefusedKind::Forbidden, message));
        }
        Ok(())
    }

    /// A permit for one of the concurrent requests.
    fn request_permit(&self) -> Result<OwnedSemaphorePermit, Refused> {
        let permit = self.requests.try_acquire(1).ok_or_else(|| {
            let message = "too many requests are open (`gateway.requests`): try again";
            Refused::new(RefusedKind::Crowded, message)
        })?;

        // A request has a connection to its engine, and one to its client that it may share.
        let requests = self.requests.held();
        let connections = self.connections.len() + self.upgraded.len();
        if requests + connections.min(requests) > self.settings.files_max {
            let message = "too many requests are open for the limit on open files: try again";
            return Err(Refused::new(RefusedKind::Crowded, message));
        }
        Ok(permit)
    }

    /// Engines that want a key, where none is configured, list their models only for a client's key.
    /// Returns whether they were asked.
    async fn list_models_with_clients_key(&self, headers: &HeaderMap) -> bool {
        let key = headers.get(AUTHORIZATION);
        let is_needed = key.is_some() && self.engines.lacks_key(true);
        if is_needed {
            self.engines.relist(key).await;
        }
        is_needed
    }
}

fn requested_path(head: &Parts) -> PathAndQuery {
    match head.uri.path_and_query() {
        Some(path) => path.clone(),
        None => PathAndQuery::from_static("/"),
    }
}

/// The client's request id, or a new one.
fn request_id(headers: &mut HeaderMap) -> &HeaderValue {
    headers.entry(REQUEST_ID).or_insert_with(|| {
        let id = HeaderValue::try_from(format!("{:032x}", rand::random::<u128>()));
        // This cannot fail, because hexadecimal digits are valid in a header.
        id.unwrap_or(HeaderValue::from_static("-"))
    })
}

fn not_open(path: &str) -> Refused {
    let message = format!(
        "this gateway does not forward {path:.100}: API paths begin with /v1, and administration \
         routes need `gateway.administration`, or an API key with administration=true"
    );
    Refused::new(RefusedKind::Forbidden, message)
}
