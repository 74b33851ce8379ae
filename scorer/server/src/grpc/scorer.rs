//! `kvatlas.v1.Scorer`.

use std::sync::Arc;

use common_server::failed_calls::CallOrigin;
use futures::StreamExt;
use proto_api::encoded::scorer_server::Scorer as ScorerRpc;
use proto_api::{EncodedScoreRequest, EncodedScoreResponse, ScoreQuery};
use tonic::{Request, Response, Status, Streaming};

use super::queued::arrival_of;
use super::score_stream::ScoreResponseStream;
use super::service::GrpcService;
use crate::admission::header_timeout;
use crate::metrics::Rpc;

#[tonic::async_trait]
impl ScorerRpc for GrpcService {
    async fn score(
        &self,
        request: Request<EncodedScoreRequest>,
    ) -> Result<Response<EncodedScoreResponse>, Status> {
        let arrival = arrival_of(&request);
        let request = request.into_inner().into_decoded()?;
        let request_id = request.request_id.clone();
        let query = ScoreQuery::try_from(request).map_err(Into::into);

        let scored = self.scorer.score_arrived(Rpc::Score, query, arrival, None);
        Ok(Response::new(scored.await?.into_encoded(request_id)))
    }

    type ScoreStreamStream = ScoreResponseStream;

    async fn score_stream(
        &self,
        requests: Request<Streaming<EncodedScoreRequest>>,
    ) -> Result<Response<ScoreResponseStream>, Status> {
        let timeout = header_timeout(requests.metadata().as_ref())?;
        let origin = CallOrigin::of(requests.metadata().as_ref(), requests.extensions());

        // On shutdown no more requests are read, but those already read are answered.
        let stopped = self.stop.clone().cancelled_owned();
        let requests = requests.into_inner().take_until(stopped);

        let answers =
            ScoreResponseStream::open(Arc::clone(&self.scorer), requests.boxed(), timeout, origin)?;
        Ok(Response::new(answers))
    }
}
