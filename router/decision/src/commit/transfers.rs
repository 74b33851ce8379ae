//! The engines from which the chosen one gets KV cache.

use std::sync::Arc;

use bytes::Bytes;
use router_monitor::Engine;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::choose::pick::Choice;
use crate::request::ReadRequest;
use crate::{Decider, Prefill, Routed};
use router_openai::ApiPath;
use router_openai::{BodyFields, Member};
use router_openai::{TransferBodies, parse_body};

/// The engines that help the first choice with its prompt.
pub struct Transfers {
    /// For the engine that computes the prompt.
    pub source: Option<P2pSource>,
    /// Only for a gateway that hands over by itself.
    pub prefill: Option<Prefill>,
    pub is_streamed: bool,
    /// As UTF-8, with the decision's changes.
    body: Bytes,
    path: ApiPath,
}

/// An engine that serves a prefix of the prompt to others.
pub struct P2pSource {
    pub engine: Arc<Engine>,
    pub host: String,
    /// That of its rank.
    pub port: u16,
    /// Tokens that the fetching engine holds, and those that it is predicted to fetch.
    pub held_tokens: u32,
    pub tokens: u32,
}

impl Decider {
    /// `rewritten` is the body, if the decision has changed it.
    pub(crate) fn transfers(
        &self,
        request: &ReadRequest<'_>,
        rewritten: Option<&Bytes>,
        choice: &mut Choice<'_>,
    ) -> Option<Box<Transfers>> {
        let source = choice.source.take();
        let prefill = choice.prefill.take_if(|_| self.settings.transfers_kv);
        if prefill.is_none() && source.is_none() {
            return None;
        }
        Some(Box::new(Transfers {
            source,
            prefill,
            is_streamed: request.is_streamed(),
            body: rewritten.unwrap_or(request.text()?.0).clone(),
            path: request.path,
        }))
    }
}

impl ReadRequest<'_> {
    /// A client with its own `kv_transfer_params` is a router itself.
    pub(crate) fn is_routed(&self) -> bool {
        self.member(Member::TransferParams).is_some()
    }

    /// Whether those name blocks of a prefill engine.
    pub(crate) async fn has_kv_transfer(&self) -> bool {
        #[derive(Deserialize)]
        struct Params {
            do_remote_prefill: bool,
        }
        let params = |(text, fields): (&Bytes, &BodyFields)| {
            Some(text.slice(fields.at(Member::TransferParams)?))
        };
        let Some(params) = self.text().and_then(params) else {
            return false;
        };
        let read =
            |json: &[u8]| serde_json::from_slice(json).is_ok_and(|it: Params| it.do_remote_prefill);
        parse_body(&params, read).await
    }
}

impl P2pSource {
    /// A new name for one transfer.
    pub fn request_id() -> String {
        format!("{:032x}", rand::random::<u128>())
    }

    /// The value of `remote_kv_source`, for one request.
    #[must_use]
    pub fn params(&self) -> Value {
        let id = Self::request_id();
        json!({"kv_request_id": id, "remote_host": self.host, "remote_port": self.port})
    }
}

impl Routed {
    /// The length of the body that the decision keeps, if any. It is not compressed.
    #[must_use]
    pub fn body_bytes(&self) -> usize {
        let transferred = self.transfers.as_ref().map(|it| &it.body);
        transferred.or(self.body.as_ref()).map_or(0, Bytes::len)
    }
}

impl Transfers {
    pub async fn bodies(&self) -> Option<TransferBodies> {
        let path = self.path;
        parse_body(&self.body, move |body| TransferBodies::read(body, path)).await
    }
}
