//! The traffic families for tuning and for reporting. All run on identical engines behind one router.
//!
//! Both sets have many short requests, small agents in full caches, prompts of mixed sizes in small caches,
//! and slow prefill.

use super::TrafficFamily;
use crate::fleet::engines::models::EngineModel::{Base, Fast, Large, Moe, Slow, Small};
use crate::fleet::traffic::generator::TrafficShapeOptions;

/// Requests without later turns or shared prefixes.
pub(super) const SINGLE: TrafficFamily = TrafficFamily {
    name: "",
    models: &[Base, Base, Moe, Large],
    prefixes: (1.0, 1.0),
    prefix_tokens: (1.0, 1.0),
    opening_tokens: (300.0, 2_000.0),
    spread: (0.3, 1.0),
    turns: (1.0, 1.0),
    added_tokens: (1.0, 1.0),
    reply_tokens: (80.0, 400.0),
    pause_seconds: (1.0, 1.0),
    busy: (0.6, 1.0),
    filled: (1.0, 1.0),
    details: TrafficShapeOptions::USUAL,
    engines: &[4, 4, 8, 12],
    requests: (6_000, 16_000),
    conditions: |_| {},
};

/// Agents with a common prefix, which call tools between their turns.
pub(super) const AGENTS: TrafficFamily = TrafficFamily {
    models: &[Base, Base, Small, Moe],
    prefixes: (1.0, 4.0),
    prefix_tokens: (500.0, 4_000.0),
    opening_tokens: (500.0, 3_000.0),
    turns: (6.0, 20.0),
    added_tokens: (100.0, 600.0),
    reply_tokens: (50.0, 250.0),
    pause_seconds: (2.0, 15.0),
    busy: (0.7, 0.9),
    filled: (0.7, 1.05),
    ..SINGLE
};

/// The cost is tuned on these.
pub(super) const TUNING: &[TrafficFamily] = &[
    TrafficFamily {
        name: "short chats",
        ..SINGLE
    },
    TrafficFamily {
        name: "tenants",
        prefixes: (20.0, 300.0),
        prefix_tokens: (500.0, 4_000.0),
        opening_tokens: (100.0, 800.0),
        reply_tokens: (20.0, 150.0),
        busy: (0.4, 0.8),
        ..SINGLE
    },
    TrafficFamily {
        name: "long replies",
        opening_tokens: (200.0, 1_500.0),
        reply_tokens: (600.0, 2_000.0),
        ..SINGLE
    },
    TrafficFamily {
        name: "small agents",
        ..AGENTS
    },
    TrafficFamily {
        name: "teams",
        models: &[Small, Small, Base],
        prefixes: (4.0, 30.0),
        opening_tokens: (1_000.0, 6_000.0),
        spread: (1.0, 1.5),
        turns: (2.0, 8.0),
        ..AGENTS
    },
    TrafficFamily {
        name: "slow agents",
        models: &[Slow],
        busy: (0.4, 0.8),
        filled: (0.4, 0.9),
        ..AGENTS
    },
    TrafficFamily {
        name: "assistants",
        models: &[Base, Fast, Small, Large],
        prefix_tokens: (100.0, 1_500.0),
        opening_tokens: (50.0, 500.0),
        turns: (2.0, 6.0),
        added_tokens: (20.0, 200.0),
        reply_tokens: (150.0, 500.0),
        pause_seconds: (8.0, 30.0),
        busy: (0.3, 0.8),
        ..AGENTS
    },
];

/// Never tune on these.
pub(super) const REPORTED: &[TrafficFamily] = &[
    TrafficFamily {
        name: "completions",
        opening_tokens: (500.0, 4_000.0),
        spread: (0.02, 0.4),
        reply_tokens: (30.0, 300.0),
        busy: (0.7, 1.0),
        ..SINGLE
    },
    TrafficFamily {
        name: "reasoning",
        prefix_tokens: (100.0, 1_000.0),
        opening_tokens: (100.0, 3_000.0),
        spread: (0.5, 1.2),
        reply_tokens: (1_000.0, 4_000.0),
        ..SINGLE
    },
    TrafficFamily {
        name: "documents",
        models: &[Base, Moe, Large, Fast],
        prefixes: (10.0, 100.0),
        prefix_tokens: (3_000.0, 16_000.0),
        opening_tokens: (50.0, 2_000.0),
        reply_tokens: (40.0, 400.0),
        busy: (0.3, 0.7),
        ..SINGLE
    },
    TrafficFamily {
        name: "tool loops",
        prefix_tokens: (200.0, 8_000.0),
        opening_tokens: (300.0, 5_000.0),
        turns: (10.0, 40.0),
        added_tokens: (50.0, 400.0),
        reply_tokens: (30.0, 150.0),
        pause_seconds: (1.0, 20.0),
        filled: (0.8, 1.1),
        ..AGENTS
    },
    TrafficFamily {
        name: "swarms",
        models: &[Small],
        prefixes: (2.0, 60.0),
        prefix_tokens: (300.0, 6_000.0),
        opening_tokens: (500.0, 8_000.0),
        spread: (0.9, 1.7),
        turns: (1.5, 5.0),
        reply_tokens: (100.0, 600.0),
        pause_seconds: (0.5, 8.0),
        ..AGENTS
    },
    TrafficFamily {
        name: "slow coders",
        models: &[Slow],
        prefix_tokens: (2_000.0, 10_000.0),
        opening_tokens: (300.0, 6_000.0),
        turns: (10.0, 30.0),
        added_tokens: (200.0, 1_200.0),
        reply_tokens: (100.0, 500.0),
        busy: (0.4, 0.85),
        filled: (0.3, 0.9),
        ..AGENTS
    },
    TrafficFamily {
        name: "rollouts",
        models: &[Base, Moe, Fast],
        prefixes: (10.0, 100.0),
        opening_tokens: (20.0, 500.0),
        turns: (3.0, 12.0),
        reply_tokens: (200.0, 900.0),
        pause_seconds: (0.3, 2.0),
        filled: (0.4, 0.85),
        ..AGENTS
    },
];
