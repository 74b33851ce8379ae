//! Whether an engine works: observations in, state out. No I/O and no clock.
//!
//! [`Health::judge`] makes the verdict. The first row that applies decides:
//!
//! | the engine | verdict | rules |
//! |---|---|---|
//! | fails the TLS handshake, or has the other scheme | down until a handshake shows otherwise | `poll/tls.rs` |
//! | does not answer | down until it answers | `reachability.rs` |
//! | says that it cannot serve | down until it says otherwise | this file |
//! | shows no work while requests wait | stalled until it shows work | `stall.rs` |
//! | fails requests that other engines serve | failing until it serves one | `failures.rs` |
//! | begins to look stalled or failing | up, but degraded: other engines are preferred | the same two files |
//!
//! A stalled or failing engine gets single requests as half-open probes.
//!
//! `progress.rs` records the signs of work and the waiting requests. `prefill_rate.rs` says how long a prompt
//! may take. `give_up.rs` says when a request stops waiting for its engine.

mod failures;
mod generation;
mod give_up;
mod prefill_rate;
mod progress;
mod reachability;
mod request;
mod stall;
mod state;

use std::collections::BTreeMap;
use std::time::Duration;

use common_engine::TlsFailure;
use common_server::backoff::Backoff;
use tokio::time::Instant;

use self::failures::RequestFailureTracker;
use self::generation::TestGenerationHistory;
pub(crate) use self::generation::TestGenerationStatus;
pub(crate) use self::give_up::GIVEN_UP_AFTER;
use self::prefill_rate::PrefillRate;
use self::progress::EngineProgressTracker;
pub(crate) use self::progress::{ABANDONED_AFTER, AwaitedFirstToken, ReportedActivity};
use self::reachability::Reachability;
pub(crate) use self::reachability::SILENT_AFTER;
pub use self::request::{Outcome, PromptProfile};
pub(crate) use self::stall::{DEGRADED_AFTER, MULTIMODAL_TIME};
pub use self::state::{Cause, CauseExplanation, EngineState, HealthTier};
use crate::probes::HalfOpenProbeSchedule;

#[derive(Debug, Default)]
pub(crate) struct Health {
    /// The engine's metrics say that it sleeps.
    pub(crate) sleeps: bool,
    pub(crate) is_paused: bool,
    /// It is a node of another endpoint's engine, and has no API.
    pub(crate) is_worker: bool,
    /// Its health route or its list of models answers 5xx.
    pub(crate) is_unhealthy: bool,
    pub(crate) tls_failure: Option<TlsFailure>,

    pub(crate) reachability: Reachability,
    pub(crate) failures: RequestFailureTracker,
    pub(crate) progress: EngineProgressTracker,
    pub(crate) prefill_rate: PrefillRate,
    generation: TestGenerationHistory,

    /// When the newest request was sent whose KV cache SGLang has transferred.
    pub(crate) newest_transferred: Option<Instant>,
    /// How many prompts of each length wait at this prefill engine of SGLang.
    pub(crate) paired_prompts: BTreeMap<u32, u32>,

    has_been_up: bool,
    is_stalled: bool,
    /// Set while the engine is failing or stalled.
    next_probe: Option<HalfOpenProbeSchedule>,
}

/// How requests have fared at all engines of the pool together.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct PoolHealthBaseline {
    /// Requests that were served.
    pub(crate) served: u64,
    /// Requests have lately failed at engines that work.
    pub(crate) has_bad_requests: bool,
    /// Prompt tokens a second, as last measured at any engine.
    pub(crate) rate: Option<f64>,
}

/// The verdict.
impl Health {
    /// Why the engine is not up, if it is not, and which requests it should get.
    pub(crate) fn judge(
        &mut self,
        pool: &PoolHealthBaseline,
        now: Instant,
    ) -> (Option<Cause>, HealthTier) {
        self.progress.advance(now);

        if let Some(cause) = self.cause_from_queries(now) {
            // Requests that wait for a paused engine do not make it stalled.
            self.progress.forget_waits();
            let tier = match cause {
                Cause::NotAsked => HealthTier::Healthy,
                Cause::Sleeps | Cause::Worker => HealthTier::Excluded,
                _ => HealthTier::LastResort,
            };
            return (Some(cause), tier);
        }
        self.has_been_up = true;

        // Both verdicts last until the engine shows that it works.
        let overdue = self.overdue(pool);
        self.failures.judge(pool, now);
        self.is_stalled |= self.shows_stall(&overdue, now);

        if self.is_stalled {
            return (Some(Cause::NoProgress), self.half_open_tier(now));
        }
        if self.failures.is_failing() {
            return (Some(Cause::RequestsFail), self.half_open_tier(now));
        }

        self.next_probe = None;
        if self.failures.are_suspicious(now) || self.begins_to_stall(&overdue) {
            (None, HealthTier::Degraded)
        } else {
            (None, HealthTier::Healthy)
        }
    }

    /// Whether the next request is more likely to fail than at an engine that works.
    pub(crate) fn is_likely_to_fail(&self) -> bool {
        self.failures.has_last_request_failed() || self.next_probe.is_some()
    }

    /// The cause that the engine's answers to the monitor show, or its silence.
    fn cause_from_queries(&self, now: Instant) -> Option<Cause> {
        // SGLang also says that it is not ready after it has failed to generate.
        let is_paused = self.is_paused && !(self.is_stalled && self.generation.has_failed());

        if self.is_worker {
            Some(Cause::Worker)
        } else if let Some(failure) = &self.tls_failure {
            Some(Cause::Tls(failure.fault))
        } else if self.reachability.is_unreachable() && !self.has_been_up {
            Some(Cause::NotListening)
        } else if self.reachability.is_unreachable() {
            Some(Cause::Unreachable)
        } else if self.reachability.is_silent(now) {
            Some(Cause::NoAnswer)
        } else if self.reachability.heard_at().is_none() {
            Some(Cause::NotAsked)
        } else if self.sleeps {
            Some(Cause::Sleeps)
        } else if is_paused {
            Some(Cause::Paused)
        } else if self.is_unhealthy && !self.has_been_up {
            Some(Cause::Loading)
        } else if self.is_unhealthy {
            Some(Cause::Unhealthy)
        } else {
            None
        }
    }
}

/// Observations that concern several parts.
impl Health {
    /// A gateway has refused a connection. Its host is there, and would have closed the open connections
    /// if the process had ended. So its silence begins anew, and its last health check means no fault.
    pub(crate) fn gateway_drains(&mut self, now: Instant) {
        self.reachability.restart_silence(now);
        self.is_unhealthy = false;
    }

    /// The metrics have a new sample. `is_own`: the engine has answered this picker.
    pub(crate) fn sampled(&mut self, has_worked: bool, is_own: bool, now: Instant) {
        if has_worked && !self.generation.may_cause_work(now) {
            self.progressed(now);
        }
        self.progress.sampled(now);
        if is_own {
            self.reachability.heard(now);
        }
    }

    /// The engine has sent this picker a token.
    pub(crate) fn worked(&mut self, now: Instant) {
        self.reachability.heard(now);
        self.progressed(now);
    }

    /// A response has gone on. Its connection does not show that a closed port is open again.
    pub(crate) fn streamed(&mut self, now: Instant) {
        let is_port_closed = self.reachability.is_port_closed();
        self.worked(now);
        if is_port_closed {
            self.reachability.port_closed(now);
        }
    }

    /// The engine works, whether or not this picker reaches it.
    pub(crate) fn progressed(&mut self, now: Instant) {
        self.progress.note_work(now);
        self.is_stalled = false;
    }

    /// Returns whether this shows that the failures before were the requests' fault.
    pub(crate) fn served(&mut self, now: Instant) -> bool {
        self.worked(now);
        self.failures.served()
    }

    /// The failures of the old process do not count against the new one.
    pub(crate) fn restarted(&mut self, now: Instant) {
        self.failures.restarted();
        self.worked(now);
    }
}

/// The pauses between the probes of a failing engine.
pub(crate) const FAILING_PROBES: Backoff = Backoff {
    min: Duration::from_secs(2),
    max: Duration::from_secs(8),
};

/// The pauses between the probes of a stalled engine.
const STALLED_PROBES: Backoff = Backoff {
    min: Duration::from_secs(8),
    max: Duration::from_secs(30),
};

/// Half-open probes.
impl Health {
    /// A request is sent. If the engine is half-open, the request is its probe.
    pub(crate) fn sent(&mut self, now: Instant) {
        let backoff = self.probe_backoff();
        if let Some(probe) = &mut self.next_probe {
            probe.sent(backoff, now);
        }
    }

    /// The tier of a failing or stalled engine, which is open only when a probe is due.
    fn half_open_tier(&mut self, now: Instant) -> HealthTier {
        let first_probe = HalfOpenProbeSchedule::first(self.probe_backoff(), now);
        let probe = self.next_probe.get_or_insert(first_probe);

        // A request that still waits at the engine is a probe already.
        if probe.is_due(now) && !self.progress.has_waiting_requests() {
            HealthTier::Healthy
        } else {
            HealthTier::LastResort
        }
    }

    fn probe_backoff(&self) -> Backoff {
        if self.is_stalled {
            STALLED_PROBES
        } else {
            FAILING_PROBES
        }
    }
}
