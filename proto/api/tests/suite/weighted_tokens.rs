//! The cases that the Python client and the Go module are held against too.

use proto_api::v1::{EndpointScore, Trust, TrustReason};
use serde_json::Value;

#[test]
fn weighted_tokens_match_golden_file() {
    let golden = include_str!("../../../golden/weighted-tokens.json");
    let cases: Vec<Value> = serde_json::from_str(golden).unwrap();

    for case in cases {
        let result = &case["result"];
        let share = result["score"].as_f64().unwrap();
        let weighted_hit = share * f64::from(count(&case["prompt_tokens"]));

        let scored = endpoint_score(result).weighted(weighted_hit);

        let expected = Some(count(&case["weighted_tokens"]));
        assert_eq!(scored.weighted_tokens, expected, "{}", case["name"]);
    }
}

fn endpoint_score(result: &Value) -> EndpointScore {
    let name = |field: &str| {
        let value = result[field].as_str().unwrap_or("unspecified");
        format!("{field}_{value}").to_uppercase()
    };
    let trust = Trust::from_str_name(&name("trust")).unwrap();
    let reason = TrustReason::from_str_name(&name("trust_reason")).unwrap();

    EndpointScore {
        reusable_tokens: count(&result["reusable_tokens"]),
        matched_tokens: count(&result["matched_tokens"]),
        matched_blocks: count(&result["matched_blocks"]),
        block_size: count(&result["block_size"]),
        trust: trust.into(),
        trust_reason: reason.into(),
        ..EndpointScore::default()
    }
}

fn count(number: &Value) -> u32 {
    number.as_u64().unwrap().try_into().unwrap()
}
