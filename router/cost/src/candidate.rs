//! What is known of the endpoints that may serve a request.

use std::time::Duration;

use pool_load::{AdapterAvailability, InFlightLoad, Load, share};

/// One endpoint that may serve the request.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Candidate {
    /// The engine's own metrics; `None` without a fresh sample.
    pub load: Option<Load>,
    /// What this picker and those of its live view have sent there.
    pub in_flight: InFlightLoad,
    /// Tokens of the prompt that need not be computed there. They decide only where the
    /// prompt's length is unknown.
    pub reusable_tokens: u32,
    /// The same as a share of the prompt, weighted by cache tier: 0 to 1.
    pub prefix: f64,
    /// Tokens after `reusable_tokens` of which a hybrid model's engine holds only the attention blocks. It
    /// computes them again, but then keeps the state or the window that later requests need.
    pub attention_only_tokens: u32,
    /// A hit needs a Mamba state or a sliding window there.
    pub is_hybrid: bool,
    /// The endpoint has computed most of that prefix already, and has done so for another conversation.
    pub has_shared_prefix: bool,
    pub sharing: PrefixSharing,
    /// Tokens after `reusable_tokens` that it would fetch from another engine: see
    /// [`offer_source`](Self::offer_source).
    pub fetched_tokens: u32,
    /// The time that fetching them takes.
    pub fetch_seconds: f64,
    pub adapter: AdapterAvailability,
    /// The time that the way to a peer takes. Zero marks an engine of this picker's cluster.
    pub delay: Duration,
}

/// How many of an endpoint's conversations begin as the prompt does, such as with its system prompt.
/// A conversation counts from its first answer on, by its chance to go on.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct PrefixSharing {
    /// The length of the shared prefix; 0 if it has no users there.
    pub tokens: u32,
    /// The conversations with that prefix.
    pub users: f64,
    /// The conversations with any prefix.
    pub conversations: f64,
}

impl Candidate {
    /// Tokens of the prompt that occupy its cache, whether or not it can reuse them.
    pub fn matched_tokens(&self) -> u32 {
        self.reusable_tokens
            .saturating_add(self.attention_only_tokens)
    }

    /// All requests there, whoever has sent them.
    pub(crate) fn requests(&self) -> f64 {
        self.others() as f64 + f64::from(self.in_flight.requests)
    }

    /// The share of the wait that is left for a request that overtakes so many pending prompts.
    pub fn share_ahead(&self, overtaken: u32) -> f64 {
        1.0 - share(f64::from(overtaken) / (f64::from(self.in_flight.prefills) + 1.0))
    }

    /// The sampled usage of the KV cache, less the share of the requests that have ended since.
    pub(crate) fn remaining_usage(&self) -> f64 {
        let load = self.load.unwrap_or_default();
        let remaining = self.requests() - f64::from(self.in_flight.since_scrape);
        share(load.kv_usage) * share(remaining / load.requests() as f64)
    }

    /// Requests there that only the engine's metrics show. They come from pickers outside the live view, or
    /// from clients that call the engine directly.
    pub(crate) fn others(&self) -> u64 {
        let reported = self.load.as_ref().map_or(0, Load::requests);
        reported.saturating_sub(u64::from(self.in_flight.at_scrape))
    }

    /// Those of [`Self::others`] that wait, assuming that all requests wait equally often.
    pub(crate) fn others_waiting(&self) -> f64 {
        let load = self.load.unwrap_or_default();
        let share = self.others() as f64 / load.requests().max(1) as f64;
        f64::from(load.queued()) * share
    }
}

/// The share of the endpoints' requests that only their metrics show, for
/// [`SelectionRequest::others`](crate::SelectionRequest::others).
pub fn share_of_others(candidates: &[Candidate]) -> f64 {
    let mut reported = 0;
    let mut others = 0;
    for candidate in candidates {
        if let Some(load) = &candidate.load {
            reported += load.requests();
            others += candidate.others();
        }
    }
    share(others as f64 / reported as f64)
}
