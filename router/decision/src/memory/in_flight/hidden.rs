//! Counts a request whose response no front end will show, until the engine's metrics can show the request.
//!
//! Without this count, a burst between two samples sees the same loads, and goes to the same few engines.

use std::sync::Arc;
use std::time::Duration;

use pool_monitor::{Engine, KeepPollingGuard};
use router_cost::PrefillEndReason;
use tokio::runtime::Handle;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, sleep, sleep_until};

use super::{InFlightGuard, InFlightTracker};
use crate::memory::Placement;

/// Further requests count only through the engines' metrics.
pub(super) const REQUESTS_MAX: usize = 1 << 16;

/// The time that a proxy and an engine's API server take to bring a request to the engine's scheduler.
const ARRIVAL: Duration = Duration::from_millis(100);

/// Limits each predicted time, of a prefill and of a reply.
const PREDICTION_MAX: Duration = Duration::from_secs(10);

/// A late check does no harm, because a sample's requests are not counted twice.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

struct HiddenRequest {
    tracker: Arc<InFlightTracker>,
    /// In the ledger.
    number: u64,
    engine: Arc<Engine>,
    /// A scrape that begins from then on shows the request, unless it has ended.
    visible_at: Instant,
    _polling: KeepPollingGuard,
    _permit: OwnedSemaphorePermit,
}

impl InFlightGuard {
    /// Lets the request outlive this guard. It has just been sent to `engine`.
    pub(crate) fn count_until_sampled(&mut self, engine: &Arc<Engine>) {
        // No first token will end the prefills of later streams, so the ledger has to estimate their ends.
        self.note_stream(false);

        if self.is_detached {
            return;
        }
        let Ok(runtime) = Handle::try_current() else {
            return self.end_prefill();
        };
        let Ok(permit) = Arc::clone(&self.tracker.hidden_permits).try_acquire_owned() else {
            return self.end_prefill();
        };

        // Metrics change once a step, and a step with long prompts outlasts many samples.
        let visible_at = Instant::now() + ARRIVAL + self.predicted_prefill(engine);
        let request = HiddenRequest {
            tracker: Arc::clone(&self.tracker),
            number: self.number,
            engine: Arc::clone(engine),
            visible_at,
            _polling: engine.keep_polled(),
            _permit: permit,
        };

        self.is_prefilling = false;
        self.is_detached = true;
        runtime.spawn(request.count());
    }

    /// The time until the engine has computed the prompts that it has been sent.
    fn predicted_prefill(&self, engine: &Engine) -> Duration {
        let placement = Placement {
            engine: engine.candidate_id(),
            rank: self.rank,
        };
        let sent = self.tracker.lock().in_flight(placement, None);

        let seconds = sent.prefill_work as f64 * sent.speed.token_seconds(&self.tracker.policy);
        let whole = Duration::try_from_secs_f64(seconds).unwrap_or(PREDICTION_MAX);
        whole.saturating_sub(sent.prefill_time).min(PREDICTION_MAX)
    }
}

impl HiddenRequest {
    async fn count(self) {
        let ended_at = self.wait_for_sample().await.into_std();

        let mut ledger = self.tracker.ledger.lock();
        ledger.end_prefill(self.number, PrefillEndReason::Untimed, ended_at);
        ledger.end(self.number, ended_at);
        drop(ledger);
        self.tracker.changes.notify_one();
    }

    /// Returns the time at which the request ends in the ledger.
    ///
    /// That time precedes the sample. The ledger subtracts a request that ends later from the sample's
    /// requests, so it would count nowhere until the next sample.
    async fn wait_for_sample(&self) -> Instant {
        let policy = &self.tracker.policy;
        let reply =
            Duration::from_micros(policy.step_us.into()).saturating_mul(policy.reply_tokens);
        let replied_at = self.visible_at + reply.min(PREDICTION_MAX);

        sleep_until(self.visible_at).await;
        loop {
            // An older sample becomes stale after `epp.scrape.stale_after`, which bounds the wait.
            match self.engine.load().map(|sample| sample.sampled_at) {
                Some(sampled_at) if sampled_at >= self.visible_at => return self.visible_at,
                None if Instant::now() >= replied_at => return Instant::now(),
                _ => sleep(CHECK_INTERVAL).await,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use pool_load::{InFlightLoad, Load, Policy};
    use pool_monitor::EngineMetricsSample;
    use router_cost::SentRequest;

    use super::*;

    const RANK: Option<u32> = Some(1);

    struct Picker {
        tracker: Arc<InFlightTracker>,
        engine: Arc<Engine>,
    }

    impl Picker {
        fn new() -> Self {
            Self {
                tracker: InFlightTracker::new(Policy::default(), Arc::default()),
                engine: Engine::at(([10, 0, 0, 1], 80).into()),
            }
        }

        fn send_hidden(&self, prompt_tokens: u32) {
            let request = SentRequest {
                prompt_tokens,
                is_streamed: true,
                ..SentRequest::default()
            };
            let mut guard = self.tracker.lock().send(&self.engine, RANK, request);
            guard.count_until_sampled(&self.engine);
        }

        /// Takes the sample of a scrape that began at `sampled_at`.
        fn sample(&self, sampled_at: Instant) {
            let mut sample = EngineMetricsSample::of(Load::default());
            sample.sampled_at = sampled_at;
            self.engine.sampled(sample);
        }

        fn in_flight(&self, rank: Option<u32>) -> InFlightLoad {
            let engine = self.engine.candidate_id();
            let sampled_at = self.engine.load().map(|sample| sample.sampled_at);
            self.tracker
                .lock()
                .in_flight(Placement { engine, rank }, sampled_at)
        }

        /// At the engine and at the rank.
        async fn requests_after(&self, millis: u64) -> [u32; 2] {
            sleep(Duration::from_millis(millis)).await;
            [None, RANK].map(|rank| self.in_flight(rank).requests)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn hidden_request_counts_until_a_scrape_that_began_after_its_arrival() {
        let picker = Picker::new();
        picker.send_hidden(10);

        picker.sample(Instant::now() + ARRIVAL / 2);
        assert_eq!(picker.requests_after(3_000).await, [1, 1]);

        picker.sample(Instant::now());
        assert_eq!(picker.requests_after(200).await, [0, 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn hidden_request_is_not_subtracted_from_the_sample_that_replaces_it() {
        let picker = Picker::new();
        picker.send_hidden(10);
        sleep(Duration::from_millis(250)).await;

        picker.sample(Instant::now());
        let before = picker.in_flight(None);
        sleep(2 * CHECK_INTERVAL).await;
        let after = picker.in_flight(None);

        assert_eq!((before.requests, before.at_scrape), (1, 1));
        assert_eq!((after.requests, after.at_scrape), (0, 0));
    }

    #[tokio::test(start_paused = true)]
    async fn hidden_request_with_a_long_prompt_counts_until_its_predicted_prefill_ends() {
        let picker = Picker::new();
        picker.send_hidden(2 * Policy::default().prefill_rate);

        sleep(Duration::from_secs(1)).await;
        picker.sample(Instant::now());
        assert_eq!(picker.requests_after(3_000).await, [1, 1]);

        picker.sample(Instant::now());
        assert_eq!(picker.requests_after(200).await, [0, 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn hidden_request_counts_for_one_reply_if_metrics_are_missing_or_fail() {
        for had_metrics in [false, true] {
            let picker = Picker::new();
            if had_metrics {
                picker.sample(Instant::now());
            }
            picker.send_hidden(10);

            assert_eq!(picker.requests_after(4_000).await, [1, 1]);
            assert_eq!(picker.requests_after(2_000).await, [0, 0]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn hidden_requests_beyond_the_limit_end_at_once() {
        let picker = Picker::new();
        picker
            .tracker
            .hidden_permits
            .forget_permits(REQUESTS_MAX - 2);

        for _ in 0..2 {
            (0..5).for_each(|_| picker.send_hidden(10));
            assert_eq!(picker.requests_after(0).await, [2, 2]);
            assert_eq!(picker.requests_after(60_000).await, [0, 0]);
        }
    }
}
