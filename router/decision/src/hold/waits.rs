//! Since when refused conversations have waited. A client's next try may come to any picker, so this is a
//! topic of the live view.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use proto_api::v1::{PickerNews, WaitNews};
use quick_cache::unsync::Cache;
use router_cost::WAIT_MAX;
use tokio::time::Instant;

use crate::live::{ChangesLost, Origin, Topic};

/// A conversation that is not tried again within this time begins a new wait.
const RETRY_WITHIN: Duration = Duration::from_secs(120);

/// Limits the conversations that are remembered, and those in one piece of news.
const CONVERSATIONS_MAX: usize = 16_384;

#[derive(Clone)]
pub(super) struct Waits(Arc<Mutex<State>>);

struct State {
    by_conversation: Cache<u64, Refusal>,
    /// What the other pickers have yet to learn.
    news: Vec<WaitNews>,
}

#[derive(Clone, Copy)]
struct Refusal {
    first_held_at: Instant,
    refused_at: Instant,
}

impl Default for Waits {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(State {
            by_conversation: Cache::new(CONVERSATIONS_MAX),
            news: Vec::new(),
        })))
    }
}

impl Waits {
    pub(super) fn first_held_at(&self, conversation: u64) -> Option<Instant> {
        let refusal = *self.0.lock().by_conversation.get(&conversation)?;
        (refusal.refused_at.elapsed() < RETRY_WITHIN).then_some(refusal.first_held_at)
    }

    /// A try has ended without reaching an engine.
    pub(super) fn note_refused(&self, conversation: u64, first_held_at: Instant) {
        let mut state = self.0.lock();
        state.remember(conversation, first_held_at);

        let waited_ms = first_held_at.elapsed().as_millis() as u64;
        state.tell(conversation, waited_ms.max(1));
    }

    pub(super) fn note_admitted(&self, conversation: u64) {
        let mut state = self.0.lock();
        if state.by_conversation.remove(&conversation).is_some() {
            state.tell(conversation, 0);
        }
    }
}

impl State {
    fn remember(&mut self, conversation: u64, first_held_at: Instant) {
        let refusal = Refusal {
            first_held_at,
            refused_at: Instant::now(),
        };
        self.by_conversation.insert(conversation, refusal);
    }

    fn tell(&mut self, conversation: u64, waited_ms: u64) {
        if self.news.len() < CONVERSATIONS_MAX {
            self.news.push(WaitNews {
                conversation,
                waited_ms,
            });
        }
    }
}

impl Topic for Waits {
    fn write_changes(&mut self, news: &mut PickerNews) -> Result<(), ChangesLost> {
        news.waits = std::mem::take(&mut self.0.lock().news);
        Ok(())
    }

    fn discard_changes(&mut self) {
        self.0.lock().news.clear();
    }

    /// A picker that joins learns of each conversation at its next refusal.
    fn write_whole(&mut self, _news: &mut PickerNews) {}

    fn read(&mut self, news: &PickerNews, _origin: Origin) {
        for wait in &news.waits {
            let mut state = self.0.lock();
            if wait.waited_ms == 0 {
                state.by_conversation.remove(&wait.conversation);
                continue;
            }

            let now = Instant::now();
            let waited = Duration::from_millis(wait.waited_ms).min(WAIT_MAX);
            state.remember(wait.conversation, now.checked_sub(waited).unwrap_or(now));
        }
    }

    /// The clients of a picker that is gone try again at the others.
    fn end_part(&mut self, _picker: u64) {}
}
