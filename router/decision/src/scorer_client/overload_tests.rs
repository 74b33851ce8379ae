//! A picker's queries at scorers of limited capacity, in simulated time.

use async_trait::async_trait;
use futures::future::join_all;
use parking_lot::Mutex;
use proto_api::FailureKind;
use tokio::time::{sleep, sleep_until};

use super::*;

const TIMEOUT: Duration = Duration::from_millis(200);
const QUEUE_WAIT_MAX: Duration = Duration::from_millis(30);
const AMPLE: u32 = 100_000;

/// Answers one query at a time, and refuses those that would wait too long.
struct LimitedScorer(Mutex<ScorerState>);

struct ScorerState {
    /// Answers per second.
    capacity: u32,
    /// Is added to the time of each answer.
    delay: Duration,
    wait_max: Duration,
    idle_at: Instant,
    queries: u32,
}

impl LimitedScorer {
    /// When the answer is due, or `None` for a refusal.
    fn enqueue(&self) -> Option<Instant> {
        let mut state = self.0.lock();
        state.queries += 1;

        let now = Instant::now();
        if state.capacity == 0 || state.idle_at > now + state.wait_max {
            return None;
        }
        state.idle_at = state.idle_at.max(now) + Duration::from_secs(1) / state.capacity;
        Some(state.idle_at + state.delay)
    }

    fn take_queries(&self) -> u32 {
        std::mem::take(&mut self.0.lock().queries)
    }
}

#[async_trait]
impl ScorerApi for LimitedScorer {
    async fn score(&self, _: &ScorerRequest, _: Duration) -> Result<v1::ScoreResponse, Failure> {
        let Some(due_at) = self.enqueue() else {
            return Err(Failure::new(FailureKind::Busy, "overloaded"));
        };
        sleep_until(due_at).await;
        Ok(v1::ScoreResponse::default())
    }

    async fn record(&self, _: v1::RecordRouteRequest, _: Duration) -> Result<(), Failure> {
        Ok(())
    }

    async fn remove_endpoint(
        &self,
        _: v1::RemoveEndpointRequest,
        _: Duration,
    ) -> Result<(), Failure> {
        Ok(())
    }

    async fn is_serving(&self) -> bool {
        true
    }
}

fn start<const N: usize>(capacities: [u32; N]) -> (Scorers, [Arc<LimitedScorer>; N]) {
    let scorers = capacities.map(|capacity| {
        Arc::new(LimitedScorer(Mutex::new(ScorerState {
            capacity,
            delay: Duration::ZERO,
            wait_max: QUEUE_WAIT_MAX,
            idle_at: Instant::now(),
            queries: 0,
        })))
    });

    let nodes = scorers.iter().enumerate().map(|(number, scorer)| {
        ScorerNode::new(number.to_string(), Arc::<LimitedScorer>::clone(scorer))
    });
    let pool = ScorerPool::default();
    pool.set_nodes(nodes.collect());

    let settings = PickerSettings::default();
    let member = LiveViewMember::start(settings.name.clone(), None, None);
    let client = Scorers::of(pool, member, &settings, CancellationToken::new());
    (client, scorers)
}

/// Offers a query each millisecond, and returns the reasons of those without an answer.
async fn offer(client: &Scorers, queries: u64) -> Vec<FallbackReason> {
    let calls = (0..queries).map(|number| async move {
        sleep(Duration::from_millis(number)).await;
        let query = ScorerRequest::default();
        let result = client.score(&query, 10, Instant::now() + TIMEOUT).await;
        result.err().map(|error| error.reason())
    });
    join_all(calls).await.into_iter().flatten().collect()
}

#[tokio::test(start_paused = true)]
async fn overloaded_scorers_get_little_more_than_their_capacity_and_use_it_all() {
    let (client, scorers) = start([50, 50]);

    let mut fallbacks = offer(&client, 5_000).await;

    assert!(fallbacks.len() <= 4_510, "{}", fallbacks.len());
    fallbacks.dedup();
    assert_eq!(fallbacks, [FallbackReason::ScorerBusy]);
    for scorer in scorers {
        let queries = scorer.take_queries();
        assert!((250..400).contains(&queries), "{queries}");
    }
}

#[tokio::test(start_paused = true)]
async fn failover_does_not_multiply_the_load_when_all_scorers_refuse() {
    let (client, _scorers) = start([450, 450]);
    offer(&client, 1_000).await;

    let before = client.stats().failovers.get();
    assert!(offer(&client, 1_000).await.len() > 50);

    // A scorer that has refused nothing for a second gets one more try.
    let failovers = client.stats().failovers.get() - before;
    assert!(failovers <= 2, "{failovers}");
}

#[tokio::test(start_paused = true)]
async fn scorer_that_refuses_everything_keeps_a_few_queries_and_another_answers_all() {
    let (client, [refusing, _]) = start([0, AMPLE]);
    assert_eq!(offer(&client, 1_000).await, []);
    refusing.take_queries();

    assert_eq!(offer(&client, 2_000).await, []);

    let queries = refusing.take_queries();
    assert!((18..=22).contains(&queries), "{queries}");
}

#[tokio::test(start_paused = true)]
async fn throttling_ends_within_two_seconds_of_the_overload() {
    let (client, [scorer]) = start([0]);
    offer(&client, 1_000).await;

    // Slow answers return their tokens late, which is the worst case.
    scorer.0.lock().capacity = AMPLE;
    scorer.0.lock().delay = Duration::from_millis(80);
    offer(&client, 2_000).await;

    assert_eq!(offer(&client, 1_000).await, []);
}

#[tokio::test(start_paused = true)]
async fn hedging_pauses_from_and_to_an_overloaded_scorer() {
    for is_overloaded in [false, true] {
        let (client, scorers) = start([AMPLE, AMPLE]);
        offer(&client, 200).await;
        if is_overloaded {
            client.shared.pool.nodes()[0].refused(10);
        }

        let before = client.stats().hedges.get();
        for scorer in scorers {
            scorer.0.lock().delay = Duration::from_millis(50);
        }
        offer(&client, 20).await;

        assert_eq!(client.stats().hedges.get() == before, is_overloaded);
    }
}

#[tokio::test(start_paused = true)]
async fn late_scorer_is_left_out_only_once_it_has_stopped_refusing() {
    let (client, [scorer]) = start([100]);
    scorer.0.lock().delay = 2 * TIMEOUT;

    assert!(offer(&client, 20).await.contains(&FallbackReason::Late));
    assert_eq!(client.stats().left_out.get(), 0);

    scorer.0.lock().capacity = AMPLE;
    offer(&client, 1_500).await;
    assert!(client.stats().left_out.get() > 0);
}

#[tokio::test(start_paused = true)]
async fn scorer_that_returns_after_timeouts_gets_its_load_gradually() {
    let (client, [scorer]) = start([AMPLE]);
    scorer.0.lock().delay = 2 * TIMEOUT;
    offer(&client, 3).await;
    assert_eq!(client.stats().left_out.get(), 1);

    scorer.0.lock().delay = Duration::from_millis(80);
    offer(&client, 500).await;
    let queries = scorer.take_queries();
    assert!((10..100).contains(&queries), "{queries}");

    offer(&client, 2_000).await;
    assert_eq!(offer(&client, 1_000).await, []);
}

#[tokio::test(start_paused = true)]
async fn refusals_of_large_prompts_hold_back_no_small_ones() {
    let (client, _scorers) = start([AMPLE]);
    let node = client.shared.pool.choose(&[]).unwrap();

    node.refused(1 << 20);
    assert!((0..100).any(|_| !node.try_acquire(1 << 20)));

    assert_eq!(offer(&client, 100).await, []);
}

#[tokio::test(start_paused = true)]
async fn scorer_that_falls_behind_without_refusing_is_throttled_and_not_left_out() {
    let (client, [scorer]) = start([700]);
    scorer.0.lock().wait_max = 100 * TIMEOUT;

    let fallbacks = offer(&client, 3_000).await;

    assert!(fallbacks.contains(&FallbackReason::ScorerBusy));
    assert_eq!(client.stats().left_out.get(), 0);
}

#[test]
fn throttling_outlasts_a_second_without_refusals_only_while_it_holds_queries_back() {
    for (batch, last_active_tenth) in [(1, 9), (100, 19)] {
        let began = Instant::now();
        let mut throttle = throttle::Throttle::default();
        throttle.refused(10, began);

        for tenth in 0..40 {
            let now = began + Duration::from_millis(100 * tenth);
            for _ in 0..batch {
                throttle.try_acquire(10, now);
            }
            assert_eq!(throttle.is_active(10, now), tenth <= last_active_tenth);
        }
    }
}

#[test]
fn refusal_of_a_large_prompt_does_not_throttle_smaller_ones() {
    let now = Instant::now();
    let mut throttle = throttle::Throttle::default();

    throttle.refused(100_000, now);

    let is_active = [10, 100_000, 2_000_000].map(|bytes| throttle.is_active(bytes, now));
    assert_eq!(is_active, [false, true, true]);
}
