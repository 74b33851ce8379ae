//! A request's objective for its time to first token (TTFT). A request that would wait longer is refused.
//!
//! `admit` checks the wait in the picker's queue, and `choose` the wait at an engine. The time to compute the
//! request's own prompt is no reason to refuse it.
//!
//! The predicted wait covers earlier prompts, room in the batch and the KV cache, prefill engines,
//! and the requests that are ahead in the queues of all pickers.
//!
//! A request that waits for its tenant's limit or for admission by cache is not refused in advance, but
//! once its objective has passed.

use std::time::Duration;

use common_openai::{ApiPath, Refused, RefusedKind};
use pool_discovery::HOP_HEADER;
use tokio::time::Instant;

use crate::{PickerSettings, RouteRequest};

/// llm-d's headers, the newer name first.
const HEADERS: [&str; 2] = ["x-llm-d-slo-ttft-ms", "x-slo-ttft-ms"];

#[derive(Clone, Copy)]
pub(crate) struct ObjectiveRules {
    default: Option<Duration>,
    reads_header: bool,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct TtftObjective {
    limit: Duration,
    arrived: Instant,
}

impl ObjectiveRules {
    pub(crate) fn new(settings: &PickerSettings) -> Self {
        Self {
            default: settings.ttft_objective,
            reads_header: settings.ttft_objective.is_some() || settings.read_ttft_header,
        }
    }

    /// The header replaces the setting, but can only shorten the objective of an API key.
    pub(crate) fn objective_of(self, route: &RouteRequest) -> Option<TtftObjective> {
        let of_key = route
            .client
            .as_ref()
            .and_then(|client| client.ttft_objective);
        let is_from_peer = || route.headers.get(HOP_HEADER).is_some();
        let limit = match (of_key, from_header(route)) {
            (Some(of_key), of_header) => of_key.min(of_header.unwrap_or(of_key)),
            (None, Some(of_header)) if self.reads_header || is_from_peer() => of_header,
            (None, _) => self.default?,
        };

        let generates = route.path.is_empty()
            || !matches!(ApiPath::of(&route.path), ApiPath::Named | ApiPath::Unknown);
        (generates && route.body.is_some()).then_some(TtftObjective {
            limit,
            arrived: route.arrived,
        })
    }
}

/// A value that is no positive number counts as none.
fn from_header(route: &RouteRequest) -> Option<Duration> {
    let milliseconds: f64 = route.headers.first_of(&HEADERS)?.trim().parse().ok()?;
    let limit = Duration::try_from_secs_f64(milliseconds / 1e3).ok()?;
    (!limit.is_zero()).then_some(limit)
}

impl TtftObjective {
    pub(crate) fn time_left(self) -> Duration {
        self.limit.saturating_sub(self.arrived.elapsed())
    }

    pub(crate) fn is_met_by(self, ttft: Duration) -> bool {
        ttft <= self.limit
    }

    /// Passes what is left of the objective to a peer.
    pub(crate) fn header(self) -> (&'static str, String) {
        (HEADERS[0], self.time_left().as_millis().max(1).to_string())
    }

    /// For a request that is predicted to wait so much longer.
    pub(crate) fn refusal(self, wait: Duration) -> Refused {
        let seconds = self.arrived.elapsed().saturating_add(wait).as_secs_f64();
        let message = format!(
            "the request is predicted to wait {seconds:.1}s for an engine, and its TTFT objective is {:?}: \
             try again later",
            self.limit
        );
        Refused::new(RefusedKind::TtftObjective, message)
    }

    pub(crate) fn expiry(self) -> Refused {
        let message = format!(
            "the request was queued for all of its TTFT objective of {:?}: try again later",
            self.limit
        );
        Refused::new(RefusedKind::TtftObjective, message)
    }
}
