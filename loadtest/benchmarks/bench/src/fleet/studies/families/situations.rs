//! Test cases for operating conditions that the random fleets do not cover. Each case changes one thing
//! about the same chats. KVAtlas must not be slower than routing by load or round robin in any.

use super::TrafficFamily;
use super::usual::SINGLE;
use crate::fleet::engines::models::EngineModel::Base;
use crate::fleet::traffic::generator::TrafficShapeOptions;

/// Customers with contexts of their own, whose questions are all new.
const CHATS: TrafficFamily = TrafficFamily {
    models: &[Base],
    engines: &[8],
    requests: (3_000, 3_000),
    prefixes: (150.0, 150.0),
    prefix_tokens: (6_000.0, 6_000.0),
    opening_tokens: (1_000.0, 1_400.0),
    spread: (0.1, 0.1),
    reply_tokens: (200.0, 250.0),
    busy: (0.5, 0.75),
    details: TrafficShapeOptions {
        reply_spread: 0.0,
        ..TrafficShapeOptions::USUAL
    },
    ..SINGLE
};

const ONE_CONTEXT: TrafficFamily = TrafficFamily {
    prefixes: (1.0, 1.0),
    ..CHATS
};

/// Where llm-d's guide advises disaggregated prefill: prompts are ten times as long as replies.
const LONG_NEW_PROMPTS: TrafficFamily = TrafficFamily {
    prefix_tokens: (1.0, 1.0),
    opening_tokens: (5_000.0, 5_000.0),
    reply_tokens: (500.0, 500.0),
    busy: (0.6, 0.6),
    ..CHATS
};

/// Leaves room for engines that are slow or away.
const LIGHT_CHATS: TrafficFamily = TrafficFamily {
    busy: (0.4, 0.55),
    ..CHATS
};

/// Large blocks keep the simulation of a large pool small.
const LARGE_POOL: TrafficFamily = TrafficFamily {
    details: TrafficShapeOptions {
        block_tokens: Some(512),
        ..CHATS.details
    },
    ..LIGHT_CHATS
};

pub(super) const FAMILIES: &[TrafficFamily] = &[
    TrafficFamily {
        name: "own contexts",
        ..CHATS
    },
    TrafficFamily {
        name: "half share a context",
        details: TrafficShapeOptions {
            common_share: 0.5,
            ..CHATS.details
        },
        ..CHATS
    },
    TrafficFamily {
        name: "all prompts new",
        prefix_tokens: (1.0, 1.0),
        opening_tokens: (3_000.0, 5_000.0),
        ..CHATS
    },
    TrafficFamily {
        name: "long new prompts",
        ..LONG_NEW_PROMPTS
    },
    TrafficFamily {
        name: "long new prompts, 4 prefill engines",
        conditions: |setup| setup.conditions.prefill_engines = 4,
        ..LONG_NEW_PROMPTS
    },
    TrafficFamily {
        name: "short prompts",
        prefix_tokens: (192.0, 192.0),
        opening_tokens: (100.0, 150.0),
        ..CHATS
    },
    TrafficFamily {
        name: "mixed replies",
        details: TrafficShapeOptions::USUAL,
        ..CHATS
    },
    TrafficFamily {
        name: "burst",
        opening_tokens: (100.0, 150.0),
        requests: (300, 300),
        conditions: |setup| setup.load = 300.0,
        ..ONE_CONTEXT
    },
    TrafficFamily {
        name: "cold start",
        requests: (500, 500),
        ..CHATS
    },
    TrafficFamily {
        name: "one slow engine",
        conditions: |setup| setup.conditions.slow_engines = 1,
        ..LIGHT_CHATS
    },
    TrafficFamily {
        name: "two kinds of engines",
        conditions: |setup| setup.conditions.slow_engines = 4,
        ..LIGHT_CHATS
    },
    TrafficFamily {
        name: "two engines removed",
        conditions: |setup| setup.conditions.take_out(0..2, 0.4..f64::INFINITY),
        ..LIGHT_CHATS
    },
    TrafficFamily {
        name: "two engines restarted",
        conditions: |setup| setup.conditions.take_out(0..2, 0.4..0.5),
        ..LIGHT_CHATS
    },
    TrafficFamily {
        name: "metrics 5 s old",
        conditions: |setup| setup.conditions.scrape_seconds = 5.0,
        ..CHATS
    },
    TrafficFamily {
        name: "no metrics",
        conditions: |setup| setup.conditions.engines_without_metrics = 8,
        ..CHATS
    },
    TrafficFamily {
        name: "no metrics of two engines",
        conditions: |setup| setup.conditions.engines_without_metrics = 2,
        ..CHATS
    },
    TrafficFamily {
        name: "events 2 s late",
        conditions: |setup| setup.conditions.event_seconds = 2.0,
        ..CHATS
    },
    TrafficFamily {
        name: "32 adapters, 4 slots",
        details: TrafficShapeOptions {
            adapters: 32,
            ..CHATS.details
        },
        conditions: |setup| setup.engine.max_loras = 4,
        ..LIGHT_CHATS
    },
    TrafficFamily {
        name: "8 pickers",
        conditions: |setup| setup.pickers.count = 8,
        ..CHATS
    },
    TrafficFamily {
        name: "8 pickers, all share a context",
        conditions: |setup| setup.pickers.count = 8,
        ..ONE_CONTEXT
    },
    TrafficFamily {
        name: "1,000 engines",
        engines: &[1_000],
        prefixes: (18_750.0, 18_750.0),
        requests: (20_000, 20_000),
        ..LARGE_POOL
    },
];
