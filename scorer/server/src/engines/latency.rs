//! Predicts whether an engine's tokens would come too late, from how long prompts of that size took.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::Instant;

/// Tokens are expected late if so many answers in a row would have been.
const ANSWERS: usize = 3;

/// How often a prompt is sent although its tokens are expected late, to notice faster engines.
const TRIAL_INTERVAL: Duration = Duration::from_secs(10);

/// Up to this size, the time hardly depends on the prompt.
const SMALL_BYTES: usize = 4096;

/// Prompts that take about equally long. Their sizes differ by at most a factor of √2.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PromptSizeClass {
    size: u32,
    is_multimodal: bool,
}

impl PromptSizeClass {
    pub(crate) fn new(bytes: usize, is_multimodal: bool) -> Self {
        let size = bytes.max(SMALL_BYTES).saturating_pow(2).ilog2();
        Self {
            size,
            is_multimodal,
        }
    }
}

/// Keeps durations and not verdicts, because callers have different timeouts.
#[derive(Debug, Default)]
pub(crate) struct TokenizeLatency(BTreeMap<PromptSizeClass, ClassLatency>);

#[derive(Debug, Default)]
struct ClassLatency {
    /// Newest first. Zero until there are so many answers.
    latest: [Duration; ANSWERS],
    tried_at: Option<Instant>,
}

impl TokenizeLatency {
    pub(crate) fn record(&mut self, class: PromptSizeClass, took: Duration) {
        let latest = &mut self.0.entry(class).or_default().latest;
        latest.rotate_right(1);
        latest[0] = took;
    }

    /// Admits a prompt whose tokens may come by `deadline`, or that is due as a trial. The error is
    /// the least time that such prompts have taken lately.
    pub(crate) fn admit(
        &mut self,
        class: PromptSizeClass,
        deadline: Instant,
    ) -> Result<(), Duration> {
        let now = Instant::now();
        let known = self.0.entry(class).or_default();
        let fastest = known.latest.into_iter().min().unwrap_or_default();
        if fastest <= deadline.saturating_duration_since(now) {
            return Ok(());
        }

        if known.tried_at.is_some_and(|at| now < at + TRIAL_INTERVAL) {
            return Err(fastest);
        }
        known.tried_at = Some(now);
        Ok(())
    }
}
