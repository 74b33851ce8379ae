//! Routing decisions, as gateways and endpoint pickers report them to scorers.

mod completeness;
pub(crate) mod conversation;
pub(crate) mod fallback;
mod tokens;

use bytes::Bytes;
use prost::Message;

use crate::{Failure, FailureKind, limits, v1};

/// Receives every report of a decision, in order to count requests.
pub trait DecisionCounter: std::fmt::Debug + Send + Sync {
    /// `is_new` is true once for each decision. At most one call has the decision's result.
    fn count(&self, decision: &v1::Decision, is_new: bool);
}

impl v1::Decision {
    /// The encoding that [`v1::ProcessMessage`] carries.
    #[must_use]
    pub fn encoded(&self) -> Bytes {
        self.encode_to_vec().into()
    }

    /// The reverse of [`encoded`](Self::encoded).
    #[must_use]
    pub fn decoded(encoded: &[u8]) -> Option<Self> {
        Self::decode(encoded).ok()
    }

    /// Fails if any decision is too large or malformed.
    pub fn decode_all(encoded: Vec<Bytes>) -> Result<Vec<Self>, Failure> {
        encoded.into_iter().map(decode).collect()
    }

    /// Empty if no scorer has traced the prompt.
    #[must_use]
    pub fn prefix_trace(&self) -> v1::PrefixTrace {
        v1::PrefixTrace::decode(&self.trace[..]).unwrap_or_default()
    }
}

impl v1::PrefixTrace {
    /// For [`v1::Decision::trace`].
    #[must_use]
    pub fn encoded(&self) -> Vec<u8> {
        self.encode_to_vec()
    }
}

impl v1::ScoreTicket {
    #[must_use]
    pub fn encoded(&self) -> Vec<u8> {
        self.encode_to_vec()
    }

    #[must_use]
    pub fn decoded(encoded: Bytes) -> Option<Self> {
        Self::decode(encoded).ok()
    }
}

fn decode(encoded: Bytes) -> Result<v1::Decision, Failure> {
    let failure = |kind, text: String| Failure::of_field(kind, "decisions", text);

    let bytes = encoded.len();
    if bytes > limits::DECISION_BYTES {
        let text = format!(
            "a decision has {bytes} bytes; at most {} are allowed",
            limits::DECISION_BYTES
        );
        return Err(failure(FailureKind::TooLarge, text));
    }

    let decision = v1::Decision::decode(encoded)
        .map_err(|error| failure(FailureKind::InvalidArgument, error.to_string()))?;

    let endpoints = decision.endpoints.len();
    if endpoints > limits::DECISION_ENDPOINTS {
        let text = format!(
            "a decision has {endpoints} endpoints; at most {} are allowed",
            limits::DECISION_ENDPOINTS
        );
        return Err(failure(FailureKind::TooLarge, text));
    }

    Ok(decision)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decision_report_round_trips_and_refuses_oversized_or_invalid_input() {
        let report = |decision: &v1::Decision| v1::Decision::decode_all(vec![decision.encoded()]);

        let mut decision = v1::Decision {
            number: 7,
            endpoints: vec![v1::ConsideredEndpoint::default(); limits::DECISION_ENDPOINTS],
            ..Default::default()
        };
        assert_eq!(report(&decision), Ok(vec![decision.clone()]));

        decision.endpoints.push(Default::default());
        assert_eq!(report(&decision).unwrap_err().kind, FailureKind::TooLarge);

        let long = v1::Decision {
            model: "m".repeat(limits::DECISION_BYTES),
            ..Default::default()
        };
        assert_eq!(report(&long).unwrap_err().kind, FailureKind::TooLarge);

        let decisions = vec![Bytes::from_static(b"no decision")];
        let refused = v1::Decision::decode_all(decisions);
        assert_eq!(refused.unwrap_err().kind, FailureKind::InvalidArgument);
    }
}
