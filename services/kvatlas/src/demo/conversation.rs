//! A chat about a document. All chats share a system prompt, and each turn repeats the earlier ones.

use std::ops::Range;

use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};

use super::MODEL;

const SYSTEM_TOKENS: Range<usize> = 400..401;
const DOCUMENT_TOKENS: Range<usize> = 1_000..2_000;
const USER_MESSAGE_TOKENS: Range<usize> = 20..120;
const REPLY_TOKENS: Range<usize> = 8..24;
const TURNS: Range<usize> = 6..16;

/// Each is one token of the demo's tokenizer.
const WORDS: [&str; 8] = [" the", " of", " and", " to", " in", " is", " for", " that"];

pub(super) struct Conversation {
    /// The last one is the user's.
    messages: Vec<Value>,
    turns_left: usize,
}

impl Conversation {
    pub(super) fn new(random: &mut SmallRng) -> Self {
        let system_prompt = text(&mut SmallRng::seed_from_u64(u64::MAX), SYSTEM_TOKENS);
        let document = text(random, DOCUMENT_TOKENS);

        Self {
            messages: vec![
                message("system", &system_prompt),
                message("user", &document),
            ],
            turns_left: random.random_range(TURNS),
        }
    }

    /// A conversation that has had some of its turns.
    pub(super) fn under_way(random: &mut SmallRng) -> Self {
        let mut conversation = Self::new(random);
        for _ in 0..random.random_range(0..conversation.turns_left) {
            let reply = text(random, REPLY_TOKENS);
            conversation.advance(&reply, random);
        }
        conversation
    }

    /// The body of the next turn's request.
    pub(super) fn request(&self, random: &mut SmallRng) -> String {
        let body = json!({
            "model": MODEL,
            "messages": self.messages,
            "max_tokens": random.random_range(REPLY_TOKENS),
            "stream": true,
            "stream_options": { "include_usage": true },
        });
        body.to_string()
    }

    /// Adds the reply and the user's next message. After the last turn a new conversation begins.
    pub(super) fn advance(&mut self, reply: &str, random: &mut SmallRng) {
        self.turns_left -= 1;
        if self.turns_left == 0 {
            *self = Self::new(random);
            return;
        }

        self.messages.push(message("assistant", reply));
        self.messages
            .push(message("user", &text(random, USER_MESSAGE_TOKENS)));
    }
}

fn message(role: &str, content: &str) -> Value {
    json!({ "role": role, "content": content })
}

fn text(random: &mut SmallRng, tokens: Range<usize>) -> String {
    let length = random.random_range(tokens);
    (0..length)
        .map(|_| WORDS[random.random_range(0..WORDS.len())])
        .collect()
}
