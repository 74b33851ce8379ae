//! Limits a request's engines by what the decision does not read: the stored object that it names,
//! the models that its key allows, or a model named in a form, a query or an unread body.

pub(crate) mod stored;

use std::time::Instant;

use http::HeaderValue;
use http::header::CONTENT_TYPE;
use memchr::memmem::{find, find_iter};
use router_decision::{Subset, SubsetEntry, model_away, unknown_model};
use router_monitor::{Engine, EngineId};
use router_openai::{Refused, RefusedKind, Steering, names_model, parse_body, truncated};
use serde::Deserialize;

use crate::admit::key_line::AllowedModels;
use crate::gateway::{Gateway, deciding_headers};
use crate::send::request::EngineRequest;

/// How much of a form's field `model` is read, with its headers.
const FIELD_BYTES_MAX: usize = 2048;

/// Stands for the model of a form that has several, or one that cannot be read.
const UNREAD: &str = "?";

#[derive(Deserialize)]
struct Named {
    model: Option<String>,
}

impl Gateway {
    /// The engines that may serve the request; empty: all.
    pub(crate) async fn subset(
        &self,
        request: &EngineRequest,
        allowed: Option<&AllowedModels>,
    ) -> Result<Vec<EngineId>, Refused> {
        let holder = self.holder(request).await;
        if let Some(allowed) = allowed {
            return Box::pin(self.allowed_engines(request, allowed, holder)).await;
        }
        let is_read = names_model(request.path.path());
        let are_alike =
            || self.engines.same_models().is_some() && self.engines.current().peers.is_empty();
        if holder.is_some() || is_read || are_alike() {
            return Ok(Vec::from_iter(holder));
        }
        let in_json = |body: &[u8]| serde_json::from_slice::<Named>(body).ok()?.model;
        let model = match models_beside_json(request).await.into_iter().next() {
            None => parse_body(&request.body, in_json).await,
            model => model,
        };
        let Some(model) = model else {
            return Ok(Vec::new());
        };
        let roster = self.engines.current();
        let engines = roster.destinations().filter(|it| request.reach.allows(it));
        let listing = engines.filter(|engine| engine.lists(&model) != Some(false));
        match listing.map(|engine| engine.id).collect::<Vec<_>>() {
            none if none.is_empty() && self.engines.away(&model).is_some() => {
                Err(model_away(&model))
            }
            // An engine's own answer decides about a name that nobody lists.
            engines => Ok(engines),
        }
    }

    /// `only` limits the engines that answer. The decision knows which prefill engines have the model.
    pub(crate) fn subset_of(&self, only: &[EngineId]) -> Subset {
        if only.is_empty() {
            return Subset::Whole;
        }
        let roster = self.engines.current();
        let prefill = roster
            .prefill
            .iter()
            .filter(|it| it.endpoint.only_prefills());
        let entry = |engine: &EngineId| SubsetEntry {
            ip: engine.address.ip(),
            port: Some(engine.address.port()),
        };
        Subset::Only(
            only.iter()
                .chain(prefill.map(|it| &it.id))
                .map(entry)
                .collect(),
        )
    }

    /// Never empty. Checking the name is not enough: some engines answer under any name.
    async fn allowed_engines(
        &self,
        request: &EngineRequest,
        allowed: &AllowedModels,
        holder: Option<EngineId>,
    ) -> Result<Vec<EngineId>, Refused> {
        let forbidden = |message: String| Refused::new(RefusedKind::Forbidden, message);
        let (headers, until) = (
            deciding_headers(&request.headers),
            Instant::now() + self.settings.decision_timeout,
        );
        let steering = Steering::read(&self.decoder, &headers, &request.body, until).await?;
        let mut names = steering.models;
        names.extend(models_beside_json(request).await);
        if let Some(name) = names.iter().find(|name| !allowed.has(name)) {
            return Err(forbidden(format!(
                "this key may not use the model `{}`: GET /v1/models lists those that it may",
                truncated(name)
            )));
        }
        if steering.lacks_model {
            names.clear();
        }
        let roster = self.engines.current();
        let rules = names.iter().filter_map(|name| roster.view.models.get(name));
        let targets = rules.flat_map(|rule| &rule.targets).map(|it| &it.name);
        let served: Vec<_> = names.iter().chain(targets).collect();
        let fits = |engine: &Engine| {
            engine.models().is_some_and(|list| {
                let mut are_allowed = list.iter().map(|model| allowed.has(&model.id));
                match names.is_empty() {
                    false => served.iter().any(|name| list.find(name).is_some()),
                    true if holder == Some(engine.id) => are_allowed.any(|is| is),
                    true => are_allowed.all(|is| is),
                }
            })
        };
        let engines = roster.destinations().filter(|engine| fits(engine));
        let engines = match served[..] {
            [name] => self.engines.listing(name),
            _ => engines.map(|engine| engine.id).collect(),
        };
        let is_unlisted = || roster.destinations().any(|it| it.models().is_none());
        match (holder.filter(|it| engines.contains(it)), names.first()) {
            (Some(holder), _) => Ok(vec![holder]),
            _ if !engines.is_empty() => Ok(engines),
            _ if is_unlisted() || roster.destinations().next().is_none() => Err(Refused::new(
                RefusedKind::NoEndpoint,
                "no engine has listed a model for this request and key yet: try again",
            )),
            (_, Some(name)) if self.engines.away(name).is_some() => Err(model_away(name)),
            (_, Some(name)) => Err(unknown_model(name)),
            (_, None) => Err(forbidden(
                "this key may use only some models: name one".to_owned(),
            )),
        }
    }
}

pub(crate) fn allows(only: &[EngineId], engine: &Engine) -> bool {
    only.is_empty() || only.contains(&engine.id)
}

/// The models that the query and a form name.
async fn models_beside_json(request: &EngineRequest) -> Vec<String> {
    let query = request.path.query().unwrap_or_default();
    let mut models = Vec::from_iter(in_query(query.as_bytes()));
    let kind = request.headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes);
    let kind = kind.unwrap_or_default().to_ascii_lowercase();
    let in_body = move |body: &[u8]| match kind {
        _ if kind.starts_with(b"multipart/") => only(in_form(body)),
        _ if kind.starts_with(b"application/x-www-form") => only(in_query(body)),
        _ => None,
    };
    models.extend(parse_body(&request.body, in_body).await);
    models
}

fn only(mut names: impl Iterator<Item = String>) -> Option<String> {
    let first = names.next()?;
    Some(names.next().map_or(first, |_| UNREAD.to_owned()))
}

fn in_query(query: &[u8]) -> impl Iterator<Item = String> {
    let pairs = form_urlencoded::parse(query).filter(|(name, _)| name == "model");
    pairs.map(|(_, value)| value.into_owned())
}

/// The values of a form's fields `model`, which may come after a file.
fn in_form(body: &[u8]) -> impl Iterator<Item = String> {
    find_iter(body, b"model").filter_map(|at| {
        let (before, after) = (&body[..at], &body[at + "model".len()..]);
        let before = before.strip_suffix(b"\"").unwrap_or(before);
        let [separator, name @ ..] = before.last_chunk::<6>()?;
        let is_name = !separator.is_ascii_alphabetic() && name.eq_ignore_ascii_case(b"name=");
        let after = after
            .get(..after.len().min(FIELD_BYTES_MAX))
            .filter(|_| is_name)?;
        after.first().filter(|end| b"\"; \t\r".contains(end))?;
        let value = find(after, b"\r\n\r\n").map(|at| &after[at + 4..]);
        let value = value.and_then(|value| Some(&value[..find(value, b"\r\n")?]));
        Some(value.map_or_else(
            || UNREAD.to_owned(),
            |it| String::from_utf8_lossy(it).into_owned(),
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_querys_model_is_decoded() {
        let models: Vec<_> = in_query(b"intent=x&model=meta%2Fllama%3A8b").collect();
        assert_eq!(models, ["meta/llama:8b"]);
    }

    #[test]
    fn a_forms_model_may_stand_behind_the_file() {
        let part = "--x\r\nContent-Disposition: form-data; ";
        let body = format!(
            "{part}name=\"file\"; filename=\"model\"\r\n\r\n\0\r\n\
             {part}name=\"model\"\r\n\r\nwhisper\r\n{part}NAME=model\r\n\r\nother\r\n--x--\r\n"
        );
        let models = |bytes| in_form(&body.as_bytes()[..bytes]).collect::<Vec<_>>();
        assert_eq!(models(body.len()), ["whisper", "other"]);
        assert_eq!(models(body.len() - 9), ["whisper", UNREAD]);
    }
}
