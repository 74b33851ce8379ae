//! Step 1 of a routing decision: parses a request, and queues it if it cannot go to an engine yet. A request
//! waits while its tenant is at its limit, the engines are saturated, or their KV caches have no room for it.
//!
//! | file | has |
//! |---|---|
//! | `target.rs` | which target of a traffic split a request is for |
//! | `queue.rs` | how a request enters, waits and leaves, and the dispatcher's task |
//! | `entry.rs`, `request_queue.rs` | the waiting requests, and their budget |
//! | `dispatch.rs`, `ready_flows.rs`, `fair_shares.rs` | which of them goes next |
//! | `flow_lengths.rs` | how many requests of all pickers are ahead of one |
//! | `cache_room.rs` | admission by cache |
//! | `topic.rs`, `other_queues.rs` | the queues of other pickers |
//!
//! Lower priorities leave a tenth of an engine's batch, and at least one place, to a higher
//! priority. That reserve lasts for a minute. It starts when the engine receives such a request, or
//! cannot meet such a request's TTFT objective.
//!
//! With flow control and disaggregated prefill, a prompt above `epp.prefill_threshold` also waits
//! while all prefill engines are saturated, even if most of it is cached.

mod cache_room;
mod connecting;
mod dispatch;
mod entry;
mod fair_shares;
mod flow_lengths;
mod other_queues;
mod queue;
mod ready_flows;
mod request_queue;
mod supply;
mod target;
mod topic;
mod waiting;

use std::sync::Arc;
use std::time::Duration;

use arc_swap::{ArcSwap, Guard};
use common_openai::{BYTES_PER_TOKEN, BodyDecoder, PromptHashes, Refused};
use pool_discovery::Strategy;
use pool_monitor::{Engines, PoolSnapshot, PromptProfile};
pub(crate) use queue::FullCacheAction;
use router_cost::{ConversationHash, ConversationToAdmit};
pub(crate) use supply::{EligibleCaches, FreeCapacity, ModelAvailability, Supply};
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
pub use waiting::QueuedModel;
pub(crate) use waiting::WaitingCounts;

use self::connecting::ConnectingFieldRule;
use self::entry::Entry;
use self::queue::{Queue, QueueHandle};
use self::topic::QueueTopic;
use crate::memory::PickerMemory;
use crate::memory::tenants::TenantPermit;
use crate::objective::{ObjectiveRules, TtftObjective};
use crate::request::prompt_hashes::{hash_of_request, hash_prompt};
use crate::request::{BodyParseDepth, ParsedRequest, Requirements, computes_nothing};
use crate::updates::{LiveViewTopic, UpdateNotifier};
use crate::{
    DecisionStats, FlowControlSettings, PickerSettings, QueueOutcome, RouteRequest, Scorers,
};

pub(crate) struct Admitter {
    engines: Arc<Engines>,
    supply: Arc<dyn Supply>,
    decoder: BodyDecoder,
    queue: Arc<Queue>,
    connecting_fields: ConnectingFieldRule,
    is_fetch_enabled: bool,
    prefill_tokens_min: u32,
    pub(crate) objectives: ArcSwap<ObjectiveRules>,
}

/// A request that may go on to an engine. Later steps only read it, but the last takes its permit.
pub(crate) struct AdmittedRequest<'a> {
    /// Its deadline is extended by the time in the queue.
    pub(crate) route: RouteRequest,
    pub(crate) parsed: ParsedRequest<'a>,
    pub(crate) requirements: Requirements,
    /// Empty if requests are routed by load alone.
    pub(crate) hashes: PromptHashes,
    /// The pool as it was at the admission.
    pub(crate) snapshot: Arc<PoolSnapshot>,
    /// An engine may be told to fetch the prefix from a P2P source.
    pub(crate) may_fetch: bool,
    /// The body has a KV transfer that the client has arranged.
    pub(crate) has_kv_transfer: bool,
    pub(crate) objective: Option<TtftObjective>,
    /// The request has waited for its model to start, so its objective is no reason to refuse it.
    is_objective_waived: bool,
    skips_prefill: bool,
    queued: Duration,
    /// When the decision began, plus the time in the queue.
    began: Instant,
    /// Flow control has found capacity for the request.
    has_capacity: bool,
    /// Its reservations, until it counts as in flight: from the admission, and from a later check for room.
    queue_handle: Option<QueueHandle<'a>>,
    room_handle: Option<QueueHandle<'a>>,
}

/// Whether a scored request has room in the caches.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CacheRoomVerdict {
    Here,
    OnlyAtPeers,
    /// The request is queued. [`Admitter::readmit`] waits for it.
    Awaited,
}

impl Admitter {
    pub(crate) fn new(
        settings: &PickerSettings,
        engines: &Arc<Engines>,
        supply: Arc<dyn Supply>,
        memory: &PickerMemory,
        scorers: &Arc<Scorers>,
        stats: &Arc<DecisionStats>,
        notifier: &Arc<UpdateNotifier>,
    ) -> Self {
        let queue = Queue::new(
            &settings.flow_control,
            Arc::clone(&supply),
            memory,
            scorers,
            stats,
            notifier,
        );

        Self {
            engines: Arc::clone(engines),
            supply,
            decoder: BodyDecoder::default(),
            queue: Arc::new(queue),
            connecting_fields: ConnectingFieldRule::new(settings),
            is_fetch_enabled: settings.fetch.enabled,
            prefill_tokens_min: settings.prefill_tokens_min(),
            objectives: ArcSwap::from_pointee(ObjectiveRules::new(settings)),
        }
    }

    pub(crate) fn reload(&self, settings: &PickerSettings) {
        self.queue.reload(&settings.flow_control, &self.supply);
        self.objectives
            .store(Arc::new(ObjectiveRules::new(settings)));
    }

    pub(crate) fn flow_control(&self) -> Guard<Arc<FlowControlSettings>> {
        self.queue.settings.load()
    }

    /// Waiting requests are admitted for as long as the handle is kept.
    pub(crate) fn start_dispatcher(&self) -> AbortOnDropHandle<()> {
        let dispatching = Arc::clone(&self.queue).dispatch(Arc::clone(&self.engines));
        AbortOnDropHandle::new(tokio::spawn(dispatching))
    }

    pub(crate) fn topics(&self) -> Vec<Box<dyn LiveViewTopic>> {
        let queue = &self.queue;
        let mut topics: Vec<Box<dyn LiveViewTopic>> =
            vec![Box::new(QueueTopic::new(Arc::clone(queue)))];
        if self.flow_control().by_cache {
            topics.push(Box::new(queue.ages.clone()));
            topics.push(Box::new(queue.evictions.clone()));
        }
        topics
    }

    /// Refuses a request that cannot be read, and one that finds the queue full or waits too long.
    pub(crate) async fn admit(
        &self,
        pool: Option<usize>,
        route: RouteRequest,
        parsing: BodyParseDepth,
    ) -> Result<AdmittedRequest<'_>, Refused> {
        let began = Instant::now();
        let mut request = self.parse(pool, route, parsing, began).await?;
        self.connecting_fields
            .check(&request.route, &request.parsed, &self.decoder)
            .await?;

        let client = request.route.client.as_ref();
        if client.is_some_and(|client| client.has_awaited_model) {
            request.queued = began.duration_since(request.route.arrived);
            request.is_objective_waived = true;
        }

        request.queue_handle = self.enter(&request)?;
        if request.is_waiting() {
            // The box keeps this rare future from enlarging that of every request.
            return Box::pin(self.readmit(request, parsing)).await;
        }

        self.complete(&mut request).await;
        Ok(request)
    }

    /// Reserves room in the caches for a new context, or does as `without_room` says.
    pub(crate) fn reserve_room<'a>(
        &'a self,
        request: &mut AdmittedRequest<'a>,
        new_context: ConversationToAdmit,
        without_room: FullCacheAction,
    ) -> Result<CacheRoomVerdict, Refused> {
        let earlier_wait = request
            .queue_handle
            .as_ref()
            .filter(|handle| handle.is_new_context());
        if let Some(handle) = earlier_wait {
            if handle.has_room {
                return Ok(CacheRoomVerdict::Here);
            }
            handle.save_age();
        }

        // A request that has left the queue for a peer in vain is not sent there again.
        let mut entry = request.entry();
        entry.may_go_to_peer = earlier_wait.is_none();
        entry.is_charged = !request.queued.is_zero();

        let hashes = &request.hashes;
        let entered = self.queue.enter_new_context(
            entry,
            new_context,
            hash_of_request(hashes),
            hashes.conversation.map(ConversationHash),
            without_room,
        )?;
        let Some(handle) = entered else {
            return Ok(CacheRoomVerdict::OnlyAtPeers);
        };

        if handle.is_waiting() {
            request.queue_handle = Some(handle);
            Ok(CacheRoomVerdict::Awaited)
        } else {
            request.room_handle = Some(handle);
            Ok(CacheRoomVerdict::Here)
        }
    }

    /// Waits until the queue admits a request, and parses it again.
    pub(crate) async fn readmit<'a>(
        &'a self,
        mut request: AdmittedRequest<'a>,
        parsing: BodyParseDepth,
    ) -> Result<AdmittedRequest<'a>, Refused> {
        while request.is_waiting() {
            let awaited_model = request.model().to_owned();
            request = self.wait_and_parse(request, parsing).await?;

            // The capacity of one target of a traffic split says nothing about another's.
            if request.model() != awaited_model {
                drop(request.queue_handle.take());
                request.queue_handle = self.enter(&request)?;
            }
        }

        self.complete(&mut request).await;
        Ok(request)
    }

    async fn wait_and_parse<'a>(
        &'a self,
        mut request: AdmittedRequest<'a>,
        parsing: BodyParseDepth,
    ) -> Result<AdmittedRequest<'a>, Refused> {
        let Some(mut handle) = request.queue_handle.take() else {
            return Ok(request);
        };

        let objective = self.check_objective(&request, &mut handle)?;

        // Only a few decoded bodies may exist at a time, so a waiting request keeps none.
        let AdmittedRequest { queued, began, .. } = request;
        let (mut route, requirements) = request.into_unparsed();

        let waited = handle.wait(queued, objective).await;
        let waited = waited.map_err(|busy| self.supply.absence(&requirements).unwrap_or(busy))?;
        route.deadline += waited;

        let mut request = self
            .parse(requirements.pool, route, parsing, began + waited)
            .await?;
        request.queued = queued + waited;
        request.is_objective_waived = objective.is_none();
        request.queue_handle = Some(handle);
        Ok(request)
    }

    pub(crate) fn count_waiting(&self) -> WaitingCounts {
        let mut counts = WaitingCounts::default();
        self.queue
            .visit_waiting(&mut |request| counts.add(&request));
        counts
    }

    /// Refuses a queued request that is predicted to wait beyond its objective. Returns the objective that limits
    /// its wait. A request for a model without engines has none, because only a waiting request starts one.
    fn check_objective(
        &self,
        request: &AdmittedRequest<'_>,
        handle: &mut QueueHandle<'_>,
    ) -> Result<Option<TtftObjective>, Refused> {
        let has_engines = |_: &TtftObjective| self.supply.absence(&request.requirements).is_none();
        let objective = request.enforced_objective().filter(has_engines);

        if let Some(objective) = objective
            && let Some(ahead) = handle.ahead()
        {
            let wait = self.supply.predicted_wait(
                &request.entry().requirements,
                request.parsed.model.priority,
                ahead,
            );
            if wait > objective.time_left() {
                handle.leave(QueueOutcome::Expired);
                return Err(objective.refusal(wait));
            }
        }
        Ok(objective)
    }

    /// Reads as much of a request as the queue needs.
    async fn parse(
        &self,
        pool: Option<usize>,
        route: RouteRequest,
        parsing: BodyParseDepth,
        began: Instant,
    ) -> Result<AdmittedRequest<'_>, Refused> {
        let snapshot = self.engines.of_pool(pool);
        let mut parsed =
            ParsedRequest::parse(&route, &snapshot.view, &self.decoder, parsing).await?;
        target::choose_target(&*self.supply, pool, &route, &mut parsed);
        let is_short = parsed.bytes / BYTES_PER_TOKEN < self.prefill_tokens_min as usize;

        Ok(AdmittedRequest {
            is_objective_waived: false,
            objective: self
                .objectives
                .load()
                .objective_of(&route)
                .filter(|_| parsed.is_scored()),
            skips_prefill: !snapshot.prefill.is_empty() && (is_short || !parsed.is_scored()),
            requirements: Requirements::of(pool, &route, &parsed),
            route,
            parsed,
            hashes: PromptHashes::default(),
            snapshot,
            may_fetch: false,
            has_kv_transfer: false,
            queued: Duration::ZERO,
            began,
            has_capacity: false,
            queue_handle: None,
            room_handle: None,
        })
    }

    /// Reads the rest, once the request may go on.
    async fn complete(&self, request: &mut AdmittedRequest<'_>) {
        if !matches!(request.strategy(), Strategy::LoadOnly) {
            request.hashes = hash_prompt(&request.route, &request.parsed);
        }
        request.may_fetch = self.is_fetch_enabled && request.parsed.may_fetch().await;
        request.has_kv_transfer = request.parsed.has_kv_transfer().await;
        request.has_capacity = self.flow_control().enabled && request.queue_handle.is_some();
    }

    /// `None` if the request bypasses the queue, such as one that has no body or computes nothing.
    fn enter(&self, request: &AdmittedRequest<'_>) -> Result<Option<QueueHandle<'_>>, Refused> {
        let route = &request.route;
        let is_limited = self.flow_control().enabled || route.key_limit().is_some();
        if !is_limited || route.body.is_none() {
            return Ok(None);
        }

        // A request that computes nothing needs no capacity, but it does need an engine.
        let entry = request.entry();
        if computes_nothing(&route.path) && self.supply.absence(&entry.requirements).is_none() {
            return Ok(None);
        }
        self.queue.enter(entry).map(Some)
    }
}

impl AdmittedRequest<'_> {
    /// The target model; empty where none was read.
    pub(crate) fn model(&self) -> &str {
        &self.requirements.model
    }

    pub(crate) fn strategy(&self) -> &Strategy {
        &self.snapshot.view.strategy
    }

    /// The priority by which saturated engines shed the request. One that flow control has admitted, or
    /// that computes nothing, is never shed.
    pub(crate) fn shedding_priority(&self) -> i32 {
        if self.has_capacity || computes_nothing(&self.route.path) {
            return 0;
        }
        self.parsed.model.priority
    }

    /// The objective for which the request may be refused. Refusing a client's own KV transfer would waste its
    /// prefill.
    pub(crate) fn enforced_objective(&self) -> Option<TtftObjective> {
        self.objective
            .filter(|_| !self.is_objective_waived && !self.has_kv_transfer)
    }

    /// What the request asks of an engine that lacks `missing_tokens`. `None` if the engine's model
    /// does not compute it. The prompt is `None` if nothing is generated, as for embeddings.
    pub(crate) fn work(&self, missing_tokens: u32) -> Option<Option<PromptProfile>> {
        if !self.parsed.is_computed(&self.route.path) {
            return None;
        }

        let prompt = PromptProfile {
            tokens: missing_tokens,
            is_streamed: self.parsed.is_streamed(),
            is_multimodal: self.parsed.is_multimodal(),
        };
        Some(self.parsed.is_scored().then_some(prompt))
    }

    /// `None` if the request has not waited.
    pub(crate) fn queue_time(&self) -> Option<Duration> {
        (!self.queued.is_zero()).then_some(self.queued)
    }

    /// The time of the decision so far, without the time in the queue.
    pub(crate) fn decision_time(&self) -> Duration {
        self.began.elapsed()
    }

    /// Whether the request counts against a limit of its tenant or its key.
    pub(crate) fn is_limited(&self) -> bool {
        let permit = self
            .queue_handle
            .as_ref()
            .and_then(|handle| handle.permit.as_ref());
        permit.is_some_and(TenantPermit::is_limited)
    }

    /// Ends the reservations of a request that is in flight. The permit counts it against its tenant's limit
    /// until it is dropped.
    pub(crate) fn take_tenant_permit(&mut self) -> Option<TenantPermit> {
        let of_room = self.room_handle.take().and_then(QueueHandle::into_permit);
        self.queue_handle
            .take()
            .and_then(QueueHandle::into_permit)
            .or(of_room)
    }

    fn is_waiting(&self) -> bool {
        self.queue_handle
            .as_ref()
            .is_some_and(QueueHandle::is_waiting)
    }

    fn entry(&self) -> Entry {
        let mut entry = Entry::of(
            self.requirements.pool,
            &self.snapshot,
            &self.route,
            &self.parsed,
        );
        entry.requirements.skips_prefill = self.skips_prefill;
        entry.requirements.has_fallback_model = self.parsed.model.fallback.is_some();
        entry
    }

    fn into_unparsed(self) -> (RouteRequest, Requirements) {
        (self.route, self.requirements)
    }
}
