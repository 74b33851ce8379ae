//! Remembers to which engines the other pickers have sent prompts, by a few of each prompt's prefix hashes.
//!
//! A picker broadcasts these hashes when it sends the request. So any picker can route the conversation's next
//! turn to the same engine before the index has the prompt, and also while the store is down.

use std::collections::BTreeMap;
use std::sync::Arc;

use pool_monitor::{Engine, EngineId};
use router_cost::{PrefillEndReason, RequestState, SentRequest};

use crate::memory::Placement;
use crate::memory::prefixes::{InFlightPrefixGuard, PrefixMemory};

/// Further prompts count as if their requests ended with the first token.
const IN_FLIGHT_MAX: usize = 1 << 16;

pub(super) struct OtherPickerPrompts {
    memory: Arc<PrefixMemory>,
    /// By picker and number.
    in_flight: BTreeMap<(u64, u64), InFlightPrefixGuard>,
}

impl OtherPickerPrompts {
    pub(super) fn new(memory: Arc<PrefixMemory>) -> Self {
        Self {
            memory,
            in_flight: BTreeMap::new(),
        }
    }

    /// Takes the newest state of a request. `engine` is `None` if this picker does not have it.
    pub(super) fn note(
        &mut self,
        picker: u64,
        state: &RequestState<EngineId>,
        engine: Option<&Arc<Engine>>,
    ) {
        let key = (picker, state.number);
        let known = self.in_flight.remove(&key);
        let Some((mut placement, engine)) = state.placement.zip(engine) else {
            return;
        };
        if state.request.is_rank_guessed {
            placement = Placement::whole(placement.engine);
        }

        let mut prefix = known
            .filter(|prefix| prefix.placement() == placement)
            .unwrap_or_else(|| self.memory.begin_use(placement, keys_of(&state.request)));
        match state.prefill {
            Some((PrefillEndReason::Refused, _)) => return,
            // A decode engine gets this state before the request, and may still refuse it.
            Some((PrefillEndReason::Untimed, _)) if state.ended_at.is_none() => {}
            Some((_, time)) => prefix.confirm(engine, time.into()),
            None => {}
        }

        if let Some(time) = state.ended_at {
            prefix.end(time.into());
        } else if self.in_flight.len() < IN_FLIGHT_MAX {
            self.in_flight.insert(key, prefix);
        }
    }

    pub(super) fn end_requests_of(&mut self, picker: u64) {
        self.in_flight.retain(|(sender, _), _| *sender != picker);
    }
}

/// The last keys find the conversation's next turn, and the shared prefix finds other conversations.
fn keys_of(request: &SentRequest) -> Vec<u64> {
    let last = request.last_keys.into_iter().flatten();
    let shared = (request.shared.hash != 0).then_some(request.shared.hash);
    let conversation = request.conversation.map(|hash| hash.0);
    last.chain(shared).chain(conversation).collect()
}
