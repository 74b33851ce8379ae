//! Validates protobuf messages and converts them to commands. An error names the path of its field.

use std::fmt::Display;

use proto_model::{
    Ancestry, BlockKey, Change, Command, Endpoint, EngineHash, EventsCommand, GroupBlocksStored,
    Incarnation, KeySpace, LeaseRenewal, LeasedPublisher, LocalHash, Message, Placement, Publisher,
    Rank, RouteRecorded, Scope, StoredBlock, StreamId, Sweep, Timestamp,
};

use super::InvalidBatch;
use crate::v1::change::Change as WireChange;
use crate::v1::command::Command as WireCommand;
use crate::v1::stored_in_group::Placement as WirePlacement;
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

impl From<names::UnknownEnumNumber> for InvalidBatch {
    fn from(unknown: names::UnknownEnumNumber) -> Self {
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
    let Some(command) = wire.command else {
        return Err(InvalidBatch::of("command", MISSING));
    };

    match command {
        WireCommand::Events(wire) => within("events", events(wire)),
        WireCommand::Gap(wire) => within("gap", gap(wire)),
        WireCommand::Reset(wire) => within("reset", reset(wire)),
        WireCommand::EndpointRemoved(wire) => Ok(Command::EndpointRemoved {
            endpoint: Endpoint::new(&wire.cluster, &wire.address)
                .map_err(|error| InvalidBatch::of("endpoint_removed", error))?,
            rank: wire.rank.map(Rank),
        }),
        WireCommand::RouteRecorded(wire) => within("route_recorded", route_recorded(wire)),
        WireCommand::Expire(wire) => Ok(Command::Expire {
            until: Timestamp(wire.until_us),
        }),
        WireCommand::RenewLease(wire) => within("renew_lease", renew_lease(&wire)),
        WireCommand::Answer(wire) => within("answer", answer(wire)),
        WireCommand::Sweep(wire) => within("sweep", sweep(wire)),
    }
}

fn sweep(wire: v1::Sweep) -> Result<Command, InvalidBatch> {
    Ok(Command::Sweep(Sweep {
        publisher: publisher(wire.publisher)?,
        medium: names::medium(wire.medium)?,
        above: wire.above,
    }))
}

fn answer(wire: v1::Ancestry) -> Result<Command, InvalidBatch> {
    let keys = block_keys(wire.keys, Ancestry::BLOCKS_MAX)?;

    let found = wire.hashes.len();
    let expected = keys.len();
    if found != 0 && found != expected {
        let problem = format!("{found} elements; none or as many as keys are expected, {expected}");
        return Err(InvalidBatch::of("hashes", problem));
    }

    Ok(Command::Answer(Ancestry {
        publisher: publisher(wire.publisher)?,
        scope: Scope(wire.scope),
        keys,
        hashes: wire.hashes.into_iter().map(EngineHash).collect(),
    }))
}

fn renew_lease(wire: &v1::Lease) -> Result<Command, InvalidBatch> {
    let renewal =
        LeaseRenewal::try_from(wire).map_err(|error| InvalidBatch::of("publishers", error))?;

    let entries = renewal.publishers.iter().flat_map(|list| list.iter());
    let bytes: usize = entries.map(LeasedPublisher::weight).sum();
    let max = LeasedPublisher::WEIGHT_MAX;
    if bytes > max {
        let problem = format!("about {bytes} bytes; at most {max} are allowed");
        return Err(InvalidBatch::of("publishers", problem));
    }
    Ok(Command::RenewLease(renewal))
}

/// Prefixes the path in an error with `field`.
fn within<T>(field: &str, result: Result<T, InvalidBatch>) -> Result<T, InvalidBatch> {
    result.map_err(|error| error.within(field))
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
    let publisher = publisher(wire.publisher)?;
    let incarnation = Incarnation(wire.incarnation);
    if wire.trusts_clock {
        return Ok(Command::Restart {
            publisher,
            incarnation,
        });
    }

    Ok(Command::Reset {
        publisher,
        incarnation,
    })
}

fn route_recorded(wire: v1::RouteRecorded) -> Result<Command, InvalidBatch> {
    let keys = block_keys(wire.keys, limits::ROUTE_KEYS)?;

    Ok(Command::RouteRecorded(RouteRecorded {
        publisher: publisher(wire.publisher)?,
        kind: names::route_kind(wire.kind)?,
        recorded_at: Timestamp(wire.recorded_at_us),
        expires_at: (wire.expires_at_us != 0).then_some(Timestamp(wire.expires_at_us)),
        capacity: wire.capacity,
        keys,
    }))
}

fn block_keys(keys: Vec<u64>, max: usize) -> Result<Vec<BlockKey>, InvalidBatch> {
    let found = keys.len();
    if found > max {
        let problem = format!("{found} elements; at most {max} are allowed");
        return Err(InvalidBatch::of("keys", problem));
    }
    Ok(keys.into_iter().map(BlockKey).collect())
}

fn publisher(name: Option<v1::PublisherName>) -> Result<Publisher, InvalidBatch> {
    let name = name.ok_or_else(|| InvalidBatch::of("publisher", MISSING))?;
    names::publisher(&name.cluster, &name.address, name.rank)
        .map_err(|error| InvalidBatch::of("publisher", error))
}

fn name(field: &str, name: String) -> Result<String, InvalidBatch> {
    let bytes = name.len();
    let max = limits::STORED_NAME_BYTES;
    if bytes > max {
        let problem = format!("{bytes} bytes; at most {max} are allowed");
        return Err(InvalidBatch::of(field, problem));
    }
    Ok(name)
}

fn space(wire: v1::Space) -> Result<KeySpace, InvalidBatch> {
    let extras = names::extras(&wire)?;
    Ok(KeySpace {
        profile: names::profile(wire.profile)?,
        model: name("model", wire.model)?,
        lora: wire.lora.map(|lora| name("lora", lora)).transpose()?,
        block_size: wire.block_size,
        extras,
    })
}

fn message(wire: v1::EngineMessage) -> Result<Message, InvalidBatch> {
    Ok(Message {
        sequence: wire.sequence,
        timestamp: Timestamp(wire.timestamp_us),
        stream: stream_id(&wire.stream)?,
        changes: list("changes", wire.changes, change)?,
    })
}

fn stream_id(bytes: &[u8]) -> Result<Option<StreamId>, InvalidBatch> {
    if bytes.is_empty() {
        return Ok(None);
    }

    let Ok(id) = bytes.try_into() else {
        let problem = format!("{} bytes; 16, or none, are expected", bytes.len());
        return Err(InvalidBatch::of("stream", problem));
    };
    Ok(Some(StreamId(id)))
}

fn change(wire: v1::Change) -> Result<Change, InvalidBatch> {
    let Some(change) = wire.change else {
        return Err(InvalidBatch::of("change", MISSING));
    };

    match change {
        WireChange::Stored(wire) => within("stored", stored(wire)),
        WireChange::StoredByHash(wire) => within("stored_by_hash", stored_by_hash(wire)),
        WireChange::StoredInGroup(wire) => within("stored_in_group", stored_in_group(wire)),
        WireChange::Removed(wire) => within("removed", removed(wire)),
        WireChange::Cleared(wire) => within("cleared", cleared(wire)),
        WireChange::GroupExcluded(wire) => Ok(Change::GroupExcluded {
            group: within("group_excluded", number16("group", wire.group))?,
        }),
        WireChange::Unreadable(_) => Ok(Change::Unreadable),
    }
}

fn stored_blocks(hashes: Vec<u64>, locals: Vec<u64>) -> Result<Vec<StoredBlock>, InvalidBatch> {
    let found = locals.len();
    let expected = hashes.len();
    if found != expected {
        let problem = format!("{found} elements; as many as hashes are expected, {expected}");
        return Err(InvalidBatch::of("locals", problem));
    }

    let blocks = std::iter::zip(hashes, locals).map(|(hash, local)| StoredBlock {
        hash: EngineHash(hash),
        local: LocalHash(local),
    });
    Ok(blocks.collect())
}

fn stored(wire: v1::Stored) -> Result<Change, InvalidBatch> {
    let blocks = stored_blocks(wire.hashes, wire.locals)?;
    Ok(Change::Stored {
        space: number16("space", wire.space)?,
        medium: names::medium(wire.medium)?,
        group: number16("group", wire.group)?,
        parent: wire.parent.map(EngineHash),
        blocks,
    })
}

fn stored_in_group(wire: v1::StoredInGroup) -> Result<Change, InvalidBatch> {
    let group = wire
        .group
        .ok_or_else(|| InvalidBatch::of("group", MISSING))?;
    Ok(Change::StoredInGroup(Box::new(GroupBlocksStored {
        space: number16("space", wire.space)?,
        group: names::cache_group(group)?,
        parent: wire.parent.map(EngineHash),
        skipped: wire.skipped.into_iter().map(LocalHash).collect(),
        blocks: stored_blocks(wire.hashes, wire.locals)?,
        placement: match wire.placement {
            None => Placement::Stated,
            Some(WirePlacement::Inferred(span)) => Placement::Inferred { span },
            Some(WirePlacement::Unknown(span)) => Placement::Unknown { span },
        },
    })))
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
        number => Some(names::medium(number)?),
    };
    Ok(Change::Cleared { medium })
}

fn number16(field: &str, value: u32) -> Result<u16, InvalidBatch> {
    u16::try_from(value).map_err(|_| {
        let problem = format!("{value} is too large; at most {} is allowed", u16::MAX);
        InvalidBatch::of(field, problem)
    })
}
