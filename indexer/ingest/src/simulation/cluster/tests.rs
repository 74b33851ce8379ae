//! Random schedules, and fixed ones for the faults that leases exist for.

mod late_batches;

use std::time::Duration;

use proto_model::{Command, Medium};

use super::checks::has_recovered;
use super::server::EngineServer;
use super::store_link::BatchKind;
use super::{Cluster, FORGET_AFTER, INGESTORS, KEPT, Machine, Step, Violation, publisher};
use crate::simulation::network::LATENCY;
use crate::simulation::{Random, WARM_MESSAGES};

/// The engines of [`KEPT`] that keep all their messages, a few, and none.
const WHOLE_REPLAY: usize = 0;
const SHORT_REPLAY: usize = 2;
const NO_REPLAY: usize = 3;

const STEPS: usize = 34;

/// How late a batch arrives. The longest delays outlast the expiry of an engine.
const DELAY_SECONDS: [u64; 4] = [2, 8, 25, 45];

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

fn draw(random: &mut Random) -> Step {
    let engine = random.below(KEPT.len());
    let ingestor = random.below(INGESTORS);
    let link = match random.below(8) {
        0..4 => [Machine::Ingestor(ingestor), Machine::Engine(engine)],
        4..7 => [Machine::Ingestor(ingestor), Machine::Store],
        _ => [Machine::Scorer, Machine::Store],
    };
    let from = random.below(2);
    let delay = random.pick(&DELAY_SECONDS);

    match random.below(112) {
        0..12 => Step::Cut(link[from], link[1 - from]),
        12..24 => Step::Separate(link[0], link[1]),
        24..36 => Step::Mend(link[0], link[1]),
        36..44 => Step::MendAll,
        44..48 => Step::Refuse { engine, ingestor },
        48..54 => Step::HangUp { engine, ingestor },
        54..62 => Step::StopEngine(engine),
        62..78 => Step::StartEngine(engine),
        78..82 => Step::KillIngestor(ingestor),
        82..86 => Step::StopIngestor(ingestor),
        86..98 => Step::StartIngestor(ingestor),
        98..100 => Step::SetStoreClock([-3600, 3600][from]),
        100..105 => Step::Delay(BatchKind::FirstMessage, delay),
        105..107 => Step::Delay(BatchKind::Messages, delay),
        107..109 => Step::Delay(BatchKind::Downgrade, delay),
        _ => Step::Delay(BatchKind::Removal, delay),
    }
}

impl Cluster {
    /// Some ingestors run and have divided the engines, which hold blocks and are idle now.
    async fn settled(seed: u64, ingestors: usize) -> Self {
        let mut cluster = Self::new(seed).await;
        cluster.settle(ingestors).await;
        cluster
    }

    async fn settle(&mut self, ingestors: usize) {
        for ingestor in 0..ingestors {
            self.take(Step::StartIngestor(ingestor)).await;
        }

        self.wait(6).await;
        self.is_busy.fill(true);
        self.wait(4).await;
        self.is_busy.fill(false);
        self.wait(2).await;
    }

    async fn wait(&mut self, count: u64) {
        let result = self.run_for(seconds(count)).await;
        assert_eq!(result, Ok(()), "{}", self.trace.join("\n"));
    }

    /// Lets the engine store or evict this many blocks.
    async fn fill(&mut self, engine: usize, messages: usize) {
        for _ in 0..messages {
            self.work(engine);
            self.run_for(super::TICK).await.expect("no violation");
        }
    }

    fn is_right(&self, engine: usize) -> bool {
        let held = self.engines[engine].contents.last().map(|(_, held)| held);
        self.is_exact(engine)
            && held == Some(self.scorer.known(&publisher(engine)).listed(Medium::Gpu))
    }

    async fn run_schedule(&mut self, random: &mut Random) -> Result<(), Violation> {
        for _ in 0..STEPS {
            self.is_busy[random.below(KEPT.len())] = random.below(2) == 0;
            self.take(draw(random)).await;
            let pause = [100, 700, 2_500, 6_000, 13_000][random.below(5)];
            self.run_for(Duration::from_millis(pause)).await?;
        }

        self.is_busy.fill(false);
        self.take(Step::MendAll).await;
        for ingestor in 0..INGESTORS {
            self.take(Step::StartIngestor(ingestor)).await;
        }
        let last_arrival = self.late.lock().stop_delaying();
        self.run_for(last_arrival + 3 * FORGET_AFTER).await?;

        for engine in &self.engines {
            has_recovered(&self.scorer, engine)?;
        }
        assert_eq!(self.scorer.leases(), INGESTORS, "lapsed leases have ended");

        self.check_idle_appends().await
    }

    /// An idle ingestor appends one renewal a second.
    async fn check_idle_appends(&mut self) -> Result<(), Violation> {
        let before = self.store.watched.revision();
        self.run_for(seconds(3)).await?;

        // Both ends of the three seconds can have appends.
        let appends = self.store.watched.revision().0 - before.0;
        if appends > 4 * INGESTORS as u64 {
            return Err(Violation::IdleAppends(appends));
        }
        Ok(())
    }
}

/// The steps with the store's state at each, as an error if they led to a violation.
fn run(seed: u64) -> Result<String, String> {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_time().start_paused(true).build();

    runtime.expect("a runtime").block_on(async {
        let mut cluster = Cluster::new(seed).await;
        if seed % 2 == 1 {
            for engine in 0..KEPT.len() {
                cluster.fill(engine, WARM_MESSAGES).await;
            }
        }
        cluster.settle(INGESTORS).await;

        let result = cluster.run_schedule(&mut Random(!seed)).await;
        cluster.note(format!("{:?}", cluster.store.state().fingerprint()));
        let trace = cluster.trace.join("\n");
        match result {
            Ok(()) => Ok(trace),
            Err(violation) => Err(format!("seed {seed}: {violation:?}\n{trace}")),
        }
    })
}

#[test]
fn same_seed_repeats_every_change_of_the_store() {
    assert_eq!(run(12), run(12));
}

#[test]
fn a_dozen_seeds_keep_the_invariants() {
    for seed in 0..12 {
        run(seed).unwrap_or_else(|trace| panic!("{trace}"));
    }
}

#[test]
fn late_batch_just_after_an_expiry_leaves_its_engine_unheard() {
    run(3433).unwrap_or_else(|trace| panic!("{trace}"));
}

#[test]
fn backlog_in_one_batch_with_the_next_run_causes_no_reset() {
    run(1398).unwrap_or_else(|trace| panic!("{trace}"));
}

#[test]
fn reset_that_has_waited_out_a_partition_spares_an_engine_that_was_listed_anew() {
    run(2_082_001_688).unwrap_or_else(|trace| panic!("{trace}"));
}

/// `KVATLAS_SEEDS` is one seed or a range. No seed begins after `KVATLAS_MINUTES`, by default 60.
#[test]
#[ignore = "takes an hour; a command of its own"]
#[expect(clippy::disallowed_methods, reason = "a test has no other arguments")]
#[expect(clippy::print_stdout, reason = "the result of a command")]
fn many_seeds_keep_the_invariants() {
    let number = |text: &str, default: u64| match text {
        "" => default,
        _ => text.parse().expect("a number"),
    };
    let text = std::env::var("KVATLAS_SEEDS").unwrap_or_else(|_| "0..".to_owned());
    let seeds = match text.split_once("..") {
        Some((first, end)) => number(first, 0)..number(end, u64::MAX),
        None => number(&text, 0)..number(&text, 0) + 1,
    };
    let minutes = std::env::var("KVATLAS_MINUTES").unwrap_or_default();
    let end = std::time::Instant::now() + seconds(60 * number(&minutes, 60));

    let (mut done, mut failed) = (0, 0);
    for seed in seeds.take_while(|_| std::time::Instant::now() < end) {
        if let Err(trace) = run(seed) {
            println!("{trace}");
            failed += 1;
        }
        done += 1;
    }
    println!("{done} seeds, {failed} with a violation");
    assert_eq!(failed, 0);
}

/// The faults that end the hearing of an engine by one ingestor.
fn ends_of_hearing(engine: usize, ingestor: usize) -> [Step; 8] {
    let (near, far) = (Machine::Ingestor(ingestor), Machine::Engine(engine));
    [
        Step::KillIngestor(ingestor),
        Step::StopIngestor(ingestor),
        Step::Refuse { engine, ingestor },
        Step::Separate(near, far),
        Step::Cut(near, far),
        Step::Cut(far, near),
        Step::Cut(near, Machine::Store),
        Step::Cut(Machine::Store, near),
    ]
}

#[tokio::test(start_paused = true)]
async fn idle_engine_is_exact_only_while_an_ingestor_follows_it() {
    for fault in ends_of_hearing(WHOLE_REPLAY, 0) {
        let mut cluster = Cluster::settled(2, 1).await;
        cluster.wait(60).await;
        assert!((0..KEPT.len()).all(|engine| cluster.is_right(engine)));

        cluster.take(fault).await;
        cluster.wait(11).await;
        assert!(!cluster.is_exact(WHOLE_REPLAY), "{fault:?}");

        cluster.take(Step::MendAll).await;
        cluster.take(Step::StartIngestor(0)).await;
        cluster.wait(10).await;
        assert!(cluster.is_right(WHOLE_REPLAY), "{fault:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn ingestor_failover_works_for_every_kind_of_fault() {
    for kind in 0..ends_of_hearing(0, 0).len() {
        let mut cluster = Cluster::settled(3, 2).await;
        let [owner] = cluster.ingestors_of(WHOLE_REPLAY)[..] else {
            panic!("the engine is not left to one ingestor");
        };

        let fault = ends_of_hearing(WHOLE_REPLAY, owner)[kind];
        cluster.take(fault).await;
        cluster.fill(WHOLE_REPLAY, 10).await;
        cluster.wait(10).await;
        assert!(cluster.is_right(WHOLE_REPLAY), "{fault:?}");

        // Longer than it takes to forget an engine.
        cluster.wait(60).await;
        assert!(cluster.is_right(WHOLE_REPLAY), "{fault:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn ingestor_back_from_partition_keeps_index_correct() {
    let mut cluster = Cluster::settled(4, 2).await;
    let owner = Machine::Ingestor(cluster.ingestors_of(SHORT_REPLAY)[0]);
    cluster.take(Step::Separate(owner, Machine::Store)).await;
    cluster.fill(SHORT_REPLAY, 1).await;
    cluster.wait(6).await;

    cluster.take(Step::StopEngine(SHORT_REPLAY)).await;
    cluster.wait(3).await;
    cluster.take(Step::StartEngine(SHORT_REPLAY)).await;
    cluster.wait(16).await;
    cluster.fill(SHORT_REPLAY, 20).await;
    cluster.wait(1).await;
    assert!(cluster.is_right(SHORT_REPLAY));

    cluster.take(Step::MendAll).await;
    cluster.wait(20).await;
    assert!(cluster.is_right(SHORT_REPLAY));
}

#[tokio::test(start_paused = true)]
async fn restart_that_a_scrape_shows_late_leaves_the_current_incarnation() {
    for engine in [WHOLE_REPLAY, SHORT_REPLAY, NO_REPLAY] {
        let mut cluster = Cluster::settled(4, 2).await;
        let late = cluster.ingestors_of(engine)[0];
        let stored = |cluster: &Cluster| {
            let known = cluster.observer.known(&publisher(engine));
            known.cursor.map(|cursor| (cursor.incarnation, cursor.next))
        };

        // Only the other ingestor hears the beginning of the engine's next run.
        cluster.without_scrapes = Some(late);
        cluster
            .take(Step::Refuse {
                engine,
                ingestor: late,
            })
            .await;
        cluster.take(Step::StopEngine(engine)).await;
        cluster.wait(3).await;
        cluster.take(Step::StartEngine(engine)).await;
        cluster.wait(16).await;
        cluster.fill(engine, 20).await;
        cluster.wait(1).await;
        assert!(cluster.is_right(engine));
        let current = stored(&cluster);

        // No lease contradicts the first ingestor when it learns of the restart.
        cluster.take(Step::MendAll).await;
        cluster.wait(15).await;
        cluster.take(Step::KillIngestor(1 - late)).await;
        cluster.wait(5).await;
        cluster.without_scrapes = None;
        cluster.wait(10).await;

        assert_eq!(stored(&cluster), current, "{}", cluster.trace.join("\n"));
    }
}

#[tokio::test(start_paused = true)]
async fn restart_that_a_scrape_shows_ends_the_blocks_of_an_idle_engine() {
    for engine in [WHOLE_REPLAY, SHORT_REPLAY, NO_REPLAY] {
        let mut cluster = Cluster::settled(4, 2).await;

        cluster.take(Step::StopEngine(engine)).await;
        cluster.wait(3).await;
        cluster.take(Step::StartEngine(engine)).await;
        cluster.wait(12).await;

        assert!(cluster.is_right(engine), "{}", cluster.trace.join("\n"));
    }
}

#[tokio::test(start_paused = true)]
async fn ingestor_back_from_partition_does_not_expire_an_idle_engine_that_another_took_over() {
    let engine = WHOLE_REPLAY;
    for partition_seconds in [FORGET_AFTER.as_secs(), 8] {
        let mut cluster = Cluster::settled(4, 2).await;
        let ingestor = cluster.ingestors_of(engine)[0];
        let (other, server) = (Machine::Ingestor(1 - ingestor), Machine::Engine(engine));

        // The first ingestor's last view of the leases is that nobody hears the engine.
        cluster.take(Step::Separate(other, server)).await;
        cluster.take(Step::Refuse { engine, ingestor }).await;
        cluster
            .wait(FORGET_AFTER.as_secs() + 2 - partition_seconds)
            .await;
        cluster
            .take(Step::Separate(Machine::Ingestor(ingestor), Machine::Store))
            .await;
        cluster.take(Step::Mend(other, server)).await;

        // The partition ends just after the engine has become due for expiry.
        cluster.wait(partition_seconds).await;
        assert!(cluster.is_right(engine));
        cluster.take(Step::MendAll).await;
        cluster.wait(1).await;

        assert!(cluster.is_right(engine), "{partition_seconds} s");
    }
}

#[tokio::test(start_paused = true)]
async fn backlog_of_an_earlier_connection_does_not_make_an_idle_engine_live() {
    let (engine, ingestor) = (NO_REPLAY, 0);
    let mut cluster = Cluster::new(11).await;
    cluster.fill(engine, 3).await;
    cluster
        .take(Step::Separate(Machine::Ingestor(ingestor), Machine::Store))
        .await;
    cluster.take(Step::StartIngestor(ingestor)).await;
    cluster.wait(5).await;
    cluster.fill(engine, 10).await;

    // The ingestor misses messages, and has a new connection before it reaches the store.
    cluster.take(Step::Refuse { engine, ingestor }).await;
    cluster.fill(engine, 50).await;
    cluster.network.refusals.lock().clear();
    cluster.wait(15).await;
    cluster.take(Step::MendAll).await;
    cluster.wait(15).await;
    assert_eq!(cluster.scorer.live_trust(&publisher(engine)), None);

    cluster.fill(engine, 1).await;
    cluster.wait(5).await;
    assert!(cluster.scorer.live_trust(&publisher(engine)).is_some());
}

/// Renewals and messages are retried after random pauses, so it takes several runs to see both orders.
#[tokio::test(start_paused = true)]
async fn ingestor_back_from_partition_leases_an_expired_engine_as_unheard_until_it_is_restored() {
    let engine = WHOLE_REPLAY;
    let is_listed = |cluster: &Cluster| cluster.scorer.known(&publisher(engine)).cursor.is_some();

    for seed in 0..8 {
        let mut cluster = Cluster::settled(seed, 2).await;
        let owner = cluster.ingestors_of(engine)[0];
        let (owner, other) = (Machine::Ingestor(owner), Machine::Ingestor(1 - owner));
        cluster
            .take(Step::Separate(other, Machine::Engine(engine)))
            .await;
        cluster.take(Step::Separate(owner, Machine::Store)).await;

        // The backlog begins before the lease lapses, or after.
        cluster.wait(seed % 2 * 12).await;
        cluster.fill(engine, 5).await;
        cluster.wait(2 * FORGET_AFTER.as_secs()).await;
        assert!(!is_listed(&cluster));

        cluster.take(Step::Mend(owner, Machine::Store)).await;
        for _ in 0..150 {
            cluster.run_for(super::TICK).await.expect("no violation");
            let has_lease = cluster.scorer.leases() == 2;
            if has_lease && !is_listed(&cluster) {
                assert!(cluster.scorer.is_unheard(&publisher(engine)));
            }
        }

        assert!(cluster.is_right(engine));
    }
}

#[tokio::test(start_paused = true)]
async fn messages_that_waited_in_a_queue_stay_out_of_the_next_incarnation() {
    let mut cluster = Cluster::settled(8, 2).await;
    let owner = Machine::Ingestor(cluster.ingestors_of(WHOLE_REPLAY)[0]);
    cluster.take(Step::Separate(owner, Machine::Store)).await;
    cluster.fill(WHOLE_REPLAY, 80).await;

    // The engine's next run reaches a sequence that waits at the first ingestor.
    cluster
        .take(Step::Separate(owner, Machine::Engine(WHOLE_REPLAY)))
        .await;
    cluster.take(Step::StopEngine(WHOLE_REPLAY)).await;
    cluster.wait(3).await;
    cluster.take(Step::StartEngine(WHOLE_REPLAY)).await;
    cluster.wait(16).await;
    cluster.fill(WHOLE_REPLAY, 50).await;

    cluster.take(Step::Mend(owner, Machine::Store)).await;
    cluster.wait(20).await;
    assert!(cluster.is_right(WHOLE_REPLAY));
}

#[tokio::test(start_paused = true)]
async fn ingestors_that_restart_in_turn_keep_an_engine_without_a_replay_exact() {
    for (is_busy, stop_seconds) in [(false, 6), (true, 6), (false, 0), (true, 0)] {
        let mut cluster = Cluster::settled(5, 2).await;
        cluster.is_busy.fill(is_busy);
        for ingestor in [0, 1, 0, 1] {
            cluster.take(Step::StopIngestor(ingestor)).await;
            cluster.wait(stop_seconds).await;
            while cluster.ingestors_of(NO_REPLAY).contains(&ingestor) {
                cluster.run_for(super::TICK).await.expect("no violation");
            }

            // The next one is stopped as soon as this one is ready, and before it knows its pool.
            cluster.take(Step::StartIngestor(ingestor)).await;
            tokio::time::sleep(super::TICK).await;
            assert!(cluster.is_exact(NO_REPLAY));
        }

        cluster.is_busy.fill(false);
        cluster.wait(15).await;
        assert!((0..KEPT.len()).all(|engine| cluster.is_right(engine)));
    }
}

#[tokio::test(start_paused = true)]
async fn silent_engine_with_replay_is_reconnected() {
    let mut cluster = Cluster::settled(9, 1).await;
    let before = cluster.engines[WHOLE_REPLAY].subscriptions();
    let silence = Step::Separate(Machine::Ingestor(0), Machine::Engine(WHOLE_REPLAY));
    cluster.take(silence).await;
    cluster.wait(10).await;

    cluster.take(Step::MendAll).await;
    cluster.wait(5).await;
    assert!(cluster.is_right(WHOLE_REPLAY));
    assert_ne!(cluster.engines[WHOLE_REPLAY].subscriptions(), before);
}

#[tokio::test(start_paused = true)]
async fn short_partition_loses_no_events_if_replay_is_blocked() {
    let mut cluster = Cluster::new(10).await;
    cluster.engines[WHOLE_REPLAY].block_replay();
    cluster.take(Step::StartIngestor(0)).await;
    cluster.wait(30).await;
    cluster.fill(WHOLE_REPLAY, 5).await;
    cluster.wait(30).await;
    assert!(cluster.is_right(WHOLE_REPLAY));

    let silence = Step::Separate(Machine::Ingestor(0), Machine::Engine(WHOLE_REPLAY));
    cluster.take(silence).await;
    cluster.fill(WHOLE_REPLAY, 10).await;
    cluster.wait(15).await;

    cluster.take(Step::MendAll).await;
    cluster.wait(4).await;
    assert!(cluster.is_right(WHOLE_REPLAY));
}

#[tokio::test(start_paused = true)]
async fn short_partition_loses_no_events_without_replay() {
    let mut cluster = Cluster::settled(6, 1).await;
    let silence = Step::Separate(Machine::Ingestor(0), Machine::Engine(NO_REPLAY));
    cluster.take(silence).await;
    cluster.fill(NO_REPLAY, 10).await;
    cluster.wait(15).await;
    assert!(!cluster.is_exact(NO_REPLAY));

    cluster.take(Step::MendAll).await;
    cluster.wait(4).await;
    assert!(cluster.is_right(NO_REPLAY));
}

#[tokio::test(start_paused = true)]
async fn engine_that_dies_with_its_ingestor_is_expired_by_the_next_ingestor() {
    let mut cluster = Cluster::settled(7, 1).await;
    cluster.take(Step::KillIngestor(0)).await;
    cluster.take(Step::StopEngine(WHOLE_REPLAY)).await;
    cluster.take(Step::StartIngestor(1)).await;

    cluster.wait(FORGET_AFTER.as_secs() + 15).await;
    assert_eq!(cluster.scorer.known(&publisher(WHOLE_REPLAY)).cursor, None);
    assert_eq!(cluster.scorer.leases(), 1);
}

#[tokio::test(start_paused = true)]
async fn busy_fleet_causes_few_batches_and_a_single_busy_engine_is_not_delayed() {
    const ENGINES: usize = 24;
    let mut cluster = Cluster::new(8).await;
    for number in KEPT.len()..ENGINES {
        let mut engine = EngineServer::new(number, usize::MAX);
        engine.start(&cluster.network);
        cluster.engines.push(engine);
    }
    cluster.take(Step::StartIngestor(0)).await;
    cluster.wait(3).await;

    // Each round takes a second. In the first one, the engines join the lease.
    let mut batches = Vec::new();
    for senders in [ENGINES, ENGINES, 1] {
        let before = cluster.store.watched.revision();
        for message in 0..250 {
            cluster.work(message % senders);
            tokio::time::sleep(Duration::from_millis(4)).await;
        }
        batches.push(cluster.store.watched.revision().0 - before.0);
    }

    assert!((35..=50).contains(&batches[1]), "{batches:?}");
    assert!(batches[2] > 100, "{batches:?}");
}

#[tokio::test(start_paused = true)]
async fn idle_engines_stay_exact_through_an_outage_of_the_store_of_five_seconds() {
    for ticks_before in (0..20).step_by(3) {
        let mut cluster = Cluster::settled(12, 1).await;
        cluster
            .run_for(super::TICK * ticks_before)
            .await
            .expect("no violation");
        cluster
            .take(Step::Separate(Machine::Ingestor(0), Machine::Store))
            .await;
        cluster.wait(5).await;
        cluster.take(Step::MendAll).await;

        // Two renewals can be closer together than a tick.
        for _ in 0..300 {
            cluster.check().await.expect("no violation");
            assert!((0..KEPT.len()).all(|engine| cluster.is_exact(engine)));
            tokio::time::sleep(LATENCY).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn idle_engine_that_the_store_has_lost_is_replayed() {
    let mut cluster = Cluster::settled(13, 1).await;

    let endpoint = publisher(WHOLE_REPLAY).endpoint;
    cluster.store.append(&Command::EndpointRemoved {
        endpoint,
        rank: None,
    });
    cluster.wait(5).await;

    assert!(cluster.is_right(WHOLE_REPLAY));
}
