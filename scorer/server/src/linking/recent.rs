//! The recent prompts in which unknown parent blocks are searched for, by model and adapter. Each
//! prompt keeps the block hashes that were already computed from it.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use proto_model::linking::{HashScheme, PromptKeysAndHashes};
use proto_model::{KeySpace, Lora};
use scorer_prompt::LibraryError;
use scorer_replica::{QuestionsVersion, Replicas};
use tokio::time::Instant;

use crate::error::ScoreError;
use crate::inbox::{
    BYTES_MAX, PROMPT_TTL, PROMPTS_MAX, ResolvedPrompt, ScoredPromptInbox, SeenPrompt,
    UnresolvedPrompt, prepared_bytes,
};
use crate::models::{PreparedPrompt, PromptsError};
use crate::prepare::read_again;
use crate::resolve::ScoringContext;

/// Queries for unknown models may never become readable, and must not crowd the others out.
const UNREAD_MAX: usize = 16;
const UNREAD_BYTES_MAX: usize = BYTES_MAX / 8;

const READ_AGAIN_AFTER: Duration = Duration::from_secs(1);

#[derive(Default)]
pub(super) struct RecentPrompts {
    /// None is empty.
    pub(super) groups: Vec<ModelAdapterPrompts>,
    /// Oldest first.
    unread: VecDeque<PromptAwaitingTokenizer>,
}

/// The prompts of one model and adapter.
pub(super) struct ModelAdapterPrompts {
    /// The stored name.
    pub(super) model: String,
    pub(super) lora: Option<Lora>,
    /// Oldest first.
    pub(super) prompts: VecDeque<RecentPrompt>,
    /// The unusual scheme that the next prompt is tried with first.
    pub(super) next_scheme: usize,
}

pub(super) struct RecentPrompt {
    seen_at: Instant,
    pub(super) prepared: PreparedPrompt,
    pub(super) spaces: Vec<PromptSearchProgress>,
}

/// The work that was done on a prompt for one key space of one store.
pub(super) struct PromptSearchProgress {
    pub(super) store: usize,
    pub(super) space: Arc<KeySpace>,
    /// The questions that each stage of the search has seen.
    pub(super) searched: [QuestionsVersion; 3],
    /// A paused search among the unusual schemes: the questions at its start, and the schemes left.
    pub(super) unusual: Option<(QuestionsVersion, Range<usize>)>,
    pub(super) keys: Option<Arc<PromptKeysAndHashes>>,
    pub(super) hashed: Vec<(HashScheme, Vec<Arc<PromptKeysAndHashes>>)>,
}

struct PromptAwaitingTokenizer {
    seen_at: Instant,
    read_at: Instant,
    prompt: Box<UnresolvedPrompt>,
}

impl RecentPrompts {
    /// Adds the prompts of the inbox.
    pub(super) fn receive(&mut self, inbox: &ScoredPromptInbox, replicas: &Replicas) {
        for (seen_at, prompt) in inbox.take() {
            match prompt {
                SeenPrompt::Read(prompt) => self.add(replicas, seen_at, prompt),
                SeenPrompt::Unread(prompt) => {
                    self.unread.push_back(PromptAwaitingTokenizer {
                        seen_at,
                        read_at: seen_at,
                        prompt,
                    });
                }
            }
        }

        while self.unread.len() > UNREAD_MAX || self.unread_bytes() > UNREAD_BYTES_MAX {
            self.unread.pop_front();
        }
        inbox.dropped_early.inc_by(self.keep_limits());
    }

    /// Reads the prompts whose model or tokenizer may have become known.
    pub(super) fn read_waiting(&mut self, context: &ScoringContext) {
        let replicas = &context.replicas;
        let now = Instant::now();
        for mut waiting in std::mem::take(&mut self.unread) {
            if now < waiting.read_at {
                self.unread.push_back(waiting);
                continue;
            }

            match read_again(context, &waiting.prompt) {
                Ok(prompt) => self.add(replicas, waiting.seen_at, prompt),
                Err(ScoreError::Prompt(PromptsError::NoTokenizer { model, error }))
                    if !matches!(error, LibraryError::Loading) =>
                {
                    note_without_tokens(replicas, &model);
                }
                Err(error) if error.is_temporary() => {
                    waiting.read_at = now + READ_AGAIN_AFTER.max(waiting.seen_at.elapsed());
                    self.unread.push_back(waiting);
                }
                Err(_) => {}
            }
        }
    }

    fn add(&mut self, replicas: &Replicas, seen_at: Instant, prompt: ResolvedPrompt) {
        let ResolvedPrompt { target, prepared } = prompt;
        let model = target.stored;
        let lora = target.lora;
        if matches!(prepared, PreparedPrompt::Keys(_)) {
            note_without_tokens(replicas, &model);
        }

        let prompt = RecentPrompt {
            seen_at,
            prepared,
            spaces: Vec::new(),
        };
        let mut groups = self.groups.iter_mut();
        match groups.find(|group| group.model == model && group.lora == lora) {
            Some(group) => group.prompts.push_back(prompt),
            None => self.groups.push(ModelAdapterPrompts {
                model,
                lora,
                prompts: VecDeque::from([prompt]),
                next_scheme: 0,
            }),
        }
    }

    /// Drops the oldest prompts of the largest groups, so that a busy model leaves a quiet one its own.
    /// Returns how many it has dropped.
    fn keep_limits(&mut self) -> u64 {
        let bytes_of =
            |group: &ModelAdapterPrompts| group.prompts.iter().map(RecentPrompt::bytes).sum();
        let mut bytes: Vec<usize> = self.groups.iter().map(bytes_of).collect();
        let bytes_max = BYTES_MAX.saturating_sub(self.unread_bytes());

        let mut dropped = 0;
        loop {
            // Among equal groups, the oldest loses.
            let groups = (0..self.groups.len()).rev();
            let largest = if bytes.iter().sum::<usize>() > bytes_max {
                groups.max_by_key(|group| bytes[*group])
            } else if self.count() > PROMPTS_MAX {
                groups.max_by_key(|group| self.groups[*group].prompts.len())
            } else {
                None
            };
            let Some(group) = largest else { break };

            let oldest = self.groups[group].prompts.pop_front();
            bytes[group] -= oldest.map_or(0, |oldest| oldest.bytes());
            dropped += 1;
        }

        self.groups.retain(|group| !group.prompts.is_empty());
        dropped
    }

    pub(super) fn drop_old(&mut self) {
        self.unread
            .retain(|waiting| waiting.seen_at.elapsed() < PROMPT_TTL);
        self.groups.retain_mut(|group| {
            group
                .prompts
                .retain(|prompt| prompt.seen_at.elapsed() < PROMPT_TTL);
            !group.prompts.is_empty()
        });
    }

    pub(super) fn count(&self) -> usize {
        self.groups.iter().map(|group| group.prompts.len()).sum()
    }

    fn unread_bytes(&self) -> usize {
        self.unread
            .iter()
            .map(|waiting| waiting.prompt.bytes())
            .sum()
    }
}

fn note_without_tokens(replicas: &Replicas, model: &str) {
    for replica in replicas.iter() {
        replica.content().questions().note_without_tokens(model);
    }
}

impl RecentPrompt {
    /// The index of a key space in `spaces`, where it is added if it is new.
    pub(super) fn space_index(&mut self, store: usize, space: &Arc<KeySpace>) -> usize {
        let is_same = |known: &PromptSearchProgress| known.store == store && known.space == *space;
        self.spaces.iter().position(is_same).unwrap_or_else(|| {
            self.spaces.push(PromptSearchProgress {
                store,
                space: Arc::clone(space),
                searched: Default::default(),
                unusual: None,
                keys: None,
                hashed: Vec::new(),
            });
            self.spaces.len() - 1
        })
    }

    fn bytes(&self) -> usize {
        let mut bytes = prepared_bytes(&self.prepared);
        for space in &self.spaces {
            let hashed = space.hashed.iter().flat_map(|(_, chains)| chains);
            for chain in hashed.chain(&space.keys) {
                bytes += (chain.keys.capacity() + chain.hashes.capacity()) * size_of::<u64>();
            }
        }
        bytes
    }
}

#[cfg(test)]
mod tests {
    use proto_api::{KeyForm, KeyList};

    use super::*;

    fn group(model: &str, prompts: usize, bytes_each: usize) -> ModelAdapterPrompts {
        let prompt = |_| RecentPrompt {
            seen_at: Instant::now(),
            prepared: PreparedPrompt::Keys(KeyList {
                values: vec![0; bytes_each / size_of::<u64>()],
                block_size: None,
                prompt_tokens: None,
                form: KeyForm::Key,
            }),
            spaces: Vec::new(),
        };
        ModelAdapterPrompts {
            model: model.to_owned(),
            lora: None,
            prompts: (0..prompts).map(prompt).collect(),
            next_scheme: 0,
        }
    }

    #[test]
    fn recent_prompts_evict_from_the_model_using_most_of_the_exceeded_limit() {
        for (short_prompts, expected) in [(100, [100, 3]), (600, [PROMPTS_MAX - 3, 3])] {
            let mut recent = RecentPrompts {
                groups: vec![
                    group("short", short_prompts, 80),
                    group("long", 5, BYTES_MAX / 4),
                ],
                unread: VecDeque::new(),
            };

            let dropped = recent.keep_limits() as usize;
            let kept = Vec::from_iter(recent.groups.iter().map(|group| group.prompts.len()));
            assert_eq!(kept, expected);
            assert_eq!(dropped + recent.count(), short_prompts + 5);
        }
    }
}
