//! Hands recently scored prompts to `linking`, which searches them for blocks whose KV events were
//! missed. A query moves its prompt here, and copies no token.

use std::collections::VecDeque;
use std::fmt;
use std::time::Duration;

use axum::body::Bytes;
use common_server::metrics::{Counter, Registry};
use parking_lot::Mutex;
use proto_api::{Input, ScoreQuery};
use proto_model::{Lora, MediaItem, PromptExtras};
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::engines::Rendering;
use crate::models::PreparedPrompt;
use crate::resolve::ResolvedModelNames;

/// How long a prompt is kept. Its request may wait in an engine's queue before any block is stored.
pub(crate) const PROMPT_TTL: Duration = Duration::from_secs(120);

/// The limits of the inbox while questions come, and those of the prompts that are being searched.
pub(crate) const PROMPTS_MAX: usize = 512;
pub(crate) const BYTES_MAX: usize = 32 << 20;

/// The limits in a fleet without questions.
const IDLE_PROMPTS_MAX: usize = 32;
const IDLE_BYTES_MAX: usize = 2 << 20;

#[expect(
    clippy::large_enum_variant,
    reason = "the large variant is the usual one"
)]
pub(crate) enum SeenPrompt {
    Read(ResolvedPrompt),
    Unread(Box<UnresolvedPrompt>),
}

/// A prompt of a known model. Its text may be tokenised only in part.
pub(crate) struct ResolvedPrompt {
    pub(crate) target: ResolvedModelNames,
    pub(crate) prepared: PreparedPrompt,
}

/// A query whose model or tokenizer was not known. The engine's first event may change that.
pub(crate) struct UnresolvedPrompt {
    pub(crate) query: ScoreQuery,
    pub(crate) rendering: Option<Rendering>,
}

impl SeenPrompt {
    pub(crate) fn unread(query: &ScoreQuery, rendering: Option<&Rendering>, input: Input) -> Self {
        // A body is a slice of its call's whole message, which it would keep in memory.
        let copied = |body: Bytes| Bytes::copy_from_slice(&body);
        let input = match input {
            Input::Chat(body) => Input::Chat(copied(body)),
            Input::Completion(body) => Input::Completion(copied(body)),
            Input::Responses(body) => Input::Responses(copied(body)),
            Input::Messages(body) => Input::Messages(copied(body)),
            owned @ (Input::Text(_) | Input::Tokens(_) | Input::Keys(_)) => owned,
        };

        let query = ScoreQuery {
            extras: query.extras.clone(),
            held_prefix_only: true,
            ..ScoreQuery::new(&*query.model, input)
        };
        Self::Unread(Box::new(UnresolvedPrompt {
            query,
            rendering: rendering.cloned(),
        }))
    }

    fn bytes(&self) -> usize {
        match self {
            Self::Read(read) => {
                prepared_bytes(&read.prepared) + lora_bytes(read.target.lora.as_ref())
            }
            Self::Unread(unread) => unread.bytes(),
        }
    }
}

impl UnresolvedPrompt {
    pub(crate) fn bytes(&self) -> usize {
        let input = match &self.query.input {
            Input::Tokens(ids) => ids.capacity() * size_of::<u32>(),
            Input::Keys(keys) => keys.values.capacity() * size_of::<u64>(),
            Input::Text(text) => text.capacity(),
            body => body.text_bytes().unwrap_or(0),
        };
        input + extras_bytes(&self.query.extras)
    }
}

pub(crate) fn prepared_bytes(prepared: &PreparedPrompt) -> usize {
    match prepared {
        PreparedPrompt::Tokens(prompt) => prompt.text.bytes() + extras_bytes(&prompt.extras),
        PreparedPrompt::Keys(keys) => keys.values.capacity() * size_of::<u64>(),
    }
}

fn extras_bytes(PromptExtras { lora, items, salt }: &PromptExtras) -> usize {
    let of_item = |item: &MediaItem| size_of::<MediaItem>() + item.identifier.len();
    items.iter().map(of_item).sum::<usize>()
        + lora_bytes(lora.as_ref())
        + salt.as_ref().map_or(0, |salt| salt.expose().len())
}

fn lora_bytes(lora: Option<&Lora>) -> usize {
    lora.map_or(0, |lora| lora.name.capacity())
}

/// How likely it is that the prompts will be needed to answer a store's learning question.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum PromptDemandLevel {
    /// Nothing links blocks in this process.
    #[default]
    Never,
    Unlikely,
    Expected,
    /// A question is open, so each prompt wakes the search.
    Open,
}

#[derive(Default)]
pub(crate) struct ScoredPromptInbox {
    queue: Mutex<PromptQueue>,
    filled: Notify,
    /// Prompts that made room for others before their time, while a question was open.
    pub(crate) dropped_early: Counter,
}

#[derive(Default)]
struct PromptQueue {
    demand: PromptDemandLevel,
    /// Oldest first, each with the time of its query.
    prompts: VecDeque<(Instant, SeenPrompt)>,
    bytes: usize,
}

impl ScoredPromptInbox {
    pub(crate) fn register(&self, registry: &mut Registry) {
        registry.declare_as(
            "kvatlas_scorer_linking_dropped_prompts",
            "Prompts that made room for newer ones while blocks were waiting to be linked",
            self.dropped_early.clone(),
        );
    }

    pub(crate) fn push(&self, prompt: SeenPrompt) {
        let bytes = prompt.bytes();
        let now = Instant::now();

        let mut queue = self.queue.lock();
        let demand = queue.demand;
        let (prompts_max, bytes_max) = match demand {
            PromptDemandLevel::Never => return,
            PromptDemandLevel::Unlikely => (IDLE_PROMPTS_MAX, IDLE_BYTES_MAX),
            PromptDemandLevel::Expected | PromptDemandLevel::Open => (PROMPTS_MAX, BYTES_MAX),
        };
        let count_dropped = || {
            self.dropped_early
                .inc_by((demand == PromptDemandLevel::Open).into())
        };
        if bytes > bytes_max {
            count_dropped();
            return;
        }

        // Usually one prompt makes room, and it is freed after the lock.
        let mut evicted = None;
        while queue.prompts.len() >= prompts_max || queue.bytes + bytes > bytes_max {
            evicted = queue.pop_oldest();
            count_dropped();
        }
        queue.bytes += bytes;
        queue.prompts.push_back((now, prompt));
        drop(queue);
        drop(evicted);

        if demand == PromptDemandLevel::Open {
            self.filled.notify_one();
        }
    }

    pub(crate) fn set_demand(&self, demand: PromptDemandLevel) {
        self.queue.lock().demand = demand;
    }

    pub(crate) async fn filled(&self) {
        self.filled.notified().await;
    }

    /// Oldest first.
    pub(crate) fn take(&self) -> VecDeque<(Instant, SeenPrompt)> {
        let mut queue = self.queue.lock();
        queue.bytes = 0;
        std::mem::take(&mut queue.prompts)
    }

    pub(crate) fn drop_old(&self) {
        let mut queue = self.queue.lock();
        while queue
            .prompts
            .front()
            .is_some_and(|(seen_at, _)| seen_at.elapsed() >= PROMPT_TTL)
        {
            queue.pop_oldest();
        }
    }
}

impl PromptQueue {
    fn pop_oldest(&mut self) -> Option<SeenPrompt> {
        let (_, oldest) = self.prompts.pop_front()?;
        self.bytes -= oldest.bytes();
        Some(oldest)
    }
}

impl fmt::Debug for ScoredPromptInbox {
    /// The prompts are the users'.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ScoredPromptInbox").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(inbox: &ScoredPromptInbox, count: usize, bytes: usize) {
        let query = ScoreQuery::new("m", Input::Tokens(Vec::new()));
        for _ in 0..count {
            inbox.push(SeenPrompt::unread(
                &query,
                None,
                Input::Tokens(vec![0; bytes / 4]),
            ));
        }
    }

    #[test]
    fn inbox_body_does_not_pin_its_message_buffer() {
        let message = Bytes::from(vec![b' '; 1 << 20]);
        let query = ScoreQuery::new("m", Input::Tokens(Vec::new()));

        let kept = SeenPrompt::unread(&query, None, Input::Chat(message.slice(..10)));
        assert_eq!(kept.bytes(), 10);
        assert!(message.is_unique());
    }

    /// A field that comes twice in a protobuf message keeps the memory of its longer value.
    #[test]
    fn inbox_text_size_includes_spare_capacity() {
        let mut text = " ".repeat(1 << 20);
        text.truncate(10);
        let query = ScoreQuery::new("m", Input::Tokens(Vec::new()));

        let kept = SeenPrompt::unread(&query, None, Input::Text(text));
        assert_eq!(kept.bytes(), 1 << 20);
    }

    #[tokio::test(start_paused = true)]
    async fn inbox_limits_prompts_by_count_size_and_age() {
        let inbox = ScoredPromptInbox::default();
        for (demand, count, bytes, kept) in [
            (PromptDemandLevel::Never, 1, 4, 0),
            (PromptDemandLevel::Unlikely, 1000, 4, IDLE_PROMPTS_MAX),
            (PromptDemandLevel::Unlikely, 5, IDLE_BYTES_MAX / 2, 2),
            (PromptDemandLevel::Unlikely, 1, IDLE_BYTES_MAX * 2, 0),
            (PromptDemandLevel::Expected, 1000, 4, PROMPTS_MAX),
        ] {
            inbox.set_demand(demand);
            fill(&inbox, count, bytes);
            assert_eq!(inbox.take().len(), kept, "{demand:?}, {bytes} bytes");
        }

        assert_eq!(inbox.dropped_early.get(), 0);
        inbox.set_demand(PromptDemandLevel::Open);
        fill(&inbox, PROMPTS_MAX + 7, 4);
        assert_eq!(inbox.dropped_early.get(), 7);

        tokio::time::advance(PROMPT_TTL).await;
        inbox.drop_old();
        assert!(inbox.take().is_empty());
    }
}
