//! Advice for the likely first mistakes in the JSON of `Score` and `Pick`, such as an engine's request
//! that is sent unchanged.

use proto_api::{Failure, FailureKind};

const WHOLE_BODY_ADVICE: &str = r#"if it belongs to an engine's request, send that whole body in one field, as in {"chat": {"messages": [...]}}"#;

/// `failure` is from the JSON parser.
pub(super) fn with_advice(mut failure: Failure) -> Failure {
    if failure.kind == FailureKind::TooLarge {
        return failure;
    }

    let path = failure.field.as_deref().unwrap_or_default();
    let field = match path.split_once("].") {
        Some((list, field)) if list.starts_with("requests[") => field,
        _ => path,
    };

    let unknown = format!("unknown field `{field}`");
    if let Some((_, expected)) = failure.message.split_once(&unknown) {
        failure.message = match advice_for_unknown_field(field) {
            Some(advice) => format!("{unknown}; {advice}"),
            None => format!("{unknown} ({WHOLE_BODY_ADVICE}){expected}"),
        };
    } else if let Some(advice) = advice_for_wrong_type(field) {
        failure.message = format!("{}; {advice}", failure.message);
    }
    failure
}

/// For the names that engines and other indexers use.
fn advice_for_unknown_field(unknown: &str) -> Option<&'static str> {
    Some(match unknown {
        "prompt" => {
            "send a plain prompt in `text`, token ids in `tokens`, or the whole body of a request \
             to /v1/completions in `completion`"
        }
        "input" => {
            "send a plain prompt in `text`, or the whole body of a request to /v1/responses in \
             `responses`"
        }
        "token_ids" | "prompt_token_ids" | "input_ids" => "send token ids in `tokens`",
        "model_name" => "name the model in `model`",
        "endpoints" | "engines" | "pods" | "pod_identifiers" => "list engines in `candidates`",
        _ => return None,
    })
}

fn advice_for_wrong_type(field: &str) -> Option<&'static str> {
    Some(match field {
        "text" => "`text` is one string; send token ids in `tokens`, or a chat's body in `chat`",
        "tokens" | "tokens[0]" => {
            "over HTTP, `tokens` is a plain list such as [1, 2, 3]; send a string in `text`"
        }
        "keys" | "keys[0]" => {
            r#"`keys` looks like {"values": [1, 2], "form": "rolling", "block_size": 16}"#
        }
        _ => return None,
    })
}
