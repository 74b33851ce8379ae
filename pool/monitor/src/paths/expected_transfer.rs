//! Judges a transfer that fails silently: the engine computes what does not come, and answers as usual.
//!
//! That holds for a P2P fetch, and for a prefill engine whose connector returns no parameters, which
//! may have written the prompt's blocks to a shared store or nowhere.
//!
//! The verdict is reliable only if vLLM has `--enable-prompt-tokens-details`. NIXL's prefills are not
//! checked in this way, and a sidecar's transfers cannot be seen.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::{Path, PathFault, TransferKind};
use crate::{Engine, Outcome};

/// Stores keep whole chunks, LMCache's of this size. So a shorter transfer may rightly bring nothing.
const JUDGED_TOKENS_MIN: u32 = 256;

/// A transfer must bring more than this share. What the receiver held itself may be an estimate.
const BROUGHT_SHARE_MIN: f64 = 0.125;

/// The time in which a finished request shows in its engine's metrics.
const METRICS_DELAY: Duration = Duration::from_millis(500);

pub struct ExpectedTransfer {
    kind: TransferKind,
    from: Arc<Engine>,
    to: Arc<Engine>,
    /// The tokens that the receiver has cached itself.
    held_tokens: u32,
    tokens: u32,
    external_hits_before: Option<u64>,
}

impl ExpectedTransfer {
    /// The request goes to `to` now, which should get `tokens` beyond those that it holds.
    #[must_use]
    pub fn new(
        kind: TransferKind,
        from: &Arc<Engine>,
        to: &Arc<Engine>,
        held_tokens: u32,
        tokens: u32,
    ) -> Self {
        Self {
            kind,
            from: Arc::clone(from),
            to: Arc::clone(to),
            held_tokens,
            tokens,
            external_hits_before: to.load().and_then(|sample| sample.external_hit_tokens),
        }
    }

    /// The receiver has served the request. vLLM reports `cached_tokens` only if it is told to, and
    /// its metrics decide otherwise.
    pub fn served(self, cached_tokens: Option<u64>) {
        if let Some(cached_tokens) = cached_tokens {
            return self.brought(cached_tokens.saturating_sub(self.held_tokens.into()));
        }

        if let Some(before) = self.external_hits_before {
            tokio::spawn(self.judge_by_metrics(before));
        } else if self.kind == TransferKind::Prefill && !self.may_have_store() {
            self.brought(0);
        } else {
            // Nothing tells, and a set-up that works must not be stopped.
            self.brought(self.tokens.into());
        }
    }

    /// The counter is the whole engine's, so other requests' transfers can hide a failure.
    async fn judge_by_metrics(self, hits_before: u64) {
        let shown_at = Instant::now() + METRICS_DELAY;

        // This ends at the latest when the last sample has become stale.
        while let Some(sample) = self.to.load() {
            if sample.sampled_at >= shown_at {
                let hits = sample.external_hit_tokens.unwrap_or(0);
                return self.brought(hits.abs_diff(hits_before));
            }
            sleep(METRICS_DELAY).await;
        }
    }

    fn may_have_store(&self) -> bool {
        self.to.load().is_none_or(|sample| sample.has_kv_store)
    }

    fn brought(&self, tokens: u64) {
        let path = Path::Transfer {
            kind: self.kind,
            from: &self.from,
            to: &self.to,
        };

        if tokens as f64 > f64::from(self.tokens) * BROUGHT_SHARE_MIN {
            path.worked();
        } else if self.tokens >= JUDGED_TOKENS_MIN && !self.from.is_down() {
            path.failed(PathFault::BringsNothing, Outcome::Failed);
        }
    }
}
