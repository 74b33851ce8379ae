//! Follows a routed request to its end: where it was served, and whether the prediction was right.

use std::mem;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use proto_api::v1;

use crate::in_flight::InFlightGuard;
use crate::report::TARGET;
use crate::scorers::DecisionReport;
use crate::{DecisionStats, End, Mode, ResponseObserver, Scorers, Usage};

pub(crate) struct RequestOutcome {
    pub(crate) request_id: String,
    pub(crate) mode: Mode,
    pub(crate) in_flight: InFlightGuard,
    /// Counts the request at its prefill endpoint, if it has one, until the first token.
    pub(crate) prefill: Option<InFlightGuard>,
    pub(crate) _tenant_permit: Option<tokio::sync::OwnedSemaphorePermit>,
    pub(crate) stats: Arc<DecisionStats>,
    /// The target model.
    pub(crate) model: String,
    pub(crate) arrived: Instant,
    /// The answer is streamed, and has not begun.
    pub(crate) awaits_first_token: bool,
    pub(crate) scorers: Arc<Scorers>,
    /// `None` if no scorer is known.
    pub(crate) report: Option<Arc<DecisionReport>>,
    /// The whole prompt was compared by its tokens.
    pub(crate) is_exact: bool,
    /// Reusable tokens of each endpoint that the gateway was given.
    pub(crate) predicted: Vec<(SocketAddr, u32)>,
    pub(crate) status: Option<u16>,
}

impl RequestOutcome {
    /// The predicted cached tokens at the endpoint that serves the request.
    fn prediction(&self) -> Option<u32> {
        let mut predicted = self.predicted.iter().filter(|_| self.is_exact);
        let served = predicted.find(|(address, _)| *address == self.in_flight.endpoint);
        served.map(|(_, tokens)| *tokens)
    }

    fn computed(&mut self) {
        self.in_flight.computed();
        if let Some(mut prefill) = self.prefill.take() {
            prefill.computed();
        }
    }
}

impl ResponseObserver for RequestOutcome {
    fn responded(&mut self, status: u16, served: Option<SocketAddr>) {
        self.status = Some(status);
        if let Some(served) = served.filter(|served| *served != self.in_flight.endpoint) {
            self.in_flight = self.in_flight.moved(served);
        }
        if status >= 400 {
            self.in_flight.refused();
            self.prefill = None;
        }
    }

    fn progressed(&mut self) {
        if mem::take(&mut self.awaits_first_token) && self.status == Some(200) {
            let stats = self.stats.by_model.of(&self.model);
            stats.first_token.observe(self.arrived.elapsed());
        }
        self.computed();
    }

    fn finished(mut self: Box<Self>, end: End, usage: Option<Usage>) {
        if end == End::Complete {
            self.computed();
        }
        let predicted = self.prediction();
        let cached = usage.and_then(|usage| usage.cached_tokens);
        if let (Some(predicted), Some(cached), Some(200)) = (predicted, cached, self.status) {
            self.stats.compare(u64::from(predicted), cached);
        }
        if let (Some(usage), Some(200)) = (usage, self.status) {
            let stats = self.stats.by_model.of(&self.model);
            stats.prompt_tokens.add(usage.prompt_tokens);
            stats.cached_tokens.add(cached.unwrap_or(0));
            stats.completion_tokens.add(usage.completion_tokens);
        }
        if let Some(report) = &self.report {
            let result = v1::DecisionResult {
                served_by: self.in_flight.endpoint.to_string(),
                status: self.status.map(u32::from),
                complete: end == End::Complete,
                predicted_tokens: predicted,
                cached_tokens: cached,
                prompt_tokens: usage.map(|usage| usage.prompt_tokens),
                completion_tokens: usage.map(|usage| usage.completion_tokens),
            };
            self.scorers.report_end(report, result);
        }
        tracing::debug!(
            target: TARGET,
            {
                "x-request-id" = self.request_id,
                mode = self.mode.as_str(),
                status = self.status,
                served = %self.in_flight.endpoint,
                predicted_cached_tokens = predicted,
                cached_tokens = cached,
                prompt_tokens = usage.map(|usage| usage.prompt_tokens),
                completion_tokens = usage.map(|usage| usage.completion_tokens),
                end = match end {
                    End::Complete => "complete",
                    End::Cancelled => "cancelled",
                },
            },
            "Request finished"
        );
    }
}

impl Drop for RequestOutcome {
    fn drop(&mut self) {
        self.stats.ended.inc();
    }
}
