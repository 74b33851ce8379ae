//! A request with the header `x-kvatlas-engines` goes to all the engines that the header selects.

use bytes::Bytes;
use common_openai::{Refused, RefusedKind};
use http::header::{AUTHORIZATION, CONTENT_ENCODING, CONTENT_TYPE};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode};
use pool_monitor::Engine;

use super::json;
use crate::admit::key_line::AllowedModels;
use crate::admit::path::Route;
use crate::gateway::Gateway;
use crate::reach::forbid_retry;

pub(crate) const ENGINES_HEADER: HeaderName = HeaderName::from_static("x-kvatlas-engines");

/// No decision removes the headers that steer engines, so only these pass.
const PASSED: [HeaderName; 4] = [
    AUTHORIZATION,
    CONTENT_ENCODING,
    CONTENT_TYPE,
    HeaderName::from_static("x-request-id"),
];

impl Gateway {
    /// Answers 200 if every engine has succeeded, and otherwise 502. A key for some models reaches
    /// only engines that have no other model. The caller has checked that the client may administer.
    pub(crate) async fn administer(
        &self,
        head: &Parts,
        path: &PathAndQuery,
        route: &Route,
        body: &Bytes,
        allowed: Option<&AllowedModels>,
    ) -> Result<Response<Bytes>, Refused> {
        let only_reads = head.method == Method::GET && body.is_empty();
        if *route != Route::Administration && !only_reads {
            let message = format!("{ENGINES_HEADER} is for administration and for GET: remove it");
            return Err(Refused::new(RefusedKind::BadRequest, message));
        }

        let may_use = |engine: &Engine| allowed.is_none_or(|allowed| allowed.has_all_of(engine));
        let selector = head.headers.get(ENGINES_HEADER).map(HeaderValue::as_bytes);
        let selector = String::from_utf8_lossy(selector.unwrap_or_default());
        let mut selection = self
            .engines
            .select(&selector, may_use)
            .map_err(|error| Refused::new(RefusedKind::BadRequest, error.to_string()))?;
        if *route != Route::Administration {
            selection.withhold_admin_key();
        }

        let request = |_: &Engine| {
            let mut request = Request::new(body.clone());
            *request.method_mut() = head.method.clone();
            *request.uri_mut() = path.clone().into();
            for name in PASSED {
                if let Some(value) = head.headers.get(&name) {
                    request.headers_mut().insert(name, value.clone());
                }
            }
            Ok(request)
        };
        let timeout = self.settings.silence_timeout;
        let outcomes = self.engines.administer(selection, request, timeout).await;

        let mut response = json(&serde_json::json!(outcomes));
        if !outcomes.is_ok() {
            *response.status_mut() = StatusCode::BAD_GATEWAY;
            // OpenAI's and Anthropic's clients would repeat the request at every engine.
            forbid_retry(response.headers_mut());
        }
        Ok(response)
    }
}
