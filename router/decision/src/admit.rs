//! Step 1: parses a request, and queues it while all engines that could serve it are saturated.

mod dispatch;
mod flow_control;
mod other_queues;
mod request_queue;
mod waiting;

use std::sync::Arc;
use std::time::Duration;

use router_discovery::Strategy;
use router_monitor::{Engines, PromptSize, Roster};
use router_openai::{BodyDecoder, Refused, Steering};
use tokio::time::Instant;

use self::flow_control::{Admission, Arrival, FlowControl, QueueTopic};
use crate::history::tenants::TenantPermit;
use crate::live::{NewsBell, Topic};
use crate::request::prompt_hashes::PromptHashes;
use crate::request::{ParsedRequest, Parsing, Purpose, Requirements};
use crate::{DecisionStats, PickerSettings, RouteRequest};

pub(crate) use dispatch::Capacity;
pub use waiting::QueuedModel;
pub(crate) use waiting::{Waiting, WaitingCounts};

/// What this step needs to know of the engines. The next step finds them.
pub(crate) trait Supply: Sync {
    /// How many more requests with these requirements the engines and peers take. In a large pool,
    /// capacity beyond `enough` requests may be left out.
    fn capacity(&self, requirements: &Requirements, enough: usize) -> Capacity;

    /// Why a request has waited in vain, unless its engines were saturated. An absent engine is not a busy
    /// one, and the client should learn the difference.
    fn absence(&self, requirements: &Requirements) -> Option<Refused>;
}

pub(crate) struct Admitter {
    engines: Arc<Engines>,
    decoder: BodyDecoder,
    /// `None`: requests do not wait.
    flow_control: Option<Arc<FlowControl>>,
    refuses_connecting_fields: bool,
    is_fetch_enabled: bool,
}

/// A request that may go on to an engine. Later steps only read it, but the last takes its permit.
pub(crate) struct Admitted<'a> {
    /// Its deadline is extended by the time in the queue.
    pub(crate) route: RouteRequest,
    pub(crate) parsed: ParsedRequest<'a>,
    pub(crate) requirements: Requirements,
    /// Empty where only load counts.
    pub(crate) hashes: PromptHashes,
    /// The pool as it was at the admission.
    pub(crate) roster: Arc<Roster>,
    /// An engine may be told to fetch the prefix from a P2P source.
    pub(crate) may_fetch: bool,
    /// The body has a KV transfer that the client has arranged.
    pub(crate) has_kv_transfer: bool,
    queued: Duration,
    /// Later by the time in the queue.
    began: Instant,
    /// Reserves capacity until the request counts as in flight. `None` without flow control.
    admission: Option<Admission<'a>>,
}

impl Admitter {
    /// `picker` is this picker's id in the live view.
    pub(crate) fn new(
        settings: &PickerSettings,
        engines: &Arc<Engines>,
        stats: &Arc<DecisionStats>,
        picker: u64,
        bell: &Arc<NewsBell>,
    ) -> Self {
        let new_flow_control = || {
            let settings = settings.flow_control.clone();
            FlowControl::new(settings, Arc::clone(stats), picker, Arc::clone(bell))
        };

        Self {
            engines: Arc::clone(engines),
            decoder: BodyDecoder::default(),
            flow_control: settings.flow_control.enabled.then(new_flow_control),
            refuses_connecting_fields: settings.refuse_connecting_fields,
            is_fetch_enabled: settings.fetch.enabled,
        }
    }

    /// `None` without flow control.
    pub(crate) fn queue_topic(&self) -> Option<Box<dyn Topic>> {
        let control = Arc::clone(self.flow_control.as_ref()?);
        Some(Box::new(QueueTopic::new(control)))
    }

    /// Refuses a request that cannot be read, and one that finds the queue full or waits too long. One that
    /// comes here for the second time has been `queued` before.
    pub(crate) async fn admit(
        &self,
        pool: Option<usize>,
        mut route: RouteRequest,
        parsing: Parsing,
        mut queued: Duration,
        supply: &dyn Supply,
    ) -> Result<Admitted<'_>, Refused> {
        let began = Instant::now();
        let queued_before = queued;
        self.check_connecting_fields(&route).await?;

        let mut roster = self.engines.of_pool(pool);
        let mut parsed = ParsedRequest::parse(&route, &roster.view, &self.decoder, parsing).await?;

        let mut admission = self.enter(pool, &route, &parsed, supply)?;
        if let Some(admission) = &mut admission
            && admission.is_waiting()
        {
            // Only a few decoded bodies may exist at a time, so a waiting request keeps none.
            let requirements = Requirements::of(pool, &route, &parsed);
            drop(parsed);

            let capacity_of = |needs: &Requirements, enough| supply.capacity(needs, enough);
            let waited = admission.wait(queued, &capacity_of).await;
            let waited = waited.map_err(|busy| supply.absence(&requirements).unwrap_or(busy))?;
            queued += waited;
            route.deadline += waited;

            roster = self.engines.of_pool(pool);
            parsed = ParsedRequest::parse(&route, &roster.view, &self.decoder, parsing).await?;
        }

        let hashes = match roster.view.strategy {
            Strategy::LoadOnly => PromptHashes::default(),
            _ => PromptHashes::of(&route, &parsed),
        };
        let may_fetch = self.is_fetch_enabled && parsed.may_fetch().await;
        let has_kv_transfer = parsed.has_kv_transfer().await;

        Ok(Admitted {
            requirements: Requirements::of(pool, &route, &parsed),
            route,
            parsed,
            hashes,
            roster,
            may_fetch,
            has_kv_transfer,
            queued,
            began: began + (queued - queued_before),
            admission,
        })
    }

    pub(crate) fn visit_waiting(&self, visit: &mut dyn FnMut(Waiting<'_>)) {
        if let Some(flow_control) = &self.flow_control {
            flow_control.visit_waiting(visit);
        }
    }

    async fn check_connecting_fields(&self, route: &RouteRequest) -> Result<(), Refused> {
        if self.refuses_connecting_fields
            && let Some(body) = &route.body
        {
            // The box keeps this rare future from enlarging that of every request.
            let reading = Steering::read(&self.decoder, &route.headers, body, route.deadline);
            Box::pin(reading).await?.refuse_connecting()?;
        }
        Ok(())
    }

    /// `None` if the request passes flow control by, as one does that has no body or computes nothing.
    fn enter(
        &self,
        pool: Option<usize>,
        route: &RouteRequest,
        parsed: &ParsedRequest<'_>,
        supply: &dyn Supply,
    ) -> Result<Option<Admission<'_>>, Refused> {
        let (Some(flow_control), Some(body)) = (&self.flow_control, &route.body) else {
            return Ok(None);
        };

        // A body of an unknown path may be work for the model too.
        let mut requirements = Requirements::of(pool, route, parsed);
        requirements.purpose = Purpose::Inference;

        // A request that computes nothing needs no capacity, but it does need an engine.
        if parsed.computes_nothing(&route.path) && supply.absence(&requirements).is_none() {
            return Ok(None);
        }

        let arrival = Arrival {
            priority: parsed.model.priority,
            tenant: route.tenant(),
            bytes: body.len(),
            requirements,
        };
        let capacity_of = |needs: &Requirements, enough| supply.capacity(needs, enough);
        flow_control.enter(arrival, &capacity_of).map(Some)
    }
}

impl Admitted<'_> {
    /// Gives up the admission and the parsed body, for a request that has to wait and begin again.
    pub(crate) fn into_route(self) -> RouteRequest {
        self.route
    }

    /// The target model; empty where none was read.
    pub(crate) fn model(&self) -> &str {
        &self.requirements.model
    }

    pub(crate) fn strategy(&self) -> &Strategy {
        &self.roster.view.strategy
    }

    /// The priority by which saturated engines shed the request. One that flow control has admitted, or
    /// that computes nothing, is never shed.
    pub(crate) fn shedding_priority(&self) -> i32 {
        if self.admission.is_some() || self.parsed.computes_nothing(&self.route.path) {
            return 0;
        }
        self.parsed.model.priority
    }

    /// What the request asks of an engine that lacks `missing_tokens`. `None` if the engine's model
    /// does not compute it. The prompt is `None` if nothing is generated, as for embeddings.
    pub(crate) fn work(&self, missing_tokens: u32) -> Option<Option<PromptSize>> {
        if !self.parsed.is_computed(&self.route.path) {
            return None;
        }

        let prompt = PromptSize {
            tokens: missing_tokens,
            is_streamed: self.parsed.is_streamed(),
            has_media: self.parsed.has_media(),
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

    /// The permit counts the request against its tenant's limit until it is dropped.
    pub(crate) fn take_tenant_permit(&mut self) -> Option<TenantPermit> {
        self.admission.as_mut()?.tenant_permit.take()
    }
}
