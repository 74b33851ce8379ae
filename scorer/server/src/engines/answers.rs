//! Tracks whether engines answer the scorer's tokenize requests, for `kvatlas doctor` and the log.
//! Engines that render prompts alike share one record.
//!
//! A finding about an engine's missing route ends when that engine restarts. Outside a pool, the
//! scorer notices the restart at the engine's next KV event, and otherwise forgets the failure
//! within 10 minutes.

use std::sync::{Arc, Weak};
use std::time::Duration;

use scorer_prompt::with_causes;
use tokio::time::Instant;

use super::call::TokenizeError;
use super::clients::TokenizeClient;
use super::latency::TokenizeLatency;

/// Engines that have given tokens before are reported after this many requests in a row without any.
const MISSES_MIN: u32 = 3;

const LOG_INTERVAL: Duration = Duration::from_secs(600);

/// How long the failures of single queries are reported about engines that have given tokens before.
const MISSES_TTL: Duration = Duration::from_secs(60);

/// Why a prompt got no tokens from an engine.
#[derive(Debug)]
pub(crate) struct TokenizeFailure {
    reason: String,
    fault: PartyAtFault,
    asked_at: Instant,
    /// The engine that was asked, if any. Its client is dropped when it restarts or leaves.
    client: Option<Weak<TokenizeClient>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PartyAtFault {
    /// The engine would refuse the request itself too.
    Client,
    /// The next query may well get tokens.
    Query,
    Engine,
}

impl TokenizeFailure {
    pub(crate) fn of_query(error: &TokenizeError) -> Self {
        Self {
            reason: with_causes(error),
            fault: PartyAtFault::Query,
            asked_at: Instant::now(),
            client: None,
        }
    }

    pub(crate) fn of_engine(
        client: &Arc<TokenizeClient>,
        error: &TokenizeError,
        asked_at: Instant,
    ) -> Self {
        let fault = if client.is_paused() {
            PartyAtFault::Engine
        } else if matches!(error, TokenizeError::Status(status) if status.is_client_error()) {
            PartyAtFault::Client
        } else {
            PartyAtFault::Query
        };
        Self {
            reason: format!("engine {}: {}", client.address(), with_causes(error)),
            fault,
            asked_at,
            client: Some(Arc::downgrade(client)),
        }
    }

    fn is_of_past_engine(&self) -> bool {
        let client = self.client.as_ref();
        client.is_some_and(|client| client.strong_count() == 0)
    }
}

#[derive(Debug, Default)]
pub(crate) struct EngineAnswers {
    pub(super) has_answered: bool,
    pub(crate) latency: TokenizeLatency,
    /// Ends with the next answer, or with the run of its engine.
    failure: Option<TokenizeFailure>,
    misses: u32,
    /// When a client's prompt last got tokens.
    answered_at: Option<Instant>,
    logged_at: Option<Instant>,
}

impl EngineAnswers {
    pub(super) fn are_working(&self) -> bool {
        self.has_answered && self.failure().is_none()
    }

    pub(super) fn failure(&self) -> Option<&str> {
        let failure = self.failure.as_ref()?;
        let is_over = self.has_answered
            && failure.fault != PartyAtFault::Engine
            && failure.asked_at.elapsed() >= MISSES_TTL;
        (!is_over && !failure.is_of_past_engine()).then_some(failure.reason.as_str())
    }

    pub(crate) fn note(&mut self, model: &str, answer: Result<(), TokenizeFailure>) {
        let Err(failure) = answer else {
            self.has_answered = true;
            self.failure = None;
            self.misses = 0;
            self.answered_at = Some(Instant::now());
            return;
        };

        let is_reported = match failure.fault {
            PartyAtFault::Client => false,
            PartyAtFault::Query => {
                self.misses = self.misses.saturating_add(1);
                self.misses >= MISSES_MIN
            }
            // Other engines may have answered while this one was awaited.
            PartyAtFault::Engine => self.answered_at.is_none_or(|at| at <= failure.asked_at),
        };
        if is_reported || !self.has_answered {
            self.log(model, &failure);
            self.failure = Some(failure);
        }
    }

    pub(crate) fn log(&mut self, model: &str, failure: &TokenizeFailure) {
        if self.logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            self.logged_at = Some(Instant::now());
            tracing::warn!(
                model,
                reason = failure.reason,
                "the engine cannot tokenize requests for KVAtlas"
            );
        }
    }

    /// Probes are short and go to every engine, so they do not overrule what clients' prompts have shown.
    pub(crate) fn note_probes(&mut self, model: &str, answer: Result<(), TokenizeFailure>) {
        let has_past_failure = self
            .failure
            .as_ref()
            .is_some_and(TokenizeFailure::is_of_past_engine);

        if answer.is_ok() {
            self.has_answered = true;
            self.failure
                .take_if(|failure| failure.fault != PartyAtFault::Query);
        } else if !self.has_answered || has_past_failure {
            self.note(model, answer);
        }
    }
}
