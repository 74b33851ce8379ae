//! Users whose conversations miss the caches for every reason.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use anyhow::{Context as _, Result};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::Args;
use super::truth::{Causes, GroundTruth};
use crate::gateway::command::world::{CHAT, HOST, MODEL};
use crate::gateway::{Client, post, with_header};

const USERS: u64 = 16;

const WORDS: &str = "the of and to in is that for with as cache block engine request token index \
    prefix router question answer 17 2048 getValue(x) foo_bar zebra quickly international a";

pub(super) struct Traffic {
    /// They get requests in turn.
    targets: Vec<SocketAddr>,
    sent: AtomicUsize,
    truth: Arc<Mutex<GroundTruth>>,
    /// Held for each request unless users are concurrent.
    turn: Option<tokio::sync::Mutex<()>>,
}

struct Conversation {
    messages: Vec<Value>,
    salt: Option<String>,
}

struct User {
    traffic: Arc<Traffic>,
    random: SmallRng,
    requests: Vec<(String, Causes)>,
}

impl Traffic {
    /// Returns each request's id and its true causes.
    pub(super) async fn run(
        targets: Vec<SocketAddr>,
        truth: &Arc<Mutex<GroundTruth>>,
        args: &Args,
        is_concurrent: bool,
    ) -> Result<Vec<(String, Causes)>> {
        let traffic = Arc::new(Self {
            targets,
            sent: AtomicUsize::new(0),
            truth: Arc::clone(truth),
            turn: (!is_concurrent).then(Default::default),
        });
        let user = |number| User {
            traffic: Arc::clone(&traffic),
            random: SmallRng::seed_from_u64(args.seed.wrapping_mul(USERS).wrapping_add(number)),
            requests: Vec::new(),
        };
        let users = (0..USERS).map(|number| user(number).talk(args.conversations));
        let users = JoinSet::from_iter(users).join_all().await;
        Ok(users.into_iter().collect::<Result<Vec<_>>>()?.concat())
    }
}

pub(crate) fn message(role: &str, text: &str) -> Value {
    json!({"role": role, "content": text})
}

pub(crate) fn text(random: &mut SmallRng, words: usize) -> String {
    let all: Vec<_> = WORDS.split(' ').collect();
    let word = |_| {
        let end = [".\n", ". "]
            .get(random.random_range(0..30_usize))
            .unwrap_or(&" ");
        format!("{}{end}", all[random.random_range(0..all.len())])
    };
    (0..words).map(word).collect()
}

impl User {
    /// Of half to one and a half times so many words.
    fn text(&mut self, words: usize) -> String {
        let words = self.random.random_range(words / 2..words * 3 / 2);
        text(&mut self.random, words)
    }

    async fn talk(mut self, conversations: usize) -> Result<Vec<(String, Causes)>> {
        let shared = text(&mut SmallRng::seed_from_u64(0), 600);
        let (mut paused, mut documents) = (Vec::new(), Vec::new());
        for _ in 0..conversations {
            let messages = vec![message("system", &shared)];
            let mut chat = Conversation {
                messages,
                salt: None,
            };
            match self.random.random_range(0..7) {
                // The time, at the start of the system text.
                0 => {
                    for _ in 0..4 {
                        let time = self.random.random_range(0..1_000_000_000);
                        chat.messages[0] = message("system", &format!("It is {time}.\n{shared}"));
                        self.ask(&mut chat).await?;
                    }
                }
                // The client rewrites the first question.
                1 => {
                    for turn in 0..6 {
                        if turn == 4 {
                            chat.messages[1] = message("user", &self.text(40));
                        }
                        self.ask(&mut chat).await?;
                    }
                }
                // A document and a question in one message, and another question about an older one.
                2 => {
                    documents.push(self.text(4_000));
                    for document in [&documents[documents.len() - 1], &documents[0]] {
                        chat.messages =
                            vec![message("user", &format!("{document}{}", self.text(60)))];
                        self.send(&mut chat).await?;
                    }
                }
                // A conversation goes on after a long pause, for some under another salt.
                kind @ (3 | 4) if !paused.is_empty() => {
                    chat = paused.remove(0);
                    if kind == 4 && self.random.random() {
                        chat.salt = Some(self.random.random::<u64>().to_string());
                    }
                    for _ in 0..2 {
                        self.ask(&mut chat).await?;
                    }
                }
                _ => {
                    for _ in 0..5 {
                        self.ask(&mut chat).await?;
                    }
                    paused.push(chat);
                }
            }
        }
        Ok(self.requests)
    }

    async fn ask(&mut self, chat: &mut Conversation) -> Result<()> {
        chat.messages.push(message("user", &self.text(300)));
        self.send(chat).await
    }

    /// Adds the reply to the conversation.
    async fn send(&mut self, chat: &mut Conversation) -> Result<()> {
        let traffic = &self.traffic;
        let _turn = match &traffic.turn {
            Some(turn) => Some(turn.lock().await),
            None => None,
        };
        let number = traffic.sent.fetch_add(1, Ordering::Relaxed);
        let (id, target) = (
            format!("r{number}"),
            traffic.targets[number % traffic.targets.len()],
        );
        let body = json!({"model": MODEL, "messages": chat.messages, "cache_salt": chat.salt,
            "max_tokens": 32, "return_token_ids": true});
        let request = with_header(post(HOST, CHAT, &body), "x-request-id", &id);
        let sent = Instant::now();
        let answer = Client::once(target, request).await?.json()?;
        let mut truth = traffic.truth.lock().unwrap_or_else(PoisonError::into_inner);
        let causes = truth.causes(&answer, chat.salt.as_deref(), sent);
        self.requests
            .push((id, causes.with_context(|| format!("the answer {answer}"))?));
        let reply = answer["choices"][0]["message"]["content"].as_str();
        chat.messages
            .push(message("assistant", reply.unwrap_or_default()));
        Ok(())
    }
}
