//! A client for streamed chats and completions, which measures what a user would see.

use std::io::{BufRead as _, BufReader};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use serde_json::{Value, json};
use services_overview::RequestMeasurement;
use tokio::task::spawn_blocking;
use ureq::Agent;

use super::MODEL;

const TIMEOUT: Duration = Duration::from_secs(120);

pub(super) struct ChatClient(Agent);

pub(super) struct ChatReply {
    pub(super) text: String,
    pub(super) measurement: RequestMeasurement,
}

impl ChatClient {
    pub(super) fn new() -> Self {
        let config = Agent::config_builder()
            .timeout_global(Some(TIMEOUT))
            // All servers are in this process, whatever `HTTP_PROXY` says.
            .proxy(None)
            .max_idle_connections(0)
            .build();
        Self(config.into())
    }

    pub(super) async fn send(&self, base_url: &str, body: &str) -> Result<ChatReply> {
        self.post(base_url, "chat/completions", body.to_owned())
            .await
    }

    /// Asks for a few tokens after a plain prompt.
    pub(super) async fn complete(&self, base_url: &str, prompt: &str) -> Result<ChatReply> {
        let body = json!({
            "model": MODEL,
            "prompt": prompt,
            "max_tokens": 2,
            "stream": true,
            "stream_options": { "include_usage": true },
        });
        self.post(base_url, "completions", body.to_string()).await
    }

    async fn post(&self, base_url: &str, path: &str, body: String) -> Result<ChatReply> {
        let agent = self.0.clone();
        let url = format!("{base_url}/{path}");

        let reply = spawn_blocking(move || stream(&agent, &url, &body)).await?;
        reply.with_context(|| format!("a simulated user's request to {base_url} failed"))
    }
}

fn stream(agent: &Agent, url: &str, body: &str) -> Result<ChatReply> {
    let sent_at = Instant::now();
    let response = agent
        .post(url)
        .content_type("application/json")
        .send(body)?;

    let mut text = String::new();
    let mut ttft = None;
    let mut usage = Value::Null;
    for line in BufReader::new(response.into_body().into_reader()).lines() {
        let line = line?;
        let Some(data) = line.strip_prefix("data: ").filter(|data| *data != "[DONE]") else {
            continue;
        };
        let mut chunk: Value = serde_json::from_str(data)?;

        let choice = &chunk["choices"][0];
        let piece = choice
            .get("text")
            .unwrap_or_else(|| &choice["delta"]["content"]);
        text += piece.as_str().unwrap_or_default();
        if ttft.is_none() && !text.is_empty() {
            ttft = Some(sent_at.elapsed());
        }
        usage = chunk["usage"].take();
    }

    let measurement = RequestMeasurement {
        prompt_tokens: usage["prompt_tokens"]
            .as_u64()
            .context("the stream broke off")?,
        cached_tokens: usage["prompt_tokens_details"]["cached_tokens"]
            .as_u64()
            .unwrap_or(0),
        ttft: ttft.context("the reply is empty")?,
    };
    Ok(ChatReply { text, measurement })
}
