//! The load of the ranks behind an address of SGLang, whose metrics have the ranks of one node.
//!
//! On several nodes, one port serves more ranks than its metrics have. With a port for each rank, a
//! node's first port has the metrics of its neighbours too, and the other ports have none.

use std::ops::Range;

use pool_load::Load;
use serde::Deserialize;

use super::EngineMetricsSample;

/// SGLang's answer at [`RankLoads::PATH`].
#[derive(Debug, Default, Deserialize)]
pub(crate) struct RankLoads {
    loads: Vec<RankLoad>,
}

#[derive(Debug, Deserialize)]
struct RankLoad {
    dp_rank: u32,
    num_running_reqs: u32,
    num_waiting_reqs: u32,
    #[serde(default)]
    token_usage: f64,
    #[serde(default)]
    max_total_num_tokens: u32,
    disaggregation: Option<TransferQueues>,
}

/// The waiting requests that wait for the other engine of their pair.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct TransferQueues {
    prefill_bootstrap_queue_reqs: u32,
    decode_transfer_queue_reqs: u32,
}

impl RankLoads {
    pub(crate) const PATH: &str = "/v1/loads";

    /// The size of one rank's whole KV cache. 0: unknown.
    pub(crate) fn rank_kv_tokens(&self) -> u32 {
        self.of(0).map_or(0, |load| load.kv_tokens)
    }

    /// An address counts its ranks from 0, so a rank's own port calls it 0.
    fn of(&self, number: u32) -> Option<Load> {
        let load = self.loads.iter().find(|load| load.dp_rank == number)?;
        let deferred = load.disaggregation.as_ref().map_or(0, |queues| {
            let bootstrap = queues.prefill_bootstrap_queue_reqs;
            bootstrap.saturating_add(queues.decode_transfer_queue_reqs)
        });

        Some(Load {
            waiting: load.num_waiting_reqs,
            deferred: deferred.min(load.num_waiting_reqs),
            running: load.num_running_reqs,
            kv_usage: load.token_usage.clamp(0.0, 1.0),
            kv_tokens: load.max_total_num_tokens,
            ..Load::default()
        })
    }
}

impl EngineMetricsSample {
    pub(crate) fn has_all(&self, ranks: Range<u32>) -> bool {
        let known = self.rank_numbers().filter(|rank| ranks.contains(rank));
        known.count() == ranks.len()
    }

    /// The sample for exactly these ranks. One that neither the metrics nor `others` have is taken to
    /// be as busy as the rest. `None` if they have no rank at all.
    pub(crate) fn for_ranks(&self, ranks: Range<u32>, others: &RankLoads) -> Option<Self> {
        let reply_tokens = self.load.reply_tokens;
        let load_of = |rank: u32| {
            let in_metrics = self.ranks.iter().find(|(known, _)| *known == rank);
            let load = in_metrics
                .map(|(_, load)| *load)
                .or_else(|| others.of(rank - ranks.start))?;
            Some(Load {
                reply_tokens,
                ..load
            })
        };

        let known: Vec<_> = ranks.clone().filter_map(load_of).collect();
        let mean = total(known.iter().copied())?.per_rank(known.len() as u32);
        let loads: Vec<_> = ranks
            .clone()
            .map(|rank| (rank, load_of(rank).unwrap_or(mean)))
            .collect();

        Some(Self {
            load: total(loads.iter().map(|(_, load)| *load))?,
            gpu_blocks: (self.gpu_blocks / self.rank_count()).saturating_mul(loads.len() as u32),
            ranks: loads,
            // The counters of another node's ranks are missing.
            counts_tokens: self.counts_tokens && self.has_all(ranks),
            ..self.clone()
        })
    }
}

/// The sums of the ranks' requests and caches, and the mean of their usage. `None` without a rank.
fn total(loads: impl ExactSizeIterator<Item = Load>) -> Option<Load> {
    let count = loads.len() as f64;
    let mut total = loads.reduce(|sum, load| Load {
        waiting: sum.waiting.saturating_add(load.waiting),
        deferred: sum.deferred.saturating_add(load.deferred),
        running: sum.running.saturating_add(load.running),
        kv_usage: sum.kv_usage + load.kv_usage,
        kv_tokens: sum.kv_tokens.saturating_add(load.kv_tokens),
        tier_tokens: sum.tier_tokens.saturating_add(load.tier_tokens),
        ..sum
    })?;

    total.kv_usage /= count;
    Some(total)
}
