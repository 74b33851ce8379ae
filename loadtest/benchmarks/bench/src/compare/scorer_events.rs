//! The workload `scorer-event`: a scorer follows a store whose engines have full caches.
//!
//! This program plays the store, so that an index of any size costs only the scorers' memory.
//!
//! Each request stores 700 blocks and evicts as many, in 60 messages.

mod deltas;
mod store;

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use loadtest_testbed::grpc::{self, GrpcChannel};
use loadtest_testbed::{LIMIT, Port, Role, Server, Testbed};
use proto_api::v1::index_client::IndexClient;
use proto_api::v1::{StatsRequest, StatsResponse};
use serde_json::json;

use self::deltas::DeltaGenerator;
pub(super) use self::deltas::PromptShape;
use self::store::ScriptedStore;
use crate::measure::BenchmarkSubject;

/// A slice is long enough that the scorer's answer to `Stats` is a small part of it.
const SLICE_BLOCK_EVENTS: u64 = 400_000;
const POLL_PAUSE: Duration = Duration::from_millis(50);

pub(super) struct ScorerEventWorkload {
    scorer: Server,
    index: IndexClient<GrpcChannel>,
    store: ScriptedStore,
    source: DeltaGenerator,
}

impl ScorerEventWorkload {
    pub(super) async fn start(
        binary: &Path,
        memberships: usize,
        shape: PromptShape,
    ) -> Result<Self> {
        let mut store = ScriptedStore::start().await?;
        let mut scorer = Testbed::new(binary)?.server("scorer", Role::Scorer).await?;
        scorer.set(json!({
            "store": { "backend": "raft", "addresses": [store.address] },
            "telemetry": { "log_level": "warn" },
        }));
        scorer.start().await?;
        let channel = grpc::connect(scorer.address(Port::Grpc), None).await?;

        let mut source = DeltaGenerator::new(memberships, shape)?;
        store.send(source.announcements()).await?;
        while !source.is_full() {
            store.send(source.next_revision()).await?;
        }

        let mut started = Self {
            scorer,
            index: IndexClient::new(channel),
            store,
            source,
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

impl BenchmarkSubject for ScorerEventWorkload {
    fn process_ids(&self) -> Result<Vec<u32>> {
        Ok(vec![self.scorer.id()?])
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
