//! Times a request that waits at SGLang's prefill engine and decode engine at once.
//!
//! Each of the two waits for the other, so the wait alone says nothing about either. An engine is
//! timed once its partner has served a later request, which shows that the partner is not the one
//! that stands still. If that shows nothing, or the engine says that it can generate, the pair as a
//! whole times out.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use super::{Path, PathFault};
use crate::health::{ABANDONED_AFTER, DEGRADED_AFTER, MULTIMODAL_TIME};
use crate::{Attempt, Engine, Outcome, PromptProfile};

// These times run beyond what the prefill engine's longest prompt may take.
/// Clients that leave count against the pair once an engine has shown no work for this long.
const IDLE_FOR: Duration = DEGRADED_AFTER;
/// A decode engine that cannot reach the bootstrap port says so itself after 15 s.
const STUCK_AFTER: Duration = Duration::from_secs(20);
/// A prefill engine that serves later requests may prefer them, or have them at another rank.
const OVERTAKEN_FOR: Duration = Duration::from_secs(60);
/// An engine's work may be that of other pickers, and then this one never sees a request overtaken.
const QUEUED_FOR: Duration = Duration::from_secs(100);

/// Dropping it without an outcome means that the client has left.
pub struct PairWait {
    /// The prefill engine's attempt, and the decode engine's. `None` after the end.
    attempts: Option<[Attempt; 2]>,
    began: Instant,
    prompt: PrefillPromptCountGuard,
}

/// Counts a prompt among those at its prefill engine, behind which the others may be queued.
struct PrefillPromptCountGuard {
    engine: Arc<Engine>,
    size: PromptProfile,
}

impl PairWait {
    #[must_use]
    pub fn new(prefill: Attempt, decode: Attempt) -> Self {
        let prompt =
            PrefillPromptCountGuard::new(prefill.engine(), prefill.prompt.unwrap_or_default());
        let mut attempts = [prefill, decode];

        // An engine with a verdict is the suspect from the start.
        for attempt in &mut attempts {
            if !attempt.engine().is_half_open() {
                attempt.stop_timing();
            }
        }

        Self {
            attempts: Some(attempts),
            began: Instant::now(),
            prompt,
        }
    }

    /// Call this regularly. Returns the engine at which the request has timed out.
    pub fn stalled_engine(&mut self) -> Option<&Arc<Engine>> {
        let attempts = self.attempts.as_mut()?;

        let [prefill, decode] = attempts;
        let is_late = self.began.elapsed() >= self.prompt.granted_time();
        set_timing(prefill, is_late && decode.is_overtaken());
        set_timing(decode, is_late && prefill.is_overtaken());

        let timed_out = attempts.iter().find(|attempt| attempt.has_timed_out());
        timed_out.map(Attempt::engine)
    }

    /// Whether the request should leave the pair, although neither engine is known to be at fault.
    #[must_use]
    pub fn is_stuck(&self) -> bool {
        let Some([prefill, _]) = &self.attempts else {
            return false;
        };
        let granted = self.prompt.granted_time();

        if prefill.is_overtaken() {
            self.began.elapsed() >= granted + OVERTAKEN_FOR
        } else {
            self.unexplained_for() >= granted + STUCK_AFTER
                || self.began.elapsed() >= granted + QUEUED_FOR
        }
    }

    /// The prefill engine has done its work. The decode engine has yet to answer.
    pub fn transferred(mut self) {
        if let Some([mut prefill, decode]) = self.attempts.take() {
            prefill.note_transfer();
            decode.note_transfer();
            prefill.progressed();
        }
    }

    /// Returns the attempt at the engine that has ended the wait.
    #[must_use]
    pub fn failed_at(mut self, engine: &Arc<Engine>) -> Option<Attempt> {
        let mut attempts = self.attempts.take()?.into_iter();
        attempts.find(|attempt| attempt.engine() == engine)
    }

    /// An engine that works on earlier requests may have this one in its queue, which explains the wait.
    fn unexplained_for(&self) -> Duration {
        self.attempts
            .iter()
            .flatten()
            .filter(|attempt| !attempt.is_overtaken())
            .filter_map(|attempt| attempt.engine().worked_at())
            .fold(self.began, Instant::max)
            .elapsed()
    }

    /// The waits of impatient clients add up, for as long as one of the two engines shows no work.
    fn note_abandoned(&self, prefill: &Engine, decode: &Engine) {
        let limit = self.prompt.granted_time() + IDLE_FOR;
        let mut has_idle_engine = false;

        for engine in [prefill, decode] {
            if engine.observe(|health, now| health.progress.pair_abandoned(self.began, now)) < limit
            {
                continue;
            }
            has_idle_engine = true;
            if engine.observe(|health, now| health.may_check_generation(now)) {
                engine.check_generation.notify_waiters();
            }
        }

        if has_idle_engine {
            Path::prefill(prefill, decode).failed(PathFault::NoAnswer, Outcome::Abandoned);
        }
    }
}

fn set_timing(attempt: &mut Attempt, is_suspect: bool) {
    let engine = attempt.engine();
    if !engine.is_half_open() && engine.observe(|health, now| health.can_generate(now)) {
        attempt.stop_timing();
    } else if is_suspect {
        attempt.start_timing();
    }
}

impl Drop for PairWait {
    fn drop(&mut self) {
        if let Some([prefill, decode]) = &self.attempts {
            let is_explained =
                self.unexplained_for() < ABANDONED_AFTER.max(self.began.elapsed() / 2);
            if !is_explained {
                self.note_abandoned(prefill.engine(), decode.engine());
            }
        }

        for attempt in self.attempts.iter_mut().flatten() {
            attempt.end(Outcome::Abandoned);
        }
    }
}

impl PrefillPromptCountGuard {
    fn new(engine: &Arc<Engine>, size: PromptProfile) -> Self {
        engine.observe(|health, _| *health.paired_prompts.entry(size.tokens).or_default() += 1);
        Self {
            engine: Arc::clone(engine),
            size,
        }
    }

    /// For how long the prefill engine may rightly show no work.
    fn granted_time(&self) -> Duration {
        let pool = self.engine.shared.evidence();
        let computing = self.engine.observe(|health, _| {
            let longest = health.paired_prompts.keys().next_back();
            health
                .prefill_rate
                .time_for(longest.copied().unwrap_or(0), &pool)
        });

        if self.size.is_multimodal {
            computing + MULTIMODAL_TIME
        } else {
            computing
        }
    }
}

impl Drop for PrefillPromptCountGuard {
    fn drop(&mut self) {
        self.engine.observe(|health, _| {
            let prompts = &mut health.paired_prompts;
            if let Some(count @ 2..) = prompts.remove(&self.size.tokens) {
                prompts.insert(self.size.tokens, count - 1);
            }
        });
    }
}
