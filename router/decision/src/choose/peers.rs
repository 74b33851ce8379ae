//! A peer as a candidate. It costs what its mean engine would, and the round trip to it.

use proto_api::v1;
use router_cost::Candidate;
use router_monitor::{Engine, Peer};

use super::ranks::Target;
use crate::prefix::ScoredPrompt;

/// Gives the candidates of peers, which are the last, their load and their prefix.
pub(super) fn apply(
    prompt: &ScoredPrompt,
    model: &str,
    targets: &[Target<'_>],
    candidates: &mut [Candidate],
) {
    let first_peer = targets.partition_point(|target| target.engine.peer().is_none());
    let (own, peers) = candidates.split_at_mut(first_peer);

    for (target, candidate) in targets[first_peer..].iter().zip(peers) {
        let peer = target.engine;

        let mean = peer.mean_load(model);
        let ranks = mean.map_or(1, |mean| mean.ranks);
        let round_trip = peer.peer().and_then(Peer::round_trip).unwrap_or_default();
        candidate.load = mean.map(|mean| mean.load());
        candidate.spread_over(ranks, round_trip, own);

        // The peer's sample of keys may know more than this picker remembers having sent there.
        let row = prompt
            .peers
            .iter()
            .find(|row| row.cluster == peer.endpoint.name);
        let tokens = row.map_or(0, |row| row.reusable_tokens.min(prompt.prompt_tokens));
        let share = f64::from(tokens) / f64::from(prompt.prompt_tokens.max(1));
        candidate.reusable_tokens = candidate.reusable_tokens.max(tokens);
        candidate.prefix = candidate.prefix.max(share);
    }
}

/// For `kvatlas why`; `None` for an engine of this cluster.
pub(super) fn considered(engine: &Engine, candidate: &Candidate) -> Option<v1::ConsideredPeer> {
    engine.peer().map(|peer| v1::ConsideredPeer {
        name: peer.settings.name.clone(),
        delay: candidate.delay.as_secs_f32(),
    })
}
