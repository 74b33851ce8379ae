//! Turns a peer cluster into a routing candidate, with the load of its average engine and the round-trip time.
//!
//! Behind an Envoy without a fallback, as with `ORIGINAL_DST`, requests to a failed peer return
//! errors for up to half a second.

use pool_load::Load;
use pool_monitor::{Engine, MeanLoad, Peer};
use proto_api::v1;
use router_cost::Candidate;

use super::ranks::EngineOrRank;
use crate::prefix::ScoredPrompt;

/// Gives the candidates of peers, which are the last, their load and their prefix.
pub(super) fn apply(
    prompt: &ScoredPrompt,
    model: &str,
    targets: &[EngineOrRank<'_>],
    candidates: &mut [Candidate],
) {
    let first_peer = targets.partition_point(|target| target.engine.peer().is_none());
    let (own, peers) = candidates.split_at_mut(first_peer);

    let targets = &targets[first_peer..];
    if targets.is_empty() {
        return;
    }

    let means = Vec::from_iter(targets.iter().map(|target| target.engine.mean_load(model)));
    let measured = CandidateLoadTotals::of(own, &means);

    for ((target, candidate), mean) in targets.iter().zip(peers).zip(means) {
        let peer = target.engine;

        let ranks = mean.map_or(1, |mean| mean.ranks);
        let round_trip = peer.peer().and_then(Peer::round_trip).unwrap_or_default();
        candidate.load = mean.map(|mean| expected_load(&mean, &measured));
        candidate.spread_over(ranks, round_trip, own);

        // The peer's sample of keys may know more than this picker remembers having sent there.
        let score = prompt
            .peers
            .iter()
            .find(|score| score.cluster == peer.endpoint.name);
        let tokens = score.map_or(0, |score| score.reusable_tokens.min(prompt.prompt_tokens));
        let hit_tokens = likely_hit(tokens, own);
        let share = f64::from(hit_tokens) / f64::from(prompt.prompt_tokens.max(1));
        candidate.reusable_tokens = candidate.reusable_tokens.max(hit_tokens);
        candidate.prefix = candidate.prefix.max(share);
        candidate.attention_only_tokens = tokens.saturating_sub(candidate.reusable_tokens);
    }
}

/// How many of the `tokens` in a peer's sample it can reuse. A sample has no states or windows. So where a
/// peer matches no more than an engine here that lacks one, it is taken to hit no more than this cluster.
fn likely_hit(tokens: u32, own: &[Candidate]) -> u32 {
    let lacks_state =
        |engine: &Candidate| engine.attention_only_tokens > 0 && engine.matched_tokens() >= tokens;
    if !own.iter().any(lacks_state) {
        return tokens;
    }

    let own_hits = own.iter().map(|engine| engine.reusable_tokens);
    own_hits.fold(0, u32::max).min(tokens)
}

/// Sums over the candidates that have metrics.
#[derive(Default)]
struct CandidateLoadTotals {
    requests: f64,
    waiting: f64,
    kv_usage: f64,
}

impl CandidateLoadTotals {
    fn of(own: &[Candidate], peers: &[Option<MeanLoad>]) -> Self {
        let own = own.iter().filter_map(|candidate| candidate.load);
        let peers = peers.iter().flatten().filter(|mean| mean.has_metrics());

        let mut sums = Self::default();
        for load in own.chain(peers.map(MeanLoad::load)) {
            sums.requests += f64::from(load.waiting) + f64::from(load.running);
            sums.waiting += f64::from(load.waiting);
            sums.kv_usage += load.kv_usage;
        }
        sums
    }
}

/// The load that a request may meet at a peer's mean rank.
fn expected_load(mean: &MeanLoad, measured: &CandidateLoadTotals) -> Load {
    let mut load = mean.load();
    let deferred = mean.notes.deferred.round() as u32;
    load.waiting = load.waiting.saturating_add(deferred);

    // A peer without metrics knows only how many requests its engines have. They are taken to wait as often,
    // and to need as much KV cache, as the requests elsewhere.
    if !mean.has_metrics() && measured.requests > 0.0 {
        let scale = f64::from(load.running) / measured.requests;
        let waiting = (scale * measured.waiting) as u32;
        load.waiting = load.waiting.saturating_add(waiting);
        load.running = load.running.saturating_sub(waiting);
        load.kv_usage = (scale * measured.kv_usage).min(1.0);
    }
    load
}

/// For `kvatlas why`; `None` for an engine of this cluster.
pub(super) fn considered(engine: &Engine, candidate: &Candidate) -> Option<v1::ConsideredPeer> {
    engine.peer().map(|peer| v1::ConsideredPeer {
        name: peer.settings.name.clone(),
        delay: candidate.delay.as_secs_f32(),
    })
}
