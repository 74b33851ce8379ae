//! Callers at a queue with one slot, on a paused clock.

use futures::future::join_all;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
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

const PATIENT_CHAT: Query = Query {
    timeout: Some(Duration::from_secs(60)),
    ..CHAT
};

const HASTY_CHAT: Query = Query {
    timeout: Some(Duration::from_millis(100)),
    ..CHAT
};

const WAITING_MAX: usize = 256;

struct FinishedQuery {
    result: Result<(), OverloadCause>,
    latency: Duration,
}

fn one_slot() -> Arc<SizeFairQueryQueue> {
    SizeFairQueryQueue::new(1, WAITING_MAX, 1 << 30, Histogram::new([1.0]))
}

fn join(queue: &Arc<SizeFairQueryQueue>, query: Query) -> Result<PendingPermit, OverloadCause> {
    let arrival = QueryArrival::now(query.timeout);
    let reservation = queue.bytes.reserve(query.bytes, arrival.patience)?;
    queue.join(reservation, arrival)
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

/// Each thread awaits its answer or refusal, and calls again a millisecond later.
async fn run_job(
    queue: &Arc<SizeFairQueryQueue>,
    query: Query,
    threads: usize,
    seconds: u64,
) -> Vec<FinishedQuery> {
    let end = Instant::now() + Duration::from_secs(seconds);
    let thread = async |_| {
        let mut ended = Vec::new();
        while Instant::now() < end {
            ended.push(call(queue, query).await.unwrap());
            sleep(Duration::from_millis(1)).await;
        }
        ended
    };

    let ended = join_all((0..threads).map(thread)).await;
    ended.into_iter().flatten().collect()
}

fn refused(ended: &[FinishedQuery]) -> usize {
    ended.iter().filter(|call| call.result.is_err()).count()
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
        offer(&queue, CHAT, rate, 3.5).await;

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
    offer(&queue, CHAT, 600.0, 5.0).await;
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
    let ahead: Vec<_> = (0..100).map(|_| call(&queue, CHAT)).collect();

    let ended = call(&queue, HASTY_CHAT).await.unwrap();

    assert_eq!(ended.result, Err(OverloadCause::Deadline));
    assert!(ended.latency <= Duration::from_millis(76));
    assert_eq!(answered_within(&ends(ahead).await, 1000), 100);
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
        timeout: Some(Duration::from_secs(1)),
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

#[tokio::test(start_paused = true)]
async fn job_that_awaits_its_answers_is_answered_whole() {
    let with_default_timeout = Query {
        timeout: Some(Duration::from_secs(5)),
        ..CHAT
    };

    for (query, threads) in [
        (CHAT, WAITING_MAX),
        (with_default_timeout, WAITING_MAX),
        (PATIENT_CHAT, 4 * WAITING_MAX),
    ] {
        let ended = run_job(&one_slot(), query, threads, 5).await;

        assert_eq!(refused(&ended), 0, "with {:?}", query.timeout);
        assert!(ended.len() >= 1000);
    }
}

#[tokio::test(start_paused = true)]
async fn job_with_more_impatient_threads_than_may_wait_is_refused() {
    let ended = run_job(&one_slot(), CHAT, WAITING_MAX + 2, 2).await;

    assert!(refused(&ended) > 0);
}

/// The refusals of a job without a deadline, if `disturbance` happens after two seconds.
async fn refusals_after(disturbance: impl AsyncFnOnce(&Arc<SizeFairQueryQueue>)) -> usize {
    let queue = one_slot();
    let disturb = async {
        sleep(Duration::from_secs(2)).await;
        disturbance(&queue).await;
    };

    let (ended, ()) = tokio::join!(run_job(&queue, CHAT, 64, 3), disturb);
    refused(&ended)
}

#[tokio::test(start_paused = true)]
async fn caller_that_leaves_begins_an_overload_unless_it_is_patient() {
    let by_impatient = refusals_after(async |queue| drop(join(queue, CHAT))).await;
    let by_patient = refusals_after(async |queue| drop(join(queue, PATIENT_CHAT))).await;

    assert!(by_impatient > 0);
    assert_eq!(by_patient, 0);
}

#[tokio::test(start_paused = true)]
async fn lost_deadline_begins_an_overload() {
    let refusals = refusals_after(async |queue| drop(call(queue, HASTY_CHAT).await)).await;

    assert!(refusals > 0);
}

#[tokio::test(start_paused = true)]
async fn refused_job_cannot_keep_an_overload_alive() {
    let queue = one_slot();
    let job = async |seconds| run_job(&queue, CHAT, 32, seconds).await;
    let harm = async {
        sleep(Duration::from_secs(2)).await;
        drop(join(&queue, CHAT));
    };
    tokio::join!(job(11), harm);

    let in_the_tenth_second = job(1).await;
    let afterwards = job(5).await;

    assert!(refused(&in_the_tenth_second) > 0);
    assert_eq!(refused(&afterwards), 0);
}

#[tokio::test(start_paused = true)]
async fn lasting_overload_keeps_its_short_waits_although_harm_is_forgotten() {
    let queue = one_slot();
    offer(&queue, CHAT, 600.0, 5.0).await;

    let ended = ends(offer(&queue, CHAT, 600.0, 12.0).await).await;

    let answered = ended.len() - refused(&ended);
    assert!(answered >= 2350, "{answered} of 2400");
    assert!(answered_within(&ended, 50) >= answered * 9 / 10);
    assert_eq!(answered_within(&ended, 600), answered);
}

#[tokio::test(start_paused = true)]
async fn hasty_chats_pass_a_patient_job_of_their_size() {
    let queue = one_slot();

    let (job, chats) = tokio::join!(
        run_job(&queue, PATIENT_CHAT, 4 * WAITING_MAX, 10),
        offer(&queue, HASTY_CHAT, 40.0, 10.0)
    );

    let chats = ends(chats).await;
    assert_eq!(answered_within(&chats, 100), chats.len());
    assert_eq!(refused(&job), 0);
}

#[tokio::test(start_paused = true)]
async fn patient_job_gets_half_of_the_slot_in_the_overload_of_others() {
    let queue = one_slot();

    let (job, chats) = tokio::join!(
        run_job(&queue, PATIENT_CHAT, 64, 10),
        offer(&queue, HASTY_CHAT, 600.0, 10.0)
    );

    assert_eq!(refused(&job), 0);
    assert!(job.len() >= 950, "{} of 2000", job.len());
    assert!(answered_within(&ends(chats).await, 100) >= 950);
}

#[tokio::test(start_paused = true)]
async fn overload_ends_although_a_patient_job_keeps_the_slot_busy() {
    let queue = one_slot();
    let burst_after_overload = async {
        offer(&queue, HASTY_CHAT, 600.0, 2.0).await;
        sleep(Duration::from_secs(1)).await;
        ends((0..50).map(|_| call(&queue, CHAT))).await
    };

    let (_, burst) = tokio::join!(run_job(&queue, PATIENT_CHAT, 64, 5), burst_after_overload);

    assert_eq!(refused(&burst), 0);
}
