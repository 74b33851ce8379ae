//! The kinds of engines, and how long their work takes.
//!
//! | input of *base* | source |
//! |---|---|
//! | KV cache, blocks; batches | the benchmark that llm-d has published; vLLM's defaults |
//! | step | the published time between tokens at 3 requests/s, less what its few sequences cost |
//! | decoding | 256 KiB of KV per token, read at 90 % of two H100's 3.35 TB/s each |
//! | prefill, attention | 62.4 GFLOP a token and 2.1 MFLOP a pair, at half of 2 x 989 TFLOP/s |

use std::fmt;

use clap::ValueEnum;
use simulator::engine::{EngineConfig, StepCostModel};

/// Qwen3-32B on two H100, in seconds.
const BASE_SPEED: StepCostModel = StepCostModel {
    // vLLM's queue does not count requests that are still being tokenised.
    request: 0.0,
    request_per_token: 0.0,
    step: 0.0198,
    prefill: 63.1e-6,
    prefill_attention: 2.12e-9,
    decode: 0.0,
    decode_context: 43.5e-9,
};

const BASE_KV_TOKENS: usize = 307_328;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum EngineModel {
    /// Qwen3-32B on two H100, as in the published benchmark.
    Base,
    /// As base, but prompts take ten times as long.
    Slow,
    /// As base, but prompts take a tenth of the time.
    Fast,
    /// As base, with a KV cache of 140,000 tokens.
    Small,
    /// As base, with a KV cache of 2,000,000 tokens.
    Large,
    /// Assumed figures of a small mixture of experts.
    Moe,
    /// `loadtest-engine-sim --speed 5`.
    Sim,
}

impl fmt::Display for EngineModel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}

impl EngineModel {
    /// Of the KV cache: that of Qwen3-30B-A3B for the mixture of experts, and otherwise of Qwen3-32B.
    pub(crate) fn bytes_per_token(self) -> f64 {
        1_024.0 * if self == Self::Moe { 96.0 } else { 256.0 }
    }

    pub(crate) fn config(self) -> EngineConfig {
        let moe = StepCostModel {
            step: 6e-3,
            prefill: 15e-6,
            prefill_attention: 1.6e-9,
            decode: 0.15e-3,
            decode_context: 23e-9,
            ..BASE_SPEED
        };
        let (calibration, kv_tokens) = match self {
            Self::Base => (BASE_SPEED, BASE_KV_TOKENS),
            Self::Slow => (with_prefill(BASE_SPEED, 10.0), BASE_KV_TOKENS),
            Self::Fast => (with_prefill(BASE_SPEED, 0.1), BASE_KV_TOKENS),
            Self::Small => (BASE_SPEED, 140_000),
            Self::Large => (BASE_SPEED, 2_000_000),
            Self::Moe => (moe, 750_000),
            Self::Sim => (slowed(StepCostModel::PUBLISHED, 0.2), BASE_KV_TOKENS),
        };
        EngineConfig {
            calibration,
            kv_tokens,
            max_loras: 0,
            ..EngineConfig::default()
        }
    }
}

/// An engine that takes `times` as long for everything.
pub(crate) fn slowed(speed: StepCostModel, times: f64) -> StepCostModel {
    StepCostModel {
        request: speed.request * times,
        request_per_token: speed.request_per_token * times,
        step: speed.step * times,
        decode: speed.decode * times,
        decode_context: speed.decode_context * times,
        ..with_prefill(speed, times)
    }
}

/// An engine that takes `times` as long for prompts.
pub(crate) fn with_prefill(speed: StepCostModel, times: f64) -> StepCostModel {
    StepCostModel {
        prefill: speed.prefill * times,
        prefill_attention: speed.prefill_attention * times,
        ..speed
    }
}
