//! What the drivers and the connections of one engine share.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use anyhow::{Context, Result};
use serde::{Deserialize, Serialize};
use tokio::sync::{oneshot, watch};

use super::SimConfig;
use super::disaggregation::PendingKvTransfers;
use super::driver::Command;
use super::rank::{Rank, RankMetricsSnapshot};
use crate::engine::{CachedTokens, Lora};
use crate::unix_time;

/// How many requests `/debug/truth` remembers.
const HISTORY: usize = 100_000;

/// The injected faults, by default none. `PUT /debug/faults` replaces all of them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Faults {
    /// Cuts every response's connection after this many tokens.
    pub die_after_tokens: Option<usize>,
    /// Stalls every response after this many tokens, until the fault is removed.
    pub hold_after_tokens: Option<usize>,
    /// Connections are accepted, but nothing is answered and nothing computed.
    pub frozen: bool,
    /// Delays every first token, in real milliseconds.
    pub first_token_delay_ms: u64,
    /// Requests and health checks are answered with this status.
    pub refuse_status: Option<u16>,
    /// Events are numbered and kept for replays, but not sent.
    pub silent: bool,
    /// The share of event messages that are neither sent nor kept for replays.
    pub lost_percent: u8,
    /// Requests whose body contains this text get 500, while `/health` stays 200. The empty text
    /// fails all requests.
    pub fail_containing: Option<String>,
    pub core: EngineCoreState,
}

/// The process behind the HTTP server, which schedules and computes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EngineCoreState {
    #[default]
    Working,
    /// `/health` answers 503, and requests fail with 500.
    Dead,
    /// Nothing is computed and the metrics stand still. `/health` stays 200.
    Stalled,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SleepState {
    Awake,
    Paused,
    Asleep,
}

/// The answer of `/debug/state`, for all ranks together. Counts restart with each incarnation.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Stats {
    pub engine: String,
    /// Counts from 1.
    pub incarnation: u64,
    /// Requests to generate that have arrived in any incarnation, refused ones included.
    pub requests: u64,
    pub running: usize,
    pub waiting: usize,
    /// Share of the cache in use, 0 to 1.
    pub kv_usage: f64,
    pub prefix_queries: u64,
    pub prefix_hits: u64,
    pub generated_tokens: u64,
    /// Requests that have waited in vain for their source, in any incarnation.
    pub source_timeouts: u64,
    /// The sequence number of the next event message of rank 0.
    pub sequence: u64,
    /// Whether the subscriber has subscribed. Always false for an engine that binds.
    pub subscribed: bool,
}

/// What a request really found in the cache, which predictions are compared with.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ActualCacheHit {
    /// Its `x-request-id`, or the engine's own if it had none.
    pub request_id: String,
    pub engine: String,
    pub rank: usize,
    pub prompt_tokens: usize,
    pub cached_tokens: usize,
    /// The same by their origin.
    pub cached: CachedTokens,
    /// The `host:port` that the request named as the source of its prefix.
    pub source: Option<String>,
    pub generated_tokens: usize,
    pub complete: bool,
}

pub(crate) struct SharedEngineState {
    pub(crate) config: SimConfig,
    /// Those of `config`, and those loaded since.
    pub(crate) loras: watch::Sender<Vec<Lora>>,
    /// At least one.
    pub(crate) ranks: Vec<Rank>,
    pub(crate) faults: watch::Sender<Faults>,
    pub(crate) activity: watch::Sender<SleepState>,
    /// A change closes the connections.
    pub(crate) incarnation: watch::Sender<Incarnation>,
    pub(crate) handovers: PendingKvTransfers,
    /// The last requests that had a first token, oldest first.
    history: Mutex<VecDeque<ActualCacheHit>>,
    requests: AtomicU64,
    balanced: AtomicUsize,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct Incarnation {
    /// Counts from 1.
    pub(crate) number: u64,
    /// Since the Unix epoch.
    pub(crate) started_at: Duration,
}

impl SharedEngineState {
    pub(crate) fn new(config: SimConfig, ranks: Vec<Rank>) -> Self {
        Self {
            loras: watch::Sender::new(config.loras.clone()),
            config,
            ranks,
            faults: watch::Sender::new(Faults::default()),
            activity: watch::Sender::new(SleepState::Awake),
            incarnation: watch::Sender::new(Incarnation {
                number: 1,
                started_at: unix_time(),
            }),
            handovers: PendingKvTransfers::default(),
            history: Mutex::default(),
            requests: AtomicU64::new(0),
            balanced: AtomicUsize::new(0),
        }
    }

    pub(crate) fn next_request(&self) -> u64 {
        self.requests.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// The rank for a request that names none. Equal ranks are taken in turn.
    pub(crate) fn least_loaded_rank(&self) -> usize {
        let count = self.ranks.len();
        let first = self.balanced.fetch_add(1, Ordering::Relaxed) % count;
        let ranks = (first..count).chain(0..first);
        let scores = ranks.map(|rank| (rank, self.ranks[rank].score()));
        let least = scores.min_by(|(_, one), (_, other)| one.total_cmp(other));
        least.map_or(0, |(rank, _)| rank)
    }

    /// False if a rank has blocks in use, and so keeps its cache.
    pub(crate) async fn reset_prefix_caches(&self) -> bool {
        let mut are_reset = true;
        for rank in &self.ranks {
            are_reset &= rank.call(Command::Reset).await == Some(true);
        }
        are_reset
    }

    pub(crate) async fn call_ranks(&self, command: fn(oneshot::Sender<()>) -> Command) {
        for rank in &self.ranks {
            rank.call(command).await;
        }
    }

    /// Simulates a crash and a restart: connections are cut, caches are empty, and messages are
    /// numbered from 0.
    pub(crate) async fn restart(&self) -> Result<()> {
        self.incarnation.send_modify(|incarnation| {
            incarnation.number += 1;
            incarnation.started_at = unix_time();
        });
        self.faults
            .send_modify(|faults| faults.core = EngineCoreState::Working);
        self.activity.send_replace(SleepState::Awake);
        for rank in &self.ranks {
            let restarted = rank.call(Command::Restart).await;
            restarted.context("the engine has stopped")??;
        }
        Ok(())
    }

    pub(crate) fn stats(&self) -> Stats {
        let states: Vec<RankMetricsSnapshot> =
            self.ranks.iter().map(|rank| *rank.state()).collect();
        let loads = || states.iter().map(|state| state.load);
        let totals = || states.iter().map(|state| state.totals);
        let p2p = self.ranks.iter().filter_map(|rank| rank.p2p.as_ref());
        Stats {
            engine: self.config.name.clone(),
            incarnation: self.incarnation.borrow().number,
            requests: self.requests.load(Ordering::Relaxed),
            running: loads().map(|load| load.running).sum(),
            waiting: loads().map(|load| load.waiting).sum(),
            kv_usage: loads().map(|load| load.kv_usage).sum::<f64>() / states.len() as f64,
            prefix_queries: totals().map(|totals| totals.prefix_queries).sum(),
            prefix_hits: totals().map(|totals| totals.prefix_hits).sum(),
            generated_tokens: totals().map(|totals| totals.generated_tokens).sum(),
            source_timeouts: p2p.map(|it| it.timeouts.load(Ordering::Relaxed)).sum(),
            sequence: states[0].sequence,
            subscribed: *self.ranks[0].subscribed.borrow(),
        }
    }

    pub(crate) fn remember(&self, truth: ActualCacheHit) {
        let mut history = self.history();
        if history.len() == HISTORY {
            history.pop_front();
        }
        history.push_back(truth);
    }

    /// What the last requests found in the cache: all, or those with this request id.
    pub(crate) fn truth(&self, id: Option<&str>) -> Vec<ActualCacheHit> {
        let wanted = |truth: &&ActualCacheHit| id.is_none_or(|id| truth.request_id == id);
        self.history().iter().filter(wanted).cloned().collect()
    }

    pub(crate) fn is_core_dead(&self) -> bool {
        self.faults.borrow().core == EngineCoreState::Dead
    }

    /// Returns when the engine is not frozen.
    pub(crate) async fn thawed(&self) {
        self.until(|faults| !faults.frozen).await;
    }

    /// Returns when the engine is neither frozen nor stalled.
    pub(crate) async fn core_responds(&self) {
        self.until(|faults| !faults.frozen && faults.core != EngineCoreState::Stalled)
            .await;
    }

    pub(crate) async fn until(&self, condition: impl FnMut(&Faults) -> bool) {
        // The sender is this struct's own, so waiting cannot fail.
        let _ = self.faults.subscribe().wait_for(condition).await;
    }

    fn history(&self) -> MutexGuard<'_, VecDeque<ActualCacheHit>> {
        self.history.lock().expect("nothing panics with it")
    }
}
