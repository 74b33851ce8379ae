//! This picker's requests, and what the other pickers have yet to learn of them.

use std::collections::VecDeque;
use std::hash::Hash;
use std::time::Instant;

use hashbrown::{HashMap, HashSet};

use super::{LedgerEntry, Placement, PrefillEndReason, RequestLedger, RequestState};
use crate::SentRequest;

/// The ended requests that are kept. They tell a picker that joins which conversations may go on.
const ENDED_MAX: usize = 4_096;

#[derive(Debug)]
pub(super) struct OwnRequests<E> {
    last_number: u64,
    in_flight: HashMap<u64, (RequestState<E>, LedgerEntry<E>)>,
    /// Oldest first.
    ended: VecDeque<RequestState<E>>,
    /// Since the changes were last taken: the requests in flight that have changed, and how many ended.
    changed: HashSet<u64>,
    newly_ended: usize,
}

impl<E> Default for OwnRequests<E> {
    fn default() -> Self {
        Self {
            last_number: 0,
            in_flight: HashMap::new(),
            ended: VecDeque::new(),
            changed: HashSet::new(),
            newly_ended: 0,
        }
    }
}

impl<E: Copy + Eq + Hash> RequestLedger<E> {
    /// This picker's requests at an engine. Linear in all its requests.
    pub fn own_requests(&self, engine: E) -> usize {
        let entries = self.own.in_flight.values().map(|(_, entry)| entry);
        let placements = entries.map(|entry| entry.at_engine.0);
        placements
            .filter(|placement| placement.engine == engine)
            .count()
    }

    /// Counts a request of this picker from now until [`end`](Self::end), and returns its number. A request
    /// at a rank counts at the engine as a whole too.
    pub fn send(&mut self, placement: Placement<E>, mut request: SentRequest, now: Instant) -> u64 {
        let whole = Placement::whole(placement.engine);

        // Where ranks are the candidates, nothing has resumed the conversation at the whole engine.
        if placement != whole
            && let Some(conversation) = request.conversation
        {
            self.resume(whole, conversation, request.prompt_tokens, now);
        }

        // The other pickers resume the conversation at the chosen placement without being told.
        let mut left = Vec::new();
        if let Some(resumed) = self.resumed.take()
            && request.conversation == Some(resumed.conversation)
        {
            let is_other = |other: &Placement<E>| *other != placement && *other != whole;
            left.extend(resumed.left.into_iter().filter(is_other));
            request.continued_tokens = resumed.previous.tokens;
            request.shared = resumed.previous.shared;
        }

        let own = &mut self.own;
        own.last_number += 1;
        let state = RequestState {
            number: own.last_number,
            placement: Some(placement),
            request,
            left,
            sent_at: now,
            prefill: None,
            ended_at: None,
        };

        let entry = self.records.enter(placement, &state);
        own.in_flight.insert(own.last_number, (state, entry));
        own.changed.insert(own.last_number);
        own.last_number
    }

    /// A request of this picker, with what [`send`](Self::send) has taken from its previous turn.
    ///
    /// # Panics
    ///
    /// If the request has ended.
    pub fn sent_request(&self, number: u64) -> SentRequest {
        let (state, _) = &self.own.in_flight[&number];
        state.request
    }

    /// The request's prompt is no longer pending.
    pub fn end_prefill(&mut self, number: u64, end: PrefillEndReason, now: Instant) {
        if let Some((state, entry)) = self.own.in_flight.get_mut(&number)
            && self.records.end_prefill(entry, end, now)
        {
            state.prefill = Some((end, now));
            self.own.changed.insert(number);
        }
    }

    pub fn end(&mut self, number: u64, now: Instant) {
        let own = &mut self.own;
        let Some((mut state, entry)) = own.in_flight.remove(&number) else {
            return;
        };
        self.records.end(&entry, now);

        state.ended_at = Some(now);
        if own.ended.len() == ENDED_MAX {
            own.ended.pop_front();
        }
        own.ended.push_back(state);
        own.changed.remove(&number);
        own.newly_ended = own.newly_ended.saturating_add(1);
    }

    /// This picker's requests that have changed since the last call. `None` if too many have ended to be
    /// remembered: the others then need the [`whole_part`](Self::whole_part).
    pub fn take_changes(&mut self) -> Option<Vec<RequestState<E>>> {
        let own = &mut self.own;
        let changed = own.changed.drain();
        let mut states: Vec<_> = changed
            .map(|number| own.in_flight[&number].0.clone())
            .collect();

        let newly_ended = std::mem::take(&mut own.newly_ended);
        let first_new = own.ended.len().checked_sub(newly_ended)?;
        states.extend(own.ended.range(first_new..).cloned());
        Some(states)
    }

    /// As [`take_changes`](Self::take_changes), for a picker that is alone.
    pub fn discard_changes(&mut self) {
        self.own.changed.clear();
        self.own.newly_ended = 0;
    }

    /// This picker's requests in flight, and the latest ones that have ended.
    pub fn whole_part(&self) -> Vec<RequestState<E>> {
        let in_flight = self.own.in_flight.values().map(|(state, _)| state);
        in_flight.chain(&self.own.ended).cloned().collect()
    }
}
