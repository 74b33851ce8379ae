//! Each way in which a payload or an event can be wrong.
//!
//! A [`BatchError`] loses the whole message, an [`EventError`] only one event. Either makes the
//! publisher suspect, unless the event is an offload tier's. A retry is useless: the same bytes give
//! the same error. Error texts never contain salts.

use proto_model::UnknownMedium;

use super::InvalidTierEvent;

#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum BatchError {
    #[error("payload is empty; expected a msgpack event batch")]
    Empty,
    #[error("payload has {bytes} bytes; at most {limit} are accepted")]
    PayloadTooLarge { bytes: usize, limit: usize },
    #[error("payload is a msgpack {found}; expected [ts, events, rank] or a map of these")]
    NotABatch { found: &'static str },
    #[error(
        "payload ends at byte {offset}, inside a value that needs at least {needed} more bytes"
    )]
    Truncated { offset: usize, needed: usize },
    #[error("payload byte {offset} is 0xc1, which msgpack never uses; is it msgpack at all?")]
    ReservedByte { offset: usize },
    #[error("{bytes} bytes follow the batch, which ends at byte {offset}")]
    TrailingBytes { offset: usize, bytes: usize },
    #[error("batch declares {found} events; at most {limit} are accepted")]
    TooManyEvents { found: usize, limit: usize },
    #[error("decoded events exceed {limit} bytes in memory")]
    DecodedTooLarge { limit: usize },
    #[error("batch field ts is {found}; expected seconds since the Unix epoch")]
    Timestamp { found: f64 },
    #[error("batch {0}")]
    Field(#[from] FieldError),
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("event {index}: {problem}")]
pub struct EventError {
    /// The event's position in the batch as sent, from 0.
    pub index: usize,
    pub problem: EventErrorKind,
    /// `None` if the event may be the GPU's.
    pub tier: Option<InvalidTierEvent>,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EventErrorKind {
    #[error("is a msgpack {found}; expected a tagged array or map")]
    NotAnEvent { found: &'static str },
    #[error("has no tag; expected BlockStored, BlockRemoved or AllBlocksCleared")]
    NoTag,
    #[error("has the unknown tag {tag:?}; known are BlockStored, BlockRemoved, AllBlocksCleared")]
    UnknownTag { tag: String },
    #[error("{0}")]
    Field(#[from] FieldError),
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FieldError {
    #[error("field {field} is missing")]
    Missing { field: &'static str },
    #[error("field {field} is a msgpack {found}; expected {expected}")]
    WrongType {
        field: &'static str,
        expected: &'static str,
        found: &'static str,
    },
    #[error("field {field} is {found}; expected 0 to {limit}")]
    OutOfRange {
        field: &'static str,
        found: i128,
        limit: u64,
    },
    #[error("field {field} declares {found} elements; at most {limit} are accepted")]
    TooMany {
        field: &'static str,
        found: usize,
        limit: usize,
    },
    #[error(
        "field {field} has a list of {found} elements after one of {expected}; expected the same number for each block"
    )]
    UnevenLists {
        field: &'static str,
        found: usize,
        expected: usize,
    },
    #[error("field {field} has {found} bytes; at most {limit} are accepted")]
    TooLong {
        field: &'static str,
        found: usize,
        limit: usize,
    },
    #[error("field {field} is not UTF-8")]
    NotUtf8 { field: &'static str },
    #[error("field medium: {0}")]
    Medium(#[from] UnknownMedium),
    #[error(
        "field extra_keys holds a msgpack {found} where a text, bytes, [identifier, offset] or a \
         tagged list is expected"
    )]
    ExtraKey { found: &'static str },
}

/// Why reading stopped. Boxed, so that results are as small as what is read.
#[derive(Debug)]
pub(super) enum BatchOrEventError {
    /// The payload cannot be read any further.
    Payload(Box<BatchError>),
    /// Only the current event is invalid; decoding can continue with the next one.
    Event(Box<EventErrorKind>),
}

impl From<FieldError> for BatchOrEventError {
    fn from(error: FieldError) -> Self {
        EventErrorKind::Field(error).into()
    }
}

impl From<EventErrorKind> for BatchOrEventError {
    fn from(problem: EventErrorKind) -> Self {
        Self::Event(Box::new(problem))
    }
}

impl From<BatchError> for BatchOrEventError {
    fn from(error: BatchError) -> Self {
        Self::Payload(Box::new(error))
    }
}
