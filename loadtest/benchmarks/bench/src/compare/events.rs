//! The workload `event`: engines with full caches store and evict blocks.

use std::path::Path;

use anyhow::{Context as _, Result};
use loadtest_testbed::{LIMIT, Signal};
use tokio::time::timeout;

use crate::measure::BenchmarkSubject;
use crate::publishers::{MessageMix, PROMPT_BLOCKS, PreparedFleetMessages, PublisherFleet};
use crate::store::{Deployment, ScorerProbeClient};

const ENGINES: usize = 32;

/// Four prompts of each engine. Their messages must fit into the sockets' buffers.
const SLICE_BLOCK_EVENTS: u64 = 16_384;

pub(super) struct KvEventWorkload {
    kvatlas: Deployment,
    fleet: PublisherFleet,
    scorer: ScorerProbeClient,
}

impl KvEventWorkload {
    pub(super) fn prepare(memberships: usize) -> Result<PreparedFleetMessages> {
        let prompts_held = memberships.div_ceil(ENGINES * PROMPT_BLOCKS);
        PreparedFleetMessages::new(0..ENGINES, prompts_held, MessageMix::DEFAULT)
    }

    pub(super) async fn start(binary: &Path, fleet: &PreparedFleetMessages) -> Result<Self> {
        let kvatlas = Deployment::standalone(binary).await?;
        let mut fleet = fleet.connect(&kvatlas.events).await?;
        let mut scorer = ScorerProbeClient::connect(kvatlas.grpc, None).await?;

        fleet.fill().await?;
        scorer.caught_up(&fleet).await?;
        Ok(Self {
            kvatlas,
            fleet,
            scorer,
        })
    }
}

impl BenchmarkSubject for KvEventWorkload {
    fn process_ids(&self) -> Result<Vec<u32>> {
        Ok(vec![self.kvatlas.scorer().id()?])
    }

    async fn run_slice(&mut self) -> Result<u64> {
        let process = self.kvatlas.scorer();

        // The process finds the whole slice waiting. If it raced the sender, a slower binary would
        // get larger batches, which cost less per event.
        process.signal(Signal::STOP)?;
        let sending = self.fleet.send_while(|sent| sent < SLICE_BLOCK_EVENTS);
        let sent = timeout(LIMIT, sending).await;
        process.signal(Signal::CONT)?;
        let sent = sent.context("a slice does not fit into the sockets' buffers")??;

        self.scorer.caught_up(&self.fleet).await?;
        Ok(sent)
    }

    async fn verify(&mut self) -> Result<()> {
        self.scorer.check(&self.fleet).await
    }
}
