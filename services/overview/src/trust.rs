//! Explains to operators how reliable each engine's index entries are (`exact`, `partial`, `suspect` or
//! `estimated`), and why.

use std::collections::BTreeMap;

use proto_api::v1::{EndpointInfo, Trust, TrustReason};
use serde::{Deserialize, Serialize};

/// The endpoints that have one trust for one reason.
#[derive(Debug, Serialize, Deserialize)]
pub struct TrustSummary {
    pub trust: String,
    pub trust_reason: String,
    pub meaning: String,
    pub endpoints: usize,
}

impl TrustSummary {
    /// The lowest trust first. Endpoints without a reason are left out.
    pub(crate) fn of_all(endpoints: &[EndpointInfo]) -> Vec<Self> {
        let mut counts: BTreeMap<(Trust, TrustReason), usize> = BTreeMap::new();
        for endpoint in endpoints {
            let reason = endpoint.trust_reason();
            if reason != TrustReason::Unspecified {
                *counts.entry((endpoint.trust(), reason)).or_default() += 1;
            }
        }

        counts
            .into_iter()
            .map(|((trust, reason), endpoints)| Self {
                trust: trust.as_str().to_owned(),
                trust_reason: reason.as_str().to_owned(),
                meaning: meaning_of(reason).to_owned(),
                endpoints,
            })
            .collect()
    }
}

pub(crate) fn meaning_of(reason: TrustReason) -> &'static str {
    match reason {
        TrustReason::Unspecified => "the scorer gives no reason",
        TrustReason::SharedName => "several stores or clusters list an engine of this name",
        TrustReason::Stale => "the scorer is behind its store, or cut off from it",
        TrustReason::Unheard => "no ingestor receives the engine's KV events in time",
        TrustReason::UnreportedBlocks => {
            "the engine's counters show caching that no KV event has reported"
        }
        TrustReason::LostEvents => "KV events may be missing, so listed blocks may be gone",
        TrustReason::TooManyBlocks => "more blocks are listed than fit into the engine's cache",
        TrustReason::IndexFull => "the scorer's index has reached its memory limit",
        TrustReason::OtherHashes => {
            "the model's settings do not reproduce the engine's block hashes"
        }
        TrustReason::OtherTokens => "the engine makes other tokens of some requests than KVAtlas",
        TrustReason::UnknownGroup => {
            "the engine has a KV-cache group whose rule for a hit is unknown"
        }
        TrustReason::MissingGroup => {
            "KV events were missed, and the engine has not announced a KV-cache group that other \
             engines of its model have"
        }
        TrustReason::MissedEvents => "KV events were missed, and learning has not begun",
        TrustReason::UpperBound => {
            "SGLang does not announce a hybrid model's Mamba states or sliding windows, or what an elastic \
             resize makes unusable, so a match is an upper bound"
        }
        TrustReason::Learning => "KV events were missed, so the engine may hold more",
        TrustReason::WaitingChunks => {
            "LMCache has stored chunks behind a prefix that it has not announced, so the engine may \
             hold more"
        }
        TrustReason::WholeBlocks => {
            "the engine also reuses parts of blocks or windows that KVAtlas has found in no prompt"
        }
        TrustReason::Learned => "KV events were missed, and the index has recovered",
        TrustReason::ReplacedAdapter => "the match may have blocks of the adapter's old version",
        TrustReason::UnreportedRemovals => "the match is in a tier that publishes no removals",
    }
}
