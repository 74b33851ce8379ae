//! The workload `scorer-event`: a scorer follows a store whose engines have full caches.
//!
//! This program plays the store, so that an index of any size costs only the scorers' memory.

mod deltas;
mod store;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use loadtest_engines::{Process, Program, free_ports, loopback};
use proto_api::v1::index_client::IndexClient;
use proto_api::v1::{StatsRequest, StatsResponse};
use serde_json::json;
use tempfile::TempDir;

use self::deltas::DeltaSource;
pub(super) use self::deltas::PromptShape;
use self::store::ScriptedStore;
use super::round::Subject;
use crate::credentials::{self, GrpcChannel};
use crate::gateway::LIMIT;

/// A slice is long enough that the scorer's answer to `Stats` is a small part of it.
const SLICE_BLOCK_EVENTS: u64 = 400_000;
const POLL_PAUSE: Duration = Duration::from_millis(50);

pub(super) struct ScorerEvents {
    scorer: Process,
    index: IndexClient<GrpcChannel>,
    store: ScriptedStore,
    source: DeltaSource,
    _folder: TempDir,
}

impl ScorerEvents {
    pub(super) async fn start(
        binary: &Path,
        memberships: usize,
        shape: PromptShape,
    ) -> Result<Self> {
        let mut store = ScriptedStore::start().await?;
        let [grpc, http] = free_ports().await?;
        let settings = json!({
            "scorer": { "grpc": loopback(grpc), "http": loopback(http) },
            "store": { "backend": "raft", "addresses": [store.address] },
            "telemetry": { "log_level": "warn" },
        });
        let folder = tempfile::tempdir()?;
        let program = Program::role(binary, folder.path(), "scorer", "scorer", &settings)?;
        let mut scorer = program.start()?;
        scorer.ready(http, LIMIT).await?;

        let mut source = DeltaSource::new(memberships, shape)?;
        store.send(source.announcements()).await?;
        while !source.is_full() {
            store.send(source.next_revision()).await?;
        }

        let mut started = Self {
            scorer,
            index: IndexClient::new(credentials::connect(grpc, None).await?),
            store,
            source,
            _folder: folder,
        };
        started.caught_up().await?;
        Ok(started)
    }

    async fn caught_up(&mut self) -> Result<StatsResponse> {
        let deadline = Instant::now() + LIMIT;
        loop {
            tokio::time::sleep(POLL_PAUSE).await;
            let stats = self.index.stats(StatsRequest {}).await?.into_inner();
            if stats.revision == self.store.revision {
                return Ok(stats);
            }
            ensure!(
                Instant::now() < deadline,
                "the scorer stands at revision {} of {}{}",
                stats.revision,
                self.store.revision,
                self.scorer.log_end()
            );
        }
    }
}

impl Subject for ScorerEvents {
    fn process_id(&self) -> Result<u32> {
        Ok(self.scorer.id())
    }

    async fn run_slice(&mut self) -> Result<u64> {
        let before = self.source.block_events();
        let end = before + SLICE_BLOCK_EVENTS.min(self.source.memberships());
        while self.source.block_events() < end {
            self.store.send(self.source.next_revision()).await?;
        }

        self.caught_up().await?;
        Ok(self.source.block_events() - before)
    }

    async fn verify(&mut self) -> Result<()> {
        let listed = self.caught_up().await?.memberships;
        let held = self.source.memberships();
        ensure!(
            held == listed,
            "the engines hold {held} blocks, the scorer lists {listed}"
        );
        Ok(())
    }
}
