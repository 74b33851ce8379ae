//! Batches that reach the store after the world has changed, while their engine is idle.

use proto_model::Lease;

use super::*;
use crate::simulation::cluster::{START_TIME, TICK};

const FIRST: Machine = Machine::Ingestor(0);
const LEASE_SECONDS: u64 = Lease::DURATION.as_secs();

impl Cluster {
    /// One ingestor is connected to engines that have published nothing.
    async fn cold(seed: u64) -> Self {
        let mut cluster = Self::new(seed).await;
        cluster.take(Step::StartIngestor(0)).await;
        cluster.wait(6).await;
        cluster
    }

    async fn restart(&mut self, engine: usize) {
        self.take(Step::StopEngine(engine)).await;
        self.wait(START_TIME.as_secs()).await;
        self.take(Step::StartEngine(engine)).await;
    }

    async fn await_late_batch(&mut self) {
        let left = self.late.lock().stop_delaying();
        assert!(!left.is_zero(), "no batch is on its way");
        self.run_for(left + TICK).await.expect("no violation");
    }

    fn lists_blocks(&self, engine: usize) -> bool {
        let known = self.scorer.known(&publisher(engine));
        !known.listed(Medium::Gpu).is_empty()
    }
}

#[tokio::test(start_paused = true)]
async fn late_first_message_of_an_ended_run_is_removed_within_a_lease() {
    let engine = WHOLE_REPLAY;
    let mut cluster = Cluster::cold(1).await;
    cluster.take(Step::Separate(FIRST, Machine::Store)).await;
    cluster.fill(engine, 1).await;
    cluster
        .take(Step::Separate(FIRST, Machine::Engine(engine)))
        .await;

    cluster.restart(engine).await;
    cluster.take(Step::StartIngestor(1)).await;
    cluster.wait(15).await;
    assert!(cluster.is_right(engine));

    cluster.take(Step::MendAll).await;
    cluster.run_for(TICK).await.expect("no violation");
    assert!(cluster.lists_blocks(engine), "the message has arrived");

    cluster.wait(LEASE_SECONDS).await;
    assert!(cluster.is_right(engine));
}

#[tokio::test(start_paused = true)]
async fn late_removal_of_a_running_engine_is_undone_within_a_lease() {
    let engine = WHOLE_REPLAY;
    let mut cluster = Cluster::settled(2, 1).await;
    cluster.take(Step::Delay(BatchKind::Removal, 20)).await;
    cluster
        .take(Step::Refuse {
            engine,
            ingestor: 0,
        })
        .await;
    cluster.wait(FORGET_AFTER.as_secs() + 3).await;

    cluster.take(Step::StartIngestor(1)).await;
    cluster.wait(10).await;
    assert!(cluster.is_right(engine));

    cluster.await_late_batch().await;
    assert!(!cluster.lists_blocks(engine), "the removal has arrived");

    cluster.wait(LEASE_SECONDS).await;
    assert!(cluster.is_right(engine) && cluster.lists_blocks(engine));
}

#[tokio::test(start_paused = true)]
async fn engine_that_no_lease_names_becomes_unheard_and_expires() {
    let engine = WHOLE_REPLAY;
    let mut cluster = Cluster::cold(3).await;
    cluster.take(Step::Delay(BatchKind::FirstMessage, 45)).await;
    cluster.fill(engine, 1).await;
    cluster.take(Step::KillIngestor(0)).await;
    cluster.take(Step::StopEngine(engine)).await;
    cluster.take(Step::StartIngestor(1)).await;

    cluster.await_late_batch().await;
    assert!(cluster.lists_blocks(engine) && cluster.is_exact(engine));

    cluster.wait(LEASE_SECONDS).await;
    assert!(cluster.scorer.is_unheard(&publisher(engine)));

    cluster
        .wait(LEASE_SECONDS + FORGET_AFTER.as_secs() + 5)
        .await;
    assert_eq!(cluster.scorer.known(&publisher(engine)).cursor, None);
    assert_eq!(cluster.scorer.leases(), 1);
}

#[tokio::test(start_paused = true)]
async fn backlog_of_an_ended_run_stays_out_of_the_next_incarnation_without_a_replay() {
    let engine = NO_REPLAY;
    let mut cluster = Cluster::settled(4, 2).await;
    cluster
        .take(Step::Refuse {
            engine,
            ingestor: 1,
        })
        .await;
    cluster.take(Step::Separate(FIRST, Machine::Store)).await;
    cluster.fill(engine, 10).await;
    cluster
        .take(Step::Separate(FIRST, Machine::Engine(engine)))
        .await;
    cluster.wait(6).await;

    cluster.restart(engine).await;
    cluster.network.refusals.lock().clear();
    cluster.wait(15).await;
    assert!(cluster.is_right(engine), "the restart is recorded");

    cluster.take(Step::Mend(FIRST, Machine::Store)).await;
    cluster.wait(15).await;
    cluster.take(Step::StopIngestor(1)).await;
    cluster.wait(15).await;

    assert!(!cluster.lists_blocks(engine));
}
