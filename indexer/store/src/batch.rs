//! What every store does with a batch before accepting it: estimate its size and set timestamps.

use std::borrow::Cow;

use proto_model::{
    Batch, Change, Command, Delta, DrainRecord, Endpoint, EventsCommand, KeySpace, LeasedPublisher,
    Publisher, RouteRecorded, Timestamp,
};

/// Upper bound of the encoded size of a number, tag or length.
const FIELD: usize = 10;

/// An upper bound of the batch's encoded size, in bytes. Limits on batches are compared
/// with it, because it is cheap to compute.
#[must_use]
pub fn batch_weight(batch: &Batch) -> usize {
    FIELD + batch.commands.iter().map(command).sum::<usize>()
}

fn command(command: &Command) -> usize {
    match command {
        Command::Events(events) => events_weight(events),
        Command::Gap { publisher, .. } => publisher_weight(publisher) + 4 * FIELD,
        Command::Reset { publisher, .. } | Command::Restart { publisher, .. } => {
            publisher_weight(publisher) + 2 * FIELD
        }
        Command::EndpointRemoved { endpoint, .. } => endpoint_weight(endpoint) + 3 * FIELD,
        Command::RouteRecorded(route) => {
            publisher_weight(&route.publisher) + (7 + route.keys.len()) * FIELD
        }
        Command::Expire { .. } => 2 * FIELD,
        Command::Configure { .. } => 5 * FIELD,
        Command::ChangeDrains(change) => {
            let begun: usize = change.begun.iter().map(drain_weight).sum();
            (3 + change.ended.len()) * FIELD + begun
        }
        Command::RenewLease(renewal) => {
            lease_weight(renewal.publishers.as_deref()) + 3 * renewal.ended.len() * FIELD
        }
        Command::Sweep(sweep) => publisher_weight(&sweep.publisher) + 3 * FIELD,
        Command::Answer(ancestry) => {
            let numbers = 4 + ancestry.keys.len() + ancestry.hashes.len();
            publisher_weight(&ancestry.publisher) + numbers * FIELD
        }
    }
}

fn lease_weight(publishers: Option<&[LeasedPublisher]>) -> usize {
    let entries = publishers.unwrap_or_default().iter();
    let weights = entries.map(|entry| publisher_weight(&entry.publisher) + 2 * FIELD);
    10 * FIELD + weights.sum::<usize>()
}

fn drain_weight(record: &DrainRecord) -> usize {
    10 * FIELD + record.text_bytes()
}

fn events_weight(events: &EventsCommand) -> usize {
    let spaces: usize = events.spaces.iter().map(space).sum();
    let messages = events
        .messages
        .iter()
        .map(|message| 5 * FIELD + 16 + message.changes.iter().map(change).sum::<usize>());
    let names = publisher_weight(&events.publisher) + events.model.len();
    4 * FIELD + names + spaces + messages.sum::<usize>()
}

fn change(change: &Change) -> usize {
    let items = match change {
        Change::Stored { blocks, .. } => 2 * blocks.len(),
        Change::StoredInGroup(store) => 6 + store.skipped.len() + 2 * store.blocks.len(),
        Change::StoredByHash { hashes, .. } | Change::Removed { hashes, .. } => hashes.len(),
        Change::Cleared { .. } | Change::GroupExcluded { .. } | Change::Unreadable => 0,
    };
    (7 + items) * FIELD
}

fn space(space: &KeySpace) -> usize {
    6 * FIELD + space.model.len() + space.lora.as_ref().map_or(0, String::len)
}

fn publisher_weight(publisher: &Publisher) -> usize {
    endpoint_weight(&publisher.endpoint) + FIELD
}

fn endpoint_weight(endpoint: &Endpoint) -> usize {
    2 * FIELD + endpoint.cluster().len() + endpoint.address().len()
}

/// Approximate bytes of a delta's keys and names, without its fixed part.
pub(crate) fn delta_weight(delta: &Delta) -> usize {
    match delta {
        Delta::Stored { keys, .. } | Delta::Removed { keys, .. } => 8 * keys.len(),
        Delta::HolderBegan { publisher, .. }
        | Delta::PublisherRemoved { publisher }
        | Delta::QuestionClosed { publisher, .. }
        | Delta::Learning { publisher, .. } => publisher_weight(publisher),
        Delta::Status(status) => publisher_weight(&status.publisher) + status.model.len(),
        Delta::QuestionAsked(question) => {
            publisher_weight(&question.publisher) + space(&question.space)
        }
        Delta::Space(announced) | Delta::SpaceEnded(announced) => {
            publisher_weight(&announced.publisher) + space(&announced.space)
        }
        Delta::DrainBegan(record) => drain_weight(record),
        Delta::LeaseRenewed { publishers, .. } => lease_weight(publishers.as_deref()),
        Delta::HolderEnded { .. } | Delta::DrainEnded { .. } | Delta::LeaseEnded { .. } => 0,
    }
}

/// Whether the store must set a timestamp in the batch; see [`stamped`].
#[must_use]
pub fn needs_store_time(batch: &Batch) -> bool {
    batch.commands.iter().any(|command| match command {
        Command::RouteRecorded(route) => route.recorded_at == RouteRecorded::BY_STORE,
        Command::Expire { until } => *until == RouteRecorded::BY_STORE,
        Command::ChangeDrains(change) => {
            let mut begun = change.begun.iter();
            begun.any(|record| record.began_at == RouteRecorded::BY_STORE)
        }
        Command::RenewLease(renewal) => renewal.term.renewed_at == RouteRecorded::BY_STORE,
        _ => false,
    })
}

/// Replaces every `BY_STORE` timestamp with the store's time. The expiry of such a route is a
/// duration, counted from that time.
///
/// Writers' clocks differ, and a writer whose clock is an hour fast would expire all
/// routes of the others. So every store sets these times once, by its own clock, before
/// the batch becomes part of the history. `now` is called only if it is needed.
pub fn stamped(batch: &Batch, now: impl FnOnce() -> Timestamp) -> Cow<'_, Batch> {
    if !needs_store_time(batch) {
        return Cow::Borrowed(batch);
    }

    let now = now();
    let commands = batch
        .commands
        .iter()
        .map(|command| stamp(command.clone(), now))
        .collect();
    Cow::Owned(Batch { commands })
}

fn stamp(command: Command, now: Timestamp) -> Command {
    match command {
        Command::RouteRecorded(route) if route.recorded_at == RouteRecorded::BY_STORE => {
            let after = |lifetime: Timestamp| Timestamp(now.0.saturating_add(lifetime.0));
            Command::RouteRecorded(RouteRecorded {
                recorded_at: now,
                expires_at: route.expires_at.map(after),
                ..route
            })
        }
        Command::Expire { until } if until == RouteRecorded::BY_STORE => {
            Command::Expire { until: now }
        }
        Command::ChangeDrains(mut change) => {
            for record in &mut change.begun {
                if record.began_at == RouteRecorded::BY_STORE {
                    record.began_at = now;
                }
            }
            Command::ChangeDrains(change)
        }
        Command::RenewLease(mut renewal) if renewal.term.renewed_at == RouteRecorded::BY_STORE => {
            renewal.term.renewed_at = now;
            if renewal.term.heard_at == RouteRecorded::BY_STORE {
                renewal.term.heard_at = now;
            }
            Command::RenewLease(renewal)
        }
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use proto_model::*;

    fn change() -> impl Strategy<Value = Change> {
        let hashes = proptest::collection::vec(any::<u64>().prop_map(EngineHash), 0..20);
        (any::<u16>(), any::<Option<u64>>(), hashes, 0..6).prop_map(
            |(number, parent, hashes, kind)| {
                let (space, medium, group) = (number, Medium::Remote, number);
                match kind {
                    0 | 1 => {
                        let block = |hash: &EngineHash| StoredBlock {
                            hash: *hash,
                            local: LocalHash(hash.0),
                        };
                        let blocks = hashes.iter().map(block).collect();
                        Change::Stored {
                            space,
                            medium,
                            group,
                            parent: parent.map(EngineHash),
                            blocks,
                        }
                    }
                    2 => Change::StoredByHash {
                        space,
                        medium,
                        group,
                        hashes,
                    },
                    3 => Change::Removed {
                        medium,
                        group,
                        hashes,
                    },
                    4 => Change::Cleared {
                        medium: Some(medium),
                    },
                    _ => Change::GroupExcluded { group },
                }
            },
        )
    }

    fn command() -> impl Strategy<Value = Command> {
        let changes = proptest::collection::vec(change(), 0..6);
        let text = "[a-z]{1,40}";
        (
            text,
            any::<u32>(),
            any::<u64>(),
            any::<Option<[u8; 16]>>(),
            changes,
            0..10,
        )
            .prop_map(|(text, rank, number, stream, changes, kind)| {
                let endpoint = Endpoint::new(&text, &text).expect("letters");
                let publisher = Publisher {
                    endpoint: endpoint.clone(),
                    rank: Rank(rank),
                };
                let incarnation = Incarnation(number);
                match kind {
                    0 => Command::Gap {
                        publisher,
                        incarnation: Some(incarnation),
                        next: number,
                    },
                    1 => Command::Reset {
                        publisher,
                        incarnation,
                    },
                    2 => Command::EndpointRemoved {
                        endpoint,
                        rank: Some(Rank(rank)),
                    },
                    3 => Command::RouteRecorded(RouteRecorded {
                        publisher,
                        kind: RouteKind::Estimated,
                        recorded_at: Timestamp(number),
                        expires_at: Some(Timestamp(number)),
                        capacity: rank,
                        keys: vec![BlockKey(number); changes.len()],
                    }),
                    4 => Command::Expire {
                        until: Timestamp(number),
                    },
                    5 => Command::Answer(Ancestry {
                        publisher,
                        scope: Scope(number),
                        keys: vec![BlockKey(number); changes.len()],
                        hashes: vec![EngineHash(number); changes.len()],
                    }),
                    _ => {
                        let space = KeySpace {
                            profile: Profile::Engine,
                            model: text.clone(),
                            lora: Some(text.clone()),
                            block_size: rank,
                            extras: Extras::Hidden,
                        };
                        let stream = stream.map(StreamId);
                        let timestamp = Timestamp(number);
                        let message = Message {
                            sequence: number,
                            timestamp,
                            stream,
                            changes,
                        };
                        let spaces = vec![space; 2];
                        let messages = vec![message; 2];
                        Command::Events(EventsCommand {
                            publisher,
                            model: text,
                            spaces,
                            messages,
                        })
                    }
                }
            })
    }

    proptest! {
        #[test]
        fn batch_weight_bounds_encoded_size(
            commands in proptest::collection::vec(command(), 0..5)
        ) {
            let batch = Batch { commands };
            let encoded = postcard::to_vec(&batch).expect("encodes");
            prop_assert!(encoded.len() <= batch_weight(&batch));
        }
    }
}
