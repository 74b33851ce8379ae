//! The engines, traces and loads of the published table.

use std::fmt;

use clap::ValueEnum;
use simulator::engine::{Calibration, EngineConfig};

use super::setup::{PAUSE_MAX, Setup};
use crate::fleet::FleetOptions;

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
        let base = FleetOptions::default().engine(0);
        let speed = base.calibration;
        let prefill = |times: f64| Calibration {
            prefill: speed.prefill * times,
            prefill_attention: speed.prefill_attention * times,
            ..speed
        };
        let moe = Calibration {
            step: 6e-3,
            prefill: 15e-6,
            prefill_attention: 1.6e-9,
            decode: 0.15e-3,
            decode_context: 23e-9,
            ..speed
        };
        let sim = Calibration::PUBLISHED;
        let sim = Calibration {
            request: sim.request / 5.0,
            request_per_token: sim.request_per_token / 5.0,
            step: sim.step / 5.0,
            prefill: sim.prefill / 5.0,
            prefill_attention: sim.prefill_attention / 5.0,
            decode: sim.decode / 5.0,
            decode_context: sim.decode_context / 5.0,
        };
        let (calibration, kv_tokens) = match self {
            Self::Base => (speed, base.kv_tokens),
            Self::Slow => (prefill(10.0), base.kv_tokens),
            Self::Fast => (prefill(0.1), base.kv_tokens),
            Self::Small => (speed, 140_000),
            Self::Large => (speed, 2_000_000),
            Self::Moe => (moe, 750_000),
            Self::Sim => (sim, base.kv_tokens),
        };
        EngineConfig {
            calibration,
            kv_tokens,
            ..base
        }
    }
}

/// A public trace: its name, and its path below the folder of the checkouts.
pub(crate) type Source = (&'static str, &'static str);

const AGENTS: Source = ("agents", "kv-cache-tester");
const CHAT: Source = (
    "chat",
    "Mooncake/FAST25-release/traces/conversation_trace.jsonl",
);
const RAG: Source = ("rag", "RAGPulse");
const DOCS: Source = (
    "docs",
    "Mooncake/FAST25-release/traces/synthetic_trace.jsonl",
);

#[derive(Debug, Clone, Copy)]
pub(crate) struct Row {
    pub(crate) source: Source,
    pub(crate) model: EngineModel,
    pub(crate) engines: usize,
    pub(crate) load: f64,
    pub(crate) pause_max: f64,
}

const fn row(source: Source, model: EngineModel, engines: usize, load: f64) -> Row {
    Row {
        source,
        model,
        engines,
        load,
        pause_max: PAUSE_MAX,
    }
}

/// Each trace at a light load, near saturation and beyond it, and then on other engines.
pub(crate) const ROWS: [Row; 22] = {
    use EngineModel::{Base, Fast, Large, Moe, Slow, Small};
    [
        row(AGENTS, Moe, 8, 32.0),
        row(AGENTS, Moe, 8, 52.0),
        row(AGENTS, Moe, 8, 64.0),
        row(AGENTS, Base, 8, 20.0),
        row(AGENTS, Large, 8, 110.0),
        row(AGENTS, Fast, 8, 32.0),
        row(AGENTS, Moe, 16, 104.0),
        Row {
            pause_max: 600.0,
            ..row(AGENTS, Moe, 8, 72.0)
        },
        row(CHAT, Base, 8, 2.5),
        row(CHAT, Base, 8, 4.3),
        row(CHAT, Base, 8, 5.0),
        row(CHAT, Slow, 8, 0.5),
        row(CHAT, Fast, 8, 13.0),
        row(CHAT, Small, 8, 3.3),
        row(CHAT, Large, 16, 11.0),
        row(RAG, Base, 8, 20.0),
        row(RAG, Base, 8, 35.0),
        row(RAG, Base, 8, 39.0),
        row(DOCS, Base, 8, 2.5),
        row(DOCS, Base, 8, 4.4),
        row(DOCS, Base, 8, 5.2),
        row(DOCS, Large, 8, 8.0),
    ]
};

impl Row {
    pub(super) fn setup(&self) -> Setup {
        Setup {
            pause_max: self.pause_max,
            ..Setup::new(self.model.config(), self.engines, self.load)
        }
    }

    pub(crate) fn name(&self) -> String {
        let (trace, model) = (self.source.0, self.model);
        let mut name = format!("{trace}, {} {model}, {}", self.engines, self.load);
        if self.pause_max != PAUSE_MAX {
            name.push_str(", long pauses");
        }
        name
    }
}
