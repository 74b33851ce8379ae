//! Cache contents that are inferred from routing decisions instead of events.

use serde::{Deserialize, Serialize};

use crate::{BlockKey, Publisher, Timestamp};

/// The source of a holder's memberships. A publisher may have one holder per source; earlier
/// variants take precedence.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[repr(u8)]
pub enum Source {
    #[default]
    Confirmed = 0,
    /// Routing decisions that the engine has not confirmed yet.
    Speculative = 1,
    /// Routing decisions, and nothing else.
    Estimated = 2,
}

/// What a recorded route says of the endpoint's cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[repr(u8)]
pub enum RouteKind {
    /// The engine will soon announce these blocks itself.
    Speculative = 1,
    /// The engine will never announce these blocks.
    Estimated = 2,
}

impl RouteKind {
    /// The source of the holder that such routes are kept under.
    #[must_use]
    pub fn source(self) -> Source {
        match self {
            Self::Speculative => Source::Speculative,
            Self::Estimated => Source::Estimated,
        }
    }
}

/// A request was sent to an endpoint, which will hold or probably holds its blocks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteRecorded {
    pub publisher: Publisher,
    pub kind: RouteKind,
    /// When the route was recorded, by the store's clock. [`Self::BY_STORE`] until the store stamps
    /// it.
    pub recorded_at: Timestamp,
    /// When the route expires, by the same clock. Until the store stamps the route, this is its
    /// TTL. `None` keeps it until `capacity` evicts it.
    pub expires_at: Option<Timestamp>,
    /// At most this many keys of this kind are kept for the publisher; the least
    /// recently used go first.
    pub capacity: u32,
    /// The prompt's keys, first block to last.
    pub keys: Vec<BlockKey>,
}

impl RouteRecorded {
    /// Placeholder for the time at which the store accepts the command, by its own clock. No real
    /// clock shows this value.
    pub const BY_STORE: Timestamp = Timestamp(0);
}
