//! Decides which queries get CPU time, and refuses those that do not fit.
//!
//! ```text
//!  socket ─▶ body ─▶ queue of all queries ─▶ parse ─┬─▶ score on the same thread
//!                                                   └─▶ queue of large prompts ─▶ blocking thread
//! ```
//!
//! The threads that read the sockets also score, because handing a query to another thread can cost
//! as much as scoring it. A thread that only scored would leave the waiting queries in the sockets'
//! buffers, where nobody can see or refuse them. So after each [`TIME_SLICE`] of scoring, a thread
//! reads everything that has arrived. Its slot stays taken meanwhile, so the new queries queue up.
//!
//! Even parsing a long message takes milliseconds. Such messages have a queue of their own in place of
//! the first one, and their thread passes its sockets on meanwhile.
//!
//! Queries are refused for their wait only in an overload, which [`overload`] defines. A patient
//! query is not refused even then, but the limits on bytes apply to it.
//!
//! A picker in the scorer's process has its own limits, and passes only the second queue.

mod arrival;
mod body;
mod bytes;
mod lane;
mod large_prompts;
mod overload;
mod queue;

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use axum::extract::Request;
use common_server::failed_calls::CallOrigin;
use proto_api::{SHORT_MESSAGE_BYTES, read_message};
use tokio::task::yield_now;
use tokio::time::Instant;

use crate::error::OverloadCause;
use crate::metrics::ScorerMetrics;
use crate::settings::ScorerSettings;
pub(crate) use arrival::{Patience, QueryArrival, header_timeout};
pub(crate) use body::BodyFraming;
use body::BufferedRequestBody;
use bytes::ByteLimit;
pub(crate) use bytes::Reservation;
pub(crate) use large_prompts::PromptSize;
use large_prompts::{LargePromptPermit, LargePrompts};
use queue::{PendingPermit, SizeFairQueryQueue};

/// A longer text is a large prompt. This is about 50,000 tokens, or a few milliseconds of tokenizing.
pub(crate) const INLINE_BYTES: usize = SHORT_MESSAGE_BYTES;

/// How long a thread scores before it reads the sockets again.
const TIME_SLICE: Duration = Duration::from_micros(500);

/// The most bytes in each queue, and that all streams read ahead. Each also gets at most an eighth of
/// the memory.
const QUEUE_BYTES_MAX: usize = 256 << 20;

thread_local! {
    static USED_OF_SLICE: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

#[derive(Debug)]
pub(crate) struct QueryAdmissionControl {
    queries: Arc<SizeFairQueryQueue>,
    /// Their bytes count as those of `queries`.
    long_messages: Arc<SizeFairQueryQueue>,
    large_prompts: LargePrompts,
    read_ahead: Arc<ByteLimit>,
    message_bytes_max: usize,
    /// A stream starts no further query while its open ones have so many bytes. A few streams then
    /// fit into a lane together.
    pub(crate) stream_bytes_max: usize,
}

impl QueryAdmissionControl {
    pub(crate) fn new(settings: &ScorerSettings, metrics: &ScorerMetrics) -> Self {
        let tokenizing = match settings.tokenizing {
            0 => settings.cores,
            given => given,
        };
        let memory = common_server::memory::share(8);
        let bytes_max = QUEUE_BYTES_MAX.min(memory);
        let queue = |slots| {
            let waits = metrics.queue_wait.clone();
            SizeFairQueryQueue::new(slots, settings.in_flight, bytes_max, waits)
        };

        Self {
            queries: queue(settings.cores),
            long_messages: queue(settings.cores),
            large_prompts: LargePrompts::new(queue(tokenizing), tokenizing, memory),
            read_ahead: ByteLimit::new(bytes_max),
            message_bytes_max: settings.message_bytes(),
            stream_bytes_max: bytes_max / 8,
        }
    }

    /// Reads a request with one query, and calls `handler` when the query has a slot. The handler
    /// finds the query's [`QueryArrival`] in the request's extensions.
    pub(crate) async fn handle<F: Future>(
        &self,
        request: Request,
        framing: BodyFraming,
        timeout: Option<Duration>,
        handler: impl FnOnce(Request) -> F,
    ) -> Result<F::Output, OverloadCause> {
        let (mut head, body) = request.into_parts();
        let patience = Patience::of_call(timeout);
        let read = body::read(
            body,
            framing,
            self.message_bytes_max,
            &self.queries.bytes,
            patience,
        );
        let BufferedRequestBody { body, reservation } = read.await?;

        // The clock starts here, because a slow upload is no sign of overload.
        let arrival = QueryArrival {
            origin: CallOrigin::of(&head.headers, &head.extensions),
            ..QueryArrival::now(timeout)
        };
        let queued = self.enqueue_reserved(reservation, arrival)?;

        head.extensions.insert(arrival);
        queued.run(handler(Request::from_parts(head, body))).await
    }

    /// Counts an impatient query that a stream has read ahead. `None` if all streams together hold
    /// too much.
    pub(crate) fn reserve_read_ahead(&self, bytes: usize) -> Option<Reservation> {
        let reservation = self.read_ahead.reserve(bytes, Patience::Impatient).ok();
        self.queries.note_waiting_outside(self.read_ahead.queries());
        reservation
    }

    /// Notes that an impatient stream can read no further. Its next queries wait unseen, and may
    /// lose their deadlines there.
    pub(crate) fn note_read_ahead_full(&self) {
        self.queries.note_overflow();
        self.long_messages.note_overflow();
        self.large_prompts.queue.note_overflow();
    }

    /// Queues a query whose message has been read.
    pub(crate) fn enqueue(
        &self,
        bytes: usize,
        arrival: QueryArrival,
    ) -> Result<QueuedQuery, OverloadCause> {
        let reservation = self.queries.bytes.reserve(bytes, arrival.patience)?;
        self.enqueue_reserved(reservation, arrival)
    }

    fn enqueue_reserved(
        &self,
        reservation: Reservation,
        arrival: QueryArrival,
    ) -> Result<QueuedQuery, OverloadCause> {
        let bytes = reservation.bytes();
        let queue = if bytes > SHORT_MESSAGE_BYTES {
            // Such a message nearly always has a large prompt, and need not be parsed to be refused.
            self.large_prompts
                .queue
                .refuse_if_full(reservation.lane())?;
            &self.long_messages
        } else {
            &self.queries
        };

        let place = queue.join(reservation, arrival)?;
        Ok(QueuedQuery { place, bytes })
    }

    /// Notes that an impatient large prompt has found its share of `scorer.in_flight` taken.
    pub(crate) fn note_large_prompts_full(&self) {
        self.large_prompts.queue.note_overflow();
    }

    /// Waits for a slot and for memory to score a large prompt on a blocking thread.
    pub(crate) async fn admit_large_prompt(
        &self,
        size: PromptSize,
        arrival: QueryArrival,
    ) -> Result<LargePromptPermit, OverloadCause> {
        self.large_prompts.admit(size, arrival).await
    }
}

/// A query in the queue. It must be run or dropped promptly, because it may hold a slot.
pub(crate) struct QueuedQuery {
    place: PendingPermit,
    bytes: usize,
}

impl QueuedQuery {
    /// Begins `work` when the query has a slot. The slot is freed as soon as the work ends or waits,
    /// so a query that waits for an engine holds up no other.
    pub(crate) async fn run<F: Future>(self, work: F) -> Result<F::Output, OverloadCause> {
        let slot = self.place.into_slot().await?;
        if USED_OF_SLICE.get() >= TIME_SLICE {
            // Tokio resumes this task after it has run all other tasks and polled the sockets.
            yield_now().await;
            USED_OF_SLICE.set(Duration::ZERO);
        }

        let mut work = pin!(work);
        let began = Instant::now();
        let first_poll = poll_fn(|context| {
            Poll::Ready(read_message(self.bytes, || work.as_mut().poll(context)))
        })
        .await;
        USED_OF_SLICE.set(USED_OF_SLICE.get() + began.elapsed());
        drop(slot);

        Ok(match first_poll {
            Poll::Ready(output) => output,
            Poll::Pending => work.await,
        })
    }
}
