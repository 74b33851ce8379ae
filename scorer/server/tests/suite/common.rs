//! A scorer on an embedded store, fed by hand.

pub(crate) mod fleet;
pub(crate) mod groups;
pub(crate) mod grpc;
pub(crate) mod http;
pub(crate) mod routes;
pub(crate) mod several;
pub(crate) mod trust;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use indexer_store::{EmbeddedSettings, EmbeddedStore, IndexWatch, IndexWriter};
use parking_lot::Mutex;
use proto_api::{Failure, Input, ScoreQuery, v1::ScoreResponse};
use proto_model::{
    Batch, Change, Command, ContentChainHasher, Endpoint, EngineHash, EventsCommand, ExtraKey,
    Extras, KeySpace, LocalHash, Medium, Message, Outcome, Profile, Publisher, Rank, Revision,
    StoredBlock, Timestamp,
};
use scorer_index::IndexLimits;
use scorer_prompt::{
    LibrarySettings, ModelLibrary, ModelLocation, ModelSource, RequestLimits, ServingSettings,
    UnlistedModelPolicy,
};
use scorer_server::{
    EngineSettings, FollowSettings, ModelCatalog, ModelSettings, ModelsSettings, PromptTokenizers,
    Replica, Rpc, Scorer, ScorerMetrics, ScorerSettings, Scoring, Weights,
};
use tokio_util::sync::CancellationToken;

pub(crate) struct World {
    pub(crate) store: Arc<EmbeddedStore>,
    pub(crate) scorer: Arc<Scorer>,
    pub(crate) stop: CancellationToken,
    sequences: Mutex<HashMap<Publisher, u64>>,
    pub(crate) clock: AtomicU64,
}

impl Drop for World {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

pub(crate) fn publisher(address: &str, rank: u32) -> Publisher {
    let endpoint: Endpoint = address.parse().expect("test address");
    Publisher {
        endpoint,
        rank: Rank(rank),
    }
}

pub(crate) fn space(model: &str, lora: Option<&str>, block_size: u32) -> KeySpace {
    KeySpace {
        profile: Profile::Content,
        model: model.to_owned(),
        lora: lora.map(str::to_owned),
        block_size,
        extras: Extras::Published,
    }
}

/// Tokens that differ by `seed`.
pub(crate) fn tokens(seed: u32, count: u32) -> Vec<u32> {
    (0..count).map(|n| seed * 100_000 + n).collect()
}

/// The run of a prompt's full blocks, without extra keys.
pub(crate) fn stored(space: &KeySpace, tokens: &[u32], medium: Medium) -> Change {
    stored_with(space, tokens, medium, &|_| Vec::new())
}

/// The run of a prompt's full blocks; the engine's hash is our chain value.
pub(crate) fn stored_with(
    space: &KeySpace,
    tokens: &[u32],
    medium: Medium,
    extras: &dyn Fn(usize) -> Vec<ExtraKey>,
) -> Change {
    let mut chain = ContentChainHasher::root();
    let scope = space.scope().0;
    let chunks = tokens.chunks_exact(space.block_size as usize).enumerate();
    let blocks = chunks.map(|(index, chunk)| {
        let local = LocalHash::of(chunk, &extras(index));
        StoredBlock {
            hash: EngineHash(chain.push(local) ^ scope),
            local,
        }
    });
    Change::Stored {
        space: 0,
        medium,
        group: 0,
        parent: None,
        blocks: blocks.collect(),
    }
}

impl World {
    pub(crate) async fn new() -> Self {
        Self::with(ModelsSettings::default(), ScorerSettings::default()).await
    }

    pub(crate) async fn with(config: ModelsSettings, limits: ScorerSettings) -> Self {
        let world = Self::unfollowed(config, limits);
        world.follow();
        world
            .scorer
            .scoring()
            .replicas()
            .first()
            .reached(Revision(0))
            .await;
        world
    }

    /// A world whose replica has not heard of its store.
    pub(crate) fn unfollowed(config: ModelsSettings, limits: ScorerSettings) -> Self {
        Self::sized(config, limits, IndexLimits::default())
    }

    /// A world whose scorer may ask engines.
    pub(crate) async fn with_engines(models: Vec<ModelSettings>, engines: EngineSettings) -> Self {
        let (limits, index) = (ScorerSettings::default(), IndexLimits::default());
        let world = Self::built(ModelsSettings { models }, limits, index, engines);
        world.follow();
        world
    }

    /// A world without a follower, and with an index of the given size.
    pub(crate) fn sized(
        config: ModelsSettings,
        limits: ScorerSettings,
        index: IndexLimits,
    ) -> Self {
        Self::built(config, limits, index, EngineSettings::default())
    }

    fn built(
        config: ModelsSettings,
        limits: ScorerSettings,
        index: IndexLimits,
        engines: EngineSettings,
    ) -> Self {
        let library = LibrarySettings {
            unlisted: UnlistedModelPolicy::Refuse,
            ..LibrarySettings::default()
        };
        Self::with_library(config, limits, index, engines, library)
    }

    /// A world without a follower.
    pub(crate) fn with_library(
        config: ModelsSettings,
        limits: ScorerSettings,
        index: IndexLimits,
        engines: EngineSettings,
        library: LibrarySettings,
    ) -> Self {
        let store = Arc::new(EmbeddedStore::in_memory(EmbeddedSettings::default()));
        let replica = Replica::new(index, FollowSettings::default());
        let library = Arc::new(ModelLibrary::new(config.with_sources(library)));
        let catalog = Arc::new(ModelCatalog::new(config));
        let prompts = PromptTokenizers::new(library, RequestLimits::default());
        let scoring = Scoring::new(replica, catalog, prompts, Weights::default());
        let scoring = scoring.with_shared_tiers(&limits.shared_tiers);
        Self {
            store,
            scorer: Scorer::new(
                scoring.with_engines(engines),
                limits,
                ScorerMetrics::default(),
            ),
            stop: CancellationToken::new(),
            sequences: Mutex::default(),
            clock: AtomicU64::new(1),
        }
    }

    pub(crate) fn follow(&self) {
        let replica = Arc::clone(self.scorer.scoring().replicas().first());
        let store = Arc::clone(&self.store);
        let watch: Arc<dyn IndexWatch> = store;
        tokio::spawn(replica.follow(watch, self.stop.clone()));
    }

    /// Appends a publisher's next message, and waits until answers count it.
    pub(crate) async fn publish(
        &self,
        publisher: &Publisher,
        space: &KeySpace,
        changes: Vec<Change>,
    ) {
        let sequence = {
            let mut sequences = self.sequences.lock();
            let next = sequences.entry(publisher.clone()).or_default();
            *next += 1;
            *next - 1
        };
        self.publish_at(publisher, space, sequence, changes).await;
    }

    pub(crate) async fn publish_at(
        &self,
        publisher: &Publisher,
        space: &KeySpace,
        sequence: u64,
        changes: Vec<Change>,
    ) -> Outcome {
        let timestamp = Timestamp(self.clock.fetch_add(1, Ordering::Relaxed));
        let message = Message {
            sequence,
            timestamp,
            stream: None,
            changes,
        };
        self.append(Command::Events(EventsCommand {
            publisher: publisher.clone(),
            model: space.model.clone(),
            spaces: vec![space.clone()],
            messages: vec![message],
        }))
        .await
    }

    /// Publishes the first message that the index gets of an engine that was running already.
    pub(crate) async fn join_late(
        &self,
        publisher: &Publisher,
        space: &KeySpace,
        changes: Vec<Change>,
    ) {
        let gap = Command::Gap {
            publisher: publisher.clone(),
            incarnation: None,
            next: 5,
        };
        self.append(gap).await;
        self.publish_at(publisher, space, 5, changes).await;
    }

    pub(crate) async fn append(&self, command: Command) -> Outcome {
        let appended = self
            .store
            .append(&Batch {
                commands: vec![command],
            })
            .await;
        let appended = appended.expect("embedded append");
        self.scorer
            .scoring()
            .replicas()
            .first()
            .reached(appended.revision)
            .await;
        appended.outcomes[0]
    }

    /// Removes an engine from the index.
    pub(crate) async fn forget(&self, address: impl ToString) {
        let publisher = publisher(&address.to_string(), 0);
        self.sequences.lock().remove(&publisher);
        let endpoint = publisher.endpoint;
        self.append(Command::EndpointRemoved {
            endpoint,
            rank: None,
        })
        .await;
    }

    pub(crate) async fn score(&self, query: ScoreQuery) -> Result<ScoreResponse, Failure> {
        let outcome = self.scorer.score(Rpc::Score, Ok(query), None).await;
        outcome.map(|outcome| outcome.into_response(String::new()))
    }

    pub(crate) async fn score_tokens(&self, model: &str, tokens: Vec<u32>) -> ScoreResponse {
        self.score(ScoreQuery::new(model, Input::Tokens(tokens)))
            .await
            .expect("an answer")
    }
}

/// The recorded engines' model, with its tokenizer and chat template.
pub(crate) fn recorded_model() -> ModelSource {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../testdata/vllm/model");
    ModelSource {
        location: ModelLocation::Directory(PathBuf::from(path)),
        options: ServingSettings::default(),
    }
}

/// `(address#rank, reusable tokens)` of every listed endpoint, in order.
pub(crate) fn reusable(answer: &ScoreResponse) -> Vec<(String, u32)> {
    answer
        .endpoints
        .iter()
        .map(|e| (format!("{}#{}", e.address, e.rank), e.reusable_tokens))
        .collect()
}

pub(crate) fn name_of(scored: &proto_api::v1::EndpointScore) -> Publisher {
    publisher(
        &format!("{}/{}", scored.cluster, scored.address),
        scored.rank,
    )
}

pub(crate) fn by_medium(scored: &proto_api::v1::EndpointScore) -> [u32; 4] {
    let on = scored.by_medium.expect("always set");
    [on.gpu, on.cpu, on.disk, on.remote]
}
