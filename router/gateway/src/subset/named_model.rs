//! Finds the model that a request names where the decision does not look: in its query, in a form,
//! or in the body of another route.

use common_openai::parse_body;
use http::HeaderValue;
use http::header::CONTENT_TYPE;
use memchr::memmem::{find, find_iter};
use serde::Deserialize;

use crate::request::EngineRequest;

/// How much of a form's field `model` is read, with its headers.
const FIELD_BYTES_MAX: usize = 2048;

/// Stands for the model of a form that has several, or one that cannot be read.
const UNREAD: &str = "?";

pub(crate) async fn unread_model(request: &EngineRequest) -> Option<String> {
    match models_beside_json(request).await.into_iter().next() {
        Some(model) => Some(model),
        None => parse_body(&request.body, model_in_json).await,
    }
}

/// The model in the body of a route that the decision does not read.
///
/// `BodyFields` is not used here. It limits nesting, numbers and the name's length, which nothing asks
/// of these routes, and a body that it refuses would go to an engine without its model.
fn model_in_json(body: &[u8]) -> Option<String> {
    #[derive(Deserialize)]
    struct Named {
        model: Option<String>,
    }

    serde_json::from_slice::<Named>(body).ok()?.model
}

/// The adapter that SGLang's own field selects.
pub(super) async fn lora_path(request: &EngineRequest) -> Option<String> {
    #[derive(Deserialize)]
    struct WithAdapter {
        lora_path: Option<String>,
    }

    let field = |body: &[u8]| serde_json::from_slice::<WithAdapter>(body).ok()?.lora_path;
    parse_body(&request.body, field).await
}

/// The models that the query and a form name.
pub(super) async fn models_beside_json(request: &EngineRequest) -> Vec<String> {
    let query = request.path.query().unwrap_or_default();
    let mut models = Vec::from_iter(in_query(query.as_bytes()));

    let content_type = request.headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes);
    let content_type = content_type.unwrap_or_default().to_ascii_lowercase();
    let in_body = move |body: &[u8]| {
        if content_type.starts_with(b"multipart/") {
            single(in_form(body))
        } else if content_type.starts_with(b"application/x-www-form") {
            single(in_query(body))
        } else {
            None
        }
    };

    models.extend(parse_body(&request.body, in_body).await);
    models
}

/// The only name, or [`UNREAD`] if there are several.
fn single(mut names: impl Iterator<Item = String>) -> Option<String> {
    let first = names.next()?;
    match names.next() {
        Some(_) => Some(UNREAD.to_owned()),
        None => Some(first),
    }
}

fn in_query(query: &[u8]) -> impl Iterator<Item = String> {
    form_urlencoded::parse(query)
        .filter(|(name, _)| name == "model")
        .map(|(_, value)| value.into_owned())
}

/// The values of a form's fields `model`, which may come after a file.
///
/// This finds more than a strict parser of forms would, on purpose: a key's models are checked
/// against these names, so no engine may read a name that is missed here.
fn in_form(body: &[u8]) -> impl Iterator<Item = String> {
    find_iter(body, b"model").filter_map(|start| {
        let before = &body[..start];
        let after = &body[start + "model".len()..];
        if !is_field_name(before, after) {
            return None;
        }

        let field = &after[..after.len().min(FIELD_BYTES_MAX)];
        Some(match field_value(field) {
            Some(value) => String::from_utf8_lossy(value).into_owned(),
            None => UNREAD.to_owned(),
        })
    })
}

/// Whether the word between `before` and `after` is the whole value of a parameter `name`.
fn is_field_name(before: &[u8], after: &[u8]) -> bool {
    let before = before.strip_suffix(b"\"").unwrap_or(before);
    let Some([separator, parameter @ ..]) = before.last_chunk::<6>() else {
        return false;
    };

    // A letter would make it another parameter, such as `filename`.
    !separator.is_ascii_alphabetic()
        && parameter.eq_ignore_ascii_case(b"name=")
        && after.first().is_some_and(|end| b"\"; \t\r".contains(end))
}

/// The first line after a field's headers.
fn field_value(field: &[u8]) -> Option<&[u8]> {
    let headers_end = b"\r\n\r\n";
    let value = &field[find(field, headers_end)? + headers_end.len()..];
    Some(&value[..find(value, b"\r\n")?])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn model_in_a_query_string_is_percent_decoded() {
        let models: Vec<_> = in_query(b"intent=x&model=meta%2Fllama%3A8b").collect();
        assert_eq!(models, ["meta/llama:8b"]);
    }

    #[test]
    fn model_in_a_multipart_form_is_found_after_the_file() {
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
