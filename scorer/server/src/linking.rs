//! Repairs the index after missed KV events, from the prompts that this scorer sees.
//!
//! Suppose an engine cached a system prompt before the index began. Its later events name a parent
//! block that the store does not know, so the store publishes a learning question with that
//! parent's hash. The scorer finds the hash in a recent prompt, and answers with the prompt's
//! blocks up to there. The store can then link the orphans into the index.
//!
//! ```text
//!  Score ──▶ inbox ──▶ recent prompts ──▶ search ──▶ answer ──▶ the store's queue of routes
//!                                           ▲
//!  watch ──▶ the replica's questions ───────┘
//! ```
//! A question comes after its prompt was scored, so a query leaves its prompt in the inbox instead of
//! dropping it. Everything else happens in the background, within a budget, and only while a question
//! is open. `proto_model::linking` has the hashing.
//!
//! Events do not show where the tails of `--prefix-match-unit` lie in their prompt, nor the blocks
//! of a model without full attention. A scorer finds these blocks as it links missing ones, with up
//! to a quarter of a core. While it cannot, predictions omit them and the trust is `partial`. If so
//! many wait that the store drops some, the trust stays `partial` until the engine restarts or
//! clears its cache.

mod budget;
mod findings;
mod recent;
mod search;

use std::sync::Arc;
use std::time::Duration;

use common_server::finding::FindingReporter;
use futures::future::{BoxFuture, select_all};
use parking_lot::Mutex;
use search::{AncestorSearch, FoundAncestors};
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until};

use crate::inbox::{PromptDemandLevel, ScoredPromptInbox};
use crate::metrics::ScorerMetrics;
use crate::resolve::ScoringContext;
use crate::routes::Routes;
use crate::scorer::Scorer;

/// How often old prompts are dropped, lost answers are noticed, and findings are renewed.
const TICK: Duration = Duration::from_secs(1);

/// More questions are expected for this long after the last one was open.
const EXPECTED_FOR: Duration = Duration::from_secs(600);

/// The answers on their way to one store may take half of its queue, and leave the rest to routes.
const IN_FLIGHT_KIB: usize = 4096;
const ANSWER_KIB_MIN: usize = 2;

/// Links blocks until the future is dropped.
pub fn link_blocks(scorer: &Scorer, routes: Arc<Routes>) -> BoxFuture<'static, ()> {
    let inbox = Arc::clone(&scorer.scoring().inbox);
    inbox.set_demand(PromptDemandLevel::Unlikely);

    let replicas = scorer.scoring().replicas().iter();
    let linker = OrphanBlockLinker {
        outboxes: replicas.map(|_| LinkAnswerOutbox::new()).collect(),
        context: Arc::clone(&scorer.scoring().context),
        inbox,
        metrics: scorer.metrics().clone(),
        routes,
        search: Arc::default(),
        asked_at: None,
        findings: FindingReporter::default(),
    };
    Box::pin(linker.run())
}

struct OrphanBlockLinker {
    context: Arc<ScoringContext>,
    inbox: Arc<ScoredPromptInbox>,
    metrics: ScorerMetrics,
    routes: Arc<Routes>,
    /// In the order of the stores.
    outboxes: Vec<LinkAnswerOutbox>,
    search: Arc<Mutex<AncestorSearch>>,
    /// When a question was last open.
    asked_at: Option<Instant>,
    findings: FindingReporter,
}

/// The answers on their way to one store.
struct LinkAnswerOutbox {
    free_kib: Arc<Semaphore>,
    /// Why the last answer was not appended.
    failure: Arc<Mutex<Option<String>>>,
}

impl LinkAnswerOutbox {
    fn new() -> Self {
        Self {
            free_kib: Arc::new(Semaphore::new(IN_FLIGHT_KIB)),
            failure: Arc::default(),
        }
    }
}

impl OrphanBlockLinker {
    async fn run(mut self) {
        let mut tick_at = Instant::now() + TICK;
        loop {
            if Instant::now() >= tick_at {
                self.tick();
                tick_at = Instant::now() + TICK;
            }

            let demand = self.demand();
            self.inbox.set_demand(demand);
            if demand == PromptDemandLevel::Open {
                // New prompts and questions must not wake a search that has no time left.
                let pause = self.search.lock().pause();
                if !pause.is_zero() {
                    sleep_until(tick_at.min(Instant::now() + pause)).await;
                    continue;
                }
                if self.search_once().await {
                    continue;
                }
            }
            self.wait_for_updates(tick_at).await;
        }
    }

    fn tick(&self) {
        self.inbox.drop_old();
        self.search.lock().drop_old();
        for replica in self.context.replicas.iter() {
            replica.content().questions().renew_overdue();
        }

        let failures = self
            .outboxes
            .iter()
            .map(|outbox| outbox.failure.lock().clone());
        self.findings
            .set(findings::examine(&self.context.engines, failures));
    }

    fn demand(&mut self) -> PromptDemandLevel {
        let mut replicas = self.context.replicas.iter();
        if replicas.any(|replica| !replica.content().questions().is_empty()) {
            self.asked_at = Some(Instant::now());
            PromptDemandLevel::Open
        } else if self.asked_at.is_some_and(|at| at.elapsed() < EXPECTED_FOR) {
            PromptDemandLevel::Expected
        } else {
            PromptDemandLevel::Unlikely
        }
    }

    /// Searches for one time slice, and sends the answers. Returns whether more is to be searched.
    async fn search_once(&self) -> bool {
        let context = Arc::clone(&self.context);
        let inbox = Arc::clone(&self.inbox);
        let search = Arc::clone(&self.search);
        let slice = match spawn_blocking(move || search.lock().run(&inbox, &context)).await {
            Ok(slice) => slice,
            Err(error) => {
                if error.is_panic() {
                    self.metrics.panicked();
                }
                // The same prompt would cause the panic again.
                *self.search.lock() = AncestorSearch::default();
                return false;
            }
        };

        self.metrics.links.searched(slice.took);
        for answer in slice.answers {
            self.send(answer).await;
        }
        slice.is_unfinished
    }

    /// Appends in the background. If that fails, the question stays open and is answered again.
    async fn send(&self, answer: FoundAncestors) {
        let outbox = &self.outboxes[answer.store];
        let kib = (ANSWER_KIB_MIN + answer.bytes() / 1024) as u32;

        // A store that fails must not hold up the answers to other stores.
        let free_kib = Arc::clone(&outbox.free_kib);
        let is_failing = outbox.failure.lock().is_some();
        let permit = if is_failing {
            free_kib.try_acquire_many_owned(kib).ok()
        } else {
            free_kib.acquire_many_owned(kib).await.ok()
        };
        let Some(permit) = permit else { return };

        let routes = Arc::clone(&self.routes);
        let failure = Arc::clone(&outbox.failure);
        let metrics = self.metrics.links.clone();
        tokio::spawn(async move {
            let ancestry = answer.ancestry();
            let kind = if ancestry.hashes.is_empty() {
                "keys"
            } else {
                "hashes"
            };
            let result = routes.answer(answer.store, ancestry).await;

            metrics.answered(kind, if result.is_ok() { "ok" } else { "failed" });
            *failure.lock() = result.err();
            drop(permit);
        });
    }

    async fn wait_for_updates(&self, until: Instant) {
        let replicas = self.context.replicas.iter();
        let asked = select_all(replicas.map(|replica| Box::pin(replica.asked.notified())));
        tokio::select! {
            _ = asked => {}
            () = self.inbox.filled() => {}
            () = sleep_until(until) => {}
        }
    }
}
