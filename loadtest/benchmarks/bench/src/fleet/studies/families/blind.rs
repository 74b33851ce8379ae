//! Test cases in which a router cannot infer the engines' caches from its own decisions, for example
//! because some clients call the engines directly.

use super::TrafficFamily;
use super::usual::AGENTS;
use crate::fleet::engines::models::EngineModel::{Base, Small};
use crate::fleet::replay::conditions::BypassTraffic;
use crate::fleet::replay::setup::{ReplaySetup, RequestForm};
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

/// A block of a hybrid model is as large as the state of a Mamba layer.
const HYBRID: TrafficShapeOptions = TrafficShapeOptions {
    block_tokens: Some(512),
    ..TrafficShapeOptions::USUAL
};

/// Prefixes that a hybrid engine must see twice before they hit, and that are used only a few times.
///
/// Every pause outlasts the pickers' speculation, which would hide what the index says. The load is moderate,
/// because it is set as if every repeated token were cached.
const SHORT_LIVED: TrafficFamily = TrafficFamily {
    turns: (4.0, 8.0),
    pause_seconds: (1.0, 10.0),
    busy: (0.25, 0.5),
    filled: (0.2, 0.5),
    details: TrafficShapeOptions {
        pause_min: 5.5,
        ..HYBRID
    },
    ..SESSIONS
};

/// Each document gets a few independent questions.
pub(super) const HYBRID_DOCUMENTS: TrafficFamily = TrafficFamily {
    name: "hybrid documents",
    prefixes: (1.0, 1.0),
    prefix_tokens: (1.0, 1.0),
    opening_tokens: (3_000.0, 8_000.0),
    spread: (0.2, 0.5),
    details: TrafficShapeOptions {
        passing_tokens: Some(600.0),
        has_history: false,
        ..SHORT_LIVED.details
    },
    conditions: |setup| expose_first_uses(setup, RequestForm::Text),
    ..SHORT_LIVED
};

/// Retrieved passages follow a chat's newest question, and are left out of its history.
pub(super) const HYBRID_RETRIEVAL: TrafficFamily = TrafficFamily {
    name: "hybrid retrieval",
    prefixes: (1.0, 4.0),
    prefix_tokens: (1_000.0, 2_000.0),
    opening_tokens: (2_000.0, 4_000.0),
    spread: (0.2, 0.5),
    added_tokens: (100.0, 400.0),
    details: TrafficShapeOptions {
        passing_tokens: Some(750.0),
        ..SHORT_LIVED.details
    },
    conditions: |setup| expose_first_uses(setup, RequestForm::Chat),
    ..SHORT_LIVED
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
        details: HYBRID,
        conditions: |setup| setup.conditions.is_hybrid = true,
        ..SESSIONS
    },
    HYBRID_DOCUMENTS,
    HYBRID_RETRIEVAL,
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

/// A hybrid fleet in which all requests are measured. The `form` has no session ID to keep them together.
fn expose_first_uses(setup: &mut ReplaySetup, form: RequestForm) {
    setup.conditions.is_hybrid = true;
    setup.warm_up = 0.0;
    setup.clients.form = form;
}

/// Replaces all engines, one after the other, during the middle of the run.
fn restart_in_turn(setup: &mut ReplaySetup) {
    let share_of_each = 0.5 / setup.engines as f64;
    for engine in 0..setup.engines {
        let from = 0.3 + engine as f64 * share_of_each;
        let during = from..from + share_of_each / 2.0;
        setup.conditions.take_out(engine..engine + 1, during);
    }
}
