//! A gRPC client of one scorer, with the token of the scheduler's service account.

use std::time::Duration;

use anyhow::Result;
use loadtest_engines::{BLOCK_SIZE, Prompt};
use proto_api::v1::block_keys::Form;
use proto_api::v1::index_client::IndexClient;
use proto_api::v1::routes_client::RoutesClient;
use proto_api::v1::score_request::Input;
use proto_api::v1::scorer_client::ScorerClient;
use proto_api::v1::{
    BlockKeys, EndpointInfo, ListEndpointsRequest, RecordRouteRequest, ScoreRequest, ScoreResponse,
    StatsRequest, StatsResponse, TokenIds,
};
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

use crate::api_server::TOKEN;
use crate::fleet::{MODEL, anchor};

/// Generous, for a busy machine.
const CALL_LIMIT: Duration = Duration::from_secs(10);

#[derive(Clone)]
pub(crate) struct Client {
    scorer: ScorerClient<Channel>,
    index: IndexClient<Channel>,
    routes: RoutesClient<Channel>,
    authorization: AsciiMetadataValue,
    pub(crate) deadline: Duration,
}

impl Client {
    /// Connects with the first call.
    pub(crate) fn new(port: u16) -> Result<Self> {
        let channel = Endpoint::from_shared(format!("http://127.0.0.1:{port}"))?
            .connect_timeout(CALL_LIMIT)
            .connect_lazy();
        Ok(Self {
            scorer: ScorerClient::new(channel.clone()),
            index: IndexClient::new(channel.clone()),
            routes: RoutesClient::new(channel),
            authorization: format!("Bearer {}", *TOKEN).parse()?,
            deadline: CALL_LIMIT,
        })
    }

    pub(crate) async fn score_tokens(
        &mut self,
        model: &str,
        prompt: &Prompt,
    ) -> Result<ScoreResponse, Status> {
        let ids = prompt.tokens();
        self.score(model, Input::Tokens(TokenIds { ids })).await
    }

    /// Scores a prompt by rolling hashes computed here.
    pub(crate) async fn score_hashes(
        &mut self,
        model: &str,
        prompt: &Prompt,
    ) -> Result<ScoreResponse, Status> {
        let keys = BlockKeys {
            values: prompt.rolling_hashes(),
            block_size: BLOCK_SIZE as u32,
            form: Form::Rolling.into(),
            prompt_tokens: 0,
        };
        self.score(model, Input::Keys(keys)).await
    }

    pub(crate) async fn score(
        &mut self,
        model: &str,
        input: Input,
    ) -> Result<ScoreResponse, Status> {
        let request = ScoreRequest {
            model: model.to_owned(),
            input: Some(input),
            ..Default::default()
        };
        let answer = self.scorer.score(self.request(request)).await?;
        Ok(answer.into_inner())
    }

    /// The answer has the keys for [`Self::record`].
    pub(crate) async fn score_for_route(
        &mut self,
        model: &str,
        ids: Vec<u32>,
    ) -> Result<ScoreResponse, Status> {
        let request = self.request(ScoreRequest {
            model: model.to_owned(),
            input: Some(Input::Tokens(TokenIds { ids })),
            include_route_keys: true,
            ..Default::default()
        });
        Ok(self.scorer.score(request).await?.into_inner())
    }

    /// Returns the revision that has the route.
    pub(crate) async fn record(&mut self, route: RecordRouteRequest) -> Result<u64, Status> {
        let answer = self.routes.record(self.request(route)).await?;
        Ok(answer.into_inner().revision)
    }

    /// Every endpoint, and the oldest revision that a page was read at.
    pub(crate) async fn endpoints(&mut self) -> Result<(Vec<EndpointInfo>, u64), Status> {
        let mut endpoints = Vec::new();
        let mut revision = u64::MAX;
        let mut page_token = String::new();
        loop {
            let request = ListEndpointsRequest {
                page_token,
                ..Default::default()
            };
            let page = self.index.list_endpoints(self.request(request)).await?;
            let page = page.into_inner();
            endpoints.extend(page.endpoints);
            revision = revision.min(page.revision);
            page_token = page.next_page_token;
            if page_token.is_empty() {
                return Ok((endpoints, revision));
            }
        }
    }

    pub(crate) async fn stats(&mut self) -> Result<StatsResponse, Status> {
        let answer = self.index.stats(self.request(StatsRequest {})).await?;
        Ok(answer.into_inner())
    }

    /// The longest match of the anchor's prompt, in blocks.
    pub(crate) async fn anchor_blocks(&mut self) -> Result<u32, Status> {
        let answer = self.score_hashes(MODEL, &anchor()).await?;
        Ok(longest_match(&answer))
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(self.deadline);
        request
            .metadata_mut()
            .insert("authorization", self.authorization.clone());
        request
    }
}

/// Whether the status comes from the transport, not from the scorer. A scorer that stops closes its
/// connections, and a call may race with that.
pub(crate) fn is_transport_error(status: &Status) -> bool {
    std::error::Error::source(status).is_some()
}

/// Blocks matched by the endpoint with this address.
pub(crate) fn matched(answer: &ScoreResponse, address: &str) -> u32 {
    let found = answer
        .endpoints
        .iter()
        .find(|endpoint| endpoint.address == address);
    found.map_or(0, |endpoint| endpoint.matched_blocks)
}

pub(crate) fn longest_match(answer: &ScoreResponse) -> u32 {
    let matched = answer
        .endpoints
        .iter()
        .map(|endpoint| endpoint.matched_blocks);
    matched.max().unwrap_or(0)
}
