//! Writes a `ScoreResponse` as JSON. As in [`proto_api::EncodedScoreResponse`], the fields that
//! consecutive endpoints share are serialised once.

use proto_api::v1::EndpointScore;
use serde::ser::Error as _;
use serde_json::{Error, Result, to_string, to_writer};

use crate::scoring::{ScoredEndpoint, UnencodedScoreResponse};

const USUAL_ENDPOINT_BYTES: usize = 384;

pub(super) fn to_json(mut outcome: UnencodedScoreResponse, request_id: String) -> Result<Vec<u8>> {
    let answer = to_string(&outcome.take_answer(request_id))?;
    let mut rest = answer.as_str();

    let mut json =
        Vec::with_capacity(answer.len() + outcome.scored_endpoints.len() * USUAL_ENDPOINT_BYTES);
    json.extend(cut_after(&mut rest, r#""endpoints":["#, "")?);
    for (shared, run) in outcome.runs() {
        write_run(&mut json, shared, run)?;
    }
    json.pop_if(|last| *last == b',');
    json.extend(rest.as_bytes());
    Ok(json)
}

/// Each endpoint's object ends with a comma.
fn write_run(json: &mut Vec<u8>, shared: EndpointScore, run: &[ScoredEndpoint]) -> Result<()> {
    if let [only] = run {
        to_writer(&mut *json, &only.identity().with(shared))?;
        json.push(b',');
        return Ok(());
    }

    let shared = to_string(&shared)? + ",";
    let mut rest = shared.as_str();
    let before_cluster = cut_after(&mut rest, r#""cluster":""#, "")?;
    let before_address = cut_after(&mut rest, r#""address":""#, "")?;
    let before_rank = cut_after(&mut rest, r#""rank":"#, "0")?;
    let before_incarnation = cut_after(&mut rest, r#""incarnation":"#, "0")?;
    let before_last_event = cut_after(&mut rest, r#""last_event_us":"#, "0")?;

    // An endpoint's name has no character that needs escaping.
    for scored in run.iter().map(ScoredEndpoint::identity) {
        json.extend(before_cluster);
        json.extend(scored.cluster.as_bytes());
        json.extend(before_address);
        json.extend(scored.address.as_bytes());
        json.extend(before_rank);
        to_writer(&mut *json, &scored.rank)?;
        json.extend(before_incarnation);
        to_writer(&mut *json, &scored.incarnation)?;
        json.extend(before_last_event);
        to_writer(&mut *json, &scored.last_event_us)?;
        json.extend(rest.as_bytes());
    }
    Ok(())
}

/// Takes all up to the end of `key` from `rest`, and skips the `placeholder` after it. No string
/// value can contain the key, because its quotes would be escaped.
fn cut_after<'a>(rest: &mut &'a str, key: &str, placeholder: &str) -> Result<&'a [u8]> {
    let missing = || Error::custom(format_args!("the answer lacks {key}{placeholder}"));
    let (before, after) = rest.split_at(rest.find(key).ok_or_else(missing)? + key.len());
    *rest = after.strip_prefix(placeholder).ok_or_else(missing)?;
    Ok(before.as_bytes())
}
