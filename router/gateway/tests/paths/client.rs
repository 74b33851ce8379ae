//! Sends one request to the home cluster's gateway, and notes what comes of it.

use std::time::Duration;

use loadtest_scripted_engine::wire;
use serde_json::json;
use tokio::io::{AsyncWriteExt, DuplexStream};
use tokio::time::timeout;

use crate::cluster::Port;
use crate::invariants::is_exempt;
use crate::recordings::TOKEN;
use crate::trace::Trace;
use crate::world::World;

/// A request without a token after this time hangs.
const PATIENCE: Duration = Duration::from_secs(240);
/// A longer wait for a request that may hang would only make the seed slower.
const PATIENCE_IF_EXEMPT: Duration = Duration::from_secs(20);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Api {
    Chat,
    Responses,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct ClientRequest {
    pub(crate) number: usize,
    pub(crate) sent_at: Duration,
    pub(crate) model: &'static str,
    pub(crate) api: Api,
    pub(crate) is_streamed: bool,
    pub(crate) has_rid: bool,
    /// How long an engine takes for the prompt.
    pub(crate) compute_time: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClientResult {
    Served,
    Status(u16),
    Closed,
    Hangs,
    /// Status 200, and an end without a token.
    FailsAfterHead,
    HangsAfterHead,
}

impl ClientRequest {
    /// The number in the prompt of a request, in whichever form a gateway has sent it on.
    pub(crate) fn number_in(message: &str) -> Option<usize> {
        message
            .strip_prefix("POST ")?
            .split('#')
            .nth(1)?
            .parse()
            .ok()
    }

    pub(crate) async fn send(self, world: &World, gateway: &Port) {
        world.sleep_until(self.sent_at).await;
        world.traces.lock().insert(self.number, Trace::new(self));
        let mut stream = gateway.connect();
        stream.write_all(self.message().as_bytes()).await.unwrap();

        let mut answer = String::new();
        for patience in [PATIENCE_IF_EXEMPT, PATIENCE - PATIENCE_IF_EXEMPT] {
            let read = self.read_answer(world, &mut stream, &mut answer);
            let has_ended = timeout(patience, read).await.is_ok();

            let mut trace = world.trace(self.number);
            trace.result = result_of(&answer, has_ended);
            trace.ended_at = world.now();
            if has_ended || is_exempt(&world.scenario, &trace) {
                break;
            }
        }

        let body = wire::body_of(&answer).replace(['\r', '\n'], " ");
        world.log(self.number, format!("the client ends with `{body:.100}`"));
    }

    async fn read_answer(&self, world: &World, stream: &mut DuplexStream, answer: &mut String) {
        while let Some(piece) = wire::read(stream).await {
            if let Some(status) = wire::status_of(&piece) {
                world.log(self.number, format!("the client gets status {status}"));
            }
            answer.push_str(&piece);
        }
    }

    pub(crate) fn rid(&self) -> String {
        format!("rollout-{}", self.number)
    }

    fn message(&self) -> String {
        let prompt = format!("#{}# is the number of this request", self.number);
        let (path, mut body) = match self.api {
            Api::Chat => (
                "chat/completions",
                json!({"messages": [{"role": "user", "content": prompt}]}),
            ),
            Api::Responses => ("responses", json!({"input": prompt, "store": false})),
        };
        body["model"] = self.model.into();
        body["stream"] = self.is_streamed.into();
        if self.has_rid {
            body["rid"] = self.rid().into();
        }

        let body = body.to_string();
        format!(
            "POST /v1/{path} HTTP/1.1\r\nhost: home\r\nconnection: close\r\n\
             content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        )
    }
}

fn result_of(answer: &str, has_ended: bool) -> ClientResult {
    match wire::status_of(answer) {
        Some(200) if answer.contains(TOKEN) => ClientResult::Served,
        Some(200) if has_ended => ClientResult::FailsAfterHead,
        Some(200) => ClientResult::HangsAfterHead,
        Some(status) => ClientResult::Status(status),
        None if has_ended => ClientResult::Closed,
        None => ClientResult::Hangs,
    }
}
