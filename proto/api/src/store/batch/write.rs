//! Commands as protobuf messages.

use proto_model::{
    Change, Command, EngineHash, EventsCommand, GroupBlocksStored, Medium, Message, Placement,
    RouteRecorded,
};

use crate::v1;
use crate::v1::change::Change as WireChange;
use crate::v1::command::Command as WireCommand;
use crate::v1::stored_in_group::Placement as WirePlacement;

impl From<&Command> for v1::Command {
    fn from(command: &Command) -> Self {
        let command = match command {
            Command::Events(command) => WireCommand::Events(events(command)),
            Command::Gap {
                publisher,
                incarnation,
                next,
            } => WireCommand::Gap(v1::Gap {
                publisher: Some(publisher.into()),
                incarnation: incarnation.map(|incarnation| incarnation.0),
                next: *next,
            }),
            Command::Reset {
                publisher,
                incarnation,
            }
            | Command::Restart {
                publisher,
                incarnation,
            } => WireCommand::Reset(v1::Reset {
                publisher: Some(publisher.into()),
                incarnation: incarnation.0,
                trusts_clock: matches!(command, Command::Restart { .. }),
            }),
            Command::EndpointRemoved { endpoint, rank } => {
                WireCommand::EndpointRemoved(v1::EndpointRemoved {
                    cluster: endpoint.cluster().to_owned(),
                    address: endpoint.address().to_owned(),
                    rank: rank.map(|rank| rank.0),
                })
            }
            Command::RouteRecorded(route) => WireCommand::RouteRecorded(route_recorded(route)),
            Command::Expire { until } => WireCommand::Expire(v1::Expire { until_us: until.0 }),
            Command::RenewLease(renewal) => WireCommand::RenewLease(renewal.into()),
            Command::Answer(ancestry) => WireCommand::Answer(v1::Ancestry {
                publisher: Some((&ancestry.publisher).into()),
                scope: ancestry.scope.0,
                keys: ancestry.keys.iter().map(|key| key.0).collect(),
                hashes: numbers(&ancestry.hashes),
            }),
            Command::Sweep(sweep) => WireCommand::Sweep(v1::Sweep {
                publisher: Some((&sweep.publisher).into()),
                medium: medium_number(sweep.medium),
                above: sweep.above,
            }),
            // The right to write must not suffice for these. A node refuses the empty command.
            Command::Configure { .. } | Command::ChangeDrains(_) => return Self::default(),
        };

        Self {
            command: Some(command),
        }
    }
}

fn events(events: &EventsCommand) -> v1::Events {
    v1::Events {
        publisher: Some((&events.publisher).into()),
        model: events.model.clone(),
        spaces: events.spaces.iter().map(Into::into).collect(),
        messages: events.messages.iter().map(Into::into).collect(),
    }
}

fn route_recorded(route: &RouteRecorded) -> v1::RouteRecorded {
    v1::RouteRecorded {
        publisher: Some((&route.publisher).into()),
        kind: v1::RouteKind::from(route.kind).into(),
        recorded_at_us: route.recorded_at.0,
        // 0 would mean that the route never expires.
        expires_at_us: route.expires_at.map_or(0, |expiry| expiry.0.max(1)),
        capacity: route.capacity,
        keys: route.keys.iter().map(|key| key.0).collect(),
    }
}

impl From<&Message> for v1::EngineMessage {
    fn from(message: &Message) -> Self {
        let stream = message.stream.map(|stream| stream.0.to_vec());
        Self {
            sequence: message.sequence,
            timestamp_us: message.timestamp.0,
            stream: stream.unwrap_or_default(),
            changes: message.changes.iter().map(Into::into).collect(),
        }
    }
}

impl From<&Change> for v1::Change {
    fn from(change: &Change) -> Self {
        let change = match change {
            Change::Stored {
                space,
                medium,
                group,
                parent,
                blocks,
            } => WireChange::Stored(v1::Stored {
                space: (*space).into(),
                medium: medium_number(*medium),
                group: (*group).into(),
                parent: parent.map(|parent| parent.0),
                hashes: blocks.iter().map(|block| block.hash.0).collect(),
                locals: blocks.iter().map(|block| block.local.0).collect(),
            }),
            Change::StoredByHash {
                medium,
                group,
                space,
                hashes,
            } => WireChange::StoredByHash(v1::StoredByHash {
                space: (*space).into(),
                medium: medium_number(*medium),
                group: (*group).into(),
                hashes: numbers(hashes),
            }),
            Change::Removed {
                medium,
                group,
                hashes,
            } => WireChange::Removed(v1::Removed {
                medium: medium_number(*medium),
                group: (*group).into(),
                hashes: numbers(hashes),
            }),
            Change::Cleared { medium } => WireChange::Cleared(v1::Cleared {
                medium: medium.map_or(0, medium_number),
            }),
            Change::GroupExcluded { group } => WireChange::GroupExcluded(v1::GroupExcluded {
                group: (*group).into(),
            }),
            Change::StoredInGroup(store) => WireChange::StoredInGroup(stored_in_group(store)),
            Change::Unreadable => WireChange::Unreadable(v1::Unreadable {}),
        };

        Self {
            change: Some(change),
        }
    }
}

fn stored_in_group(store: &GroupBlocksStored) -> v1::StoredInGroup {
    v1::StoredInGroup {
        space: store.space.into(),
        group: Some(store.group.into()),
        parent: store.parent.map(|parent| parent.0),
        skipped: store.skipped.iter().map(|local| local.0).collect(),
        hashes: store.blocks.iter().map(|block| block.hash.0).collect(),
        locals: store.blocks.iter().map(|block| block.local.0).collect(),
        placement: match store.placement {
            Placement::Stated => None,
            Placement::Inferred { span } => Some(WirePlacement::Inferred(span)),
            Placement::Unknown { span } => Some(WirePlacement::Unknown(span)),
        },
    }
}

fn medium_number(medium: Medium) -> i32 {
    v1::Medium::from(medium).into()
}

fn numbers(hashes: &[EngineHash]) -> Vec<u64> {
    hashes.iter().map(|hash| hash.0).collect()
}
