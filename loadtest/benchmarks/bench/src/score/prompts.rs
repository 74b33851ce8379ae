//! The queried prompts, and how much of each every engine holds.

use std::collections::BTreeMap;

use anyhow::Result;
use bytes::Bytes;
use loadtest_engines::{BLOCK_SIZE, Population, Prompt, payload};

use crate::publishers::{MessageMix, PublisherFleet};

/// Engines that hold one customer's context.
const SHARING: usize = 8;

/// Tails of a customer that each of these engines holds.
const TAILS: usize = 4;

/// Customers whose prompts are queried.
const QUERIED: usize = 128;

/// Further prompts in each engine's cache, which are replaced during the measurement.
const CHURN_PROMPTS: usize = 8;

/// Which customer's context is on which engines: every customer is served by [`SHARING`]
/// engines, every engine by as many customers.
pub(crate) struct ContextPlacement {
    engines: usize,
    context_blocks: usize,
    /// By customer, the longest prompts of its users. The tails of the first users are
    /// held, [`TAILS`] by each engine; the last user's tail is not.
    customers: Vec<Vec<Prompt>>,
}

/// A prompt with its expected answer.
pub(crate) struct TestPrompt {
    pub(crate) tokens: Vec<u32>,
    /// Matched tokens by the engine's address; engines that hold none are left out.
    pub(crate) held: BTreeMap<String, u32>,
}

impl ContextPlacement {
    /// About `memberships` in all. Five sixths of a prompt's `tokens` are the customer's context.
    pub(crate) fn new(engines: usize, memberships: usize, tokens: usize) -> Self {
        let sharing = SHARING.min(engines);
        let blocks = tokens / BLOCK_SIZE;
        let tail_blocks = (blocks / 6).max(1);
        let context_blocks = blocks - tail_blocks;
        let per_customer = sharing * (context_blocks + TAILS * tail_blocks);
        let users = TAILS * sharing + 1;
        let population = Population {
            customers: (memberships / per_customer).max(1) as u32,
            users: users as u32,
            context_blocks: context_blocks as u32,
            tail_blocks: tail_blocks as u32,
        };
        let prompts: Vec<Prompt> = population.chains().collect();
        Self {
            engines,
            context_blocks,
            customers: prompts.chunks(users).map(<[Prompt]>::to_vec).collect(),
        }
    }

    /// Engines that hold one customer's context.
    pub(crate) fn sharing(&self) -> usize {
        SHARING.min(self.engines)
    }

    /// The number of a customer's `replica`th engine.
    fn engine(&self, customer: usize, replica: usize) -> usize {
        (customer * self.sharing() + replica) % self.engines
    }

    /// Connects the engines, and sends what they hold.
    pub(crate) async fn publish(&self, subscriber: &str) -> Result<PublisherFleet> {
        let mix = MessageMix::PREFILL_ONLY;
        let mut fleet =
            PublisherFleet::connect(subscriber, 0..self.engines, CHURN_PROMPTS, mix).await?;
        for (engine, message) in self.messages()? {
            fleet.publish(engine, message).await?;
        }
        Ok(fleet)
    }

    /// The messages that store what the engines hold, each with its engine's number.
    pub(crate) fn messages(&self) -> Result<Vec<(usize, Bytes)>> {
        let mut messages = Vec::new();
        let mut time = 0.0;
        for (customer, prompts) in self.customers.iter().enumerate() {
            for (replica, tails) in prompts.as_chunks::<TAILS>().0.iter().enumerate() {
                for (index, prompt) in tails.iter().enumerate() {
                    let first = if index == 0 { 0 } else { self.context_blocks };
                    let stored = prompt.stored(&prompt.hashes(), first..prompt.blocks());
                    time += 1.0;
                    let message = payload(time, &[stored])?;
                    let engine = self.engine(customer, replica);
                    messages.push((engine, message.into()));
                }
            }
        }
        Ok(messages)
    }

    /// Of each customer, a prompt whose tail an engine holds, and one whose tail no engine
    /// has seen.
    pub(crate) fn asked(&self) -> Vec<TestPrompt> {
        let customers = (0..self.customers.len()).take(QUERIED);
        let asked = customers.flat_map(|customer| {
            let replica = customer % self.sharing();
            let known = self.test_prompt(customer, replica * TAILS, Some(replica));
            let new = self.test_prompt(customer, self.sharing() * TAILS, None);
            [known, new]
        });
        asked.collect()
    }

    fn test_prompt(&self, customer: usize, user: usize, holder: Option<usize>) -> TestPrompt {
        let prompt = self.customers[customer][user];
        let held = (0..self.sharing()).map(|replica| {
            let blocks = if holder == Some(replica) {
                prompt.blocks()
            } else {
                self.context_blocks
            };
            let address = loadtest_engines::Engine::address_of(self.engine(customer, replica));
            (address, (blocks * BLOCK_SIZE) as u32)
        });
        TestPrompt {
            held: held.collect(),
            tokens: prompt.tokens(),
        }
    }
}
