//! A scorer and its parts. `query` has the path of a query.

mod decisions;
mod query;

use std::sync::{Arc, OnceLock, Weak};

use common_engine::Descriptions;
use common_live::LiveViewHub;
use common_server::metrics::Registry;
use futures::future::BoxFuture;
use proto_api::v1::{KeySample, SampleKeysRequest};
use proto_api::{DecisionCounter, Failure, FailureKind, ReplicaState};
use scorer_analytics::{Decisions, register_savings};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

use crate::admission::QueryAdmissionControl;
use crate::collectors;
use crate::engine_tokens::{EngineTokenizer, TokenizeBudget};
use crate::engines::{Engines, follow_engines};
use crate::error::ScoreError;
use crate::metrics::ScorerMetrics;
use crate::models::Models;
use crate::peers::{KEYS_MAX, KeySampler};
use crate::scoring::Scoring;
use crate::settings::ScorerSettings;

#[derive(Debug)]
pub struct Scorer {
    scoring: Arc<Scoring>,
    settings: ScorerSettings,
    in_flight: Semaphore,
    engine_tokenizer: Arc<EngineTokenizer>,
    engine_budget: TokenizeBudget,
    admission: QueryAdmissionControl,
    streams: Arc<Semaphore>,
    draining: CancellationToken,
    decisions: Decisions,
    sampler: KeySampler,
    /// Sees every reported decision, once it is set.
    pub counter: OnceLock<Arc<dyn DecisionCounter>>,
    hub: Arc<LiveViewHub>,
    metrics: ScorerMetrics,
}

/// A hub that passes the pickers' decisions to its scorer.
fn hub_of(scorer: Weak<Scorer>) -> Arc<LiveViewHub> {
    LiveViewHub::new(move |decisions| {
        if let Some(scorer) = scorer.upgrade() {
            scorer.report(decisions);
        }
    })
}

impl Scorer {
    pub fn new(scoring: Scoring, settings: ScorerSettings, metrics: ScorerMetrics) -> Arc<Self> {
        let engine_tokenizer = EngineTokenizer::new(
            Arc::clone(&scoring.context),
            Arc::clone(&scoring.inbox),
            metrics.engine_prompts.clone(),
        );

        Arc::new_cyclic(|scorer: &Weak<Self>| Self {
            hub: hub_of(Weak::clone(scorer)),
            sampler: KeySampler::new(scoring.replicas().clone(), KEYS_MAX),
            scoring: Arc::new(scoring),
            in_flight: Semaphore::new(settings.in_flight),
            engine_tokenizer: Arc::new(engine_tokenizer),
            engine_budget: TokenizeBudget::new(settings.in_flight),
            admission: QueryAdmissionControl::new(&settings, &metrics),
            streams: Arc::new(Semaphore::new(settings.streams)),
            draining: CancellationToken::new(),
            decisions: Decisions::new(Arc::clone(&metrics.causes)),
            counter: OnceLock::new(),
            settings,
            metrics,
        })
    }

    pub fn scoring(&self) -> &Scoring {
        &self.scoring
    }

    pub fn models(&self) -> &Models {
        self.scoring.models()
    }

    pub fn engines(&self) -> &Engines {
        self.scoring.engines()
    }

    pub(crate) fn admission(&self) -> &QueryAdmissionControl {
        &self.admission
    }

    pub(crate) fn decisions(&self) -> &Decisions {
        &self.decisions
    }

    /// Collects the sample of keys while peers ask for it. Never returns.
    pub async fn collect_key_samples(&self) {
        let engines = Arc::clone(self.scoring.engines());
        self.sampler.run(move || engines.pool_facts()).await;
    }

    /// The sample of keys for peers, or its changes after a position.
    ///
    /// # Errors
    /// If no store is live. The caller then asks the next scorer, and without one the peer has a
    /// finding instead of a sample that only seems current.
    pub fn sample_keys(&self, request: SampleKeysRequest) -> Result<KeySample, Failure> {
        let mut replicas = self.scoring.replicas().iter();
        if !replicas.any(|replica| replica.state() == ReplicaState::Live) {
            let text = "the scorer cannot reach its store, so its sample of block keys would be \
                        old: run kvatlas doctor in its cluster";
            return Err(Failure::new(FailureKind::Unavailable, text));
        }

        Ok(KeySample {
            cluster: self.engines().settings.cluster.clone(),
            models: self.engines().other_names(),
            ..self.sampler.read(request.after)
        })
    }

    /// This scorer's end of the live view.
    pub fn hub(&self) -> &Arc<LiveViewHub> {
        &self.hub
    }

    /// Adds the metrics `kvatlas_scorer_*`.
    pub fn register(&self, registry: &mut Registry) {
        registry.include(&self.metrics.registry);
        self.scoring.inbox.register(registry);
        self.engines().comparisons.register(registry);

        let causes = Arc::clone(&self.metrics.causes);
        register_savings(registry, causes, self.scoring.replicas().stored_blocks());

        let scoring = Arc::clone(&self.scoring);
        let hub = Arc::clone(&self.hub);
        registry.collect(move |scrape| {
            collectors::read_replicas(scrape, scoring.replicas());
            collectors::read_trust(scrape, scoring.engines());
            collectors::read_key_cache(scrape, &scoring.key_cache().stats());
            collectors::read_token_cache(scrape, &scoring.models().library().token_cache_stats());
            collectors::read_peers(scrape, scoring.peers());
            collectors::read_live_view(scrape, &hub);
        });
    }

    /// Follows the engines of this process's pool, if it has one, and probes all described engines.
    /// Returns when that pool is dropped.
    pub fn follow_engines(&self, own_pool: Option<Descriptions>) -> BoxFuture<'_, ()> {
        Box::pin(follow_engines(self.scoring.engines(), own_pool))
    }

    pub fn settings(&self) -> &ScorerSettings {
        &self.settings
    }

    pub fn metrics(&self) -> &ScorerMetrics {
        &self.metrics
    }

    /// Makes gRPC health report `NOT_SERVING`. Queries are still answered, because callers notice
    /// the change late.
    pub fn start_draining(&self) {
        self.draining.cancel();
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.draining.is_cancelled()
    }

    /// A permit for one more stream, to be held while the stream is open.
    pub(crate) fn open_stream(&self) -> Result<OwnedSemaphorePermit, ScoreError> {
        let busy = |_| ScoreError::Busy {
            what: "streams",
            limit: self.settings.streams,
        };
        Arc::clone(&self.streams).try_acquire_owned().map_err(busy)
    }
}
