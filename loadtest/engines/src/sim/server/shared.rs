//! What the driver and the connections of one engine share.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, MutexGuard};

use serde::{Deserialize, Serialize};
use tokio::sync::{mpsc, watch};

use super::SimConfig;
use super::driver::Command;
use super::metrics::RequestMetrics;
use crate::sim::engine::{Load, Totals};

/// How many requests `/debug/truth` remembers.
const HISTORY: usize = 100_000;

/// The injected faults, by default none. `PUT /debug/faults` replaces all of them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Faults {
    /// Cuts every response's connection after this many tokens.
    pub(crate) die_after_tokens: Option<usize>,
    /// Stalls every response after this many tokens, until the fault is removed.
    pub(crate) hold_after_tokens: Option<usize>,
    /// Connections are accepted, but nothing is answered and nothing computed.
    pub(crate) frozen: bool,
    /// Delays every first token, in real milliseconds.
    pub(crate) first_token_delay_ms: u64,
    /// Requests and health checks are answered with this status.
    pub(crate) refuse_status: Option<u16>,
    /// Events are numbered and kept for replays, but not sent.
    pub(crate) silent: bool,
}

/// The answer of `/debug/state`. Counts restart with each incarnation.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Stats {
    pub engine: String,
    /// Counts from 1.
    pub incarnation: u64,
    pub running: usize,
    pub waiting: usize,
    /// Share of the cache in use, 0 to 1.
    pub kv_usage: f64,
    pub prefix_queries: u64,
    pub prefix_hits: u64,
    pub generated_tokens: u64,
    /// The sequence number of the next event message.
    pub sequence: u64,
    /// Whether the subscriber has subscribed. Always false for an engine that binds.
    pub subscribed: bool,
}

/// What a request really found in the cache, which predictions are compared with.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Truth {
    /// Its `x-request-id`, or the engine's own if it had none.
    pub request_id: String,
    pub engine: String,
    pub prompt_tokens: usize,
    pub cached_tokens: usize,
    pub generated_tokens: usize,
    pub complete: bool,
}

pub(crate) struct Shared {
    pub(crate) config: SimConfig,
    pub(crate) commands: mpsc::Sender<Command>,
    pub(crate) faults: watch::Sender<Faults>,
    /// Counts from 1. A change closes the connections.
    pub(crate) incarnation: watch::Sender<u64>,
    pub(crate) subscribed: watch::Sender<bool>,
    state: Mutex<State>,
    pub(crate) request_metrics: RequestMetrics,
    requests: AtomicU64,
}

#[derive(Default)]
pub(crate) struct State {
    pub(crate) load: Load,
    pub(crate) totals: Totals,
    /// The sequence number of the next event message.
    pub(crate) sequence: u64,
    /// The last requests that had a first token, oldest first.
    pub(crate) history: VecDeque<Truth>,
}

impl Shared {
    pub(crate) fn new(
        config: SimConfig,
        commands: mpsc::Sender<Command>,
        subscribed: watch::Sender<bool>,
    ) -> Self {
        Self {
            config,
            commands,
            faults: watch::Sender::new(Faults::default()),
            incarnation: watch::Sender::new(1),
            subscribed,
            state: Mutex::default(),
            request_metrics: RequestMetrics::new(),
            requests: AtomicU64::new(0),
        }
    }

    pub(crate) fn next_request(&self) -> u64 {
        self.requests.fetch_add(1, Ordering::Relaxed) + 1
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("nothing panics with it")
    }

    pub(crate) fn stats(&self) -> Stats {
        let state = self.state();
        Stats {
            engine: self.config.name.clone(),
            incarnation: *self.incarnation.borrow(),
            running: state.load.running,
            waiting: state.load.waiting,
            kv_usage: state.load.kv_usage,
            prefix_queries: state.totals.prefix_queries,
            prefix_hits: state.totals.prefix_hits,
            generated_tokens: state.totals.generated_tokens,
            sequence: state.sequence,
            subscribed: *self.subscribed.borrow(),
        }
    }

    pub(crate) fn remember(&self, truth: Truth) {
        let history = &mut self.state().history;
        if history.len() == HISTORY {
            history.pop_front();
        }
        history.push_back(truth);
    }

    /// What the last requests found in the cache: all, or those with this request id.
    pub(crate) fn truth(&self, id: Option<&str>) -> Vec<Truth> {
        let wanted = |truth: &&Truth| id.is_none_or(|id| truth.request_id == id);
        self.state()
            .history
            .iter()
            .filter(wanted)
            .cloned()
            .collect()
    }

    /// Returns when the engine is not frozen.
    pub(crate) async fn thawed(&self) {
        // The sender is this struct's own, so waiting cannot fail.
        let _ = self.faults.subscribe().wait_for(|now| !now.frozen).await;
    }
}
