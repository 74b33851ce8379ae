//! The traces, engines and loads of the table of public traces.

use crate::fleet::engines::models::EngineModel;
use crate::fleet::replay::setup::{PAUSE_MAX, ReplaySetup};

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
    pub(crate) fn setup(&self) -> ReplaySetup {
        ReplaySetup {
            pause_max: self.pause_max,
            ..ReplaySetup::new(self.model.config(), self.engines, self.load)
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
