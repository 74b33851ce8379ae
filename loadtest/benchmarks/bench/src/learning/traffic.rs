//! Interleaved chats and agents behind a few system prompts. An agent has a longer system prompt, and
//! more and longer turns.

use std::net::SocketAddr;

use anyhow::{Context as _, Result};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::fleet::WarmFleet;
use crate::gateway::command::world::{CHAT, HOST, MODEL};
use crate::gateway::{Client, post, with_header};
use crate::savings::traffic::{message, text};

/// Conversations that wait for their next turn. Some wait until they are evicted.
const WAITING: usize = 40;

/// The words of each system prompt. The first one is the agents'.
const SYSTEM_WORDS: [usize; 3] = [250, 100, 50];

pub(super) struct Traffic {
    pub(super) system_prompts: [String; 3],
    waiting: Vec<Conversation>,
    sent: usize,
    random: SmallRng,
}

struct Conversation {
    messages: Vec<Value>,
    turns_left: u32,
    /// The most words of a turn.
    words: usize,
}

pub(super) struct Turn {
    pub(super) number: usize,
    conversation: Conversation,
}

pub(super) struct ServedTurn {
    pub(super) number: usize,
    pub(super) prompt_tokens: u64,
    pub(super) cached_tokens: u64,
}

impl Traffic {
    pub(super) fn new(seed: u64) -> Self {
        let mut random = SmallRng::seed_from_u64(seed);
        Self {
            system_prompts: SYSTEM_WORDS.map(|words| text(&mut random, words)),
            waiting: Vec::new(),
            sent: 0,
            random,
        }
    }

    pub(super) async fn send(
        &mut self,
        fleet: &WarmFleet,
        requests: usize,
        concurrency: usize,
    ) -> Result<Vec<ServedTurn>> {
        let mut served = Vec::new();
        let mut running = JoinSet::new();
        while served.len() < requests {
            while running.len() < concurrency.min(requests - served.len()) {
                let turn = self.next_turn();
                let gateway = fleet.gateway(turn.number);
                running.spawn(turn.send(gateway));
            }

            let answered = running.join_next().await.context("no request")???;
            served.push(self.finish(answered)?);
        }
        Ok(served)
    }

    pub(super) fn next_turn(&mut self) -> Turn {
        while self.waiting.len() < WAITING {
            let kind = self.random.random_range(0..SYSTEM_WORDS.len());
            let (turns, words) = if kind == 0 { (6..12, 120) } else { (1..7, 60) };
            self.waiting.push(Conversation {
                messages: vec![message("system", &self.system_prompts[kind])],
                turns_left: self.random.random_range(turns),
                words,
            });
        }

        let chosen = self.random.random_range(0..self.waiting.len());
        let mut conversation = self.waiting.swap_remove(chosen);
        let words = self.random.random_range(5..conversation.words);
        conversation
            .messages
            .push(message("user", &text(&mut self.random, words)));
        conversation.turns_left -= 1;

        self.sent += 1;
        Turn {
            number: self.sent,
            conversation,
        }
    }

    /// Adds the reply to its conversation.
    pub(super) fn finish(&mut self, (mut turn, answer): (Turn, Value)) -> Result<ServedTurn> {
        if turn.conversation.turns_left > 0 {
            let reply = answer["choices"][0]["message"]["content"].as_str();
            turn.conversation
                .messages
                .push(message("assistant", reply.unwrap_or_default()));
            self.waiting.push(turn.conversation);
        }

        let usage = &answer["usage"];
        let count = |tokens: &Value| {
            tokens
                .as_u64()
                .with_context(|| format!("no usage in {answer}"))
        };
        Ok(ServedTurn {
            number: turn.number,
            prompt_tokens: count(&usage["prompt_tokens"])?,
            cached_tokens: count(&usage["prompt_tokens_details"]["cached_tokens"])?,
        })
    }
}

impl Turn {
    pub(super) fn body(&self) -> Value {
        json!({"model": MODEL, "messages": self.conversation.messages, "max_tokens": 4})
    }

    /// Returns the turn with its answer.
    pub(super) async fn send(self, gateway: SocketAddr) -> Result<(Self, Value)> {
        let id = format!("r{}", self.number);
        let request = with_header(post(HOST, CHAT, &self.body()), "x-request-id", &id);
        let answer = Client::once(gateway, request).await?.json()?;
        Ok((self, answer))
    }
}
