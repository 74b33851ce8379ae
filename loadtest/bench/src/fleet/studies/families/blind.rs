//! Test cases in which a router cannot infer the engines' caches from its own decisions, for example
//! because some clients call the engines directly.

use super::TrafficFamily;
use super::usual::AGENTS;
use crate::fleet::engines::models::EngineModel::{Base, Small};
use crate::fleet::replay::conditions::BypassTraffic;
use crate::fleet::replay::setup::ReplaySetup;
use crate::fleet::traffic::generator::TrafficShapeOptions;

/// Agents and chats of a few applications, with some room to spare.
const SESSIONS: TrafficFamily = TrafficFamily {
    prefixes: (2.0, 20.0),
    prefix_tokens: (1_000.0, 6_000.0),
    opening_tokens: (1_000.0, 6_000.0),
    added_tokens: (200.0, 1_000.0),
    busy: (0.5, 0.8),
    filled: (0.6, 0.95),
    ..AGENTS
};

pub(super) const FAMILIES: &[TrafficFamily] = &[
    TrafficFamily {
        name: "second scheduler",
        conditions: |setup| setup.conditions.bypass = Some(BypassTraffic::SecondScheduler(0.25)),
        ..SESSIONS
    },
    TrafficFamily {
        name: "direct clients",
        conditions: |setup| setup.conditions.bypass = Some(BypassTraffic::DirectClients(0.25)),
        ..SESSIONS
    },
    TrafficFamily {
        name: "CPU tier",
        models: &[Base, Small],
        pause_seconds: (15.0, 60.0),
        filled: (1.5, 4.0),
        conditions: |setup| setup.engine.cpu_tokens = 4 * setup.engine.kv_tokens,
        ..SESSIONS
    },
    TrafficFamily {
        name: "hybrid model",
        prefixes: (10.0, 100.0),
        prefix_tokens: (2_000.0, 12_000.0),
        turns: (2.0, 8.0),
        // A block of such a model is as large as the state of a Mamba layer.
        details: TrafficShapeOptions {
            block_tokens: Some(512),
            ..TrafficShapeOptions::USUAL
        },
        conditions: |setup| setup.conditions.is_hybrid = true,
        ..SESSIONS
    },
    TrafficFamily {
        name: "rolling restart",
        busy: (0.4, 0.65),
        filled: (0.5, 0.75),
        conditions: restart_in_turn,
        ..SESSIONS
    },
    TrafficFamily {
        name: "added engines",
        busy: (0.4, 0.65),
        filled: (0.5, 0.75),
        conditions: |setup| setup.conditions.take_out(0..setup.engines / 4, 0.0..0.5),
        ..SESSIONS
    },
    TrafficFamily {
        name: "dropped reasoning",
        turns: (10.0, 30.0),
        reply_tokens: (300.0, 1_200.0),
        details: TrafficShapeOptions {
            task_turns: Some(5.0),
            ..TrafficShapeOptions::USUAL
        },
        ..SESSIONS
    },
    // Most users answer within minutes, and some after an hour.
    TrafficFamily {
        name: "long pauses",
        models: &[Base, Small],
        pause_seconds: (30.0, 120.0),
        filled: (1.5, 4.0),
        details: TrafficShapeOptions {
            pause_spread: 1.6,
            ..TrafficShapeOptions::USUAL
        },
        conditions: |setup| setup.pause_max = 7_200.0,
        ..SESSIONS
    },
];

/// Replaces all engines, one after the other, during the middle of the run.
fn restart_in_turn(setup: &mut ReplaySetup) {
    let share_of_each = 0.5 / setup.engines as f64;
    for engine in 0..setup.engines {
        let from = 0.3 + engine as f64 * share_of_each;
        let during = from..from + share_of_each / 2.0;
        setup.conditions.take_out(engine..engine + 1, during);
    }
}
