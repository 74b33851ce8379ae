//! A stand-in for vLLM or SGLang: its connections, and its answers to the monitor.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use loadtest_scripted_engine::wire;
use parking_lot::Mutex;
use tokio::io::{AsyncWriteExt, DuplexStream};
use tokio::time::{sleep, timeout};

use crate::client::ClientRequest;
use crate::faults::{FaultKind, Part};
use crate::fleet::EngineSpec;
use crate::inference::Inference;
use crate::recordings::{Readings, metrics_page, server_info};
use crate::world::World;

/// The requests of other clients that run at a busy or full engine. As many wait at a busy one.
const OTHER_REQUESTS: u32 = 9;

/// SGLang's `/health_generate` looks for a token once a second, and gives up after 20 s.
const GENERATION_CHECK_TIME: Duration = Duration::from_secs(1);
const GENERATION_CHECK_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) struct StandIn {
    pub(crate) spec: EngineSpec,
    pub(crate) world: Arc<World>,
    pub(crate) running: Gauge,
    pub(crate) waiting: Gauge,
    pub(crate) tokens: AtomicU32,
    /// Until when the `rid` of each request is refused.
    pub(crate) taken_rids: Mutex<BTreeMap<usize, Duration>>,
    /// A stuck scheduler leaves its last numbers.
    shown: Mutex<Readings>,
}

impl StandIn {
    pub(crate) fn new(spec: EngineSpec, world: Arc<World>) -> Self {
        Self {
            spec,
            world,
            running: Gauge::default(),
            waiting: Gauge::default(),
            tokens: AtomicU32::new(0),
            taken_rids: Mutex::default(),
            shown: Mutex::default(),
        }
    }

    pub(crate) fn part(&self) -> Part {
        Part::Engine(self.spec.id)
    }

    pub(crate) fn has(&self, kind: FaultKind) -> bool {
        self.world.has(self.part(), kind)
    }

    pub(crate) async fn serve(self: Arc<Self>, stream: DuplexStream) {
        tokio::select! {
            biased;
            () = self.world.until(|| self.has(FaultKind::Dead)) => self.taken_rids.lock().clear(),
            _ = self.answer_requests(stream) => {}
        }
    }

    async fn answer_requests(&self, mut stream: DuplexStream) -> Option<()> {
        loop {
            let message = wire::read(&mut stream).await?;
            if let Some(number) = ClientRequest::number_in(&message) {
                Inference::arrived(self, number, &message)
                    .serve(&mut stream)
                    .await?;
                continue;
            }

            let answer = self.answer_query(message.split(' ').nth(1)?).await;
            self.world
                .until(|| !self.world.is_silent(self.part()))
                .await;
            stream.write_all(answer.as_bytes()).await.ok()?;
        }
    }

    async fn answer_query(&self, path: &str) -> String {
        let EngineSpec { setup, model, .. } = self.spec;
        let owner = if setup.is_sglang() { "sglang" } else { "vllm" };

        let body = match (owner, path) {
            (_, "/metrics") => metrics_page(setup, self.readings()),
            (_, "/v1/models") => format!(r#"{{"data":[{{"id":"{model}","owned_by":"{owner}"}}]}}"#),
            ("vllm", "/health") | ("sglang", "/ready") => String::new(),
            ("vllm", "/version") => r#"{"version":"0.32.0"}"#.to_owned(),
            ("sglang", "/server_info") => server_info(self.spec.role),
            ("sglang", "/health" | "/health_generate") => return self.check_generation().await,
            _ => return wire::response(404, ""),
        };
        wire::response(200, &body)
    }

    async fn check_generation(&self) -> String {
        let scheduled = self.world.until(|| !self.has(FaultKind::SchedulerStuck));
        if timeout(GENERATION_CHECK_TIMEOUT, scheduled).await.is_err() {
            return wire::response(503, "");
        }

        sleep(GENERATION_CHECK_TIME).await;
        wire::response(200, "")
    }

    fn readings(&self) -> Readings {
        let mut shown = self.shown.lock();
        if self.has(FaultKind::SchedulerStuck) {
            return *shown;
        }

        shown.running = self.running.0.load(Relaxed);
        shown.waiting = self.waiting.0.load(Relaxed);
        if self.spec.is_busy {
            shown.waiting += OTHER_REQUESTS;
        }
        if self.spec.is_busy || self.has(FaultKind::Full) {
            shown.running += OTHER_REQUESTS;
            self.tokens.fetch_add(OTHER_REQUESTS, Relaxed);
        }
        shown.tokens = self.tokens.load(Relaxed);
        *shown
    }
}

#[derive(Default)]
pub(crate) struct Gauge(AtomicU32);

pub(crate) struct GaugeGuard<'a>(&'a AtomicU32);

impl Gauge {
    pub(crate) fn count(&self) -> GaugeGuard<'_> {
        self.0.fetch_add(1, Relaxed);
        GaugeGuard(&self.0)
    }
}

impl Drop for GaugeGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}
