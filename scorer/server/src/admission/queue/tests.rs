//! Callers at a queue with one slot, on a paused clock.

use futures::future::join_all;
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use tokio::task::JoinHandle;
use tokio::time::{sleep, sleep_until};

use super::*;

#[derive(Clone, Copy)]
struct Query {
    bytes: usize,
    work: Duration,
    timeout: Option<Duration>,
}

/// The slot can answer 200 of these in a second.
const CHAT: Query = Query {
    bytes: 28_000,
    work: Duration::from_millis(5),
    timeout: None,
};

struct FinishedQuery {
    result: Result<(), OverloadCause>,
    latency: Duration,
}

fn one_slot() -> Arc<SizeFairQueryQueue> {
    SizeFairQueryQueue::new(1, 1 << 30, Histogram::new([1.0]))
}

fn join(queue: &Arc<SizeFairQueryQueue>, query: Query) -> Result<PendingPermit, OverloadCause> {
    let reservation = queue.bytes.reserve(query.bytes)?;
    queue.join(reservation, QueryArrival::now(query.timeout))
}

fn call(queue: &Arc<SizeFairQueryQueue>, query: Query) -> JoinHandle<FinishedQuery> {
    let began = Instant::now();
    let waiting = join(queue, query);
    let work = async move {
        let _slot = waiting?.into_slot().await?;
        sleep(query.work).await;
        Ok(())
    };

    tokio::spawn(async move {
        let result = work.await;
        let latency = began.elapsed();
        FinishedQuery { result, latency }
    })
}

/// Calls at random times, whatever the answers.
async fn offer(
    queue: &Arc<SizeFairQueryQueue>,
    query: Query,
    rate: f64,
    seconds: f64,
) -> Vec<JoinHandle<FinishedQuery>> {
    let mut random = SmallRng::seed_from_u64(query.bytes as u64);
    let began = Instant::now();
    let mut calls = Vec::new();

    let mut due = 0.0;
    while due < seconds {
        sleep_until(began + Duration::from_secs_f64(due)).await;
        calls.push(call(queue, query));
        due -= random.random::<f64>().ln() / rate;
    }
    calls
}

async fn ends(calls: impl IntoIterator<Item = JoinHandle<FinishedQuery>>) -> Vec<FinishedQuery> {
    let ended = join_all(calls).await;
    ended.into_iter().map(Result::unwrap).collect()
}

fn answered_within(ended: &[FinishedQuery], millis: u64) -> usize {
    let answered = ended.iter().filter(|call| call.result.is_ok());
    answered
        .filter(|call| call.latency <= Duration::from_millis(millis))
        .count()
}

#[tokio::test(start_paused = true)]
async fn bursts_that_clear_within_a_second_are_answered_whole() {
    let queue = one_slot();

    for _ in 0..3 {
        let ended = ends((0..190).map(|_| call(&queue, CHAT))).await;
        assert_eq!(answered_within(&ended, 1000), 190);
    }
}

#[tokio::test(start_paused = true)]
async fn overload_is_answered_at_capacity_and_the_rest_is_refused_on_arrival() {
    for rate in [300.0, 600.0, 2000.0] {
        let queue = one_slot();
        offer(&queue, CHAT, rate, 1.5).await;

        let ended = ends(offer(&queue, CHAT, rate, 5.0).await).await;

        let answered = answered_within(&ended, 50);
        assert!(answered >= 970, "{answered} of 1000 at {rate} a second");
        let refused_on_arrival = ended.iter().filter(|call| call.latency.is_zero());
        assert_eq!(refused_on_arrival.count(), ended.len() - answered);
    }
}

#[tokio::test(start_paused = true)]
async fn nothing_is_refused_two_seconds_after_an_overload() {
    let queue = one_slot();
    offer(&queue, CHAT, 600.0, 10.0).await;
    offer(&queue, CHAT, 150.0, 2.0).await;

    let burst = ends((0..100).map(|_| call(&queue, CHAT))).await;
    assert_eq!(answered_within(&burst, 1000), 100);
}

#[tokio::test(start_paused = true)]
async fn short_pause_of_the_callers_does_not_end_an_overload() {
    let queue = one_slot();
    offer(&queue, CHAT, 600.0, 2.0).await;

    for _ in 0..5 {
        sleep(Duration::from_millis(150)).await;
        let ended = ends(offer(&queue, CHAT, 600.0, 0.5).await).await;
        assert_eq!(answered_within(&ended, 50), answered_within(&ended, 5000));
    }
}

#[tokio::test(start_paused = true)]
async fn overload_is_noticed_although_callers_that_leave_keep_emptying_the_queue() {
    let queue = one_slot();
    for _ in 0..4 {
        let calls = offer(&queue, CHAT, 600.0, 0.3).await;
        calls.iter().for_each(JoinHandle::abort);
        sleep(Duration::from_millis(20)).await;
    }

    let ended = ends(offer(&queue, CHAT, 600.0, 0.3).await).await;
    assert_eq!(answered_within(&ended, 50), answered_within(&ended, 5000));
}

#[tokio::test(start_paused = true)]
async fn query_that_would_miss_its_deadline_is_refused_before_it() {
    let queue = one_slot();
    let hasty = Query {
        timeout: Some(Duration::from_millis(100)),
        ..CHAT
    };
    let patient: Vec<_> = (0..100).map(|_| call(&queue, CHAT)).collect();

    let ended = call(&queue, hasty).await.unwrap();

    assert_eq!(ended.result, Err(OverloadCause::Deadline));
    assert!(ended.latency <= Duration::from_millis(76));
    assert_eq!(answered_within(&ends(patient).await, 1000), 100);
}

#[tokio::test(start_paused = true)]
async fn callers_that_leave_cost_no_time_and_no_slot() {
    let queue = one_slot();
    let with_slot = join(&queue, CHAT);
    let behind: Vec<_> = (0..50).map(|_| join(&queue, CHAT)).collect();
    let last = call(&queue, CHAT);

    drop(behind);
    drop(with_slot);

    let ended = tokio::time::timeout(Duration::from_secs(1), last).await;
    assert_eq!(ended.unwrap().unwrap().latency, CHAT.work);
}

#[tokio::test(start_paused = true)]
async fn small_queries_pass_an_overload_of_large_ones() {
    let queue = one_slot();
    let large = Query {
        bytes: 200_000,
        work: Duration::from_millis(20),
        timeout: None,
    };
    let small = Query {
        bytes: 4000,
        work: Duration::from_millis(1),
        timeout: None,
    };

    let (large, small) = tokio::join!(
        offer(&queue, large, 150.0, 5.0),
        offer(&queue, small, 50.0, 5.0)
    );

    let small = ends(small).await;
    assert_eq!(answered_within(&small, 30), small.len());
    assert!(answered_within(&ends(large).await, 1000) >= 220);
}
