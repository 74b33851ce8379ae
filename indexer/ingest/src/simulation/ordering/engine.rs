//! An engine, and the few prompts that it stores and evicts.

use std::rc::Rc;
use std::time::Duration;

use proto_model::Publisher;

use crate::simulation::design::EngineDesign;
use crate::simulation::engine::Engine;
use crate::simulation::feed::EngineEventFeed;
use crate::simulation::request::Request;
use crate::simulation::{Random, publisher};
use crate::translate::pending::PendingMessage;

/// Blocks of every prompt.
const DEPTH: usize = 4;

/// Prompts that all engines run.
const SHARED: usize = 4;

/// Prompts that only one incarnation of one engine runs.
const OWN: usize = 2;

pub(super) struct EngineWithPrompts {
    number: usize,
    pub(super) publisher: Publisher,
    engine: Engine,
    shared: [Rc<Request>; SHARED],
    /// The prompts of each incarnation, oldest first.
    pub(super) own: Vec<[Rc<Request>; OWN]>,
}

impl EngineWithPrompts {
    pub(super) fn new(number: usize, kept: usize) -> Self {
        Self {
            number,
            publisher: publisher(number),
            engine: Engine::new(EngineDesign::Vllm, kept),
            shared: prompts_from(0),
            own: vec![own_prompts(number, 1)],
        }
    }

    pub(super) fn restart(&mut self) {
        self.engine.restart();
        self.engine.clock += Duration::from_secs(5);
        self.own
            .push(own_prompts(self.number, self.engine.incarnation));
    }

    /// Runs a prompt, evicts a block or clears the cache. Returns the sequence of the message.
    pub(super) fn work(&mut self, random: &mut Random) -> usize {
        self.engine.clock += Duration::from_secs(2);
        let prompt = if random.below(3) == 0 {
            random.pick(self.current_own())
        } else {
            random.pick(&self.shared)
        };

        match random.below(12) {
            0 => self.engine.clear(),
            1..4 if self.engine.held_blocks(&prompt) > 0 => self.engine.evict_last(&prompt),
            _ => self.engine.store_missing(&prompt),
        }
    }

    /// Works, and returns the message.
    pub(super) fn step(&mut self, random: &mut Random) -> PendingMessage {
        let sequence = self.work(random);
        self.engine.translated(sequence)
    }

    /// Sends at most so many messages of the replay that the feed has asked for.
    pub(super) fn replay(&self, feed: &mut EngineEventFeed, messages: usize) {
        let read = |sequence| self.engine.translated(sequence);
        feed.replay(self.engine.replayable(), messages, read);
    }

    /// Every prompt that may be in the cache, and its blocks there.
    pub(super) fn truth(&self) -> impl Iterator<Item = (&Rc<Request>, usize)> {
        let prompts = self.shared.iter().chain(self.current_own());
        prompts.map(|prompt| (prompt, self.engine.held_blocks(prompt)))
    }

    fn current_own(&self) -> &[Rc<Request>] {
        &self.own[self.engine.incarnation - 1]
    }
}

fn own_prompts(engine: usize, incarnation: usize) -> [Rc<Request>; OWN] {
    prompts_from(1_000 + engine * 100_000 + incarnation * OWN)
}

fn prompts_from<const COUNT: usize>(first: usize) -> [Rc<Request>; COUNT] {
    std::array::from_fn(|offset| Request::numbered(first + offset, DEPTH))
}
