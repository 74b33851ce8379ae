//! `kvatlas.v1.Scorer`.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use common_server::long_waits::LongWaits;
use futures::{Stream, StreamExt};
use proto_api::encoded::scorer_server::Scorer as ScorerRpc;
use proto_api::v1::ScoreRequest;
use proto_api::{EncodedAnswer, Failure, InvalidQuery, ScoreQuery};
use tonic::{Request, Response, Status, Streaming};
use tracing::{Instrument, Span};

use super::headers;
use super::service::GrpcService;
use crate::metrics::Rpc;
use crate::panics::isolate_panic;
use crate::scorer::Scorer;

#[tonic::async_trait]
impl ScorerRpc for GrpcService {
    async fn score(
        &self,
        request: Request<ScoreRequest>,
    ) -> Result<Response<EncodedAnswer>, Status> {
        let timeout = headers::timeout(request.metadata());
        let mut request = request.into_inner();
        let request_id = std::mem::take(&mut request.request_id);
        let query = ScoreQuery::try_from(request).map_err(Into::into);

        let outcome = self.scorer.score(Rpc::Score, query, timeout).await?;
        Ok(Response::new(outcome.into_encoded(request_id)))
    }

    type ScoreStreamStream = Pin<Box<dyn Stream<Item = Result<EncodedAnswer, Status>> + Send>>;

    async fn score_stream(
        &self,
        requests: Request<Streaming<ScoreRequest>>,
    ) -> Result<Response<Self::ScoreStreamStream>, Status> {
        let permit = self.scorer.open_stream().map_err(Failure::from)?;
        let scorer = Arc::clone(&self.scorer);
        let span = Span::current();

        // Half of the stream's concurrent queries stay free for those that wait for no engine or model.
        let waits = Arc::new(LongWaits::new(self.scorer.settings().per_stream / 2));

        let answers = requests
            .into_inner()
            // On shutdown no more requests are read, but those already read are answered.
            .take_until(self.stop.clone().cancelled_owned())
            .map(move |request| {
                answer(Arc::clone(&scorer), Arc::clone(&waits), request).instrument(span.clone())
            })
            .buffer_unordered(self.scorer.settings().per_stream)
            .map(move |answer| {
                // The closure owns the permit, so dropping the stream releases it.
                let _ = &permit;
                answer
            });
        Ok(Response::new(Box::pin(answers)))
    }
}

/// Answers one request of a stream. A failed request becomes a response. Only a message that cannot
/// be read ends the stream.
async fn answer(
    scorer: Arc<Scorer>,
    waits: Arc<LongWaits>,
    request: Result<ScoreRequest, Status>,
) -> Result<EncodedAnswer, Status> {
    let request = request.map_err(|status| end_of_stream(&scorer, status))?;
    let request_id = truncated_id(&request.request_id);
    let query = if request.request_id.is_empty() {
        Err(InvalidQuery::RequestIdMissing.into())
    } else {
        ScoreQuery::try_from(request).map_err(Into::into)
    };

    let work = scorer.score_within(Rpc::ScoreStream, query, None, Some(&waits));
    // A panic must not end the stream and its other requests.
    let outcome = isolate_panic(scorer.metrics(), work)
        .await
        .inspect_err(|panic| count_failure(&scorer, panic))
        .flatten();
    Ok(match outcome {
        Ok(outcome) => outcome.into_encoded(request_id),
        Err(failure) => failure.on_stream(request_id).into(),
    })
}

fn end_of_stream(scorer: &Scorer, status: Status) -> Status {
    headers::unreadable_message(&status)
        .inspect(|failure| count_failure(scorer, failure))
        .map_or(status, Status::from)
}

fn count_failure(scorer: &Scorer, failure: &Failure) {
    let status = failure.kind.http_status();
    scorer
        .metrics()
        .failed(Rpc::ScoreStream, status, Duration::ZERO);
}

/// The request id to echo. An overlong id is truncated, so that its refusal stays short.
fn truncated_id(id: &str) -> String {
    let mut end = id.len().min(proto_api::limits::REQUEST_ID_BYTES);
    while !id.is_char_boundary(end) {
        end -= 1;
    }
    id[..end].to_owned()
}
