//! Limits a request's engines by what the decision does not read: the stored response that it
//! continues, or a model named in a form, a query or an unread body.

use std::borrow::Cow;

use futures::future::join_all;
use http::StatusCode;
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use memchr::memmem::find;
use router_decision::{Refused, Subset, SubsetEntry, model_away, names_model};
use router_discovery::{Engine, EngineId};
use serde::Deserialize;
use services_edge::engine::EngineKey;
use tokio::time::Duration;

use crate::dispatch::Route;
use crate::gateway::Gateway;
use crate::request::EngineRequest;
use crate::stored_responses::ID_BYTES_MAX;

/// How long engines may take to say whether they have a response.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

/// The longest name of a model in a form, in bytes.
const NAME_BYTES_MAX: usize = 1024;

#[derive(Deserialize)]
struct Continued<'a> {
    #[serde(borrow)]
    previous_response_id: Option<Cow<'a, str>>,
}

#[derive(Deserialize)]
struct Named<'a> {
    #[serde(borrow)]
    model: Option<Cow<'a, str>>,
}

impl Gateway {
    /// The engines that may serve the request; empty: all.
    pub(crate) async fn subset(
        &self,
        route: &Route,
        request: &EngineRequest,
    ) -> Result<Vec<EngineId>, Refused> {
        let path = request.path.path();
        let stored = match route {
            Route::StoredResponse(id) => Some(Cow::Borrowed(id.as_str())),
            _ if path.ends_with("/responses") => continued(&request.body),
            _ => None,
        };
        if let Some(id) = stored {
            let engine = self.engine_with_response(&id, request).await;
            return Ok(Vec::from_iter(engine));
        }
        if names_model(path) || self.engines.same_models().is_some() {
            return Ok(Vec::new());
        }
        let Some(model) = model_of(request) else {
            return Ok(Vec::new());
        };
        let roster = self.engines.current();
        let engines = roster.engines.iter();
        let listing = engines.filter(|engine| engine.lists(&model) != Some(false));
        match listing.map(|engine| engine.id).collect::<Vec<_>>() {
            none if none.is_empty() && self.engines.away(&model).is_some() => {
                Err(model_away(&model))
            }
            // An engine's own answer decides about a name that nobody lists.
            engines => Ok(engines),
        }
    }

    /// The engine that has a stored response. Engines are asked if it was made before
    /// this process, or through another gateway.
    async fn engine_with_response(&self, id: &str, request: &EngineRequest) -> Option<EngineId> {
        let roster = self.engines.current();
        let known = self
            .stored_responses
            .engine_of(id)
            .and_then(|id| roster.get(id));
        // The engine may have left the pool since.
        if let Some(known) = known.filter(|known| known.takes_requests()) {
            return Some(known.id);
        }
        // The client's text becomes a path, and a key of the cache.
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"_-".contains(&byte);
        if id.len() > ID_BYTES_MAX || !id.bytes().all(is_plain) {
            return None;
        }
        let path = &format!("/v1/responses/{id}");
        let key = request.headers.get(AUTHORIZATION).cloned();
        let key = key.map_or(EngineKey::None, EngineKey::Header);
        let searches = roster.engines.iter().map(|engine| {
            let client = engine.client().with_key(key.clone()).with_long_answers();
            async move {
                let answer = client.get(path, SEARCH_TIMEOUT).await.ok()?;
                (answer.status == StatusCode::OK).then_some(engine.id)
            }
        });
        let engine = join_all(searches).await.into_iter().flatten().next()?;
        self.stored_responses.remember(id.to_owned(), engine);
        Some(engine)
    }
}

pub(crate) fn allows(only: &[EngineId], engine: &Engine) -> bool {
    only.is_empty() || only.contains(&engine.id)
}

pub(crate) fn subset_of(engines: &[EngineId]) -> Subset {
    if engines.is_empty() {
        return Subset::Whole;
    }
    let entry = |engine: &EngineId| SubsetEntry {
        ip: engine.address.ip(),
        port: Some(engine.address.port()),
    };
    Subset::Only(engines.iter().map(entry).collect())
}

/// The body's `previous_response_id`.
fn continued(body: &[u8]) -> Option<Cow<'_, str>> {
    find(body, b"\"previous_response_id\"")?;
    let body: Continued<'_> = serde_json::from_slice(body).ok()?;
    body.previous_response_id
}

/// A model that is not named where decisions look for it.
fn model_of(request: &EngineRequest) -> Option<String> {
    if let Some(model) = request.path.query().and_then(in_query) {
        return Some(model);
    }
    let kind = request.headers.get(CONTENT_TYPE)?.to_str().ok()?;
    if kind.starts_with("multipart/form-data") {
        return in_form(&request.body);
    }
    let named: Named<'_> = serde_json::from_slice(&request.body).ok()?;
    named.model.map(Cow::into_owned)
}

fn in_query(query: &str) -> Option<String> {
    let mut pairs = form_urlencoded::parse(query.as_bytes());
    pairs.find_map(|(name, value)| (name == "model").then(|| value.into_owned()))
}

/// The value of a form's field `model`, which may come after a file.
fn in_form(body: &[u8]) -> Option<String> {
    let field = b"name=\"model\"";
    let after_name = &body[find(body, field)? + field.len()..];
    let value = &after_name[find(after_name, b"\r\n\r\n")? + 4..];
    let value = &value[..value.len().min(NAME_BYTES_MAX)];
    let end = find(value, b"\r\n")?;
    String::from_utf8(value[..end].to_vec()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_querys_model_is_decoded() {
        let model = in_query("intent=x&model=meta%2Fllama%3A8b");
        assert_eq!(model.as_deref(), Some("meta/llama:8b"));
    }

    #[test]
    fn a_forms_model_may_stand_behind_the_file() {
        let part = "--x\r\nContent-Disposition: form-data; name=";
        let body =
            format!("{part}\"file\"\r\n\r\n\0\r\n{part}\"model\"\r\n\r\nwhisper\r\n--x--\r\n");
        assert_eq!(in_form(body.as_bytes()).as_deref(), Some("whisper"));
        assert_eq!(in_form(&body.as_bytes()[..body.len() - 9]), None);
    }

    #[test]
    fn only_a_continued_response_has_one_before() {
        let body = br#"{"input":"\"previous_response_id\"","previous_response_id":"resp_1"}"#;
        assert_eq!(continued(body).as_deref(), Some("resp_1"));
        assert_eq!(continued(br#"{"previous_response_id":null}"#), None);
    }
}
