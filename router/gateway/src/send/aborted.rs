//! Finds the requests that vLLM turns away with status 200.
//!
//! While vLLM 0.32 drains after SIGTERM, its core aborts each new prompt of token ids. An abort that an operator
//! has asked for looks the same and must not be retried, so only the time tells the two apart.

use std::time::Duration;

use common_engine::EngineKind;
use common_openai::is_abort_without_output;
use hyper::body::Body;
use tokio::time::timeout_at;

use super::connection::EngineError;
use super::upstream::EngineAnswer;

const TOKEN_ID_PATHS: [&str; 2] = ["/v1/completions", "/inference/v1/generate"];

/// The core reads new requests between two steps.
const ARRIVAL_TIME: Duration = Duration::from_secs(2);

/// A longer body is not read ahead.
const BODY_BYTES_MAX: u64 = 4 << 10;

/// Sets the status of such an answer to 503, so that the request is retried.
pub(super) async fn mark_abort_as_unavailable(
    path: &str,
    answer: &mut EngineAnswer,
) -> Result<(), EngineError> {
    let engine = &answer.upstream.engine;
    let may_be_turned_away = answer.status == 200
        && TOKEN_ID_PATHS.contains(&path)
        && engine.peer().is_none()
        && engine.kind() != Some(EngineKind::Sglang)
        && answer.sent_at.elapsed() < ARRIVAL_TIME;
    if !may_be_turned_away {
        return Ok(());
    }

    let unread_bytes = answer.response.body().size_hint().exact();
    if matches!(unread_bytes, Some(1..=BODY_BYTES_MAX))
        && let Ok(read) = timeout_at(answer.sent_at + ARRIVAL_TIME, answer.read_piece()).await
    {
        read?;
    }

    if is_abort_without_output(&answer.opening) {
        answer.status = 503;
    }
    Ok(())
}
