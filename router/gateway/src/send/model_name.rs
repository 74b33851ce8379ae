//! Gives each attempt the name that its engine needs for the request's model. The decision has done so for
//! its first choice, but a retry may reach another kind of engine. Also finds the answers that refuse a name.

use std::time::Duration;

use bytes::Bytes;
use common_openai::{BodyFields, Refused, RefusedKind, parse_body};
use http::header::CONTENT_ENCODING;
use hyper::body::Body;
use memchr::memmem::find;
use pool_monitor::{Engine, NameAtEngine};
use router_decision::{KvTransferPlan, model_away, unlisted_model};
use tokio::time::{Instant, timeout};

use super::RetryingRequestSender;
use super::upstream::EngineAnswer;
use crate::gateway::Gateway;

/// In the bodies of SGLang's status 400 for an adapter that it lacks. The first goes on to list all its adapters.
const ADAPTER_REFUSALS: [&[u8]; 2] = [b"has never been loaded", b"but LoRA is not enabled"];

/// An error's body follows its head at once.
const ERROR_BODY_TIMEOUT: Duration = Duration::from_secs(2);

impl Gateway {
    /// What the client gets in place of an answer that counts as 404. `None` if it gets the answer.
    pub(super) fn refusal_of_name(&self, model: &str, answer: &EngineAnswer) -> Option<Refused> {
        let lacks_model = answer.upstream.engine.has_model(model) == Some(false);
        if self.engines.away(model).is_some() || (lacks_model && self.decide.expects_model(model)) {
            return Some(model_away(model));
        }

        let refused = unlisted_model(self.engines.current().engines.iter(), model);
        let may_be_listed_soon = refused.kind != RefusedKind::UnknownModel;
        let is_replaced = may_be_listed_soon || answer.response.status() == 400;
        (lacks_model && is_replaced).then_some(refused)
    }
}

impl RetryingRequestSender<'_> {
    /// Lets SGLang's refusal of an adapter that it never had count as 404.
    pub(super) async fn mark_unknown_adapter(&self, answer: &mut EngineAnswer) {
        let model = &self.routed.model;
        let may_be_unknown = match answer.upstream.engine.resolve_name(model) {
            NameAtEngine::SglangAdapter { is_listed, .. } => !is_listed,
            // Once it has new weights, SGLang splits its served name at a colon too.
            NameAtEngine::BaseModel => model.contains(':'),
            _ => false,
        };
        if !may_be_unknown {
            return;
        }

        if answer.opening.is_empty() && !answer.response.body().is_end_stream() {
            let _ = timeout(ERROR_BODY_TIMEOUT, answer.read_piece()).await;
        }
        if ADAPTER_REFUSALS
            .iter()
            .any(|text| find(&answer.opening, text).is_some())
        {
            answer.status = 404;
        }
    }

    pub(super) async fn name_model_for(
        &mut self,
        engine: &Engine,
        transfers: Option<&mut KvTransferPlan>,
    ) -> Result<(), Refused> {
        let name = self.routed.requirements.model_at(engine);
        if name == self.routed.engine_model {
            return Ok(());
        }

        // The box keeps this rare future from enlarging that of every request.
        let model = name.as_ref().unwrap_or(&self.routed.model).clone();
        let body = Box::pin(self.body_with_model(model)).await?;

        if self.changes.body.is_none() {
            let added_bytes = body.len().saturating_sub(self.request.body.len());
            self.renamed_body_memory = self.gateway.bodies.take(added_bytes)?;
            self.changes.remove_headers.push(CONTENT_ENCODING.as_str());
        }
        if let Some(transfers) = transfers {
            transfers.replace_body(body.clone());
        }
        self.changes.body = Some(body);
        self.routed.engine_model = name;
        Ok(())
    }

    /// The new body has no content encoding.
    async fn body_with_model(&self, model: String) -> Result<Bytes, Refused> {
        let with_model = |text: &[u8]| {
            let fields = BodyFields::read(text, false).ok()?;
            Some(fields.with(text, vec![("model", model.into())]))
        };

        let body = if let Some(changed) = &self.changes.body {
            parse_body(changed, with_model).await
        } else {
            let request = self.request;
            let headers = request.deciding_headers();
            let until = Instant::now() + self.gateway.settings.decision_timeout;
            let decoder = &self.gateway.decoder;
            let text = decoder.read(&headers, &request.body, until).await;
            parse_body(&text.bytes, with_model).await
        };

        // The decision has read this body, so only the decoder can have failed.
        body.map(Bytes::from).ok_or_else(|| {
            let message = "too many compressed bodies are being read: try again";
            Refused::new(RefusedKind::Crowded, message)
        })
    }
}
