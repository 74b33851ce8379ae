//! A small scheduler on top of `Score`. Its chats give the dashboard something to show.

use std::time::Duration;

use anyhow::Result;
use proto_api::v1::score_request::Input;
use proto_api::v1::scorer_client::ScorerClient;
use proto_api::v1::{ScoreRequest, ScoreResponse};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use services_commands::{AuthorizedChannel, ConnectionArgs, scorer_client, status_error};
use tokio::time::sleep;

use super::engines::{self, Engines};
use crate::demo::MODEL;
use crate::demo::chat_client::ChatClient;
use crate::demo::conversation::Conversation;

const CONVERSATIONS: usize = 6;
const PAUSE: Duration = Duration::from_millis(100);

/// A lower score is only the system prompt, which must not draw all chats to one engine.
const SCORE_MIN: f64 = 0.5;

pub(super) struct ScoreClient {
    url: String,
    client: ScorerClient<AuthorizedChannel>,
}

impl ScoreClient {
    pub(super) async fn connect(address: &str) -> Result<Self> {
        let url = format!("http://{address}");
        let client = scorer_client(ConnectionArgs::default().connect(&url).await?);
        Ok(Self { url, client })
    }

    pub(super) async fn score(&mut self, input: Input) -> Result<ScoreResponse> {
        let request = ScoreRequest {
            model: MODEL.to_owned(),
            input: Some(input),
            ..ScoreRequest::default()
        };
        match self.client.score(request).await {
            Ok(response) => Ok(response.into_inner()),
            Err(status) => Err(status_error(&status, &self.url)),
        }
    }
}

/// Never returns. It ignores failures, because the user may break any part of the demo.
pub(super) async fn chat(mut scorers: Vec<ScoreClient>, engines: &Engines) {
    let client = ChatClient::new();
    let mut random = SmallRng::seed_from_u64(0);
    let mut conversations: Vec<_> = (0..CONVERSATIONS)
        .map(|_| Conversation::under_way(&mut random))
        .collect();

    loop {
        for conversation in &mut conversations {
            let request = conversation.request(&mut random);
            scorers.rotate_left(1);
            let url = match best_engine(&mut scorers, &request).await {
                Some(address) => format!("http://{address}/v1"),
                None => engines.base_url(random.random_range(0..engines::COUNT)),
            };

            if let Ok(reply) = client.send(&url, &request).await {
                conversation.advance(&reply.text, &mut random);
            }
            sleep(PAUSE).await;
        }

        // The chats would evict the README's prompt in the end.
        engines.cache_prompt().await.ok();
    }
}

/// The engine that has the conversation, according to the first scorer that answers.
async fn best_engine(scorers: &mut [ScoreClient], request: &str) -> Option<String> {
    for scorer in scorers {
        if let Ok(answer) = scorer.score(Input::Chat(request.to_owned().into())).await {
            let best = answer.endpoints.into_iter().next()?;
            return (best.score >= SCORE_MIN).then_some(best.address);
        }
    }
    None
}
