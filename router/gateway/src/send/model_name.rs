//! Gives each attempt the name that its engine needs for the request's model. The decision has done so for
//! its first choice, but a retry may reach another kind of engine.

use bytes::Bytes;
use http::header::CONTENT_ENCODING;
use router_decision::KvTransferPlan;
use router_monitor::Engine;
use router_openai::{BodyFields, Refused, RefusedKind, parse_body};
use tokio::time::Instant;

use super::RetryingRequestSender;

impl RetryingRequestSender<'_> {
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
