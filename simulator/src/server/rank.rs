//! One data-parallel rank as its server sees it. An engine without ranks has one.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};

use tokio::sync::{mpsc, oneshot, watch};

use super::driver::Command;
use super::metrics::RequestMetrics;
use super::tiers::P2p;
use crate::engine::{CumulativeEngineCounters, Load};
use crate::publisher::{Publisher, PublisherConfig};

pub(crate) struct Rank {
    pub(crate) commands: mpsc::Sender<Command>,
    /// The publisher's addresses, with the ports that it has bound.
    pub(crate) sockets: Option<PublisherConfig>,
    pub(crate) p2p: Option<P2p>,
    pub(crate) subscribed: watch::Sender<bool>,
    pub(crate) request_metrics: RequestMetrics,
    pub(crate) in_flight: AtomicUsize,
    state: Mutex<RankMetricsSnapshot>,
}

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RankMetricsSnapshot {
    pub(crate) load: Load,
    pub(crate) totals: CumulativeEngineCounters,
    /// What the metrics show. vLLM updates them when a step ends, so an engine looks idle during
    /// the first step of a long prompt.
    pub(crate) reported: (Load, CumulativeEngineCounters),
    /// The sequence number of the next event message.
    pub(crate) sequence: u64,
}

impl Rank {
    pub(crate) fn new(
        commands: mpsc::Sender<Command>,
        publisher: Option<&Publisher>,
        p2p: Option<P2p>,
    ) -> Self {
        let subscribed = publisher.map(|publisher| publisher.subscribed.clone());
        Self {
            commands,
            p2p,
            sockets: publisher.map(|publisher| publisher.config.clone()),
            subscribed: subscribed.unwrap_or_default(),
            request_metrics: RequestMetrics::new(),
            in_flight: AtomicUsize::new(0),
            state: Mutex::default(),
        }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, RankMetricsSnapshot> {
        self.state.lock().expect("nothing panics with it")
    }

    /// Sends the driver a command, which it handles between two steps. `None` if it has stopped.
    pub(crate) async fn call<T>(&self, command: fn(oneshot::Sender<T>) -> Command) -> Option<T> {
        let (done, answer) = oneshot::channel();
        self.commands.send(command(done)).await.ok()?;
        answer.await.ok()
    }

    /// vLLM sends a request that names no rank to the rank with the lowest score: its requests in
    /// flight, with waiting ones counted up to fourfold as the cache goes from half full to full.
    pub(crate) fn score(&self) -> f64 {
        let (load, _) = self.state().reported;
        let pressure = 6.0 * (load.kv_usage - 0.5).max(0.0);
        self.in_flight.load(Ordering::Relaxed) as f64 + load.waiting as f64 * pressure
    }
}
