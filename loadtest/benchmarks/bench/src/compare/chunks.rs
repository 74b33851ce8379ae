//! The workload `chunk`: a streamed response through the gateway.
//!
//! The engine sends a chunk when the client has the previous one. The gateway thus reads and writes
//! each chunk by itself, as at a real engine's pace.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use loadtest_testbed::{LIMIT, Port, Server, loopback};
use serde_json::json;
use tokio::time::timeout;

use super::routers::start_measured_gateway;
use crate::gateway::command::world::{CHAT, HOST, said};
use crate::gateway::{Client, CompleteResponse, EchoEngine, post, with_header};
use crate::measure::BenchmarkSubject;

/// A slice is one response of this many chunks.
const SLICE_CHUNKS: u64 = 256;

/// The second half of `usage`, and `[DONE]`. The last chunk's arrival allows the first half.
const CLOSING_PARTS: usize = 2;

const STREAM_NAME: &str = "chunks";

pub(super) struct StreamChunkWorkload {
    gateway: Server,
    engine: EchoEngine,
    client: Client,
    /// The sum over the `usage` of all streams.
    completion_tokens: f64,
}

impl StreamChunkWorkload {
    pub(super) async fn start(binary: &Path) -> Result<Self> {
        let engine = EchoEngine::forgetful("engine", loopback(0)).await?;
        let gateway = start_measured_gateway(binary, &[engine.address()]).await?;

        Ok(Self {
            client: Client::connect(gateway.address(Port::Listen)).await?,
            gateway,
            engine,
            completion_tokens: 0.0,
        })
    }

    async fn pass_chunks(&self, body: &mut Incoming) -> Result<()> {
        let allow_chunk = self.engine.stepper(STREAM_NAME);
        for _ in 0..SLICE_CHUNKS {
            let mut chunk = Vec::new();
            while !chunk.ends_with(b"\n\n") {
                let frame = body.frame().await.context("a stream ended early")??;
                chunk.extend_from_slice(&frame.into_data().unwrap_or_default());
            }
            ensure!(chunk.starts_with(b"data: {"), "a chunk has no data");

            allow_chunk();
        }
        Ok(())
    }
}

impl BenchmarkSubject for StreamChunkWorkload {
    fn process_ids(&self) -> Result<Vec<u32>> {
        Ok(vec![self.gateway.id()?])
    }

    async fn run_slice(&mut self) -> Result<u64> {
        let mut body = said("Hi");
        body["stream"] = json!(true);
        body["stream_options"] = json!({"include_usage": true});
        let request = with_header(post(HOST, CHAT, &body), "x-test", STREAM_NAME);
        let request = with_header(request, "x-echo", &format!("tokens={SLICE_CHUNKS}"));

        // A gateway may hold the headers back until the first token.
        self.engine.allow(STREAM_NAME, 1);
        let mut response = self.client.send(request).await?;
        ensure!(response.status() == 200, "status {}", response.status());
        let passed = timeout(LIMIT, self.pass_chunks(response.body_mut())).await;
        passed.context("a chunk did not arrive")??;

        self.engine.allow(STREAM_NAME, CLOSING_PARTS);
        let end = CompleteResponse::read(response).await?;
        let usage = end.usage().context("a stream ended without usage")?;

        self.completion_tokens += usage["completion_tokens"].as_f64().context("no tokens")?;
        Ok(SLICE_CHUNKS)
    }

    async fn verify(&mut self) -> Result<()> {
        let metrics = self.gateway.metrics().await?;
        let counted = metrics.sum("kvatlas_epp_completion_tokens_total", &[]);
        let reported = self.completion_tokens;
        ensure!(
            counted >= reported,
            "the gateway counted {counted} of the {reported} tokens in the streams' usage"
        );
        Ok(())
    }
}
