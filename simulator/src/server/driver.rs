//! Drives one rank by the wall clock: takes requests, runs steps, publishes events and tokens.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::timeout_at;
use xxhash_rust::xxh3::xxh3_64;

use super::clock::Clock;
use super::ongoing::{GenerationEndReason, GenerationProgressChannel};
use super::shared::{SharedEngineState, SleepState};
use super::tiers;
use crate::engine::{
    CacheEvent, ChainedBlockHash, Engine, EngineStepOutput, Load, Medium, RequestId, SecondaryTier,
    Submission, SubmitError, VllmVersion,
};
use crate::publisher::Publisher;
use crate::{event_batch, unix_time};

pub(crate) enum Command {
    Submit {
        submission: Submission,
        /// The engine from which its prefix is to be fetched.
        source: Option<String>,
        received: Instant,
        outbox: Arc<GenerationProgressChannel>,
    },
    /// The secondary tiers have supplied these blocks for a request.
    Fetched(RequestId, Vec<(ChainedBlockHash, SecondaryTier)>),
    /// Another engine asks which of these blocks the CPU tier holds.
    Holds(Vec<ChainedBlockHash>, oneshot::Sender<Vec<bool>>),
    /// Clears the prefix cache. Answers false if blocks are in use.
    Reset(oneshot::Sender<bool>),
    ResetConnector(oneshot::Sender<()>),
    AbortAll(oneshot::Sender<()>),
    PreemptAll(oneshot::Sender<()>),
    Ping(oneshot::Sender<()>),
    /// Starts again with an empty cache.
    Restart(oneshot::Sender<Result<()>>),
}

pub(crate) struct Driver {
    shared: Arc<SharedEngineState>,
    rank: usize,
    commands: mpsc::Receiver<Command>,
    engine: Engine,
    clock: Clock,
    publisher: Option<Publisher>,
    outboxes: HashMap<RequestId, Arc<GenerationProgressChannel>>,
    fetches: JoinSet<()>,
}

impl Driver {
    pub(crate) fn new(
        shared: Arc<SharedEngineState>,
        rank: usize,
        commands: mpsc::Receiver<Command>,
        engine: Engine,
        publisher: Option<Publisher>,
    ) -> Self {
        Self {
            clock: Clock::new(shared.config.speed),
            shared,
            rank,
            commands,
            engine,
            publisher,
            outboxes: HashMap::new(),
            fetches: JoinSet::new(),
        }
    }

    /// Runs until the task is aborted.
    pub(crate) async fn run(mut self) {
        loop {
            while let Ok(command) = self.commands.try_recv() {
                self.handle(command).await;
            }
            self.shared.core_responds().await;
            self.abort_cancelled();
            if *self.shared.activity.borrow() != SleepState::Awake {
                self.rest().await;
                continue;
            }
            let begin = self.clock.next_step(Instant::now());
            match self.engine.step(begin) {
                Some(outcome) => self.complete_step(begin, outcome).await,
                None => self.idle().await,
            }
        }
    }

    /// Waits for a command, or for the end of a pause or of sleep.
    async fn rest(&mut self) {
        let mut activity = self.shared.activity.subscribe();
        let awake = async { drop(activity.wait_for(|now| *now == SleepState::Awake).await) };
        let command = tokio::select! {
            command = self.commands.recv() => command,
            () = awake => None,
        };
        if let Some(command) = command {
            self.handle(command).await;
        }
    }

    /// Waits for a command or for the next request to reach the scheduler.
    async fn idle(&mut self) {
        self.update_state(self.engine.load());
        self.report(Load {
            waiting: self.engine.fetching(),
            deferred: self.engine.fetching(),
            ..Load::default()
        });
        let command = match self.engine.next_arrival() {
            None => self.commands.recv().await,
            Some(arrival) => {
                let Some(due) = self.clock.real(arrival) else {
                    self.clock.reach(arrival);
                    return;
                };
                let Ok(command) = timeout_at(due.into(), self.commands.recv()).await else {
                    self.clock.reach(arrival);
                    return;
                };
                command
            }
        };
        // `shared` holds a sender, so the channel never closes.
        if let Some(command) = command {
            self.handle(command).await;
        }
    }

    /// Waits for the step's duration and delivers its results. vLLM publishes events when a step is
    /// scheduled (0.10) or done (0.32), in both cases before its tokens.
    async fn complete_step(&mut self, begin: Duration, outcome: EngineStepOutput) {
        self.update_state(outcome.load);
        if let Some(observe) = &self.shared.config.on_step {
            observe(&self.shared.config.name, &outcome.events);
        }
        let early = self.shared.config.engine.generation == VllmVersion::V0_10;
        if early {
            self.publish(&outcome.events).await;
        }
        match self.clock.reach(begin + outcome.duration) {
            Some(due) if due > Instant::now() => tokio::time::sleep_until(due.into()).await,
            // Keeps other tasks from starving when there is nothing to wait for.
            _ => tokio::task::yield_now().await,
        }
        self.shared.core_responds().await;
        if !early {
            self.publish(&outcome.events).await;
            self.write_to_folder(&outcome.events).await;
        }
        self.update_state(self.engine.load());
        self.report(self.engine.load());
        for token in &outcome.tokens {
            let Some(outbox) = self.outboxes.get(&token.id) else {
                continue;
            };
            outbox.add(token);
            if token.last {
                self.outboxes.remove(&token.id);
            }
        }
    }

    /// Blocks that come from the GPU go on to the `fs` tier. Fetched blocks do not.
    async fn write_to_folder(&mut self, events: &[CacheEvent]) {
        for event in events {
            if let Some(folder) = &self.shared.config.tiers.folder
                && let CacheEvent::Offloaded(_, links) = event
                && tiers::write(folder, links).is_ok()
            {
                let written = CacheEvent::Offloaded(Medium::Storage, links.clone());
                self.publish(&[written]).await;
            }
        }
    }

    /// A copy to the CPU tier ends after its step, so it begins a message.
    async fn publish(&mut self, events: &[CacheEvent]) {
        for message in events.chunk_by(|_, next| !matches!(next, CacheEvent::Offloaded(..))) {
            self.publish_message(message).await;
        }
    }

    async fn publish_message(&mut self, events: &[CacheEvent]) {
        let Some(publisher) = &mut self.publisher else {
            return;
        };

        let lost_percent = self.shared.faults.borrow().lost_percent;
        if xxh3_64(&publisher.sequence.to_le_bytes()) % 100 < u64::from(lost_percent) {
            publisher.lose();
            return;
        }

        let config = &self.shared.config.engine;
        let time = unix_time().as_secs_f64();
        let payload = event_batch(
            config.generation,
            time,
            self.rank,
            config.block_size,
            events,
        );
        let send = !self.shared.faults.borrow().silent;
        // Subscribers see a failed send as a lost message.
        if let Ok(payload) = payload {
            let _ = publisher.publish(payload.into(), send).await;
        }
    }

    async fn handle(&mut self, command: Command) {
        match command {
            Command::Submit {
                submission,
                source,
                received,
                outbox,
            } => {
                let id = submission.id;
                match self.submit(self.clock.at(received), submission, source, &outbox) {
                    Ok(()) => {
                        self.outboxes.insert(id, outbox);
                    }
                    Err(_) => outbox.end(GenerationEndReason::Refused),
                }
            }
            Command::Fetched(id, blocks) => {
                self.engine
                    .fetched(self.clock.at(Instant::now()), id, blocks);
                let events = self.engine.take_events();
                self.publish(&events).await;
            }
            Command::Holds(links, done) => {
                let _ = done.send(links.iter().map(|it| self.engine.can_serve(it)).collect());
            }
            Command::Reset(done) => {
                let is_reset = self.engine.reset_prefix_cache();
                // With a `p2p` tier vLLM takes steps all the time.
                if self.shared.config.tiers.p2p_port.is_some() {
                    let events = self.engine.take_events();
                    self.publish(&events).await;
                }
                let _ = done.send(is_reset);
            }
            Command::ResetConnector(done) => {
                self.engine.reset_connector();
                let _ = done.send(());
            }
            Command::AbortAll(done) => {
                for (id, outbox) in self.outboxes.drain() {
                    self.engine.abort(id);
                    outbox.end(GenerationEndReason::Aborted);
                }
                self.update_state(self.engine.load());
                self.report(self.engine.load());
                let _ = done.send(());
            }
            Command::PreemptAll(done) => {
                self.engine.preempt_all();
                let _ = done.send(());
            }
            Command::Ping(done) => {
                let _ = done.send(());
            }
            Command::Restart(done) => {
                let _ = done.send(self.restart().await);
            }
        }
    }

    fn submit(
        &mut self,
        now: Duration,
        submission: Submission,
        source: Option<String>,
        outbox: &Arc<GenerationProgressChannel>,
    ) -> Result<(), SubmitError> {
        let tiers = &self.shared.config.tiers;
        if tiers.folder.is_none() && (tiers.p2p_port.is_none() || source.is_none()) {
            return self.engine.submit(now, submission);
        }
        let (id, rank) = (submission.id, self.rank);
        let missing = self.engine.submit_to_fetch(now, submission)?;
        let (shared, outbox) = (Arc::clone(&self.shared), Arc::clone(outbox));
        while self.fetches.try_join_next().is_some() {}
        self.fetches.spawn(async move {
            let blocks = tokio::select! {
                blocks = tiers::fetch(&shared, rank, source.as_deref(), missing) => blocks,
                () = outbox.cancellation() => Vec::new(),
            };
            let fetched = Command::Fetched(id, blocks);
            // Fails only if the engine has stopped.
            let _ = shared.ranks[rank].commands.send(fetched).await;
        });
        Ok(())
    }

    async fn restart(&mut self) -> Result<()> {
        for (_, outbox) in self.outboxes.drain() {
            outbox.end(GenerationEndReason::Cut);
        }
        self.engine = Engine::new(&self.shared.config.engine)?;
        if let Some(publisher) = &mut self.publisher {
            publisher.close().await;
            publisher.open_sockets().await?;
        }
        self.update_state(self.engine.load());
        Ok(())
    }

    fn abort_cancelled(&mut self) {
        let engine = &mut self.engine;
        self.outboxes.retain(|id, outbox| {
            let is_wanted = !outbox.is_cancelled();
            if !is_wanted {
                engine.abort(*id);
            }
            is_wanted
        });
    }

    fn report(&self, load: Load) {
        self.shared.ranks[self.rank].state().reported = (load, self.engine.totals());
    }

    fn update_state(&self, load: Load) {
        let mut state = self.shared.ranks[self.rank].state();
        state.load = load;
        state.totals = self.engine.totals();
        let publisher = self.publisher.as_ref();
        state.sequence = publisher.map_or(0, |publisher| publisher.sequence);
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        for outbox in self.outboxes.values() {
            outbox.end(GenerationEndReason::Cut);
        }
    }
}
