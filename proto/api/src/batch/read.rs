//! Validates protobuf messages and converts them to commands. An error names the path of its field.

use std::fmt::Display;

use proto_model::{
    BlockKey, Change, Command, Endpoint, EngineHash, EventsCommand, Incarnation, KeySpace,
    LocalHash, Message, Publisher, Rank, RouteRecorded, StoredBlock, StreamId, Timestamp,
};

use super::InvalidBatch;
use crate::v1::change::Change as WireChange;
use crate::v1::command::Command as WireCommand;
use crate::{limits, names, v1};

const MISSING: &str = "missing, or of a kind that this version does not know";

impl InvalidBatch {
    pub(super) fn of(field: &str, problem: impl Display) -> Self {
        Self::Field {
            field: field.to_owned(),
            problem: problem.to_string(),
        }
    }

    /// Prefixes the field's path with that of the enclosing message.
    fn within(self, outer: impl Display) -> Self {
        match self {
            Self::Field { field, problem } => Self::Field {
                field: format!("{outer}.{field}"),
                problem,
            },
            Self::TooLarge { .. } => self,
        }
    }
}

impl From<names::UnknownValue> for InvalidBatch {
    fn from(unknown: names::UnknownValue) -> Self {
        Self::of(unknown.field, format!("unknown value {}", unknown.value))
    }
}

pub(super) fn list<W, T>(
    field: &str,
    wire: Vec<W>,
    read: impl Fn(W) -> Result<T, InvalidBatch>,
) -> Result<Vec<T>, InvalidBatch> {
    let elements = wire.into_iter().enumerate().map(|(index, element)| {
        read(element).map_err(|error| error.within(format_args!("{field}[{index}]")))
    });
    elements.collect()
}

pub(super) fn command(wire: v1::Command) -> Result<Command, InvalidBatch> {
    let command = wire.command;
    let (field, read) = match command.ok_or_else(|| InvalidBatch::of("command", MISSING))? {
        WireCommand::Events(wire) => ("events", events(wire)),
        WireCommand::Gap(wire) => ("gap", gap(wire)),
        WireCommand::Reset(wire) => ("reset", reset(wire)),
        WireCommand::EndpointRemoved(wire) => {
            let endpoint = Endpoint::new(&wire.cluster, &wire.address);
            let endpoint = endpoint.map_err(|error| InvalidBatch::of("endpoint_removed", error))?;
            let rank = wire.rank.map(Rank);
            return Ok(Command::EndpointRemoved { endpoint, rank });
        }
        WireCommand::RouteRecorded(wire) => ("route_recorded", route_recorded(wire)),
        WireCommand::Expire(wire) => {
            let until = Timestamp(wire.until_us);
            return Ok(Command::Expire { until });
        }
    };
    read.map_err(|error| error.within(field))
}

fn events(wire: v1::Events) -> Result<Command, InvalidBatch> {
    Ok(Command::Events(EventsCommand {
        publisher: publisher(wire.publisher)?,
        model: name("model", wire.model)?,
        spaces: list("spaces", wire.spaces, space)?,
        messages: list("messages", wire.messages, message)?,
    }))
}

fn gap(wire: v1::Gap) -> Result<Command, InvalidBatch> {
    Ok(Command::Gap {
        publisher: publisher(wire.publisher)?,
        incarnation: wire.incarnation.map(Incarnation),
        next: wire.next,
    })
}

fn reset(wire: v1::Reset) -> Result<Command, InvalidBatch> {
    Ok(Command::Reset {
        publisher: publisher(wire.publisher)?,
        incarnation: Incarnation(wire.incarnation),
    })
}

fn route_recorded(wire: v1::RouteRecorded) -> Result<Command, InvalidBatch> {
    let (found, max) = (wire.keys.len(), limits::ROUTE_KEYS);
    if found > max {
        let problem = format!("{found} elements; at most {max} are allowed");
        return Err(InvalidBatch::of("keys", problem));
    }
    Ok(Command::RouteRecorded(RouteRecorded {
        publisher: publisher(wire.publisher)?,
        kind: names::route_kind(wire.kind)?,
        recorded_at: Timestamp(wire.recorded_at_us),
        expires_at: (wire.expires_at_us != 0).then_some(Timestamp(wire.expires_at_us)),
        capacity: wire.capacity,
        keys: wire.keys.into_iter().map(BlockKey).collect(),
    }))
}

fn publisher(name: Option<v1::PublisherName>) -> Result<Publisher, InvalidBatch> {
    let name = name.ok_or_else(|| InvalidBatch::of("publisher", MISSING))?;
    let publisher = names::publisher(&name.cluster, &name.address, name.rank);
    publisher.map_err(|error| InvalidBatch::of("publisher", error))
}

fn name(field: &str, name: String) -> Result<String, InvalidBatch> {
    let (bytes, max) = (name.len(), limits::STORED_NAME_BYTES);
    if bytes > max {
        let problem = format!("{bytes} bytes; at most {max} are allowed");
        return Err(InvalidBatch::of(field, problem));
    }
    Ok(name)
}

fn space(wire: v1::Space) -> Result<KeySpace, InvalidBatch> {
    Ok(KeySpace {
        profile: names::profile(wire.profile)?,
        model: name("model", wire.model)?,
        lora: wire.lora.map(|lora| name("lora", lora)).transpose()?,
        block_size: wire.block_size,
        extras: names::extras(wire.extras_hidden, wire.lookahead, wire.group)?,
    })
}

fn message(wire: v1::EngineMessage) -> Result<Message, InvalidBatch> {
    let stream = match wire.stream.len() {
        0 => None,
        length => Some(wire.stream.try_into().map(StreamId).map_err(|_| {
            let problem = format!("{length} bytes; 16, or none, are expected");
            InvalidBatch::of("stream", problem)
        })?),
    };
    Ok(Message {
        sequence: wire.sequence,
        timestamp: Timestamp(wire.timestamp_us),
        stream,
        changes: list("changes", wire.changes, change)?,
    })
}

fn change(wire: v1::Change) -> Result<Change, InvalidBatch> {
    let change = wire.change;
    let (field, read) = match change.ok_or_else(|| InvalidBatch::of("change", MISSING))? {
        WireChange::Stored(wire) => ("stored", stored(wire)),
        WireChange::StoredByHash(wire) => ("stored_by_hash", stored_by_hash(wire)),
        WireChange::Removed(wire) => ("removed", removed(wire)),
        WireChange::Cleared(wire) => ("cleared", cleared(wire)),
        WireChange::GroupExcluded(wire) => {
            let group = number16("group", wire.group);
            let change = group.map(|group| Change::GroupExcluded { group });
            ("group_excluded", change)
        }
        WireChange::Unreadable(_) => return Ok(Change::Unreadable),
    };
    read.map_err(|error| error.within(field))
}

fn stored(wire: v1::Stored) -> Result<Change, InvalidBatch> {
    let (found, expected) = (wire.locals.len(), wire.hashes.len());
    if found != expected {
        let problem = format!("{found} elements; as many as hashes are expected, {expected}");
        return Err(InvalidBatch::of("locals", problem));
    }
    let blocks = wire.hashes.into_iter().zip(wire.locals);
    let blocks = blocks.map(|(hash, local)| StoredBlock {
        hash: EngineHash(hash),
        local: LocalHash(local),
    });
    Ok(Change::Stored {
        space: number16("space", wire.space)?,
        medium: names::medium(wire.medium)?,
        group: number16("group", wire.group)?,
        parent: wire.parent.map(EngineHash),
        blocks: blocks.collect(),
    })
}

fn stored_by_hash(wire: v1::StoredByHash) -> Result<Change, InvalidBatch> {
    Ok(Change::StoredByHash {
        medium: names::medium(wire.medium)?,
        group: number16("group", wire.group)?,
        space: number16("space", wire.space)?,
        hashes: wire.hashes.into_iter().map(EngineHash).collect(),
    })
}

fn removed(wire: v1::Removed) -> Result<Change, InvalidBatch> {
    Ok(Change::Removed {
        medium: names::medium(wire.medium)?,
        group: number16("group", wire.group)?,
        hashes: wire.hashes.into_iter().map(EngineHash).collect(),
    })
}

fn cleared(wire: v1::Cleared) -> Result<Change, InvalidBatch> {
    let medium = match wire.medium {
        0 => None,
        some => Some(names::medium(some)?),
    };
    Ok(Change::Cleared { medium })
}

fn number16(field: &str, value: u32) -> Result<u16, InvalidBatch> {
    u16::try_from(value).map_err(|_| {
        let problem = format!("{value} is too large; at most {} is allowed", u16::MAX);
        InvalidBatch::of(field, problem)
    })
}
