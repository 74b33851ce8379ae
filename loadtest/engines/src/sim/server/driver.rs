//! Drives one rank by the wall clock: takes requests, runs steps, publishes events and tokens.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout_at;

use super::clock::Clock;
use super::ongoing::{End, Outbox};
use super::shared::{Activity, Shared};
use crate::publisher::Publisher;
use crate::sim::engine::{
    CacheEvent, Engine, Generation, Load, RequestId, StepOutcome, Submission,
};
use crate::{event_batch, unix_time};

pub(crate) enum Command {
    Submit {
        submission: Submission,
        received: Instant,
        outbox: Arc<Outbox>,
    },
    /// Clears the prefix cache. Answers false if blocks are in use.
    Reset(oneshot::Sender<bool>),
    Ping(oneshot::Sender<()>),
    /// Starts again with an empty cache.
    Restart(oneshot::Sender<Result<()>>),
}

pub(crate) struct Driver {
    shared: Arc<Shared>,
    rank: usize,
    commands: mpsc::Receiver<Command>,
    engine: Engine,
    clock: Clock,
    publisher: Option<Publisher>,
    outboxes: HashMap<RequestId, Arc<Outbox>>,
}

impl Driver {
    pub(crate) fn new(
        shared: Arc<Shared>,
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
            if *self.shared.activity.borrow() != Activity::Awake {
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
        let awake = async { drop(activity.wait_for(|now| *now == Activity::Awake).await) };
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
        self.report(Load::default());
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
    async fn complete_step(&mut self, begin: Duration, outcome: StepOutcome) {
        self.update_state(outcome.load);
        let early = self.shared.config.engine.generation == Generation::V0_10;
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

    async fn publish(&mut self, events: &[CacheEvent]) {
        let Some(publisher) = self.publisher.as_mut().filter(|_| !events.is_empty()) else {
            return;
        };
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
                received,
                outbox,
            } => {
                let id = submission.id;
                match self.engine.submit(self.clock.at(received), submission) {
                    Ok(()) => {
                        self.outboxes.insert(id, outbox);
                    }
                    Err(_) => outbox.end(End::Refused),
                }
            }
            Command::Reset(done) => {
                let _ = done.send(self.engine.reset_prefix_cache());
            }
            Command::Ping(done) => {
                let _ = done.send(());
            }
            Command::Restart(done) => {
                let _ = done.send(self.restart().await);
            }
        }
    }

    async fn restart(&mut self) -> Result<()> {
        for (_, outbox) in self.outboxes.drain() {
            outbox.end(End::Cut);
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
            outbox.end(End::Cut);
        }
    }
}
