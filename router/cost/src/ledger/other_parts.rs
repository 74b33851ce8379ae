//! The requests of the other pickers.

use std::hash::Hash;
use std::time::Instant;

use hashbrown::{HashMap, HashSet};

use super::{
    IDLE_TTL, LedgerEntry, Placement, PrefillEndReason, RequestLedger, RequestState,
    SentRequestsByPlacement,
};
use crate::SentRequests;

/// Further requests of one picker count only through the engines' metrics.
const IN_FLIGHT_MAX: usize = 1 << 17;

#[derive(Debug)]
pub(super) struct OtherPickerRequests<E> {
    in_flight: HashMap<u64, LedgerEntry<E>>,
    /// The requests that were in flight when the part ended. They count again if the picker was only cut off.
    interrupted: HashMap<u64, LedgerEntry<E>>,
    /// Ended requests up to this number have been counted, and may come again in a whole part.
    highest_number: u64,
    /// Set while the picker is gone. It may be only cut off, so `highest_number` is kept for a while.
    ended_at: Option<Instant>,
}

/// One moment in the life of a request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum RequestMilestone {
    Sent,
    PrefillEnded,
    Ended,
}

impl<E: Copy + Eq + Hash> RequestLedger<E> {
    /// Counts what another picker's [`take_changes`](Self::take_changes) has returned.
    pub fn apply_changes(&mut self, picker: u64, states: &[RequestState<E>], now: Instant) {
        let highest_before = self
            .others
            .get(&picker)
            .map_or(0, |part| part.highest_number);
        self.apply(picker, states);

        for state in states.iter().filter(|state| state.number > highest_before) {
            let delay = now.duration_since(state.sent_at);
            if let Some(record) = state.placement.and_then(|placement| self.record(placement)) {
                record.note_delay(delay, now);
            }
        }
    }

    fn apply(&mut self, picker: u64, states: &[RequestState<E>]) {
        let part = self
            .others
            .entry(picker)
            .or_insert_with(|| OtherPickerRequests {
                in_flight: HashMap::new(),
                interrupted: HashMap::new(),
                highest_number: 0,
                ended_at: None,
            });
        part.ended_at = None;

        // The order decides which context a turn replaces, and which prompts have waited for others.
        let mut steps = part.new_steps(states);
        steps.sort_unstable_by_key(|(time, step, state)| (*time, *step, state.number));

        for (time, step, state) in steps {
            part.take_step(&mut self.records, step, state, time);
        }
    }

    /// Counts another picker's [`whole_part`](Self::whole_part), in place of what was known of it.
    pub fn apply_whole(&mut self, picker: u64, states: &[RequestState<E>], now: Instant) {
        self.apply(picker, states);

        let listed: HashSet<_> = states.iter().map(|state| state.number).collect();
        if let Some(part) = self.others.get_mut(&picker) {
            part.end_all_but(&listed, &mut self.records, now);
            part.interrupted = HashMap::new();
        }
    }

    /// The requests that all other pickers have in flight.
    pub fn others_in_flight(&self) -> usize {
        self.others.values().map(|part| part.in_flight.len()).sum()
    }

    /// The uncached tokens of the longest prompt at an engine whose end no other picker has seen. Visits all
    /// their requests.
    pub fn longest_prompt_of_others(&self, engine: E) -> u32 {
        let entries = self
            .others
            .values()
            .flat_map(|part| part.in_flight.values());
        let pending =
            entries.filter(|entry| entry.prefill.is_none() && entry.at_engine.0.engine == engine);
        pending
            .map(|entry| entry.uncached_tokens)
            .max()
            .unwrap_or(0)
    }

    /// The picker is gone, and its requests have ended with it. Engines keep the contexts that they have
    /// computed, so its conversations go on counting.
    pub fn end_part(&mut self, picker: u64, now: Instant) {
        if let Some(part) = self.others.get_mut(&picker) {
            part.end_all_but(&HashSet::new(), &mut self.records, now);
            part.in_flight.shrink_to_fit();
            part.ended_at = Some(now);
        }

        let is_recent = |ended_at: Instant| now.duration_since(ended_at) < IDLE_TTL;
        self.others
            .retain(|_, part| part.ended_at.is_none_or(is_recent));
    }
}

impl<E: Copy + Eq + Hash> OtherPickerRequests<E> {
    fn new_steps<'a>(
        &self,
        states: &'a [RequestState<E>],
    ) -> Vec<(Instant, RequestMilestone, &'a RequestState<E>)> {
        let mut steps = Vec::new();
        for state in states {
            if !self.in_flight.contains_key(&state.number) {
                let was_counted = state.ended_at.is_some() && state.number <= self.highest_number;
                if was_counted {
                    continue;
                }
                steps.push((state.sent_at, RequestMilestone::Sent, state));
            }

            // No sender's times may put the steps of a request out of order.
            let mut time = state.sent_at;
            if let Some((_, prefill_ended_at)) = state.prefill {
                time = time.max(prefill_ended_at);
                steps.push((time, RequestMilestone::PrefillEnded, state));
            }
            if let Some(ended_at) = state.ended_at {
                steps.push((time.max(ended_at), RequestMilestone::Ended, state));
            }
        }
        steps
    }

    fn take_step(
        &mut self,
        records: &mut SentRequestsByPlacement<E>,
        step: RequestMilestone,
        state: &RequestState<E>,
        time: Instant,
    ) {
        let number = state.number;
        match step {
            RequestMilestone::Sent => {
                self.highest_number = self.highest_number.max(number);
                if let Some(placement) = state.placement
                    && self.in_flight.len() < IN_FLIGHT_MAX
                    && !self.in_flight.contains_key(&number)
                {
                    match self.interrupted.remove(&number) {
                        // The request brings its context again.
                        Some(entry) => records.update(&entry, SentRequests::refuse, time),
                        None => resume_as_sender(records, placement, state),
                    }
                    self.in_flight
                        .insert(number, records.enter(placement, state));
                }
            }
            RequestMilestone::PrefillEnded => {
                if let Some(entry) = self.in_flight.get_mut(&number)
                    && let Some((end, _)) = state.prefill
                {
                    records.end_prefill(entry, end, time);
                }
            }
            RequestMilestone::Ended => {
                if let Some(entry) = self.in_flight.remove(&number) {
                    records.end(&entry, time);
                }
            }
        }
    }

    fn end_all_but(
        &mut self,
        kept: &HashSet<u64>,
        records: &mut SentRequestsByPlacement<E>,
        now: Instant,
    ) {
        let ended = self
            .in_flight
            .extract_if(|number, _| !kept.contains(number));
        let mut ended: Vec<_> = ended.collect();
        ended.sort_unstable_by_key(|(number, _)| *number);

        for (number, mut entry) in ended {
            if entry.prefill.is_none() {
                records.end_prefill(&mut entry, PrefillEndReason::Refused, now);
            }
            records.end(&entry, now);
            self.interrupted.insert(number, entry);
        }
    }
}

/// Takes the conversation's earlier context away wherever the request's own picker has.
fn resume_as_sender<E: Copy + Eq + Hash>(
    records: &mut SentRequestsByPlacement<E>,
    chosen: Placement<E>,
    state: &RequestState<E>,
) {
    let Some(conversation) = state.request.conversation else {
        return;
    };

    let whole = Placement::whole(chosen.engine);
    let at_rank = (chosen != whole).then_some(chosen);
    for placement in state.left.iter().copied().chain([whole]).chain(at_rank) {
        if let Some(record) = records.by_placement.get_mut(&placement) {
            record.resume(conversation, state.request.prompt_tokens, state.sent_at);
        }
    }
}
