//! What scorers are told of a decision, for whoever asks them why a request went where it went.
//! Never a prompt.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use proto_api::v1;
use router_picker::Candidate;

use crate::ask::ScoredPrompt;
use crate::pick::{Choice, Considered};
use crate::request::ReadRequest;
use crate::text::cut;

/// `took` is the time of the whole decision.
pub(crate) fn decision(
    request_id: &str,
    request: &ReadRequest<'_>,
    scored: &ScoredPrompt,
    choice: &Choice<'_>,
    took: Duration,
) -> v1::Decision {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    v1::Decision {
        request_id: cut(request_id).to_owned(),
        decided_at_ms: now.map_or(0, |now| now.as_millis() as u64),
        model: cut(request.target_model()).to_owned(),
        mode: scored.mode.as_str().to_owned(),
        fallback: scored.fallback.map(str::to_owned),
        reason: choice.reason.to_owned(),
        prompt_tokens: scored.prompt_tokens,
        decision_us: took.as_micros() as u64,
        scoring_us: scored.scoring.map(|took| took.as_micros() as u64),
        eligible: choice.eligible as u32,
        endpoints: choice.considered.iter().map(Considered::report).collect(),
        ..Default::default()
    }
}

impl Considered {
    fn report(&self) -> v1::ConsideredEndpoint {
        let Candidate {
            load, in_flight, ..
        } = self.candidate;
        v1::ConsideredEndpoint {
            address: self.address.to_string(),
            cached_tokens: self.candidate.reusable_tokens,
            wait: self.cost.wait as f32,
            compute: self.cost.compute as f32,
            decode: self.cost.decode as f32,
            displace: self.cost.displace as f32,
            requests: in_flight.requests,
            waiting: load.map(|load| load.waiting),
            running: load.map(|load| load.running),
        }
    }
}
