//! The result of comparing engines for a request: the chosen engine, its fallbacks, and the reason.

use std::net::SocketAddr;
use std::sync::Arc;

use pool_monitor::{Attempt, Engine};
use proto_api::v1;
use router_cost::{Candidate, Cost};

use super::ranks::Rank;
use crate::P2pSource;
use crate::memory::Placement;
use crate::memory::in_flight::InFlightGuard;
use crate::memory::prefixes::PendingPrefix;
use crate::stats::PickReason;

/// The best engine of one role, and why it is the best.
pub(crate) struct Assignment {
    /// The engine and then its fallbacks, so never empty. Each has the tokens that it need not compute,
    /// unless those depend on a rank that the engine chooses.
    pub(crate) predicted: Vec<(Arc<Engine>, Option<u32>)>,
    /// Set if the request names a data-parallel rank.
    pub(crate) rank: Option<Rank>,
    /// Set if the engine is told to fetch a prefix.
    pub(crate) source: Option<P2pSource>,
    /// The length of the prompt as the engine renders it.
    pub(crate) prompt_tokens: u32,
    /// Tokens of the prompt that the engine neither has cached nor fetches.
    pub(crate) missing_tokens: u32,

    pub(crate) reason: PickReason,
    /// The chosen candidate, the next best one, and some more.
    pub(crate) considered: Vec<ComparedEndpoint>,
    /// Only peers would meet the request's objective.
    pub(crate) is_late_here: bool,

    /// `None` if the request's outcome will say nothing about the engine's health.
    pub(crate) attempt: Option<Attempt>,
    pub(crate) in_flight: InFlightGuard,
    pub(crate) pending_prefix: PendingPrefix,
}

/// An endpoint that the request could have gone to, for `kvatlas why`.
pub(crate) struct ComparedEndpoint {
    pub(crate) address: SocketAddr,
    pub(crate) candidate: Candidate,
    pub(crate) cost: Cost,
    pub(crate) peer: Option<v1::ConsideredPeer>,
}

impl Assignment {
    pub(crate) fn engine(&self) -> &Arc<Engine> {
        &self.predicted[0].0
    }

    /// The tokens that the engine is predicted to report as cached.
    pub(crate) fn predicted_tokens(&self) -> Option<u32> {
        self.predicted[0].1
    }

    pub(crate) fn placement(&self) -> Placement {
        Placement {
            engine: self.engine().candidate_id(),
            rank: self.rank.map(|rank| rank.id),
        }
    }

    /// Leaves the choice of a rank to the engine.
    pub(super) fn omit_rank(&mut self) {
        if self.rank.take().is_some() {
            let engine = Arc::clone(self.engine());
            self.pending_prefix.move_to(&engine);
            self.predicted[0].1 = None;
        }
    }

    /// Drops the fallbacks whose weights match those of `kv_source` worse than the engine's do. Envoy names
    /// the same KV source to every fallback.
    pub(super) fn keep_fallbacks_for(&mut self, kv_source: &Engine) {
        let chosen = self.engine().id;
        let accepted = self.engine().compare_weights(kv_source);
        self.predicted.retain(|(engine, _)| {
            engine.id == chosen || engine.compare_weights(kv_source) <= accepted
        });
    }

    /// A prefill engine computes the prompt, so this engine neither computes nor fetches it.
    pub(super) fn leave_prompt_to_prefill_engine(&mut self) {
        self.in_flight.prefilled_elsewhere();
        if self.source.take().is_some() {
            self.predicted[0].1 = None;
        }
    }
}
