//! What is read of a request before anybody is asked.

use std::time::Instant;

use bytes::Bytes;
use router_discovery::PoolView;

use crate::body::BodyFields;
use crate::model::{ResolvedModel, model_rules_matter, resolve};
use crate::multimodal::{MEDIA_BYTES, text_bytes};
use crate::path::ApiPath;
use crate::text::{BodyDecoder, BodyText, is_encoded};
use crate::{ModelNameRestorer, Refused, RefusedKind, RouteRequest};

pub(crate) struct ReadRequest<'a> {
    pub(crate) path: ApiPath,
    /// `None` where the body is not read.
    body: Option<(BodyText<'a>, BodyFields)>,
    pub(crate) model: ResolvedModel,
    /// Bytes that an engine may have to compute: a picture counts as little.
    pub(crate) bytes: usize,
}

impl<'a> ReadRequest<'a> {
    pub(crate) async fn read(
        request: &RouteRequest,
        view: &PoolView,
        decoder: &'a BodyDecoder,
        until: Instant,
    ) -> Result<Self, Refused> {
        let body = request.body.as_ref().filter(|body| !body.is_empty());
        let (path, read) = match (body, ApiPath::of(&request.path)) {
            // Nothing to read: any endpoint will do.
            (None, _) | (_, ApiPath::Unknown) => (ApiPath::Unknown, None),
            (Some(body), path) => {
                let text = decoder.read(request, body, until).await;
                (path, fields(request, text, view)?)
            }
        };
        // No rule holds for a body that is not read.
        let name = match &read {
            Some((_, fields)) => fields.model.as_deref(),
            None => Some(""),
        };
        let bytes = match (&read, body) {
            (Some((text, fields)), _) => text_bytes(&text.bytes, &fields.media),
            // An upload, or what nobody here can read: its bytes say nothing.
            (None, body) => body.map_or(0, Bytes::len).min(MEDIA_BYTES),
        };
        Ok(Self {
            model: resolve(view, &request.headers, name, &request.request_id),
            path,
            body: read,
            bytes,
        })
    }

    /// The body as UTF-8 text; `None` where it was not read.
    pub(crate) fn text(&self) -> Option<(&Bytes, &BodyFields)> {
        let (text, fields) = self.body.as_ref()?;
        Some((&text.bytes, fields))
    }

    /// Whether it has a prompt that engines may hold.
    pub(crate) fn is_scored(&self) -> bool {
        !matches!(self.path, ApiPath::Named | ApiPath::Unknown)
    }

    /// The model as the client named it; empty where none was read.
    pub(crate) fn named_model(&self) -> &str {
        let model = self.text().and_then(|(_, fields)| fields.model.as_deref());
        model.unwrap_or_default()
    }

    /// The model that the engine is asked for; empty where none was read.
    pub(crate) fn target_model(&self) -> &str {
        self.text().map_or("", |_| self.model.target.as_str())
    }

    pub(crate) fn is_streamed(&self) -> bool {
        self.text().is_some_and(|(_, fields)| fields.is_streamed)
    }

    /// `None` where the engine answers under the name that the client knows.
    pub(crate) fn model_name(&self) -> Option<ModelNameRestorer> {
        let named = self.named_model();
        let is_other = self.model.renamed && !named.is_empty();
        is_other.then(|| ModelNameRestorer::new(self.target_model(), named))
    }

    /// The body to send, where it must be another one than came, and whether it is
    /// no longer compressed.
    pub(crate) fn rewritten(&self) -> Option<(Bytes, bool)> {
        let (text, fields) = self.body.as_ref().filter(|_| self.model.renamed)?;
        let body = fields.renamed(&text.bytes, &self.model.target);
        Some((body.into(), text.decoded))
    }
}

/// The fields of a text. Engines may ignore `content-encoding` or not, so a body of which
/// that matters must not be a way past an InferenceModel; where there is nothing to get
/// past, it goes on, unread if need be.
fn fields<'a>(
    request: &RouteRequest,
    text: BodyText<'a>,
    view: &PoolView,
) -> Result<Option<(BodyText<'a>, BodyFields)>, Refused> {
    let unsure = !text.decoded && is_encoded(&request.headers);
    if unsure && model_rules_matter(view) {
        return Err(Refused::new(
            RefusedKind::BadRequest,
            "the body's content-encoding cannot be read here, and this pool has InferenceModels \
             that depend on its model: send it uncompressed, or with gzip or zstd",
        ));
    }
    match BodyFields::read(&text.bytes) {
        Ok(fields) => Ok(Some((text, fields))),
        Err(_) if unsure => Ok(None),
        Err(error) => Err(Refused::new(RefusedKind::BadRequest, error.to_string())),
    }
}
