//! Whole ingestors in virtual time, with their engines, a store and a scorer, under overlapping faults.
//!
//! ```text
//!  Engine, in a server ──ZMTP──▶ Ingestor ──────▶ Store ──────▶ Scorer
//!         └─ network: any link may be cut, in one direction or in both ─┘
//! ```
//!
//! All of an ingestor above TCP is the product's code. A seed fixes the whole run.
//! `docs/contributing/testing.md` has the commands.

mod checks;
mod server;
mod store_link;
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use common_server::metrics::Registry;
use indexer_store::{StateSettings, configuring};
use parking_lot::Mutex;
use proto_model::{Command, Rules};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tokio_util::sync::{CancellationToken, DropGuard};

use self::checks::{NeedlessDowngradeCheck, ScoreAccuracyCheck};
use self::server::EngineServer;
use self::store_link::{BatchDelaySchedule, BatchKind, StoreLink};
use super::network::{Machine, Network, address_of, events_port};
use super::scorer::Scorer;
use super::store::{Store, first_configuration};
use super::{Random, publisher, random};
use crate::expiry::ExpiryTracker;
use crate::ingestor::Ingestor;
use crate::pool_engine::{EngineCondition, ListedPool, PoolEngine, RankSockets};
use crate::settings::{ConnectSettings, IngestSettings};

const INGESTORS: usize = 3;

/// The messages that each engine keeps for replays: all, a few, or none.
const KEPT: [usize; 4] = [usize::MAX, usize::MAX, 5, 0];

/// The time between two checks.
const TICK: Duration = Duration::from_millis(100);

/// An ingestor asks the engines of its pool about themselves once in this many ticks.
const TICKS_PER_SCRAPE: u64 = 20;

const FORGET_AFTER: Duration = Duration::from_secs(20);

/// No engine starts faster.
const START_TIME: Duration = Duration::from_secs(2);

/// A `usize` names an engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Violation {
    UntrueScore(usize),
    Overruled(usize),
    NotRecovered(usize),
    /// Idle ingestors have appended so often, which is more than their renewals.
    IdleAppends(u64),
}

#[derive(Debug, Clone, Copy)]
enum Step {
    /// From and to.
    Cut(Machine, Machine),
    Separate(Machine, Machine),
    Mend(Machine, Machine),
    MendAll,
    /// An engine's firewall refuses an ingestor, whose connection ends.
    Refuse {
        engine: usize,
        ingestor: usize,
    },
    HangUp {
        engine: usize,
        ingestor: usize,
    },
    StopEngine(usize),
    StartEngine(usize),
    KillIngestor(usize),
    StopIngestor(usize),
    StartIngestor(usize),
    /// By this many seconds.
    SetStoreClock(i64),
    /// The next such batch of any ingestor arrives after this many seconds.
    Delay(BatchKind, u64),
}

struct Cluster {
    random: Random,
    began: Instant,
    ticks: u64,
    network: Arc<Network>,
    store: Arc<Store>,
    late: Arc<Mutex<BatchDelaySchedule>>,
    engines: Vec<EngineServer>,
    ingestors: [Option<RunningIngestor>; INGESTORS],
    /// The ingestors that hand over, and the expiry of each ingestor.
    tasks: JoinSet<()>,
    scorer: Scorer,
    /// A scorer that is never cut off, and so shows what the store has.
    observer: Scorer,
    true_scores: ScoreAccuracyCheck,
    unbroken: NeedlessDowngradeCheck,
    /// Which engines work. The others are idle.
    is_busy: [bool; KEPT.len()],
    /// The ingestor whose scrapes fail, although it may get events.
    without_scrapes: Option<usize>,
    trace: Vec<String>,
}

struct RunningIngestor {
    ingestor: Ingestor,
    /// The engines as it last saw them.
    pool: Vec<PoolEngine>,
    /// By engine.
    scraped_at: BTreeMap<usize, Instant>,
    ended: DropGuard,
}

impl Cluster {
    /// The engines run, and no ingestor does yet.
    async fn new(seed: u64) -> Self {
        let store = Arc::new(Store::new(StateSettings::default()));
        let configured = store.apply(&configuring(first_configuration(Rules::NEWEST), false));
        configured.expect("the store is open");

        random::install(Random(seed).fork());
        let mut cluster = Self {
            random: Random(seed),
            began: Instant::now(),
            ticks: 0,
            network: Network::install(),
            engines: (0..)
                .zip(KEPT)
                .map(|(number, kept)| EngineServer::new(number, kept))
                .collect(),
            ingestors: Default::default(),
            tasks: JoinSet::new(),
            scorer: Scorer::caught_up(&store),
            observer: Scorer::caught_up(&store),
            late: Arc::default(),
            true_scores: ScoreAccuracyCheck::default(),
            unbroken: NeedlessDowngradeCheck::default(),
            is_busy: [false; KEPT.len()],
            without_scrapes: None,
            trace: Vec::new(),
            store,
        };

        for engine in &mut cluster.engines {
            engine.start(&cluster.network);
        }
        cluster
    }

    async fn take(&mut self, step: Step) {
        self.note(format!("{step:?}"));
        match step {
            Step::Cut(from, to) => self.network.cut(from, to),
            Step::Separate(one, other) => self.network.separate(one, other),
            Step::Mend(one, other) => self.network.mend(one, other),
            Step::MendAll => self.network.mend_all(),
            Step::Refuse { engine, ingestor } => {
                self.network.refusals.lock().insert((ingestor, engine));
                self.engines[engine].hang_up(ingestor);
            }
            Step::HangUp { engine, ingestor } => self.engines[engine].hang_up(ingestor),
            Step::StopEngine(engine) => self.engines[engine].stop(),
            Step::StartEngine(engine) => {
                let engine = &mut self.engines[engine];
                let changed_at = engine.contents.last().map(|(began, _)| *began);
                let has_started = changed_at.is_some_and(|since| since.elapsed() >= START_TIME);
                if !engine.is_running() && has_started {
                    engine.start(&self.network);
                }
            }
            Step::KillIngestor(ingestor) => self.ingestors[ingestor] = None,
            Step::StopIngestor(ingestor) => {
                if let Some(running) = self.ingestors[ingestor].take() {
                    self.tasks.spawn(running.stop());
                }
            }
            Step::StartIngestor(ingestor) => {
                if self.ingestors[ingestor].is_none() {
                    self.ingestors[ingestor] = Some(self.start_ingestor(ingestor).await);
                }
            }
            Step::SetStoreClock(seconds) => self.store.shift_clock(seconds),
            Step::Delay(kind, seconds) => {
                self.late
                    .lock()
                    .delays
                    .insert(kind, Duration::from_secs(seconds));
            }
        }
    }

    async fn start_ingestor(&mut self, number: usize) -> RunningIngestor {
        let ended = CancellationToken::new();
        let link = Arc::new(StoreLink {
            store: Arc::clone(&self.store),
            network: Arc::clone(&self.network),
            late: Arc::clone(&self.late),
            ingestor: Machine::Ingestor(number),
            ended: ended.clone(),
        });
        let settings = IngestSettings {
            bind: Vec::new(),
            // Settings must name a source of events. No engine is at this one.
            connect: vec![ConnectSettings::new("tcp://10.9.9.9:1")],
            replay_pause: Duration::from_secs(1),
            ..IngestSettings::default()
        };
        let mut registry = Registry::default();
        let started = Ingestor::start(settings, Arc::clone(&link) as _, &mut registry).await;
        let ingestor = started.expect("valid settings");

        let monitor = ingestor.monitor();
        let until = ended.clone();
        self.tasks.spawn(async move {
            let mut expiry = ExpiryTracker::new(FORGET_AFTER, None);
            while !until.is_cancelled() {
                expiry.remove_expired(&monitor, &*link).await;
                sleep(Duration::from_secs(1)).await;
            }
        });

        RunningIngestor {
            ingestor,
            pool: Vec::new(),
            scraped_at: BTreeMap::new(),
            ended: ended.drop_guard(),
        }
    }

    /// Lets time pass, and checks the invariants meanwhile.
    async fn run_for(&mut self, time: Duration) -> Result<(), Violation> {
        let end = Instant::now() + time;
        while Instant::now() < end {
            self.ticks += 1;
            self.scrape();
            for engine in 0..KEPT.len() {
                if self.random.below(4) == 0 && self.is_busy[engine] {
                    self.work(engine);
                }
            }

            sleep(TICK).await;
            self.check().await?;
        }
        Ok(())
    }

    fn work(&mut self, engine: usize) {
        self.engines[engine].work(&mut self.random, self.began.elapsed());
    }

    /// Some ingestors learn of the engines that they reach.
    fn scrape(&mut self) {
        for (number, running) in self.ingestors.iter_mut().enumerate() {
            if self.without_scrapes == Some(number) {
                continue;
            }
            let is_due = (self.ticks + 7 * number as u64).is_multiple_of(TICKS_PER_SCRAPE);
            let Some(running) = running
                .as_mut()
                .filter(|running| is_due || running.pool.is_empty())
            else {
                continue;
            };

            let ingestor = Machine::Ingestor(number);
            for engine in self.engines.iter().filter(|engine| engine.is_running()) {
                if self.network.joins(ingestor, Machine::Engine(engine.number)) {
                    running.note_scrape(engine.number, described(engine, number));
                }
            }
            running.ingestor.monitor().follow(ListedPool {
                engines: running.pool.as_slice().into(),
                is_in_doubt: false,
            });
        }
    }

    async fn check(&mut self) -> Result<(), Violation> {
        self.observer.read(&self.store, usize::MAX).await;
        self.observer.note_unleased();
        if self.network.joins(Machine::Scorer, Machine::Store) {
            self.scorer.read(&self.store, usize::MAX).await;

            // A real scorer also dates a change by when the store applied it.
            self.scorer
                .unleased_since
                .clone_from(&self.observer.unleased_since);
            if let Some(lease) = self.scorer.lease_for_adoption() {
                self.store.append(&Command::RenewLease(lease));
            }
        }

        let ended_watches = self.observer.ended_watches + self.scorer.ended_watches;
        assert_eq!(ended_watches, 0, "the ring has every change");

        let disturbed = std::mem::take(&mut self.late.lock().disturbed);
        let is_running = |ingestor: usize| self.ingestors[ingestor].is_some();
        for engine in &self.engines {
            if disturbed.contains(&engine.publisher.endpoint) {
                self.unbroken.begin_again(engine);
            }
            self.true_scores
                .check(&self.scorer, &self.observer, engine)?;
            self.unbroken
                .check(&self.observer, engine, &self.network, is_running)?;
        }
        Ok(())
    }

    fn is_exact(&self, engine: usize) -> bool {
        self.scorer.is_live_and_exact(&publisher(engine))
    }

    fn ingestors_of(&self, engine: usize) -> Vec<usize> {
        let subscriptions = self.engines[engine].subscriptions().into_iter();
        subscriptions
            .map(|subscription| subscription.ingestor)
            .collect()
    }

    fn note(&mut self, event: String) {
        let seconds = self.began.elapsed().as_secs_f64();
        let engines = (0..KEPT.len()).map(|engine| {
            let known = self.observer.known(&publisher(engine));
            let cursor = known
                .cursor
                .map(|cursor| (cursor.incarnation.0, cursor.next, cursor.trust));
            let leases = self.observer.hearing(&publisher(engine));
            format!("{cursor:?} at {:?}, in {leases}", self.ingestors_of(engine))
        });
        let engines = engines.collect::<Vec<_>>().join("; ");
        self.trace
            .push(format!("{seconds:6.1} {event:<42} {engines}"));
    }
}

impl RunningIngestor {
    fn note_scrape(&mut self, engine: usize, mut described: PoolEngine) {
        let scraped_before = self.scraped_at.insert(engine, Instant::now());
        let is_same = |known: &PoolEngine| known.address == described.address;

        if let Some(position) = self.pool.iter().position(is_same) {
            let known = self.pool.remove(position);
            described.earlier_run_seen_at = if known.run == described.run {
                known.earlier_run_seen_at
            } else {
                scraped_before
            };
        }
        self.pool.push(described);
    }

    async fn stop(self) {
        self.ingestor.shutdown(Duration::from_secs(20)).await;
        drop(self.ended);
    }
}

fn described(engine: &EngineServer, ingestor: usize) -> PoolEngine {
    let port = events_port(ingestor);
    PoolEngine {
        nodes: Vec::new(),
        address: address_of(engine.number),
        model: Some("m".to_owned()),
        can_publish: true,
        sockets: vec![RankSockets {
            host: None,
            rank: 0,
            port,
            replay_port: (engine.kept() > 0).then_some(port + 1),
            snapshot_port: None,
            topic: String::new(),
        }],
        ranks: vec![0],
        run: engine.run(),
        earlier_run_seen_at: None,
        condition: EngineCondition::default(),
    }
}
