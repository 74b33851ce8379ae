//! Connects the ledger of requests in flight to the other pickers. On the wire engines are keys, and times
//! are ages, because the pickers' clocks differ.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use common_server::metrics::Gauge;
use pool_load::AdapterId;
use pool_monitor::{EngineId, EnginesByHashKey};
use proto_api::v1::{self, PickerNews, PrefillOutcome};
use router_cost::{ConversationHash, PrefillEndReason, RequestState, SentRequest, SharedPrefix};

use super::prompts::OtherPickerPrompts;
use crate::memory::Placement;
use crate::memory::in_flight::InFlightTracker;
use crate::memory::prefixes::PrefixMemory;
use crate::updates::{ChangesLost, LiveViewTopic, UpdateOrigin};

/// What an update is taken to spend on the network, which no age shows.
const NETWORK_TIME: Duration = Duration::from_millis(1);

const UNPLACED_MAX: usize = 4_096;

pub(super) struct RequestsTopic {
    tracker: Arc<InFlightTracker>,
    prompts: OtherPickerPrompts,
    keys: EnginesByHashKey,
    others_in_flight: Gauge,
    /// By picker and number: requests in flight at engines that this picker has not discovered yet, each
    /// with the time of its update.
    unplaced: BTreeMap<(u64, u64), (v1::RequestNews, Instant)>,
}

impl RequestsTopic {
    pub(super) fn new(
        tracker: Arc<InFlightTracker>,
        prefixes: Arc<PrefixMemory>,
        keys: EnginesByHashKey,
        others_in_flight: Gauge,
    ) -> Self {
        Self {
            tracker,
            prompts: OtherPickerPrompts::new(prefixes),
            keys,
            others_in_flight,
            unplaced: BTreeMap::new(),
        }
    }

    /// Follows the pool, and counts the requests at engines that have joined it.
    fn refresh(&mut self) {
        if !self.keys.refresh() {
            return;
        }

        for ((picker, _), (request, sent_at)) in std::mem::take(&mut self.unplaced) {
            let state = self.decode(&request, sent_at);
            self.note(picker, &request, &state, sent_at);
            self.tracker
                .lock()
                .ledger
                .apply_changes(picker, &[state], sent_at);
        }
    }

    /// Remembers the prompt, and keeps a request whose engine is unknown.
    fn note(
        &mut self,
        picker: u64,
        request: &v1::RequestNews,
        state: &RequestState<EngineId>,
        sent_at: Instant,
    ) {
        let engine = request.at.and_then(|at| self.keys.engine(at.engine));
        self.prompts.note(picker, state, engine);

        let key = (picker, request.number);
        self.unplaced.remove(&key);

        let is_unplaced = state.placement.is_none() && state.ended_at.is_none();
        if is_unplaced && self.unplaced.len() < UNPLACED_MAX {
            self.unplaced.insert(key, (request.clone(), sent_at));
        }
    }

    fn forget_requests_of(&mut self, picker: u64) {
        self.prompts.end_requests_of(picker);
        self.unplaced.retain(|(sender, _), _| *sender != picker);
    }

    fn write(&mut self, states: &[RequestState<EngineId>], update: &mut PickerNews) {
        self.refresh();
        let now = tokio::time::Instant::now().into_std();
        update.requests = states.iter().map(|state| self.encode(state, now)).collect();
    }

    fn encode(&self, state: &RequestState<EngineId>, now: Instant) -> v1::RequestNews {
        let age_us = |time: Instant| now.duration_since(time).as_micros() as u64;
        let engine_rank = |placement: &Placement| {
            Some(v1::EngineRank {
                engine: self.keys.key(placement.engine)?,
                rank: placement.rank,
            })
        };

        let prefill = match state.prefill {
            None => PrefillOutcome::Pending,
            Some((PrefillEndReason::FirstToken, _)) => PrefillOutcome::FirstToken,
            Some((PrefillEndReason::Untimed, _)) => PrefillOutcome::Untimed,
            Some((PrefillEndReason::Refused, _)) => PrefillOutcome::Refused,
        };

        let request = &state.request;
        v1::RequestNews {
            number: state.number,
            at: state.placement.as_ref().and_then(engine_rank),
            prompt_tokens: request.prompt_tokens,
            cached_tokens: request.cached_tokens,
            fetched_tokens: request.fetched_tokens,
            repeated_tokens: request.repeated_tokens,
            conversation: request.conversation.map(|hash| hash.0),
            continued_tokens: request.continued_tokens,
            shared_hash: request.shared.hash,
            shared_tokens: request.shared.tokens,
            adapter: request.adapter.map(u64::from),
            streamed: request.is_streamed,
            priority: request.priority,
            last_keys: request.last_keys.map(Vec::from).unwrap_or_default(),
            rank_is_guessed: request.is_rank_guessed,
            left: state.left.iter().filter_map(engine_rank).collect(),
            sent_age_us: age_us(state.sent_at),
            prefill: prefill.into(),
            prefill_age_us: state.prefill.map_or(0, |(_, time)| age_us(time)),
            ended_age_us: state.ended_at.map(age_us),
        }
    }

    fn decode(&self, update: &v1::RequestNews, sent_at: Instant) -> RequestState<EngineId> {
        // The clock of a machine that has just started may not reach back that far.
        let time = |age_us| {
            let age = Duration::from_micros(age_us);
            sent_at.checked_sub(age).unwrap_or(sent_at)
        };
        let placement = |at: &v1::EngineRank| {
            Some(Placement {
                engine: self.keys.engine(at.engine)?.candidate_id(),
                rank: at.rank,
            })
        };

        let prefill = match update.prefill() {
            PrefillOutcome::Pending => None,
            PrefillOutcome::FirstToken => Some(PrefillEndReason::FirstToken),
            PrefillOutcome::Untimed => Some(PrefillEndReason::Untimed),
            PrefillOutcome::Refused => Some(PrefillEndReason::Refused),
        };

        RequestState {
            number: update.number,
            placement: update.at.as_ref().and_then(placement),
            request: SentRequest {
                prompt_tokens: update.prompt_tokens,
                cached_tokens: update.cached_tokens,
                fetched_tokens: update.fetched_tokens,
                repeated_tokens: update.repeated_tokens,
                conversation: update.conversation.map(ConversationHash),
                continued_tokens: update.continued_tokens,
                shared: SharedPrefix {
                    hash: update.shared_hash,
                    tokens: update.shared_tokens,
                },
                adapter: update.adapter.map(AdapterId::from),
                is_streamed: update.streamed,
                priority: update.priority,
                last_keys: update.last_keys.last_chunk().copied(),
                is_rank_guessed: update.rank_is_guessed,
            },
            left: update.left.iter().filter_map(placement).collect(),
            sent_at: time(update.sent_age_us),
            prefill: prefill.map(|end| (end, time(update.prefill_age_us))),
            ended_at: update.ended_age_us.map(time),
        }
    }
}

impl LiveViewTopic for RequestsTopic {
    fn write_changes(&mut self, update: &mut PickerNews) -> Result<(), ChangesLost> {
        let changes = self.tracker.lock().ledger.take_changes();
        self.write(&changes.ok_or(ChangesLost)?, update);
        Ok(())
    }

    fn discard_changes(&mut self) {
        self.tracker.lock().ledger.discard_changes();
    }

    fn write_whole(&mut self, update: &mut PickerNews) {
        let whole = self.tracker.lock().ledger.whole_part();
        self.write(&whole, update);
    }

    fn read(&mut self, update: &PickerNews, origin: UpdateOrigin) {
        if update.requests.is_empty() && !origin.is_whole {
            return;
        }

        if origin.is_whole {
            self.forget_requests_of(origin.picker);
        }
        self.refresh();

        let mut states = Vec::with_capacity(update.requests.len());
        for request in &update.requests {
            let state = self.decode(request, origin.sent_at);
            self.note(origin.picker, request, &state, origin.sent_at);
            states.push(state);
        }

        let mut records = self.tracker.lock();
        if origin.is_whole {
            records
                .ledger
                .apply_whole(origin.picker, &states, records.now);
        } else {
            let heard_at = records.now + NETWORK_TIME;
            records
                .ledger
                .apply_changes(origin.picker, &states, heard_at);
        }
        self.others_in_flight
            .set(records.ledger.others_in_flight() as u64);
    }

    fn end_part(&mut self, picker: u64) {
        self.forget_requests_of(picker);

        let mut records = self.tracker.lock();
        records.ledger.end_part(picker, records.now);
        self.others_in_flight
            .set(records.ledger.others_in_flight() as u64);
    }
}
