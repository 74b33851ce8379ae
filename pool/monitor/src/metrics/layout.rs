//! Scales the gauges that cover only a part of an engine, as its [`MetricsLayout`] says.

use common_engine::MetricsLayout;
use pool_load::Load;

use super::EngineMetricsSample;

impl EngineMetricsSample {
    pub(crate) fn scale_to(&mut self, layout: &MetricsLayout) {
        if layout.has_blocks_per_rank {
            self.gpu_blocks = self.gpu_blocks.saturating_mul(self.rank_count());
        }

        self.load.running = running_in_pipeline(&self.load, layout.micro_batches);
        for (_, load) in &mut self.ranks {
            load.running = running_in_pipeline(load, layout.micro_batches);
        }
        if layout.micro_batches > 1 && !self.ranks.is_empty() {
            let running = self.ranks.iter().map(|(_, load)| load.running);
            self.load.running = running.fold(0, u32::saturating_add);
        }
    }

    /// Sets the size of each rank's KV cache. 0: unknown.
    pub(crate) fn set_rank_kv_tokens(&mut self, tokens: u32) {
        self.load.kv_tokens = tokens.saturating_mul(self.rank_count());
        for (_, load) in &mut self.ranks {
            load.kv_tokens = tokens;
        }
    }
}

/// `load` counts the running requests of one micro-batch. A queue shows that the others are as full. Without
/// one, each of them is taken to have a request less, so that an engine with free places never looks full.
fn running_in_pipeline(load: &Load, micro_batches: u32) -> u32 {
    let in_each_other = if load.queued() > 0 {
        load.running
    } else {
        load.running.saturating_sub(1)
    };
    let in_others = in_each_other.saturating_mul(micro_batches - 1);
    load.running.saturating_add(in_others)
}
