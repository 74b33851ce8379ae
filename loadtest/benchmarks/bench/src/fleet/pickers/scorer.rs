//! A scorer that answers from a simulation's caches, at once and without a tokenizer.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use common_live::LiveViewHub;
use proto_api::{Failure, FailureKind, v1};
use proto_model::ATTENTION_ONLY_WEIGHT;
use router_decision::{ScorerApi, ScorerRequest, stable_hash};
use tokio::sync::{mpsc, oneshot};

use super::pool::{Pool, number_in, peer_name};

/// A scorer's default weight of a block in host memory.
const CPU_WEIGHT: f64 = 0.8;

/// What a simulation knows of the engines' caches.
pub(crate) trait Index {
    fn lookup(&mut self, now: Duration, query: &Query) -> PrefixLookupResult;

    /// Takes a picker's route to an engine.
    fn record(&mut self, now: Duration, engine: usize, route: v1::RecordRouteRequest);
}

pub(crate) struct Query {
    /// The number of the request.
    pub(crate) request: usize,
    pub(crate) cluster: usize,
    /// Asks for the match of these keys with estimated routes.
    pub(crate) text_keys: Option<Vec<u64>>,
}

pub(crate) struct PrefixLookupResult {
    pub(crate) prompt_tokens: u32,
    /// 0 for text keys.
    pub(crate) block_tokens: u32,
    /// The whole blocks that were looked up.
    pub(crate) blocks: u32,
    /// What a route for this prompt is to have.
    pub(crate) keys: Vec<u64>,
    pub(crate) is_hybrid: bool,
    /// By engine.
    pub(crate) held: Vec<CachedPrefixBlocks>,
    /// By cluster: the tokens that its sample of keys promises. Empty without peers.
    pub(crate) at_peers: Vec<u32>,
}

/// The leading blocks of a prompt at one engine.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct CachedPrefixBlocks {
    pub(crate) on_gpu: u32,
    pub(crate) in_tier: u32,
    /// By recorded routes.
    pub(crate) routed: u32,
    /// On the GPU, with a state or without. Only with a hybrid model is this more than `on_gpu`.
    pub(crate) attention: u32,
}

/// Passes calls to the simulation, which owns the caches.
pub(super) struct SimulatedScorer {
    pub(super) cluster: usize,
    pub(super) has_events: bool,
    /// Several pickers record their routes in its index.
    pub(super) is_shared: bool,
    pub(super) names_best_holders: bool,
    pub(super) hub: Option<Arc<LiveViewHub>>,
    pub(super) calls: mpsc::Sender<QueuedScorerCall>,
}

pub(super) enum QueuedScorerCall {
    Score {
        query: Query,
        /// `None` asks about all engines.
        best_holders: Option<BestHoldersQuery>,
        response: oneshot::Sender<v1::ScoreResponse>,
    },
    Record(v1::RecordRouteRequest),
}

/// Asks about the `named` engines, and about the `count` engines with the best prefixes.
pub(super) struct BestHoldersQuery {
    named: Vec<usize>,
    count: usize,
    seed: u64,
}

#[async_trait]
impl ScorerApi for SimulatedScorer {
    async fn score(
        &self,
        asked: &ScorerRequest,
        _: Duration,
    ) -> Result<v1::ScoreResponse, Failure> {
        let request = &asked.request;
        let query = Query {
            request: request.request_id.parse().expect("ids are numbers"),
            cluster: self.cluster,
            text_keys: (!self.has_events)
                .then(|| request.text_keys.clone().unwrap_or_default().keys),
        };

        let named = asked.candidates.iter();
        let is_partial = self.names_best_holders && request.best_holders > 0;
        let best_holders = is_partial.then(|| BestHoldersQuery {
            named: named.map(|engine| number_in(&engine.to_string())).collect(),
            count: request.best_holders as usize,
            seed: request.seed,
        });

        let (response, answered) = oneshot::channel();
        let call = QueuedScorerCall::Score {
            query,
            best_holders,
            response,
        };
        self.calls.send(call).await.map_err(|_| ended())?;
        let answer = answered.await.map_err(|_| ended())?;
        if self.has_events {
            return Ok(answer);
        }

        // Without events, a scorer counts the tokens and knows no block size. It matches only the text.
        let estimate = |by_text: v1::EndpointScore| v1::EndpointScore {
            address: by_text.address,
            cluster: by_text.cluster,
            estimated_blocks: by_text.matched_blocks,
            profile: v1::Profile::Text.into(),
            ..Default::default()
        };
        Ok(v1::ScoreResponse {
            prompt_tokens: answer.prompt_tokens,
            estimated_prompt_tokens: request
                .text_keys
                .as_ref()
                .map_or(0, |_| answer.prompt_tokens),
            unknown_candidates: asked.candidates.iter().map(ToString::to_string).collect(),
            unlisted_blocks: is_partial.then_some(0),
            endpoints: answer.endpoints.into_iter().map(estimate).collect(),
            ..Default::default()
        })
    }

    async fn record(&self, route: v1::RecordRouteRequest, _: Duration) -> Result<(), Failure> {
        self.calls
            .send(QueuedScorerCall::Record(route))
            .await
            .map_err(|_| ended())
    }

    async fn remove_endpoint(
        &self,
        _: v1::RemoveEndpointRequest,
        _: Duration,
    ) -> Result<(), Failure> {
        Ok(())
    }

    fn hub(&self) -> Option<Arc<LiveViewHub>> {
        self.hub.clone()
    }

    fn knows_only_own_routes(&self, _: &str) -> bool {
        !self.has_events && !self.is_shared
    }

    async fn is_serving(&self) -> bool {
        true
    }
}

fn ended() -> Failure {
    Failure::new(FailureKind::Unavailable, "the simulation has ended")
}

impl QueuedScorerCall {
    /// `pools` are by cluster.
    pub(super) fn serve(self, now: Duration, pools: &[Pool], index: &mut dyn Index) {
        match self {
            Self::Score {
                query,
                best_holders,
                response,
            } => {
                let lookup = index.lookup(now, &query);
                // The request's client may have left.
                let _ = response.send(lookup.into_response(&pools[query.cluster], best_holders));
            }
            Self::Record(route) => {
                let engine = number_in(&route.address);
                if pools.iter().any(|pool| pool.has(engine, &route.address)) {
                    index.record(now, engine, route);
                }
            }
        }
    }
}

impl CachedPrefixBlocks {
    fn hit(self) -> u32 {
        self.on_gpu.max(self.in_tier).max(self.routed)
    }

    /// The attention blocks beyond the hit.
    fn attention_only(self) -> u32 {
        self.attention.saturating_sub(self.hit())
    }

    fn weighted(self) -> f64 {
        f64::from(self.hit()) + ATTENTION_ONLY_WEIGHT * f64::from(self.attention_only())
    }
}

impl BestHoldersQuery {
    /// Keeps the engines that are asked about, and returns the longest hit of any other.
    fn select(&self, engines: &mut Vec<usize>, held: &[CachedPrefixBlocks]) -> u32 {
        let is_named = |engine: &usize| self.named.contains(engine);
        engines.retain(|engine| held[*engine].weighted() > 0.0);
        engines.sort_by_cached_key(|engine| {
            // Positive floats have the order of their bits.
            let weighted = held[*engine].weighted().to_bits();
            let tie = stable_hash(&(self.seed, engine));
            (Reverse(weighted), !is_named(engine), tie)
        });

        // The best hit is listed even if many holders have more attention blocks.
        let best_hit = (0..engines.len()).min_by_key(|at| Reverse(held[engines[*at]].hit()));
        if let Some(at) = best_hit {
            engines[..=at].rotate_right(1);
        }

        let unlisted = engines.iter().skip(self.count).filter(|it| !is_named(it));
        let unlisted_blocks = unlisted
            .map(|engine| held[*engine].hit())
            .max()
            .unwrap_or(0);

        engines.truncate(self.count);
        engines.retain(|engine| !is_named(engine));
        engines.extend(&self.named);
        unlisted_blocks
    }
}

impl PrefixLookupResult {
    /// The tokens that cached blocks save. An engine computes at least the last token.
    pub(crate) fn tokens(&self, blocks: u32) -> u32 {
        blocks.min(self.prompt_tokens.saturating_sub(1) / self.block_tokens.max(1))
            * self.block_tokens
    }

    /// An engine's result with `weighted_tokens`, which only schedulers read. It has no address.
    pub(crate) fn weighted_row(&self, engine: usize) -> v1::EndpointScore {
        let row = self.row("", self.held[engine]);
        let weighted_hit = row.score * f64::from(self.prompt_tokens);
        row.weighted(weighted_hit)
    }

    fn into_response(
        self,
        pool: &Pool,
        best_holders: Option<BestHoldersQuery>,
    ) -> v1::ScoreResponse {
        let mut engines = pool.present();
        let unlisted_blocks = best_holders.map(|best| best.select(&mut engines, &self.held));

        // Holders without a hit follow all hits.
        engines.sort_by_key(|engine| {
            self.held[*engine].hit() == 0 && self.held[*engine].attention > 0
        });

        let engine_row = |engine| self.row(pool.address_of(engine), self.held[engine]);
        let peer_row = |(cluster, tokens): (usize, &u32)| v1::EndpointScore {
            cluster: peer_name(cluster),
            reusable_tokens: *tokens,
            ..Default::default()
        };

        v1::ScoreResponse {
            prompt_tokens: self.prompt_tokens,
            prompt_blocks: self.blocks,
            endpoints: engines.into_iter().map(engine_row).collect(),
            peers: self.at_peers.iter().enumerate().map(peer_row).collect(),
            unlisted_blocks,
            route_keys: vec![v1::RouteKeys {
                profile: v1::Profile::Content.into(),
                block_size: self.block_tokens,
                keys: self.keys,
            }],
            trace: self.is_hybrid.then(|| v1::PrefixTrace {
                hybrid: true,
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    fn row(&self, address: &str, held: CachedPrefixBlocks) -> v1::EndpointScore {
        let reusable_tokens = self.tokens(held.hit());
        let gpu = self.tokens(held.on_gpu.max(held.routed));
        let cpu = reusable_tokens - gpu;
        let weighted_tokens = f64::from(gpu) + CPU_WEIGHT * f64::from(cpu);

        v1::EndpointScore {
            address: address.to_owned(),
            matched_blocks: held.hit(),
            matched_tokens: (held.hit() + held.attention_only()) * self.block_tokens,
            reusable_tokens,
            speculative_tokens: reusable_tokens - self.tokens(held.on_gpu.max(held.in_tier)),
            servable_tokens: self.tokens(held.in_tier),
            by_medium: Some(v1::MediumTokens {
                gpu,
                cpu,
                ..Default::default()
            }),
            score: weighted_tokens / f64::from(self.prompt_tokens.max(1)),
            trust: v1::Trust::Exact.into(),
            block_size: self.block_tokens,
            profile: v1::Profile::Content.into(),
            ..Default::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fleet::pickers::RouterDeploymentSetup;

    /// Of a hybrid model, and 40 blocks of 100 tokens.
    fn lookup(held: Vec<CachedPrefixBlocks>) -> PrefixLookupResult {
        PrefixLookupResult {
            prompt_tokens: 4_000,
            block_tokens: 100,
            blocks: 40,
            keys: Vec::new(),
            is_hybrid: true,
            held,
            at_peers: Vec::new(),
        }
    }

    /// The answer about engines with these hits and attention blocks.
    fn answer(engines: &[(u32, u32)], best_holders: Option<usize>) -> v1::ScoreResponse {
        let held = engines
            .iter()
            .map(|&(on_gpu, attention)| CachedPrefixBlocks {
                on_gpu,
                attention,
                ..CachedPrefixBlocks::default()
            });

        let pool = Pool::new(&RouterDeploymentSetup::new(engines.len(), 1, 0), 0);
        let best_holders = best_holders.map(|count| BestHoldersQuery {
            named: Vec::new(),
            count,
            seed: 1,
        });
        lookup(held.collect()).into_response(&pool, best_holders)
    }

    fn listed(response: &v1::ScoreResponse) -> Vec<usize> {
        let rows = response.endpoints.iter();
        rows.map(|row| number_in(&row.address)).collect()
    }

    #[test]
    fn hybrid_score_is_cut_to_the_hit_except_for_matched_tokens() {
        let response = answer(&[(0, 30), (10, 20)], None);

        assert_eq!(listed(&response), [1, 0]);
        let figures = |row: &v1::EndpointScore| {
            (
                row.matched_tokens,
                row.matched_blocks,
                row.reusable_tokens,
                row.score,
            )
        };
        assert_eq!(figures(&response.endpoints[0]), (2_000, 10, 1_000, 0.25));
        assert_eq!(figures(&response.endpoints[1]), (3_000, 0, 0, 0.0));
    }

    #[test]
    fn weighted_tokens_discount_the_cpu_tier_and_attention_only_blocks() {
        let held = CachedPrefixBlocks {
            on_gpu: 10,
            in_tier: 20,
            routed: 0,
            attention: 30,
        };

        let row = lookup(vec![held]).weighted_row(0);

        assert_eq!(row.weighted_tokens, Some(1_000 + 800 + 900));
    }

    #[test]
    fn hybrid_best_holders_are_the_best_hit_and_the_longest_weighted_matches() {
        let engines = [(0, 30), (5, 5), (0, 20), (8, 8), (6, 6), (0, 0)];

        let response = answer(&engines, Some(2));

        assert_eq!(listed(&response), [3, 0]);
        assert_eq!(response.unlisted_blocks, Some(6));
    }
}
