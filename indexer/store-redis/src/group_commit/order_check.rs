//! Finds duplicates, gaps and restarts in batches before they are committed to Redis. This gives
//! each command's outcome without a copy of the index. It needs only the publishers' headers, which
//! hold their positions in their event streams.
//!
//! There is no second implementation of the rules: each publisher's header is restored into a real
//! state, and the real commands are applied to it without their blocks. This misses effects that
//! depend on blocks (dropped parked copies, full tables, conflicts, the end of a revalidation), so
//! the trust in an outcome may be higher or lower than what readers see. Nothing that is stored
//! depends on it.

use std::collections::BTreeMap;

use indexer_state::{PublisherImage, State, StateLimits};
use proto_model::{
    Batch, Change, Command, Endpoint, EngineHash, EventsCommand, LocalHash, Medium, Message,
    Outcome, Publisher, Rank, StoredBlock,
};

use super::headers::{
    EndpointHeaderUpdate, EndpointPublisherHeaders, PublisherHeaderCache, header_of, state_of,
};
use crate::error::LinkError;

/// Checks the batches of one group, in order.
pub(crate) struct BatchOrderChecker<'a> {
    headers: &'a PublisherHeaderCache,
    limits: &'a StateLimits,
    /// Publishers that may still be added.
    free_capacity: i64,
    /// A separate state for each publisher named so far.
    states: BTreeMap<Publisher, State>,
}

#[derive(Debug)]
pub(crate) struct CheckedBatch {
    /// One per command.
    pub(crate) outcomes: Vec<Outcome>,
    /// The batch to store, if parts of the original can be left out.
    pub(crate) to_store: Option<Batch>,
}

/// The endpoints whose headers a batch is checked against. Routes and answers need no header, and
/// are stored unchanged.
pub(crate) fn endpoints(batch: &Batch) -> impl Iterator<Item = &Endpoint> {
    batch.commands.iter().filter_map(|command| match command {
        Command::Events(events) => Some(&events.publisher.endpoint),
        Command::Gap { publisher, .. }
        | Command::Reset { publisher, .. }
        | Command::Restart { publisher, .. } => Some(&publisher.endpoint),
        Command::EndpointRemoved { endpoint, .. } => Some(endpoint),
        Command::RouteRecorded(_)
        | Command::Expire { .. }
        | Command::Configure { .. }
        | Command::ChangeDrains(_)
        | Command::RenewLease(_)
        | Command::Sweep(_)
        | Command::Answer(_) => None,
    })
}

impl<'a> BatchOrderChecker<'a> {
    /// `headers` must have the endpoints of all batches. `publishers` is the store's current count.
    pub(crate) fn new(
        headers: &'a PublisherHeaderCache,
        limits: &'a StateLimits,
        publishers: u64,
    ) -> Self {
        let capacity = i64::try_from(limits.publishers).unwrap_or(i64::MAX);
        let used = i64::try_from(publishers).unwrap_or(i64::MAX);
        Self {
            headers,
            limits,
            free_capacity: capacity.saturating_sub(used),
            states: BTreeMap::new(),
        }
    }

    pub(crate) fn batch(&mut self, batch: &Batch) -> Result<CheckedBatch, LinkError> {
        let mut outcomes = Vec::with_capacity(batch.commands.len());
        let mut to_store: Option<Vec<Command>> = None;

        for (index, command) in batch.commands.iter().enumerate() {
            let (outcome, replacement) = self.command(command)?;
            outcomes.push(outcome);

            // The commands are copied only once the first of them is replaced.
            if let Some(replacement) = replacement {
                let commands = to_store.get_or_insert_with(|| batch.commands[..index].to_vec());
                commands.extend(replacement);
            } else if let Some(commands) = &mut to_store {
                commands.push(command.clone());
            }
        }

        let to_store = to_store.map(|commands| Batch { commands });
        Ok(CheckedBatch { outcomes, to_store })
    }

    /// What is to be written to the keys of the endpoints named.
    pub(crate) fn writes(self) -> Result<Vec<EndpointHeaderUpdate>, LinkError> {
        let mut by_endpoint: BTreeMap<&Endpoint, BTreeMap<u32, PublisherImage>> = BTreeMap::new();
        for (publisher, state) in &self.states {
            let known = || self.before(&publisher.endpoint).ranks;
            let after = by_endpoint.entry(&publisher.endpoint).or_insert_with(known);
            match header_of(state, publisher, self.limits.rules) {
                Some(header) => after.insert(publisher.rank.0, header),
                None => after.remove(&publisher.rank.0),
            };
        }

        let write = |(endpoint, after): (&Endpoint, _)| {
            EndpointHeaderUpdate::new(endpoint.clone(), &self.before(endpoint), after)
        };
        by_endpoint.into_iter().map(write).collect()
    }

    fn before(&self, endpoint: &Endpoint) -> EndpointPublisherHeaders {
        self.headers.get(endpoint).cloned().unwrap_or_default()
    }

    /// The outcome, and the command's replacement if it is not stored whole. The replacement of a
    /// refused command is empty.
    fn command(&mut self, command: &Command) -> Result<(Outcome, Option<Vec<Command>>), LinkError> {
        match command {
            Command::Events(events) => self.events(events),
            Command::Gap { publisher, .. }
            | Command::Reset { publisher, .. }
            | Command::Restart { publisher, .. } => {
                let outcome = self.apply(publisher, command)?;
                let replacement = outcome.refused.is_some().then(Vec::new);
                Ok((outcome, replacement))
            }
            Command::EndpointRemoved { endpoint, rank } => {
                for rank in self.ranks(endpoint, *rank) {
                    let publisher = Publisher {
                        endpoint: endpoint.clone(),
                        rank,
                    };
                    self.apply(&publisher, command)?;
                }
                Ok((Outcome::default(), None))
            }
            Command::RouteRecorded(_)
            | Command::Expire { .. }
            | Command::Configure { .. }
            | Command::ChangeDrains(_)
            | Command::RenewLease(_)
            | Command::Sweep(_)
            | Command::Answer(_) => Ok((Outcome::default(), None)),
        }
    }

    fn events(
        &mut self,
        events: &EventsCommand,
    ) -> Result<(Outcome, Option<Vec<Command>>), LinkError> {
        // Messages are examined one by one only if some are out of order. That needs the state
        // from before the command.
        let cursor = self.state(&events.publisher)?.cursor(&events.publisher);
        let next = cursor.map_or(0, |cursor| cursor.next);
        let is_in_order = (next..)
            .zip(&events.messages)
            .all(|(expected, message)| message.sequence == expected);
        let before = if is_in_order {
            None
        } else {
            self.states.get(&events.publisher).cloned()
        };

        let light = without_blocks(events);
        let outcome = self.apply(&events.publisher, &Command::Events(light.clone()))?;

        let all_applied = usize::try_from(outcome.applied) == Ok(events.messages.len());
        let replacement = if outcome.refused.is_some() {
            Some(Vec::new())
        } else if all_applied {
            None
        } else {
            before.map(|state| vec![Command::Events(reduced(events, &light, state))])
        };
        Ok((outcome, replacement))
    }

    /// Applies a command to the state of one publisher.
    fn apply(&mut self, publisher: &Publisher, command: &Command) -> Result<Outcome, LinkError> {
        let state = self.state(publisher)?;
        let was_known = state.cursor(publisher).is_some();
        let outcome = state.apply(command, &mut Vec::new());
        let is_known = state.cursor(publisher).is_some();

        if is_known && !was_known {
            self.free_capacity -= 1;
        } else if was_known && !is_known {
            self.free_capacity += 1;
        }
        Ok(outcome)
    }

    /// One publisher's state. It accepts a new publisher only if the store has capacity for one.
    fn state(&mut self, publisher: &Publisher) -> Result<&mut State, LinkError> {
        let new_publishers_max = if self.free_capacity > 0 { 1 } else { 0 };
        let limits = |publishers| StateLimits {
            publishers,
            ..self.limits.clone()
        };

        if !self.states.contains_key(publisher) {
            let headers = self.headers.get(&publisher.endpoint);
            let header = headers.and_then(|headers| headers.ranks.get(&publisher.rank.0));
            let state = match header {
                Some(header) => state_of(header, limits(1))?,
                None => State::new(limits(new_publishers_max)),
            };
            self.states.insert(publisher.clone(), state);
        }

        let state = self.states.get_mut(publisher).ok_or(LinkError::Malformed {
            what: "a publisher that was just inserted",
        })?;
        // The free capacity may have changed since an empty state was made.
        if state.cursor(publisher).is_none() {
            *state = State::new(limits(new_publishers_max));
        }
        Ok(state)
    }

    /// The ranks of an endpoint that a removal affects.
    fn ranks(&self, endpoint: &Endpoint, rank: Option<Rank>) -> Vec<Rank> {
        if let Some(rank) = rank {
            return vec![rank];
        }

        let mut ranks = Vec::new();
        if let Some(stored) = self.headers.get(endpoint) {
            ranks.extend(stored.ranks.keys().copied().map(Rank));
        }
        for publisher in self.states.keys() {
            if publisher.endpoint == *endpoint {
                ranks.push(publisher.rank);
            }
        }

        ranks.sort_unstable();
        ranks.dedup();
        ranks
    }
}

/// The command without anything that is irrelevant to the order rules. A `Stored` change keeps one
/// dummy block, because the first block in a key space announces that space.
fn without_blocks(events: &EventsCommand) -> EventsCommand {
    let mut dummies = 0;
    let messages = events.messages.iter().map(|message| Message {
        changes: light_changes(&message.changes, &mut dummies),
        ..without_changes(message)
    });
    EventsCommand {
        messages: messages.collect(),
        ..without_messages(events)
    }
}

/// The command with the changes of applied messages only. Other messages keep their sequence
/// numbers and timestamps, which may reveal a restart or a gap. Messages after a gap are dropped,
/// because no state reads them.
///
/// `before` is the publisher's state before the command.
fn reduced(events: &EventsCommand, light: &EventsCommand, mut before: State) -> EventsCommand {
    let mut messages = Vec::with_capacity(events.messages.len());
    for (message, light_message) in events.messages.iter().zip(&light.messages) {
        let single = EventsCommand {
            messages: vec![light_message.clone()],
            ..without_messages(light)
        };
        let outcome = before.apply(&Command::Events(single), &mut Vec::new());

        if outcome.applied > 0 {
            messages.push(message.clone());
        } else {
            messages.push(without_changes(message));
        }
        if outcome.gap.is_some() {
            break;
        }
    }

    EventsCommand {
        messages,
        ..without_messages(events)
    }
}

fn without_messages(events: &EventsCommand) -> EventsCommand {
    EventsCommand {
        publisher: events.publisher.clone(),
        model: events.model.clone(),
        spaces: events.spaces.clone(),
        messages: Vec::new(),
    }
}

fn without_changes(message: &Message) -> Message {
    Message {
        sequence: message.sequence,
        timestamp: message.timestamp,
        stream: message.stream,
        changes: Vec::new(),
    }
}

/// The changes that matter to the order rules. `dummies` counts the dummy blocks of the command.
fn light_changes(changes: &[Change], dummies: &mut u64) -> Vec<Change> {
    let mut light: Vec<Change> = Vec::new();
    for change in changes {
        match change {
            Change::Stored { space, blocks, .. } if !blocks.is_empty() => {
                push_dummy_block(&mut light, *space, dummies);
            }
            Change::StoredByHash { space, hashes, .. } if !hashes.is_empty() => {
                push_dummy_block(&mut light, *space, dummies);
            }
            // An index beyond the command's spaces is refused even if no block
            // has it.
            Change::Stored { space, .. } | Change::StoredByHash { space, .. } => {
                light.push(stored(*space, Vec::new()));
            }
            Change::StoredInGroup(store) => light.push(stored(store.space, Vec::new())),
            // These change the trust.
            Change::Cleared { medium: None } | Change::Unreadable => light.push(change.clone()),
            Change::Cleared { .. } | Change::Removed { .. } | Change::GroupExcluded { .. } => {}
        }
    }
    light
}

/// Adds a `Stored` change with one dummy block, unless the last change is one in the same space.
fn push_dummy_block(light: &mut Vec<Change>, space: u16, dummies: &mut u64) {
    if let Some(Change::Stored {
        space: last_space,
        blocks,
        ..
    }) = light.last()
        && *last_space == space
        && !blocks.is_empty()
    {
        return;
    }

    // The hashes are distinct, so that no dummy block is a copy of another or conflicts with it.
    *dummies += 1;
    let block = StoredBlock {
        hash: EngineHash(*dummies),
        local: LocalHash(*dummies),
    };
    light.push(stored(space, vec![block]));
}

fn stored(space: u16, blocks: Vec<StoredBlock>) -> Change {
    Change::Stored {
        space,
        medium: Medium::Gpu,
        group: 0,
        parent: None,
        blocks,
    }
}
