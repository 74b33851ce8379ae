//! The one number by which a caller compares endpoints.
//!
//! `proto/golden/weighted-tokens.json` has examples.

use proto_model::ATTENTION_ONLY_WEIGHT;

use crate::v1::EndpointScore;

/// What a token is worth if its block [may be gone](EndpointScore::has_suspect_blocks). It is taken to be as
/// likely gone as not.
pub const SUSPECT_WEIGHT: f64 = 0.5;

impl EndpointScore {
    /// Sets `weighted_tokens` from the other fields. `weighted_hit` is the sum of the reusable tokens, each
    /// with its cache tier's weight.
    #[must_use]
    pub fn weighted(mut self, weighted_hit: f64) -> Self {
        let mut tokens =
            weighted_hit + ATTENTION_ONLY_WEIGHT * f64::from(self.attention_only_tokens());
        if self.has_suspect_blocks() {
            tokens *= SUSPECT_WEIGHT;
        }

        self.weighted_tokens = Some(self.estimated_tokens.max(tokens.round() as u32));
        self
    }

    /// The tokens after `reusable_tokens` of which a hybrid model's engine holds the attention blocks, but
    /// no state or window.
    #[must_use]
    pub fn attention_only_tokens(&self) -> u32 {
        match self.matched_tokens.checked_div(self.block_size) {
            Some(blocks) if blocks > self.matched_blocks => {
                self.matched_tokens.saturating_sub(self.reusable_tokens)
            }
            _ => 0,
        }
    }
}
