//! A request in flight, and the outbox through which its connection gets tokens from the driver.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tokio::sync::Notify;

use super::body::{Api, Params};
use super::disaggregation::ReceivedKvCache;
use super::shared::{ActualCacheHit, EngineCoreState, Faults, SharedEngineState};
use super::tiers::named_source;
use super::tokens::Reply;
use crate::engine::{FirstTokenStats, GeneratedToken};

/// Dropping it cancels the request and records its metrics.
pub(crate) struct OngoingRequest {
    pub(crate) shared: Arc<SharedEngineState>,
    pub(crate) rank: usize,
    pub(crate) api: Api,
    pub(crate) params: Params,
    pub(crate) reply: Reply,
    pub(crate) received: ReceivedKvCache,
    /// The response's id, as `chatcmpl-1`.
    pub(crate) id: String,
    pub(crate) request_id: String,
    /// Set if the request has `return_token_ids`.
    pub(crate) prompt_ids: Option<Vec<u32>>,
    pub(crate) prompt_tokens: usize,
    pub(crate) outbox: Arc<GenerationProgressChannel>,
    pub(crate) began: Instant,
}

/// Why a response ends before its last token.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum InterruptionCause {
    /// The connection is to be cut.
    Cut,
    /// The server lives, and reports the error.
    DeadCore,
}

impl OngoingRequest {
    /// Waits for more than `sent` tokens, subject to the injected faults. Returns how many tokens
    /// may be sent in all.
    pub(crate) async fn wait_beyond(&mut self, sent: usize) -> Result<usize, InterruptionCause> {
        let faults = self.shared.faults.borrow().clone();
        if faults.die_after_tokens.is_some_and(|limit| sent >= limit) {
            return Err(InterruptionCause::Cut);
        }
        let is_released = |now: &Faults| now.hold_after_tokens.is_none_or(|limit| sent < limit);
        self.shared.until(is_released).await;
        let progress = tokio::select! {
            progress = self.outbox.wait_beyond(sent) => progress,
            () = self.shared.until(|now| now.core == EngineCoreState::Dead) => return Err(InterruptionCause::DeadCore),
        };
        if sent == 0 {
            tokio::time::sleep(Duration::from_millis(faults.first_token_delay_ms)).await;
        }
        self.shared.thawed().await;
        if matches!(
            progress.end,
            Some(GenerationEndReason::Cut | GenerationEndReason::Refused)
        ) {
            return Err(InterruptionCause::Cut);
        }
        if progress.end == Some(GenerationEndReason::Aborted) {
            self.reply.abort_after(progress.generated);
            return Ok(self.reply.length());
        }
        let faults = self.shared.faults.borrow();
        let limits = [faults.die_after_tokens, faults.hold_after_tokens];
        let limit = limits.into_iter().flatten().min().unwrap_or(usize::MAX);
        Ok(progress.generated.min(limit.max(sent)))
    }

    /// The model that answers, by the name that the client used.
    pub(crate) fn model(&self) -> &str {
        let own = self.shared.config.models.first();
        let named = self.params.model.as_ref().filter(|name| !name.is_empty());
        named.or(own).map_or("", String::as_str)
    }

    pub(crate) fn cached_tokens(&self) -> usize {
        let first = self.outbox.progress().first;
        let own = first.map_or(0, |first| first.cached_tokens);
        self.received.cached_tokens.unwrap_or(own)
    }
}

impl Drop for OngoingRequest {
    fn drop(&mut self) {
        self.outbox.cancelled.store(true, Ordering::Relaxed);
        let progress = self.outbox.progress();
        let rank = &self.shared.ranks[self.rank];
        rank.in_flight.fetch_sub(1, Ordering::Relaxed);
        let metrics = &rank.request_metrics;
        metrics.ended(progress.end, self.reply.stops);
        if let Some(first) = progress.first {
            let took = self.began.elapsed().mul_f64(self.shared.config.speed);
            metrics.first_token.observe(first.after.as_secs_f64());
            metrics
                .end_to_end
                .observe(took.max(first.after).as_secs_f64());
            let later = progress.generated.saturating_sub(1);
            let gap = took.saturating_sub(first.after).as_secs_f64() / later as f64;
            (0..later).for_each(|_| metrics.between_tokens.observe(gap));
            metrics.prefilled(first, self.prompt_tokens, self.shared.config.speed);
            self.shared.remember(ActualCacheHit {
                request_id: std::mem::take(&mut self.request_id),
                engine: self.shared.config.name.clone(),
                rank: self.rank,
                prompt_tokens: self.prompt_tokens,
                cached_tokens: self.cached_tokens(),
                cached: first.cached,
                source: named_source(self.params.kv_transfer_params.as_ref()),
                generated_tokens: progress.generated,
                complete: progress.end == Some(GenerationEndReason::Complete),
            });
        }
    }
}

/// The progress of one request. Unsent tokens are counted, not queued, so a slow client does not
/// block the engine.
#[derive(Debug, Default)]
pub(crate) struct GenerationProgressChannel {
    progress: Mutex<Progress>,
    changed: Notify,
    cancelled: AtomicBool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Progress {
    pub(crate) generated: usize,
    /// Known from the first token on.
    pub(crate) first: Option<FirstTokenStats>,
    pub(crate) end: Option<GenerationEndReason>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GenerationEndReason {
    Complete,
    Refused,
    /// By a pause or by sleep.
    Aborted,
    /// The engine stopped or restarted.
    Cut,
}

impl GenerationProgressChannel {
    pub(crate) fn add(&self, token: &GeneratedToken) {
        self.update(|progress| {
            progress.generated += 1;
            progress.first = progress.first.or(token.first);
            if token.last {
                progress.end = Some(GenerationEndReason::Complete);
            }
        });
    }

    pub(crate) fn end(&self, end: GenerationEndReason) {
        self.update(|progress| progress.end = progress.end.or(Some(end)));
    }

    pub(crate) fn progress(&self) -> Progress {
        *self.progress.lock().expect("nothing panics with it")
    }

    /// Waits for more than `seen` tokens, or for the end.
    pub(crate) async fn wait_beyond(&self, seen: usize) -> Progress {
        loop {
            let changed = self.changed.notified();
            let progress = self.progress();
            if progress.generated > seen || progress.end.is_some() {
                return progress;
            }
            changed.await;
        }
    }

    pub(crate) fn is_cancelled(&self) -> bool {
        self.cancelled.load(Ordering::Relaxed)
    }

    /// Returns soon after the client has gone.
    pub(crate) async fn cancellation(&self) {
        while !self.is_cancelled() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    fn update(&self, change: impl FnOnce(&mut Progress)) {
        change(&mut self.progress.lock().expect("nothing panics with it"));
        self.changed.notify_one();
    }
}
