//! The chat requests of a workload.

use serde_json::{Value, json};

use crate::gateway::command::world::{MODEL, text};

const QUESTION_WORDS: usize = 100;

/// Requests of one conversation.
const TURNS: u64 = 8;

/// With the test model's tokenizer and chat template.
const TOKENS_PER_WORD: f64 = 1.06;
const MEAN_TOKENS_OF_TURNS: usize = 530;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PromptPattern {
    New,
    NextTurns,
}

#[derive(Clone, Copy)]
pub(super) struct ChatTrafficShape {
    pub(super) prompts: PromptPattern,
    /// Words of a new prompt, or of the system prompt that all conversations share.
    pub(super) words: usize,
    pub(super) connections: u16,
    is_streamed: bool,
}

impl ChatTrafficShape {
    pub(super) fn one_at_a_time(prompts: PromptPattern, words: usize) -> Self {
        Self {
            prompts,
            words,
            connections: 1,
            is_streamed: false,
        }
    }

    /// The prompts have about `tokens` tokens on average.
    pub(super) fn streamed(prompts: PromptPattern, tokens: usize, connections: u16) -> Self {
        let first_message_tokens = match prompts {
            PromptPattern::New => tokens,
            PromptPattern::NextTurns => tokens.saturating_sub(MEAN_TOKENS_OF_TURNS),
        };
        let words = (first_message_tokens as f64 / TOKENS_PER_WORD) as usize;
        Self {
            prompts,
            words,
            connections,
            is_streamed: true,
        }
    }

    /// The body of a connection's request with this number.
    pub(super) fn body(self, connection: u64, number: u64) -> Value {
        let mut body = json!({"model": MODEL, "max_tokens": 1});
        body["messages"] = self.messages((connection << 32) + number).into();

        if self.is_streamed {
            body["max_tokens"] = json!(2);
            body["stream"] = json!(true);
            body["stream_options"] = json!({"include_usage": true});
        }
        body
    }

    fn messages(self, number: u64) -> Vec<Value> {
        let message = |role, words, seed| json!({"role": role, "content": text(words, seed)});
        if self.prompts == PromptPattern::New {
            return vec![message("user", self.words, number)];
        }

        let mut messages = vec![message("system", self.words, u64::MAX)];
        for earlier in number - number % TURNS..number {
            messages.push(message("user", QUESTION_WORDS, earlier));
            messages.push(message("assistant", 1, earlier));
        }
        messages.push(message("user", QUESTION_WORDS, number));
        messages
    }
}
