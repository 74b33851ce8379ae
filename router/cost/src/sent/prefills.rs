//! Tracks the prompts that an endpoint has yet to prefill, and learns its prefill speed from their times.
//!
//! A streamed request's prompt is pending until its first token. Other requests do not show when their prefill
//! ends, so the end is estimated as if the engine computed prompts in order. The engine's metrics correct that
//! estimate: a prompt stays pending while it is among the waiting requests, and ends once a later one runs.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use pool_load::{Policy, PrefillSpeed, PrefillThroughput, work};

use super::SentRequest;

#[derive(Debug, Default)]
pub(super) struct PendingPrefills {
    /// By the number of the request.
    streamed: BTreeMap<u64, PendingPrefill>,
    unstreamed: BTreeMap<u64, PendingPrefill>,

    /// Sums over both, as in [`InFlightLoad`](pool_load::InFlightLoad).
    pub(super) tokens: u64,
    pub(super) work: u64,
    pub(super) context_tokens: u64,

    /// When the endpoint began the oldest prompt.
    computes_since: Option<Instant>,
    /// Both are learnt from streams.
    pub(super) speed: PrefillSpeed,
    pub(super) throughput: PrefillThroughput,
    pub(super) reported_speed: PrefillSpeed,
}

#[derive(Debug, Clone, Copy)]
struct PendingPrefill {
    tokens: u32,
    context_tokens: u32,
    work: u64,
    priority: i32,
    sent_at: Instant,
    /// Zero for a stream.
    predicted: Duration,
    /// The time to its first token includes no transfer, and no wait for a place in the batch.
    tells_speed: bool,
}

/// What a sample of the engine's metrics says of the requests that had been sent by then.
#[derive(Debug, Clone, Copy)]
pub(super) struct EngineQueueSample {
    pub(super) sampled_at: Instant,
    /// So many of the newest were in the engine's queue.
    pub(super) waiting: u32,
    /// All but so many were in the batch.
    pub(super) not_running: u32,
}

impl PendingPrefills {
    pub(super) fn len(&self) -> u32 {
        (self.streamed.len() + self.unstreamed.len()) as u32
    }

    pub(super) fn has_unstreamed(&self) -> bool {
        !self.unstreamed.is_empty()
    }

    /// Visits every prompt.
    pub(super) fn below(&self, priority: i32) -> u32 {
        let all = self.streamed.values().chain(self.unstreamed.values());
        all.filter(|prefill| prefill.priority < priority).count() as u32
    }

    pub(super) fn known_speed(&self) -> PrefillSpeed {
        self.speed.completed_by(self.reported_speed)
    }

    /// For how long the endpoint has computed the oldest prompt.
    pub(super) fn time_spent(&self, now: Instant) -> Duration {
        match self.computes_since {
            Some(since) if self.len() > 0 => now.duration_since(since),
            _ => Duration::ZERO,
        }
    }

    pub(super) fn add(
        &mut self,
        policy: &Policy,
        number: u64,
        request: &SentRequest,
        has_place: bool,
        now: Instant,
    ) {
        if self.len() == 0 {
            self.computes_since = self.computes_since.max(Some(now));
        }

        let prompt_tokens = request.prompt_tokens;
        let cached_tokens = request.cached_tokens.min(prompt_tokens);
        let mut prefill = PendingPrefill {
            tokens: prompt_tokens - cached_tokens,
            context_tokens: prompt_tokens,
            work: work(f64::from(cached_tokens), f64::from(prompt_tokens)) as u64,
            priority: request.priority.unwrap_or(i32::MAX),
            sent_at: now,
            predicted: Duration::ZERO,
            tells_speed: request.is_streamed && request.fetched_tokens == 0 && has_place,
        };
        self.tokens += u64::from(prefill.tokens);
        self.work += prefill.work;
        self.context_tokens += u64::from(prompt_tokens);

        if request.is_streamed {
            self.streamed.insert(number, prefill);
        } else {
            let seconds = prefill.work as f64 * self.known_speed().token_seconds(policy);
            prefill.predicted = Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX);
            self.unstreamed.insert(number, prefill);
        }
    }

    /// A prompt that had no other before it tells the endpoint's speed.
    pub(super) fn first_token(&mut self, number: u64, now: Instant) {
        let since = self.computes_since;
        let Some(prefill) = self.remove(number, now) else {
            return;
        };

        // The engine has computed earlier prompts in the same time, unless this one has overtaken them.
        let mut work = prefill.work as f64;
        while let Some((&earlier, &other)) = self.unstreamed.first_key_value()
            && earlier < number
            && other.priority >= prefill.priority
        {
            work += other.work as f64;
            self.remove(earlier, now);
        }
        if !prefill.tells_speed {
            return;
        }

        let begun_at = since.map_or(prefill.sent_at, |since| since.max(prefill.sent_at));
        let seconds = now.duration_since(begun_at).as_secs_f64();
        self.throughput = self.throughput.after(work, seconds);
        if begun_at == prefill.sent_at {
            self.speed = self.speed.after(work, seconds);
        }
    }

    pub(super) fn end(&mut self, number: u64, now: Instant) {
        self.remove(number, now);
    }

    /// Ends the unstreamed prompts that the endpoint should have computed. `sent_since` requests are newer than
    /// the sample of `progress`.
    pub(super) fn expire(
        &mut self,
        progress: Option<EngineQueueSample>,
        sent_since: u32,
        now: Instant,
    ) {
        while let Some((&number, &oldest)) = self.unstreamed.first_key_value() {
            let earlier_streams = self.streamed.range(..number).count() as u32;
            let begun_at = self.computes_since.unwrap_or(now).max(oldest.sent_at);
            let mut done_at = begun_at
                .checked_add(oldest.predicted)
                .filter(|_| earlier_streams == 0);

            if let Some(progress) = progress {
                // The position from the end of the requests that the sample knows.
                let position = (self.len() - earlier_streams).saturating_sub(sent_since);
                let sampled_at = progress.sampled_at;

                if progress.waiting > 0 && position <= progress.waiting {
                    if earlier_streams == 0 {
                        self.computes_since = self.computes_since.max(Some(sampled_at));
                    }
                    return;
                }
                if position > progress.not_running.saturating_add(1) {
                    done_at = Some(done_at.map_or(sampled_at, |time| time.min(sampled_at)));
                }
            }

            match done_at {
                Some(done_at) if done_at <= now => self.end(number, done_at),
                _ => return,
            }
        }
    }

    fn remove(&mut self, number: u64, now: Instant) -> Option<PendingPrefill> {
        let streamed = self.streamed.remove(&number);
        let prefill = streamed.or_else(|| self.unstreamed.remove(&number))?;

        self.tokens -= u64::from(prefill.tokens);
        self.work -= prefill.work;
        self.context_tokens -= u64::from(prefill.context_tokens);
        self.computes_since = self.computes_since.max(Some(now));
        Some(prefill)
    }
}
