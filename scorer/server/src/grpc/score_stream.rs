//! The answers of one `ScoreStream`.
//!
//! Only a few of a stream's queries are in the scorer's queue or have an unsent answer, so a client
//! that reads slowly costs little memory. HTTP/2's flow control holds back the further requests of a
//! patient stream. Those of an impatient stream are read ahead and stamped, because they would lose
//! their deadlines unnoticed in HTTP/2's buffers.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use common_server::failed_calls::CallOrigin;
use common_server::long_waits::LongWaitLimiter;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt};
use proto_api::v1::ScoreRequest;
use proto_api::{
    EncodedScoreRequest, EncodedScoreResponse, Failure, FailureKind, InvalidQuery, ScoreQuery,
};
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::JoinSet;
use tonic::Status;
use tracing::{Instrument, Span};

use super::headers;
use crate::admission::{Patience, QueryArrival, QueuedQuery, Reservation};
use crate::error::ScoreError;
use crate::metrics::Rpc;
use crate::panics::isolate_panic;
use crate::scorer::Scorer;

/// Beyond either limit, or that of all streams together, HTTP/2's flow control holds the client back.
const READ_AHEAD_BYTES: usize = 32 << 20;
const READ_AHEAD_REQUESTS: usize = 2048;

pub(super) struct ScoreResponseStream {
    scorer: Arc<Scorer>,
    /// `None` after the last request, or after one that cannot be read.
    requests: Option<BoxStream<'static, Result<EncodedScoreRequest, Status>>>,
    /// Of each query.
    timeout: Option<Duration>,
    origin: CallOrigin,
    read_ahead: VecDeque<ReadAheadRequest>,
    read_ahead_bytes: usize,
    /// Each query has a task, because this stream is not polled while its client reads nothing. A
    /// query that is not polled would keep its slot. Each returns its request's bytes too.
    running: JoinSet<(usize, Result<EncodedScoreResponse, Failure>)>,
    running_bytes: usize,
    /// Ends the stream when the other requests have their answers.
    error: Option<Status>,
    waits: Arc<LongWaitLimiter>,
    span: Span,
    _permit: OwnedSemaphorePermit,
}

struct ReadAheadRequest {
    request: EncodedScoreRequest,
    arrival: QueryArrival,
    /// Without one, nothing more is read until this request has started.
    reservation: Option<Reservation>,
}

impl ScoreResponseStream {
    pub(super) fn open(
        scorer: Arc<Scorer>,
        requests: BoxStream<'static, Result<EncodedScoreRequest, Status>>,
        timeout: Option<Duration>,
        origin: CallOrigin,
    ) -> Result<Self, Failure> {
        Ok(Self {
            _permit: scorer.open_stream()?,
            requests: Some(requests),
            timeout,
            origin,
            read_ahead: VecDeque::new(),
            read_ahead_bytes: 0,
            running: JoinSet::new(),
            running_bytes: 0,
            error: None,
            // Half of the concurrent queries stay free for those that wait for no engine or model.
            waits: Arc::new(LongWaitLimiter::new(scorer.settings().per_stream / 2)),
            span: Span::current(),
            scorer,
        })
    }

    /// Reads the requests that have arrived, as far as there is room.
    fn read(&mut self, context: &mut Context<'_>) {
        while self.has_room()
            && let Some(requests) = &mut self.requests
            && let Poll::Ready(request) = requests.poll_next_unpin(context)
        {
            match request {
                Some(Ok(request)) => self.keep(request),
                Some(Err(status)) => match headers::unreadable_message(&status) {
                    Some(failure) => self.end_with_failure(failure),
                    None => self.end_with(status),
                },
                None => self.requests = None,
            }
        }
    }

    /// Keeps a request until it can start.
    fn keep(&mut self, request: EncodedScoreRequest) {
        let admission = self.scorer.admission();
        let arrival = self.arrival_now();
        let reservation = match arrival.patience {
            Patience::Impatient => admission.reserve_read_ahead(request.bytes()),
            Patience::Patient => None,
        };

        self.read_ahead_bytes += request.bytes();
        self.read_ahead.push_back(ReadAheadRequest {
            request,
            arrival,
            reservation,
        });
        if arrival.patience == Patience::Impatient && !self.has_room() {
            admission.note_read_ahead_full();
        }
    }

    fn arrival_now(&self) -> QueryArrival {
        QueryArrival {
            patience: Patience::of_stream(self.timeout),
            origin: self.origin,
            ..QueryArrival::now(self.timeout)
        }
    }

    fn has_room(&self) -> bool {
        let newest = self.read_ahead.back();
        self.read_ahead_bytes < READ_AHEAD_BYTES
            && self.read_ahead.len() < READ_AHEAD_REQUESTS
            && newest.is_none_or(|read| read.reservation.is_some())
    }

    fn next_to_start(&mut self) -> Option<(EncodedScoreRequest, QueryArrival)> {
        let is_full = self.running.len() >= self.scorer.settings().per_stream
            || self.running_bytes >= self.scorer.admission().stream_bytes_max;
        if is_full && !self.running.is_empty() {
            return None;
        }

        let read = self.read_ahead.pop_front()?;
        self.read_ahead_bytes -= read.request.bytes();
        Some((read.request, read.arrival))
    }

    /// Queues a request, or returns its refusal.
    fn start(
        &mut self,
        request: EncodedScoreRequest,
        arrival: QueryArrival,
    ) -> Result<Option<EncodedScoreResponse>, Failure> {
        let query = StreamQuery {
            scorer: Arc::clone(&self.scorer),
            waits: Arc::clone(&self.waits),
            request_id: truncated_id(request.request_id()?),
            arrival,
        };

        let bytes = request.bytes();
        match self.scorer.admission().enqueue(bytes, arrival) {
            Ok(queued) => {
                let answer = async move { (bytes, query.answer(queued, request).await) };
                self.running_bytes += bytes;
                self.running.spawn(answer.instrument(self.span.clone()));
                Ok(None)
            }
            Err(refusal) => Ok(Some(query.failed(&refusal.into()))),
        }
    }

    fn end_with_failure(&mut self, failure: Failure) {
        count_failure(&self.scorer, &failure, self.arrival_now());
        self.end_with(failure.into());
    }

    fn end_with(&mut self, status: Status) {
        self.requests = None;
        self.error.get_or_insert(status);
    }
}

impl Stream for ScoreResponseStream {
    type Item = Result<EncodedScoreResponse, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            self.read(context);

            // Finished answers go before further refusals.
            let answer = if let Poll::Ready(Some(ended)) = self.running.poll_join_next(context) {
                let (bytes, answer) =
                    ended.unwrap_or_else(|_| (0, Err(ScoreError::WorkerLost.into())));
                self.running_bytes -= bytes;
                answer.map(Some)
            } else if let Some((request, arrival)) = self.next_to_start() {
                self.start(request, arrival)
            } else if self.requests.is_none() && self.running.is_empty() {
                return Poll::Ready(self.error.take().map(Err));
            } else {
                return Poll::Pending;
            };

            match answer {
                Ok(Some(answer)) => return Poll::Ready(Some(Ok(answer))),
                Ok(None) => {}
                Err(failure) => self.end_with_failure(failure),
            }
        }
    }
}

struct StreamQuery {
    scorer: Arc<Scorer>,
    waits: Arc<LongWaitLimiter>,
    request_id: String,
    arrival: QueryArrival,
}

impl StreamQuery {
    /// A failed query becomes a response. Only a message that cannot be decoded ends the stream.
    async fn answer(
        self,
        queued: QueuedQuery,
        request: EncodedScoreRequest,
    ) -> Result<EncodedScoreResponse, Failure> {
        let work = async {
            match request.into_decoded() {
                Ok(request) => Ok(self.score(request).await),
                Err(failure) if failure.kind == FailureKind::TooLarge => Ok(self.failed(&failure)),
                Err(malformed) => Err(malformed),
            }
        };
        let work = isolate_panic(self.scorer.metrics(), work);

        match queued.run(work).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(panic)) => Ok(self.failed(&panic)),
            Err(refusal) => Ok(self.failed(&refusal.into())),
        }
    }

    async fn score(&self, request: ScoreRequest) -> EncodedScoreResponse {
        let query = if request.request_id.is_empty() {
            Err(InvalidQuery::RequestIdMissing.into())
        } else {
            ScoreQuery::try_from(request).map_err(Into::into)
        };

        let waits = Some(&*self.waits);
        let scored = self
            .scorer
            .score_arrived(Rpc::ScoreStream, query, self.arrival, waits);
        match scored.await {
            Ok(outcome) => outcome.into_encoded(self.request_id.clone()),
            Err(failure) => failure.on_stream(self.request_id.clone()).into(),
        }
    }

    /// The response for a failure that the scorer has not counted.
    fn failed(&self, failure: &Failure) -> EncodedScoreResponse {
        count_failure(&self.scorer, failure, self.arrival);
        failure.on_stream(self.request_id.clone()).into()
    }
}

fn count_failure(scorer: &Scorer, failure: &Failure, arrival: QueryArrival) {
    scorer
        .metrics()
        .failed(Rpc::ScoreStream, arrival.failed(failure));
}

/// The request id to echo. An overlong id is truncated, so that its refusal stays short.
fn truncated_id(mut id: String) -> String {
    let mut end = id.len().min(proto_api::limits::REQUEST_ID_BYTES);
    while !id.is_char_boundary(end) {
        end -= 1;
    }
    id.truncate(end);
    id
}
