//! Callers of Score and of `/query`. Requests are encoded beforehand, because callers share the
//! cores with the measured servers.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::{BufMut as _, Bytes};
use loadtest_engines::local_hashes;
use loadtest_testbed::grpc::{self, GrpcChannel};
use loadtest_testbed::{Credentials, Port};
use prost::Message as _;
use proto_api::v1::score_request::Input;
use proto_api::v1::{ScoreRequest, ScoreResponse, TokenIds};
use serde_json::{Value, json};
use tonic::client::Grpc;
use tonic::codec::{Codec, EncodeBuf, Encoder};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Request, Status};
use tonic_prost::{ProstCodec, ProstDecoder};

use super::prompts::TestPrompt;
use crate::gateway::{Client, CompleteResponse, post_bytes};
use crate::publishers::MODEL;
use crate::store::Deployment;

/// How long an index may take to hold all that was sent.
const FILL_LIMIT: Duration = Duration::from_secs(180);

/// Encoded requests.
pub(crate) type Requests = Arc<Vec<Bytes>>;

/// Score requests with `tokens`.
pub(crate) fn tokens(prompts: &[TestPrompt]) -> Requests {
    scores(prompts, |ids| Input::Tokens(TokenIds { ids: ids.to_vec() }))
}

/// Score requests with `token_ids_le`, which needs no decoding.
pub(super) fn dense(prompts: &[TestPrompt]) -> Requests {
    scores(prompts, Input::dense)
}

fn scores(prompts: &[TestPrompt], input: impl Fn(&[u32]) -> Input) -> Requests {
    let request = |prompt: &TestPrompt| ScoreRequest {
        model: MODEL.to_owned(),
        input: Some(input(&prompt.tokens)),
        ..ScoreRequest::default()
    };
    let encoded = prompts.iter().map(|prompt| request(prompt).encode_to_vec());
    Arc::new(encoded.map(Bytes::from).collect())
}

/// Bodies for `/query`, in Dynamo's form.
pub(super) fn queries(prompts: &[TestPrompt]) -> Requests {
    let encoded = prompts
        .iter()
        .map(|prompt| by_tokens(&prompt.tokens).to_string().into());
    Arc::new(encoded.collect())
}

/// The body of `/query`.
pub(super) fn by_tokens(tokens: &[u32]) -> Value {
    json!({ "token_ids": tokens, "model_name": MODEL })
}

/// The body of `/query_by_hash`.
pub(super) fn by_hashes(tokens: &[u32]) -> Value {
    let hashes = local_hashes(tokens).into_iter().map(u64::cast_signed);
    json!({ "block_hashes": Vec::from_iter(hashes), "model_name": MODEL })
}

/// One connection to a Score service.
pub(crate) struct ScoreGrpcConnection(Grpc<GrpcChannel>);

impl ScoreGrpcConnection {
    pub(crate) async fn connect(
        address: SocketAddr,
        credentials: Option<&Credentials>,
    ) -> Result<Self> {
        let channel = grpc::connect(address, credentials).await?;
        Ok(Self(Grpc::new(channel)))
    }

    pub(crate) async fn score(&mut self, request: Bytes) -> Result<ScoreResponse> {
        self.0.ready().await?;
        let path = PathAndQuery::from_static("/kvatlas.v1.Scorer/Score");
        let answer = self
            .0
            .unary(Request::new(request), path, PreEncodedCodec)
            .await;
        Ok(answer?.into_inner())
    }
}

/// Sends bytes as they are, and decodes what comes back.
struct PreEncodedCodec;

impl Codec for PreEncodedCodec {
    type Encode = Bytes;
    type Decode = ScoreResponse;
    type Encoder = Self;
    type Decoder = ProstDecoder<ScoreResponse>;

    fn encoder(&mut self) -> Self::Encoder {
        Self
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstCodec::<(), ScoreResponse>::default().decoder()
    }
}

impl Encoder for PreEncodedCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, into: &mut EncodeBuf<'_>) -> Result<(), Status> {
        into.put(message);
        Ok(())
    }
}

pub(super) async fn query(
    client: &mut Client,
    path: &str,
    encoded: &Bytes,
) -> Result<CompleteResponse> {
    let request = post_bytes("localhost", path, encoded.clone());
    let answer = client.ask(request).await?;
    ensure!(answer.status == 200, "{}: {}", answer.status, answer.text());
    Ok(answer)
}

/// An answer in the form of [`TestPrompt::held`].
pub(crate) fn matched_tokens(answer: ScoreResponse) -> BTreeMap<String, u32> {
    let endpoints = answer.endpoints.into_iter();
    let held = endpoints.filter(|endpoint| endpoint.matched_tokens > 0);
    held.map(|endpoint| (endpoint.address, endpoint.matched_tokens))
        .collect()
}

/// Waits until the newest scorer answers every prompt, in every form, with what the engines hold.
/// Skips HTTP under TLS.
pub(super) async fn verify(kvatlas: &Deployment, prompts: &[TestPrompt]) -> Result<()> {
    let scorer = kvatlas.scorer();
    let credentials = kvatlas.credentials.as_ref();

    let started = Instant::now();
    let mut caller = ScoreGrpcConnection::connect(scorer.address(Port::Grpc), credentials).await?;
    for requests in [tokens(prompts), dense(prompts)] {
        for (prompt, encoded) in prompts.iter().zip(requests.iter()) {
            loop {
                // Before the first message the model is not known, which is an error.
                let answer = caller.score(encoded.clone()).await;
                let held = answer.map(matched_tokens);
                let wanted = &prompt.held;
                if held.as_ref().is_ok_and(|held| held == wanted) {
                    break;
                }
                ensure!(
                    started.elapsed() < FILL_LIMIT,
                    "wanted {wanted:?}, got {held:?}"
                );
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
    if credentials.is_some() {
        return Ok(());
    }
    let mut client = Client::connect(scorer.address(Port::Http)).await?;
    for (prompt, encoded) in prompts.iter().zip(queries(prompts).iter()) {
        let answer = query(&mut client, "/query", encoded).await?.json()?;
        let held = prompt.held.iter();
        let scores: Value = held
            .map(|(address, tokens)| (address.clone(), json!({ "0": tokens })))
            .collect();
        ensure!(answer["scores"] == scores, "wanted {scores}, got {answer}");
    }
    Ok(())
}
