//! The bodies of calls. They are encoded beforehand, so that a call costs its caller one copy.

use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use loadtest_testbed::Port;
use prost::Message as _;
use proto_api::v1::score_request::Input;
use proto_api::v1::{ScoreRequest, TokenIds};
use serde_json::json;

use crate::publishers::MODEL;
use crate::score::client::by_tokens;
use crate::score::rate::{PreparedChats, request_of};

/// A flag for compression, and the message's length.
pub(super) const GRPC_PREFIX_BYTES: usize = 5;

/// Stands where a call's ID goes.
const PLACEHOLDER: &str = "@@@call-id@@";

const USER_TEXT: &str = r#""role":"user","content":""#;

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Transport {
    /// `Score` over gRPC.
    Unary,
    /// `ScoreStream`.
    Stream,
    /// `/v1/score`.
    Http,
    /// Dynamo's `/query`, which takes only token IDs.
    Query,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum PromptKind {
    Chat,
    Tokens,
}

impl Transport {
    pub(super) fn port(self) -> Port {
        match self {
            Self::Unary | Self::Stream => Port::Grpc,
            Self::Http | Self::Query => Port::Http,
        }
    }

    pub(super) fn path(self) -> &'static str {
        match self {
            Self::Unary => "/kvatlas.v1.Scorer/Score",
            Self::Stream => "/kvatlas.v1.Scorer/ScoreStream",
            Self::Http => "/v1/score",
            Self::Query => "/query",
        }
    }
}

pub(super) struct RequestSource(Vec<Template>);

struct Template {
    body: Vec<u8>,
    id_offsets: Vec<usize>,
}

impl RequestSource {
    /// `None` if the transport does not take such prompts.
    pub(super) fn new(
        transport: Transport,
        prompt: PromptKind,
        chats: &PreparedChats,
    ) -> Option<Self> {
        let mut templates = Vec::new();
        for (chat, ids) in chats.bodies.iter().zip(&chats.tokens) {
            // The user's message begins with the call's ID, so no cache has its tokens.
            let chat = String::from_utf8_lossy(chat)
                .replace(USER_TEXT, &format!("{USER_TEXT}{PLACEHOLDER}"));

            let body: Vec<u8> = match (transport, prompt) {
                (Transport::Query, PromptKind::Chat) => return None,
                (Transport::Query, PromptKind::Tokens) => by_tokens(ids).to_string().into(),
                (Transport::Http, PromptKind::Chat) => {
                    format!(r#"{{"model":"{MODEL}","chat":{chat}}}"#).into()
                }
                (Transport::Http, PromptKind::Tokens) => {
                    json!({ "model": MODEL, "tokens": ids }).to_string().into()
                }
                (_, PromptKind::Chat) => grpc_message(Input::Chat(chat.into())),
                (_, PromptKind::Tokens) => {
                    grpc_message(Input::Tokens(TokenIds { ids: ids.clone() }))
                }
            };

            let id_offsets = (0..body.len())
                .filter(|&at| body[at..].starts_with(PLACEHOLDER.as_bytes()))
                .collect();
            templates.push(Template { body, id_offsets });
        }
        Some(Self(templates))
    }

    /// An ID that no call has had, and the body with that ID.
    pub(super) fn draw(&self) -> (String, Bytes) {
        static CALLS: AtomicU64 = AtomicU64::new(0);

        let number = CALLS.fetch_add(1, Ordering::Relaxed);
        let id = format!("{number:0width$}", width = PLACEHOLDER.len());
        let template = &self.0[number as usize % self.0.len()];

        let mut body = template.body.clone();
        for &offset in &template.id_offsets {
            body[offset..offset + id.len()].copy_from_slice(id.as_bytes());
        }
        (id, body.into())
    }
}

fn grpc_message(input: Input) -> Vec<u8> {
    let request = ScoreRequest {
        request_id: PLACEHOLDER.to_owned(),
        ..request_of(input, 0)
    };
    let length = request.encoded_len() as u32;
    [&[0][..], &length.to_be_bytes(), &request.encode_to_vec()].concat()
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;
    use rand::rngs::SmallRng;

    use super::*;
    use crate::chat_texts::ChatTextGenerator;

    #[test]
    fn overload_chats_are_new_in_every_call() {
        let mut messages = Vec::new();
        ChatTextGenerator::read(200)
            .unwrap()
            .add_turn(&mut messages, &mut SmallRng::seed_from_u64(1));
        let chats = PreparedChats {
            bodies: vec![messages.join(",").into()],
            tokens: vec![Vec::new()],
        };

        let requests = RequestSource::new(Transport::Http, PromptKind::Chat, &chats).unwrap();

        assert_ne!(requests.draw().1, requests.draw().1);
    }
}
