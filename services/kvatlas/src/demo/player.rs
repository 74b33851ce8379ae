//! Plays one recording: publishes the messages that precede each request, then scores the request.

use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use proto_api::v1::index_client::IndexClient;
use proto_api::v1::score_request::Input;
use proto_api::v1::scorer_client::ScorerClient;
use proto_api::v1::{ScoreRequest, TokenIds};
use services_commands::{
    AuthorizedChannel, ConnectionArgs, index_client, list_endpoints, scorer_client, status_error,
};
use zeromq::{Socket, SocketRecv, SocketSend, XPubSocket, ZmqMessage};

use super::Scenario;
use super::recording::{ADAPTER, RecordedMessage};
use super::request::{RecordedRequest, RequestKind};
use crate::roles::standalone::BoundAddresses;

/// How long a subscriber may take to subscribe.
const SUBSCRIBE_LIMIT: Duration = Duration::from_secs(10);

/// How long the index may take to show a published message.
const VISIBLE_LIMIT: Duration = Duration::from_secs(10);

/// The characters of a prompt that its label shows.
const HEADLINE_CHARS: usize = 44;

/// The scorer's prediction for one request, and the engine's own figure.
pub(super) struct Prediction {
    /// What the prompt is, in a few words.
    pub(super) prompt: String,
    /// Tokens of the prompt as the scorer counted them.
    pub(super) prompt_tokens: u32,
    /// Tokens that the scorer expected to be reused.
    pub(super) predicted: u64,
    /// Tokens that vLLM reported as reused.
    pub(super) reported: u64,
    /// Why the two cannot be compared, if so.
    pub(super) left_out: Option<&'static str>,
}

/// Plays one scenario against the standalone.
pub(super) struct Player<'a> {
    scenario: &'a Scenario,
    engine: RecordedEventPublisher,
    /// Messages that have been played.
    published: usize,
    grpc_url: String,
    scorer: ScorerClient<AuthorizedChannel>,
    index: IndexClient<AuthorizedChannel>,
}

impl<'a> Player<'a> {
    pub(super) async fn start(standalone: &BoundAddresses, scenario: &'a Scenario) -> Result<Self> {
        let topic = format!("kv@{}@{}", scenario.address, scenario.model);
        let engine = RecordedEventPublisher::connect(&standalone.events, &topic).await?;
        let connection = ConnectionArgs::default()
            .connect(&standalone.grpc_url)
            .await?;
        Ok(Self {
            scenario,
            engine,
            published: 0,
            grpc_url: standalone.grpc_url.clone(),
            scorer: scorer_client(connection.clone()),
            index: index_client(connection),
        })
    }

    pub(super) async fn play(&mut self) -> Result<Vec<Prediction>> {
        let mut rows = Vec::new();
        for request in &self.scenario.recording.requests {
            if request.kind == RequestKind::Reset {
                continue;
            }
            self.publish_until(request.sent_at).await?;
            rows.push(self.predict(request).await?);
        }
        Ok(rows)
    }

    /// Publishes the messages that were made before `time`, and waits until the index has them.
    async fn publish_until(&mut self, time: f64) -> Result<()> {
        let messages = &self.scenario.recording.published[self.published..];
        let due = messages
            .iter()
            .take_while(|message| message.made_at < time)
            .count();
        for message in &messages[..due] {
            self.engine.publish(message).await?;
        }
        self.published += due;

        match messages[..due].last() {
            Some(last) => self.wait_until_indexed(last.sequence + 1).await,
            None => Ok(()),
        }
    }

    /// Waits until the index has seen every message before `next`.
    async fn wait_until_indexed(&mut self, next: u64) -> Result<()> {
        let deadline = tokio::time::Instant::now() + VISIBLE_LIMIT;
        loop {
            let endpoints = list_endpoints(&mut self.index, &self.grpc_url).await?;
            let seen = endpoints
                .iter()
                .find(|endpoint| endpoint.address == self.scenario.address)
                .map_or(0, |endpoint| endpoint.next_sequence);
            if seen >= next {
                return Ok(());
            }

            if tokio::time::Instant::now() > deadline {
                bail!(
                    "{}: message {next} published, index at {seen}",
                    self.scenario.recording.tag
                );
            }
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    }

    async fn predict(&mut self, request: &RecordedRequest) -> Result<Prediction> {
        let query = ScoreRequest {
            model: self.scenario.model.clone(),
            lora: (request.model() == ADAPTER).then(|| ADAPTER.to_owned()),
            input: Some(input(request)?),
            cache_salt: request.cache_salt().map(str::to_owned),
            items: request.multimodal_items(),
            candidates: vec![self.scenario.address.clone()],
            ..Default::default()
        };
        let answer = self
            .scorer
            .score(query)
            .await
            .map_err(|status| status_error(&status, &self.grpc_url))
            .with_context(|| format!("{}, {}", self.scenario.recording.tag, request.note))?
            .into_inner();

        let predicted = answer
            .endpoints
            .first()
            .map_or(0, |endpoint| endpoint.reusable_tokens);
        Ok(Prediction {
            prompt: headline(request),
            prompt_tokens: answer.prompt_tokens,
            predicted: u64::from(predicted),
            reported: request.cached_tokens.unwrap_or(0),
            left_out: self.left_out(request),
        })
    }

    /// Why no reader of the event stream can know the cache at the request's start, if so.
    fn left_out(&self, request: &RecordedRequest) -> Option<&'static str> {
        let note = request.note.as_str();
        let meta = &self.scenario.recording.meta;

        if note.starts_with("concurrent") || note.starts_with("running") {
            Some("left out: requests overlapped")
        } else if note == "after reset" {
            // The engine cleared its cache while idle, and publishes that only with its next step.
            Some("left out: engine had not announced its reset")
        } else if self.scenario.by_engine_hash
            && meta.adapter_path().is_none()
            && request.model() == ADAPTER
        {
            Some("left out: the adapter's path, which the engine hashes, was not recorded")
        } else {
            None
        }
    }
}

/// Chats and completions go as the bodies that vLLM was sent, multimodal prompts as token ids.
fn input(request: &RecordedRequest) -> Result<Input> {
    Ok(match request.kind {
        RequestKind::Chat => Input::Chat(serde_json::to_vec(&request.body)?.into()),
        RequestKind::Completion => Input::Completion(serde_json::to_vec(&request.body)?.into()),
        RequestKind::Media | RequestKind::Reset => Input::Tokens(TokenIds {
            ids: request.token_ids.clone(),
        }),
    })
}

/// A label for the request: its note and the start of its last message.
fn headline(request: &RecordedRequest) -> String {
    let body = &request.body;
    let last = body["messages"]
        .as_array()
        .and_then(|messages| messages.last());
    let message = last.and_then(|message| message["content"].as_str());
    let Some(text) = message.or_else(|| body["prompt"].as_str()) else {
        return format!("{} ({} token ids)", request.note, request.token_ids.len());
    };

    let words: Vec<&str> = text.split_whitespace().collect();
    let short: String = words.join(" ").chars().take(HEADLINE_CHARS).collect();
    format!("{} \u{201c}{short}\u{2026}\u{201d}", request.note)
}

/// An engine that connects its publishing socket to a bound subscriber, as vLLM
/// does when its endpoint holds no `*`.
///
/// The socket is an XPUB, which looks like a PUB to the subscriber but shows when the subscription
/// arrives. Messages that are sent before that are lost.
struct RecordedEventPublisher {
    socket: XPubSocket,
    topic: Bytes,
}

impl RecordedEventPublisher {
    /// Connects to `address` (`tcp://ip:port`) and waits for its subscription.
    /// Every message will carry `topic` in place of the recorded one.
    async fn connect(address: &str, topic: &str) -> Result<Self> {
        let mut socket = XPubSocket::new();
        socket
            .connect(address)
            .await
            .with_context(|| format!("cannot connect to {address}"))?;

        let subscribed = tokio::time::timeout(SUBSCRIBE_LIMIT, socket.recv()).await;
        subscribed.ok().and_then(Result::ok).with_context(|| {
            format!(
                "{address} accepted the connection but did not subscribe within {SUBSCRIBE_LIMIT:?}"
            )
        })?;

        Ok(Self {
            socket,
            topic: Bytes::from(topic.to_owned()),
        })
    }

    async fn publish(&mut self, message: &RecordedMessage) -> Result<()> {
        let mut frames = ZmqMessage::from(self.topic.clone());
        frames.push_back(message.sequence_frame.clone());
        frames.push_back(message.payload.clone());
        self.socket
            .send(frames)
            .await
            .with_context(|| format!("cannot send message {}", message.sequence))
    }
}
