//! Drives one stream: feeds events to the state machine and performs its actions.

use std::ops::ControlFlow;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use common_openai::{Refused, RefusedKind, ResponseFault};
use futures::FutureExt;
use futures::future::BoxFuture;
use router_decision::{End, RouteRequest, Routed};
use tokio::sync::mpsc::error::TrySendError;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::WaitForCancellationFutureOwned;
use tonic::{Code, Status};

use super::answers::{Answers, QueuedResponse};
use super::limits::{BufferReservation, SharedStreamResources, StreamPermit};
use super::messages::{GrpcMessageReader, HEADERS_BYTES_MAX, MessageReadError};
use crate::envoy::ProcessingRequest;
use crate::guesses::{EnvoyResponseObserver, ResponseVisibility};
use crate::stream::{
    Action, BufferedRequest, Event, MessageToEnvoy, ProtocolViolation, Route, Stream,
    StreamSettings, WaitsFor,
};
use crate::wire;

/// A decision that misses its deadline by up to this much is still used, which is better than a
/// refusal.
const DECISION_GRACE: Duration = Duration::from_millis(250);

pub(super) struct StreamDriver {
    context: Arc<SharedStreamResources>,
    permit: StreamPermit,
    answers: Answers,
    stream: Stream,
    observer: Option<EnvoyResponseObserver>,
    visibility: ResponseVisibility,
    decision: Option<BoxFuture<'static, Result<Routed, Refused>>>,
    /// Accounts for the response chunk that is being sent back.
    response_bytes: Option<BufferReservation>,
    arrived: Instant,
    last_message_at: Instant,
    decide_by: Instant,
    /// The gateway may send more messages.
    listening: bool,
}

#[expect(
    clippy::large_enum_variant,
    reason = "an input is handled at once, and never stored"
)]
enum StreamInput {
    Message(Box<ProcessingRequest>),
    Decided(Result<Routed, Refused>),
    TimedOut,
    Other(Event),
}

impl StreamDriver {
    pub(super) fn new(
        context: Arc<SharedStreamResources>,
        permit: StreamPermit,
        answers: Answers,
    ) -> Self {
        let stream = Stream::new(StreamSettings::of(&context.settings), rand::random());
        let now = Instant::now();
        Self {
            context,
            permit,
            answers,
            stream,
            observer: None,
            visibility: ResponseVisibility::Unknown,
            decision: None,
            response_bytes: None,
            arrived: now,
            last_message_at: now,
            decide_by: now,
            listening: true,
        }
    }

    /// Runs until the stream has ended.
    pub(super) async fn run(mut self, incoming: &mut GrpcMessageReader) {
        // A child token: all streams would contend for the lock of a shared one.
        let stop = self.context.stop.child_token();
        let mut stop = Box::pin(stop.cancelled_owned());

        loop {
            let input = self.next_input(incoming, &mut stop).await;
            if self.handle(input).await.is_break() {
                return;
            }

            // The request has been sent on, so its bytes leave the budget.
            if self.stream.waits_for() == WaitsFor::Response {
                self.permit.held.release();
            }
        }
    }

    async fn next_input(
        &mut self,
        incoming: &mut GrpcMessageReader,
        stop: &mut std::pin::Pin<Box<WaitForCancellationFutureOwned>>,
    ) -> StreamInput {
        let deadline = self.deadline();
        // `select!` evaluates a disabled branch too, so it needs some time even without a deadline.
        let wake_at = deadline.unwrap_or(self.last_message_at);

        tokio::select! {
            biased;
            () = stop => StreamInput::Other(Event::Stopped),
            decided = decision_result(&mut self.decision) => {
                self.decision = None;
                StreamInput::Decided(decided)
            }
            message = incoming.next(), if self.listening => self.received(message),
            () = self.answers.closed() => StreamInput::Other(Event::Reset),
            () = sleep_until(wake_at), if deadline.is_some() => StreamInput::TimedOut,
            () = engine_lost(&mut self.observer), if self.stream.awaits_response_body() => {
                StreamInput::Other(Event::EngineLost)
            }
        }
    }

    fn received(
        &mut self,
        message: Result<Option<ProcessingRequest>, MessageReadError>,
    ) -> StreamInput {
        let last_event = match message {
            Ok(Some(message)) => return StreamInput::Message(Box::new(message)),
            Ok(None) => Event::HalfClosed,
            Err(error) if self.stream.waits_for() == WaitsFor::Response => error.during_response(),
            Err(error) => error.during_request(),
        };

        self.listening = false;
        StreamInput::Other(last_event)
    }

    /// The deadline of the current phase. Responses have none.
    fn deadline(&self) -> Option<Instant> {
        let settings = &self.context.settings;
        match self.stream.waits_for() {
            WaitsFor::Request => {
                let idle = self.last_message_at + settings.body_idle_timeout;
                Some(idle.min(self.arrived + settings.body_timeout))
            }
            WaitsFor::Decision => {
                Some(self.decide_by + self.context.decide.queue_timeout() + DECISION_GRACE)
            }
            WaitsFor::Response => None,
        }
    }

    async fn handle(&mut self, input: StreamInput) -> ControlFlow<()> {
        let event = match input {
            StreamInput::Message(message) => return self.message(*message).await,
            StreamInput::Decided(decided) => self.decided(decided),
            StreamInput::TimedOut => self.timed_out(),
            StreamInput::Other(event) => event,
        };
        self.apply(event).await
    }

    async fn message(&mut self, message: ProcessingRequest) -> ControlFlow<()> {
        if let Some(protocol) = message.protocol {
            self.apply(Event::Protocol(protocol)).await?;
        }

        let event = match message.event() {
            Ok(Some(event)) => event,
            Ok(None) => return ControlFlow::Continue(()),
            Err(_) => return self.apply(Event::Reset).await,
        };
        if self.stream.waits_for() == WaitsFor::Request {
            self.last_message_at = Instant::now();
        }

        let event = self.check_limits(event);
        self.apply(event).await
    }

    /// Counts the event's bytes against the limits. Returns the event, or the failure that replaces
    /// it.
    fn check_limits(&mut self, event: Event) -> Event {
        let gathering = self.stream.waits_for() == WaitsFor::Request;
        match &event {
            Event::RequestHeaders(head) if gathering => {
                if head.headers.bytes() > HEADERS_BYTES_MAX {
                    return MessageReadError::Headers.during_request();
                }
                if !self.permit.held.hold(head.bytes()) {
                    return MessageReadError::Crowded.during_request();
                }
            }
            Event::RequestBody(chunk) if gathering && !self.permit.held.hold(chunk.bytes.len()) => {
                return MessageReadError::Crowded.during_request();
            }
            Event::ResponseBody(chunk) => {
                let mut held = BufferReservation::new(&self.context);
                if !held.hold_small(chunk.bytes.len()) {
                    return MessageReadError::Crowded.during_response();
                }
                self.response_bytes = Some(held);
            }
            _ => {}
        }
        event
    }

    fn decided(&mut self, decided: Result<Routed, Refused>) -> Event {
        let mut routed = match decided {
            Ok(routed) => routed,
            Err(refused) => return Event::Decided(Err(refused)),
        };
        if routed.endpoints.is_empty() {
            let message = "the decision named no endpoint";
            return Event::Decided(Err(Refused::new(RefusedKind::Internal, message)));
        }

        routed.fix_destinations(self.context.settings.destinations_max);
        let model_name = routed.model_name_restorer();
        self.context.stats.routed.inc();

        let endpoints = routed
            .endpoints
            .iter()
            .map(|engine| engine.id.address)
            .collect();
        self.observer = Some(EnvoyResponseObserver::new(
            routed.observer,
            routed.endpoints,
        ));
        Event::Decided(Ok(Route {
            endpoints,
            body: routed.body,
            set_headers: routed.set_headers,
            remove_headers: routed.remove_headers,
            model_name,
        }))
    }

    fn timed_out(&self) -> Event {
        let message = if self.stream.waits_for() == WaitsFor::Decision {
            self.context.stats.decisions_late.inc();
            "no endpoint was found in time: send the request again"
        } else {
            "the request did not come in time: send it faster"
        };
        Event::Refused(Refused::new(RefusedKind::Deadline, message))
    }

    /// Gives the event to the state machine, and performs its actions. Breaks at the stream's end.
    async fn apply(&mut self, event: Event) -> ControlFlow<()> {
        if let Event::Refused(refused) = &event {
            self.context.decide.refused("", None, refused.kind);
        }

        self.visibility.note(&event, self.last_message_at);
        if let Some(observer) = &mut self.observer {
            observer.visibility = self.visibility;
        }

        let actions = self.stream.on(event);
        if self.decision.is_some() && self.stream.waits_for() != WaitsFor::Decision {
            self.decision = None;
            self.context.stats.abandoned.inc();
        }

        for action in actions {
            match action {
                Action::Decide(request) => self.start_decision(request),
                Action::Send(answer) => {
                    if self.send(answer).await.is_break() {
                        return self.reset();
                    }
                }
                Action::Responded(status, served) => self.observe(|observer| {
                    observer.responded(status, served);
                }),
                Action::Progressed => self.observe(EnvoyResponseObserver::progressed),
                action @ (Action::Finished(..) | Action::Forget) => self.record_end(&action),
                Action::Close => return ControlFlow::Break(()),
                Action::Fail(violation) => {
                    self.fail(violation).await;
                    return ControlFlow::Break(());
                }
            }
        }
        ControlFlow::Continue(())
    }

    /// The gateway reads no more answers.
    fn reset(&mut self) -> ControlFlow<()> {
        for action in self.stream.on(Event::Reset) {
            self.record_end(&action);
        }
        ControlFlow::Break(())
    }

    fn observe(&mut self, notify: impl FnOnce(&mut EnvoyResponseObserver)) {
        if let Some(observer) = &mut self.observer {
            notify(observer);
        }
    }

    fn record_end(&mut self, action: &Action) {
        let stats = &self.context.stats;
        match action {
            Action::Finished(end, usage) => {
                match end {
                    End::Complete | End::Failed(ResponseFault::Error(_)) => stats.completed.inc(),
                    End::Cancelled | End::Failed(_) => stats.cancelled.inc(),
                };
                if usage.is_some() {
                    stats.usages.inc();
                }

                if let Some(observer) = self.observer.take() {
                    observer.finished(*end, *usage);
                }
            }
            Action::Forget => {
                stats.unseen.inc();
                self.observer = None;
            }
            _ => {}
        }
    }

    fn start_decision(&mut self, request: BufferedRequest) {
        let stats = &self.context.stats;
        let ignored = u64::try_from(request.subset_ignored).unwrap_or(u64::MAX);
        stats.subset_entries_ignored.inc_by(ignored);

        self.decide_by = Instant::now() + self.context.settings.decision_timeout;
        let route = RouteRequest {
            request_id: request.request_id,
            path: request.path,
            headers: request.headers,
            body: request.body,
            tokens: None,
            subset: request.subset,
            client: None,
            arrived: self.arrived,
            deadline: self.decide_by,
        };
        self.decision = Some(Box::pin(decide(Arc::clone(&self.context), route)));
    }

    /// Waits while the gateway does not read: up to the idle timeout for parts of a request, and
    /// without a limit for parts of a response.
    async fn send(&mut self, answer: MessageToEnvoy) -> ControlFlow<()> {
        if let MessageToEnvoy::Immediate(refused) = &answer {
            self.context.stats.refused(refused.kind).inc();
            tracing::info!(kind = ?refused.kind, reason = %refused, "Request refused");
        }

        let has_timeout = answer.is_request_part();
        let held = match &answer {
            MessageToEnvoy::ResponseBody { .. } => self.response_bytes.take(),
            _ => None,
        };
        let waiting = QueuedResponse {
            message: Ok(wire::write(answer)),
            held,
        };

        let sent = match self.answers.try_send(waiting) {
            Ok(()) => true,
            Err(TrySendError::Closed(_)) => false,
            Err(TrySendError::Full(message)) => {
                let sending = self.answers.send(message);
                let idle = self.context.settings.body_idle_timeout;
                tokio::select! {
                    sent = sending => sent.is_ok(),
                    () = tokio::time::sleep(idle), if has_timeout => false,
                    () = self.context.stop.cancelled() => false,
                }
            }
        };
        if sent {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    }

    async fn fail(&mut self, violation: ProtocolViolation) {
        let code = match violation {
            ProtocolViolation::RequestBodyMode(_) | ProtocolViolation::ResponseBodyMode(_) => {
                Code::FailedPrecondition
            }
            ProtocolViolation::NoHeaders | ProtocolViolation::HeadersTwice => Code::InvalidArgument,
            ProtocolViolation::TooLong => Code::ResourceExhausted,
            ProtocolViolation::Stopped | ProtocolViolation::Crowded => Code::Unavailable,
        };

        // `Unavailable` is the picker's own doing. The other codes show a misconfigured gateway.
        if code != Code::Unavailable {
            self.context.stats.violations.inc();
            if self.context.first_violation() {
                tracing::error!(reason = %violation, "the gateway is not set up for this picker");
            }
        }

        let status = Status::new(code, violation.to_string());
        // A gateway that does not read sees only the end of the stream.
        let _ = timeout(DECISION_GRACE, self.answers.send(status.into())).await;
    }
}

/// A panic in the decision refuses only this request.
async fn decide(
    context: Arc<SharedStreamResources>,
    route: RouteRequest,
) -> Result<Routed, Refused> {
    let decision = AssertUnwindSafe(async {
        let mut routed = context.decide.decide(route).await?;
        routed.fix_source().await;
        Ok(routed)
    });

    decision.catch_unwind().await.unwrap_or_else(|_| {
        context.stats.panics.inc();
        Err(Refused::new(RefusedKind::Internal, "the decision failed"))
    })
}

async fn engine_lost(observer: &mut Option<EnvoyResponseObserver>) {
    match observer {
        Some(observer) => observer.engine_lost().await,
        None => std::future::pending().await,
    }
}

/// Stays pending while no decision is in progress.
async fn decision_result(
    decision: &mut Option<BoxFuture<'static, Result<Routed, Refused>>>,
) -> Result<Routed, Refused> {
    match decision {
        Some(decision) => decision.await,
        None => std::future::pending().await,
    }
}
