//! A scorer as its callers see it.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use loadtest_engines::BLOCK_SIZE;
use loadtest_testbed::Credentials;
use loadtest_testbed::grpc::{self, GrpcChannel};
use proto_api::v1::block_keys::Form;
use proto_api::v1::index_client::IndexClient;
use proto_api::v1::score_request::Input;
use proto_api::v1::scorer_client::ScorerClient;
use proto_api::v1::{
    BlockKeys, EndpointInfo, ListEndpointsRequest, ScoreRequest, StatsRequest, Trust,
};

use crate::publishers::{MODEL, PublisherFleet};

/// How long a scorer that is behind may make no progress.
const STUCK_LIMIT: Duration = Duration::from_secs(60);

/// Between two polls of a scorer that is catching up.
const POLL_PAUSE: Duration = Duration::from_millis(5);

#[derive(Clone)]
pub(crate) struct ScorerProbeClient {
    scorer: ScorerClient<GrpcChannel>,
    index: IndexClient<GrpcChannel>,
}

impl ScorerProbeClient {
    pub(crate) async fn connect(
        address: SocketAddr,
        credentials: Option<&Credentials>,
    ) -> Result<Self> {
        let channel = grpc::connect(address, credentials).await?;
        Ok(Self {
            scorer: ScorerClient::new(channel.clone()),
            index: IndexClient::new(channel),
        })
    }

    /// The timestamp of each endpoint's newest counted message, from the answer to an unknown
    /// prompt.
    pub(crate) async fn newest(&mut self) -> Result<HashMap<String, u64>> {
        let keys = BlockKeys {
            values: vec![1],
            block_size: u32::try_from(BLOCK_SIZE)?,
            form: Form::Rolling.into(),
            ..BlockKeys::default()
        };
        let request = ScoreRequest {
            model: MODEL.to_owned(),
            input: Some(Input::Keys(keys)),
            include_unmatched: true,
            ..ScoreRequest::default()
        };
        let answer = self.scorer.score(request).await.context("Score")?;
        let endpoints = answer.into_inner().endpoints.into_iter();
        Ok(endpoints
            .map(|endpoint| (endpoint.address, endpoint.last_event_us))
            .collect())
    }

    /// Waits until the last message of every engine is counted.
    pub(crate) async fn caught_up(&mut self, fleet: &PublisherFleet) -> Result<()> {
        let (mut best, mut since) = (0, Instant::now());
        loop {
            // Before the first message the model is not known, which is an error.
            let newest = self.newest().await.unwrap_or_default();
            let seen = |address: &str| newest.get(address).copied().unwrap_or(0);
            let mut positions = fleet.positions();
            if positions.all(|(address, _, last)| seen(address) >= last) {
                return Ok(());
            }
            let sum = fleet
                .positions()
                .map(|(address, ..)| seen(address))
                .sum::<u64>();
            if sum > best {
                (best, since) = (sum, Instant::now());
            }
            ensure!(
                since.elapsed() < STUCK_LIMIT,
                "the scorer lacks messages, and has counted none for {STUCK_LIMIT:?}"
            );
            tokio::time::sleep(POLL_PAUSE).await;
        }
    }

    /// Fails unless the index holds exactly what the engines hold, and no message was lost.
    pub(crate) async fn check(&mut self, fleet: &PublisherFleet) -> Result<()> {
        let listed = self.heard_endpoints(fleet).await?;
        for (address, sequence, _) in fleet.positions() {
            let Some(endpoint) = listed.get(address) else {
                bail!("{address} is not listed");
            };
            let (next, lost, parked) = (endpoint.next_sequence, endpoint.lost, endpoint.parked);
            let trust = endpoint.trust();
            ensure!(
                (next, lost, parked, trust) == (sequence, 0, 0, Trust::Exact),
                "{address} sent {sequence}; next {next}, lost {lost}, parked {parked}, {trust:?}"
            );
        }
        self.check_memberships(fleet).await
    }

    /// Fails unless the index has as many blocks as the engines hold.
    pub(crate) async fn check_memberships(&mut self, fleet: &PublisherFleet) -> Result<()> {
        let stats = self.index.stats(StatsRequest {}).await?.into_inner();
        let (held, listed) = (fleet.memberships(), stats.memberships);
        ensure!(
            held == listed,
            "the engines hold {held} blocks, the scorer lists {listed}"
        );
        Ok(())
    }

    /// An engine whose messages have queued for seconds is not heard. It is heard again with the next
    /// heartbeat and renewal after the queue has emptied, which this waits for.
    async fn heard_endpoints(
        &mut self,
        fleet: &PublisherFleet,
    ) -> Result<HashMap<String, EndpointInfo>> {
        let deadline = Instant::now() + STUCK_LIMIT;
        loop {
            let listed = self.endpoints().await?;
            let are_heard = fleet
                .positions()
                .filter_map(|(address, ..)| listed.get(address))
                .all(|endpoint| endpoint.unheard_ms == 0);
            if are_heard || Instant::now() >= deadline {
                return Ok(listed);
            }
            tokio::time::sleep(POLL_PAUSE).await;
        }
    }

    async fn endpoints(&mut self) -> Result<HashMap<String, EndpointInfo>> {
        let mut listed = HashMap::new();
        let mut page_token = String::new();
        loop {
            let request = ListEndpointsRequest {
                page_token,
                ..ListEndpointsRequest::default()
            };
            let page = self.index.list_endpoints(request).await?.into_inner();
            let endpoints = page.endpoints.into_iter();
            listed.extend(endpoints.map(|endpoint| (endpoint.address.clone(), endpoint)));
            page_token = page.next_page_token;
            if page_token.is_empty() {
                return Ok(listed);
            }
        }
    }
}
