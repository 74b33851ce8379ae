//! One payload: a MessagePack batch of events.

use proto_model::{EngineHash, Medium, StreamId, Timestamp};
use rmp::Marker;

use super::error::BatchOrEventError;
use super::forms::{Event, read_event};
use super::reader::{MsgpackReader, ScratchBuffers, name};
use super::tier::read_tier;
use super::{
    BatchError, BlockRemoved, BlockStored, DecodeLimits, EventError, EventErrorKind, FieldError,
    UnknownFields, value,
};

/// Integer timestamps from here on are milliseconds (Mooncake's publisher). As seconds they would
/// lie beyond the year 5000.
const MILLISECONDS_FROM: f64 = 1e11;

/// Bytes of a 64-bit number with its marker.
const WIDE_BYTES: usize = 9;

/// What a batch says besides its events.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DecodedBatchMetadata {
    pub timestamp: Timestamp,
    pub data_parallel_rank: Option<u32>,
    /// The `publisher_id` of an SGLang with a snapshot socket.
    pub stream: Option<StreamId>,
    /// The events that could not be used, in order. If there are any, the publisher's
    /// memberships are uncertain.
    pub errors: Vec<EventError>,
    pub unknown_fields: UnknownFields,
}

/// One piece of a batch, in the order of the engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DecodedItem<'a> {
    /// A list of this many events begins. If a batch has two lists, only the later one counts.
    Begin(usize),
    Stored(&'a BlockStored),
    Removed(&'a BlockRemoved),
    /// One such event for each of these hashes. vLLM evicts block by block.
    RemovedEach(&'a BlockRemoved),
    /// All blocks were removed, from this medium or from all media.
    Cleared {
        medium: Option<Medium>,
    },
}

/// Reads a payload and passes each event to `visit`. A payload is `[ts, events]`, `[ts, events,
/// rank]`, `[ts, events, rank, publisher_id]`, or a map with the fields `ts`, `events` and
/// `data_parallel_rank`.
///
/// All events reuse the vectors in `spare`, so only strings allocate. After an error, the caller
/// must discard the events visited so far.
pub fn decode_batch(
    payload: &[u8],
    limits: &DecodeLimits,
    spare: &mut ScratchBuffers,
    visit: impl FnMut(DecodedItem<'_>),
) -> Result<DecodedBatchMetadata, BatchError> {
    if payload.is_empty() {
        return Err(BatchError::Empty);
    }
    if payload.len() > limits.payload_bytes {
        return Err(BatchError::PayloadTooLarge {
            bytes: payload.len(),
            limit: limits.payload_bytes,
        });
    }

    let mut reader = MsgpackReader::new(payload, limits, spare);
    let mut fields = PartlyDecodedBatch {
        visit,
        timestamp: None,
        rank: None,
        stream: None,
        has_events: false,
        errors: Vec::new(),
        unknown_fields: UnknownFields::default(),
    };
    fields.read(&mut reader).map_err(into_batch_error)?;

    if reader.remaining() > 0 {
        return Err(BatchError::TrailingBytes {
            offset: reader.position(),
            bytes: reader.remaining(),
        });
    }
    fields.finish()
}

/// The timestamp of an invalid payload, if it can be read. All ingestors must find the same time,
/// or the message looks like a restart.
#[must_use]
pub fn payload_time(payload: &[u8]) -> Option<Timestamp> {
    let mut spare = ScratchBuffers::default();
    let mut reader = MsgpackReader::new(payload, &DecodeLimits::DEFAULT, &mut spare);
    let marker = reader.marker().ok()?;

    // The time is the first element of an array, or else a field of a map.
    if reader.array_length(marker).ok()?.is_some() {
        return read_time(&mut reader).ok();
    }

    for _ in 0..reader.map_length(marker).ok()?? {
        if value::key(&mut reader).ok()?.is_some_and(is_time) {
            return read_time(&mut reader).ok();
        }
        reader.skip().ok()?;
    }
    None
}

fn is_time(name: &[u8]) -> bool {
    matches!(name, b"ts" | b"timestamp")
}

#[expect(
    clippy::cast_precision_loss,
    reason = "a double's precision is what engines send"
)]
fn read_time(reader: &mut MsgpackReader<'_>) -> Result<Timestamp, BatchOrEventError> {
    let marker = reader.marker()?;
    let seconds = match marker {
        Marker::F64 => f64::from_bits(reader.u64()?),
        Marker::F32 => f64::from(f32::from_bits(reader.u32()?)),
        _ => match reader.integer(marker)?.map(|integer| integer as f64) {
            Some(millis) if millis >= MILLISECONDS_FROM => millis / 1e3,
            Some(seconds) => seconds,
            None => return Err(value::wrong_type("ts", "number", marker).into()),
        },
    };

    if !seconds.is_finite() || seconds < 0.0 {
        return Err(BatchError::Timestamp { found: seconds }.into());
    }
    Ok(Timestamp::from_seconds(seconds))
}

/// A fault outside any event concerns a field of the batch.
fn into_batch_error(fault: BatchOrEventError) -> BatchError {
    let problem = match fault {
        BatchOrEventError::Payload(error) => return *error,
        BatchOrEventError::Event(problem) => *problem,
    };
    match problem {
        EventErrorKind::Field(error) => BatchError::Field(error),
        EventErrorKind::NotAnEvent { found } => BatchError::NotABatch { found },
        EventErrorKind::NoTag | EventErrorKind::UnknownTag { .. } => {
            BatchError::NotABatch { found: "value" }
        }
    }
}

/// The fields of the batch that have been read so far.
struct PartlyDecodedBatch<V> {
    visit: V,
    timestamp: Option<Timestamp>,
    rank: Option<u32>,
    stream: Option<StreamId>,
    has_events: bool,
    errors: Vec<EventError>,
    unknown_fields: UnknownFields,
}

impl<V: FnMut(DecodedItem<'_>)> PartlyDecodedBatch<V> {
    fn read(&mut self, reader: &mut MsgpackReader<'_>) -> Result<(), BatchOrEventError> {
        let marker = reader.marker()?;
        if let Some(length) = reader.array_length(marker)? {
            for field in 0..length {
                match field {
                    0 => self.timestamp = Some(read_time(reader)?),
                    1 => self.read_events(reader)?,
                    2 => self.read_rank(reader)?,
                    3 => self.read_stream(reader)?,
                    _ => self.skip(None, reader)?,
                }
            }
            return Ok(());
        }

        let Some(pairs) = reader.map_length(marker)? else {
            let found = name(marker);
            return Err(BatchError::NotABatch { found }.into());
        };
        for _ in 0..pairs {
            match value::key(reader)? {
                Some(name) if is_time(name) => self.timestamp = Some(read_time(reader)?),
                Some(b"events") => self.read_events(reader)?,
                Some(b"data_parallel_rank" | b"attn_dp_rank" | b"dp_rank") => {
                    self.read_rank(reader)?;
                }
                name => self.skip(name, reader)?,
            }
        }
        Ok(())
    }

    fn skip(
        &mut self,
        name: Option<&[u8]>,
        reader: &mut MsgpackReader<'_>,
    ) -> Result<(), BatchOrEventError> {
        self.unknown_fields.note(name);
        reader.skip()
    }

    fn read_rank(&mut self, reader: &mut MsgpackReader<'_>) -> Result<(), BatchOrEventError> {
        self.rank = value::optional_u32(reader, "data_parallel_rank")?;
        Ok(())
    }

    /// Anything but a stream id is an unknown field.
    fn read_stream(&mut self, reader: &mut MsgpackReader<'_>) -> Result<(), BatchOrEventError> {
        let start = reader.position();
        let marker = reader.marker()?;
        if let Some(length) = reader.bytes_length(marker)?
            && let Ok(id) = reader.take(length)?.try_into()
        {
            self.stream = Some(StreamId(id));
            return Ok(());
        }

        reader.rewind(start);
        self.skip(None, reader)
    }

    fn read_events(&mut self, reader: &mut MsgpackReader<'_>) -> Result<(), BatchOrEventError> {
        let marker = reader.marker()?;
        let Some(found) = reader.array_length(marker)? else {
            return Err(value::wrong_type("events", "array", marker).into());
        };
        let limit = reader.limits.events;
        if found > limit {
            return Err(BatchError::TooManyEvents { found, limit }.into());
        }

        // This charges the memory of each event without its lists.
        reader.charge(found.saturating_mul(size_of::<BlockRemoved>()))?;
        (self.visit)(DecodedItem::Begin(found));
        self.errors.clear();

        let mut eviction: Option<RemovalTemplate<'_>> = None;
        let mut index = 0;
        while index < found {
            let start = reader.position();
            if let Some(eviction) = &eviction
                && let Some(event) = eviction.read_run(reader, found - index)?
            {
                index += event.block_hashes.len();
                (self.visit)(DecodedItem::RemovedEach(&event));
                reader.spare.take_removed(event);
                continue;
            }

            let unknown_before = self.unknown_fields.count;
            match read_event(reader, &mut self.unknown_fields) {
                Ok(Event::Stored(event)) => {
                    (self.visit)(DecodedItem::Stored(&event));
                    reader.spare.take_stored(event);
                }
                Ok(Event::Removed { event, hashes_end }) => {
                    // An event with unknown fields is no template, because each must be counted.
                    if self.unknown_fields.count == unknown_before {
                        eviction =
                            RemovalTemplate::new(reader.since(start), hashes_end - start, &event);
                    }
                    (self.visit)(DecodedItem::Removed(&event));
                    reader.spare.take_removed(event);
                }
                Ok(Event::Cleared { medium }) => (self.visit)(DecodedItem::Cleared { medium }),
                Err(BatchOrEventError::Payload(error)) => {
                    return Err(BatchOrEventError::Payload(error));
                }
                Err(BatchOrEventError::Event(problem)) => {
                    reader.charge(size_of::<EventError>())?;

                    // The reader stopped somewhere within the event.
                    reader.rewind(start);
                    reader.skip()?;
                    let end = reader.position();

                    reader.rewind(start);
                    self.errors.push(EventError {
                        index,
                        problem: *problem,
                        tier: read_tier(reader),
                    });
                    reader.rewind(end);
                }
            }
            index += 1;
        }

        self.has_events = true;
        Ok(())
    }

    fn finish(self) -> Result<DecodedBatchMetadata, BatchError> {
        let timestamp = self.timestamp.ok_or(FieldError::Missing { field: "ts" })?;
        if !self.has_events {
            return Err(FieldError::Missing { field: "events" }.into());
        }

        Ok(DecodedBatchMetadata {
            timestamp,
            data_parallel_rank: self.rank,
            stream: self.stream,
            errors: self.errors,
            unknown_fields: self.unknown_fields,
        })
    }
}

/// The latest removal of a single block, as a template. An engine that evicts block by block sends
/// the same bytes each time except for the hash, so only the hash of a matching event is decoded.
struct RemovalTemplate<'a> {
    before: &'a [u8],
    after: &'a [u8],
    /// Without its hash.
    event: BlockRemoved,
}

impl<'a> RemovalTemplate<'a> {
    /// `bytes` are those of the event, and the last of its hashes ends at `hashes_end`.
    fn new(bytes: &'a [u8], hashes_end: usize, event: &BlockRemoved) -> Option<Self> {
        let (front, after) = bytes.split_at_checked(hashes_end)?;
        let (before, hash) = front.split_last_chunk()?;
        if event.block_hashes != [wide_number(hash)?] {
            return None;
        }

        Some(Self {
            before,
            after,
            event: BlockRemoved {
                block_hashes: Vec::new(),
                medium: event.medium,
                group_idx: event.group_idx,
                spec_kind: event.spec_kind.clone(),
            },
        })
    }

    /// Reads the events that come next and differ in nothing but the hash, at most `most`.
    fn read_run(
        &self,
        reader: &mut MsgpackReader<'_>,
        most: usize,
    ) -> Result<Option<BlockRemoved>, BatchOrEventError> {
        let length = self.before.len() + WIDE_BYTES + self.after.len();
        let events = reader.rest().chunks_exact(length).take(most);
        let mut hashes = events.map_while(|event| self.hash_of(event)).peekable();
        if hashes.peek().is_none() {
            return Ok(None);
        }

        let mut block_hashes = reader.spare.hashes(1);
        block_hashes.extend(hashes);
        reader.charge(size_of_val(&block_hashes[..]))?;
        reader.take(block_hashes.len() * length)?;
        Ok(Some(BlockRemoved {
            block_hashes,
            ..self.event.clone()
        }))
    }

    fn hash_of(&self, event: &[u8]) -> Option<EngineHash> {
        let (hash, after) = event.strip_prefix(self.before)?.split_first_chunk()?;
        let hash = wide_number(hash)?;
        (after.is_empty() || after == self.after).then_some(hash)
    }
}

/// A hash as engines send it, with 64 bits and of either sign; `None` if it has another form.
fn wide_number(encoded: &[u8; WIDE_BYTES]) -> Option<EngineHash> {
    match encoded {
        [0xcf | 0xd3, number @ ..] => Some(EngineHash(u64::from_be_bytes(*number))),
        _ => None,
    }
}
